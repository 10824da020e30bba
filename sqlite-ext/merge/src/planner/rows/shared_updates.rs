//! Finds the updates that the other side's changes could mix with the old row. For these alone it
//! matters whether the update is really a new row under a reused id.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use maniac_changeset::{Change, Op, TableHeader};
use maniac_sql::sql;
use maniac_sqlite_format::{Schema, TableKind, quote_identifier};
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_sqlite_host::{Connection, row_values, sql_value};
use maniac_store::Snapshot;

use super::reused_keys::{ReusedKeys, RowId};
use crate::conflict::{Conflict, Kind};
use crate::constraints;
use crate::constraints::has_unique_key;
use crate::error::Result;
use crate::key_filter::KeyFilter;
use crate::planner::diff::Diff;
use crate::planner::key::integer_key;
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::spool::Spool;
use crate::three_way::{Pair, ThreeWay};
use crate::virtual_tables::search::reader::prepare_if_valid;

type IdsByTable = BTreeMap<String, BTreeSet<i64>>;

fn row_id(header: &TableHeader<'_>, change: &Change<'_>) -> RowId {
    (header.name.to_owned(), change.key(header))
}

/// Returns the tables with integer ids in which a side has updated rows.
fn updated_tables<'c>(changes: &'c Spool, schema: &Schema) -> BTreeSet<&'c str> {
    let has_ids = |name: &&str| {
        schema
            .table(name)
            .is_some_and(|table| table.kind == TableKind::Ordinary && table.rowid_alias.is_some())
    };
    let updated = changes
        .sections()
        .iter()
        .filter(|section| section.updates > 0);
    updated
        .map(|section| section.header().name)
        .filter(has_ids)
        .collect()
}

/// Returns the ids of each side's updated rows, if the other side changes them, refers to them, or
/// takes away their new parent.
pub(crate) fn find(rules: &Rules, diff: &Diff<'_>) -> Result<Pair<IdsByTable>> {
    let Diff {
        snapshots, schemas, ..
    } = diff;
    let changes = diff.changes();
    let tables = Pair::from_fn(|side| updated_tables(changes[side], &schemas[side]));
    if changes.iter().any(|changes| changes.rows() == 0) || tables.iter().all(BTreeSet::is_empty) {
        return Ok(Default::default());
    }
    let our_keys = &ReusedKeys::new(snapshots.ours, &schemas.ours, rules)?;
    let their_keys = if schemas.ours == schemas.theirs {
        our_keys
    } else {
        &ReusedKeys::new(snapshots.theirs, &schemas.theirs, rules)?
    };
    let here = (changes.ours, our_keys);
    let there = (changes.theirs, their_keys);
    Ok(Pair {
        ours: of_side(&tables.ours, here, there)?,
        theirs: of_side(&tables.theirs, there, here)?,
    })
}

/// Runs [`find`] for the side that has made the changes `updater`, in its `tables`.
fn of_side(
    tables: &BTreeSet<&str>,
    (updater, updater_keys): (&Spool, &ReusedKeys),
    (other, other_keys): (&Spool, &ReusedKeys),
) -> Result<IdsByTable> {
    let mut shared = IdsByTable::new();
    if tables.is_empty() {
        return Ok(shared);
    }

    // Note the rows that this side has updated or deleted, and the parents that it has given them.
    let mut filter = KeyFilter::with_capacity(updater.rows());
    updater.for_each(&mut |header, change| {
        if change.op != Op::Insert {
            for parent in updater_keys.parents(&header, &change) {
                filter.insert(&parent);
            }
            filter.insert(&row_id(&header, &change));
        }
    })?;

    // Find those of them that the other side changes or refers to.
    let mut changed = HashMap::new();
    let mut referenced = HashSet::new();
    other.for_each(&mut |header, change| {
        let row = row_id(&header, &change);
        if filter.may_contain(&row) {
            changed.insert(row, change.op);
        }
        referenced.extend(
            other_keys
                .parents(&header, &change)
                .filter(|row| filter.may_contain(row)),
        );
    })?;
    if changed.is_empty() && referenced.is_empty() {
        return Ok(shared);
    }

    // A policy may restore a deleted row, so its references count too.
    updater.for_each(&mut |header, change| {
        if change.op == Op::Delete && changed.get(&row_id(&header, &change)) == Some(&Op::Update) {
            // `parents` reads the new values, so present the deleted row as those.
            let restored = Change {
                new: change.old,
                ..change
            };
            referenced.extend(updater_keys.parents(&header, &restored));
        }
    })?;

    updater.for_each(&mut |header, change| {
        let row = row_id(&header, &change);
        // A parent that the other side has inserted or deleted may be another row, or none.
        let is_lost = |parent| changed.get(&parent).is_some_and(|op| *op != Op::Update);
        if change.op == Op::Update
            && tables.contains(header.name)
            && (changed.contains_key(&row)
                || referenced.contains(&row)
                || updater_keys.parents(&header, &change).any(is_lost))
        {
            shared
                .entry(row.0)
                .or_default()
                .extend(integer_key(&header, &change));
        }
    })?;
    Ok(shared)
}

