//! Records the columns of one table, and decides which new ones wait.
//!
//! A column is *hidden* if its mapping conceals it, or if it waits.

use std::collections::BTreeSet;

use maniac_changeset::ROWID_COLUMN;
use serde::{Deserialize, Serialize};

use crate::schema::mapping::Mapping;
use crate::schema::selection::matches_any;
use crate::source::{Commit, RowChange, SourceTable};

/// The columns of a table that the user has seen. All names and types are in lower case.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// The columns outside the key, as the table last had them.
    pub columns: Vec<String>,
    /// The declared types of `columns`.
    pub types: Vec<String>,
    /// The columns of the key. The list is empty if an earlier release has made the record.
    pub key: Vec<String>,
    /// Those of `columns` that wait.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub waiting: Vec<String>,
    /// The concealed columns that the table has lost, and that its mapping may still name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dropped: Vec<String>,
    /// The names that shown columns have had before, for queries of earlier versions.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub former: BTreeSet<String>,
    /// See [`Mapping::appended_columns`].
    pub appended: usize,
    /// The doubt for which the table is held back, as the start of a sentence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held_back: Option<String>,
}

/// A table's next definition, and what is known about the way to it.
pub(super) struct NextTable<'a> {
    pub table: &'a SourceTable,
    /// The commit that has led to it, if that compares the table's rows with the recorded table's.
    pub commit: Option<&'a Commit>,
    /// True if the columns that are new must wait.
    pub guards_columns: bool,
}

impl NextTable<'_> {
    /// Returns true if the commit proves that a column has kept its value in each remaining row.
    fn keeps_values(&self, column: &str) -> bool {
        let name = &self.table.name;
        let index = self.table.columns.iter().position(|c| c.name == column);
        let (Some(commit), Some(index)) = (self.commit, index) else {
            return false;
        };
        let changes_column = |change: &RowChange| {
            matches!(change, RowChange::Update { .. }) && change.new_value(index).is_some()
        };
        commit.unfollowed().all(|other| other != name) && !commit.rows_of(name).any(changes_column)
    }
}

impl Record {
    /// Returns the record of a table all of whose columns the user has seen.
    pub(super) fn of(table: &SourceTable) -> Record {
        let mut record = Record::default();
        for (index, column) in table.columns.iter().enumerate() {
            if table.key.contains(&index) {
                record.key.push(column.name.folded());
            } else {
                record.columns.push(column.name.folded());
                record.types.push(lower(&column.declared));
            }
        }
        record
    }

    pub(super) fn columns(&self) -> &[String] {
        &self.columns
    }

    pub(super) fn waiting(&self) -> &[String] {
        &self.waiting
    }

    /// Returns true if the table has a column, or has lost it while it was concealed.
    pub(super) fn has_had(&self, column: &str) -> bool {
        let column = lower(column);
        self.columns.contains(&column) || self.dropped.contains(&column)
    }

    /// Returns true if a mapping masks one of the table's columns.
    pub(super) fn is_masked(&self, mapping: &Mapping) -> bool {
        let mut names = mapping.computed.0.iter().map(|(name, _)| name);
        names.any(|name| self.has_had(name) && mapping.masks(name))
    }

    /// Returns the mapping that excludes the waiting columns, and no longer the dropped ones.
    pub(super) fn apply(&self, mapping: Option<&Mapping>) -> Option<Mapping> {
        if self.waiting.is_empty() && mapping.is_none() {
            return None;
        }
        let mut applied = mapping.cloned().unwrap_or_default();
        let mut waiting = self.waiting.clone();
        waiting.retain(|column| applied.shows_unnamed(column));
        applied
            .exclude
            .retain(|name| !self.dropped.contains(&lower(name)));
        applied.exclude.extend(waiting);
        if !applied.computed.is_empty() {
            applied.appended_columns = self.appended;
        }
        Some(applied)
    }

