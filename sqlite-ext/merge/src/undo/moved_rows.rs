//! Keeps an undo from taking one row for another where ids have changed their meaning.
//!
//! ```text
//!   before ── the undone versions ── after ── later versions ── ours
//!             with_later_ids                  reassigned_ids
//!             replaced_rows                   returned_rows
//! ```
//!
//! The [`Ledger`] says which rows a merge or an undo has moved to other ids.

use std::collections::{BTreeMap, BTreeSet};

use maniac_changeset::Op;
use maniac_store::Snapshot;

use crate::conflict::{Conflict, Kind};
use crate::error::Result;
use crate::identity::history::restored_versions;
use crate::identity::ids::{NewIds, RowsById, changed_ids, tables_with_ids};
use crate::identity::ledger::Ledger;
use crate::identity::relocation::relocated;
use crate::identity::reuse;
use crate::identity::trace::{Node, Tracer};
use crate::planner::{MergePlan, Renumbered, changes};
use crate::rules::Rules;
use crate::schema_cache::schema_of;

/// Returns the version to restore, with each row under the id that it has in `after`, and those
/// ids. An undone merge thus takes back no new id, which later rows and other branches may hold.
/// It also keeps its records of changed ids.
pub(crate) fn with_later_ids(
    before: &Snapshot,
    after: &Snapshot,
    rules: &Rules,
) -> Result<(Snapshot, NewIds)> {
    let later_records = Ledger::open(&[after])?;
    // Without a new record, the undone versions have moved no row.
    if Ledger::open(&[before])?.count()? == later_records.count()? {
        return Ok((before.clone(), NewIds::default()));
    }

    let ledger = Ledger::open(&[before, after])?;
    let mut moves = NewIds::default();
    for table in tables_with_ids(&*schema_of(before)?) {
        let old_ids = Vec::from_iter(ledger.moved_ids(&table.name)?.into_iter().map(Some));
        let tracer = Tracer::new(&ledger, &table.name);
        let new_ids =
            tracer.follow(&Node::stored(before), &Node::stored(after), old_ids.clone())?;
        for (old, new) in old_ids.into_iter().zip(new_ids) {
            if let (Some(old), Some(new)) = (old, new) {
                moves.insert(&table.name, old, new);
            }
        }
    }
    // A row of `before` that has one of the later ids must make way.
    let moves = moves.with_displaced(before)?;
    let moved = relocated(before, &moves, rules)?;
    Ok((later_records.added_to(&moved)?, moves))
}

/// Returns true if no merge, undo or reset lies between two versions.
fn has_only_writes(from: &Snapshot, to: &Snapshot) -> Result<bool> {
    Ok(!to.has_merge_since(from) && restored_versions(from, to)?.is_empty())
}

/// Returns the rows that the undone versions have deleted, and that a later merge, undo or reset
/// has brought back. Each has its id in `before` as the old one, and that in `ours` as the new one.
pub(crate) fn returned_rows([before, after, ours]: [&Snapshot; 3]) -> Result<Vec<Renumbered>> {
    if has_only_writes(after, ours)? {
        return Ok(Vec::new());
    }

    let ledger = Ledger::open(&[before, after, ours])?;
    let (undone_changes, _) = changes(before, after)?;
    let mut returned = Vec::new();
    for table in tables_with_ids(&*schema_of(before)?) {
        let mut ids = changed_ids(&undone_changes, &table.name, Op::Delete)?;
        // A row that was replaced under its id looks updated.
        ids.extend(changed_ids(&undone_changes, &table.name, Op::Update)?);
        let tracer = Tracer::new(&ledger, &table.name);
        let follow = |later: &Snapshot| {
            let old_ids = ids.iter().copied().map(Some).collect();
            tracer.follow(&Node::stored(before), &Node::stored(later), old_ids)
        };
        let ids_after = follow(after)?;
        let our_ids = follow(ours)?;
        for (&old, later_ids) in ids.iter().zip(ids_after.into_iter().zip(our_ids)) {
            // The row is gone after the undone versions, but exists now.
            if let (None, Some(new)) = later_ids {
                returned.push(Renumbered {
                    table: table.name.to_string(),
                    old,
                    new,
                });
            }
        }
    }
    Ok(returned)
}

