//! Refuses to write to a lake while DuckDB sorts in descending order by default.
//!
//! DuckLake then reads its inlined rows in reverse, and a transaction sees rows that it has deleted
//! (findings/ducklake-default-order.sh). A setting of our own session does not prevent that.

use maniac_base::Kind;
use maniac_host::Session;
use maniac_model::error::{Error, Result};

/// Fails if the global `default_order` is descending.
pub fn check_default_order(session: &Session) -> Result<()> {
    if let Err(error) = session.run("RESET SESSION default_order") {
        // This error says how to exempt the setting from `lock_configuration`.
        return session.set("default_order", "'ASC'").and(Err(error));
    }
    let global = session.value("SELECT upper(current_setting('default_order'))");
    session.set("default_order", "'ASC'")?;
    if global?.is_some_and(|order| order.starts_with("DESC")) {
        let message = "DuckLake reads wrong rows while default_order is DESC: run RESET GLOBAL default_order, and \
                       use SET SESSION for your own queries";
        return Err(Error::with_kind(Kind::Unavailable, message));
    }
    Ok(())
}