    /// Returns the mapping that also excludes the unseen columns of an earlier form of the table.
    pub(super) fn apply_to_past(&self, mut mapping: Mapping, table: &SourceTable) -> Mapping {
        let is_absent = |name: &String| !name.contains(['*', '?']) && !has_column(table, name);
        // An excluded column may have had one of the former names.
        let trusts_former = !mapping.exclude.iter().any(is_absent);
        mapping.exclude.retain(|name| !is_absent(name));

        let is_seen = |column: &String| {
            if self.columns.contains(column) {
                !self.waiting.contains(column)
            } else {
                self.key.contains(column) || (trusts_former && self.former.contains(column))
            }
        };
        let mut unseen = Record::of(table).columns;
        unseen.retain(|column| !is_seen(column) && mapping.shows_unnamed(column));
        mapping.exclude.extend(unseen);
        if !mapping.computed.is_empty() {
            mapping.appended_columns = self.appended;
        }
        mapping
    }

    /// Admits the waiting columns that match one of the patterns, as `table.column`.
    pub(super) fn admit(&mut self, table: &str, patterns: &[String]) {
        self.waiting
            .retain(|column| !matches_any(patterns, &format!("{table}.{column}")));
    }

    /// Makes the columns wait that a mapping conceals, because the table is about to lose it.
    pub(super) fn keep_concealed(&mut self, mapping: &Mapping) {
        for column in &self.columns {
            if !mapping.shows(column) && !self.waiting.contains(column) {
                self.waiting.push(column.clone());
            }
        }
    }

    /// Takes the record to the table's next definition, under its present mapping. `admit` has the
    /// patterns of the columns that need not wait.
    pub(super) fn follow(&mut self, next: &NextTable<'_>, mapping: &Mapping, admit: &[String]) {
        let after = Record::of(next.table);
        if (&after.columns, &after.types, &after.key) != (&self.columns, &self.types, &self.key) {
            // This pattern stands for exclusion by name alone, so no position raises a doubt.
            let trusts_names = admit.iter().any(|pattern| pattern == "*");
            let change = ColumnChange {
                before: self,
                after: &after,
                next,
                mapping,
            };
            *self = change.outcome(trusts_names);
        }

        // A column waits only as long as the mapping would show it without naming it.
        self.waiting.retain(|column| mapping.shows_unnamed(column));
        self.admit(&next.table.name, admit);
        self.dropped.retain(|column| !mapping.shows(column));
        if mapping.computed.is_empty() {
            self.appended = 0;
        }
    }
}

/// Two consecutive definitions of a table. `after` has only the names and the types.
struct ColumnChange<'a> {
    before: &'a Record,
    after: &'a Record,
    next: &'a NextTable<'a>,
    mapping: &'a Mapping,
}

