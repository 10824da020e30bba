//! Keeps mappings with their tables through migrations, and excluded columns out of other tables.
//!
//! SQLite alters most tables by copying them into a new one, often in several transactions. Nothing
//! marks that copy, so it is recognized by its columns. See docs/design/mappings.md#lineage.
//!
//! The checks are heuristics that prefer a false alarm, because a leak into a lake's snapshots
//! cannot be taken back.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::conversion::is_conversion;
use super::mapping::{Mapping, Mappings};
use super::selection::Selection;
use crate::error::{Error, Result};
use crate::source::{SourceTable, TableChange};
use crate::sql::Name;

/// What a mirror with mappings remembers about the source's tables. All names are in lower case.
///
/// A [`Mapping`] *shows* a column whose values reach the mirror, and *conceals* the others. A new
/// column that might hold concealed values is *withheld*: the table continues without it. If that
/// is not enough, the table is *held back*, and receives no changes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Lineage {
    /// The non-key columns that each table had when it was last mirrored. A dropped table stays
    /// for as long as it has a mapping.
    tables: BTreeMap<String, Vec<String>>,
    /// The declared types of these columns.
    types: BTreeMap<String, Vec<String>>,
    /// The current name of each mapped table, by its former names.
    renamed: BTreeMap<String, String>,
    /// The mapped tables that have disappeared without a proved successor.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    lost: BTreeSet<String>,
    /// Tables that appeared when mapped tables were lost, with the names of those for a message.
    suspects: BTreeMap<String, String>,
    /// Only the tables that withhold a column, or have lost a concealed one, have an entry.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    withholdings: BTreeMap<String, Withholding>,
    /// The name under which the selection excludes each renamed table, by its present name. A
    /// mirror without mappings has these too.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    renamed_exclusions: BTreeMap<String, String>,
    /// The [`Mapping::appended_columns`] of the tables that have any.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    appended: BTreeMap<String, usize>,
}

/// How the mapping that a table has differs from the one that the user has written.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Withholding {
    /// The columns that are left out until the mapping names them.
    columns: Vec<String>,
    /// The concealed columns that the table has lost. As long as the mapping conceals one of them,
    /// each new column is withheld.
    dropped: Vec<String>,
}

impl Withholding {
    /// Returns the mapping that excludes the withheld columns, and no longer the dropped ones.
    fn apply(&self, mapping: Option<&Mapping>) -> Option<Mapping> {
        if self.columns.is_empty() && mapping.is_none() {
            return None;
        }
        let mut mapping = mapping.cloned().unwrap_or_default();
        mapping
            .exclude
            .retain(|name| !self.dropped.contains(&lower(name)));
        mapping.exclude.extend(self.columns.iter().cloned());
        Some(mapping)
    }
}

impl Lineage {
    /// Returns true if no table is recorded.
    pub fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    /// Forgets the records of all tables, for a mirror that has lost its last mapping.
    pub fn clear_tables(&mut self) {
        *self = Lineage {
            renamed_exclusions: std::mem::take(&mut self.renamed_exclusions),
            ..Lineage::default()
        };
    }

    /// Records that a table is mirrored with these columns, under [`Lineage::mapping_for`].
    pub fn accept(&mut self, mappings: &Mappings, table: &SourceTable) {
        let withholding = self.withholding(mappings, table);
        self.record(mappings, table, withholding);
    }

    /// Records a table for which the user has just written the mappings. Unlike
    /// [`Lineage::accept`], it withholds no column merely for its name.
    pub fn trust(&mut self, mappings: &Mappings, table: &SourceTable) {
        let withholding = self.own_withholding(mappings.get(&table.name), table);
        self.record(mappings, table, withholding);
    }

    fn record(&mut self, mappings: &Mappings, table: &SourceTable, withholding: Withholding) {
        let name = table.name.folded();
        match self.appended_columns(mappings, table) {
            0 => self.appended.remove(&name),
            count => self.appended.insert(name.clone(), count),
        };
        self.suspects.remove(&name);
        self.lost.remove(&name);
        self.tables.insert(name.clone(), columns_of(table));
        self.types.insert(name.clone(), types_of(table));
        if withholding == Withholding::default() {
            self.withholdings.remove(&name);
        } else {
            self.withholdings.insert(name, withholding);
        }
    }

