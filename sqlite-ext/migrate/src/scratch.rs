//! Runs the script in memory, on a [slice](crate::slice) of the source.

use std::ops::Deref;

use maniac_sqlite_host::Connection;

use crate::error::Result;
use crate::layout::counters;
use crate::plan::{Plan, roll_back};
use crate::slice::RowSet;

/// The most rows of one run, besides those that they need. This bounds its memory.
pub(crate) const MAX_ROWS: usize = 5_000;

/// The result of the script on some rows. Dropping it empties the database again.
pub(crate) struct Migrated<'p>(&'p Connection);

impl<'p> Migrated<'p> {
    /// Migrates a slice of `source`, together with its counters and its header fields.
    pub(crate) fn new(
        plan: &'p Plan,
        source: &Connection,
        slice: &RowSet<'_>,
    ) -> Result<Migrated<'p>> {
        plan.scratch.execute_batch("BEGIN")?;
        // Create the guard first, so that an error below also rolls back.
        let scratch = Migrated(&plan.scratch);
        for (name, table) in &plan.inputs {
            table.copy_keys(source, &scratch, slice.keys(name))?;
        }
        copy_settings(source, &scratch)?;
        for statement in &plan.statements {
            if statement.has_foreign_keys {
                // A slice may lack the parents of its rows. Defer the checks, which never run
                // without a commit, so that only the actions take effect.
                scratch.execute_batch("PRAGMA defer_foreign_keys = ON")?;
            }
            statement.run(&scratch)?;
        }
        Ok(scratch)
    }
}

impl Deref for Migrated<'_> {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        self.0
    }
}

impl Drop for Migrated<'_> {
    fn drop(&mut self) {
        // A failure is only logged, because the next BEGIN then fails too.
        if let Err(error) = roll_back(self.0) {
            tracing::warn!(code = ?error.sqlite_error_code(), "cannot empty the scratch database");
        }
    }
}

pub(crate) const HEADER_FIELDS: [&str; 2] = ["user_version", "application_id"];

pub(crate) fn header_field(db: &Connection, name: &str) -> rusqlite::Result<i32> {
    db.pragma_query_value(None, name, |row| row.get(0))
}

/// Gives `to` the header fields and the AUTOINCREMENT counters of `from`.
pub(crate) fn copy_settings(from: &Connection, to: &Connection) -> rusqlite::Result<()> {
    for name in HEADER_FIELDS {
        to.pragma_update(None, name, header_field(from, name)?)?;
    }
    // `None` means that the database has no table `sqlite_sequence`.
    if counters(to)?.is_some() {
        to.execute_batch("DELETE FROM main.sqlite_sequence")?;
        let mut insert = to.prepare("INSERT INTO main.sqlite_sequence VALUES (?, ?)")?;
        for counter in counters(from)?.unwrap_or_default() {
            insert.execute(counter)?;
        }
    }
    Ok(())
}
