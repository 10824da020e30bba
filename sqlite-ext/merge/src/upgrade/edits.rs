//! Reads from a side's history which rows it has edited outside its upgrades.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use maniac_base::checksum;
use maniac_changeset::{Op, ROWID_COLUMN, Target};
use maniac_diff::TableMatch;
use maniac_sqlite_format::Schema;
use maniac_sqlite_host::encoded;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_store::Snapshot;

use super::row::{Cell, Layout, Row, RowId, Values};
use super::timeline::{Period, Phase, Timeline};
use crate::error::Result;
use crate::planner::descent;
use crate::planner::{Rename, changes, integer_key};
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
    pub(crate) fn key(&self, layout: &Layout) -> Option<Vec<Cell>> {
        let row = self.after.as_ref().or(self.before.as_ref())?;
        layout
            .key
            .iter()
            .map(|n| row.get(&layout.columns[*n]).cloned())
            .collect()
    }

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
pub(crate) struct Side {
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
pub(crate) fn targets(changes: &Spool) -> BTreeSet<(String, bool)> {
    let targets = changes
        .sections()
        .iter()
        .map(|section| Target::of(&section.header()));
    targets
        .map(|target| (target.table.to_owned(), target.null_key))
        .collect()
}

impl Side {
    pub(crate) fn read(
        Timeline(periods): &Timeline,
        head: &Snapshot,
        renames: &[Rename],
    ) -> Result<Side> {
        let snapshot = periods.last().map_or(head, |last| &last.to).clone();
        let head = head.clone();
        let is_mixed = periods.iter().any(|period| period.phase == Phase::Mixed);
        let (edits, changed, referenced, written, created, shifted, computed) = Default::default();
        let mut side = Side {
            snapshot,
            head,
            edits,
            changed,
            referenced,
            is_mixed,
            written,
            inserted: HashMap::new(),
            created,
            shifted,
            computed,
        };
        for Period { phase, from, to } in periods {
            let schema = schema_of(to)?;
            let (mut rows, _) = changes(from, to)?;
            let pairs = descent((from, &schema_of(from)?), (to, &schema), renames, &mut rows)?;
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

    fn follow_renames(&mut self, pairs: &[TableMatch], schema: &Schema) {
        let mut earlier = std::mem::take(&mut self.edits);
        for (pair, null_key) in pairs.iter().flat_map(|pair| [(pair, false), (pair, true)]) {
            if let (Some(old), Some(new)) = (&pair.old, &pair.new)
                && let Some(edits) = earlier.remove(&(old.name.clone(), null_key))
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
                    .insert((new.name.clone(), null_key), edits.collect());
            }
        }
    }

    fn add_upgrade(&mut self, pairs: &[TableMatch], schema: &Schema, rows: &Spool) -> Result<()> {
        self.written
            .extend(targets(rows).into_iter().map(|(table, _)| table));
        // Each new column has its field, the checksum of its first value, and whether others differ.
        let mut added = HashMap::<&str, Vec<(&str, usize, Option<u64>, Option<bool>)>>::new();
        for (pair, table) in pairs
            .iter()
            .filter_map(|pair| Some((pair, pair.new.as_ref()?)))
        {
            self.created
                .extend(pair.old.is_none().then(|| table.name.clone()));
            let fields = table
                .changeset_columns()
                .zip(usize::from(table.key.is_empty())..);
            let new = fields
                .filter(|((n, _), _)| pair.columns[*n].is_none() && table.key_position(*n) == 0);
            added.insert(
                &table.name,
                new.map(|((_, column), field)| (&*column.name, field, None, None))
                    .collect(),
            );
        }
        rows.for_each(&mut |header, change| {
            if change.op == Op::Delete
                && schema
                    .table(header.name)
                    .is_some_and(|table| table.key.is_empty())
            {
                self.shifted.insert(header.name.to_owned());
            }
            for (_, field, first, varies) in added.get_mut(header.name).into_iter().flatten() {
                if let Some(value) = change
                    .new
                    .and_then(|new| new.fields().nth(*field))
                    .filter(|new| new.is_defined())
                {
                    let sum = checksum(value.bytes());
                    *varies = first.map(|first| first != sum).max(*varies);
                    first.get_or_insert(sum);
                }
            }
        })?;
        for (table, columns) in added {
            let filled = columns
                .into_iter()
                .filter(|(.., first, varies)| varies.unwrap_or(first.is_some()));
            self.computed
                .extend(filled.map(|(column, ..)| (table.to_owned(), column.to_owned())));
        }
        Ok(())
    }

    fn add_edits(&mut self, [from, to]: [&Snapshot; 2], rows: &Spool) -> Result<()> {
        let old_db = to_snapshot(from)?;
        let new_db = to_snapshot(to)?;
        let rules = Rules::read(to)?;
        let keys = rules.foreign_keys(&new_db, &*schema_of(to)?)?;
        for (table, null_key) in targets(rows)
            .into_iter()
            .filter(|(table, _)| !rules.is_local(table))
        {
            let target = Target {
                table: &table,
                null_key,
            };
            let Some(layout) = Layout::new(&*schema_of(to)?, target, &keys) else {
                continue;
            };
            let old_layout = Layout::new(&*schema_of(from)?, target, &keys)
                .filter(|old| old.has_key_of(&layout));
            let edits = self.edits.entry((table, null_key)).or_default();
            layout.each_key(rows, &mut |key| {
                let old = old_layout
                    .as_ref()
                    .map_or(Ok(None), |old| old.read(&old_db, key))?;
                let new = layout.read(&new_db, key)?;
                let parents = BTreeMap::from_iter(old.iter().chain(&new).flat_map(Row::parents));
                self.changed.extend(
                    old.as_ref()
                        .map(|_| (layout.table.to_ascii_lowercase(), encoded(key))),
                );
                let old = old.map(Row::named);
                let first = || Edit {
                    before: old.clone(),
                    after: old.clone(),
                    columns: BTreeSet::new(),
                    parents: Vec::new(),
                };
                let edit = edits.entry(encoded(key)).or_insert_with(first);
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
            edits.retain(|_, edit| edit.before.is_some() || edit.after.is_some());
        }
        Ok(())
    }
}
