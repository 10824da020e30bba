//! Decides whether an equal change of both sides may have happened twice.
//!
//! Two tills that each sell an item write the same stock, and the same new row. The log has no
//! statements, so the two look like one. Only a commit that changes the schema is taken for a
//! migration, which both sides are meant to run once. An undo or a reset is no new step either,
//! because it only brings back what an earlier commit has written.

use std::cell::OnceCell;
use std::collections::HashSet;

use maniac_base::{Checksum, Value, Version};
use maniac_changeset::{Change, Op, TableHeader};
use maniac_history::{columns, difference_in_pieces};
use maniac_sqlite_format::{Column, Schema, Table, TableKind};
use maniac_store::{Entry, Parents, Snapshot};

use crate::bookkeeping::is_bookkeeping;
use crate::constraints::has_unique_key;
use crate::error::Result;
use crate::planner::diff::Schemas;
use crate::planner::matching::descent::{retained_since, snapshot_at};
use crate::schema_cache::schema_of;
use crate::spool::{defined, each};
use crate::three_way::{Pair, ThreeWay};

/// Identifies the insert of a row, or the update of one of its columns to a value.
type Fingerprint = u64;

/// One side's change of a row.
pub(super) type RowChange<'c> = &'c (TableHeader<'c>, Change<'c>);

/// The evidence about the equal changes of one merge.
pub(crate) struct EqualChanges<'m> {
    snapshots: ThreeWay<&'m Snapshot>,
    schemas: &'m Schemas,
    /// What each side's migrations, undos and resets have written, read at the first equal change.
    migrated: OnceCell<Pair<HashSet<Fingerprint>>>,
}

impl<'m> EqualChanges<'m> {
    pub(crate) fn new(snapshots: ThreeWay<&'m Snapshot>, schemas: &'m Schemas) -> EqualChanges<'m> {
        EqualChanges {
            snapshots,
            schemas,
            migrated: OnceCell::new(),
        }
    }

    /// Returns true if two equal new rows of `table` may be two rows. A natural key, which is any
    /// but the rowid, says that they are one.
    pub(super) fn may_be_two_rows(&self, table: &Table, inserts: Pair<RowChange<'_>>) -> bool {
        let has_natural_key = (table.rowid_alias.is_none() && !table.key.is_empty())
            || has_unique_key(&self.schemas.ours, &table.name)
            || has_unique_key(&self.schemas.theirs, &table.name);
        if has_natural_key || !has_users_rows(table) {
            return false;
        }
        !self.are_migrated(inserts.map(|(header, insert)| of_insert(header, insert)))
    }

    /// Returns true if two updates of a column to `value` may be two steps. `fields` has the
    /// column's index in each side's update.
    pub(super) fn may_be_two_steps(
        &self,
        (table, column): (&Table, &Column),
        value: &Value<'_>,
        updates: Pair<RowChange<'_>>,
        fields: Pair<usize>,
    ) -> bool {
        let is_number = matches!(value, Value::Integer(_) | Value::Real(_));
        if !is_number || is_boolean(column) || !has_users_rows(table) {
            return false;
        }
        !self.are_migrated(Pair::from_fn(|side| {
            let (header, update) = updates[side];
            let names = columns(&self.schemas[side], header);
            of_update(header, update, &names[fields[side]], value)
        }))
    }

    fn are_migrated(&self, changes: Pair<Fingerprint>) -> bool {
        let migrated = self.migrated.get_or_init(|| {
            Pair::from_fn(|side| {
                let mut written = HashSet::new();
                // What cannot be read proves nothing, so its equal changes are conflicts.
                let snapshots = self.snapshots;
                if let Err(error) = read_migrations(snapshots.base, snapshots[side], &mut written) {
                    tracing::warn!(kind = ?error.kind(), "cannot read a branch's migrations");
                }
                written
            })
        });
        migrated.ours.contains(&changes.ours) && migrated.theirs.contains(&changes.theirs)
    }
}

/// Returns false for the tables of SQLite's modules and of migration tools.
fn has_users_rows(table: &Table) -> bool {
    table.kind == TableKind::Ordinary && !is_bookkeeping(table)
}

fn is_boolean(column: &Column) -> bool {
    ["BOOL", "BOOLEAN"]
        .iter()
        .any(|name| column.declared_type.eq_ignore_ascii_case(name))
}

/// Adds what the migrations, undos and resets of `head` have written, unless `base` has them too.
fn read_migrations(
    base: &Snapshot,
    head: &Snapshot,
    written: &mut HashSet<Fingerprint>,
) -> Result<()> {
    let store = head.store();
    let has = |side: &Snapshot, version: Version| {
        let is_there = |snapshot: Snapshot| snapshot.version() == version;
        version <= side.version() && snapshot_at(side, version).is_ok_and(is_there)
    };
    // A base that came by a merge may be newer than the side's own commits.
    let since = if has(head, base.version()) {
        base.version()
    } else {
        let fork = |side: &Snapshot| store.refs().branch_by_id(side.branch()).map(|of| of.fork);
        fork(head)?.max(fork(base).unwrap_or_default())
    };

    // A reset to a version of another branch is a fast-forward, whose source lacks the base.
    let graph = head.paths_from(base);
    let is_reset = |entry: &Entry| match graph.get(&(entry.version, entry.branch)) {
        Some(Parents::Merge([_, source])) => entry.fast_forward && !graph.contains_key(source),
        _ => false,
    };

    let entries = store.entries(head.branch(), retained_since(head, since)?)?;
    for entry in entries.local().up_to(head.version()).transactions() {
        let entry = entry?;
        let restores = entry.restored.is_some() || is_reset(&entry);
        // Only a comparison shows the schema changes of an entry whose changesets are derived.
        let is_unknown = entry.derived && entry.references.is_none();
        let may_count = restores || is_unknown || !entry.schema.is_empty();
        if !may_count || has(base, entry.version) {
            continue;
        }
        let after = snapshot_at(head, entry.version)?;
        let before = snapshot_at(head, entry.base)?;
        let (schema_changes, pieces) = difference_in_pieces(&before, &after)?;
        if schema_changes.is_empty() && !restores {
            continue;
        }
        let schema = schema_of(&after)?;
        for piece in pieces {
            add_changes(&schema, &piece?, written)?;
        }
    }
    Ok(())
}

fn add_changes(
    schema: &Schema,
    changeset: &[u8],
    written: &mut HashSet<Fingerprint>,
) -> Result<()> {
    each(changeset, |header, change| match (change.op, change.new) {
        (Op::Insert, _) => {
            written.insert(of_insert(&header, &change));
        }
        (Op::Update, Some(new)) => {
            let names = columns(schema, &header);
            for (field, value) in defined(new) {
                written.insert(of_update(&header, &change, &names[field], &value));
            }
        }
        _ => {}
    })?;
    Ok(())
}

fn of_insert(header: &TableHeader<'_>, insert: &Change<'_>) -> Fingerprint {
    of_row(header, insert).value()
}

fn of_update(
    header: &TableHeader<'_>,
    update: &Change<'_>,
    column: &str,
    value: &Value<'_>,
) -> Fingerprint {
    let mut bytes = column.as_bytes().to_vec();
    maniac_changeset::push_value(&mut bytes, value);
    let mut fingerprint = of_row(header, update);
    fingerprint.with(&bytes);
    fingerprint.value()
}

fn of_row(header: &TableHeader<'_>, change: &Change<'_>) -> Checksum {
    let mut fingerprint = Checksum::default();
    fingerprint.with(header.name.as_bytes());
    fingerprint.with(&change.key(header));
    fingerprint
}
