//! Collects the rows that a statement on a lake's table passes to `_maniac_locate`.
//!
//! The rows serve a lookup of the wanted keys, and a
//! [`LakeIndex`](crate::locator::lake_index::LakeIndex).

use std::sync::Arc;

use maniac_duckdb_host::RowFilter;
use parking_lot::Mutex;

use super::lake_index::{KeyHash, NewEntries, RowidSet};
use super::native_scan::{MAX_COMMITTED_ROWID, WantedKeys, wide_hash};

/// The reason for which a statement reads rows.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Purpose {
    /// Collect entries for the index, and compare the keys with the wanted ones.
    Index,
    /// Only compare the keys.
    Compare,
    /// Collect the rowids, without reading the keys.
    ListRowids,
}

#[derive(Default)]
pub(crate) struct ScannedRows {
    /// The number of rows whose keys were read.
    pub count: usize,
    /// The rows with wanted keys.
    pub matches: Vec<i64>,
    pub has_temporary_rowids: bool,
    pub entries: NewEntries,
    /// For a history table, the same rows under the hashes of all their values.
    pub value_entries: NewEntries,
    pub rowids: RowidSet,
}

/// Receives the rows of one statement from DuckDB's threads.
pub(crate) struct LakeScan {
    purpose: Purpose,
    wanted: Arc<WantedKeys>,
    rows: Mutex<ScannedRows>,
}

impl LakeScan {
    pub(crate) fn new(purpose: Purpose, wanted: Arc<WantedKeys>) -> LakeScan {
        LakeScan {
            purpose,
            wanted,
            rows: Mutex::default(),
        }
    }

    /// Returns what the finished statement has read.
    pub(crate) fn finish(&self) -> ScannedRows {
        std::mem::take(&mut *self.rows.lock())
    }
}

impl RowFilter for LakeScan {
    /// Receives one vector of rowids and encoded keys. The statement ignores the function's result,
    /// so no row is marked.
    fn mark(&self, rowids: &[i64], keys: &[&[u8]], _: &mut [bool]) {
        if self.purpose == Purpose::ListRowids {
            let mut rows = self.rows.lock();
            for rowid in rowids {
                rows.rowids.insert(*rowid);
            }
            return;
        }
        // Hash and compare before taking the lock, so that the threads do it in parallel.
        let hashes: Vec<u64> = keys.iter().map(|key| wide_hash(key)).collect();
        let mut matches = Vec::new();
        for ((rowid, key), hash) in rowids.iter().zip(keys).zip(&hashes) {
            if self.wanted.contains(*hash, key) {
                matches.push(*rowid);
            }
        }

        let mut rows = self.rows.lock();
        rows.count += rowids.len();
        rows.matches.append(&mut matches);
        for (rowid, hash) in rowids.iter().zip(hashes) {
            // An uncommitted row has a temporary rowid, which must not enter the index.
            if *rowid > MAX_COMMITTED_ROWID {
                rows.has_temporary_rowids = true;
            } else if self.purpose == Purpose::Index {
                rows.entries.push(*rowid, KeyHash::new(hash));
            }
        }
    }
}
