//! The section `duckdb` of a configuration. DuckDB has one memory limit, one number of threads and one temporary directory for all
//! of the process, which other queries share: so a mirror lowers the first two, and never raises them.

use crate::config::{Limits, OfKey, resolved};
use crate::error::{Error, Result};
use crate::host::Session;
use crate::schema::quote_text;
use crate::sessions::Lease;

/// Sets what is given; fails with the key of what can't be.
pub fn lower(session: &Lease, limits: &Limits) -> OfKey<()> {
    let of_key = |name: &str, outcome: Result<()>| {
        let text = |error: Error| match error {
            Error::Database { message, .. } => message.lines().next().unwrap_or_default().to_string(),
            error => error.to_string(),
        };
        outcome.map_err(|error| (format!("duckdb.{name}"), text(error)))
    };
    let set = |name: &str, value: &str| session.run(&format!("SET GLOBAL {name} = {value}")).map(drop);
    if let Some(threads) = resolved("duckdb", "threads", &limits.threads)? {
        let lower = format!("{threads} < current_setting('threads')");
        // DuckDB waits for its workers then, and one that reads a lake waits for DuckDB: both for ever.
        let set = || session.look_around(|_| set("threads", &threads.to_string()));
        of_key("threads", when(session, &lower, set))?;
    }
    if let Some(limit) = resolved("duckdb", "memory_limit", &limits.memory_limit)? {
        let limit = quote_text(&limit);
        let lower =
            format!("parse_formatted_bytes({limit}) < parse_formatted_bytes(current_setting('memory_limit')::VARCHAR)");
        of_key("memory_limit", when(session, &lower, || set("memory_limit", &limit)))?;
    }
    if let Some(directory) = resolved("duckdb", "temp_directory", &limits.temp_directory)? {
        let directory = quote_text(&directory);
        let other = format!("{directory} <> current_setting('temp_directory')");
        of_key("temp_directory", when(session, &other, || set("temp_directory", &directory)))?;
    }
    Ok(())
}

fn when(session: &Session, condition: &str, set: impl FnOnce() -> Result<()>) -> Result<()> {
    match session.value(&format!("SELECT ({condition})::VARCHAR"))?.as_deref() {
        Some("true") => set(),
        _ => Ok(()),
    }
}
