//! Replaces the changes of shadow tables with those of their virtual tables.
//!
//! The changes of shadow tables only tell which rows may differ. These rows are read at both
//! versions and compared, so it does not matter how a module has moved them.
//!
//! If the changed rows of a table are unknown, it is left out of the commit, which makes the mirror
//! reload it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use maniac_model::error::Result;
use maniac_model::source::{Commit, Extent, Row, RowChange, TableChange, TableChanges, Value};
use maniac_model::sql::Name;
use maniac_sqlite_format::{Database, FormatError, Schema, Table, TableKind};
use maniac_store::Snapshot;

use super::definition::{ColumnStorage, VecEncoding, VirtualTable, node_entries};
use super::modules::define;
use super::rows::{RowReader, last_blob};

/// The suffixes of the shadow tables that hold no column of their virtual table.
const INDEXES: [&str; 9] = [
    "_data",
    "_idx",
    "_docsize",
    "_config",
    "_segments",
    "_segdir",
    "_stat",
    "_parent",
    "_info",
];

/// A larger change of a shadow table causes a reload. A few rows can be this large, because each
/// changed vector brings its old and its new chunk.
const MAX_SHADOW_BYTES: u64 = 128 << 20;

/// Returns true if a table is mirrored, given its name and whether it is virtual.
type Wanted<'w> = &'w dyn Fn(&str, bool) -> bool;

/// Returns the name under which a filter decides on a table's changes, or `None` to skip them. A
/// shadow table goes by the name of its virtual table.
pub(crate) fn filtered_name<'t>(
    table: &'t Table,
    extent: Extent,
    wanted: Wanted<'_>,
) -> Option<&'t str> {
    match table.kind {
        TableKind::Shadow { .. } => {
            owner_of_rows(table).filter(|of| wanted(of, true) && extent.bytes <= MAX_SHADOW_BYTES)
        }
        _ => Some(&table.name),
    }
}

/// Returns the virtual table of which this table stores a column. Returns `None` for any other
/// table, including a shadow table that is only an index.
fn owner_of_rows(table: &Table) -> Option<&str> {
    let TableKind::Shadow { of } = &table.kind else {
        return None;
    };
    let suffix = table.name.get(of.len()..)?;
    (!INDEXES.contains(&suffix)).then_some(of)
}

/// The wanted virtual tables of a schema, and all its shadow tables.
#[derive(Default)]
pub(crate) struct VirtualTables {
    pub schema: Arc<Schema>,
    tables: Vec<Arc<VirtualTable>>,
    shadows: HashMap<Name, Arc<Table>>,
}

impl VirtualTables {
    /// Reads a schema, and omits the virtual tables whose rows cannot be read.
    pub(crate) fn of(schema: &Arc<Schema>, wanted: Wanted<'_>) -> VirtualTables {
        let mut tables = Vec::new();
        let mut shadows = HashMap::new();
        for table in &schema.tables {
            match table.kind {
                TableKind::Virtual { .. } if wanted(&table.name, true) => {
                    if let Ok(definition) = define(schema, table) {
                        tables.push(Arc::new(definition));
                    }
                }
                TableKind::Shadow { .. } => {
                    shadows.insert(table.name.clone(), table.clone());
                }
                _ => {}
            }
        }
        VirtualTables {
            schema: schema.clone(),
            tables,
            shadows,
        }
    }

    pub(crate) fn shadow(&self, name: &Name) -> Option<&Table> {
        self.shadows.get(name).map(Arc::as_ref)
    }

    /// Returns the table with the same name and definition.
    fn same(&self, other: &VirtualTable) -> Option<&Arc<VirtualTable>> {
        self.tables
            .iter()
            .find(|table| table.sql == other.sql && table.source == other.source)
    }

