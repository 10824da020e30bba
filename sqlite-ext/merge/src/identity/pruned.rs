//! Finds the ids that may have been reused in a part of the log that is no longer retained.
//!
//! SQLite gives a new row the largest id plus one, so it has reused no id below an unchanged row.
//! With AUTOINCREMENT it reuses none. Undos, resets and policies record their exceptions to both.
//!
//! If a side of a merge deletes a row and gives its id to a new one, its net changes show an
//! update. Only the log reveals the difference. An id is *doubtful* if that part of the log is
//! missing. The [`Ledger`] stores such ids for other clones, under the event `PRUNED`.

use std::collections::BTreeSet;

use maniac_base::{JsonObject, Value, Version};
use maniac_changeset::Op;
use maniac_sql::{Name, sql};
use maniac_sqlite_format::{has_keyword, quote_identifier};
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_sqlite_host::{Connection, base_value};
use maniac_store::{Parents, Snapshot};
use rusqlite::OptionalExtension;
use serde_json::Map;

use super::history::{is_pruned, restored_versions};
use super::ids::{RowsById, changed_ids, tables_with_ids};
use super::ledger::{self, Ledger, PRUNED, REPLACED, RESTORED, RecordKey, pruned_event};
use super::trace::Node;
use crate::bookkeeping::is_bookkeeping;
use crate::conflict::{Conflict, Kind, Policy};
use crate::error::Result;
use crate::planner::{MergePlan, changes};
use crate::rules::{Rule, Rules};
use crate::schema_cache::schema_of;
use crate::spool::Spool;
use crate::three_way::{Pair, Side, ThreeWay};

