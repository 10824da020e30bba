//! Finds the rowids of keys in a lake's table, usually without reading any key
//! (docs/design/lake-rows.md).
//!
//! The index of a table has an entry for every row that is live in the transaction's snapshot, and
//! may have entries of deleted rows. That holds because the mirror only deletes and inserts rows,
//! and each lookup first reads those that are new. Another client may renumber rows without
//! changing any, so an index is kept only while the lake's snapshots prove that no other client has
//! touched its table.
//!
//! If a key is known to exist, and only one entry has its hash, that entry is therefore the key's.
//! In every other case, the keys of the candidates are read and compared.
//!
//! A history table has a second index, of whole rows, which confirms what a row holds without
//! reading it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use maniac_duckdb_host::{Row, Session};
use maniac_model::error::{Error, Result};
use maniac_model::schema::MirrorTable;
use maniac_model::source::{Identity, Value};
use maniac_model::sql::{Joined, Name, Sql, ident, literal, sql};

use super::keys::{ROW_FILTER, encode_keys, encoded, encoded_key};
use super::lake_index::{KeyHash, LakeIndex, RowidSet};
use super::lake_scan::{LakeScan, Purpose, ScannedRows};
use super::native_scan::{MAX_COMMITTED_ROWID, WantedKeys, wide_hash};
use super::partitions::{Partitions, SNAPSHOT_COLUMN};

use crate::lake_snapshots::{ForeignChanges, current_snapshot, foreign_changes};
use crate::{KeyFilter, Target};

/// The column that numbers the rows which a caller expects a history table to have.
pub(crate) const EXPECTED_NUMBER: &str = "_maniac_number";

/// The indexes of one connection's tables in a lake, by mirror table name.
pub(crate) struct LakeLocator {
    /// The mirrored branch, which the labels of the mirror's own snapshots name.
    branch: Identity,
    tables: RefCell<HashMap<Name, IndexedTable>>,
    /// The snapshot up to which no other client has touched any of `tables`.
    validated_until: Cell<i64>,
}

/// Says what the caller knows about the rows with the keys that it looks up.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Keys {
    /// Each key has a row, which an earlier transaction has written.
    Exist,
    /// A key may have no row, but this transaction has written none of them.
    MayBeAbsent,
    /// A key may have no row, or one that this transaction has written.
    MayBeNew,
}

/// A table at a snapshot of the lake.
#[derive(Clone, Copy, Default, PartialEq)]
struct TableSnapshot {
    /// `None` if the current transaction has created or renamed the table.
    table_id: Option<i64>,
    snapshot: i64,
}

/// The part of a history table that its indexes cover.
#[derive(Clone, PartialEq)]
pub(crate) struct HistoryScope {
    /// The condition on alias `t` for the rows that a later batch may change.
    pub may_change: Sql,
    /// The names and types of all columns that do not record versions or times.
    pub values: Vec<(Name, Sql)>,
}

impl HistoryScope {
    /// Returns an expression that encodes all values of a row. `name_of` gives a column's name in
    /// the statement.
    fn encoded_values(&self, name_of: fn(&Name) -> Sql) -> Sql {
        let names = self.values.iter().map(|(name, _)| name_of(name));
        encoded(names.map(|name| sql!("t.{name}")))
    }
}

/// The rows of a history table that may have one of the wanted keys. Some may no longer exist.
pub(crate) struct HistoryCandidates {
    /// The rows whose values are known, each with the number of the expected row that has them.
    pub confirmed: BTreeMap<i64, i64>,
    /// The rowids of the others.
    pub unconfirmed: Vec<i64>,
}

#[derive(Default)]
struct IndexedTable {
    index: LakeIndex,
    /// Is set if the table is a history table.
    scope: Option<HistoryScope>,
    /// For a history table, has the same rowids as `index`, under the hashes of all their values.
    by_values: LakeIndex,
    /// True if the table may have committed rows that have kept their temporary rowids. They are in
    /// no index.
    has_temporary_rowids: bool,
    /// The state up to which the index has all rows.
    indexed: TableSnapshot,
    /// The number of entries when the index last had none of deleted rows.
    swept_len: usize,
    /// The rows that the current transaction has deleted. A rollback would bring them back.
    deleted: Vec<i64>,
    /// The table's files at the last lookup.
    partitions: Partitions,
}

