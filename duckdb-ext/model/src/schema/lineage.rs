//! Keeps mappings with their tables through migrations, and excluded columns out of other tables.
//!
//! SQLite alters most tables by copying them into a new one, often in several transactions. Nothing
//! marks that copy, so it is recognized by its columns. See docs/design/mappings.md#lineage.
//!
//! A mapping is the user's rule that selects, renames or computes a table's columns. It *shows* a
//! column whose values reach the mirror, and *conceals* the others. A table is *held back*, which
//! means that it receives no changes, if it might show concealed values under another name. The
//! checks are heuristics that prefer a false alarm, because a leak into a lake's snapshots cannot
//! be taken back.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::conversion::is_conversion;
use super::mapping::{Mapping, Mappings};
use crate::source::{SourceTable, TableChange};

/// What a mirror with mappings remembers about the source's tables. All names are in lower case.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Lineage {
    /// The non-key columns that each table had when it was last mirrored. A dropped table stays
    /// for as long as it has a mapping.
    tables: BTreeMap<String, Vec<String>>,
    /// The declared types of these columns.
    types: BTreeMap<String, Vec<String>>,
    /// The current name of each mapped table, by its former names.
    renamed: BTreeMap<String, String>,
    /// Tables that appeared when a table with concealed columns disappeared, with the name of that
    /// one.
    suspects: BTreeMap<String, String>,
}