/// Returns true if the log lacks a transaction between two stored versions.
fn has_gap(base: &Snapshot, side: &Snapshot) -> Result<bool> {
    for (at, parents) in side.paths_from(base) {
        let after = match parents {
            Parents::None => continue,
            Parents::Commits((after, _)) => after,
            Parents::Merge(_) => Version(at.0.0 - 1),
        };
        if is_pruned(side, after, at)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns true if the history lacks a transaction since the base, or a version that one of them
/// has restored.
fn is_history_incomplete(base: &Node, side: &Snapshot) -> Result<bool> {
    // A base that was merged from several versions is checked for each of them.
    for part in base.stored_parts() {
        if has_gap(part, side)? || restored_versions(part, side)?.iter().any(Option::is_none) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns a record for each table with the lowest id that `side` may have reused unnoticed.
pub(crate) fn doubtful_ids(base: &Node, side: &Snapshot) -> Result<BTreeSet<RecordKey>> {
    let mut doubtful = BTreeSet::new();
    if !is_history_incomplete(base, side)? {
        return Ok(doubtful);
    }

    let base = &base.snapshot;
    let rules = Rules::read(side)?;
    let schema = schema_of(base)?;
    let db = to_snapshot(base)?;
    let (changes, _) = changes(base, side)?;
    let event = pruned_event(base.store(), base.version());
    let older = Ledger::open(&[base])?;
    let newer = Ledger::open(&[side])?;
    // The rows of local tables and of migration tools are not merged one by one.
    let shared = tables_with_ids(&schema)
        .filter(|table| !rules.is_local(&table.name) && !is_bookkeeping(table));
    for definition in shared {
        let table = &definition.name;
        let updated = BTreeSet::from_iter(changed_ids(&changes, table, Op::Update)?);
        if updated.is_empty() {
            continue;
        }
        let replaced = newer.since(&older, REPLACED, table)?;
        if let Some(id) = replaced.iter().map(|key| key.old_id).min() {
            doubtful.insert(RecordKey::new(&event, table, id));
        }
        // Otherwise AUTOINCREMENT never reuses an id.
        if has_keyword(&definition.sql, "autoincrement") {
            continue;
        }
        let deleted = BTreeSet::from_iter(changed_ids(&changes, table, Op::Delete)?);

        // Walk down from the largest id, until the first row that is unchanged.
        let mut lowest = None;
        let mut ids = db.prepare(&sql!(
            "SELECT _rowid_ FROM {} ORDER BY 1 DESC",
            quote_identifier(table)
        ))?;
        for id in ids.query_map([], |row| row.get::<_, i64>(0))? {
            match id? {
                id if updated.contains(&id) => lowest = Some(id),
                id if deleted.contains(&id) => {}
                _ => break,
            }
        }
        if let Some(id) = lowest {
            doubtful.insert(RecordKey::new(&event, table, id));
        }
    }
    Ok(doubtful)
}

/// Lists the rows with such ids that the other side uses. `aligned` are the planner's two sides.
pub(crate) fn add_conflicts(
    base: &Node,
    sides: &Pair<Node>,
    aligned: Pair<&Snapshot>,
    policy: Policy,
    plan: &mut MergePlan,
) -> Result<()> {
    for updater in Side::BOTH {
        let side = &sides[updater];
        let updates = &plan.shared_updates[updater].clone();
        // A side that has `sides` is itself a merge of bases, and has no log.
        if updates.is_empty() || !side.sides.is_empty() {
            continue;
        }
        let mut doubtful = doubtful_ids(base, &side.snapshot)?;
        let older = Ledger::open(&[&base.snapshot])?;
        let newer = Ledger::open(&[&side.snapshot])?;
        for (table, ids) in updates {
            // Add the doubts that clones have recorded about their own logs since the base.
            doubtful.extend(newer.since(&older, PRUNED, table)?);
            let lowest = doubtful
                .iter()
                .filter(|key| key.table == *table)
                .map(|key| key.old_id)
                .min();
            if let Some(lowest) = lowest
                && plan.rules.may_reuse_ids(table)
            {
                refuse_doubtful_rows(table, ids.range(lowest..), aligned, updater, policy, plan)?;
            }
        }
    }
    for side in Side::BOTH {
        refuse_reversed_moves(base, sides, side, plan)?;
    }
    refuse_double_restorations(base, sides, plan)
}

/// Refuses the merge if `side` may have restored a row under an id that it had before it moved, and
/// the other side has updated or deleted that row. Without the log, the restored row looks like a
/// new one, so the other side's change would miss it.
fn refuse_reversed_moves(
    base: &Node,
    sides: &Pair<Node>,
    side: Side,
    plan: &mut MergePlan,
) -> Result<()> {
    let restorer = &sides[side].snapshot;
    // A merge of bases has no log, and only a side with the ledger can have restored such a row.
    if !sides[side].sides.is_empty() || !ledger::exists(restorer)? {
        return Ok(());
    }
    let older = Ledger::open(&[&base.snapshot])?;
    let newer = Ledger::open(&[restorer])?;

    for table in tables_with_ids(&*schema_of(&base.snapshot)?) {
        let table = &table.name;
        let has_restored = !newer.since(&older, RESTORED, table)?.is_empty();
        if !has_restored
            || !plan.rules.may_reuse_ids(table)
            || !is_history_incomplete(base, restorer)?
        {
            continue;
        }

        let (own_changes, _) = changes(&base.snapshot, restorer)?;
        let written = ids_with(&own_changes, table, &[Op::Insert, Op::Update])?;
        let deleted = ids_with(&own_changes, table, &[Op::Delete])?;
        let possibly_moved = &deleted & &newer.related_ids(table, &written)?;

        let (other_changes, _) = changes(&base.snapshot, &sides[side.other()].snapshot)?;
        let changed = ids_with(&other_changes, table, &[Op::Update, Op::Delete])?;
        for id in possibly_moved.intersection(&changed) {
            let reason = format!(
                "{} may have restored row {id} of \"{table}\" under an earlier id, which the pruned log no longer shows \
                 (if so, first give it the id {id} again there; in either case, then give the rule {table}={})",
                side_name(side),
                Rule::IdsNotReused
            );
            plan.refusals.push(Conflict::of_undo(reason));
        }
    }
    Ok(())
}

/// Returns the ids of a table's rows that have a change of one of these kinds.
fn ids_with(changes: &Spool, table: &str, ops: &[Op]) -> Result<BTreeSet<i64>> {
    let mut ids = BTreeSet::new();
    for &op in ops {
        ids.extend(changed_ids(changes, table, op)?);
    }
    Ok(ids)
}

fn side_name(side: Side) -> &'static str {
    match side {
        Side::Ours => "this side",
        Side::Theirs => "the other side",
    }
}

/// Refuses the merge for each table to which both sides have restored rows that the base lacks.
/// Only the log shows whether those are the same rows.
fn refuse_double_restorations(base: &Node, sides: &Pair<Node>, plan: &mut MergePlan) -> Result<()> {
    let Pair { ours, theirs } = sides.as_ref().map(|side| &side.snapshot);
    // A merge of bases has no log, and only a side with the ledger can have restored such rows.
    let has_records = ledger::exists(ours)? && ledger::exists(theirs)?;
    if !has_records || sides.iter().any(|side| !side.sides.is_empty()) {
        return Ok(());
    }
    let older = Ledger::open(&[&base.snapshot])?;
    let our_records = Ledger::open(&[ours])?;
    let their_records = Ledger::open(&[theirs])?;

    for table in tables_with_ids(&*schema_of(&base.snapshot)?) {
        let table = &table.name;
        let has_restored =
            |records: &Ledger| Result::Ok(!records.since(&older, RESTORED, table)?.is_empty());
        if has_restored(&our_records)?
            && has_restored(&their_records)?
            && (is_history_incomplete(base, ours)? || is_history_incomplete(base, theirs)?)
        {
            refuse_possible_duplicates(table, plan);
        }
    }
    Ok(())
}

fn refuse_possible_duplicates(table: &str, plan: &mut MergePlan) {
    if !plan.rules.may_reuse_ids(table) {
        return;
    }
    let reason = format!(
        "both sides may have brought back the same deleted rows of \"{table}\", which the pruned log no longer shows \
         (delete from one side the rows that the other has too, and then give the rule {table}={})",
        Rule::IdsNotReused
    );
    plan.refusals.push(Conflict::of_undo(reason));
}

/// Lists the rows of an undo, or of a merge into a followed file, whose identity is unknown without
/// the log. `undone` is the stored version that an undo restores.
pub(crate) fn add_conflicts_of_undo(
    ThreeWay { base, ours, theirs }: ThreeWay<&Snapshot>,
    undone: Option<&Snapshot>,
    policy: Policy,
    plan: &mut MergePlan,
) -> Result<()> {
    let Some(before) = undone else {
        let sides = Pair { ours, theirs }.map(Node::stored);
        return add_conflicts(
            &Node::stored(base),
            &sides,
            Pair { ours, theirs },
            policy,
            plan,
        );
    };
    // An undo beyond the retention needs two tags, and is rare, so every id counts as doubtful.
    if !has_gap(before, ours)? {
        return Ok(());
    }
    for side in Side::BOTH {
        for (table, ids) in &plan.shared_updates[side].clone() {
            if plan.rules.may_reuse_ids(table) {
                refuse_doubtful_rows(table, ids.iter(), Pair { ours, theirs }, side, policy, plan)?;
            }
        }
    }
    let (restored, _) = changes(base, theirs)?;
    let (later, _) = changes(base, ours)?;
    for table in tables_with_ids(&*schema_of(theirs)?) {
        let writes_rows = |changes: &Spool| {
            let written = ids_with(changes, &table.name, &[Op::Insert, Op::Update])?;
            Result::Ok(!written.is_empty())
        };
        if writes_rows(&restored)? && writes_rows(&later)? {
            refuse_possible_duplicates(&table.name, plan);
        }
    }
    Ok(())
}

/// Refuses the merge for each of these ids whose rows differ between the sides. A policy cannot
/// decide, because it would mix two rows, tear one apart, or delete a row that nobody has deleted.
/// `side` may have reused them.
fn refuse_doubtful_rows<'i>(
    table: &str,
    ids: impl Iterator<Item = &'i i64>,
    sides: Pair<&Snapshot>,
    side: Side,
    policy: Policy,
    plan: &mut MergePlan,
) -> Result<()> {
    let (Some(ours), Some(_)) = (
        RowsById::open(sides.ours, table)?,
        RowsById::open(sides.theirs, table)?,
    ) else {
        return Ok(());
    };
    let Some(id_column) = ours.table.rowid_alias.map(|n| &ours.table.columns[n].name) else {
        return Ok(());
    };
    let dbs = sides.try_map(to_snapshot)?;
    for &id in ids {
        let current = row_json(&dbs.ours, table, id)?;
        let new = row_json(&dbs.theirs, table, id)?;
        // Against a deletion no values mix, so the row is only in danger if its side loses.
        if (current.is_none() || new.is_none()) && policy.loser() != Some(side) {
            continue;
        }
        let mut key = JsonObject::default();
        key.add(id_column, &Value::Integer(id));
        let key = key.finish();
        let is_this_row = |row: &Conflict| row.table == table && row.key == key;
        let identity = plan.rules.identity(table);
        let is_identified = match (identity, &current, &new) {
            (Some(columns), Some(current), Some(new)) => has_equal_values(
                columns,
                Pair {
                    ours: current,
                    theirs: new,
                },
            ),
            _ => false,
        };
        // Equal values, or those of the rule 'identified by', show that the two are one row.
        if current == new || is_identified || plan.refusals.iter().any(is_this_row) {
            continue;
        }

        // The refusal replaces the row's ordinary conflict, which a policy could resolve.
        plan.conflicts.retain(|row| !is_this_row(row));
        let reason = format!(
            "{} may have deleted row {id} of \"{table}\" and reused its id, which the pruned log no longer shows \
             (if the two are one row, give the rule {table}={}; if not, first give one of them another id)",
            side_name(side),
            Rule::IdsNotReused
        );
        plan.refusals.push(Conflict {
            current,
            new,
            ..Conflict::new(Kind::Both, table, key, Some(reason))
        });
    }
    Ok(())
}

/// Returns true if two rows, as JSON, have equal values that are not NULL in these columns.
fn has_equal_values(columns: &[Name], rows: Pair<&str>) -> bool {
    let rows = rows.map(|row| serde_json::from_str::<Map<_, _>>(row).unwrap_or_default());
    columns.iter().all(|column| {
        let Pair { ours, theirs } = rows.as_ref().map(|row| {
            let field = row.iter().find(|(name, _)| *name == column);
            field.map(|(_, value)| value)
        });
        ours == theirs && ours.is_some_and(|value| !value.is_null())
    })
}

/// Returns the row with an id as a JSON object, or `None` if there is none.
fn row_json(db: &Connection, table: &str, id: i64) -> Result<Option<String>> {
    let sql = sql!(
        "SELECT * FROM {} WHERE _rowid_ = ?",
        quote_identifier(table)
    );
    let json = db.query_row(&sql, [id], |row| {
        let mut object = JsonObject::default();
        for (n, name) in row.as_ref().column_names().into_iter().enumerate() {
            object.add(name, &base_value(row.get_ref(n)?));
        }
        Ok(object.finish())
    });
    Ok(json.optional()?)
}