    /// Removes the record of a table that no longer exists, whose columns would otherwise count as
    /// shown once it has no mapping.
    pub fn forget(&mut self, table: &str) {
        let name = lower(table);
        self.tables.remove(&name);
        self.types.remove(&name);
        self.withholdings.remove(&name);
        self.appended.remove(&name);
        self.lost.remove(&name);
    }

    /// Returns the mapping under which a table with these columns is mirrored: the user's, with the
    /// withheld columns excluded. Returns `None` if the table is shown as it is.
    pub fn mapping_for(&self, mappings: &Mappings, table: &SourceTable) -> Option<Mapping> {
        let withholding = self.withholding(mappings, table);
        let mut mapping = withholding.apply(mappings.get(&table.name))?;
        mapping.appended_columns = self.appended_columns(mappings, table);
        Some(mapping)
    }

    /// Like [`Lineage::mapping_for`], for a table that has the columns of its record.
    pub fn recorded_mapping(&self, mappings: &Mappings, table: &str) -> Option<Mapping> {
        let name = lower(table);
        let mut mapping = match self.withholdings.get(&name) {
            Some(withholding) => withholding.apply(mappings.get(table))?,
            None => mappings.get(table)?.clone(),
        };
        mapping.appended_columns = self.appended.get(&name).copied().unwrap_or(0);
        Some(mapping)
    }

    /// Counts a table's last columns that it has gained while its mapping had computed columns.
    fn appended_columns(&self, mappings: &Mappings, table: &SourceTable) -> usize {
        let name = table.name.folded();
        let has_computed = mappings
            .get(&name)
            .is_some_and(|mapping| !mapping.computed.is_empty());
        if !has_computed {
            return 0;
        }
        let Some(former) = self.tables.get(&name) else {
            return 0;
        };
        let recorded = self.appended.get(&name).copied().unwrap_or(0);

        // A renamed column keeps its position.
        let columns = columns_of(table);
        let keeps_position = |(old, new): (&String, &String)| old == new || !former.contains(new);
        if former.len() == columns.len() && former.iter().zip(&columns).all(keeps_position) {
            return recorded;
        }
        let leading = &former[..former.len().saturating_sub(recorded)];
        let last_first = columns.iter().rev();
        last_first
            .take_while(|column| !leading.contains(column))
            .count()
    }

    /// Returns the lower-case names of the columns that a recorded table withholds.
    pub fn withheld(&self, table: &str) -> &[String] {
        self.withholdings
            .get(&lower(table))
            .map_or(&[], |withholding| &withholding.columns)
    }

    /// Decides which columns of a table are withheld, because of its own past or of their names.
    fn withholding(&self, mappings: &Mappings, table: &SourceTable) -> Withholding {
        let name = table.name.folded();
        let mapping = mappings.get(&name);
        let mut withholding = self.own_withholding(mapping, table);
        let former: &[String] = match self.tables.get(&name) {
            Some(columns) => columns,
            // A mapping without a record was written for this very table, so it is trusted.
            None if mapping.is_some() => return withholding,
            None => &[],
        };

        let columns = columns_of(table);
        if is_one_rename(former, &columns) {
            return withholding;
        }
        for column in columns {
            let is_new = !former.contains(&column) && !withholding.columns.contains(&column);
            if is_new
                && is_shown_implicitly(mapping, &column)
                && self.concealing_table(mappings, &name, &column).is_some()
            {
                withholding.columns.push(column);
            }
        }
        withholding
    }

