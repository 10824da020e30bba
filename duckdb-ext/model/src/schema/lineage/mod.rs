//! Records which tables and columns the user has seen, and keeps mappings with their tables.
//!
//! A migration can put concealed values under any name, and nothing marks such a copy. A mirror
//! that conceals something therefore shows only what it has a record of. See
//! docs/design/mappings.md#lineage.
//!
//! ```text
//!   follow    takes the lineage through a schema change
//!   record    does so for the columns of one table
//!   slots     notices the tables that may have exchanged their names
//!   stored    reads the forms that releases have stored
//! ```

mod follow;
mod record;
mod slots;
mod stored;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

pub use self::follow::NextSchema;
use self::record::{Record, has_column, lower};
use self::slots::Slots;
use super::mapping::{Mapping, Mappings};
use super::selection::{Selection, matches_any};
use crate::error::{Error, Result};
use crate::source::SourceTable;
use crate::sql::{Name, literal};

/// What a mirror with mappings or exclusions remembers about the source's tables. All names are in
/// lower case.
///
/// A [`Mapping`] *shows* a column whose values reach the mirror, and *conceals* the others. In a
/// mirror that conceals something, a new table or column *waits*: the mirror continues without it,
/// until the user *admits* it. A table that may have taken the place of another, or whose column
/// may have, is *held back*: it receives no changes.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Lineage {
    /// False until the mirror first needs a lineage.
    is_started: bool,
    /// The tables that the user has seen. A record outlives its table and its name, because a
    /// migration may rebuild the table in several commits.
    records: BTreeMap<String, Record>,
    /// All tables that the source has, selected or not.
    slots: Slots,
    /// The tables that wait.
    waiting: BTreeSet<String>,
    /// The current name of each recorded table, by its former names.
    renamed: BTreeMap<String, String>,
    /// The mapped tables that have disappeared without a proved successor.
    lost: BTreeSet<String>,
    /// The new tables that may succeed mapped ones, with the names of those for a message.
    suspects: BTreeMap<String, String>,
    /// The name under which the selection excludes each renamed table, by its present name.
    renamed_exclusions: BTreeMap<String, String>,
    /// The fingerprint of the key with which `maniac_mask` has computed the mirror's values.
    pub mask_key: Option<String>,
}

/// The options that say which tables and columns a mirror takes.
#[derive(Clone, Copy)]
pub struct AdmissionRules<'a> {
    /// The choice of tables.
    pub selection: &'a Selection,
    /// Patterns of `table` and `table.column`, which are admitted as soon as they appear.
    pub admit: &'a [String],
}

/// What must wait when it is new.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Guard {
    Nothing,
    Tables,
    TablesAndColumns,
}

impl Lineage {
    /// Returns the lineage of a mirror that shows the selected ones of `tables` from now on.
    pub fn start(selection: &Selection, tables: &[SourceTable], former: &Lineage) -> Lineage {
        let mut lineage = Lineage {
            is_started: true,
            slots: Slots::of(tables),
            ..former.clone()
        };
        for table in tables {
            if lineage.selects(selection, table) {
                let record = Record::of(table);
                lineage.records.insert(table.name.folded(), record);
            }
        }
        lineage
    }

    /// Returns true once the lineage describes the source's tables.
    pub fn is_started(&self) -> bool {
        self.is_started
    }

    /// Returns true if a mirror with these mappings and this selection must keep a lineage.
    pub fn is_needed(&self, mappings: &Mappings, selection: &Selection) -> bool {
        !mappings.is_empty() || self.guard(mappings, selection) > Guard::Nothing
    }

    fn guard(&self, mappings: &Mappings, selection: &Selection) -> Guard {
        let conceals_column = |(table, mapping): (&str, &Mapping)| {
            let record = self.records.get(&lower(table));
            mapping.restricts_columns() || record.is_some_and(|record| record.is_masked(mapping))
        };
        let has_waiting_column = self.waiting_columns().next().is_some();
        if has_waiting_column || mappings.iter().any(conceals_column) {
            Guard::TablesAndColumns
        } else if !self.waiting.is_empty() || selection.conceals_beside_patterns() {
            Guard::Tables
        } else {
            Guard::Nothing
        }
    }

    /// Returns true if the selection includes a table, and the table does not wait.
    pub fn selects(&self, selection: &Selection, table: &SourceTable) -> bool {
        self.chooses(selection, table) && !self.waiting.contains(&table.name.folded())
    }

    /// Returns true if the selection includes a table, and does not exclude it by a former name.
    fn chooses(&self, selection: &Selection, table: &SourceTable) -> bool {
        selection.has_table(&table.name, table.is_virtual)
            && self.excluded_name(selection, &table.name).is_none()
    }

    /// Returns the former name of a table, if the selection excludes it by that name and does not
    /// list its present one.
    fn excluded_name(&self, selection: &Selection, table: &str) -> Option<&String> {
        let former = self.renamed_exclusions.get(&lower(table))?;
        let is_listed = selection.includes_by_name(table);
        (selection.excludes_by_name(former) && !is_listed).then_some(former)
    }