impl LakeLocator {
    pub(crate) fn new(branch: Identity) -> LakeLocator {
        LakeLocator {
            branch,
            tables: RefCell::default(),
            validated_until: Cell::default(),
        }
    }

    pub(crate) fn forget(&self, table: &Name) {
        self.tables.borrow_mut().remove(table);
    }

    pub(crate) fn clear(&self) {
        self.tables.borrow_mut().clear();
    }

    /// Removes the entries of the rows that a committed transaction has deleted.
    pub(crate) fn commit(&self) {
        for table in self.tables.borrow_mut().values_mut() {
            let mut deleted = RowidSet::default();
            for rowid in std::mem::take(&mut table.deleted) {
                deleted.insert(rowid);
            }
            table.index.remove(&deleted);
            table.by_values.remove(&deleted);
        }
    }

    /// Keeps the entries of the rows that a transaction had deleted before it was rolled back.
    pub(crate) fn roll_back(&self) {
        for table in self.tables.borrow_mut().values_mut() {
            table.deleted = Vec::new();
        }
    }

    /// Discards each index that is not proved to describe the session's current snapshot.
    pub(crate) fn validate(&self, session: &Session, target: &Target) -> Result<()> {
        if self.tables.borrow().is_empty() {
            return Ok(());
        }
        let snapshot = current_snapshot(session, target)?;
        self.validate_at(session, target, snapshot)
    }

    fn validate_at(&self, session: &Session, target: &Target, snapshot: i64) -> Result<()> {
        let mut tables = self.tables.borrow_mut();
        let validated_until = self.validated_until.get();
        if !tables.is_empty() && snapshot != validated_until {
            match foreign_changes(session, target, &self.branch, validated_until, snapshot)? {
                ForeignChanges::Unknown => tables.clear(),
                ForeignChanges::Objects(touched) => tables.retain(|_, table| {
                    let id = table.indexed.table_id;
                    id.is_some_and(|id| !touched.contains(&id))
                }),
            }
        }
        self.validated_until.set(snapshot);
        Ok(())
    }

    /// Returns the rowids of the rows with these keys, in the caller's transaction.
    pub(crate) fn find(
        &self,
        session: &Session,
        target: &Target,
        table: &MirrorTable,
        keys: &[&[Value]],
        existence: Keys,
    ) -> Result<Vec<i64>> {
        let lookup = Lookup {
            session,
            target,
            table,
            wanted: Arc::new(encode_keys(session, table, keys)?),
            existence,
            scope: None,
        };
        self.with_index(&lookup, |indexed, current| lookup.run(indexed, current))
    }

    /// Returns the rows of a history table that may have these keys, in the caller's transaction.
    ///
    /// `expected` is a table with the history table's values and [`EXPECTED_NUMBER`]. It has what
    /// the caller believes those rows to hold. A wrong row in it only fails to confirm a candidate.
    pub(crate) fn find_in_history(
        &self,
        session: &Session,
        target: &Target,
        history: &MirrorTable,
        scope: &HistoryScope,
        keys: &[&[Value]],
        expected: &Sql,
    ) -> Result<HistoryCandidates> {
        let lookup = Lookup {
            session,
            target,
            table: history,
            wanted: Arc::new(encode_keys(session, history, keys)?),
            existence: Keys::MayBeNew,
            scope: Some(scope),
        };
        let key_hashes = lookup.hashes_of(expected, &encoded_key(history))?;
        let value_hashes = lookup.hashes_of(expected, &scope.encoded_values(|name| ident(name)))?;

        self.with_index(&lookup, |indexed, current| {
            let mut unconfirmed = lookup.index_new_rows(indexed, current)?;
            unconfirmed.extend(lookup.compare_temporary_rowids(indexed)?);
            let by_key = lookup.candidates(indexed)?;
            let mut sorted_hashes = Vec::from_iter(value_hashes.values().copied());
            sorted_hashes.sort_unstable();
            let by_values = indexed.by_values.candidates(&sorted_hashes);

            // Both hashes must name the same row. One alone could be that of any row in the table.
            let mut confirmed = BTreeMap::new();
            for (number, key_hash) in &key_hashes {
                let same_values = by_values.get(&value_hashes[number]);
                for rowid in by_key.get(key_hash).into_iter().flatten() {
                    if same_values.is_some_and(|rowids| rowids.contains(rowid)) {
                        confirmed.insert(*rowid, *number);
                    }
                }
            }
            unconfirmed.extend(by_key.into_values().flatten());
            unconfirmed.retain(|rowid| !confirmed.contains_key(rowid));
            Ok(HistoryCandidates {
                confirmed,
                unconfirmed,
            })
        })
    }