impl Lineage {
    /// Returns true if no table is recorded.
    pub fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    /// Records that a table is mirrored with these columns.
    pub fn accept(&mut self, table: &SourceTable) {
        self.suspects.remove(&lower(&table.name));
        self.tables.insert(lower(&table.name), columns_of(table));
        self.types.insert(lower(&table.name), types_of(table));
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

    /// Returns the tables that were dropped and created, for a mirror that has missed the commits.
    pub fn changes_to(&self, tables: &[SourceTable]) -> Vec<TableChange> {
        let mut changes = Vec::new();
        for name in self.tables.keys() {
            if tables.iter().all(|table| lower(&table.name) != *name) {
                changes.push(TableChange {
                    before: Some(name.clone()),
                    after: None,
                });
            }
        }
        for table in tables {
            if !self.tables.contains_key(&lower(&table.name)) {
                changes.push(TableChange {
                    before: None,
                    after: Some(table.clone()),
                });
            }
        }
        changes
    }

    /// Moves mappings to the tables that succeed theirs. Returns the old and the new table of each
    /// move that is not a rename among the `changes`.
    pub fn follow(
        &mut self,
        mappings: &mut Mappings,
        changes: &[TableChange],
    ) -> Vec<(String, String)> {
        // Forget the dropped tables that have no mapping, and follow plain renames.
        let is_created = |name: &str| {
            changes
                .iter()
                .filter_map(|change| change.after.as_ref())
                .any(|table| table.name.eq_ignore_ascii_case(name))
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
        self.tables
            .retain(|name, _| !dropped.contains(name) || mappings.get(name).is_some());
        self.types.retain(|name, _| self.tables.contains_key(name));
        self.rename(mappings, changes);

        // An unmapped new table inherits the mapping of a table that was renamed away from its
        // name, or of the one dropped table that had the same columns.
        let mut moves = Vec::new();
        for TableChange { before, after } in changes {
            let is_new = |table: &&SourceTable| {
                before.as_ref() != Some(&table.name) && mappings.get(&table.name).is_none()
            };
            let Some(table) = after.as_ref().filter(is_new) else {
                continue;
            };
            let columns = columns_of(table);
            // A migration may rename the old table out of the way, and then create the new one
            // under its name.
            let renamed_away = self.renamed.get(&lower(&table.name)).filter(|old| {
                self.tables
                    .get(*old)
                    .is_some_and(|old| shares_half(old, &columns))
            });
            // Equal columns identify a successor only if one dropped and one changed table have
            // them.
            let twins = changes
                .iter()
                .filter_map(|change| change.after.as_ref())
                .filter(|other| columns_of(other) == columns)
                .count();
            let replaced: Vec<_> = dropped
                .iter()
                .filter(|old| self.tables.get(*old) == Some(&columns))
                .collect();
            let replaced = match replaced[..] {
                [old] if twins == 1 => Some(old),
                _ => None,
            };
            if let Some(old) = renamed_away.or(replaced).cloned()
                && mappings.get(&old).is_some()
            {
                self.rename(
                    mappings,
                    &[TableChange {
                        before: Some(old.clone()),
                        after: Some(table.clone()),
                    }],
                );
                // The mapping has moved without a rename in the source, so `old` is no former name.
                self.renamed.remove(&old);
                moves.push((old, table.name.clone()));
            }
        }

        // If a table with concealed columns has disappeared, any new table may have its values.
        let conceals = |name: &&String| {
            self.tables.get(*name).is_some_and(|columns| {
                columns
                    .iter()
                    .any(|column| !shows(mappings.get(name), column))
            })
        };
        self.suspects.retain(|name, _| !dropped.contains(name));
        if let Some(lost) = dropped.iter().find(conceals) {
            let created = changes
                .iter()
                .filter(|change| change.before.is_none())
                .filter_map(|change| change.after.as_ref());
            self.suspects
                .extend(created.map(|table| (lower(&table.name), lost.clone())));
        }
        moves
    }

    /// Moves the records and the mappings of renamed tables to their new names.
    fn rename(&mut self, mappings: &mut Mappings, changes: &[TableChange]) {
        let pairs = changes.iter().filter_map(|change| {
            Some((
                lower(change.before.as_ref()?),
                lower(&change.after.as_ref()?.name),
            ))
        });

        // All names are released first, because tables may exchange them.
        let mut moved = Vec::new();
        for (from, to) in pairs {
            if from != to {
                let columns = self.tables.remove(&from);
                let types = self.types.remove(&from);
                moved.push((columns, types, from, to));
            }
        }
        for (columns, types, from, to) in moved {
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
        if let Some(renamed) = mappings.renamed(changes) {
            *mappings = renamed;
        }
    }

    /// Returns why a table must be held back, if it might reveal a column that a mapping conceals.
    /// `None` means that the table may be mirrored.
    pub fn leak(&self, mappings: &Mappings, table: &SourceTable) -> Option<String> {
        let name = lower(&table.name);
        let table_mapping = mappings.get(&name);
        let former_columns: &[String] = match self.tables.get(&name) {
            Some(columns) => columns,
            // A mapping without a record was written for this very table, so it is trusted.
            None if table_mapping.is_some() => return None,
            None => &[],
        };
        let is_listed = |column: &str| {
            table_mapping.is_some_and(|mapping| {
                mapping
                    .columns
                    .iter()
                    .any(|listed| listed.eq_ignore_ascii_case(column))
            })
        };
        // True for a column that the mirror would start to show, although no mapping lists it.
        let is_new = |column: &String| {
            !former_columns.contains(column) && shows(table_mapping, column) && !is_listed(column)
        };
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
            return Some(format!(
                "it appeared when the mapped table {of} disappeared. To mirror it, give it a mapping"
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
            .filter(|column| !shows(table_mapping, column) || columns.contains(column));
        let pairs_without_dropped = remaining.zip(&columns);
        let pairs_in_place = former_columns
            .iter()
            .zip(&columns)
            .filter(|(old, _)| !columns.contains(old));
        for (old, new) in pairs_without_dropped.chain(pairs_in_place) {
            if !shows(table_mapping, old) && !has_stayed(old) && is_new(new) {
                return Some(reason(new, old, &table.name));
            }
        }

        // A concealed column may have moved, to another position or into the key.
        let position = |column: &String| columns.iter().position(|other| other == column);
        for (index, hidden) in former_columns
            .iter()
            .enumerate()
            .filter(|(_, column)| !shows(table_mapping, column))
        {
            let Some(now) = position(hidden) else {
                let is_in_key = table
                    .key
                    .iter()
                    .any(|key| lower(&table.columns[*key].name) == *hidden);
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
                    && shows(table_mapping, column)
                    && !is_listed(column)
            });
            if let Some(column) =
                exchanged.or(columns.iter().find(|column| has_moved && is_new(column)))
            {
                return Some(reason(column, hidden, &table.name));
            }
        }

        // Renaming one column that was mirrored reveals nothing, so accept such a table.
        if former_columns.len() > 1
            && former_columns.len() == columns.len()
            && shared(former_columns, &columns) + 1 == former_columns.len()
        {
            return None;
        }

        // The table may be a copy of another one, whose mapping conceals columns.
        let mut candidates = columns.clone();
        // In a table without a record, even the key may be a copy of a concealed column.
        if !self.tables.contains_key(&name) {
            candidates.extend(table.key.iter().map(|key| lower(&table.columns[*key].name)));
        }
        candidates.retain(|column| is_new(column));
        let is_shown_anywhere = |column: &String| {
            self.tables.iter().any(|(name, columns)| {
                columns.contains(column) && shows(mappings.get(name), column)
            })
        };
        for (other, mapping) in mappings.iter() {
            if lower(other) == name {
                continue;
            }
            // Without a record, the columns of the other table are unknown.
            let Some(original) = self.tables.get(&lower(other)) else {
                continue;
            };
            let is_concealed = |column: &String| !shows(Some(mapping), column);

            // The name of a concealed column is suspicious unless some table shows such a column.
            for column in &candidates {
                if original.contains(column) && is_concealed(column) && !is_shown_anywhere(column) {
                    return Some(reason(column, column, other));
                }
            }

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
                    && is_new(column)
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
    columns.map(|(_, column)| lower(&column.name)).collect()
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
    mapping.is_none_or(|mapping| {
        mapping.chosen().has(column)
            && mapping
                .computed
                .get(column)
                .is_none_or(|value| is_conversion(value, column))
    })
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
