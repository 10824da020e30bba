//! Describes which rows of the source a script needs in order to migrate another row.

use std::collections::{BTreeMap, BTreeSet};

use maniac_sql::{Joined, Name, Sql, sql};
use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::Connection;

use crate::layout::Layout;

/// The part of a table that a [`Selection`] considers.
#[derive(Clone, Default, PartialEq)]
pub(crate) enum Extent {
    #[default]
    All,
    SmallestKey,
    /// The row with the largest integer in this column.
    Largest(Name),
}

/// Some rows of a table of the source, in the terms of one of the script's statements.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Selection {
    /// The table's name in the source.
    pub table: Name,
    /// The statement's name for the table.
    pub alias: Name,
    /// The source's column for each name in `filters` and `values`.
    pub columns: BTreeMap<Name, Name>,
    pub extent: Extent,
    /// The conditions that the rows satisfy.
    pub filters: Vec<Sql>,
    /// The expressions that a [`Link`] compares.
    pub values: Vec<Sql>,
}

impl Selection {
    /// Selects rows of a table without any condition.
    pub(crate) fn of(table: &Name, extent: Extent) -> Selection {
        Selection {
            table: table.clone(),
            alias: table.clone(),
            extent,
            ..Selection::default()
        }
    }

    /// Returns true if the rows are those in which some value is NULL.
    pub(crate) fn selects_nulls(&self) -> bool {
        self.filters.iter().any(|test| test.ends_with(") IS NULL"))
    }

    /// Returns false if the rows are found by a unique key, so that their query has no loop, or if
    /// they are those that lack their primary key.
    pub(crate) fn can_be_many(&self, db: &Connection, layout: &Layout) -> rusqlite::Result<bool> {
        let is_key = |name: &Name| {
            layout
                .columns
                .iter()
                .any(|column| column.is_in_key && column.name == *name)
        };
        let lacks_key = self.columns.values().all(is_key) && self.selects_nulls();
        let mut program = db.prepare(&sql!("EXPLAIN SELECT 1 {}", self.clauses(layout)))?;
        let opcodes: Vec<String> = program
            .query_map([], |row| row.get("opcode"))?
            .collect::<Result<_, _>>()?;
        // `Next` is the instruction that continues a loop.
        Ok(self.extent == Extent::All
            && !lacks_key
            && opcodes.iter().any(|opcode| opcode == "Next"))
    }

    /// Returns the FROM and WHERE clauses. The key's columns have the names of [`key_names`].
    pub(crate) fn clauses(&self, layout: &Layout) -> Sql {
        let key = layout.key();
        let keys = key
            .iter()
            .enumerate()
            .map(|(n, name)| sql!("{name} AS maniac_key{n}"));
        // The subquery gives the source's columns the names that the statement uses.
        let renamed = self
            .columns
            .iter()
            .map(|(to, from)| sql!("{} AS {}", quote_identifier(from), quote_identifier(to)));
        let limit = match &self.extent {
            Extent::All => Sql::default(),
            Extent::SmallestKey => sql!("ORDER BY {} LIMIT 1", key.iter().joined(", ")),
            Extent::Largest(id) => sql!("ORDER BY {} DESC LIMIT 1", quote_identifier(id)),
        };
        let columns = keys.chain(renamed).joined(", ");
        let alias = quote_identifier(&self.alias);
        let filter = if self.filters.is_empty() {
            Sql::new("1")
        } else {
            self.filters.iter().joined(") AND (")
        };
        sql!(
            "FROM (SELECT {columns} FROM {} {limit}) AS {alias} WHERE ({filter})",
            layout.quoted_name()
        )
    }
}

/// Returns the list of the key's columns in [`Selection::clauses`].
pub(crate) fn key_names(layout: &Layout) -> Sql {
    (0..layout.key().len())
        .map(|n| sql!("maniac_key{n}"))
        .joined(", ")
}

/// Each row of `from` needs the rows of `to` that have the same values. Without values, it needs
/// them all.
#[derive(PartialEq)]
pub(crate) struct Link {
    pub from: Selection,
    pub to: Selection,
    /// The columns of `to` that matter, or `None` if any may.
    pub watched: Option<BTreeSet<Name>>,
}
