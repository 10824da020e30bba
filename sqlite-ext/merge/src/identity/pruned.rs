//! Finds the ids that may have been reused in a part of the log that is no longer retained.
//!
//! SQLite gives a new row the largest id plus one, so it has reused no id below an unchanged row.

use std::collections::BTreeSet;

use maniac_base::{JsonObject, Value};
use maniac_changeset::Op;
use maniac_sqlite_format::{has_keyword, quote_identifier};
use maniac_sqlite_host::base_value;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_store::{Parents, Snapshot, StoreError};
use rusqlite::{Connection, OptionalExtension};

use super::ids::{changed_ids, tables_with_ids};
use super::ledger::{Ledger, PRUNED, RecordKey, pruned_event};
use super::trace::Node;
use crate::bookkeeping::is_bookkeeping;
use crate::conflict::{Conflict, Kind};
use crate::error::Result;
use crate::planner::{MergePlan, changes};
use crate::rules::Rules;
use crate::schema_cache::schema_of;

/// Returns true if the log lacks a transaction between two stored versions.
fn has_gap(base: &Snapshot, side: &Snapshot) -> bool {
    side.paths_from(base)
        .into_iter()
        .any(|((until, branch), parents)| {
            let Parents::Commits((after, _)) = parents else {
                return false;
            };
            let entries = side.store().entries(branch, after);
            let first = entries.and_then(|entries| {
                entries
                    .local()
                    .up_to(until)
                    .transactions()
                    .next()
                    .transpose()
            });
            matches!(first, Err(StoreError::HistoryPruned { .. }))
        })
}

/// Returns a record for each table with the lowest id that `side` may have reused unnoticed.
pub fn doubtful_ids(base: &Node, side: &Snapshot) -> Result<BTreeSet<RecordKey>> {
    let mut found = BTreeSet::new();
    if !base
        .all()
        .iter()
        .any(|base| base.sides.is_empty() && has_gap(&base.snapshot, side))
    {
        return Ok(found);
    }
    let (base, rules) = (&base.snapshot, Rules::read(side)?);
    let (schema, db, (changes, _)) = (schema_of(base)?, to_snapshot(base)?, changes(base, side)?);
    let shared = tables_with_ids(&schema)
        .filter(|table| !rules.is_local(&table.name) && !is_bookkeeping(table));
    for table in shared
        .filter(|table| !has_keyword(&table.sql, "autoincrement"))
        .map(|table| &table.name)
    {
        let updated = BTreeSet::from_iter(changed_ids(&changes, table, Op::Update)?);
        if updated.is_empty() {
            continue;
        }
        let (deleted, mut lowest) = (
            BTreeSet::from_iter(changed_ids(&changes, table, Op::Delete)?),
            None,
        );
        let mut ids = db.prepare(&format!(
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
        found.extend(lowest.map(|id| {
            (
                pruned_event(base.store(), base.version()),
                table.clone(),
                id,
            )
        }));
    }
    Ok(found)
}

/// Lists the rows with such ids that the other side uses. `aligned` are the planner's two sides.
pub fn add_conflicts(
    base: &Node,
    sides: &[Node; 2],
    aligned: [&Snapshot; 2],
    plan: &mut MergePlan,
) -> Result<()> {
    for (n, (side, updates)) in sides.iter().zip(&plan.shared_updates).enumerate() {
        if updates.is_empty() || !side.sides.is_empty() {
            continue;
        }
        let mut doubtful = doubtful_ids(base, &side.snapshot)?;
        let (older, newer) = (
            Ledger::open(&[&base.snapshot])?,
            Ledger::open(&[&side.snapshot])?,
        );
        for (table, ids) in updates {
            doubtful.extend(newer.since(&older, PRUNED, table)?);
            let lowest = doubtful
                .iter()
                .filter(|(_, of, _)| of == table)
                .map(|(.., id)| *id)
                .min();
            if let Some(lowest) = lowest {
                list(table, ids.range(lowest..), aligned, n, &mut plan.conflicts)?;
            }
        }
    }
    Ok(())
}

fn list<'i>(
    table: &str,
    ids: impl Iterator<Item = &'i i64>,
    sides: [&Snapshot; 2],
    side: usize,
    conflicts: &mut Vec<Conflict>,
) -> Result<()> {
    let schemas = [schema_of(sides[0])?, schema_of(sides[1])?];
    let column = schemas[side]
        .table(table)
        .and_then(|table| Some(&table.columns[table.rowid_alias?].name));
    let (Some(column), dbs) = (column, [to_snapshot(sides[0])?, to_snapshot(sides[1])?]) else {
        return Ok(());
    };
    let listed = BTreeSet::from_iter(
        conflicts
            .iter()
            .filter(|row| row.table == table)
            .map(|row| row.key.clone()),
    );
    for &id in ids {
        let mut key = JsonObject::default();
        key.add(column, &Value::Integer(id));
        let read = |n: usize| {
            let has_table = tables_with_ids(&schemas[n]).any(|other| other.name == table);
            if has_table {
                row_json(&dbs[n], table, id)
            } else {
                Ok(None)
            }
        };
        let (key, current, new) = (key.finish(), read(0)?, read(1)?);
        if current != new && !listed.contains(&key) {
            let reason = format!(
                "{} may have deleted row {id} of \"{table}\" and reused its id, which the pruned log no longer shows \
                 (either policy merges the two as one row; if they are not, first give this side's row another id)",
                ["this side", "the other side"][side]
            );
            conflicts.push(Conflict {
                current,
                new,
                ..Conflict::new(Kind::Both, table, key, Some(reason))
            });
        }
    }
    Ok(())
}

fn row_json(db: &Connection, table: &str, id: i64) -> Result<Option<String>> {
    let json = db.query_row(
        &format!(
            "SELECT * FROM {} WHERE _rowid_ = ?",
            quote_identifier(table)
        ),
        [id],
        |row| {
            let mut object = JsonObject::default();
            for (n, name) in row.as_ref().column_names().into_iter().enumerate() {
                object.add(name, &base_value(row.get_ref(n)?));
            }
            Ok(object.finish())
        },
    );
    Ok(json.optional()?)
}
