//! Tracks from which rows and columns of the source the content of each table comes.

use std::collections::{BTreeMap, BTreeSet};

use maniac_sql::Name;

use super::catalog::Definition;
use super::query::Term;

/// The rows that one table of the source contributes to a table.
#[derive(Clone, Default)]
pub(crate) struct Origin {
    pub source: Name,
    /// The source's column for each column that still has its values, affinity and collation.
    pub columns: BTreeMap<Name, Name>,
    /// True if each row of the source contributes exactly one row.
    pub has_all_rows: bool,
}

impl Origin {
    /// Returns true if the term can be evaluated on the source.
    pub(crate) fn knows(&self, term: &Term) -> bool {
        term.columns
            .values()
            .all(|column| self.columns.contains_key(&column.name))
    }
}

/// Says from which rows and columns of the source a table comes, at one point of the script.
#[derive(Clone, Default)]
pub(crate) struct Lineage {
    pub origins: Vec<Origin>,
    /// True if it is a table of the source that the script has at most read.
    pub is_untouched: bool,
    /// True if some rows are *free*: they belong to no single row of the source, such as constants.
    pub has_free_rows: bool,
    /// True if its content can differ between two runs on the same rows.
    pub is_unrepeatable: bool,
    /// The columns that may hold random values.
    pub random_columns: BTreeSet<Name>,
    /// True if rows have been copied into it.
    pub is_filled: bool,
    /// True if SQLite has chosen hidden rowids in it, so that these depend on other rows.
    pub is_renumbered: bool,
    /// True if its AUTOINCREMENT counter depends on copied rows that a run may lack.
    pub has_partial_counter: bool,
}

impl Lineage {
    /// Returns the lineage of a table of the source, in which each column is its own origin.
    pub(crate) fn of_source(table: &Definition) -> Lineage {
        let names = table
            .stored_columns()
            .chain(&table.rowid)
            .map(|column| (column.name.clone(), column.name.clone()));
        let origin = Origin {
            source: table.name.clone(),
            columns: names.collect(),
            has_all_rows: true,
        };
        Lineage {
            origins: vec![origin],
            is_untouched: true,
            ..Lineage::default()
        }
    }

    /// Returns true if the term can be evaluated on every table of the source that contributes
    /// rows.
    pub(crate) fn knows(&self, term: &Term) -> bool {
        self.origins.iter().all(|origin| origin.knows(term))
    }

    pub(crate) fn sources(&self) -> BTreeSet<Name> {
        self.origins
            .iter()
            .map(|origin| origin.source.clone())
            .collect()
    }

    /// Renames a column, or drops it if `new` is `None`.
    pub(crate) fn rename_column(&mut self, old: &Name, new: Option<&Name>) {
        for origin in &mut self.origins {
            if let Some(source) = origin.columns.remove(old)
                && let Some(new) = new
            {
                origin.columns.insert(new.clone(), source);
            }
        }
        if self.random_columns.remove(old)
            && let Some(new) = new
        {
            self.random_columns.insert(new.clone());
        }
    }
}

/// The tables that the script has used so far, by name.
pub(crate) type Lineages = BTreeMap<Name, Lineage>;