    /// Decides which columns of a table are withheld because it has lost a concealed column, whose
    /// values a migration may have copied.
    fn own_withholding(&self, mapping: Option<&Mapping>, table: &SourceTable) -> Withholding {
        let name = table.name.folded();
        let Some(former) = self.tables.get(&name) else {
            return Withholding::default();
        };
        let recorded = self.withholdings.get(&name).cloned().unwrap_or_default();
        let is_gone = |name: &String| !table.columns.iter().any(|column| column.name == *name);
        let dropped: Vec<String> = (recorded.dropped.iter().chain(former))
            .filter(|column| is_gone(column) && !shows(mapping, column))
            .cloned()
            .collect();
        // A withheld column that is gone may have been renamed.
        let withholds_new = !dropped.is_empty() || recorded.columns.iter().any(is_gone);

        let columns = columns_of(table);
        let is_new = |column: &String| !former.contains(column);
        // Two renames can give a shown column's name to the concealed column, at its position.
        let has_taken_place = |index: usize, column: &String| {
            let former_index = former.iter().position(|other| other == column);
            former.get(index).is_some_and(|old| dropped.contains(old))
                && former_index
                    .and_then(|index| columns.get(index))
                    .is_some_and(is_new)
                && former_index < Some(index)
        };
        let mut withheld = Vec::new();
        for (index, column) in columns.iter().enumerate() {
            let is_suspect = recorded.columns.contains(column)
                || (withholds_new && is_new(column))
                || has_taken_place(index, column);
            if is_suspect && is_shown_implicitly(mapping, column) {
                withheld.push(column.clone());
            }
        }
        Withholding {
            columns: withheld,
            dropped,
        }
    }

    /// Returns the recorded columns of a table, and the concealed ones that it has lost.
    fn past_columns(&self, table: &str) -> Option<Vec<String>> {
        let mut columns = self.tables.get(&lower(table))?.clone();
        if let Some(withholding) = self.withholdings.get(&lower(table)) {
            columns.extend(withholding.dropped.iter().cloned());
        }
        Some(columns)
    }

