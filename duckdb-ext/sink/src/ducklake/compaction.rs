//! Plans the compactions of a table (docs/design/lakes.md#maintenance). [`super::reinsert`] runs
//! them.
//!
//! A file is copied only if its deletions are costly, or together with at least as many bytes of
//! other files. The bytes written therefore follow the changes, and not the size of the table.
//!
//! Most tables are compacted by whole files. The lake of a tiered mirror also keeps the key ranges
//! of its files apart, unless a mapping declares the table's layout:
//!
//! ```text
//!   keys     1 ......................................... 9,000
//!   base     [ 2% deleted ][ 7% deleted ][ new ][ new ][ new ]   most rows of a key range
//!   deltas   [ . .  .   . .   .  . . .  ]                        updated rows with any keys
//!                          └─ rewritten ┘└───── merged ──────┘
//! ```
//!
//! The catalog's bounds distinguish base files from deltas only for rowid keys. For other keys, a
//! file's range is computed from its rows, and much smaller files count as its deltas.

use std::cmp::Reverse;

use maniac_model::config::TierRules;

use crate::tiered::{DataFile, TieringKey};
use maniac_model::schema::MirrorTable;
use maniac_model::sql::{Joined, Sql, sql};

/// The number of small files that a merge waits for.
pub(crate) const MANY_FILES: usize = 8;
/// DuckLake writes a file's whole list of deleted rows in each batch that extends it, at about four
/// bytes for each. A list is expensive if it has this many rows, and `LIST_WRITES` copies of it are
/// larger than the file.
const LONG_LIST_ROWS: u64 = 16_384;
const LIST_WRITES: u64 = 256;
const BYTES_PER_DELETED_ROW: u64 = 4;

/// A set of rows that one transaction deletes and inserts again.
#[derive(Debug, PartialEq)]
pub(crate) enum Compaction {
    /// An inclusive key range, and the number of base files in it.
    Keys((i64, i64), usize),
    /// Whole files.
    Files(Vec<DataFile>),
    /// The paths of a base file and of its deltas. Only delta rows within the base file's range of
    /// the first sort column are included.
    Around(String, Vec<String>),
    /// A file whose rows that meet this condition are written apart from the others.
    Split(DataFile, Sql),
}

impl Compaction {
    fn of(files: &[&DataFile]) -> Compaction {
        Compaction::Files(files.iter().copied().cloned().collect())
    }

    /// Returns the number of files that the report of this compaction counts.
    pub(crate) fn files(&self) -> u64 {
        match self {
            Compaction::Keys(_, files) => *files as u64,
            Compaction::Files(files) => files.len() as u64,
            Compaction::Around(..) | Compaction::Split(..) => 1,
        }
    }
}

/// Returns true if a mapping specifies the table's partitions or sort order.
pub(crate) fn has_layout(table: &MirrorTable) -> bool {
    table
        .projection
        .as_ref()
        .is_some_and(|projection| !projection.lake_layout().is_empty())
}

/// Returns true if the table is compacted by rowid ranges.
pub(crate) fn is_by_rowids(table: &MirrorTable) -> bool {
    table.key_is_rowid && !has_layout(table)
}

/// Returns the indexes of the visible columns by which files are sorted: the tiering time column,
/// if any, and then the key. The result is empty for a table with a layout.
pub(crate) fn order(rules: &TierRules, table: &MirrorTable) -> Vec<usize> {
    if has_layout(table) {
        return Vec::new();
    }
    // `TieringKey::Time` means that the time in this column decides which rows stay in native
    // tables.
    let time = if let Some(TieringKey::Time(index)) = TieringKey::of(rules, table) {
        Some(index)
    } else {
        None
    };
    let visible = table.output_columns();
    let key = table
        .key_columns()
        .filter_map(|column| visible.iter().position(|(name, _)| **name == column.name));
    time.into_iter().chain(key).collect()
}

/// Returns the ORDER BY clause, with a leading space, by which a lake tier's load makes its files
/// cover separate ranges of the tiering key. A table without such a key is not sorted, which would
/// take memory for all its rows.
pub(crate) fn order_of_load(rules: &TierRules, table: &MirrorTable) -> Sql {
    let is_by_time = matches!(TieringKey::of(rules, table), Some(TieringKey::Time(_)));
    if !is_by_time && !table.key_is_rowid {
        return Sql::default();
    }
    // ORDER BY counts columns from 1.
    let numbers: Vec<usize> = order(rules, table).iter().map(|index| index + 1).collect();
    if numbers.is_empty() {
        Sql::default()
    } else {
        sql!(" ORDER BY {}", numbers.iter().joined(", "))
    }
}

