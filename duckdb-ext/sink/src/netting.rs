//! Reduces a [`Batch`](crate::Batch) to one [`Net`] per table and key, so that each row is written
//! only once.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use maniac_model::source::{Commit, Row, RowChange, TableChanges, Value};
use maniac_model::sql::{Name, Sql};

/// A *net change*: the combined effect of all changes of a batch on one key.
///
/// The source reports only the changed columns of an update, so a net change may be a *patch*,
/// which has only some of the row's values.
#[derive(Clone, Debug, PartialEq)]
pub enum Net {
    /// The key did not exist before the batch.
    Insert(Row),
    /// The key existed, and the whole new row is known.
    Replace(Row),
    /// The key existed, and only some values are known. `None` marks an unchanged column.
    Patch(Vec<Option<Value>>),
    /// The key existed and was deleted.
    Delete,
}

impl Net {
    /// Returns true if the key existed before the batch.
    pub fn was_there(&self) -> bool {
        !matches!(self, Net::Insert(_))
    }

    /// Returns the new value of a column, if it is known.
    pub fn value(&self, index: usize) -> Option<&Value> {
        match self {
            Net::Insert(row) | Net::Replace(row) => row.get(index),
            Net::Patch(values) => values.get(index)?.as_ref(),
            Net::Delete => None,
        }
    }

    /// Returns the new row, if all of it is known.
    pub fn row(&self) -> Option<&Row> {
        match self {
            Net::Insert(row) | Net::Replace(row) => Some(row),
            Net::Patch(_) | Net::Delete => None,
        }
    }
}

/// The net changes of one table.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NetTable {
    /// The keys with their changes. Single-integer keys are sorted, for locality in the source's
    /// pages and in an index. Other keys are in the order of their first change.
    pub changes: Vec<(Row, Net)>,
    /// For a mapped table, the relation that yields the new rows. `changes` then has only the keys.
    pub mapped: Option<Sql>,
    /// The keys that were inserted and deleted again within the batch.
    pub transient: Vec<Row>,
    /// The indexes of the columns that no update changes. They remain valid after patches have been
    /// completed to whole rows.
    pub unchanged: Vec<usize>,
    /// For a table with a row filter, the number of old rows that the filter includes, if it is known.
    pub included_before: Option<u64>,
}

impl NetTable {
    /// Returns the keys of the changes for which `is_selected` returns true.
    pub fn keys(&self, is_selected: impl Fn(&Net) -> bool) -> Vec<&[Value]> {
        self.changes
            .iter()
            .filter(|(_, net)| is_selected(net))
            .map(|(key, _)| key.as_slice())
            .collect()
    }

    /// Returns the new rows, excluding patches.
    pub fn rows(&self) -> impl Iterator<Item = &Row> {
        self.changes.iter().filter_map(|(_, net)| net.row())
    }

    /// Returns true if any change is a [`Net::Patch`].
    pub fn has_patches(&self) -> bool {
        self.changes
            .iter()
            .any(|(_, net)| matches!(net, Net::Patch(_)))
    }

    /// Returns the number of rows that are deleted or updated.
    pub fn deleted(&self) -> usize {
        self.changes
            .iter()
            .filter(|(_, net)| net.was_there())
            .count()
    }

    /// Returns the number of rows that are inserted or updated.
    pub fn inserted(&self) -> usize {
        self.changes
            .iter()
            .filter(|(_, net)| !matches!(net, Net::Delete))
            .count()
    }
}

/// Returns the net changes of the commits, by source table name.
pub fn net(commits: &[Commit]) -> Vec<(Name, NetTable)> {
    let mut nets = Nets::default();
    for changes in commits.iter().flat_map(|commit| &commit.tables) {
        nets.add(changes);
    }
    nets.finish()
}

/// Accumulates net changes incrementally.
#[derive(Default)]
pub struct Nets<'c> {
    /// Each table has a sequence number in the order of its first change.
    tables: HashMap<&'c str, (usize, Netting)>,
    /// The last sequence number that was assigned.
    begun: usize,
}

impl<'c> Nets<'c> {
    /// Adds a table's changes. Calls must be in commit order.
    pub fn add(&mut self, changes: &'c TableChanges) {
        let (_, netting) = self.tables.entry(&changes.table).or_insert_with(|| {
            self.begun += 1;
            (self.begun, Netting::default())
        });
        netting.add(changes);
    }

    /// Forgets the changes of a table.
    pub fn discard(&mut self, table: &str) {
        self.tables.remove(table);
    }

    /// Returns the net changes by source table name, in the order of each table's first change.
    pub fn finish(self) -> Vec<(Name, NetTable)> {
        let mut tables: Vec<(&str, (usize, Netting))> = self.tables.into_iter().collect();
        tables.sort_unstable_by_key(|(_, (number, _))| *number);
        tables
            .into_iter()
            .map(|(name, (_, netting))| (name.into(), netting.finish()))
            .collect()
    }
}

/// The net changes of one table so far.
#[derive(Default)]
struct Netting {
    /// The position of each key in `changes`.
    indexes: HashMap<Key, usize>,
    /// `None` marks a key that was inserted and deleted again.
    changes: Vec<(Row, Option<Net>)>,
}

