//! Writes the stored state of a migration, which `maniac_history::migration` reads.
//!
//! The record has a branch of its own, so that it never reaches the migrated branch.

use maniac_history::migration::{MigrationRecord, Role};
use maniac_sql::sql;
use maniac_sqlite_host::private_connection;

use crate::error::Result;

const CREATE: &str = "DROP TABLE IF EXISTS maniac_migration; CREATE TABLE maniac_migration(id INTEGER PRIMARY KEY, \
                      source INTEGER, script TEXT, state TEXT, percent INTEGER, error TEXT, foreign_keys INTEGER, \
                      started_ms INTEGER, warnings TEXT)";

/// Replaces the record on the migration's state branch, in one transaction.
pub(crate) fn save(record: &MigrationRecord) -> Result<()> {
    let branch = record.store.refs().branch(&record.branch(Role::State))?;
    let db = private_connection::to_branch(&record.store, branch.id)?;
    db.execute_batch(&sql!("BEGIN IMMEDIATE; {CREATE}"))?;
    let MigrationRecord {
        source,
        script,
        state,
        percent,
        error,
        foreign_keys,
        started_ms,
        warnings,
        ..
    } = record;
    let row = (
        source.0,
        script,
        state.name(),
        percent,
        error,
        foreign_keys,
        started_ms,
        warnings.join("\n"),
    );
    db.execute(
        "INSERT INTO maniac_migration VALUES (1, ?, ?, ?, ?, ?, ?, ?, ?)",
        row,
    )?;
    Ok(db.execute_batch("COMMIT")?)
}