    /// Lends `search` the index of a lookup's table, which is empty unless it is still valid.
    fn with_index<T>(
        &self,
        lookup: &Lookup<'_>,
        search: impl FnOnce(&mut IndexedTable, TableSnapshot) -> Result<T>,
    ) -> Result<T> {
        let current = lookup.current_snapshot()?;
        self.validate_at(lookup.session, lookup.target, current.snapshot)?;

        // The index is taken out of the map, so that it is discarded if a statement fails.
        let name = &lookup.table.name;
        let cached = self.tables.borrow_mut().remove(name);
        let mut indexed = cached.unwrap_or_default();
        let found = search(&mut indexed, current)?;
        self.tables.borrow_mut().insert(name.clone(), indexed);
        Ok(found)
    }

    /// Deletes rows without reading their keys, and returns their number.
    pub(crate) fn delete_rowids(
        &self,
        session: &Session,
        target: &Target,
        table: &Name,
        rowids: Vec<i64>,
    ) -> Result<u64> {
        let mut partitions = None;
        if let Some(indexed) = self.tables.borrow_mut().get_mut(table) {
            indexed.deleted.extend(&rowids);
            partitions = indexed.partitions.containing(&rowids);
        }
        let expected = rowids.len() as u64;
        // There is no filter if there are no rowids.
        let Some(filter) = KeyFilter::of_numbers(session, rowids) else {
            return Ok(0);
        };
        let name = target.table(table);
        let is_wanted = filter.recurring(&Sql::new("t.rowid"));

        // Try the partitions in which the rows should be, and all others only if one is missing.
        let mut deleted = 0;
        if let Some(partitions) = partitions {
            let delete = sql!("DELETE FROM {name} AS t WHERE {partitions} AND {is_wanted}");
            deleted = target.change(session, &delete)?;
        }
        if deleted < expected {
            deleted +=
                target.change(session, &sql!("DELETE FROM {name} AS t WHERE {is_wanted}"))?;
        }
        Ok(deleted)
    }
}

/// One search for keys in a table.
struct Lookup<'l> {
    session: &'l Session,
    target: &'l Target,
    table: &'l MirrorTable,
    wanted: Arc<WantedKeys>,
    existence: Keys,
    /// Is set if the table is a history table.
    scope: Option<&'l HistoryScope>,
}