/// Plans a rewrite of each base file in which the share of deleted rows exceeds `ratio`.
pub(crate) fn dirty(files: &[DataFile], ratio: f64) -> Vec<Compaction> {
    // The range of one base file's keys also covers the new versions of its rows in the deltas.
    let (bases, _) = bases_and_deltas(files);
    bases
        .into_iter()
        .filter(|file| is_dirty(file, ratio))
        .filter_map(|file| Some(Compaction::Keys(file.keys?, 1)))
        .collect()
}

/// Plans the rewrites for a table without a rowid key, largest file first. A file's deltas are the
/// files with less than half its rows.
pub(crate) fn dirty_around(files: &[DataFile], ratio: f64) -> Vec<Compaction> {
    let mut dirty: Vec<&DataFile> = files.iter().filter(|file| is_dirty(file, ratio)).collect();
    dirty.sort_by_key(|file| Reverse(file.rows));
    let deltas = |base: &DataFile| {
        files
            .iter()
            .filter(|file| file.rows * 2 < base.rows)
            .map(|file| file.path.clone())
            .collect()
    };
    dirty
        .into_iter()
        .map(|base| Compaction::Around(base.path.clone(), deltas(base)))
        .collect()
}

/// Plans to rewrite the files in which the share of deleted rows exceeds `ratio`, and those with an
/// expensive list of deleted rows. `file_bytes` is the size of a new file.
pub(crate) fn dirty_files(files: &[DataFile], ratio: f64, file_bytes: u64) -> Vec<Compaction> {
    let mut dirty: Vec<&DataFile> = files
        .iter()
        .filter(|file| is_dirty(file, ratio) || has_expensive_list(file))
        .collect();
    // Neighbours end in one file, whose range of keys should stay narrow.
    dirty.sort_by_key(|file| (file.is_cold(), &file.partition, file.keys));
    combine(dirty.chunks(1), file_bytes)
}

fn has_expensive_list(file: &DataFile) -> bool {
    file.deleted >= LONG_LIST_ROWS
        && file.deleted * BYTES_PER_DELETED_ROW * LIST_WRITES >= file.bytes
}

/// Puts consecutive groups of files into one compaction as long as they fit into one file, so that
/// a table with many partitions needs few transactions. Cold and warm files stay apart.
fn combine<'s, 'f: 's>(
    groups: impl Iterator<Item = &'s [&'f DataFile]>,
    file_bytes: u64,
) -> Vec<Compaction> {
    let mut compactions = Vec::new();
    let mut combined: Vec<&DataFile> = Vec::new();
    let mut combined_bytes = 0;
    for group in groups {
        let group_bytes: u64 = group.iter().map(|file| file.live_bytes()).sum();
        if let Some(first) = combined.first() {
            let fits = combined_bytes + group_bytes <= file_bytes;
            if !fits || first.is_cold() != group[0].is_cold() {
                compactions.push(Compaction::of(&combined));
                combined.clear();
                combined_bytes = 0;
            }
        }
        combined.extend_from_slice(group);
        combined_bytes += group_bytes;
    }
    if !combined.is_empty() {
        compactions.push(Compaction::of(&combined));
    }
    compactions
}

fn is_dirty(file: &DataFile, ratio: f64) -> bool {
    file.deleted as f64 > file.rows as f64 * ratio
}

