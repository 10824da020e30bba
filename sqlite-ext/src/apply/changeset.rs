//! Applies a changeset to one database of a connection, for `maniac_apply`.

use maniac_changeset::{Item, Reader, Target};
use rusqlite::Connection;

use super::engine::Engine;
use super::foreign_keys::Violations;
use super::guard::SettingsGuard;
use super::transaction::Atomic;
use super::virtual_tables;
use crate::conflict_report::{Conflict, Policy};
use crate::errors::{VfsError, VfsResult};

/// The result of applying changes.
#[derive(Default)]
pub struct Applied {
    pub rows: u64,
    pub conflicts: Vec<Conflict>,
    /// True if a conflict caused all changes to be rolled back.
    pub rolled_back: bool,
    /// The rows to which a merge has given new ids.
    pub renumbered: Vec<maniac_history::Renumbered>,
}

impl Applied {
    /// Returns the number of changed rows, or an error that points the user to `maniac_conflicts`.
    pub fn outcome(&self, advice: &str) -> VfsResult<u64> {
        if !self.rolled_back {
            return Ok(self.rows);
        }
        let message = match self.conflicts.len() {
            1 => format!("1 conflict, nothing changed; SELECT * FROM maniac_conflicts shows it, {advice}"),
            n => format!("{n} conflicts, nothing changed; SELECT * FROM maniac_conflicts lists them, {advice}"),
        };
        Err(VfsError::input(message))
    }
}

/// Applies a changeset atomically to the database named `schema`.
pub fn apply(db: &Connection, schema: &str, changeset: &[u8], policy: Policy) -> VfsResult<Applied> {
    // Validate the whole changeset before applying any of it.
    for item in Reader::new(changeset) {
        item.map_err(VfsError::sql)?;
    }
    let guard = SettingsGuard::new(db)?;
    let mut atomic = Atomic::begin(db, false)?;
    atomic.hide_temp_triggers()?;
    let applied = apply_guarded(db, schema, changeset, policy, &guard)?;
    if !applied.rolled_back {
        atomic.commit()?;
    }
    Ok(applied)
}

fn apply_guarded(
    db: &Connection,
    schema: &str,
    changeset: &[u8],
    policy: Policy,
    guard: &SettingsGuard<'_>,
) -> VfsResult<Applied> {
    let translated = virtual_tables::translate(db, schema, changeset)?;
    let indexes = virtual_tables::RawIndexes::before(db, schema, &translated);
    let changeset = &translated.changeset[..];
    let tables = changed_tables(changeset)?;
    let dangling = || Violations::find(db, schema, &tables);
    let earlier = if guard.foreign_keys() { dangling()? } else { Default::default() };
    let mut engine = Engine::new(db, schema, policy);
    engine.run(changeset)?;
    let (rows, mut conflicts) = (engine.rows, std::mem::take(&mut engine.conflicts));
    drop(engine);
    let torn = indexes.torn(&mut conflicts);
    let mut rolled_back = policy == Policy::Abort && !conflicts.is_empty();
    if !rolled_back {
        virtual_tables::finish(db, schema, &translated.indexes)?;
    }
    let refused = indexes.repair(&torn, rolled_back)?;
    rolled_back |= !refused.is_empty();
    conflicts.extend(refused);
    if guard.foreign_keys() && !rolled_back {
        let broken = dangling()?.since(&earlier);
        rolled_back = !broken.is_empty();
        conflicts.extend(broken);
    }
    Ok(Applied { rows, conflicts, rolled_back, renumbered: Vec::new() })
}

/// Returns the names of the tables that a changeset changes.
pub fn changed_tables(changeset: &[u8]) -> VfsResult<Vec<String>> {
    let mut tables = Vec::new();
    for item in Reader::new(changeset) {
        if let Item::Table(header) = item.map_err(VfsError::sql)? {
            tables.push(Target::of(&header).table.to_owned());
        }
    }
    Ok(tables)
}
