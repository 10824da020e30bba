//! Finds rows by keys of any type, without reading the key columns of the whole table.
//!
//! ```text
//!   key ──hash──> RowIndex ──> candidate rowids ─┐
//!                 the last anchor ───────────────┼─ _maniac_among(rowid) ──> _maniac_locate(key)
//!                 the rows after that anchor ────┘
//! ```
//!
//! The *wanted* keys are those that the caller looks up, and their *candidates* are the entries of
//! the index with the same hashes.
//!
//! The [`RowIndex`] is in memory, and is built from the rows that lookups have to read anyway.
//! DuckDB renumbers rows when a checkpoint removes deleted ones, but keeps their order. So each
//! statement verifies that the candidates are where the index expects them, and that the last
//! anchor is too. Otherwise it is repeated with a shorter index. See
//! docs/design/mirrors.md#the-row-locator.
//!
//! In a lake, even those checks would read most of the key column. `lake` has its own index.

mod index;
mod keys;
mod lake;
mod lake_index;
mod lake_scan;
mod native_scan;
mod partitions;

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use maniac_base::Version;
use maniac_duckdb_host::Session;
use maniac_model::error::Result;
use maniac_model::schema::{ColumnType, MirrorTable};
use maniac_model::source::{Identity, Value};
use maniac_model::sql::{Name, Sql, sql};

use crate::{KeyFilter, Target};
use index::RowIndex;
pub use keys::ROW_FILTER;
use keys::{encode_keys, encoded_key};
use lake::LakeLocator;
pub(crate) use lake::{EXPECTED_NUMBER, HistoryScope, Keys};
pub(crate) use native_scan::MAX_COMMITTED_ROWID;
use native_scan::NativeScan;

/// The temporary table that holds the result of `Locators::select`.
const LOCATED: &str = "temp.main._maniac_located";

/// What a statement does to the rows that it finds.
#[derive(Clone, Copy, PartialEq)]
enum RowAccess {
    Read,
    Delete,
}

/// The locators of one connection's tables, by mirror table name. A *locator* is an index in memory
/// from a table's keys to its rowids.
///
/// An index must be discarded if its table is replaced, or if deleted rows return.
pub struct Locators {
    indexes: RefCell<HashMap<Name, RowIndex>>,
    /// Is set until the mirror has applied the commits that were waiting when it was attached.
    backlog: RefCell<Option<InitialBacklog>>,
    pub(crate) lake: LakeLocator,
}

/// The commits that a process applies even if it exits as soon as it can.
struct InitialBacklog {
    last: Version,
    /// The tables in which changed rows have been looked up.
    searched: HashSet<Name>,
}

impl Locators {
    /// Creates the locators of a mirror of `branch`, which have no indexes yet.
    pub fn new(branch: Identity) -> Locators {
        Locators {
            indexes: RefCell::default(),
            backlog: RefCell::default(),
            lake: LakeLocator::new(branch),
        }
    }

    /// Returns true if rows of this table should be found by a locator. A single integer is cheap
    /// to scan, and a column named `rowid` shadows DuckDB's pseudocolumn. Such a table is searched
    /// with ordinary predicates instead.
    pub(crate) fn suit(table: &MirrorTable) -> bool {
        let key_types = table.key_columns().map(|column| column.column_type);
        let is_single_integer = key_types.eq([ColumnType::BigInt]);
        !is_single_integer && !Locators::is_rowid_shadowed(table)
    }

    /// Declares that the commits up to `last` were waiting when the mirror was attached.
    pub fn expect_backlog(&self, last: Version) {
        let searched = HashSet::new();
        self.backlog
            .replace(Some(InitialBacklog { last, searched }));
    }

    /// Announces a batch that follows the version `applied`.
    pub fn begin_batch(&self, applied: Version) {
        self.backlog
            .borrow_mut()
            .take_if(|backlog| applied >= backlog.last);
    }

    /// Records a search for the changed rows of a table, and returns true if it should use a
    /// locator.
    ///
    /// The first search in the backlog of an attach does not. Building an index costs more than
    /// comparing the keys once, and a job that catches up and exits would never profit from it.
    pub(crate) fn begin_search(&self, table: &MirrorTable) -> bool {
        if !Locators::suit(table) {
            return false;
        }
        match &mut *self.backlog.borrow_mut() {
            Some(backlog) => !backlog.searched.insert(table.name.clone()),
            None => true,
        }
    }

    /// Returns true if the table has a column named `rowid`.
    pub(crate) fn is_rowid_shadowed(table: &MirrorTable) -> bool {
        table
            .output_columns()
            .iter()
            .any(|(name, _)| *name == "rowid")
    }

    /// Discards the index of a table.
    pub fn forget(&self, table: &Name) {
        self.indexes.borrow_mut().remove(table);
        self.lake.forget(table);
    }

