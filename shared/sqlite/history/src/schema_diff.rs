//! Compares two `sqlite_schema` tables by object, since equal schemas may have different rowids.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use maniac_base::Value;
use maniac_changeset::{Op, Record, TableHeader, Writer, push_value};
use maniac_sqlite_format::{Database, Schema, SchemaRow};
use maniac_store::Snapshot;

use crate::HistoryError;

/// Reads the rows of `sqlite_schema` that have one of the rowids.
pub(crate) fn schema_rows(
    snapshot: &Snapshot,
    rowids: &[i64],
) -> Result<Vec<Arc<SchemaRow>>, HistoryError> {
    let part = Database::open(snapshot)
        .and_then(|db| db.map(|db| Schema::read_part(&db, rowids, [])).transpose());
    let part = part.map_err(|source| HistoryError::Schema {
        version: snapshot.version(),
        source,
    })?;
    let rowids: HashSet<_> = rowids.iter().collect();
    Ok(part
        .unwrap_or_default()
        .rows
        .into_iter()
        .filter(|row| rowids.contains(&row.rowid))
        .collect())
}

/// Returns a changeset of the objects that differ in more than their rowid and root page.
pub(crate) fn schema_diff(
    header: &TableHeader<'_>,
    before: &[Arc<SchemaRow>],
    after: &[Arc<SchemaRow>],
) -> Vec<u8> {
    let mut unmatched: HashMap<_, _> = before
        .iter()
        .map(|row| ((&row.kind, &row.name), &**row))
        .collect();
    let by_name: Vec<_> = after
        .iter()
        .map(|row| (unmatched.remove(&(&row.kind, &row.name)), &**row))
        .collect();
    // A renamed object keeps its rowid.
    let mut dropped: BTreeMap<_, _> = unmatched
        .into_values()
        .map(|row| (row.rowid, row))
        .collect();
    let mut changes: Vec<_> = by_name
        .into_iter()
        .filter(|(old, new)| {
            old.is_none_or(|old| (&old.table_name, &old.sql) != (&new.table_name, &new.sql))
        })
        .map(|(old, new)| {
            (
                new.rowid,
                old.or_else(|| dropped.remove(&new.rowid)),
                Some(new),
            )
        })
        .collect();
    changes.extend(
        dropped
            .into_iter()
            .map(|(rowid, row)| (rowid, Some(row), None)),
    );
    changes.sort_by_key(|(rowid, _, new)| (*rowid, new.is_some()));

    let mut writer = Writer::new();
    writer.table(header);
    for (rowid, old, new) in changes {
        match [old, new].map(|row| row.map(|row| record(rowid, row))) {
            [Some(old), Some(new)] => {
                let [old, new] = [&old, &new]
                    .map(|row| Record::parse(row, header.columns()).expect("a whole record"));
                writer.update(header, old, new);
            }
            [Some(old), None] => writer.whole_row(Op::Delete, &old),
            [None, new] => writer.whole_row(Op::Insert, &new.expect("one side has the object")),
        }
    }
    writer.take()
}

fn record(rowid: i64, row: &SchemaRow) -> Vec<u8> {
    let [kind, name, table] = [&row.kind, &row.name, &row.table_name].map(|text| Value::text(text));
    let sql = row.sql.as_deref().map_or(Value::Null, Value::text);
    let mut record = Vec::new();
    for value in [
        Value::Integer(rowid),
        kind,
        name,
        table,
        Value::Integer(row.root.into()),
        sql,
    ] {
        push_value(&mut record, &value);
    }
    record
}