impl Lookup<'_> {
    /// Brings the index up to date, and returns the sorted rowids of the wanted keys.
    fn run(&self, indexed: &mut IndexedTable, current: TableSnapshot) -> Result<Vec<i64>> {
        let mut rowids = self.index_new_rows(indexed, current)?;
        let candidates = self.candidates(indexed)?;

        // The index lacks the rows that this transaction has written. If one of them has a wanted
        // key, a single candidate proves nothing, and its key is compared too.
        let are_all_committed = rowids.iter().all(|rowid| *rowid <= MAX_COMMITTED_ROWID);
        let are_keys_indexed = self.existence == Keys::Exist && are_all_committed;
        let mut unproven = Vec::new();
        for same_hash in candidates.into_values() {
            if are_keys_indexed && same_hash.len() == 1 {
                rowids.extend(same_hash);
            } else {
                unproven.extend(same_hash);
            }
        }
        rowids.extend(self.compare(&indexed.partitions, unproven)?);
        rowids.sort_unstable();
        rowids.dedup();
        Ok(rowids)
    }

    /// Returns the entries that have the hash of a wanted key, by that hash.
    fn candidates(&self, indexed: &mut IndexedTable) -> Result<BTreeMap<KeyHash, Vec<i64>>> {
        let mut hashes: Vec<KeyHash> = self
            .wanted
            .keys()
            .map(|key| KeyHash::new(wide_hash(key)))
            .collect();
        hashes.sort_unstable();

        // A compaction inserts rows again, and leaves their former entries behind. Removing those
        // reads no column, so it is cheaper than comparing keys.
        let mut candidates = indexed.index.candidates(&hashes);
        // `swept_len` is the size of the index when it last had no entries of deleted rows.
        let has_grown = indexed.index.len() > indexed.swept_len + indexed.swept_len / 2;
        if has_grown || candidates.values().any(|rowids| rowids.len() > 1) {
            self.remove_deleted_rows(indexed)?;
            candidates = indexed.index.candidates(&hashes);
        }
        Ok(candidates)
    }

    /// Returns the hash of an expression on alias `t` for each row of `expected`, by its number.
    fn hashes_of(&self, expected: &Sql, encoded: &Sql) -> Result<BTreeMap<i64, KeyHash>> {
        let scan = Arc::new(LakeScan::new(Purpose::Index, self.wanted.clone()));
        let handle = self.session.register(scan.clone());
        self.session.run(&sql!(
            "SELECT bool_or({}(t.{EXPECTED_NUMBER}, {encoded}, {})) FROM {expected} AS t",
            ROW_FILTER.name,
            handle.number
        ))?;
        Ok(scan.finish().entries.by_rowid())
    }

    /// Reads the keys of candidates, and returns those that have a wanted one.
    fn compare(&self, partitions: &Partitions, candidates: Vec<i64>) -> Result<Vec<i64>> {
        let partitions = partitions.containing(&candidates);
        let expected = candidates.len();
        // There is no filter if there is no candidate.
        let Some(filter) = KeyFilter::of_numbers(self.session, candidates) else {
            return Ok(Vec::new());
        };
        let is_candidate = filter.recurring(&Sql::new("t.rowid"));

        // Try the partitions in which the rows should be, and all others only if one is missing.
        if let Some(partitions) = partitions {
            let compared = self.scan(&sql!("{partitions} AND {is_candidate}"), Purpose::Compare)?;
            if compared.count == expected {
                return Ok(compared.matches);
            }
        }
        Ok(self.scan(&is_candidate, Purpose::Compare)?.matches)
    }

    /// Adds the rows that were written after the indexed snapshot. Returns those of them, and of
    /// the uncommitted rows, that have a wanted key.
    fn index_new_rows(
        &self,
        indexed: &mut IndexedTable,
        current: TableSnapshot,
    ) -> Result<Vec<i64>> {
        // The index stays valid only if the name still belongs to the same table.
        let is_same_table =
            current.table_id.is_some() && current.table_id == indexed.indexed.table_id;
        let is_continued = is_same_table && indexed.scope.as_ref() == self.scope;
        if !is_continued {
            *indexed = IndexedTable {
                scope: self.scope.cloned(),
                ..IndexedTable::default()
            };
        }
        indexed.partitions = match current.table_id {
            Some(id) => {
                Partitions::read(self.session, self.target, self.table, id, current.snapshot)?
            }
            None => Partitions::default(),
        };

        let mut condition = Sql::new("true");
        if is_continued {
            let snapshot = indexed.indexed.snapshot;
            // An uncommitted row has no snapshot id, and counts as new.
            condition = sql!("coalesce(t.snapshot_id > {snapshot}, true)");
            if self.existence != Keys::MayBeNew
                && let Some(partitions) = indexed.partitions.written_after(snapshot)
            {
                condition = sql!("{partitions} AND {condition}");
            }
        }
        let _bulk = self.session.activity().bulk_work();
        let new_rows = self.scan(&condition, Purpose::Index)?;

        indexed.index.add(new_rows.entries);
        indexed.by_values.add(new_rows.value_entries);
        indexed.has_temporary_rowids |= new_rows.has_temporary_rowids;
        indexed.indexed = current;
        if !is_continued {
            indexed.swept_len = indexed.index.len();
        }
        Ok(new_rows.matches)
    }

    /// Returns those rows with temporary rowids that have a wanted key.
    fn compare_temporary_rowids(&self, indexed: &mut IndexedTable) -> Result<Vec<i64>> {
        if !indexed.has_temporary_rowids {
            return Ok(Vec::new());
        }
        // This needs a statement of its own. With a second condition after OR, DuckDB would read
        // all columns before it filters.
        let is_temporary = sql!("t.rowid > {MAX_COMMITTED_ROWID}");
        let compared = self.scan(&is_temporary, Purpose::Compare)?;
        indexed.has_temporary_rowids = compared.has_temporary_rowids;
        Ok(compared.matches)
    }

    /// Removes the entries of the rows that the table no longer has.
    fn remove_deleted_rows(&self, indexed: &mut IndexedTable) -> Result<()> {
        let mut live = self.scan(&Sql::new("true"), Purpose::ListRowids)?.rowids;
        // This transaction's own deletions keep their entries, because it may still be rolled back.
        for rowid in &indexed.deleted {
            live.insert(*rowid);
        }
        indexed.index.retain(&live);
        indexed.by_values.retain(&live);
        indexed.swept_len = indexed.index.len();
        Ok(())
    }

    /// Returns the snapshot that the transaction reads, and the table that has the name there.
    fn current_snapshot(&self) -> Result<TableSnapshot> {
        let rows = self.session.query(&sql!(
            "SELECT id::VARCHAR, (SELECT max(table_id) FROM {}.ducklake_table WHERE table_name = {} AND schema_id = {} \
               AND begin_snapshot <= id AND coalesce(end_snapshot > id, true))::VARCHAR FROM {}()",
            self.target.metadata(),
            literal(&self.table.name),
            self.target.schema_id(),
            self.target.function("current_snapshot")
        ))?;
        let no_snapshot = || Error::source("the lake has no current snapshot");
        let mut row = Row::from(rows.into_iter().next().ok_or_else(no_snapshot)?);
        Ok(TableSnapshot {
            snapshot: row.optional()?.ok_or_else(no_snapshot)?,
            table_id: row.optional()?,
        })
    }

    /// Reads the rows that meet a condition on the pseudocolumns of alias `t`.
    fn scan(&self, condition: &Sql, purpose: Purpose) -> Result<ScannedRows> {
        // An alias uncovers DuckLake's pseudocolumn if the table has a column of that name.
        let columns = self
            .target
            .columns(self.session, &self.table.name)
            .unwrap_or_default();
        let aliases = columns.iter().map(|(name, _)| alias(name)).joined(", ");
        let key_columns = self
            .table
            .key_columns()
            .map(|key| sql!("t.{}", alias(&key.name)));
        let key = match purpose {
            Purpose::Index | Purpose::Compare => encoded(key_columns),
            Purpose::ListRowids => Sql::new("''::BLOB"),
        };

        let scan = Arc::new(LakeScan::new(purpose, self.wanted.clone()));
        let handle = self.session.register(scan.clone());
        let value_scan = Arc::new(LakeScan::new(purpose, self.wanted.clone()));
        let value_handle = self.session.register(value_scan.clone());
        // The function is an aggregate's argument, so that it sees only rows that meet the
        // condition.
        let function = ROW_FILTER.name;
        let mut calls = sql!("bool_or({function}(t.rowid, {key}, {}))", handle.number);
        let mut condition = condition.clone();
        if let Some(scope) = self.scope {
            condition = sql!("{} AND {condition}", scope.may_change);
            if purpose == Purpose::Index {
                let values = scope.encoded_values(alias);
                let number = value_handle.number;
                calls = sql!("{calls}, bool_or({function}(t.rowid, {values}, {number}))");
            }
        }
        self.session.run_on_files(&sql!(
            "SELECT {calls} FROM {} AS t({aliases}) WHERE {condition}",
            self.target.table(&self.table.name)
        ))?;
        Ok(ScannedRows {
            value_entries: value_scan.finish().entries,
            ..scan.finish()
        })
    }
}

/// Returns the name under which a scan reads a column.
fn alias(column: &Name) -> Sql {
    if column == SNAPSHOT_COLUMN {
        Sql::new("_maniac_own_snapshot_id")
    } else {
        ident(column)
    }
}
