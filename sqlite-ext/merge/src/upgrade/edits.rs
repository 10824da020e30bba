//! Reads from a side's history which rows it has edited outside its upgrades.
//!
//! The side's [`Timeline`] says which commits those are.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use maniac_base::checksum;
use maniac_changeset::{Op, ROWID_COLUMN, Target};
use maniac_diff::TableMatch;
use maniac_sql::Name;
use maniac_sqlite_format::Schema;
use maniac_sqlite_host::encoded;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_store::Snapshot;

use super::row::{Cell, Layout, Row, RowId, Values};
use super::timeline::{Period, Phase, Timeline};
use crate::error::Result;
use crate::planner::{Rename, SchemaAt, changes, descent, integer_key};
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::spool::Spool;

/// The net change of a row before the last upgrade, under the names of the new schema version.
pub(crate) struct Edit {
    /// The row before the first edit, without the values that an upgrade between two edits changed.
    pub before: Option<Values>,
    /// The row after the last edit.
    pub after: Option<Values>,
    /// The edited columns.
    pub columns: BTreeSet<String>,
    /// The rows that it has referred to, because the upgrade may drop their foreign keys.
    pub parents: Vec<RowId>,
}

impl Edit {
    /// Returns the row's key, or `None` if the edit lacks one of the key's columns.
    pub(crate) fn key(&self, layout: &Layout) -> Option<Vec<Cell>> {
        let row = self.after.as_ref().or(self.before.as_ref())?;
        layout
            .key
            .iter()
            .map(|n| row.get(&layout.columns[*n]).cloned())
            .collect()
    }

    /// Gives the columns their new names, and removes those that have none.
    fn renamed(self, names: &HashMap<&str, &str>) -> Edit {
        let name = |old: String| names.get(&*old).map(ToString::to_string);
        let row = |row: Values| {
            row.into_iter()
                .filter_map(|(old, value)| Some((name(old)?, value)))
                .collect()
        };
        Edit {
            before: self.before.map(row),
            after: self.after.map(row),
            columns: self.columns.into_iter().filter_map(name).collect(),
            ..self
        }
    }
}

/// The edits of a table, by their encoded keys.
pub(crate) type Edits = BTreeMap<Vec<u8>, Edit>;

/// One side's way from the merge base to the new schema version.
pub(crate) struct UpgradedSide {
    /// The state at the end of the last upgrade.
    pub snapshot: Snapshot,
    pub head: Snapshot,
    /// The edits by table. The flag is true for the rows with NULL in their key.
    pub edits: HashMap<(String, bool), Edits>,
    /// The updated and the deleted rows, under the names that their tables had then.
    pub changed: HashSet<RowId>,
    /// The rows that edited rows refer to, with their keys.
    pub referenced: BTreeMap<RowId, Cell>,
    /// True if some of the edits may be steps of an upgrade.
    pub is_mixed: bool,
    /// The tables in which an upgrade has changed rows.
    pub written: HashSet<String>,
    /// The ids of the rows that were inserted by edits which may be steps of an upgrade, by table.
    pub inserted: HashMap<String, Vec<i64>>,
    /// The tables that an upgrade has created.
    pub created: HashSet<String>,
    /// The tables without a key in which an upgrade may have changed rowids.
    pub shifted: HashSet<String>,
    /// The new columns that an upgrade has filled, unless it wrote one constant to several rows.
    pub computed: HashSet<(String, String)>,
}

/// Returns the tables that have changes.
/// The flag is true for their rows with NULL in the key, which are identified by rowid.
pub(crate) fn targets(changes: &Spool) -> BTreeSet<(String, bool)> {
    let targets = changes
        .sections()
        .iter()
        .map(|section| Target::of(&section.header()));
    targets
        .map(|target| (target.table.to_owned(), target.null_key))
        .collect()
}

/// The values that an upgrade writes to a column that it adds.
struct AddedColumn<'c> {
    name: &'c str,
    /// The index in a changeset's records.
    field: usize,
    /// The checksum of the first value.
    first: Option<u64>,
    is_written_again: bool,
    has_different_values: bool,
}

