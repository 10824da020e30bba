//! Makes a database or a lake safe for a mirror, before the mirror first reads it.

use maniac_duckdb_host::Session;
use maniac_model::error::Result;

use crate::Target;
use crate::ducklake::metadata::{Format, MetadataWriter};
use crate::ducklake::{sqlite_catalog, statistics};
use crate::workarounds::{prepared_queries, sqlite_scans};

/// Checks a lake's format, and changes the settings under which a query would get a wrong answer.
///
/// # Errors
/// Returns `NewerFormat` for a lake of an unknown format, before anything has changed. Returns an
/// input error with the statement to run, if a setting cannot be changed.
pub fn prepare_target(session: &Session, target: &Target) -> Result<()> {
    let Some(location) = &target.location else {
        return prepared_queries::plan_without_statistics(session, target);
    };
    let format = Format::read(session, &location.prefix())?;
    check_retries_can_be_disabled(session)?;
    sqlite_scans::require_single_thread(session, target)?;
    if location.is_sqlite {
        sqlite_catalog::require_wal(session, target, location)?;
    }
    // Readers in other processes may have the fault that `sqlite_scans` describes, whatever this
    // host is, and the mirror cannot change their settings.
    if location.is_sqlite && !format.needs_duckdb_2() {
        MetadataWriter::open(session, &location.prefix())?.add_row_for_whole_scans(location)?;
    }
    statistics::raise_low_row_counts(session, target)
}

/// Fails if `lock_configuration` forbids the setting that each commit of a mirror changes.
fn check_retries_can_be_disabled(session: &Session) -> Result<()> {
    session.set("ducklake_max_retry_count", 0)?;
    session.run("RESET SESSION ducklake_max_retry_count")?;
    Ok(())
}