/// Returns a conflict for each of the `shared` ids that has passed to another row, as a unique name
/// shows. One transaction that deletes and inserts leaves no other trace of that.
pub(crate) fn exchanged_ids(
    ThreeWay { base, ours, theirs }: ThreeWay<&Snapshot>,
    shared: &Pair<IdsByTable>,
) -> Result<Vec<Conflict>> {
    let schema = schema_of(base)?;
    let mut conflicts = Vec::new();
    for (side, tables) in [(ours, &shared.ours), (theirs, &shared.theirs)] {
        if !tables.keys().any(|table| has_unique_key(&schema, table)) {
            continue;
        }
        let before = to_snapshot(base)?;
        let after = to_snapshot(side)?;
        let keys = constraints::read(&before, base, &Rules::default())?.unique_keys;
        for ((table, ids), (key_table, key)) in tables
            .iter()
            .flat_map(|table| keys.iter().map(move |key| (table, key)))
        {
            // Only a unique key of one column is taken for a name.
            let [column] = &key[..] else {
                continue;
            };
            if table != key_table {
                continue;
            }
            let moved = ids_with_moved_value([&before, &after], table, column, ids)?;
            let reason = format!(
                "a value of the unique key {table}.{column} has moved to another id, so the other side's edits of this \
                 id and its references to it may reach another row"
            );
            conflicts.extend(moved.iter().map(|id| {
                Conflict::new(
                    Kind::Both,
                    table,
                    format!(r#"{{"_rowid_":{id}}}"#),
                    Some(reason.clone()),
                )
            }));
        }
    }
    Ok(conflicts)
}

/// Returns those `ids` whose text in a unique column belongs to another id in the other version.
fn ids_with_moved_value(
    [before, after]: [&Connection; 2],
    table: &str,
    column: &str,
    ids: &BTreeSet<i64>,
) -> Result<BTreeSet<i64>> {
    let from = quote_identifier(table);
    let name = sql!("t.{}", quote_identifier(column));
    let read_sql =
        sql!("SELECT {name} FROM {from} t WHERE _rowid_ = ? AND typeof({name}) = 'text'");
    let find_sql = sql!("SELECT 1 FROM {from} t WHERE _rowid_ <> ? AND {name} = ?");
    let mut moved = BTreeSet::new();
    for (one, other) in [(before, after), (after, before)] {
        // A version may lack the table or the column, and then proves nothing.
        let read = prepare_if_valid(one, &read_sql)?;
        let find = prepare_if_valid(other, &find_sql)?;
        let (Some(mut read), Some(mut find)) = (read, find) else {
            continue;
        };
        for &id in ids {
            for row in read.query_map([id], |row| Ok(row_values(row)))? {
                if find.exists((id, sql_value(&row?[0])))? {
                    moved.insert(id);
                }
            }
        }
    }
    Ok(moved)
}
