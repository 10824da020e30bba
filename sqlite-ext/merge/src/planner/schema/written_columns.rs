//! Finds a branch's writes that conflict with the other branch's dropped or backfilled columns.

use std::collections::{HashMap, HashSet};

use maniac_changeset::{Item, Op, Reader, Target, push_value};
use maniac_sql::Name;
use maniac_sqlite_format::Schema;

use crate::error::Result;
use crate::planner::matching::lineages::SideTable;
use crate::spool::Spool;

/// The columns that a branch has written to, by the name of their table.
pub(crate) struct WrittenColumns {
    written: HashMap<Name, Writes>,
    /// The tables from which the branch has deleted rows.
    deleted: HashSet<Name>,
}

/// For each written column of a table, the number of rows in which an UPDATE has changed it.
type Writes = HashMap<usize, u64>;

impl WrittenColumns {
    /// An INSERT counts as a write to the columns that it gives neither NULL nor their default.
    pub(crate) fn read(changes: &Spool, schema: &Schema) -> Result<WrittenColumns> {
        let mut columns = WrittenColumns {
            written: HashMap::new(),
            deleted: HashSet::new(),
        };
        for piece in changes.pieces() {
            columns.add(&changes.read(piece)?, schema)?;
        }
        Ok(columns)
    }

    /// Adds the writes of one piece of a changeset.
    fn add(&mut self, changeset: &[u8], schema: &Schema) -> Result<()> {
        let WrittenColumns { written, deleted } = self;
        let mut writes = None;
        // For each field of the current table: its column and default, or `None` for the rowid.
        let mut columns = Vec::new();
        let mut name = None;
        for item in Reader::new(changeset) {
            match item? {
                Item::Table(header) => {
                    columns.clear();
                    let Some(table) = schema.table(Target::of(&header).table) else {
                        continue;
                    };
                    name = Some(&table.name);
                    writes = Some(written.entry(table.name.clone()).or_default());
                    // A record that has more fields than the table has columns begins with the
                    // rowid.
                    columns.resize(
                        header
                            .columns()
                            .saturating_sub(table.changeset_columns().count()),
                        None,
                    );
                    columns.extend(table.changeset_columns().map(|(index, column)| {
                        let mut default = Vec::new();
                        push_value(&mut default, &column.default_value());
                        Some((index, default))
                    }));
                }
                Item::Change(change) => {
                    if change.op == Op::Delete
                        && !columns.is_empty()
                        && let Some(name) = name
                        && !deleted.contains(name)
                    {
                        deleted.insert(name.clone());
                    }
                    let (Some(new), Some(writes)) = (change.new, &mut writes) else {
                        continue;
                    };
                    for (field, slot) in new.fields().zip(&columns) {
                        let Some((column, default)) = slot else {
                            continue;
                        };
                        // An update leaves its unchanged fields undefined.
                        if !field.is_defined() {
                            continue;
                        }
                        if change.op == Op::Update {
                            *writes.entry(*column).or_default() += 1;
                        } else if !field.is_null() && field.bytes() != &default[..] {
                            // Note the column as written, without counting an update.
                            writes.entry(*column).or_default();
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns true if `writer` has inserted or updated rows.
    pub(crate) fn has_rows_of(&self, writer: &SideTable) -> bool {
        self.written
            .get(&writer.table.name)
            .is_some_and(|writes| !writes.is_empty())
    }

    /// Returns true if `writer` has deleted rows.
    pub(crate) fn has_deletes_of(&self, writer: &SideTable) -> bool {
        self.deleted.contains(&writer.table.name)
    }

    /// Returns the number of existing rows in which `writer` has changed a column.
    pub(crate) fn updates(&self, writer: &SideTable, column: usize) -> u64 {
        self.written
            .get(&writer.table.name)
            .and_then(|writes| writes.get(&column))
            .copied()
            .unwrap_or(0)
    }

    /// Returns the quoted names of the columns that `writer` has written and `other` has dropped.
    /// Returns `None` if there are none.
    pub(crate) fn dropped_by(&self, writer: &SideTable, other: &SideTable) -> Option<String> {
        let written = self.written.get(&writer.table.name)?;
        let kept = other.columns.as_ref()?;
        let base_columns = writer.columns.as_ref()?.iter().enumerate();
        let dropped = base_columns.filter(|(column, base_column)| {
            base_column.is_some() && written.contains_key(column) && !kept.contains(base_column)
        });
        let names: Vec<String> = dropped
            .map(|(column, _)| format!("\"{}\"", writer.table.columns[column].name))
            .collect();
        (!names.is_empty()).then(|| names.join(", "))
    }
}
