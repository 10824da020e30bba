//! The rows that a side has edited, and their relations to the rows that an upgrade has produced.

use std::collections::{BTreeSet, HashMap, HashSet};

use maniac_base::Value;
use maniac_changeset::Target;
use maniac_sqlite_format::{Schema, TableKind};
use maniac_sqlite_host::ForeignKey;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_store::Snapshot;
use rusqlite::Connection;

use super::row::{Cell, Layout, Row, encoded};
use crate::error::Result;
use crate::planner::changes;
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::spool::Spool;

/// The most rows through which the references of an edited row are followed.
const MAX_ANCESTORS: usize = 16;

/// The net change of a row between two upgrades.
pub struct Edit {
    /// The new row, or the deleted one.
    pub row: Row,
    pub action: Action,
    /// The table and the key of each row that it refers to through other rows.
    ancestors: Vec<(String, Cell)>,
}

#[derive(PartialEq)]
pub enum Action {
    Insert,
    /// An update of this row.
    Update(Row),
    Delete,
}

impl Edit {
    fn old(&self) -> Option<&Row> {
        if let Action::Update(old) = &self.action { Some(old) } else { None }
    }

    /// Returns the updated columns, each with its old and its new value.
    pub fn updates(&self) -> impl Iterator<Item = (&str, &Cell, &Cell)> {
        let cells = self.row.layout.columns.iter().zip(&self.row.values);
        let cells =
            cells.filter_map(|(name, new)| Some((&name[..], self.old()?.get(name).unwrap_or(&Value::Null), new)));
        cells.filter(|(_, old, new)| old != new)
    }

    fn find_ancestors(&mut self, db: &Connection, schema: &Schema, keys: &[ForeignKey]) -> Result<()> {
        let mut pending: Vec<Row> = self.rows().cloned().collect();
        while let Some(row) = pending.pop() {
            for (parent, key) in row.layout.parents.iter().zip(row.values) {
                let layout =
                    parent.as_ref().and_then(|table| Layout::new(schema, Target { table, null_key: false }, keys));
                let Some(layout) = layout.filter(|layout| layout.key.len() == 1 && !key.is_null()) else { continue };
                let ancestor = (layout.table.clone(), key.clone());
                if self.ancestors.len() < MAX_ANCESTORS && !self.ancestors.contains(&ancestor) {
                    self.ancestors.push(ancestor);
                    pending.extend(layout.read(db, &[key])?);
                }
            }
        }
        Ok(())
    }

    /// Returns true if the edited row belongs to a row that the key of `row` names.
    pub fn belongs_to(&self, Row { layout, values }: &Row) -> bool {
        layout.key.iter().any(|n| {
            let owner = layout.parents[*n].as_ref().unwrap_or(&layout.table);
            self.ancestors.iter().any(|(table, key)| table.eq_ignore_ascii_case(owner) && *key == values[*n])
        })
    }

    pub fn rows(&self) -> impl Iterator<Item = &Row> {
        self.old().into_iter().chain([&self.row])
    }
}

/// How closely a row is tied to an edited one, from the weakest tie to the strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tie {
    /// The edited row refers to it, directly or not, or both have the same text.
    Loose,
    /// It has the key of the edited row.
    Key,
    /// It has the key and a text of the edited row.
    Copy,
}

/// Where a row comes from, which decides what its values may refer to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// The merge base has it.
    Base,
    /// An upgrade has derived it, and its key may be that of another table.
    Derived,
    /// An upgrade has derived it, and has given it a new key.
    Numbered,
}

#[derive(Default)]
pub struct Edits {
    pub all: Vec<Edit>,
    by_key: HashMap<Vec<u8>, Vec<usize>>,
    by_value: HashMap<u64, Vec<usize>>,
}

/// Returns the tables that have changes.
pub fn targets(changes: &Spool) -> BTreeSet<(String, bool)> {
    let targets = changes.sections().iter().map(|section| Target::of(&section.header()));
    targets.map(|target| (target.table.to_owned(), target.null_key)).collect()
}

fn hash(value: &Cell) -> u64 {
    maniac_base::checksum(&encoded([value]))
}

impl Edits {
    /// Adds the changes between two snapshots.
    pub fn add(&mut self, from: &Snapshot, to: &Snapshot) -> Result<()> {
        let (before, after, (rows, _)) = (to_snapshot(from)?, to_snapshot(to)?, changes(from, to)?);
        let (old_schema, schema, keys) = (schema_of(from)?, schema_of(to)?, ForeignKey::all(&after, "main")?);
        let rules = Rules::read(to)?;
        for (table, null_key) in targets(&rows).into_iter().filter(|(table, _)| !rules.is_local(table)) {
            let target = Target { table: &table, null_key };
            let Some(layout) = Layout::new(&schema, target, &keys) else { continue };
            let old_layout = Layout::new(&old_schema, target, &keys).filter(|old| old.has_key_of(&layout));
            let is_input = schema.table(&table).is_some_and(|table| table.kind == TableKind::Ordinary)
                && !table.starts_with("maniac_");
            layout.each_key(&rows, &mut |key| {
                let old = old_layout.as_ref().map(|old| old.read(&before, key)).transpose()?.flatten();
                let (row, action) = match (old, layout.read(&after, key)?) {
                    (old, Some(row)) => (row, old.map_or(Action::Insert, Action::Update)),
                    (Some(row), None) => (row, Action::Delete),
                    (None, None) => return Ok(()),
                };
                let mut edit = Edit { row, action, ancestors: Vec::new() };
                edit.find_ancestors(&after, &schema, &keys)?;
                self.push(edit, is_input);
                Ok(())
            })?;
        }
        Ok(())
    }

