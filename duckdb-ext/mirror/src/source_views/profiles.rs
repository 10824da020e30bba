//! Tracks how SQLite represents the columns whose types do not suffice to translate a
//! [view](super::SourceView).
//!
//! For example, `paid <= '2026-12-31'` depends on whether the texts have a time of day. A column is
//! scanned when a view first needs it, and each batch then adds its values.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;

use maniac_base::{Backoff, Version};
use maniac_model::error::Result;
use maniac_model::schema::{ColumnProfile, MirrorTable, Representation};
use maniac_model::source::{Commit, Source};
use maniac_model::sql::{Name, Sql, ident};
use maniac_sqlite_format::{Schema, Table};
use maniac_translate::{ColumnFacts, Outcome, Readers, Untranslatable, relation_of, translate};

use crate::convert::rejects::Rejects;

/// The tables that views may read.
pub(crate) struct ViewInputs<'a> {
    pub source: &'a dyn Source,
    pub version: Version,
    pub schema: &'a Schema,
    /// Returns a source table's unmapped mirror, or the reason why it has none.
    pub find: &'a dyn Fn(&Table) -> Outcome<Arc<MirrorTable>>,
    pub rejects: &'a Rejects,
    /// True if processes without the extension may read the views.
    pub is_shared: bool,
}

#[derive(Default)]
pub(crate) struct ViewProfiles {
    version: Version,
    /// The profiles by the source table's name and the column's index.
    columns: HashMap<(Name, usize), ColumnProfile>,
    /// Is scheduled when a value has left a column that mixes formats, which may have repaired it.
    rescan: Backoff,
}

impl ViewProfiles {
    /// Translates a view. If the types do not suffice, scans the ambiguous columns that views name.
    pub(crate) fn translate(&mut self, statement: &str, inputs: &ViewInputs<'_>) -> Outcome<Sql> {
        let profiles = RefCell::new(self);
        // An attempt may scan only the columns whose names occur in the text `scanned`.
        let attempt = |scanned: &str| {
            let describe = |definition: &Table| {
                let table = (inputs.find)(definition)?;
                // `is_ambiguous` says that the column's types do not determine SQLite's values.
                let column_facts = |index: usize, is_ambiguous: bool| {
                    let column = &table.columns[index];
                    if inputs.rejects.has(&table.name, &column.name) {
                        return Ok(ColumnFacts::HasRejects);
                    }
                    if !is_ambiguous || !scanned.contains(&column.source.folded()) {
                        return Ok(ColumnFacts::Declared);
                    }
                    let representation = profiles
                        .borrow_mut()
                        .representation_of(inputs.source, inputs.version, &table, index)
                        .map_err(|error| Untranslatable(error.summary()))?;
                    Ok(representation.map_or(ColumnFacts::Declared, ColumnFacts::Stored))
                };
                relation_of(&ident(&table.name), &table, definition, column_facts)
            };
            let readers = if inputs.is_shared {
                Readers::Any
            } else {
                Readers::WithExtension
            };
            translate(statement, inputs.schema, &describe, readers)
        };
        // The first attempt scans nothing. The second may scan the columns that any view names,
        // since this view may read them through another.
        if let Ok(query) = attempt("") {
            return Ok(query);
        }

        let views = inputs
            .schema
            .rows
            .iter()
            .filter(|row| row.kind == "view")
            .filter_map(|row| row.sql.as_deref());
        attempt(&views.collect::<String>().to_ascii_lowercase())
    }

    /// Returns the representation of all values that a column has at a version. Returns `None` if
    /// they have none in common.
    fn representation_of(
        &mut self,
        source: &dyn Source,
        at: Version,
        table: &MirrorTable,
        index: usize,
    ) -> Result<Option<Representation>> {
        // The profiles describe one version, so those of another are useless.
        if self.version != at {
            self.version = at;
            self.columns.clear();
        }
        let key = (table.source.clone(), index);
        let column_type = table.columns[index].column_type;
        // A profile is valid for one type, and the column may have been widened since.
        let is_current = self
            .columns
            .get(&key)
            .is_some_and(|profile| profile.column_type() == column_type);
        if !is_current {
            let mut profile = ColumnProfile::new(column_type);
            let mut reader = source.scan(at, &table.source)?.reader(&[index]);
            ColumnProfile::add_all(std::slice::from_mut(&mut profile), &mut *reader)?;
            self.columns.insert(key.clone(), profile);
        }
        Ok(self.columns[&key].representation())
    }

    /// Adds the values of a commit. Returns true if a representation may have changed.
    pub(crate) fn apply(&mut self, commit: &Commit) -> bool {
        let count = self.columns.len();
        self.version = commit.version;
        // Discard each profile that the commit invalidates or changes. The next translation that
        // needs it scans the column again.
        self.columns.retain(|(table, index), profile| {
            let mut altered = commit
                .schema
                .iter()
                .flatten()
                .filter_map(|change| change.before.as_ref());
            // The changed rows of an unfollowed table were not decoded, so its new values are
            // unknown.
            if altered.any(|name| name == table) || commit.unfollowed().any(|name| name == table) {
                return false;
            }
            let before = profile.representation();
            for row in commit.rows_of(table) {
                if let Some(value) = row.new_value(*index) {
                    profile.add(value);
                }
                // The overwritten or deleted value may have been the last one in another format,
                // which only a new scan can show.
                if !profile.is_lossless() && row.removes(*index) {
                    self.rescan.schedule();
                }
            }
            profile.representation() == before
        });
        // A profile never recovers by itself, so discard those that a new scan may improve.
        if self.rescan.take_due() {
            self.columns.retain(|_, profile| profile.is_lossless());
        }
        self.columns.len() < count
    }
}