    /// Rewrites a commit that leads from the schema `old` to this one. `snapshots` returns the
    /// versions before and after it. A table with another definition is dropped and created.
    pub(crate) fn rewrite(
        &self,
        old: &VirtualTables,
        commit: &mut Commit,
        snapshots: impl Fn() -> Result<[Snapshot; 2]>,
    ) -> Result<()> {
        if let Some(changes) = &mut commit.schema {
            let dropped = old.tables.iter().filter(|table| self.same(table).is_none());
            changes.extend(dropped.map(|table| TableChange {
                before: Some(table.source.name.clone()),
                after: None,
            }));
            let created = self.tables.iter().filter(|table| old.same(table).is_none());
            changes.extend(created.map(|table| TableChange {
                before: None,
                after: Some(table.source.clone()),
            }));
        }

        // Take the shadow tables out of the commit.
        let decoded: Vec<_> = commit
            .tables
            .extract_if(.., |changes| self.shadows.contains_key(&changes.table))
            .collect();
        let mut skipped: Vec<_> = commit
            .left_out
            .extract_if(.., |name| self.shadows.contains_key(name))
            .collect();
        skipped.extend(
            commit
                .unkeyed
                .extract_if(.., |name| self.shadows.contains_key(name)),
        );

        // Add each virtual table's rows, or list it as left out if they cannot be determined.
        for table in &self.tables {
            let name = &table.source.name;
            let stores_table = |shadow: &Name| {
                self.shadow(shadow)
                    .and_then(owner_of_rows)
                    .is_some_and(|of| name == of)
            };
            let rows = match old.same(table) {
                // The changes of one of its shadow tables were not decoded.
                Some(_) if skipped.iter().any(stores_table) => None,
                // None of its shadow tables has changed.
                Some(_) if !decoded.iter().any(|changes| stores_table(&changes.table)) => continue,
                Some(former) => {
                    let readers = [
                        RowReader::new(&old.schema, former),
                        RowReader::new(&self.schema, table),
                    ];
                    // After an error the table is left out. Its reload either succeeds or reports
                    // the error.
                    changed_rows(table, &decoded, readers, &snapshots()?).ok()
                }
                // The table is new or has another definition, so it must be loaded.
                None => None,
            };
            match rows {
                Some(rows) if rows.is_empty() => {}
                // The key of a virtual table is always its first column.
                Some(rows) => commit.tables.push(TableChanges {
                    table: name.clone(),
                    key: vec![0],
                    rows,
                }),
                None => commit.left_out.push(name.clone()),
            }
        }
        Ok(())
    }
}

/// Compares the rows that may have changed between two snapshots, and returns those that differ.
fn changed_rows(
    table: &VirtualTable,
    shadows: &[TableChanges],
    [mut old, mut new]: [RowReader; 2],
    [before, after]: &[Snapshot; 2],
) -> std::result::Result<Vec<RowChange>, FormatError> {
    // An empty database has no tables.
    let (Some(before), Some(after)) = (Database::open(before)?, Database::open(after)?) else {
        return Ok(Vec::new());
    };
    // Rows are paired by key, because a text key gets another rowid when it is inserted again.
    let mut pairs: BTreeMap<(i64, Vec<u8>), [Option<Row>; 2]> = BTreeMap::new();
    for rowid in candidates(table, shadows, &after)? {
        let old_row = old.row(&before, rowid)?;
        let new_row = new.row(&after, rowid)?;
        for (side, row) in [old_row, new_row].into_iter().enumerate() {
            // The map's key is a text key with the placeholder 0, or a rowid with no text.
            let key = match row.as_deref() {
                None => continue,
                Some([Value::Text(text), ..]) => (0, text.to_vec()),
                Some(_) => (rowid, Vec::new()),
            };
            pairs.entry(key).or_default()[side] = row;
        }
    }

    let defined = |row: Row| row.into_iter().map(Some).collect();
    let changes = pairs.into_values().filter_map(|pair| match pair {
        [Some(old), Some(new)] if old == new => None,
        [Some(old), Some(new)] => Some(RowChange::Update {
            old: defined(old),
            new: defined(new),
        }),
        [Some(old), None] => Some(RowChange::Delete(defined(old))),
        [None, new] => new.map(RowChange::Insert),
    });
    Ok(changes.collect())
}

