//! Applies a changeset to one database of a connection, for `maniac_apply`.

use maniac_changeset::Reader;
use maniac_sqlite_host::{Atomic, Connection, Vfs};

use super::engine::Engine;
use super::foreign_keys::Violations;
use super::guard::SettingsGuard;
use super::virtual_tables;
use crate::conflict::Policy;
use crate::error::Result;
use crate::outcome::Applied;

/// Applies a changeset atomically to the database named `schema`, which need not be a store.
///
/// # Errors
/// `TableMismatch`, or `Host` if the changeset is malformed or a statement fails.
pub fn apply(
    db: &Connection,
    vfs: &dyn Vfs,
    schema: &str,
    changeset: &[u8],
    policy: Policy,
) -> Result<Applied> {
    // Validate the whole changeset before applying any of it.
    for item in Reader::new(changeset) {
        item?;
    }

    let guard = SettingsGuard::new(db)?;
    // With `false`, the write lock is not taken before the first write.
    let mut atomic = Atomic::begin_deferred(db, vfs)?;
    atomic.hide_temp_triggers()?;
    // Where possible, turn the changes of shadow tables into changes of their virtual tables. The
    // indexes for which that is impossible are checked after the rows have been applied.
    let translated = virtual_tables::translate(db, schema, changeset)?;
    let indexes = virtual_tables::RawIndexes::before(db, schema, &translated);
    let changeset = &translated.changeset;
    let tables = Vec::from_iter(changeset.tables());

    // Note the foreign keys that are already violated, so that only new violations count.
    let find_violations = || Violations::find(db, schema, &tables);
    // The guard knows whether the connection enforced foreign keys before it turned them off.
    let earlier = if guard.foreign_keys() {
        find_violations()?
    } else {
        Default::default()
    };

    let mut engine = Engine::new(db, schema, policy);
    engine.run(changeset)?;
    let rows = engine.rows;
    let mut conflicts = std::mem::take(&mut engine.conflicts);
    drop(engine);

    // Bring the indexes of virtual tables in line with the rows that were applied.
    let torn = indexes.torn(&mut conflicts);
    let mut rolled_back = policy == Policy::Abort && !conflicts.is_empty();
    if !rolled_back {
        virtual_tables::finish(db, schema, &translated.indexes, &conflicts)?;
    }
    // `repair` rebuilds the inconsistent indexes, and returns a conflict for each that it cannot.
    let refused = indexes.repair(&torn, rolled_back)?;
    rolled_back |= !refused.is_empty();
    conflicts.extend(refused);

    if guard.foreign_keys() && !rolled_back {
        let broken = find_violations()?.since(&earlier);
        rolled_back = !broken.is_empty();
        conflicts.extend(broken);
    }

    if !rolled_back {
        atomic.commit()?;
    }
    Ok(Applied {
        rows,
        conflicts,
        rolled_back,
        ..Applied::default()
    })
}
