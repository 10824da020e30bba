//! Runs the script in memory, on some rows of the source.

use std::ops::Deref;

use rusqlite::Connection;

use crate::error::Result;
use crate::layout::Key;
use crate::plan::{Plan, PlannedTable, drop_temporary_tables, execute, roll_back};

/// The most rows of one run, which bounds its memory.
pub const MAX_ROWS: usize = 5_000;

/// A row of one of the script's input tables.
pub type InputRow<'r> = (&'r PlannedTable, &'r Key);

/// The result of the script on some rows. Dropping it empties the database again.
pub struct Migrated<'p>(&'p Connection);

impl<'p> Migrated<'p> {
    /// Migrates `rows` of `source`, together with its counters, its header fields and the tables
    /// that are migrated whole.
    pub fn new(plan: &'p Plan, source: &Connection, rows: &[InputRow<'_>]) -> Result<Migrated<'p>> {
        plan.scratch.execute_batch("BEGIN")?;
        let scratch = Migrated(&plan.scratch);
        for rows in rows.chunk_by(|one, next| std::ptr::eq(one.0, next.0)) {
            rows[0].0.layout.copy_keys(source, &scratch, rows.iter().map(|(_, key)| *key))?;
        }
        for table in plan.inputs.values().filter(|table| table.is_whole) {
            table.layout.copy_all(source, &scratch)?;
        }
        copy_settings(source, &scratch)?;
        plan.statements.iter().try_for_each(|statement| execute(&scratch, statement))?;
        drop_temporary_tables(&scratch)?;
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
        // After a failure, the next BEGIN fails too.
        if let Err(error) = roll_back(self.0) {
            tracing::warn!(code = ?error.sqlite_error_code(), "cannot empty the scratch database");
        }
    }
}

pub const HEADER_FIELDS: [&str; 2] = ["user_version", "application_id"];

pub fn header_field(db: &Connection, name: &str) -> rusqlite::Result<i32> {
    db.pragma_query_value(None, name, |row| row.get(0))
}

/// Returns the AUTOINCREMENT counters, or `None` if the database has no table for them.
pub fn counters(db: &Connection) -> rusqlite::Result<Option<Vec<(String, i64)>>> {
    if !db.prepare("SELECT 1 FROM main.sqlite_master WHERE name = 'sqlite_sequence'")?.exists([])? {
        return Ok(None);
    }
    db.prepare("SELECT name, seq FROM main.sqlite_sequence")?
        .query_map([], |row| row.try_into())?
        .collect::<Result<_, _>>()
        .map(Some)
}

/// Gives `to` the header fields and the AUTOINCREMENT counters of `from`.
pub fn copy_settings(from: &Connection, to: &Connection) -> rusqlite::Result<()> {
    HEADER_FIELDS.into_iter().try_for_each(|name| to.pragma_update(None, name, header_field(from, name)?))?;
    if counters(to)?.is_some() {
        to.execute_batch("DELETE FROM main.sqlite_sequence")?;
        let mut insert = to.prepare("INSERT INTO main.sqlite_sequence VALUES (?, ?)")?;
        counters(from)?.into_iter().flatten().try_for_each(|counter| insert.execute(counter).map(drop))?;
    }
    Ok(())
}
