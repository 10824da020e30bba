//! Knows the names that a table and its columns have in the base and on the two sides of a merge.
//!
//! A rule has the names of the merged schema, but rows move in a side that may have older ones.

use std::sync::Arc;

use maniac_diff::match_tables;
use maniac_sql::Name;
use maniac_sqlite_format::{Schema, Table};

use crate::three_way::Pair;

/// A table as one version has it.
struct Definition {
    table: Arc<Table>,
    /// The base's index of each column.
    base_columns: Vec<Option<usize>>,
}

/// For each table of the base, its definitions there and on the sides that still have it.
pub(crate) struct Names(Vec<Vec<Definition>>);

impl Names {
    pub(crate) fn read(base: &Schema, sides: Pair<&Schema>) -> Names {
        let mut tables = Vec::from_iter(base.tables.iter().map(|table| {
            vec![Definition {
                table: table.clone(),
                base_columns: (0..table.columns.len()).map(Some).collect(),
            }]
        }));
        for pair in sides.into_iter().flat_map(|side| match_tables(base, side)) {
            if let (Some(old), Some(table)) = (pair.old, pair.new)
                && let Some(index) = base.tables.iter().position(|other| other.name == old.name)
            {
                tables[index].push(Definition {
                    table,
                    base_columns: pair.columns,
                });
            }
        }
        Names(tables)
    }

    /// Returns all definitions of the table that has this name in any version.
    fn definitions(&self, table: &str) -> &[Definition] {
        let has_name = |definition: &Definition| definition.table.name == table;
        self.0
            .iter()
            .find(|definitions| definitions.iter().any(has_name))
            .map_or(&[], Vec::as_slice)
    }

    /// Returns the name of a table in `schema`, or the given name if that lacks the table.
    pub(crate) fn table_in(&self, schema: &Schema, table: &str) -> Name {
        if schema.table(table).is_some() {
            return table.into();
        }
        let mut names = self
            .definitions(table)
            .iter()
            .map(|definition| &*definition.table.name);
        names
            .find(|name| schema.table(name).is_some())
            .unwrap_or(table)
            .into()
    }

    /// Returns the name of a column in `schema`, or the given one if that lacks it.
    pub(crate) fn column_in(&self, schema: &Schema, table: &str, column: &str) -> Name {
        let renamed = self.renamed_column(schema, table, column);
        renamed.unwrap_or(column).into()
    }

    /// Returns the other name that a column has in `schema`, or `None` if it has none or needs
    /// none.
    fn renamed_column(&self, schema: &Schema, table: &str, column: &str) -> Option<&str> {
        let target = schema.table(&self.table_in(schema, table))?;
        if target.position(column).is_some() {
            return None;
        }

        // Find the column's index in the base, and then a name for it that `target` has.
        let definitions = self.definitions(table);
        let base_column = definitions
            .iter()
            .find_map(|definition| definition.base_columns[definition.table.position(column)?])?;
        definitions.iter().find_map(|definition| {
            let index = definition
                .base_columns
                .iter()
                .position(|other| *other == Some(base_column))?;
            let name = &definition.table.columns[index].name;
            target.position(name).is_some().then_some(name.as_str())
        })
    }
}
