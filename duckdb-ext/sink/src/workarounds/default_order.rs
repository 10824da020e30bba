//! Works around [`Fault::DefaultOrderReversesColumns`].

use maniac_base::Kind;
use maniac_duckdb_host::{Fault, Session};
use maniac_model::error::{Error, Result};

/// Fails if the global `default_order` is descending. DuckLake then reverses the columns of its
/// tables, whatever the session's setting is.
pub(crate) fn check(session: &Session) -> Result<()> {
    if !Fault::DefaultOrderReversesColumns.is_present() {
        return Ok(());
    }
    if let Err(error) = session.run("RESET SESSION default_order") {
        // If the configuration is locked, `set` fails too. Its error is preferred, because it says
        // how to exempt the setting from `lock_configuration`.
        session.set("default_order", "'ASC'")?;
        return Err(error);
    }
    // Without its own value, the session shows the global one. The session's value is restored even
    // if the query fails.
    let global = session.value("SELECT upper(current_setting('default_order'))");
    session.set("default_order", "'ASC'")?;
    if global?.is_some_and(|order| order.starts_with("DESC")) {
        let message = "DuckLake reads wrong rows while default_order is DESC: run RESET GLOBAL default_order, and \
                       use SET SESSION for your own queries";
        return Err(Error::with_kind(Kind::Unavailable, message));
    }
    Ok(())
}
