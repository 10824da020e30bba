//! Keeps mappings with their tables through migrations, and excluded columns out of other tables.
//!
//! SQLite alters most tables by copying them into a new one, often in several transactions. Nothing
//! marks that copy, so it is recognized by its columns. See docs/design/mappings.md#lineage.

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
        self.tables.iter().find_map(|(table, columns)| {
            let column = columns.iter().find(|column| {
                !shows(strict.get(table), column) && shows(lax.get(table), column)
            })?;
            Some(format!("{table}.{column}"))
        })
    }

    /// Returns the tables that were dropped and created, for a mirror that has missed the commits.
    pub fn changes_to(&self, tables: &[SourceTable]) -> Vec<TableChange> {
        let dropped = self
            .tables
            .keys()
            .filter(|name| tables.iter().all(|table| lower(&table.name) != **name));
        let created = tables
            .iter()
            .filter(|table| !self.tables.contains_key(&lower(&table.name)));
        let dropped = dropped.map(|name| TableChange {
            before: Some(name.clone()),
            after: None,
        });
        dropped
            .chain(created.map(|table| TableChange {
                before: None,
                after: Some(table.clone()),
            }))
            .collect()
    }

    /// Moves mappings to the tables that succeed theirs. Returns the old and the new table of each
    /// move that is not a rename among the `changes`.
    pub fn follow(
        &mut self,
        mappings: &mut Mappings,
        changes: &[TableChange],
    ) -> Vec<(String, String)> {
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
        let dropped: Vec<String> = dropped
            .filter(|name| !is_created(name))
            .map(lower)
            .collect();
        self.tables
            .retain(|name, _| !dropped.contains(name) || mappings.get(name).is_some());
        self.types.retain(|name, _| self.tables.contains_key(name));
        self.rename(mappings, changes);

        let mut moves = Vec::new();
        for TableChange { before, after } in changes {
            let is_new = |table: &&SourceTable| {
                before.as_ref() != Some(&table.name) && mappings.get(&table.name).is_none()
            };
            let Some(table) = after.as_ref().filter(is_new) else {
                continue;
            };
            let columns = columns_of(table);
            let renamed_away = self.renamed.get(&lower(&table.name)).filter(|old| {
                self.tables
                    .get(*old)
                    .is_some_and(|old| shares_half(old, &columns))
            });
            let twins = changes
                .iter()
                .filter_map(|change| change.after.as_ref())
                .filter(|other| columns_of(other) == columns)
                .count();
            let replaced: Vec<_> = dropped
                .iter()
                .filter(|old| self.tables.get(*old) == Some(&columns))
                .collect();
            let replaced = (twins == 1 && replaced.len() == 1).then(|| replaced[0]);
            if let Some(old) = renamed_away
                .or(replaced)
                .filter(|old| mappings.get(old).is_some())
                .cloned()
            {
                self.rename(
                    mappings,
                    &[TableChange {
                        before: Some(old.clone()),
                        after: Some(table.clone()),
                    }],
                );
                self.renamed.remove(&old);
                moves.push((old, table.name.clone()));
            }
        }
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

    fn rename(&mut self, mappings: &mut Mappings, changes: &[TableChange]) {
        let pairs = changes.iter().filter_map(|change| {
            Some((
                lower(change.before.as_ref()?),
                lower(&change.after.as_ref()?.name),
            ))
        });
        // All names are released first, because tables may exchange them.
        let release = |(from, to): (String, String)| {
            (
                self.tables.remove(&from),
                self.types.remove(&from),
                from,
                to,
            )
        };
        let moved: Vec<_> = pairs.filter(|(from, to)| from != to).map(release).collect();
        for (columns, types, from, to) in moved {
            if let Some(lost) = self.suspects.remove(&from) {
                self.suspects.insert(to.clone(), lost);
            }
            if mappings.get(&from).is_some() {
                for current in self
                    .renamed
                    .values_mut()
                    .filter(|current| **current == from)
                {
                    current.clone_from(&to);
                }
                self.renamed.remove(&to);
                self.renamed.insert(from, to.clone());
            }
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
    pub fn leak(&self, mappings: &Mappings, table: &SourceTable) -> Option<String> {
        let name = lower(&table.name);
        let own = mappings.get(&name);
        let known = self.tables.get(&name);
        // A mapping without a record was written for this very table.
        let known = known.map(Vec::as_slice).or(own.is_none().then_some(&[]))?;
        let is_listed = |column: &str| {
            own.is_some_and(|own| {
                own.columns
                    .iter()
                    .any(|listed| listed.eq_ignore_ascii_case(column))
            })
        };
        let is_new =
            |column: &String| !known.contains(column) && shows(own, column) && !is_listed(column);
        let columns = columns_of(table);
        let reason = |column: &str, hidden: &str, of: &str| {
            let advice = match own {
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
        if let Some(of) = self.suspects.get(&name).filter(|_| own.is_none()) {
            return Some(format!(
                "it appeared when the mapped table {of} disappeared. To mirror it, give it a mapping"
            ));
        }
        let has_stayed = |hidden: &String| {
            known
                .iter()
                .zip(&columns)
                .any(|pair| pair == (hidden, hidden))
        };
        let remaining = known
            .iter()
            .filter(|column| !shows(own, column) || columns.contains(column));
        if let Some((hidden, column)) = remaining
            .zip(&columns)
            .chain(
                known
                    .iter()
                    .zip(&columns)
                    .filter(|(old, _)| !columns.contains(old)),
            )
            .find(|(old, new)| !shows(own, old) && !has_stayed(old) && is_new(new))
        {
            return Some(reason(column, hidden, &table.name));
        }
        let position = |column: &String| columns.iter().position(|other| other == column);
        for (index, hidden) in known
            .iter()
            .enumerate()
            .filter(|(_, column)| !shows(own, column))
        {
            let Some(now) = position(hidden) else {
                if table
                    .key
                    .iter()
                    .any(|key| lower(&table.columns[*key].name) == *hidden)
                {
                    return Some(format!(
                        "its column {hidden}, which a mapping conceals, has become part of the key, and a mirror \
                         always shows the key. Repeat its whole mapping with '{hidden}' shown, or exclude the table"
                    ));
                }
                continue;
            };
            // A column that has moved towards the end may be a new one under the old name.
            let has_moved = known[index + 1..]
                .iter()
                .filter_map(position)
                .any(|other| other < now);
            // An exchange of two names leaves the type at each position as it was.
            let exchanged = columns.get(index).filter(|column| {
                self.types
                    .get(&name)
                    .is_none_or(|types| types.get(index) == types_of(table).get(index))
                    && known.get(now) == Some(column)
                    && shows(own, column)
                    && !is_listed(column)
            });
            if let Some(column) =
                exchanged.or(columns.iter().find(|column| has_moved && is_new(column)))
            {
                return Some(reason(column, hidden, &table.name));
            }
        }
        // Renaming a column that was mirrored reveals nothing.
        if known.len() > 1
            && known.len() == columns.len()
            && shared(known, &columns) + 1 == known.len()
        {
            return None;
        }
        let keys = table
            .key
            .iter()
            .filter(|_| !self.tables.contains_key(&name))
            .map(|key| lower(&table.columns[*key].name));
        let new: Vec<String> = columns.iter().cloned().chain(keys).filter(is_new).collect();
        mappings
            .iter()
            .filter(|(other, _)| lower(other) != name)
            .find_map(|(other, mapping)| {
                let original = self.tables.get(&lower(other))?;
                let is_common = |column| {
                    self.tables.iter().any(|(name, columns)| {
                        columns.contains(column) && shows(mappings.get(name), column)
                    })
                };
                if let Some(column) = new.iter().find(|column| {
                    original.contains(column)
                        && !shows(Some(mapping), column)
                        && !is_common(*column)
                }) {
                    return Some(reason(column, column, other));
                }
                let conceals = |column: &&String| !shows(Some(mapping), column);
                let is_copy = |columns: &[String]| {
                    resembles(original, columns)
                        || (name.contains(&lower(other))
                            && !columns.is_empty()
                            && shares_half(original, columns))
                };
                let mut concealed = original
                    .iter()
                    .filter(conceals)
                    .filter(|_| is_copy(&columns) && !is_copy(known));
                concealed.find_map(|hidden| {
                    let column = columns
                        .iter()
                        .find(|column| *column == hidden)
                        .or_else(|| columns.iter().find(|column| !original.contains(column)));
                    column
                        .filter(|column| is_new(column))
                        .map(|column| reason(column, hidden, other))
                })
            })
    }
}

fn lower(name: &str) -> String {
    name.to_ascii_lowercase()
}

fn columns_of(table: &SourceTable) -> Vec<String> {
    let columns = table
        .columns
        .iter()
        .enumerate()
        .filter(|(index, _)| !table.key.contains(index));
    columns.map(|(_, column)| lower(&column.name)).collect()
}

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

fn shared(original: &[String], columns: &[String]) -> usize {
    original
        .iter()
        .filter(|column| columns.contains(column))
        .count()
}

fn shares_half(original: &[String], columns: &[String]) -> bool {
    2 * shared(original, columns) >= original.len() || (original.len() == 1 && columns.len() == 1)
}

/// A migration may drop or rename one column, or up to a quarter of them.
fn resembles(original: &[String], columns: &[String]) -> bool {
    let shared = shared(original, columns);
    shared > 0 && original.len() - shared <= (original.len() / 4).max(1)
}
