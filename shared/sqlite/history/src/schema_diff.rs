//! Compares two `sqlite_schema` tables by object, since equal schemas may have different rowids.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use maniac_base::Value;
use maniac_changeset::{Op, Record, TableHeader, Writer, push_value};
use maniac_sqlite_format::{Database, Schema, SchemaRow};
use maniac_store::Snapshot;

use crate::HistoryError;
use crate::schemas::schema_failed;

/// Reads the rows of `sqlite_schema` that have one of the rowids.
pub(crate) fn schema_rows(
    snapshot: &Snapshot,
    rowids: &[i64],
) -> Result<Vec<Arc<SchemaRow>>, HistoryError> {
    let unreadable = schema_failed(snapshot.version());
    let Some(db) = Database::open(snapshot).map_err(&unreadable)? else {
        // The database is empty.
        return Ok(Vec::new());
    };
    // The part also has related rows, such as the indexes of a table, which are filtered out below.
    let part = Schema::read_part(&db, rowids, []).map_err(&unreadable)?;
    let rowids: HashSet<_> = rowids.iter().collect();
    Ok(part
        .rows
        .into_iter()
        .filter(|row| rowids.contains(&row.rowid))
        .collect())
}

/// Returns a changeset of the objects that differ in more than their rowid and root page.
/// `header` is the table header of `sqlite_schema`.
pub(crate) fn schema_diff(
    header: &TableHeader<'_>,
    before: &[Arc<SchemaRow>],
    after: &[Arc<SchemaRow>],
) -> Vec<u8> {
    let mut unmatched: HashMap<_, _> = before
        .iter()
        .map(|row| ((&row.kind, row.name.as_str()), &**row))
        .collect();
    let by_name: Vec<_> = after
        .iter()
        .map(|row| (unmatched.remove(&(&row.kind, row.name.as_str())), &**row))
        .collect();

    // A renamed object keeps its rowid, so match the remaining objects by that.
    let mut dropped: BTreeMap<_, _> = unmatched
        .into_values()
        .map(|row| (row.rowid, row))
        .collect();
    let mut changes = Vec::new();
    for (old, new) in by_name {
        let old = match old {
            Some(old) if old.table_name.is_spelled(&new.table_name) && old.sql == new.sql => {
                continue;
            }
            Some(old) => Some(old),
            None => dropped.remove(&new.rowid),
        };
        changes.push((new.rowid, old, Some(new)));
    }
    for (rowid, row) in dropped {
        changes.push((rowid, Some(row), None));
    }
    // If a rowid was reused, its delete comes before its insert.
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

/// Encodes a row of `sqlite_schema` as a changeset record, with the rowid first.
fn record(rowid: i64, row: &SchemaRow) -> Vec<u8> {
    let sql = row.sql.as_deref().map_or(Value::Null, Value::text);
    let mut record = Vec::new();
    for value in [
        Value::Integer(rowid),
        Value::text(&row.kind),
        Value::text(&row.name),
        Value::text(&row.table_name),
        Value::Integer(row.root.into()),
        sql,
    ] {
        push_value(&mut record, &value);
    }
    record
}
