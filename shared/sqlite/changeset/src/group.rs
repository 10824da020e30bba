//! Combines changesets into their net changes, one per row, like `sqlite3changegroup`.
//!
//! | first | second | together |
//! |---|---|---|
//! | INSERT | UPDATE | INSERT |
//! | INSERT | DELETE | nothing |
//! | UPDATE | UPDATE | UPDATE, or nothing if the row is as it was |
//! | UPDATE | DELETE | DELETE |
//! | DELETE | INSERT | UPDATE, or nothing if the row is as it was |
//! | any other | | invalid; the second is dropped, as SQLite does |

use std::collections::HashMap;

use maniac_sql::Name;

use crate::record::{Field, Record};
use crate::{Change, ChangesetError, Item, Op, Reader, TableHeader, Writer};

/// The net change of one row.
struct Entry {
    op: Op,
    indirect: bool,
    /// The encoded records. `old` is empty for an insert, and `new` for a delete.
    old: Vec<u8>,
    new: Vec<u8>,
}

struct TableGroup {
    name: Name,
    /// One byte per column: its 1-based position in the primary key, or 0.
    key: Vec<u8>,
    /// One entry per row, in order of first appearance; `None` if the row's changes cancelled out.
    entries: Vec<Option<Entry>>,
    /// The index in `entries` of each encoded key.
    by_key: HashMap<Vec<u8>, usize>,
}

/// Accumulates the net changes of a sequence of changesets.
#[derive(Default)]
pub struct Group {
    tables: Vec<TableGroup>,
}

impl Group {
    /// Creates an empty group.
    pub fn new() -> Group {
        Group::default()
    }

    /// Adds a changeset that follows all changesets added so far.
    ///
    /// # Errors
    /// Fails if the changeset is malformed or a table's shape has changed. Part of the changeset
    /// may have been added, so the group must be discarded.
    pub fn add(&mut self, changeset: &[u8]) -> Result<(), ChangesetError> {
        let mut table = None;
        for item in Reader::new(changeset) {
            match item? {
                Item::Table(header) => table = Some((self.table(&header)?, header)),
                Item::Change(change) => {
                    // The reader yields a header before any change, so `table` is always set here.
                    if let Some((table, header)) = &table {
                        self.tables[*table].add(header, &change);
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the index of a table's group, which is added if the table is new.
    fn table(&mut self, header: &TableHeader<'_>) -> Result<usize, ChangesetError> {
        let existing = self
            .tables
            .iter()
            .position(|table| table.name == header.name);
        if let Some(index) = existing {
            if self.tables[index].key != header.key {
                return Err(ChangesetError::ShapeChanged {
                    table: header.name.to_string(),
                });
            }
            return Ok(index);
        }
        self.tables.push(TableGroup {
            name: header.name.into(),
            key: header.key.to_vec(),
            entries: Vec::new(),
            by_key: HashMap::new(),
        });
        Ok(self.tables.len() - 1)
    }

    /// Returns the combined changeset. Within a table, deletes come first, then updates, then
    /// inserts, so that a row can take a unique value that another row has released.
    pub fn finish(self) -> Vec<u8> {
        let mut writer = Writer::new();
        for table in &self.tables {
            if table.entries.iter().all(Option::is_none) {
                continue;
            }
            writer.table(&TableHeader {
                name: &table.name,
                key: &table.key,
            });
            for op in [Op::Delete, Op::Update, Op::Insert] {
                let entries = table.entries.iter().flatten();
                for entry in entries.filter(|entry| entry.op == op) {
                    writer.raw(entry.op, entry.indirect, &[&entry.old, &entry.new]);
                }
            }
        }
        writer.take()
    }
}

impl TableGroup {
    /// Combines a change with the earlier changes of the same row.
    fn add(&mut self, header: &TableHeader<'_>, change: &Change<'_>) {
        let bytes = |record: Option<Record<'_>>| {
            record.map_or_else(Vec::new, |record| record.bytes().to_vec())
        };
        let next = Entry {
            op: change.op,
            indirect: change.indirect,
            old: bytes(change.old),
            new: bytes(change.new),
        };
        let key = change.key(header);
        match self.by_key.get(&key) {
            None => {
                self.by_key.insert(key, self.entries.len());
                self.entries.push(Some(next));
            }
            Some(&index) => {
                self.entries[index] = match self.entries[index].take() {
                    // The row's earlier changes have cancelled out, so this one starts again.
                    None => Some(next),
                    Some(previous) => previous.followed_by(next, header),
                }
            }
        }
    }
}

impl Entry {
    /// Combines two changes of a row, by the table in the module's documentation.
    /// Returns `None` if they cancel out.
    fn followed_by(self, next: Entry, header: &TableHeader<'_>) -> Option<Entry> {
        // The result is direct if either change was.
        let indirect = self.indirect && next.indirect;
        let columns = header.columns();
        match (self.op, next.op) {
            (Op::Insert, Op::Update) => {
                let new = overlay(columns, &self.new, &next.new);
                Some(Entry {
                    op: Op::Insert,
                    indirect,
                    old: Vec::new(),
                    new,
                })
            }
            (Op::Insert, Op::Delete) => None,
            (Op::Update, Op::Delete) => {
                // The deleted row needs the values that it had before the first update.
                let old = overlay(columns, &next.old, &self.old);
                Some(Entry {
                    op: Op::Delete,
                    indirect,
                    old,
                    new: Vec::new(),
                })
            }
            (Op::Update, Op::Update) => {
                // Keep the oldest old value and the newest new value of each column.
                let old = overlay(columns, &next.old, &self.old);
                let new = overlay(columns, &self.new, &next.new);
                update(header, indirect, &old, &new)
            }
            (Op::Delete, Op::Insert) => update(header, indirect, &self.old, &next.new),
            _ => Some(self),
        }
    }
}

/// Iterates over the fields of an encoded record, which the reader has already validated.
fn fields(columns: usize, bytes: &[u8]) -> impl Iterator<Item = Field<'_>> {
    Record::parse(bytes, columns)
        .unwrap_or(Record::EMPTY)
        .fields()
}

/// Returns the record `below`, with each field replaced that is defined in `above`.
fn overlay(columns: usize, below: &[u8], above: &[u8]) -> Vec<u8> {
    let pairs = fields(columns, below).zip(fields(columns, above));
    let kept = pairs.map(|(below, above)| if above.is_defined() { above } else { below });
    kept.flat_map(|field| field.bytes()).copied().collect()
}

/// Returns the update between two records, or `None` if they differ in no column outside the key.
fn update(header: &TableHeader<'_>, indirect: bool, old: &[u8], new: &[u8]) -> Option<Entry> {
    let mut entry = Entry {
        op: Op::Update,
        indirect,
        old: Vec::new(),
        new: Vec::new(),
    };
    let mut changed = false;
    let pairs = fields(header.columns(), old).zip(fields(header.columns(), new));
    for (i, (old, new)) in pairs.enumerate() {
        let differs = old != new;
        let is_key = header.is_key(i);
        changed |= differs && !is_key;
        // The old record has the key and the changed columns, and the new one only the changed
        // columns.
        let old = if differs || is_key {
            old
        } else {
            Field::UNDEFINED
        };
        let new = if differs && !is_key {
            new
        } else {
            Field::UNDEFINED
        };
        entry.old.extend_from_slice(old.bytes());
        entry.new.extend_from_slice(new.bytes());
    }
    changed.then_some(entry)
}