/// Returns a superset of the changed rowids. A row that leaves a chunk or a node changes the
/// directory, so only the rows that these have `after` the commit are needed.
fn candidates(
    table: &VirtualTable,
    shadows: &[TableChanges],
    after: &Database<'_>,
) -> std::result::Result<BTreeSet<i64>, FormatError> {
    let keys = |shadow| changes_of(shadows, shadow).map(|(key, _)| key);
    // The last column of a chunk has the rowids of its slots.
    let members = |chunks, chunk| -> std::result::Result<Vec<i64>, FormatError> {
        let blob = last_blob(after, chunks, chunk)?;
        let (rowids, _) = blob.as_chunks();
        Ok(rowids
            .iter()
            .map(|rowid| i64::from_le_bytes(*rowid))
            .collect())
    };
    let mut rowids: BTreeSet<i64> = keys(&table.directory).collect();
    for location in &table.locations {
        match location {
            ColumnStorage::Auxiliary { table, .. } => rowids.extend(keys(table)),
            // A chunk's rows share this value, so all of them may change with it. `None` in an
            // update marks an unchanged column.
            ColumnStorage::Partition { chunks, column } => {
                for (chunk, change) in changes_of(shadows, chunks) {
                    let keeps_column = matches!(change, RowChange::Update { new, .. } if new.get(*column) == Some(&None));
                    if !keeps_column {
                        rowids.extend(members(chunks, chunk)?);
                    }
                }
            }
            ColumnStorage::Slot {
                chunks,
                table,
                slot,
            } => {
                for (chunk, change) in changes_of(shadows, table) {
                    for (index, rowid) in members(chunks, chunk)?.into_iter().enumerate() {
                        if may_differ(change, slot, index) {
                            rowids.insert(rowid);
                        }
                    }
                }
                // A text that is longer than its slot is in a table of its own, by rowid.
                if let VecEncoding::Text(texts) = slot {
                    rowids.extend(keys(texts));
                }
            }
            // All coordinates of a row are in one node, so the first one stands for them.
            ColumnStorage::Coordinate {
                nodes,
                index: 0,
                count,
                ..
            } => {
                for node in keys(nodes) {
                    rowids.extend(
                        node_entries(&last_blob(after, nodes, node)?, *count)
                            .map(|(rowid, _)| rowid),
                    );
                }
            }
            // The directory's changes were added above, and the first coordinate has covered the
            // others.
            ColumnStorage::Directory(_) | ColumnStorage::Coordinate { .. } => {}
        }
    }
    Ok(rowids)
}

/// Returns a shadow table's changes, each with the integer key in its first column.
fn changes_of<'c>(
    shadows: &'c [TableChanges],
    shadow: &'c Arc<Table>,
) -> impl Iterator<Item = (i64, &'c RowChange)> {
    let rows = shadows
        .iter()
        .filter(|changes| changes.table == shadow.name)
        .flat_map(|changes| &changes.rows);
    rows.filter_map(|change| {
        let key = change.old_value(0).or(change.new_value(0))?.as_integer()?;
        Some((key, change))
    })
}

/// Returns false if the change of a chunk leaves the bytes of one slot as they were.
fn may_differ(chunk: &RowChange, slot: &VecEncoding, index: usize) -> bool {
    let RowChange::Update { old, new } = chunk else {
        return true;
    };
    // A chunk's row is its id and its blob. Any other form counts as a change.
    let ([_, Some(Value::Blob(old))], [_, Some(Value::Blob(new))]) = (&old[..], &new[..]) else {
        return true;
    };
    old.get(slot.range(index)) != new.get(slot.range(index))
}