impl Netting {
    fn add(&mut self, changes: &TableChanges) {
        for change in &changes.rows {
            // An insert has no old values, so its key is taken from the new row.
            let value = |index: &usize| {
                change
                    .old_value(*index)
                    .or_else(|| change.new_value(*index))
            };
            let key_values: Row = changes
                .key
                .iter()
                .map(|index| value(index).cloned().unwrap_or(Value::Null))
                .collect();
            let index = match self.indexes.entry(Key::of(&key_values)) {
                Entry::Occupied(occupied) => *occupied.get(),
                Entry::Vacant(vacant) => {
                    vacant.insert(self.changes.len());
                    self.changes.push((key_values, Some(first_net(change))));
                    continue;
                }
            };
            let (_, net) = &mut self.changes[index];
            *net = combine(net.take(), change);
        }
    }

    fn finish(self) -> NetTable {
        let mut changes = Vec::with_capacity(self.changes.len());
        let mut transient = Vec::new();
        for (key, net) in self.changes {
            match net {
                Some(net) => changes.push((key, net)),
                None => transient.push(key),
            }
        }

        let number = |(key, _): &(Row, Net)| key.first().and_then(Value::as_integer);
        let has_integer_keys = changes
            .iter()
            .all(|change| change.0.len() == 1 && number(change).is_some());
        if has_integer_keys {
            changes.sort_by_key(number);
        }
        NetTable {
            included_before: None,
            unchanged: unchanged_columns(&changes),
            changes,
            mapped: None,
            transient,
        }
    }
}

/// Computes [`NetTable::unchanged`].
fn unchanged_columns(changes: &[(Row, Net)]) -> Vec<usize> {
    let mut unchanged: Option<Vec<usize>> = None;
    for (_, net) in changes {
        match net {
            // A whole row does not say which of its values have changed.
            Net::Replace(_) => return Vec::new(),
            Net::Patch(values) => {
                let columns = unchanged.get_or_insert_with(|| (0..values.len()).collect());
                columns.retain(|index| values.get(*index) == Some(&None));
            }
            Net::Insert(_) | Net::Delete => {}
        }
    }
    unchanged.unwrap_or_default()
}

/// Returns the net effect of a key's first change in a batch.
fn first_net(change: &RowChange) -> Net {
    match change {
        RowChange::Insert(row) => Net::Insert(row.clone()),
        RowChange::Update { new, .. } => whole_or_patch(new.clone()),
        RowChange::Delete(_) => Net::Delete,
    }
}

/// Combines a net change with the next change. `earlier` is `None` if the key exists neither before
/// the batch nor now.
fn combine(earlier: Option<Net>, change: &RowChange) -> Option<Net> {
    match (earlier, change) {
        (None, RowChange::Insert(row)) => Some(Net::Insert(row.clone())),
        (None | Some(Net::Insert(_)), RowChange::Delete(_)) => None,
        (Some(_), RowChange::Delete(_)) => Some(Net::Delete),
        (Some(Net::Delete), RowChange::Insert(row)) => Some(Net::Replace(row.clone())),
        // An insert of an existing key replaces its row.
        (Some(Net::Insert(_)), RowChange::Insert(row)) => Some(Net::Insert(row.clone())),
        (Some(_), RowChange::Insert(row)) => Some(Net::Replace(row.clone())),
        (Some(Net::Insert(row)), RowChange::Update { new, .. }) => {
            Some(Net::Insert(overlay(row, new)))
        }
        (Some(Net::Replace(row)), RowChange::Update { new, .. }) => {
            Some(Net::Replace(overlay(row, new)))
        }
        (Some(Net::Patch(values)), RowChange::Update { new, .. }) => {
            let merged = values
                .into_iter()
                .zip(new)
                .map(|(value, new)| new.clone().or(value))
                .collect();
            Some(whole_or_patch(merged))
        }
        (None | Some(Net::Delete), RowChange::Update { new, .. }) => {
            Some(whole_or_patch(new.clone()))
        }
    }
}

/// Overwrites the values of `row` that an update has set.
fn overlay(row: Row, new: &[Option<Value>]) -> Row {
    row.into_iter()
        .zip(new)
        .map(|(value, new)| new.clone().unwrap_or(value))
        .collect()
}

/// Returns the net change for an update, in which `None` marks a column that it does not set.
fn whole_or_patch(values: Vec<Option<Value>>) -> Net {
    if values.iter().all(Option::is_some) {
        Net::Replace(values.into_iter().flatten().collect())
    } else {
        Net::Patch(values)
    }
}

/// A hashable form of a key.
#[derive(PartialEq, Eq, Hash)]
pub enum Key {
    /// A single integer. This is the most common key, and needs no allocation.
    Integer(i64),
    /// An unambiguous encoding of any other key.
    Bytes(Vec<u8>),
}

impl Key {
    /// Encodes a key. Values of different storage classes are never equal.
    pub fn of(values: &[Value]) -> Key {
        if let [Value::Integer(number)] = values {
            return Key::Integer(*number);
        }
        let mut bytes = Vec::new();
        for value in values {
            // The type tag and the length prefix make the encoding unambiguous.
            match value {
                Value::Null => bytes.push(0),
                Value::Integer(number) => {
                    bytes.push(1);
                    bytes.extend(number.to_le_bytes());
                }
                Value::Real(number) => {
                    bytes.push(2);
                    bytes.extend(number.to_bits().to_le_bytes());
                }
                Value::Text(text) => {
                    bytes.push(3);
                    bytes.extend((text.len() as u64).to_le_bytes());
                    bytes.extend(text.iter());
                }
                Value::Blob(blob) => {
                    bytes.push(4);
                    bytes.extend((blob.len() as u64).to_le_bytes());
                    bytes.extend(blob.iter());
                }
            }
        }
        Key::Bytes(bytes)
    }
}

#[cfg(test)]
#[path = "netting_tests.rs"]
mod tests;