impl<'c> AddedColumn<'c> {
    fn new(name: &'c str, field: usize) -> AddedColumn<'c> {
        AddedColumn {
            name,
            field,
            first: None,
            is_written_again: false,
            has_different_values: false,
        }
    }

    fn add_value(&mut self, bytes: &[u8]) {
        let sum = checksum(bytes);
        match self.first {
            None => self.first = Some(sum),
            Some(first) => {
                self.is_written_again = true;
                self.has_different_values |= first != sum;
            }
        }
    }

    /// Returns true if the column was filled, other than with one constant in several rows.
    fn is_computed(&self) -> bool {
        if self.is_written_again {
            self.has_different_values
        } else {
            self.first.is_some()
        }
    }
}

impl UpgradedSide {
    /// Collects the edits and the effects of upgrades from the periods that lead to `head`.
    pub(crate) fn read(
        Timeline(periods): &Timeline,
        head: &Snapshot,
        renames: &[Rename],
    ) -> Result<UpgradedSide> {
        let snapshot = periods.last().map_or(head, |last| &last.to).clone();
        let mut side = UpgradedSide {
            snapshot,
            head: head.clone(),
            edits: HashMap::new(),
            changed: HashSet::new(),
            referenced: BTreeMap::new(),
            is_mixed: periods.iter().any(|period| period.phase == Phase::Mixed),
            written: HashSet::new(),
            inserted: HashMap::new(),
            created: HashSet::new(),
            shifted: HashSet::new(),
            computed: HashSet::new(),
        };
        for Period { phase, from, to } in periods {
            let schema = schema_of(to)?;
            let (mut rows, _) = changes(from, to)?;
            let old_schema = schema_of(from)?;
            let before = SchemaAt::new(from, &old_schema);
            // Pair the tables and columns before and after the period, with their proved renames.
            let pairs = descent(before, SchemaAt::new(to, &schema), renames, &mut rows)?;
            side.follow_renames(&pairs, &schema);
            match phase {
                Phase::Upgrade => side.add_upgrade(&pairs, &schema, &rows)?,
                Phase::Edits | Phase::Mixed => side.add_edits([from, to], &rows)?,
            }
            if *phase == Phase::Mixed {
                rows.for_each(&mut |header, change| {
                    if change.op == Op::Insert {
                        let ids = side.inserted.entry(header.name.to_owned()).or_default();
                        ids.extend(integer_key(&header, &change));
                    }
                })?;
            }
        }
        Ok(side)
    }

    /// Gives the edits so far the names and keys of the next schema.
    fn follow_renames(&mut self, pairs: &[TableMatch], schema: &Schema) {
        let mut earlier = std::mem::take(&mut self.edits);
        for (pair, null_key) in pairs.iter().flat_map(|pair| [(pair, false), (pair, true)]) {
            // The edits of a dropped table are forgotten. Only the key of the layout is needed, so
            // it gets no foreign keys.
            if let (Some(old), Some(new)) = (&pair.old, &pair.new)
                && let Some(edits) = earlier.remove(&(old.name.to_string(), null_key))
                && let Some(layout) = Layout::new(
                    schema,
                    Target {
                        table: &new.name,
                        null_key,
                    },
                    &[],
                )
            {
                let columns = pair.columns.iter().zip(&new.columns);
                let names = columns
                    .filter_map(|(from, to)| Some((&*old.columns[(*from)?].name, &*to.name)));
                let names = names.chain([(ROWID_COLUMN, ROWID_COLUMN)]).collect();
                let edits = edits.into_values().map(|edit| edit.renamed(&names));
                let edits = edits.filter_map(|edit| Some((encoded(&edit.key(&layout)?), edit)));
                self.edits
                    .insert((new.name.to_string(), null_key), edits.collect());
            }
        }
    }

