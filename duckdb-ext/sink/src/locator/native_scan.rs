//! The state of one lookup, which `_maniac_locate` reads and updates during a statement.
//!
//! A lookup finds the rows of a native table that have the wanted keys. DuckDB may have renumbered
//! the rows since the [`RowIndex`](crate::locator::index::RowIndex) saw them, so the statement
//! visits its anchors as well as the candidates.

use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;

use maniac_duckdb_host::RowFilter;
use parking_lot::Mutex;

use super::index::HashedRow;

/// DuckDB and DuckLake give uncommitted rows temporary rowids above this one.
pub(crate) const MAX_COMMITTED_ROWID: i64 = 1 << 54;
/// One statement indexes between this many rows and twice as many, which bounds its memory.
const MAX_NEW_ROWS: usize = 4 << 20;

/// Hashes an encoded key.
pub(crate) fn wide_hash(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    hasher.finish()
}

fn hash(key: &[u8]) -> u32 {
    wide_hash(key) as u32
}

/// Encoded keys with their hashes, sorted.
pub(crate) struct WantedKeys(Vec<(u32, Box<[u8]>)>);

impl WantedKeys {
    pub(crate) fn hashes(&self) -> impl Iterator<Item = u32> {
        self.0.iter().map(|(hash, _)| *hash)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(|(_, key)| &**key)
    }

    /// Returns true if `key` is wanted. Its `wide_hash` is passed so that it is computed only once.
    pub(crate) fn contains(&self, wide_hash: u64, key: &[u8]) -> bool {
        self.has(wide_hash as u32, key)
    }

    fn has(&self, hash: u32, key: &[u8]) -> bool {
        self.0
            .binary_search_by(|(its_hash, its_key)| (*its_hash, &**its_key).cmp(&(hash, key)))
            .is_ok()
    }
}

/// Receives the wanted keys from DuckDB, so that they are encoded exactly like the table's.
#[derive(Default)]
pub(crate) struct KeyCollector(Mutex<Vec<(u32, Box<[u8]>)>>);

impl KeyCollector {
    pub(crate) fn finish(&self) -> WantedKeys {
        let mut keys = std::mem::take(&mut *self.0.lock());
        keys.sort_unstable();
        WantedKeys(keys)
    }
}

impl RowFilter for KeyCollector {
    fn mark(&self, _: &[i64], keys: &[&[u8]], _: &mut [bool]) {
        self.0
            .lock()
            .extend(keys.iter().map(|key| (hash(key), Box::from(*key))));
    }
}

/// Matches the rows with wanted keys, verifies the index, and collects the rows that it lacks.
pub(crate) struct NativeScan {
    wanted: Arc<WantedKeys>,
    /// The candidates and anchors that the index predicts, sorted.
    expected: Vec<HashedRow>,
    /// The first rowid that the index does not cover.
    end: i64,
    seen: Mutex<SeenRows>,
}

/// The rows that a statement has passed to a [`NativeScan`].
#[derive(Default)]
pub(crate) struct SeenRows {
    /// The rows with wanted keys.
    pub matches: Vec<HashedRow>,
    /// The expected rows that are still at their rowids.
    confirmed: Vec<HashedRow>,
    /// The uncovered, committed rows, up to `max_rowid` if that is set.
    pub new_rows: Vec<HashedRow>,
    max_rowid: Option<i64>,
}

impl SeenRows {
    pub(crate) fn confirms(&self, row: &HashedRow) -> bool {
        self.confirmed.binary_search(row).is_ok()
    }
}

impl NativeScan {
    pub(crate) fn new(
        wanted: Arc<WantedKeys>,
        mut expected: Vec<HashedRow>,
        end: i64,
    ) -> NativeScan {
        expected.sort_unstable();
        NativeScan {
            wanted,
            expected,
            end,
            seen: Mutex::default(),
        }
    }

    /// Returns what the finished statement has seen, sorted by rowid.
    pub(crate) fn finish(&self) -> SeenRows {
        let mut seen = std::mem::take(&mut *self.seen.lock());
        // The rows arrive in long ascending runs, which the stable sort exploits.
        for rows in [&mut seen.matches, &mut seen.confirmed, &mut seen.new_rows] {
            rows.sort();
        }
        seen.new_rows.dedup();
        seen
    }
}

impl RowFilter for NativeScan {
    /// Receives one vector of rowids and encoded keys, and marks the rows with wanted keys.
    fn mark(&self, rowids: &[i64], keys: &[&[u8]], marks: &mut [bool]) {
        let rows: Vec<HashedRow> = rowids
            .iter()
            .zip(keys)
            .map(|(&rowid, key)| HashedRow {
                rowid,
                hash: hash(key),
            })
            .collect();
        for ((row, key), mark) in rows.iter().zip(keys).zip(&mut *marks) {
            *mark = self.wanted.has(row.hash, key);
        }

        let seen = &mut *self.seen.lock();
        for (row, is_match) in rows.iter().zip(&*marks) {
            if *is_match {
                seen.matches.push(*row);
            }
        }
        // An expected row is confirmed if its rowid still has a key with the same hash.
        seen.confirmed.extend(
            rows.iter()
                .filter(|row| row.rowid < self.end && self.expected.binary_search(row).is_ok()),
        );

        // Collect the committed rows from `end` on, which the index does not cover yet.
        let collected = self.end..=seen.max_rowid.unwrap_or(MAX_COMMITTED_ROWID);
        seen.new_rows
            .extend(rows.iter().filter(|row| collected.contains(&row.rowid)));
        if seen.new_rows.len() >= 2 * MAX_NEW_ROWS {
            // Keep only the lowest rowids, because the index must cover a range without gaps.
            let (_, last_kept, _) = seen.new_rows.select_nth_unstable(MAX_NEW_ROWS - 1);
            seen.max_rowid = Some(last_kept.rowid);
            seen.new_rows.truncate(MAX_NEW_ROWS);
        }
    }
}