/// Plans merges of adjacent small base files, and of deltas that are numerous or mostly deleted.
/// Cold and warm files are merged separately.
pub(crate) fn small(files: &[DataFile], file_bytes: u64) -> Vec<Compaction> {
    let (bases, deltas) = bases_and_deltas(files);
    let mut compactions = Vec::new();

    // Deltas come first, because compacting a key range may empty them.
    let (cold, warm): (Vec<&DataFile>, _) = deltas.into_iter().partition(|file| file.is_cold());
    for mut deltas in [cold, warm] {
        // A mostly deleted delta is always rewritten. The others wait until they form a run:
        // files that fit into one, of which none has more than half of the bytes.
        let mut chosen: Vec<&DataFile> = deltas
            .extract_if(.., |file| file.deleted > file.live())
            .collect();
        deltas.sort_by_key(|file| Reverse(file.bytes));
        if let Some(run) = runs(&deltas, file_bytes).first() {
            chosen.extend_from_slice(run);
        }
        if !chosen.is_empty() {
            compactions.push(Compaction::of(&chosen));
        }
    }

    for same_tier in bases.chunk_by(|one, other| one.is_cold() == other.is_cold()) {
        for run in runs(same_tier, file_bytes) {
            if let Some(keys) = keys_of(run.iter().copied()) {
                compactions.push(Compaction::Keys(keys, run.len()));
            }
        }
    }
    compactions
}

/// Plans merges of small files within each partition and tier, ignoring their keys.
pub(crate) fn small_files(files: &[DataFile], file_bytes: u64) -> Vec<Compaction> {
    let mut files: Vec<&DataFile> = files.iter().collect();
    files.sort_by_key(|file| (file.is_cold(), &file.partition, Reverse(file.bytes)));
    let groups = files
        .chunk_by(|one, other| one.is_cold() == other.is_cold() && one.partition == other.partition)
        .flat_map(|same_partition| runs(same_partition, file_bytes));
    combine(groups, file_bytes)
}

/// Returns the minimum and maximum key, if every file has key statistics.
pub(crate) fn keys_of<'f>(files: impl Iterator<Item = &'f DataFile>) -> Option<(i64, i64)> {
    let keys: Vec<(i64, i64)> = files.map(|file| file.keys).collect::<Option<_>>()?;
    keys.into_iter()
        .reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)))
}

/// Returns the base files in key order, and the deltas. A base file has more rows than all other
/// files have in its key range, assuming uniformly distributed keys.
fn bases_and_deltas(files: &[DataFile]) -> (Vec<&DataFile>, Vec<&DataFile>) {
    // Estimates how many live rows of `other` have keys in the range. A file without key statistics
    // adds none.
    let rows_within = |other: &DataFile, (first, last): (i64, i64)| {
        let Some((min, max)) = other.keys else {
            return 0.0;
        };
        let shared = i128::from(last.min(max)) - i128::from(first.max(min)) + 1;
        other.live() as f64 * shared.max(0) as f64 / (max.abs_diff(min) as f64 + 1.0)
    };
    let is_base = |file: &&DataFile| {
        let Some(keys) = file.keys else {
            return false;
        };
        let others = files.iter().filter(|other| other.id != file.id);
        let other_rows: f64 = others.map(|other| rows_within(other, keys)).sum();
        file.rows as f64 > other_rows
    };
    let (mut bases, deltas): (Vec<&DataFile>, _) = files.iter().partition(is_base);
    bases.sort_by_key(|file| file.keys);
    (bases, deltas)
}

