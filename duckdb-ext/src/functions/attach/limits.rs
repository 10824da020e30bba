//! Applies the `[duckdb]` section of a configuration. These settings are shared with the user's
//! queries, so the memory limit and the number of threads are only ever lowered.

use maniac_duckdb_host::Session;
use maniac_duckdb_host::sessions::Lease;
use maniac_model::config::{Limits, OptionError};
use maniac_model::error::Result;
use maniac_model::sql::{Sql, literal, sql};

/// Applies the given settings. An error names the key that failed.
pub(crate) fn lower(session: &Lease, limits: &Limits) -> std::result::Result<(), OptionError> {
    // This turns DuckDB's failure into an error of the option with this name.
    let locate_key = |name: &str, outcome: Result<()>| {
        outcome.map_err(|error| OptionError::new(format!("duckdb.{name}"), error.summary()))
    };
    let set = |name: &'static str, value: &Sql| {
        session.run(&sql!("SET GLOBAL {name} = {value}")).map(drop)
    };
    if let Some(threads) = limits.threads {
        let is_lower = sql!("{threads} < current_setting('threads')");
        // Setting `threads` joins DuckDB's workers, which deadlocks if one of them is reading a
        // lake. So pause the mirrors meanwhile.
        let set = || session.with_writers_paused(|_| set("threads", &sql!("{threads}")));
        locate_key("threads", when(session, &is_lower, set))?;
    }
    if let Some(limit) = &limits.memory_limit {
        let limit = literal(limit);
        let is_lower = sql!(
            "parse_formatted_bytes({limit}) < parse_formatted_bytes(current_setting('memory_limit')::VARCHAR)"
        );
        locate_key(
            "memory_limit",
            when(session, &is_lower, || set("memory_limit", &limit)),
        )?;
    }
    if let Some(directory) = &limits.temp_directory {
        let directory = literal(directory);
        let is_different = sql!("{directory} <> current_setting('temp_directory')");
        locate_key(
            "temp_directory",
            when(session, &is_different, || set("temp_directory", &directory)),
        )?;
    }
    Ok(())
}

/// Calls `set` if DuckDB evaluates `condition` to true.
fn when(session: &Session, condition: &Sql, set: impl FnOnce() -> Result<()>) -> Result<()> {
    let holds = session.value(&sql!("SELECT ({condition})::VARCHAR"))?;
    if holds.as_deref() == Some("true") {
        set()?;
    }
    Ok(())
}
