//! Whole rows for changes that have only some of their columns.

use std::collections::HashMap;

use maniac_base::Version;

use crate::error::Result;
use crate::schema::MirrorTable;
use crate::source::{Source, Value};
use crate::target::netting::{Key, Net, NetTable};

/// Rows that a scan reads at once.
const ROWS_AT_ONCE: usize = 2048;
/// So many rows are sought by their keys in any table. More are found by a look at all of it, unless it has so many rows for each.
const SOUGHT_ROWS: usize = 2_000;
const ROWS_PER_SOUGHT: usize = 50;

/// Gives partly known rows their other values, from the source's pages: an UPDATE's changes have only the columns that
/// changed, and looking the others up in a large mirror, above all in a lake, costs a scan. Rows with other keys than
/// rowids are completed from the mirror, unless that has less than the source or is `in_parts`.
pub fn complete(
    source: &dyn Source,
    table: &MirrorTable,
    in_parts: bool,
    changes: &mut NetTable,
    at: Version,
) -> Result<()> {
    if !table.key_is_rowid {
        return match in_parts || table.projection.is_some() {
            true => complete_by_key(source, table, changes, at),
            false => Ok(()),
        };
    }
    let mut places = Vec::new();
    let mut rowids = Vec::new();
    for (place, (key, net)) in changes.changes.iter().enumerate() {
        if let (Net::Patch(_), [Value::Integer(rowid)]) = (net, key.as_slice()) {
            places.push(place);
            rowids.push(*rowid);
        }
    }
    if rowids.is_empty() {
        return Ok(());
    }
    // The net of all changes is the row as it is after the last of them.
    for (place, row) in places.into_iter().zip(source.rows(at, &table.source, &rowids)?) {
        if let Some(row) = row {
            changes.changes[place].1 = Net::Replace(row);
        }
    }
    Ok(())
}

/// Gives partly known rows of a table with any key their other values, from the source's pages.
fn complete_by_key(source: &dyn Source, table: &MirrorTable, changes: &mut NetTable, at: Version) -> Result<()> {
    let mut partial: Vec<_> = changes.changes.iter_mut().filter(|(_, net)| matches!(net, Net::Patch(_))).collect();
    if partial.len() > SOUGHT_ROWS && partial.len() * ROWS_PER_SOUGHT > source.rows_about(at, &table.source)? as usize {
        partial.clear();
    }
    let all: Vec<usize> = (0..table.columns.len()).collect();
    for (key, net) in partial {
        let names = table.key_columns().map(|column| column.source.clone());
        let key: Vec<(String, Value)> = names.zip(key.iter().cloned()).collect();
        // A key with a collation of the application's own is not found so.
        let Ok(row) = source.seek(at, &table.source, &key) else { break };
        row.reader(&all).read(1, &mut |_, rows| {
            if !rows.is_empty() {
                *net = Net::Replace(all.iter().map(|column| rows.value(0, *column).into_owned()).collect());
            }
            Ok(())
        })?;
    }
    complete_by_scan(source, table, changes, at)
}

/// The same by a look at every row.
fn complete_by_scan(source: &dyn Source, table: &MirrorTable, changes: &mut NetTable, at: Version) -> Result<()> {
    let partial = changes.changes.iter().enumerate().filter(|(_, (_, net))| matches!(net, Net::Patch(_)));
    let mut wanted: HashMap<Key, usize> = partial.map(|(place, (key, _))| (Key::of(key), place)).collect();
    if wanted.is_empty() {
        return Ok(());
    }
    let all: Vec<usize> = (0..table.columns.len()).collect();
    let mut reader = source.scan(at, &table.source)?.reader(&all);
    let mut key = Vec::new();
    while !wanted.is_empty() {
        let read = reader.read(ROWS_AT_ONCE, &mut |_, rows| {
            for row in 0..rows.len() {
                key.clear();
                key.extend(table.key.iter().map(|place| rows.value(row, *place).into_owned()));
                if let Some(place) = wanted.remove(&Key::of(&key)) {
                    let values = all.iter().map(|column| rows.value(row, *column).into_owned());
                    changes.changes[place].1 = Net::Replace(values.collect());
                }
            }
            Ok(())
        })?;
        if read == 0 {
            break;
        }
    }
    Ok(())
}
