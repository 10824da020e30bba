//! Completes the changes that contain only some columns of their row.
//!
//! A changeset has only the changed columns of an update, which makes it a [`Net::Patch`]. A mapped
//! table needs whole rows to evaluate its expressions, and so does a
//! [composite](maniac_sink::Storage::is_composite) table.

use std::collections::HashMap;

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::schema::MirrorTable;
use maniac_model::source::{Row, Source, Value};
use maniac_model::sql::Name;
use maniac_sink::Storage;
use maniac_sink::netting::{Key, Net, NetTable};

/// Up to this many rows are looked up by key. More are found by a full scan, unless the table has
/// at least `ROWS_PER_SEEK` rows for each of them.
const MAX_SEEKS: usize = 2_000;
const ROWS_PER_SEEK: usize = 50;

/// Says whether a table, as it is stored, can be updated by a patch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Patches {
    Accepted,
    /// The table takes only whole rows.
    Refused,
}

impl Patches {
    pub(crate) fn in_storage(storage: Storage) -> Patches {
        if storage.is_composite {
            Patches::Refused
        } else {
            Patches::Accepted
        }
    }
}

/// Reads the unchanged columns of updated rows from the source, which avoids a scan of the mirror.
/// Rows that cannot be looked up are left to the sink, unless the table is mapped or refuses
/// patches.
pub(crate) fn complete(
    source: &dyn Source,
    table: &MirrorTable,
    patches: Patches,
    changes: &mut NetTable,
    at: Version,
) -> Result<()> {
    let partial = changes
        .changes
        .iter_mut()
        .filter(|(_, net)| matches!(net, Net::Patch(_)));
    let (keys, nets): (Vec<&[Value]>, Vec<&mut Net>) =
        partial.map(|(key, net)| (key.as_slice(), net)).unzip();
    // The row at the batch's last version includes all of the batch's changes.
    for (net, row) in nets.into_iter().zip(look_up(source, table, &keys, at)?) {
        if let Some(row) = row {
            *net = Net::Replace(row);
        }
    }
    // A lookup by rowid is never skipped, so only other keys can leave patches behind.
    if !table.key_is_rowid && (patches == Patches::Refused || table.projection.is_some()) {
        complete_by_scan(source, table, changes, at)
    } else {
        Ok(())
    }
}

/// Returns the source's row for each key. A row is `None` if it does not exist, or if only a scan
/// can find it or would be faster.
pub(crate) fn look_up(
    source: &dyn Source,
    table: &MirrorTable,
    keys: &[&[Value]],
    at: Version,
) -> Result<Vec<Option<Row>>> {
    if keys.is_empty() {
        return Ok(Vec::new());
    }
    let mut rows = vec![None; keys.len()];
    if table.key_is_rowid {
        let rowids: Option<Vec<i64>> = keys.iter().map(|key| key.first()?.as_integer()).collect();
        return match rowids {
            Some(rowids) => source.rows(at, &table.source, &rowids),
            None => Ok(rows),
        };
    }
    if keys.len() > MAX_SEEKS
        && keys.len() * ROWS_PER_SEEK > source.estimate_rows(at, &table.source)? as usize
    {
        return Ok(rows);
    }

    let all_columns: Vec<usize> = (0..table.columns.len()).collect();
    for (key, row) in keys.iter().zip(&mut rows) {
        let names = table.key_columns().map(|column| column.source.clone());
        let key: Vec<(Name, Value)> = names.zip(key.iter().cloned()).collect();
        // We cannot seek by a key with an application's own collation, so stop looking up rows.
        let Ok(scan) = source.seek(at, &table.source, &key) else {
            break;
        };
        // The scan has at most one row, which has the index 0.
        scan.reader(&all_columns).read(1, &mut |_, rows| {
            if !rows.is_empty() {
                *row = Some(
                    all_columns
                        .iter()
                        .map(|column| rows.value(0, *column).into_owned())
                        .collect(),
                );
            }
            Ok(())
        })?;
    }
    Ok(rows)
}

/// Like [`look_up`], but finds the remaining rows by a full scan.
pub(crate) fn look_up_or_scan(
    source: &dyn Source,
    table: &MirrorTable,
    keys: &[&[Value]],
    at: Version,
) -> Result<Vec<Option<Row>>> {
    let mut rows = look_up(source, table, keys, at)?;
    let missing = (0..keys.len()).filter(|index| rows[*index].is_none());
    let missing = missing.map(|index| (Key::of(keys[index]), index)).collect();
    scan_for(source, table, missing, at, |index, row| {
        rows[index] = Some(row)
    })?;
    Ok(rows)
}

/// Completes the remaining rows by a full scan.
fn complete_by_scan(
    source: &dyn Source,
    table: &MirrorTable,
    changes: &mut NetTable,
    at: Version,
) -> Result<()> {
    let partial = changes
        .changes
        .iter()
        .enumerate()
        .filter(|(_, (_, net))| matches!(net, Net::Patch(_)));
    let incomplete = partial
        .map(|(index, (key, _))| (Key::of(key), index))
        .collect();
    scan_for(source, table, incomplete, at, |index, row| {
        changes.changes[index].1 = Net::Replace(row);
    })
}

/// Scans a table for the `wanted` keys, and passes each row to `found` with its key's number.
fn scan_for(
    source: &dyn Source,
    table: &MirrorTable,
    mut wanted: HashMap<Key, usize>,
    at: Version,
    mut found: impl FnMut(usize, Row),
) -> Result<()> {
    if wanted.is_empty() {
        return Ok(());
    }
    let all_columns: Vec<usize> = (0..table.columns.len()).collect();
    let mut reader = source.scan(at, &table.source)?.reader(&all_columns);
    let mut key = Vec::new();
    reader.read_while(&mut |rows| {
        for row in 0..rows.len() {
            key.clear();
            key.extend(
                table
                    .key
                    .iter()
                    .map(|index| rows.value(row, *index).into_owned()),
            );
            if let Some(index) = wanted.remove(&Key::of(&key)) {
                let values = all_columns
                    .iter()
                    .map(|column| rows.value(row, *column).into_owned());
                found(index, values.collect());
            }
        }
        // Stop reading when all rows have been found.
        !wanted.is_empty()
    })
}