    /// Notes the tables and columns that an upgrade has created and written.
    fn add_upgrade(&mut self, pairs: &[TableMatch], schema: &Schema, rows: &Spool) -> Result<()> {
        self.written
            .extend(targets(rows).into_iter().map(|(table, _)| table));

        let mut added = HashMap::<&str, Vec<AddedColumn<'_>>>::new();
        for pair in pairs {
            let Some(table) = &pair.new else {
                continue;
            };
            if pair.old.is_none() {
                self.created.insert(table.name.to_string());
            }
            // The record of a table without a key begins with the rowid.
            let first_field = usize::from(table.key.is_empty());
            let mut columns = Vec::new();
            for ((n, column), field) in table.changeset_columns().zip(first_field..) {
                // A column without an old counterpart is new.
                if pair.columns[n].is_none() && table.key_position(n) == 0 {
                    columns.push(AddedColumn::new(&column.name, field));
                }
            }
            added.insert(&table.name, columns);
        }

        rows.for_each(&mut |header, change| {
            // A deletion from a table without a key may be a rebuild that has closed gaps in its
            // rowids.
            if change.op == Op::Delete
                && schema
                    .table(header.name)
                    .is_some_and(|table| table.key.is_empty())
            {
                self.shifted.insert(header.name.to_owned());
            }
            let (Some(columns), Some(new)) = (added.get_mut(header.name), change.new) else {
                return;
            };
            for column in columns {
                if let Some(value) = new.fields().nth(column.field)
                    && value.is_defined()
                {
                    column.add_value(value.bytes());
                }
            }
        })?;

        for (table, columns) in added {
            for column in columns {
                if column.is_computed() {
                    self.computed
                        .insert((table.to_owned(), column.name.to_owned()));
                }
            }
        }
        Ok(())
    }

    /// Adds the changes of a period to the net edits of their rows.
    fn add_edits(&mut self, [from, to]: [&Snapshot; 2], rows: &Spool) -> Result<()> {
        let old_db = to_snapshot(from)?;
        let new_db = to_snapshot(to)?;
        let rules = Rules::read(to)?;
        let keys = rules.foreign_keys(&new_db, &*schema_of(to)?)?;
        for (table, null_key) in targets(rows) {
            if rules.is_local(&table) {
                continue;
            }
            let target = Target {
                table: &table,
                null_key,
            };
            let Some(layout) = Layout::new(&*schema_of(to)?, target, &keys) else {
                continue;
            };
            // If the key has changed, the old rows cannot be found by the new keys.
            let old_layout = Layout::new(&*schema_of(from)?, target, &keys)
                .filter(|old| old.has_key_of(&layout));
            let edits = self.edits.entry((table, null_key)).or_default();
            layout.each_key(rows, &mut |key| {
                let old = match &old_layout {
                    Some(old_layout) => old_layout.read(&old_db, key)?,
                    None => None,
                };
                let new = layout.read(&new_db, key)?;
                let parents = BTreeMap::from_iter(old.iter().chain(&new).flat_map(Row::parents));
                if old.is_some() {
                    self.changed
                        .insert((Name::from(&layout.table), encoded(key)));
                }

                let old = old.map(Row::named);
                let first = || Edit {
                    before: old.clone(),
                    after: old.clone(),
                    columns: BTreeSet::new(),
                    parents: Vec::new(),
                };
                let edit = edits.entry(encoded(key)).or_insert_with(first);
                // Forget the old values that an upgrade has changed since the last edit.
                if let (Some(before), Some(last), Some(old)) = (&mut edit.before, &edit.after, &old)
                {
                    before.retain(|name, _| last.get(name) == old.get(name));
                }
                edit.after = new.map(Row::named);
                edit.parents.extend(parents.keys().cloned());
                self.referenced.extend(parents);
                let changed =
                    edit.after.iter().flatten().filter(|(name, new)| {
                        old.as_ref().and_then(|old| old.get(*name)) != Some(new)
                    });
                edit.columns.extend(changed.map(|(name, _)| name.clone()));
                Ok(())
            })?;
            // A row that was inserted and deleted again has no net edit.
            edits.retain(|_, edit| edit.before.is_some() || edit.after.is_some());
        }
        Ok(())
    }
}