impl ColumnChange<'_> {
    /// Returns the record of the table after the change.
    fn outcome(&self, trusts_names: bool) -> Record {
        let ColumnChange { before, after, .. } = *self;
        let mut record = Record {
            appended: self.appended_columns(),
            former: before.former.clone(),
            ..after.clone()
        };
        for (index, column) in after.columns.iter().enumerate() {
            let is_unseen = self.next.guards_columns && !self.was_there(index);
            if is_unseen || before.waiting.contains(column) {
                record.waiting.push(column.clone());
            }
        }
        for column in before.dropped.iter().chain(&before.columns) {
            if has_column(self.next.table, column) {
                continue;
            }
            if !self.mapping.shows(column) {
                record.dropped.push(column.clone());
            } else if !before.waiting.contains(column) {
                record.former.insert(column.clone());
            }
        }

        record.held_back = before.held_back.clone().or_else(|| self.hidden_in_key());
        if record.held_back.is_none() && self.next.guards_columns && !trusts_names {
            record.held_back = self
                .unseen_key()
                .or_else(|| self.displaced(&record.waiting));
        }
        record
    }

    fn was_hidden(&self, column: &String) -> bool {
        !self.mapping.shows(column) || self.before.waiting.contains(column)
    }

    /// Returns true if a column has its name from before, or is proved to be a renamed, shown one.
    fn was_there(&self, index: usize) -> bool {
        let ColumnChange { before, after, .. } = *self;
        let column = &after.columns[index];
        if before.columns.contains(column) || before.key.contains(column) {
            return true;
        }
        self.only_renames()
            && !self.was_hidden(&before.columns[index])
            && self.next.keeps_values(column)
    }

    /// Returns true if each position has kept its type, and has its old name or an entirely new one.
    fn only_renames(&self) -> bool {
        let ColumnChange { before, after, .. } = *self;
        let is_in_place = |(old, new): (&String, &String)| {
            old == new || (!after.columns.contains(old) && !before.columns.contains(new))
        };
        before.types == after.types && before.columns.iter().zip(&after.columns).all(is_in_place)
    }

    fn hidden_in_key(&self) -> Option<String> {
        let mut key = self.after.key.iter();
        let column =
            key.find(|name| self.before.columns.contains(name) && self.was_hidden(name))?;
        Some(format!(
            "its concealed column {column} has become part of the key, which a mirror always shows, and may \
             still be a secret"
        ))
    }

    /// A column of the key cannot wait, so a new one holds its table back.
    fn unseen_key(&self) -> Option<String> {
        let before = self.before;
        // A commit compares the rows only of tables whose keys correspond.
        if before.key.is_empty() || self.next.commit.is_some() {
            return None;
        }
        let is_seen = |name: &String| {
            before.key.contains(name) || before.columns.contains(name) || name == ROWID_COLUMN
        };
        let column = self.after.key.iter().find(|name| !is_seen(name))?;
        Some(format!(
            "its key has the new column {column}, which may hold concealed values"
        ))
    }

    /// Looks for a shown column that may be a hidden one under another name.
    ///
    /// ALTER TABLE keeps the types and the order of the columns. If a hidden column has left its
    /// position, it may thus have been renamed to the column that is there now, or that was dropped
    /// just before it. Only unchanged values rule that out.
    fn displaced(&self, waiting: &[String]) -> Option<String> {
        let ColumnChange { before, after, .. } = *self;
        for (position, hidden) in before.columns.iter().enumerate() {
            if !self.was_hidden(hidden) {
                continue;
            }
            let preceding = before.columns[..position].iter();
            let lowest = preceding
                .filter(|name| after.columns.contains(name))
                .count();
            let now = after.columns.iter().position(|name| name == hidden);
            if now.is_some_and(|now| (lowest..=position).contains(&now)) {
                continue;
            }

            let candidates = after.columns.iter().enumerate().take(position + 1);
            for (index, column) in candidates.skip(lowest.saturating_sub(1)) {
                let waits = waiting.contains(column) && self.mapping.shows_unnamed(column);
                let is_shown = self.mapping.shows(column) && !waits;
                let has_its_type = after.types.get(index) == before.types.get(position);
                if is_shown
                    && has_its_type
                    && !self.is_expected(column)
                    && !self.is_itself(index, position)
                {
                    return Some(format!(
                        "{}.{column} may be the concealed column {hidden} under another name",
                        self.next.table.name
                    ));
                }
            }
        }
        None
    }

    /// Returns true if the mapping names a column that the table has never shown, and so was written
    /// for this change.
    fn is_expected(&self, column: &String) -> bool {
        let before = self.before;
        let is_known = before.columns.contains(column)
            || before.key.contains(column)
            || before.former.contains(column);
        !is_known && !self.mapping.shows_unnamed(column)
    }

    /// Returns true if the column at `index` is proved not to be the hidden one from `position`.
    fn is_itself(&self, index: usize, position: usize) -> bool {
        let ColumnChange { before, after, .. } = *self;
        // Renames alone explain this, and an empty table has no values that would refute them.
        let is_in_its_place = index == position && after.types.starts_with(&before.types);
        !is_in_its_place && self.was_there(index) && self.next.keeps_values(&after.columns[index])
    }

    /// Counts the table's last columns that it has gained while its mapping had computed columns.
    fn appended_columns(&self) -> usize {
        let former = &self.before.columns;
        let columns = &self.after.columns;
        // A renamed column keeps its position.
        let keeps_position = |(old, new): (&String, &String)| old == new || !former.contains(new);
        if former.len() == columns.len() && former.iter().zip(columns).all(keeps_position) {
            return self.before.appended;
        }
        let leading = &former[..former.len().saturating_sub(self.before.appended)];
        let last_first = columns.iter().rev();
        last_first
            .take_while(|column| !leading.contains(column))
            .count()
    }
}

pub(super) fn lower(name: &str) -> String {
    name.to_ascii_lowercase()
}

pub(super) fn has_column(table: &SourceTable, name: &str) -> bool {
    table.columns.iter().any(|column| column.name == name)
}
