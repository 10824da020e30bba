//! Prevents the checkpoint on shutdown, which could overwrite the commits of a later instance.
//! See docs/design/mirrors.md#closed-instances.

use maniac_duckdb_host::Session;
use maniac_model::error::{Error, Result};

const DISABLE: &str = "PRAGMA disable_checkpoint_on_shutdown";

/// Disables the checkpoint in DuckDB 2.0, where `lock_configuration` would forbid that later.
/// Fails if the configuration is locked already.
pub(crate) fn on_load(session: &Session) -> Result<()> {
    // Only DuckDB 2.0 has this setting. In 1.5, `before_close` does the work.
    let Some(on_detach) =
        session.value("SELECT value FROM duckdb_settings() WHERE name = 'checkpoint_on_detach'")?
    else {
        return Ok(());
    };
    session.run(DISABLE).map_err(|error| {
        Error::input(format!("load the extension before you set lock_configuration, because it must disable the checkpoint on shutdown: {error}"))
    })?;
    // Keep the checkpoint on `DETACH`, which would otherwise be disabled too.
    if on_detach == "DEFAULT" {
        session.run("SET GLOBAL checkpoint_on_detach = 'ENABLED'")?;
    }
    Ok(())
}

/// Disables the checkpoint in DuckDB 1.5, where doing so earlier would also affect `DETACH`.
pub(crate) fn before_close(session: &Session) {
    // This fails only if `on_load` has done it, or in an invalidated database, which writes
    // nothing.
    let _ = session.run(DISABLE);
}