/// Returns the table and the id of each row of `after` that a later merge, undo or reset has moved
/// or replaced. Unlike an ordinary reuse of an id, that can look like an update.
pub(crate) fn reassigned_ids(after: &Snapshot, ours: &Snapshot) -> Result<Vec<(String, i64)>> {
    if has_only_writes(after, ours)? {
        return Ok(Vec::new());
    }

    let ledger = Ledger::open(&[after, ours])?;
    let (later_changes, _) = changes(after, ours)?;
    let mut reassigned = Vec::new();
    for table in tables_with_ids(&*schema_of(after)?) {
        let Some(rows) = RowsById::open(ours, &table.name)? else {
            continue;
        };
        let mut ids = changed_ids(&later_changes, &table.name, Op::Update)?;
        ids.extend(changed_ids(&later_changes, &table.name, Op::Delete)?);
        let tracer = Tracer::new(&ledger, &table.name);
        let old_ids = ids.iter().copied().map(Some).collect();
        let new_ids = tracer.follow(&Node::stored(after), &Node::stored(ours), old_ids)?;
        for (id, new_id) in ids.into_iter().zip(new_ids) {
            // A row that is gone counts only if another row has its id now.
            let is_reassigned = match new_id {
                Some(new_id) => new_id != id,
                None => rows.has(id)?,
            };
            if is_reassigned {
                reassigned.push((table.name.to_string(), id));
            }
        }
    }
    Ok(reassigned)
}

/// Returns a conflict for each of the `updated` ids that the undone versions have given to another
/// row. Later versions use those ids, so their edits and children would pass to the earlier row.
pub(crate) fn replaced_rows(
    [before, after]: [&Snapshot; 2],
    updated: &BTreeMap<String, BTreeSet<i64>>,
    moves: &NewIds,
) -> Result<Vec<Conflict>> {
    let mut conflicts = Vec::new();
    for (table, ids) in updated {
        // A row that has only moved is under its later id already, so it is no candidate.
        let moved_to = BTreeSet::from_iter(moves.of(table).values().copied());
        let (Some(earlier), Some(later)) = (
            RowsById::open(before, table)?,
            RowsById::open(after, table)?,
        ) else {
            continue;
        };
        let mut candidates = Vec::from_iter(ids.difference(&moved_to).copied().map(Some));
        earlier.retain_present(&mut candidates)?;
        later.retain_present(&mut candidates)?;
        let ids = Vec::from_iter(candidates.into_iter().flatten());
        let ledger = Ledger::open(&[before, after])?;
        let nodes = [&Node::stored(before), &Node::stored(after)];
        for id in reuse::replaced(&ledger, nodes, table, &ids)? {
            let reason = format!(
                "the undone versions have given the id {id} of \"{table}\" to another row, and later changes depend on it. \
                 Undo the deletion of the earlier row alone. To match rows by their ids, add --force or 'force'"
            );
            let key = format!(r#"{{"_rowid_":{id}}}"#);
            conflicts.push(Conflict::new(Kind::Both, table, key, Some(reason)));
        }
    }
    Ok(conflicts)
}

/// Keeps an undo from restoring a second copy of the rows that have returned. One that has its old
/// id is an ordinary conflict, as long as it gets no new id. Any other one refuses the undo.
pub(crate) fn prevent_duplicates(returned: &[Renumbered], plan: &mut MergePlan) -> Result<()> {
    if returned.is_empty() {
        return Ok(());
    }
    // The undo restores the rows that it inserts, those whose ids are taken, and those that it
    // writes over the rows which have replaced them.
    let mut restored = BTreeSet::from_iter(plan.reused_ids.iter().cloned());
    for table in BTreeSet::from_iter(returned.iter().map(|row| &row.table)) {
        for op in [Op::Insert, Op::Update] {
            let ids = changed_ids(&plan.changes, table, op)?;
            restored.extend(ids.into_iter().map(|id| (table.clone(), id)));
        }
    }

    let mut present = BTreeSet::new();
    for Renumbered { table, old, new } in returned {
        let row = (table.clone(), *old);
        if old != new && restored.contains(&row) {
            plan.refusals.push(Conflict::of_undo(format!(
                "row {old} of \"{table}\" is back already, with the id {new}. To restore it a second time, add \
                 --force or 'force'"
            )));
        }
        present.insert(row);
    }
    // `reused_ids` lists the rows that may get new ids, which would make them second copies.
    plan.reused_ids.retain(|row| !present.contains(row));
    Ok(())
}
