//! A hash index from keys to the rowids that their rows had when they were last seen.
//!
//! ```text
//!   entry   [ the key's hash: 32 bits | deleted: 1 bit | the lower 31 bits of the rowid ]
//! ```
//!
//! It lets a batch find the changed rows of a native table without scanning its keys. The deleted
//! bit is set in the entry of a deleted row.

/// One indexed row in this many becomes an anchor. Fewer rows than this stay unindexed.
const ROWS_PER_ANCHOR: usize = 256;
/// Runs are not merged beyond this many entries, which bounds the time of a merge.
const MAX_RUN: usize = 1 << 20;
/// An entry has this many bits of its rowid. The run has the others.
const LOW_BITS: u32 = 31;
/// The bit of an entry that marks a deleted row.
const DELETED_BIT: u64 = 1 << LOW_BITS;
const LOW_MASK: u64 = DELETED_BIT - 1;
/// The position of the hash in an entry.
const HASH_SHIFT: u32 = 32;

/// A row of the table, with the hash of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HashedRow {
    pub rowid: i64,
    pub hash: u32,
}

impl HashedRow {
    fn entry(self) -> u64 {
        (u64::from(self.hash) << HASH_SHIFT) | (self.rowid as u64 & LOW_MASK)
    }
}

/// The entries of a range of rowids, sorted by hash.
struct Run {
    entries: Vec<u64>,
    /// No entry has a larger rowid, and all have the same upper bits.
    last: i64,
    deleted_entries: usize,
}

impl Run {
    /// Returns an entry's rowid, whose upper bits are those of the run's `last` rowid.
    fn rowid(last: i64, entry: u64) -> i64 {
        let upper_bits = (last >> LOW_BITS) << LOW_BITS;
        upper_bits | (entry & LOW_MASK) as i64
    }

    /// Returns the positions of the live entries with a hash.
    fn find(&self, hash: u32) -> impl Iterator<Item = usize> {
        let first = self
            .entries
            .partition_point(|entry| entry >> HASH_SHIFT < u64::from(hash));
        let same = (first..self.entries.len())
            .take_while(move |at| self.entries[*at] >> HASH_SHIFT == u64::from(hash));
        same.filter(|at| self.entries[*at] & DELETED_BIT == 0)
    }

    /// Removes the deleted entries, and the entries from the rowid `end` on.
    fn compact(&mut self, end: i64) {
        self.entries
            .retain(|entry| entry & DELETED_BIT == 0 && Run::rowid(self.last, *entry) < end);
        self.entries.shrink_to_fit();
        self.last = self.last.min(end - 1);
        self.deleted_entries = 0;
    }

    /// Returns true if `newer` is at least as large as this run, and both fit into one. Merging
    /// only such runs keeps their number small.
    fn can_merge(&self, newer: &Run) -> bool {
        let older_len = self.entries.len();
        let newer_len = newer.entries.len();
        let has_same_upper_bits = self.last >> LOW_BITS == newer.last >> LOW_BITS;
        older_len <= newer_len && older_len + newer_len <= MAX_RUN && has_same_upper_bits
    }
}

/// Has exactly one entry for each live row up to the last anchor.
///
/// DuckDB may renumber rows, so the caller verifies the index through *anchors*: sample rows whose
/// rowids and hashes are remembered. The index *covers* the rows up to its last anchor.
#[derive(Default)]
pub(crate) struct RowIndex {
    /// In ascending order of rowids.
    runs: Vec<Run>,
    /// Live rows, by ascending rowid.
    anchors: Vec<HashedRow>,
}

impl RowIndex {
    /// Returns the first rowid that is not covered.
    pub(crate) fn end(&self) -> i64 {
        self.anchors.last().map_or(0, |last| last.rowid + 1)
    }

    /// Returns the covered rows whose keys have one of the hashes.
    pub(crate) fn candidates(&self, hashes: impl Iterator<Item = u32>) -> Vec<HashedRow> {
        let mut rows = Vec::new();
        for hash in hashes {
            for run in &self.runs {
                rows.extend(run.find(hash).map(|at| HashedRow {
                    rowid: Run::rowid(run.last, run.entries[at]),
                    hash,
                }));
            }
        }
        rows
    }

    /// Returns up to `count` anchors at doubling distances from the end, newest first.
    pub(crate) fn sample_anchors(&self, count: u32) -> Vec<HashedRow> {
        let mut sample = Vec::new();
        for exponent in 0..count {
            let Some(index) = self.anchors.len().checked_sub(1 << exponent) else {
                break;
            };
            sample.push(self.anchors[index]);
        }
        sample
    }

    /// Stops covering the rows after the last anchor that precedes the rowid `end`.
    pub(crate) fn truncate(&mut self, end: i64) {
        self.anchors
            .truncate(self.anchors.partition_point(|anchor| anchor.rowid < end));
        let end = self.end();
        for run in self.runs.iter_mut().rev() {
            if run.last < end {
                break;
            }
            run.compact(end);
        }
        self.runs.retain(|run| !run.entries.is_empty());
    }

