//! Maps integer ids, and looks rows up by them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use maniac_base::checksum;
use maniac_changeset::Op;
use maniac_history::settings::Settings;
use maniac_sqlite_format::{Database, Schema, Table, TableKind, full_payload};
use maniac_store::Snapshot;

use crate::error::Result;
use crate::planner::{Renumbered, integer_key};
use crate::schema_cache::schema_of;
use crate::spool::Spool;

/// The current id of each followed row, or `None` if it is gone.
pub(crate) type Ids = Vec<Option<i64>>;

/// New ids by old ones, for each table. All rows move at once, so two can exchange their ids.
#[derive(Clone, Default)]
pub(crate) struct NewIds(BTreeMap<String, BTreeMap<i64, i64>>);

impl NewIds {
    /// Notes a move, unless the row keeps its id.
    pub(crate) fn insert(&mut self, table: &str, old: i64, new: i64) {
        if old != new {
            self.0.entry(table.to_owned()).or_default().insert(old, new);
        }
    }

    /// Returns the new ids of a table's rows by their old ones.
    pub(crate) fn of(&self, table: &str) -> &BTreeMap<i64, i64> {
        static NONE: BTreeMap<i64, i64> = BTreeMap::new();
        self.0.get(table).unwrap_or(&NONE)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn tables(&self) -> impl Iterator<Item = (&String, &BTreeMap<i64, i64>)> {
        self.0.iter()
    }

    pub(crate) fn rows(&self) -> impl Iterator<Item = Renumbered> {
        self.tables().flat_map(|(table, ids)| {
            ids.iter().map(|(&old, &new)| Renumbered {
                table: table.clone(),
                old,
                new,
            })
        })
    }

    /// Adds the rows that the planner has renumbered. Those have not moved before: a moved row is
    /// in the merge base, or has an unused id.
    pub(crate) fn with(mut self, rows: &[Renumbered]) -> NewIds {
        for row in rows {
            self.insert(&row.table, row.old, row.new);
        }
        self
    }

    /// Returns the effect of these moves, followed by `later` ones.
    pub(crate) fn then(&self, later: &NewIds) -> NewIds {
        let mut combined = NewIds::default();
        for row in self.rows() {
            let last = later.of(&row.table).get(&row.new).unwrap_or(&row.new);
            combined.insert(&row.table, row.old, *last);
        }
        for (table, ids) in later.tables() {
            // A row that moves twice has been handled above, under its first id.
            let moved_before = BTreeSet::from_iter(self.of(table).values());
            for (old, new) in ids.iter().filter(|(old, _)| !moved_before.contains(old)) {
                combined.insert(table, *old, *new);
            }
        }
        combined
    }

    /// Adds unused ids for the rows of a snapshot that are in the way of the moving ones.
    pub(crate) fn with_displaced(mut self, snapshot: &Snapshot) -> Result<NewIds> {
        for (table, ids) in &mut self.0 {
            let Some(rows) = RowsById::open(snapshot, table)? else {
                continue;
            };
            // A target id is in the way if it has a row that does not move itself.
            let mut taken = Vec::from_iter(
                ids.values()
                    .filter(|id| !ids.contains_key(id))
                    .map(|id| Some(*id)),
            );
            rows.retain_present(&mut taken)?;
            let last = ids.values().copied().fold(rows.last_id()?, i64::max);
            ids.extend(taken.into_iter().flatten().zip((last..=i64::MAX).skip(1)));
        }
        Ok(self)
    }
}

/// Returns the ordinary tables with an INTEGER PRIMARY KEY.
pub(crate) fn tables_with_ids(schema: &Schema) -> impl Iterator<Item = &Arc<Table>> {
    schema
        .tables
        .iter()
        .filter(|table| table.kind == TableKind::Ordinary && table.rowid_alias.is_some())
}

/// Returns the ids of a table's rows that have a change of this kind.
pub(crate) fn changed_ids(changes: &Spool, table: &str, op: Op) -> Result<Vec<i64>> {
    let mut ids = Vec::new();
    // Do not read the changeset unless it has the table.
    if changes
        .sections()
        .iter()
        .any(|section| section.header().name == table)
    {
        changes.for_each(&mut |header, change| {
            if change.op == op && header.name == table {
                ids.extend(integer_key(&header, &change));
            }
        })?;
    }
    Ok(ids)
}

/// The rows of a table in a snapshot.
pub(crate) struct RowsById {
    pub snapshot: Snapshot,
    pub table: Arc<Table>,
}

impl RowsById {
    /// Returns `None` unless the snapshot has the table, with an INTEGER PRIMARY KEY.
    pub(crate) fn open(snapshot: &Snapshot, name: &str) -> Result<Option<RowsById>> {
        let schema = schema_of(snapshot)?;
        let table = tables_with_ids(&schema)
            .find(|table| table.name.is_spelled(name))
            .cloned();
        Ok(table.map(|table| RowsById {
            snapshot: snapshot.clone(),
            table,
        }))
    }

    pub(crate) fn has(&self, id: i64) -> Result<bool> {
        let Some(database) = Database::open(&self.snapshot)? else {
            return Ok(false);
        };
        Ok(database.seek(self.table.root, id)?.is_some())
    }

    /// Returns the stored record of a row, which does not include its id.
    pub(crate) fn record(&self, id: i64) -> Result<Option<Vec<u8>>> {
        let Some(database) = Database::open(&self.snapshot)? else {
            return Ok(None);
        };
        let Some((page, index)) = database.seek(self.table.root, id)? else {
            return Ok(None);
        };
        Ok(Some(full_payload(&database, &page.cell(index)?)?.to_vec()))
    }

    /// Returns the checksum of a row's record.
    pub(crate) fn checksum(&self, id: i64) -> Result<Option<u64>> {
        Ok(self.record(id)?.map(|record| checksum(&record)))
    }

    /// Clears the ids that have no row.
    pub(crate) fn retain_present(&self, ids: &mut [Option<i64>]) -> Result<()> {
        for slot in ids {
            if let Some(id) = *slot
                && !self.has(id)?
            {
                *slot = None;
            }
        }
        Ok(())
    }

    /// Returns the counter of AUTOINCREMENT.
    /// Returns `None` if the table has none.
    pub(crate) fn counter(&self) -> Result<Option<i64>> {
        Ok(Settings::read(&self.snapshot)?
            .sequences
            .get(self.table.name.as_str())
            .copied())
    }

    /// Returns the largest id that is known to have been used.
    pub(crate) fn last_id(&self) -> Result<i64> {
        let last_rowid = match Database::open(&self.snapshot)? {
            Some(database) => database.last_rowid(self.table.root)?,
            None => None,
        };
        Ok(last_rowid.max(self.counter()?).unwrap_or(0))
    }
}