    /// Returns another table than `table` whose mapping conceals a column of this name. A name that
    /// some table shows is not suspicious, and has none.
    fn concealing_table<'m>(
        &self,
        mappings: &'m Mappings,
        table: &str,
        column: &String,
    ) -> Option<&'m str> {
        let conceals = |(other, mapping): &(&str, &Mapping)| {
            lower(other) != table
                && !shows(Some(mapping), column)
                && self
                    .past_columns(other)
                    .is_some_and(|columns| columns.contains(column))
        };
        let (other, _) = mappings.iter().find(conceals)?;
        let is_shown_anywhere = self.tables.iter().any(|(name, columns)| {
            columns.contains(column)
                && shows(mappings.get(name), column)
                && !self.withheld(name).contains(column)
        });
        (!is_shown_anywhere).then_some(other)
    }

    /// Returns true if the selection includes a table, and does not exclude it by a former name.
    pub fn selects(&self, selection: &Selection, table: &SourceTable) -> bool {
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

    /// Returns the lineage in which the exclusions of tables have followed their renames, or `None`
    /// if the changes concern no such table. `earlier` are the tables before the changes.
    ///
    /// A pattern does not follow, because migrations build a table under a name such as `_new_t`,
    /// which is excluded for that very reason.
    pub fn with_followed_exclusions(
        &self,
        selection: &Selection,
        earlier: &[SourceTable],
        changes: &[TableChange],
    ) -> Option<Lineage> {
        let exclusion_of = |table: &str| match self.excluded_name(selection, table) {
            Some(former) => Some(former.clone()),
            None => selection.excludes_by_name(table).then(|| lower(table)),
        };
        // One version may stand for a whole migration, in which a rename looks like a new table.
        let is_successor = |old: &SourceTable, new: &SourceTable| {
            let (original, columns) = (columns_of(old), columns_of(new));
            let is_changed = changes
                .iter()
                .any(|change| change.before.as_deref() == Some(old.name.as_str()));
            if is_changed {
                resembles(&original, &columns) && resembles(&columns, &original)
            } else {
                old.columns == new.columns
            }
        };

        // A table that may as well succeed a mirrored one stays mirrored, as `orders` must when it
        // is rebuilt beside an excluded `orders_backup`.
        let inherited_exclusion = |new: &SourceTable| {
            let candidates = earlier
                .iter()
                .filter(|old| old.name == new.name || is_successor(old, new));
            let exclusions: Option<Vec<String>> =
                candidates.map(|old| exclusion_of(&old.name)).collect();
            exclusions?.into_iter().next()
        };

        let mut exclusions = self.renamed_exclusions.clone();
        // All names are released first, because tables may exchange them.
        for before in changes.iter().filter_map(|change| change.before.as_ref()) {
            exclusions.remove(&before.folded());
        }
        for TableChange { before, after } in changes {
            let Some(after) = after else { continue };
            let former = match before {
                Some(before) => exclusion_of(before),
                None => inherited_exclusion(after),
            };
            if let Some(former) = former.filter(|former| *former != after.name) {
                exclusions.insert(after.name.folded(), former);
            }
        }
        (exclusions != self.renamed_exclusions).then(|| Lineage {
            renamed_exclusions: exclusions,
            ..self.clone()
        })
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

    /// Returns the current name of a mapped table that was renamed.
    pub fn current_name(&self, former: &str) -> Option<&str> {
        self.renamed.get(&lower(former)).map(String::as_str)
    }

    /// Returns a column, as `table.column`, that `strict` conceals and `lax` shows.
    pub fn revealed(&self, strict: &Mappings, lax: &Mappings) -> Option<String> {
        for (table, columns) in &self.tables {
            for column in columns {
                if !shows(strict.get(table), column) && shows(lax.get(table), column) {
                    return Some(format!("{table}.{column}"));
                }
            }
        }
        None
    }

    /// Returns the recorded columns that a table's mapping leaves out.
    pub fn omitted_columns(&self, table: &str, mapping: &Mapping) -> Vec<Name> {
        let chosen = mapping.chosen();
        let columns = self.tables.get(&lower(table)).into_iter().flatten();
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

    /// Returns true if a table is held back because it appeared when a mapped one was lost.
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

    /// Returns the tables that were dropped and created, for a mirror that has missed the commits.
    /// `tables` are all that the source has now.
    pub fn changes_to(&self, tables: &[SourceTable], selection: &Selection) -> Vec<TableChange> {
        let mut changes = Vec::new();
        for name in self.tables.keys() {
            let is_gone = tables.iter().all(|table| table.name != *name);
            if is_gone && !self.lost.contains(name) {
                changes.push(TableChange {
                    before: Some(name.into()),
                    after: None,
                });
            }
        }
        for table in tables {
            if self.selects(selection, table) && !self.tables.contains_key(&table.name.folded()) {
                changes.push(TableChange {
                    before: None,
                    after: Some(table.clone()),
                });
            }
        }
        changes
    }

    /// Moves mappings to the tables that succeed theirs. `proved` are the renames that appear among
    /// the `changes` as a dropped and a created table. Returns the old and the new table of each
    /// other move that is not a rename among the `changes`.
    pub fn follow(
        &mut self,
        mappings: &mut Mappings,
        changes: &[TableChange],
        proved: &[TableChange],
    ) -> Vec<(Name, Name)> {
        self.rename(mappings, proved);

        // Forget the dropped tables that have no mapping, and follow plain renames.
        let is_created = |name: &str| {
            changes
                .iter()
                .filter_map(|change| change.after.as_ref())
                .any(|table| table.name == name)
        };
        let dropped = changes
            .iter()
            .filter(|change| change.after.is_none())
            .filter_map(|change| change.before.as_deref());
        // A table that is dropped and created again under its name has not disappeared.
        let dropped: Vec<String> = dropped
            .filter(|name| !is_created(name))
            .map(lower)
            .collect();
        for name in dropped.iter().filter(|name| mappings.get(name).is_none()) {
            self.forget(name);
        }
        self.rename(mappings, changes);

        // A migration may rename a table out of the way, and create its replacement under the old
        // name. That one is held back, and gets the mapping if the renamed table is then dropped.
        for TableChange { before, after } in changes {
            let Some(table) = after else { continue };
            let is_new = before.as_deref() != Some(table.name.as_str());
            if is_new
                && mappings.get(&table.name).is_none()
                && let Some(renamed) = self.current_name(&table.name)
                && mappings.get(renamed).is_some()
            {
                self.suspects
                    .insert(table.name.folded(), renamed.to_owned());
            }
        }
        self.suspects.retain(|name, _| !dropped.contains(name));
        let mut moves = Vec::new();
        for (name, renamed) in self.renamed.clone() {
            if self.is_suspect(&name) && dropped.contains(&renamed) {
                self.rename_records(mappings, vec![(renamed.clone(), name.clone())]);
                let mapping = mappings.get(&renamed).cloned().unwrap_or_default();
                mappings.set(&renamed, Mapping::default());
                mappings.set(&name, mapping);
                // The mapping has moved without a rename in the source, so that is no former name.
                self.renamed.remove(&renamed);
                moves.push((renamed.into(), name.into()));
            }
        }

        // If a mapped table has disappeared, any new table that is not accounted for may be its
        // successor.
        self.lost.retain(|name| !is_created(name));
        let mut lost = dropped;
        lost.retain(|name| mappings.get(name).is_some());
        self.lost.extend(lost.iter().cloned());
        if !lost.is_empty() {
            let created = changes
                .iter()
                .filter(|change| change.before.is_none())
                .filter_map(|change| change.after.as_ref())
                .filter(|table| {
                    proved
                        .iter()
                        .all(|rename| rename.after.as_ref() != Some(table))
                });
            self.suspects
                .extend(created.map(|table| (table.name.folded(), lost.join(" or "))));
        }
        moves
    }

    /// Moves the records and the mappings of renamed tables to their new names.
    fn rename(&mut self, mappings: &mut Mappings, changes: &[TableChange]) {
        let pairs = changes.iter().filter_map(|change| {
            Some((
                change.before.as_ref()?.folded(),
                change.after.as_ref()?.name.folded(),
            ))
        });
        self.rename_records(mappings, pairs.collect());
        if let Some(renamed) = mappings.renamed(changes) {
            *mappings = renamed;
        }
    }

    /// Moves records from the first name of each pair to the second. `mappings` have the old names.
    fn rename_records(&mut self, mappings: &Mappings, pairs: Vec<(String, String)>) {
        // All names are released first, because tables may exchange them.
        let mut moved = Vec::new();
        for (from, to) in pairs {
            if from != to {
                let columns = self.tables.remove(&from);
                let types = self.types.remove(&from);
                let withholding = self.withholdings.remove(&from);
                let appended = self.appended.remove(&from);
                moved.push((columns, types, withholding, appended, from, to));
            }
        }
        for (columns, types, withholding, appended, from, to) in moved {
            if let Some(count) = appended {
                self.appended.entry(to.clone()).or_insert(count);
            }
            if let Some(Withholding { columns, dropped }) = withholding {
                let merged = self.withholdings.entry(to.clone()).or_default();
                merged.columns.extend(columns);
                merged.dropped.extend(dropped);
            }
            // A table that is suspected of holding concealed values stays so under its new name.
            if let Some(lost) = self.suspects.remove(&from) {
                self.suspects.insert(to.clone(), lost);
            }
            // Make all former names of a mapped table lead to its newest name.
            if mappings.get(&from).is_some() {
                for current in self.renamed.values_mut() {
                    if *current == from {
                        current.clone_from(&to);
                    }
                }
                self.renamed.remove(&to);
                self.renamed.insert(from, to.clone());
            }
            // An existing record under the new name is kept, as is an existing mapping.
            if let Some(columns) = columns {
                self.types
                    .entry(to.clone())
                    .or_insert(types.unwrap_or_default());
                self.tables.entry(to).or_insert(columns);
            }
        }
    }

    /// Returns why a table must be held back, if it might reveal a column that a mapping conceals.
    /// `None` means that the table may be mirrored.
    pub fn leak(&self, mappings: &Mappings, table: &SourceTable) -> Option<String> {
        let name = table.name.folded();
        let table_mapping = mappings.get(&name);
        let former_columns: &[String] = match self.tables.get(&name) {
            Some(columns) => columns,
            // A mapping without a record was written for this very table, so it is trusted.
            None if table_mapping.is_some() => return None,
            None => &[],
        };
        // Withheld columns are protected as concealed ones are.
        let withholding = self.withholding(mappings, table);
        let is_shown =
            |column: &String| shows(table_mapping, column) && !withholding.columns.contains(column);
        // True for a new column that the user's mapping shows without naming it.
        let is_gained = |column: &String| {
            !former_columns.contains(column) && is_shown_implicitly(table_mapping, column)
        };
        let is_new = |column: &String| is_gained(column) && is_shown(column);
        let columns = columns_of(table);
        let reason = |column: &str, hidden: &str, of: &str| {
            let advice = match table_mapping {
                Some(_) => format!(
                    "Repeat its whole mapping with '{column}' added to exclude_columns, or else to columns (after '*' for all)"
                ),
                None => {
                    "To mirror it, call maniac_map for it with exclude_columns, or with columns := ['*']".to_string()
                }
            };
            format!(
                "its column {column} may hold the values of {of}.{hidden}, which a mapping conceals. {advice}"
            )
        };

        // A suspect is released when the user gives it a mapping.
        if let Some(of) = self.suspects.get(&name)
            && table_mapping.is_none()
        {
            if let Some(renamed) = self.current_name(&name)
                && !self.lost.contains(renamed)
            {
                return Some(format!(
                    "it has the former name of the mapped table {renamed}, whose mapping it gets if that table is \
                     dropped. If both stay, give it a mapping of its own, or call maniac_map for it without options"
                ));
            }
            return Some(format!(
                "it appeared when the mapped table {of} disappeared, and may be its successor. If it is, repeat \
                 that table's mapping for it with maniac_map. Otherwise give it a mapping of its own, or call \
                 maniac_map for it without options"
            ));
        }

        // A concealed column may have been renamed: a new column stands at its position.
        let has_stayed = |hidden: &String| {
            former_columns
                .iter()
                .zip(&columns)
                .any(|pair| pair == (hidden, hidden))
        };
        // Old and new columns are paired in two ways: after leaving out the shown columns that are
        // gone, since a drop shifts the later ones, and by their plain positions.
        let remaining = former_columns
            .iter()
            .filter(|column| !is_shown(column) || columns.contains(column));
        let pairs_without_dropped = remaining.zip(&columns);
        let pairs_in_place = former_columns
            .iter()
            .zip(&columns)
            .filter(|(old, _)| !columns.contains(old));
        for (old, new) in pairs_without_dropped.chain(pairs_in_place) {
            if !is_shown(old) && !has_stayed(old) && is_new(new) {
                return Some(reason(new, old, &table.name));
            }
        }

        // A concealed column may have moved, to another position or into the key.
        let position = |column: &String| columns.iter().position(|other| other == column);
        for (index, hidden) in former_columns
            .iter()
            .enumerate()
            .filter(|(_, column)| !is_shown(column))
        {
            let Some(now) = position(hidden) else {
                let is_in_key = table
                    .key
                    .iter()
                    .any(|key| table.columns[*key].name == *hidden);
                if is_in_key {
                    return Some(format!(
                        "its column {hidden}, which a mapping conceals, has become part of the key, and a mirror \
                         always shows the key. Repeat its whole mapping with '{hidden}' shown, or exclude the table"
                    ));
                }
                continue;
            };
            // A column that has moved towards the end may be a new one under the old name.
            let has_moved = former_columns[index + 1..]
                .iter()
                .filter_map(position)
                .any(|other| other < now);
            // An exchange of two names leaves the type at each position as it was.
            let exchanged = columns.get(index).filter(|column| {
                self.types
                    .get(&name)
                    .is_none_or(|types| types.get(index) == types_of(table).get(index))
                    && former_columns.get(now) == Some(column)
                    && is_shown(column)
                    && !is_named(table_mapping, column)
            });
            if let Some(column) =
                exchanged.or(columns.iter().find(|column| has_moved && is_new(column)))
            {
                return Some(reason(column, hidden, &table.name));
            }
        }

        // Renaming one column that was mirrored reveals nothing, so accept such a table.
        if is_one_rename(former_columns, &columns) {
            return None;
        }

        // In a table without a record, the key may be a copy of a concealed column, and a key
        // cannot be withheld.
        if !self.tables.contains_key(&name) {
            for key in table
                .key
                .iter()
                .map(|key| table.columns[*key].name.folded())
            {
                if let Some(other) = self.concealing_table(mappings, &name, &key) {
                    return Some(reason(&key, &key, other));
                }
            }
        }

        // The table may be a copy of another one, whose mapping conceals columns.
        for (other, mapping) in mappings.iter() {
            if lower(other) == name {
                continue;
            }
            // Without a record, the columns of the other table are unknown.
            let Some(original) = &self.past_columns(other) else {
                continue;
            };
            let is_concealed = |column: &String| !shows(Some(mapping), column);

            // In a table that has just come to resemble the other, a column under any new name may
            // hold the concealed values. A name that contains the other's, such as `new_orders`,
            // needs less resemblance.
            let is_copy = |columns: &[String]| {
                resembles(original, columns)
                    || (name.contains(&lower(other))
                        && !columns.is_empty()
                        && shares_half(original, columns))
            };
            if !is_copy(&columns) || is_copy(former_columns) {
                continue;
            }
            for hidden in original.iter().filter(|column| is_concealed(column)) {
                let same_name = columns.iter().find(|column| *column == hidden);
                let new_name = || columns.iter().find(|column| !original.contains(column));
                if let Some(column) = same_name.or_else(new_name)
                    && is_gained(column)
                {
                    return Some(reason(column, hidden, other));
                }
            }
        }
        None
    }
}

fn lower(name: &str) -> String {
    name.to_ascii_lowercase()
}

/// Returns the lower-case names of a table's non-key columns.
fn columns_of(table: &SourceTable) -> Vec<String> {
    let columns = table
        .columns
        .iter()
        .enumerate()
        .filter(|(index, _)| !table.key.contains(index));
    columns.map(|(_, column)| column.name.folded()).collect()
}

/// Returns the lower-case declared types of a table's non-key columns.
fn types_of(table: &SourceTable) -> Vec<String> {
    let columns = table
        .columns
        .iter()
        .enumerate()
        .filter(|(index, _)| !table.key.contains(index));
    columns.map(|(_, column)| lower(&column.declared)).collect()
}

/// A mapping conceals a column by omitting it, or by replacing it with more than a conversion.
fn shows(mapping: Option<&Mapping>, column: &str) -> bool {
    mapping.is_none_or(|mapping| mapping.chosen().has(column) && !masks(mapping, column))
}

/// Returns true if a mapping replaces a source column by an expression that does not reveal it.
pub fn masks(mapping: &Mapping, column: &str) -> bool {
    let expression = mapping.computed.get(column);
    expression.is_some_and(|expression| !is_conversion(expression, column))
}

/// Returns true if a mapping lists or renames a column by its exact name.
fn is_named(mapping: Option<&Mapping>, column: &str) -> bool {
    mapping.is_some_and(|mapping| {
        mapping.chosen().includes_by_name(column) || mapping.rename.get(column).is_some()
    })
}

/// Returns true if a column is shown although no mapping names it.
fn is_shown_implicitly(mapping: Option<&Mapping>, column: &str) -> bool {
    shows(mapping, column) && !is_named(mapping, column)
}

/// Returns true if two lists of several columns differ in exactly one name.
fn is_one_rename(former: &[String], columns: &[String]) -> bool {
    former.len() > 1 && former.len() == columns.len() && shared(former, columns) + 1 == former.len()
}

/// Counts the columns of `original` that `columns` has too.
fn shared(original: &[String], columns: &[String]) -> usize {
    original
        .iter()
        .filter(|column| columns.contains(column))
        .count()
}

/// Returns true if at least half of the original columns remain, or both lists have one column.
fn shares_half(original: &[String], columns: &[String]) -> bool {
    2 * shared(original, columns) >= original.len() || (original.len() == 1 && columns.len() == 1)
}

/// Returns true if `columns` may be the result of a migration of `original`. A migration may drop
/// or rename one column, or up to a quarter of them.
fn resembles(original: &[String], columns: &[String]) -> bool {
    let shared = shared(original, columns);
    shared > 0 && original.len() - shared <= (original.len() / 4).max(1)
}
