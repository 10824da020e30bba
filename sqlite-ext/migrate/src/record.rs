//! Writes the stored state of a migration, which `maniac_history::migration` reads.

use maniac_history::migration::Record;
use maniac_sqlite_host::private_connection;

use crate::error::Result;

const CREATE: &str = "CREATE TABLE IF NOT EXISTS maniac_migration(id INTEGER PRIMARY KEY, source INTEGER, script TEXT, \
                      state TEXT, percent INTEGER, error TEXT)";

pub fn save(record: &Record) -> Result<()> {
    let branch = record.store.refs().branch(&Record::state_branch(&record.name))?;
    let db = private_connection::to_branch(&record.store, branch.id)?;
    db.execute_batch(&format!("BEGIN IMMEDIATE; {CREATE}"))?;
    let row = (record.source.0, &record.script, record.state.name(), record.percent, &record.error);
    db.execute("REPLACE INTO maniac_migration VALUES (1, ?, ?, ?, ?, ?)", row)?;
    Ok(db.execute_batch("COMMIT")?)
}