    /// `is_input` is true if an upgrade may derive other rows from the edited one.
    fn push(&mut self, edit: Edit, is_input: bool) {
        self.by_key.entry(encoded(&edit.row.key())).or_default().push(self.all.len());
        for row in edit.rows().filter(|_| is_input) {
            for (n, value) in row.values.iter().enumerate().filter(|(_, value)| !value.is_null()) {
                if value.bytes() > 0 || row.layout.key.contains(&n) || row.layout.is_reference(n) {
                    self.by_value.entry(hash(value)).or_default().push(self.all.len());
                }
            }
        }
        for (_, key) in &edit.ancestors {
            self.by_value.entry(hash(key)).or_default().push(self.all.len());
        }
        self.all.push(edit);
    }

    /// Returns true if an edited row has, or had, this text or key.
    pub fn has_value(&self, value: &Cell) -> bool {
        self.by_value.contains_key(&hash(value))
    }

    /// Returns true if an edit has replaced or deleted this text.
    pub fn has_removed(&self, value: &Cell) -> bool {
        let mut edits = self.by_value.get(&hash(value)).into_iter().flatten().map(|n| &self.all[*n]);
        value.bytes() > 0
            && edits.any(|edit| edit.action == Action::Delete || edit.updates().any(|(_, old, _)| old == value))
    }

    /// Returns the edits of the rows with this key in any table, oldest first.
    pub fn with_key(&self, key: &[Cell]) -> impl Iterator<Item = &Edit> + use<'_> {
        self.by_key.get(&encoded(key)).into_iter().flatten().map(|n| &self.all[*n])
    }

    /// Returns the edits that an upgrade may have read when it wrote `row`. `lasting` has the names
    /// of the tables that all releases have, in lower case.
    pub fn related(&self, row: &Row, source: Source, lasting: &HashSet<String>) -> Vec<(&Edit, Tie)> {
        let is_link = |n: &usize| source != Source::Base || row.layout.key.contains(n) || row.layout.is_reference(*n);
        let links = (0..row.values.len()).filter(is_link);
        let candidates: BTreeSet<_> =
            links.filter_map(|n| self.by_value.get(&hash(&row.values[n]))).flatten().collect();
        let tie = |edited: &Row| {
            let shares_text = source != Source::Base && texts(edited).any(|text| row.values.contains(text));
            match (mentions(row, source, edited, lasting), shares_text) {
                (true, true) => Some(Tie::Copy),
                (true, false) => Some(Tie::Key),
                (false, true) => Some(Tie::Loose),
                (false, false) => mentions(edited, Source::Base, row, lasting).then_some(Tie::Loose),
            }
        };
        let edits = candidates.into_iter().map(|n| &self.all[*n]);
        edits
            .filter_map(|edit| {
                Some((
                    edit,
                    edit.rows()
                        .filter_map(tie)
                        .max()
                        .or((edit.row.layout.table != row.layout.table && edit.belongs_to(row)).then_some(Tie::Loose))?,
                ))
            })
            .collect()
    }
}

/// Returns the texts and blobs of a row that are neither its key nor references.
fn texts(row: &Row) -> impl Iterator<Item = &Cell> {
    let own = (0..row.values.len()).filter(|n| !row.layout.key.contains(n) && !row.layout.is_reference(*n));
    own.map(|n| &row.values[n]).filter(|value| value.bytes() > 0)
}

/// Returns true if `row` holds the key of `other`, in columns that can refer to its table.
fn mentions(row: &Row, source: Source, other: &Row, lasting: &HashSet<String>) -> bool {
    let (layout, target) = (&row.layout, &other.layout);
    let is_lasting = |table: &str| lasting.contains(&table.to_ascii_lowercase());
    let may_be = |one: &str, other: &str| one.eq_ignore_ascii_case(other) || !is_lasting(one) && !is_lasting(other);
    let holds = |part: &usize| {
        let table = target.parents[*part].as_ref().unwrap_or(&target.table);
        let mut equal = (0..row.values.len()).filter(|n| row.values[*n] == other.values[*part]);
        equal.any(|n| match &layout.parents[n] {
            Some(parent) => may_be(parent, table),
            None if layout.key != [n] => source != Source::Base || layout.is_reference(n) || layout.key.contains(&n),
            None => source == Source::Derived || source == Source::Base && layout.table == *table,
        })
    };
    let references = || (1..other.values.len()).filter(|n| target.is_reference(*n)).collect();
    let identity: Vec<usize> = if target.is_keyless() { references() } else { target.key.clone() };
    !identity.is_empty() && identity.iter().all(holds)
}