/// Finds runs of files that fit into one file. No file exceeds half of its run, so a row is
/// rewritten only when the size of its file at least doubles.
fn runs<'s, 'f>(files: &'s [&'f DataFile], file_bytes: u64) -> Vec<&'s [&'f DataFile]> {
    let mut runs = Vec::new();
    let mut start = 0;
    while start < files.len() {
        let mut end = start;
        let mut bytes = 0;
        while end < files.len() && bytes + files[end].bytes <= file_bytes {
            bytes += files[end].bytes;
            end += 1;
        }

        let run = &files[start..end];
        // If many files wait but fewer fit into one, a run that fills half of a file suffices.
        let are_many_waiting = files.len() - start >= MANY_FILES;
        let is_full = are_many_waiting && bytes * 2 > file_bytes;
        let is_long = run.len() >= MANY_FILES || is_full;
        if is_long && run.iter().all(|file| file.bytes * 2 <= bytes) {
            runs.push(run);
            start = end;
        } else {
            start += 1;
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE_BYTES: u64 = 48_000_000;

    fn small(files: &[DataFile]) -> Vec<Compaction> {
        super::small(files, FILE_BYTES)
    }

    /// Returns the ids of the files of each compaction.
    fn ids(compactions: &[Compaction]) -> Vec<Vec<i64>> {
        let ids_of = |compaction: &Compaction| match compaction {
            Compaction::Files(files) => files.iter().map(|file| file.id).collect(),
            other => panic!("{other:?} has no list of files"),
        };
        compactions.iter().map(ids_of).collect()
    }

    /// Builds files from (first key, last key, rows, deleted rows), at ten bytes per row.
    fn files(files: impl IntoIterator<Item = (i64, i64, u64, u64)>) -> Vec<DataFile> {
        let file = |(id, (first, last, rows, deleted))| DataFile {
            id,
            path: format!("{id}"),
            rows,
            deleted,
            bytes: rows * 10,
            keys: Some((first, last)),
            ..DataFile::default()
        };
        (0..).zip(files).map(file).collect()
    }

    #[test]
    fn only_dirty_base_files_are_compacted() {
        // The third is a delta, of which many rows have changed again.
        let files = files([
            (1, 1000, 1000, 50),
            (1001, 2000, 1000, 51),
            (3, 1990, 141, 40),
            (2001, 2010, 10, 0),
        ]);
        assert_eq!(dirty(&files, 0.05), [Compaction::Keys((1001, 2000), 1)]);
        assert_eq!(small(&files), []);
    }

    #[test]
    fn new_files_are_joined_without_the_old_one() {
        let new = |count: i64| (0..count).map(|n| (1001 + n * 10, 1010 + n * 10, 10, 0));
        assert_eq!(
            small(&files([(1, 1000, 1000, 0)].into_iter().chain(new(7)))),
            []
        );
        assert_eq!(
            small(&files([(1, 1000, 1000, 0)].into_iter().chain(new(8)))),
            [Compaction::Keys((1001, 1080), 8)]
        );
    }

    #[test]
    fn files_are_joined_within_their_tier_and_partition() {
        let mut files = files((0..17).map(|n| (n * 10, n * 10 + 9, 10, 0)));
        files[0].path = "s3://cold/1-ducklake-0".into();
        assert_eq!(small(&files), [Compaction::Keys((10, 169), 16)]);
        for file in files.iter_mut() {
            file.partition = (file.id % 2).to_string();
        }
        // The partition of even ids has only seven warm files.
        files.pop();
        assert_eq!(
            ids(&small_files(&files, FILE_BYTES)),
            [[1, 3, 5, 7, 9, 11, 13, 15]]
        );
    }

    #[test]
    fn deltas_are_joined_with_each_other() {
        let deltas = |count| {
            [(1, 10_000, 10_000, 0)]
                .into_iter()
                .chain((0..count).map(|n| (n + 1, 9_990 + n, 10, 0)))
        };
        assert_eq!(small(&files(deltas(7))), []);
        assert_eq!(ids(&small(&files(deltas(8)))), [[1, 2, 3, 4, 5, 6, 7, 8]]);
        assert_eq!(
            ids(&small(&files([(1, 1000, 1000, 0), (5, 995, 30, 16)]))),
            [[1]]
        );
    }

    #[test]
    fn no_file_grows_beyond_its_size() {
        let rows = FILE_BYTES / 10 / 9;
        let jobs =
            small(&files((0..20).map(|n| {
                (n * rows as i64, (n + 1) * rows as i64 - 1, rows, 0)
            })));
        assert_eq!(
            jobs.iter().map(Compaction::files).collect::<Vec<_>>(),
            [9, 9]
        );
    }

    #[test]
    fn many_files_are_merged_although_few_fit_into_one() {
        let megabytes = |sizes: &[u64]| files(sizes.iter().map(|size| (0, 0, size * 100_000, 0)));
        let merged = |sizes: &[u64]| ids(&small_files(&megabytes(sizes), FILE_BYTES));

        assert!(merged(&[10; 7]).is_empty());
        assert_eq!(merged(&[10; 8]), [[0, 1, 2, 3]]);
        assert!(merged(&[512, 256, 256, 48, 48, 30, 30, 30, 1]).is_empty());
    }

    #[test]
    fn dirty_files_share_a_transaction_up_to_the_size_of_a_file() {
        // Each file has 20 MB of live rows, and the last one is clean.
        let mut files = files((0..5).map(|n| (n, n, 4_000_000, 2_000_000)));
        files[0].path = "s3://cold/1-ducklake-0".into();
        files[4].deleted = 0;
        assert_eq!(
            ids(&dirty_files(&files, 0.25, FILE_BYTES)),
            [vec![1, 2], vec![3], vec![0]]
        );
    }
}