    /// Returns the present and the former name of each table that the selection excludes only by
    /// the latter.
    pub fn renamed_exclusions<'a>(
        &'a self,
        selection: &'a Selection,
    ) -> impl Iterator<Item = (&'a String, &'a String)> {
        self.renamed_exclusions.iter().filter(|(name, _)| {
            selection.has(name) && self.excluded_name(selection, name).is_some()
        })
    }

    /// Returns the names of the tables that wait.
    pub fn waiting_tables(&self) -> impl Iterator<Item = &str> {
        self.waiting.iter().map(String::as_str)
    }

    /// Returns the names of each table and column that waits.
    pub fn waiting_columns(&self) -> impl Iterator<Item = (&str, &str)> {
        self.present_records().flat_map(|(table, record)| {
            let columns = record.waiting().iter();
            columns.map(move |column| (table, column.as_str()))
        })
    }

    /// Returns the concealed columns that a table has lost. A waiting one may be any of them.
    pub fn lost_secrets(&self, table: &str) -> &[String] {
        let record = self.records.get(&lower(table));
        record.map_or(&[], |record| &record.dropped)
    }

    /// Returns true if this column waits.
    pub fn is_waiting(&self, table: &str, column: &str) -> bool {
        let record = self.records.get(&lower(table));
        record.is_some_and(|record| record.waiting().contains(&lower(column)))
    }

    fn present_records(&self) -> impl Iterator<Item = (&str, &Record)> {
        let records = self.records.iter();
        records
            .filter(|(name, _)| self.slots.has(name))
            .map(|(name, record)| (name.as_str(), record))
    }

    /// Admits the waiting tables and columns that match the patterns, and releases the tables that
    /// they name exactly. `tables` are those of the source. In a table with
    /// [lost secrets](Lineage::lost_secrets), a column needs its exact name too.
    pub fn admit(&mut self, patterns: &[String], tables: &[SourceTable]) {
        for table in tables {
            let name = table.name.folded();
            let is_named = patterns.iter().any(|pattern| table.name == *pattern);
            if is_named || (self.waiting.contains(&name) && matches_any(patterns, &name)) {
                self.trust(table);
            }
            if let Some(record) = self.records.get_mut(&name) {
                let mut patterns = patterns.to_vec();
                if !record.dropped.is_empty() {
                    patterns.retain(|pattern| !pattern.contains(['*', '?']));
                }
                record.admit(&name, &patterns);
            }
        }
    }

    /// Records the user's word that a table is what its name says. A table that was not shown
    /// before is admitted with all its columns.
    pub fn trust(&mut self, table: &SourceTable) {
        let name = table.name.folded();
        let was_suspect = self.suspects.remove(&name).is_some();
        if self.waiting.remove(&name) || was_suspect {
            self.records.insert(name, Record::of(table));
        } else if let Some(record) = self.records.get_mut(&name) {
            record.held_back = None;
        }
    }

    /// Makes the columns wait that `mappings` conceal, so that other mappings show only those of
    /// them that they name.
    pub fn keep_concealed(&mut self, mappings: &Mappings) {
        for (table, mapping) in mappings.iter() {
            if let Some(record) = self.records.get_mut(&lower(table)) {
                record.keep_concealed(mapping);
            }
        }
    }

    /// Removes the record of a lost table, whose columns would otherwise count as seen once it has
    /// no mapping.
    pub fn forget(&mut self, table: &str) {
        let name = lower(table);
        self.records.remove(&name);
        self.lost.remove(&name);
    }

    /// Returns the mapping under which a recorded table is mirrored: the user's, with the waiting
    /// columns excluded. Returns `None` if the table is shown as it is.
    pub fn recorded_mapping(&self, mappings: &Mappings, table: &str) -> Option<Mapping> {
        match self.records.get(&lower(table)) {
            Some(record) => record.apply(mappings.get(table)),
            None => mappings.get(table).cloned(),
        }
    }

    /// Like [`Lineage::recorded_mapping`], for a table at a version that the mirror has yet to
    /// reach.
    pub fn future_mapping(&self, mappings: &Mappings, table: &SourceTable) -> Option<Mapping> {
        let mut mapping = mappings.get(&table.name)?.clone();
        if let Some(record) = self.records.get(&table.name.folded()) {
            let is_lost = |name: &String| record.has_had(name) && !has_column(table, name);
            mapping.exclude.retain(|name| !is_lost(name));
        }
        Some(mapping)
    }

    /// Returns the mapping under which a table of an earlier version shows only what the user has
    /// seen, or `None` if nothing of it may be shown. `current_name` is its name now.
    pub fn past_mapping(
        &self,
        mappings: &Mappings,
        selection: &Selection,
        (table, current_name): (&SourceTable, &str),
    ) -> Option<Mapping> {
        let mapping = mappings.get(current_name).cloned().unwrap_or_default();
        if self.held_back(mappings, current_name).is_some() {
            return None;
        }
        match (
            self.records.get(&lower(current_name)),
            self.guard(mappings, selection),
        ) {
            (Some(record), Guard::TablesAndColumns) => Some(record.apply_to_past(mapping, table)),
            (Some(record), _) => record.apply(Some(&mapping)),
            (None, Guard::Nothing) => Some(mapping),
            (None, _) => None,
        }
    }

    /// Returns why a table is held back, with the ways out. `None` means that it may be mirrored.
    pub fn held_back(&self, mappings: &Mappings, table: &str) -> Option<String> {
        let name = lower(table);
        let admission = format!("call maniac_admit with {}", literal(table));
        let Some(of) = self.suspects.get(&name) else {
            let doubt = self.records.get(&name)?.held_back.as_ref()?;
            return Some(format!(
                "{doubt}. If so, give it a mapping that suits what it holds. Otherwise {admission}"
            ));
        };
        // A suspect is released when the user gives it a mapping.
        if mappings.get(&name).is_some() {
            return None;
        }
        if let Some(renamed) = self.current_name(&name)
            && mappings.get(renamed).is_some()
            && !self.lost.contains(renamed)
        {
            return Some(format!(
                "it has the former name of the mapped table {renamed}, whose mapping it gets if that table is \
                 dropped. If both stay, give it a mapping of its own, or {admission}"
            ));
        }
        let doubt = if self.slots.has(of) {
            format!("it may be the mapped table {of} under a new name")
        } else {
            format!("it appeared when the mapped table {of} disappeared, and may be its successor")
        };
        Some(format!(
            "{doubt}. If it is, repeat that table's mapping for it with maniac_map. Otherwise give it a mapping \
             of its own, or {admission}"
        ))
    }

    /// Returns the current name of a recorded table that was renamed.
    pub fn current_name(&self, former: &str) -> Option<&str> {
        self.renamed.get(&lower(former)).map(String::as_str)
    }

    /// Returns a column, as `table.column`, that `strict` conceals and `lax` shows.
    pub fn revealed(&self, strict: &Mappings, lax: &Mappings) -> Option<String> {
        for (table, record) in &self.records {
            for column in record.columns() {
                if !strict.shows(table, column) && lax.shows(table, column) {
                    return Some(format!("{table}.{column}"));
                }
            }
        }
        None
    }

    /// Returns the recorded columns that a table's mapping leaves out.
    pub fn omitted_columns(&self, table: &str, mapping: &Mapping) -> Vec<Name> {
        let chosen = mapping.chosen();
        let record = self.records.get(&lower(table));
        let columns = record.into_iter().flat_map(Record::columns);
        columns
            .filter(|column| !chosen.has(column))
            .map(Name::from)
            .collect()
    }

    /// Fails if `given` mappings were written before a rename: they map a table's former name, and
    /// would remove the mapping that has followed it.
    ///
    /// # Errors
    /// Returns an input error that names both tables.
    pub fn check_renames(&self, current: &Mappings, given: &Mappings) -> Result<()> {
        for (former, renamed) in &self.renamed {
            let gains_mapping = current.get(former).is_none() && given.get(former).is_some();
            let loses_mapping = current.get(renamed).is_some() && given.get(renamed).is_none();
            if gains_mapping && loses_mapping && !self.lost.contains(renamed) {
                return Err(Error::input(format!(
                    "the mapping of {former} has followed its table to the name {renamed}, which the configuration \
                     would leave without one. Add [tables.{renamed}] to it, with columns = [\"*\"] for a plain copy"
                )));
            }
        }
        Ok(())
    }

    /// Returns the names of the lost tables that still have a mapping.
    pub fn lost<'a>(&'a self, mappings: &'a Mappings) -> impl Iterator<Item = &'a str> {
        let names = self.lost.iter().map(String::as_str);
        names.filter(|name| mappings.get(name).is_some())
    }

    /// Returns true if a table is held back because it may succeed a mapped one.
    pub fn is_suspect(&self, table: &str) -> bool {
        self.suspects.contains_key(&lower(table))
    }

    /// Returns true if a table is lost, and one that is held back may be its successor.
    pub fn may_have_successor(&self, table: &str) -> bool {
        self.lost.contains(&lower(table)) && !self.suspects.is_empty()
    }

    /// Returns the lost table whose successor the user names by giving `table` this new mapping.
    /// That is one whose mapping has the same history, or is repeated for a table that is held
    /// back as a possible successor.
    pub fn continued_by<'a>(
        &'a self,
        mappings: &'a Mappings,
        table: &str,
        mapping: &Mapping,
    ) -> Option<&'a str> {
        self.lost(mappings).find(|lost| {
            let Some(former) = mappings.get(lost) else {
                return false;
            };
            let has_same_history = former.has_history() && former.history() == mapping.history();
            has_same_history || (self.is_suspect(table) && former == mapping)
        })
    }
}