    /// Discards all indexes.
    pub fn clear(&self) {
        self.indexes.borrow_mut().clear();
        self.lake.clear();
    }

    /// Deletes the rows with these keys, and returns their number.
    pub(crate) fn delete(
        &self,
        session: &Session,
        target: &Target,
        table: &MirrorTable,
        keys: &[&[Value]],
    ) -> Result<u64> {
        if target.is_lake() {
            // The table may lack some keys, so the key of every candidate must be compared.
            let rowids = self
                .lake
                .find(session, target, table, keys, Keys::MayBeNew)?;
            return self
                .lake
                .delete_rowids(session, target, &table.name, rowids);
        }
        let mut deleted = 0;
        self.run(session, table, keys, RowAccess::Delete, &mut |condition| {
            let delete = sql!(
                "DELETE FROM {} AS t WHERE {condition}",
                target.table(&table.name)
            );
            deleted += session.run_recurring(&delete)?;
            Ok(())
        })?;
        Ok(deleted)
    }

    /// Copies the rows with these keys to a temporary table, and returns its name.
    pub(crate) fn select(
        &self,
        session: &Session,
        target: &Target,
        table: &MirrorTable,
        keys: &[&[Value]],
    ) -> Result<Sql> {
        let mut copy = |condition: &Sql| {
            let rows = sql!("FROM {} AS t WHERE {condition}", target.table(&table.name));
            session.run(&sql!("CREATE OR REPLACE TEMP TABLE {LOCATED} AS {rows}"))?;
            Ok(())
        };
        if target.is_lake() {
            let rowids = self
                .lake
                .find(session, target, table, keys, Keys::MayBeNew)?;
            match KeyFilter::of_numbers(session, rowids) {
                Some(filter) => copy(&filter.recurring(&Sql::new("t.rowid")))?,
                // No row has one of the keys, so the result is an empty table with the right
                // columns.
                None => copy(&Sql::new("false"))?,
            }
        } else {
            self.run(session, table, keys, RowAccess::Read, &mut copy)?;
        }
        Ok(Sql::new(LOCATED))
    }

    /// Runs a statement with a predicate on alias `t`, until it has reached every row with these
    /// keys.
    fn run(
        &self,
        session: &Session,
        table: &MirrorTable,
        keys: &[&[Value]],
        access: RowAccess,
        statement: &mut dyn FnMut(&Sql) -> Result<()>,
    ) -> Result<()> {
        let wanted = Arc::new(encode_keys(session, table, keys)?);
        // The index is taken out of the map, so that it is discarded if the statement fails.
        let mut index = self
            .indexes
            .borrow_mut()
            .remove(&table.name)
            .unwrap_or_default();
        // The first attempt checks only the last anchor, which usually suffices.
        let mut anchor_count = 1;
        loop {
            // Visit the candidates, the sampled anchors, and all rows after the index's end.
            let candidates = index.candidates(wanted.hashes());
            let anchors = index.sample_anchors(anchor_count);
            let expected = [&candidates[..], &anchors].concat();
            let filter = KeyFilter::with_all_from(
                session,
                expected.iter().map(|row| row.rowid).collect(),
                index.end(),
            );
            let native_scan = Arc::new(NativeScan::new(wanted.clone(), expected, index.end()));
            let handle = session.register_reusable(native_scan.clone());
            let matches = sql!(
                "{}(t.rowid, {}, {})",
                ROW_FILTER.name,
                encoded_key(table),
                handle.number
            );
            statement(&sql!(
                "{} AND {matches}",
                filter.recurring(&Sql::new("t.rowid"))
            ))?;

            // Extend the index if its rows were in place. Otherwise keep only the part that is
            // proven, which the second attempt finds with more anchors.
            let seen = native_scan.finish();
            // The index was right if every candidate and the last anchor were at their rowids.
            let missing = candidates
                .iter()
                .chain(anchors.first())
                .filter(|row| !seen.confirms(row));
            let first_missing = missing.map(|row| row.rowid).min();
            match first_missing {
                None => index.extend(&seen.new_rows),
                Some(rowid) if anchor_count == 1 => index.truncate(rowid),
                Some(rowid) => {
                    let in_place = anchors.iter().find(|anchor| seen.confirms(anchor));
                    index.truncate(in_place.map_or(0, |anchor| anchor.rowid + 1).min(rowid));
                }
            }
            if access == RowAccess::Delete {
                index.remove(&seen.matches);
            }

            if first_missing.is_none() {
                self.indexes.borrow_mut().insert(table.name.clone(), index);
                return Ok(());
            }
            tracing::debug!(
                table = table.name.as_str(),
                from = index.end(),
                "rows were renumbered; indexing them again"
            );
            // The anchors are sampled at doubling distances, so this many reach back through the
            // whole index.
            anchor_count = u32::BITS;
        }
    }
}