    /// Removes the entries of deleted rows, which must be sorted.
    pub(crate) fn remove(&mut self, rows: &[HashedRow]) {
        for row in rows {
            let number = self.runs.partition_point(|run| run.last < row.rowid);
            // This row is after the last run, and so are all that follow.
            let Some(run) = self.runs.get_mut(number) else {
                break;
            };
            let position = run
                .find(row.hash)
                .find(|at| Run::rowid(run.last, run.entries[*at]) == row.rowid);
            let Some(at) = position else { continue };
            run.entries[at] |= DELETED_BIT;
            run.deleted_entries += 1;
            if run.deleted_entries > run.entries.len() / 2 {
                // The limit `i64::MAX` removes only the deleted entries.
                run.compact(i64::MAX);
            }
        }

        // The index ends at its last anchor, so losing an anchor may shorten it.
        let has_lost_anchor = rows
            .iter()
            .any(|row| self.anchors.binary_search(row).is_ok());
        if has_lost_anchor {
            self.anchors
                .retain(|anchor| rows.binary_search(anchor).is_err());
            self.truncate(i64::MAX);
        }
    }

    /// Covers more rows. They must be sorted, and be all live rows from `end` up to the last of
    /// them.
    pub(crate) fn extend(&mut self, rows: &[HashedRow]) {
        // The covered rows must end with an anchor, so the remainder stays unindexed.
        let rows = &rows[..rows.len() - rows.len() % ROWS_PER_ANCHOR];
        self.anchors.extend(
            rows.iter()
                .skip(ROWS_PER_ANCHOR - 1)
                .step_by(ROWS_PER_ANCHOR),
        );

        // A run is a list of entries, sorted by hash, for one range of rowids. An entry stores only
        // the lower bits of its rowid, so all rows of a run must agree in the upper ones.
        let ranges = rows.chunk_by(|one, next| one.rowid >> LOW_BITS == next.rowid >> LOW_BITS);
        for rows in ranges.flat_map(|rows| rows.chunks(MAX_RUN)) {
            let entries = rows.iter().map(|row| row.entry()).collect();
            let last = rows[rows.len() - 1].rowid;
            let mut run = Run {
                entries,
                last,
                deleted_entries: 0,
            };
            run.entries.sort_unstable();
            // Merge with the preceding runs that are no larger, which keeps their number small.
            while let Some(mut older) = self.runs.pop_if(|older| older.can_merge(&run)) {
                older.compact(i64::MAX);
                run.entries = [older.entries, run.entries].concat();
                // The stable sort merges two sorted halves in linear time.
                run.entries.sort();
            }
            self.runs.push(run);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(rowids: std::ops::Range<i64>) -> Vec<HashedRow> {
        rowids
            .map(|rowid| HashedRow {
                rowid,
                hash: (rowid as u32).wrapping_mul(0x9e37_79b9),
            })
            .collect()
    }

    fn candidates(index: &RowIndex, rows: &[HashedRow]) -> Vec<HashedRow> {
        index.candidates(rows.iter().map(|row| row.hash))
    }

    #[test]
    fn every_covered_row_is_the_candidate_for_its_hash() {
        let mut index = RowIndex::default();
        let start = (1 << 32) - 5000;

        for end in (start..start + 20_000).step_by(300) {
            index.extend(&rows(index.end().max(start)..end));
            assert!(end - index.end().max(start) < ROWS_PER_ANCHOR as i64);
        }

        assert!(index.runs.len() < 16, "{} runs", index.runs.len());
        assert_eq!(
            candidates(&index, &rows(start..start + 20_000)),
            rows(start..index.end())
        );
    }

    #[test]
    fn deleting_the_last_anchor_uncovers_only_its_rows() {
        let mut index = RowIndex::default();
        let all = rows(0..1100);
        index.extend(&all);

        index.remove(&[all[3], all[511], all[1050]]);
        assert_eq!(index.end(), 1024);

        index.remove(&[all[767], all[1023]]);
        assert_eq!(candidates(&index, &all), [&all[..3], &all[4..256]].concat());

        index.remove(&all[4..200]);
        assert!(
            index.runs[0].entries.len() < 128,
            "the tombstones are removed"
        );
    }

    #[test]
    fn a_truncated_index_has_no_later_candidates() {
        let mut index = RowIndex::default();
        let all = rows(0..2560);
        index.extend(&all);
        assert_eq!(
            index.sample_anchors(32),
            [all[2559], all[2303], all[1791], all[767]]
        );

        index.truncate(2000);
        assert_eq!(candidates(&index, &all), all[..1792]);

        index.truncate(0);
        assert_eq!(index.end(), 0);
        assert!(index.runs.is_empty());
    }
}
