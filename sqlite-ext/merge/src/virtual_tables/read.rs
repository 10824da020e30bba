//! Reads the content of a virtual table from its shadow tables.

use std::collections::{BTreeMap, HashSet};

use maniac_base::Value;
use maniac_changeset::{Op, Record, TableHeader, Writer, push_value};
use maniac_history::{HistoryError, each_row};
use maniac_sqlite_format::Table;
use maniac_store::Snapshot;

use super::content::{Content, VirtualTable};

// The layout of an R-Tree node. See `cells`.
const CELL_COUNT_OFFSET: usize = 2;
const CELLS_OFFSET: usize = 4;
const ID_BYTES: usize = 8;
const COORDINATE_BYTES: usize = 4;

/// Entries by their ids, each as a changeset's record.
pub(crate) type Entries = BTreeMap<i64, Vec<u8>>;

/// Returns the rowids of a table in ascending order.
pub(crate) fn rowids(snapshot: &Snapshot, table: &Table) -> Result<Vec<i64>, HistoryError> {
    let mut rowids = Vec::new();
    each_row(snapshot, table, &mut |rowid, _| rowids.push(rowid))?;
    Ok(rowids)
}

/// Writes the rows of a content table, whose first column is its key, as inserts into `name`.
pub(crate) fn inserts(
    snapshot: &Snapshot,
    table: &Table,
    name: &str,
    out: &mut Writer,
) -> Result<(), HistoryError> {
    let key = Vec::from_iter(
        table
            .changeset_columns()
            .map(|(column, _)| table.key_position(column)),
    );
    out.table(&TableHeader { name, key: &key });
    each_row(snapshot, table, &mut |_, values| out.insert(&values))
}

/// Reads the entries of an R-Tree.
pub(crate) fn entries(snapshot: &Snapshot, table: &VirtualTable) -> Result<Entries, HistoryError> {
    // `coordinates` is their number in each entry. With `integers`, they are not floating-point.
    let Content::Entries {
        coordinates,
        integers,
        ..
    } = table.content
    else {
        return Ok(Entries::new());
    };
    // Without its shadow tables, the tree has no entries to read.
    let (Some(node), Some(rowid)) = (table.shadow("node"), table.shadow("rowid")) else {
        return Ok(Entries::new());
    };

    // A row of `_rowid` has an entry's id, the number of its leaf, and its auxiliary columns.
    let mut further = BTreeMap::new();
    let mut leaves = HashSet::new();
    each_row(snapshot, rowid, &mut |id, values| {
        let mut values = values.into_iter().skip(1);
        leaves.extend(values.next().and_then(|node| node.as_integer()));
        let mut record = Vec::new();
        for value in values {
            push_value(&mut record, &value);
        }
        further.insert(id, record);
    })?;

    // A row of `_node` has a node's number and its bytes.
    let mut entries = Entries::new();
    each_row(snapshot, node, &mut |number, values| {
        // The cells of an interior node point to other nodes, and are no entries.
        if !leaves.contains(&number) {
            return;
        }
        let Some(Value::Blob(data)) = values.get(1) else {
            return;
        };
        for (id, cell) in cells(data, coordinates) {
            let mut record = Vec::new();
            push_value(&mut record, &Value::Integer(id));
            for bytes in cell.as_chunks::<COORDINATE_BYTES>().0 {
                let value = if integers {
                    Value::Integer(i32::from_be_bytes(*bytes).into())
                } else {
                    Value::Real(f32::from_be_bytes(*bytes).into())
                };
                push_value(&mut record, &value);
            }
            record.extend(further.get(&id).into_iter().flatten());
            entries.insert(id, record);
        }
    })?;
    Ok(entries)
}

/// Returns the cells of an R-Tree node. A node has a 2-byte depth, a 2-byte cell count, and then
/// the id and the coordinates of each cell.
fn cells(node: &[u8], coordinates: usize) -> impl Iterator<Item = (i64, &[u8])> {
    let count = node
        .get(CELL_COUNT_OFFSET..CELLS_OFFSET)
        .map_or(0, |bytes| {
            usize::from(u16::from_be_bytes([bytes[0], bytes[1]]))
        });
    let cells = node
        .get(CELLS_OFFSET..)
        .unwrap_or_default()
        .chunks_exact(ID_BYTES + COORDINATE_BYTES * coordinates)
        .take(count);
    cells.filter_map(|cell| {
        let (id, coordinates) = cell.split_first_chunk::<ID_BYTES>()?;
        Some((i64::from_be_bytes(*id), coordinates))
    })
}

/// Writes the changes between two sets of R-Tree entries.
/// `name` is the virtual table, and `columns` the number of its columns.
pub(crate) fn changes(name: &str, columns: usize, from: &Entries, to: &Entries, out: &mut Writer) {
    if from == to {
        return;
    }
    // The first column, the id, is the whole key.
    let mut key = vec![0; columns];
    key[0] = 1;
    let header = TableHeader { name, key: &key };
    out.table(&header);
    for (_, old) in from.iter().filter(|(id, _)| !to.contains_key(id)) {
        out.whole_row(Op::Delete, old);
    }
    for (id, new) in to {
        if let (Some(Ok(old)), Ok(new)) = (
            from.get(id).map(|old| Record::parse(old, columns)),
            Record::parse(new, columns),
        ) {
            out.update(&header, old, new);
        }
    }
    for (_, new) in to.iter().filter(|(id, _)| !from.contains_key(id)) {
        out.whole_row(Op::Insert, new);
    }
}
