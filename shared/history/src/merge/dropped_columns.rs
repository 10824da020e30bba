//! Finds writes of one branch to a column that the other branch has dropped.

use std::collections::{HashMap, HashSet};

use maniac_changeset::{ChangesetError, Item, Op, Reader, Target, push_value};
use maniac_sqlite_format::Schema;

use super::lines::Present;

/// The columns that a branch has written to, by the name of their table.
pub struct WrittenColumns(HashMap<String, HashSet<usize>>);

impl WrittenColumns {
    /// An INSERT counts as a write to the columns that it gives neither NULL nor their default.
    pub fn read(changeset: &[u8], schema: &Schema) -> Result<WrittenColumns, ChangesetError> {
        let mut written: HashMap<String, HashSet<usize>> = HashMap::new();
        // For each field of the current table that is not known to be written: its column and default.
        let (mut name, mut unwritten) = ("", Vec::new());
        for item in Reader::new(changeset) {
            match item? {
                Item::Table(header) => {
                    unwritten.clear();
                    let Some(table) = schema.table(Target::of(&header).table) else { continue };
                    name = &table.name;
                    unwritten.resize(header.columns().saturating_sub(table.changeset_columns().count()), None);
                    unwritten.extend(table.changeset_columns().map(|(index, column)| {
                        let mut default = Vec::new();
                        push_value(&mut default, &column.default_value());
                        Some((index, default))
                    }));
                }
                Item::Change(change) => {
                    for (field, slot) in change.new.iter().flat_map(|new| new.fields()).zip(&mut unwritten) {
                        let is_write = |(_, default): &mut (usize, Vec<u8>)| {
                            field.is_defined()
                                && (change.op == Op::Update || !field.is_null() && field.bytes() != &default[..])
                        };
                        if let Some((column, _)) = slot.take_if(is_write) {
                            written.entry(name.to_owned()).or_default().insert(column);
                        }
                    }
                }
            }
        }
        Ok(WrittenColumns(written))
    }

    /// Returns the quoted names of the columns that `writer` has written to and `other` has dropped.
    pub fn dropped_by(&self, writer: &Present, other: &Present) -> Option<String> {
        let (written, kept) = (self.0.get(&writer.table.name)?, other.columns.as_ref()?);
        let origins = writer.columns.as_ref()?.iter().enumerate();
        let dropped =
            origins.filter(|(column, origin)| origin.is_some() && written.contains(column) && !kept.contains(origin));
        let names: Vec<String> =
            dropped.map(|(column, _)| format!("\"{}\"", writer.table.columns[column].name)).collect();
        (!names.is_empty()).then(|| names.join(", "))
    }
}
