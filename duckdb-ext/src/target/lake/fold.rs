//! Targeted compaction in the lake of a tiered mirror.
//!
//! ```text
//!   keys     1 ...................................................... 9,000
//!   base     [ 2% deleted ][ 7% deleted ][ new ][ new ][ new ]       each has most of the rows in its range
//!   deltas   [ . .  .   . .   .  . . .  ]                            rows that were changed, wherever their keys are
//!                          └── folded ──┘└───── joined ─────┘
//! ```
//!
//! DuckLake's own rewrite drops deleted rows, but leaves their successors in the deltas. Here a range is deleted and inserted again
//! in order, in an ordinary transaction. A file of which every row is deleted leaves the table.
//!
//! The catalog's bounds tell base files from deltas only where the key is a rowid. With another key, a file's range is asked of its
//! rows, and much smaller files count as its deltas.

use std::cmp::Reverse;

use maniac_base::Version;

use super::connection::LakeConnection;
use crate::error::{Error, Result};
use crate::schema::{MirrorTable, quote, quote_texts};
use crate::target::tiering::{Axis, File, Rules};

/// What a base file is to have.
pub const FILE_BYTES: u64 = 256_000_000;
/// So many small files are worth joining.
const MANY_FILES: usize = 8;
const FOLDED: &str = "temp.main._maniac_folded";

/// Rows that are to be written anew, as one file or a few.
#[derive(Debug, PartialEq)]
pub enum Fold {
    /// From the first key to the last. So many base files have them.
    Keys((i64, i64), usize),
    /// Those of files, by their paths. If their keys are known, the table's other files need not be opened.
    Files(Vec<String>, Option<(i64, i64)>),
    /// Those of a file, and those of its deltas that lie between them in the table's `order`. Both are given by their paths.
    Around(String, Vec<String>),
}

/// Whether a mapping has chosen the table's partitions or its order.
pub fn has_layout(table: &MirrorTable) -> bool {
    table.projection.as_ref().is_some_and(|projection| !projection.lake_layout().is_empty())
}

/// Whether a table's files are folded by ranges of rowids.
pub fn is_by_rowids(table: &MirrorTable) -> bool {
    table.key_is_rowid && !has_layout(table)
}

/// Whether rows can be found by their files. A column may hide DuckLake's `filename`.
pub fn shows_files(table: &MirrorTable) -> bool {
    !table.shown().iter().any(|(name, _)| name.eq_ignore_ascii_case("filename"))
}

/// The columns that a table's files are sorted by, as places among those that are shown: its key, after its times if its rows move
/// by those. None for a table with a layout.
fn order(rules: &Rules, table: &MirrorTable) -> Vec<usize> {
    if has_layout(table) {
        return Vec::new();
    }
    let time = if let Some(Axis::Time(place)) = Axis::of(rules, table) { Some(place) } else { None };
    let shown = table.shown();
    let key = table.key_columns().filter_map(|column| shown.iter().position(|(name, _)| *name == column.name));
    time.into_iter().chain(key).collect()
}

/// The clause that brings whole rows into that order, with a space in front.
pub fn order_by(rules: &Rules, table: &MirrorTable) -> String {
    let numbers: Vec<String> = order(rules, table).iter().map(|place| (place + 1).to_string()).collect();
    if numbers.is_empty() { String::new() } else { format!(" ORDER BY {}", numbers.join(", ")) }
}

/// The base files of which more than a part of the rows is deleted.
pub fn dirty(files: &[File], ratio: f64) -> Vec<Fold> {
    let dirty = parted(files).0.into_iter().filter(|file| is_dirty(file, ratio));
    dirty.filter_map(|file| Some(Fold::Keys(file.keys?, 1))).collect()
}

/// The same of a table with another key, the largest first. A file's deltas are the files of which it has more than twice the rows.
pub fn dirty_around(files: &[File], ratio: f64) -> Vec<Fold> {
    let mut dirty: Vec<&File> = files.iter().filter(|file| is_dirty(file, ratio)).collect();
    dirty.sort_by_key(|file| Reverse(file.rows));
    let deltas =
        |base: &File| files.iter().filter(|file| file.rows * 2 < base.rows).map(|file| file.path.clone()).collect();
    dirty.into_iter().map(|base| Fold::Around(base.path.clone(), deltas(base))).collect()
}

/// The same of a table with a layout: each such file by itself.
pub fn dirty_files(files: &[File], ratio: f64) -> Vec<Fold> {
    files.iter().filter(|file| is_dirty(file, ratio)).map(|file| Fold::of(&[file])).collect()
}

fn is_dirty(file: &File, ratio: f64) -> bool {
    file.deleted as f64 > file.rows as f64 * ratio
}

/// Small base files that are neighbours, and deltas that are many or mostly deleted. Cold files are not joined with warm ones.
pub fn small(files: &[File]) -> Vec<Fold> {
    let (bases, deltas) = parted(files);
    let of_bases = bases
        .chunk_by(|one, other| one.is_cold() == other.is_cold())
        .flat_map(runs)
        .filter_map(|run| Some(Fold::Keys(keys_of(run)?, run.len())));
    let (cold, warm): (Vec<&File>, _) = deltas.into_iter().partition(|file| file.is_cold());
    let of_deltas = [cold, warm].into_iter().filter_map(|mut deltas| {
        let mut chosen: Vec<&File> = deltas.extract_if(.., |file| file.deleted > file.live()).collect();
        deltas.sort_by_key(|file| Reverse(file.bytes));
        chosen.extend(runs(&deltas).into_iter().next().unwrap_or_default());
        (!chosen.is_empty()).then(|| Fold::of(&chosen))
    });
    // The deltas first: folds of keys may leave nothing of them.
    of_deltas.chain(of_bases).collect()
}

/// The same of a table that is not folded by rowids: small files of one partition and tier.
pub fn small_files(files: &[File]) -> Vec<Fold> {
    let place = |file: &File| (file.is_cold(), file.partition.clone());
    let mut files: Vec<&File> = files.iter().collect();
    files.sort_by_cached_key(|file| (place(file), Reverse(file.bytes)));
    files.chunk_by(|one, other| place(one) == place(other)).flat_map(runs).map(Fold::of).collect()
}

/// The least and the greatest key, if all files tell theirs.
fn keys_of(files: &[&File]) -> Option<(i64, i64)> {
    let keys: Vec<(i64, i64)> = files.iter().map(|file| file.keys).collect::<Option<_>>()?;
    keys.into_iter().reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)))
}

/// The base files in the order of their keys, and the deltas. How many rows other files have in a file's range is estimated as if
/// their keys were spread evenly.
fn parted(files: &[File]) -> (Vec<&File>, Vec<&File>) {
    let within = |other: &File, (first, last): (i64, i64)| {
        let Some((least, greatest)) = other.keys else { return 0.0 };
        let shared = i128::from(last.min(greatest)) - i128::from(first.max(least)) + 1;
        other.live() as f64 * shared.max(0) as f64 / (greatest.abs_diff(least) as f64 + 1.0)
    };
    let is_base = |file: &&File| {
        let others = files.iter().filter(|other| other.id != file.id);
        file.keys.is_some_and(|keys| file.rows as f64 > others.map(|other| within(other, keys)).sum())
    };
    let (mut bases, deltas): (Vec<&File>, _) = files.iter().partition(is_base);
    bases.sort_by_key(|file| file.keys);
    (bases, deltas)
}

/// Stretches of files that fit into one. None is more than half of its stretch, so that a row is written again once for each time
/// that its file doubles.
fn runs<'f>(files: &'f [&'f File]) -> Vec<&'f [&'f File]> {
    let (mut runs, mut start) = (Vec::new(), 0);
    while start < files.len() {
        let fitting = files[start..].iter().scan(0, |sum, file| {
            *sum += file.bytes;
            (*sum <= FILE_BYTES).then_some(())
        });
        let run = &files[start..start + fitting.count()];
        let bytes: u64 = run.iter().map(|file| file.bytes).sum();
        let is_worth_it = run.len() >= MANY_FILES && run.iter().all(|file| file.bytes * 2 <= bytes);
        runs.extend(is_worth_it.then_some(run));
        start += if is_worth_it { run.len() } else { 1 };
    }
    runs
}

impl Fold {
    fn of(files: &[&File]) -> Fold {
        Fold::Files(files.iter().map(|file| file.path.clone()).collect(), keys_of(files))
    }

    pub fn is_possible(&self, table: &MirrorTable) -> bool {
        matches!(self, Fold::Keys(..)) || shows_files(table)
    }

    pub fn files(&self) -> u64 {
        match self {
            Fold::Keys(_, files) => *files as u64,
            Fold::Files(paths, _) => paths.len() as u64,
            Fold::Around(..) => 1,
        }
    }

    /// What its rows meet. `name` is the table's in the lake.
    fn condition(&self, rules: &Rules, table: &MirrorTable, name: &str) -> String {
        let between = |(first, last): (i64, i64)| format!("{} BETWEEN {first} AND {last}", table.key_list());
        let is_in = |paths: &[String]| {
            let names = paths.iter().map(|path| path.rsplit('/').next().unwrap_or_default().to_string());
            format!("parse_filename(filename) IN ({})", quote_texts(&names.collect::<Vec<_>>()))
        };
        match self {
            Fold::Keys(keys, _) => between(*keys),
            Fold::Files(paths, keys) => {
                format!("{} AND {}", keys.map_or_else(|| "true".to_string(), between), is_in(paths))
            }
            Fold::Around(base, deltas) => {
                let base = std::slice::from_ref(base);
                let (in_base, in_any) = (is_in(base), is_in(&[base, deltas].concat()));
                let Some(&first) = order(rules, table).first().filter(|_| !deltas.is_empty()) else { return in_base };
                let column = quote(table.shown()[first].0);
                let [least, greatest] =
                    ["min", "max"].map(|end| format!("(SELECT {end}({column}) FROM {name} WHERE {in_base})"));
                format!("{in_any} AND ({in_base} OR {column} BETWEEN {least} AND {greatest})")
            }
        }
    }

    /// Does it in a transaction of its own. The mirror shows `version`.
    pub fn run(&self, lake: &mut LakeConnection, rules: &Rules, table: &MirrorTable, version: Version) -> Result<()> {
        let name = lake.connection.target.table(&table.name);
        let (condition, order) = (self.condition(rules, table, &name), order_by(rules, table));
        lake.applied.lost_count();
        lake.prepare_inserts()?;
        lake.transaction(|lake| {
            lake.check_owner()?;
            let session = &lake.connection.session;
            session.run(&format!("CREATE OR REPLACE TEMP TABLE {FOLDED} AS FROM {name} WHERE {condition}"))?;
            let deleted = session.run(&format!("DELETE FROM {name} WHERE {condition}"))?;
            let inserted = session.run(&format!("INSERT INTO {name} FROM {FOLDED}{order}"))?;
            session.run(&format!("DROP TABLE {FOLDED}"))?;
            if deleted != inserted {
                return Err(Error::source(format!("{deleted} rows of {} would have become {inserted}", table.name)));
            }
            lake.mark(&format!("{} folded, at version {version}", table.name), Some(version))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Files by their first and last keys, their rows and those that are deleted. A row has ten bytes.
    fn files(files: impl IntoIterator<Item = (i64, i64, u64, u64)>) -> Vec<File> {
        let file = |(id, (first, last, rows, deleted))| File {
            id,
            path: format!("{id}"),
            rows,
            deleted,
            bytes: rows * 10,
            keys: Some((first, last)),
            ..File::default()
        };
        (0..).zip(files).map(file).collect()
    }

    #[test]
    fn only_dirty_base_files_are_folded() {
        // The third is a delta, of which many rows have changed again.
        let files = files([(1, 1000, 1000, 50), (1001, 2000, 1000, 51), (3, 1990, 141, 40), (2001, 2010, 10, 0)]);
        assert_eq!(dirty(&files, 0.05), [Fold::Keys((1001, 2000), 1)]);
        assert_eq!(small(&files), []);
    }

    #[test]
    fn new_files_are_joined_without_the_old_one() {
        let new = |count: i64| (0..count).map(|n| (1001 + n * 10, 1010 + n * 10, 10, 0));
        assert_eq!(small(&files([(1, 1000, 1000, 0)].into_iter().chain(new(7)))), []);
        assert_eq!(small(&files([(1, 1000, 1000, 0)].into_iter().chain(new(8)))), [Fold::Keys((1001, 1080), 8)]);
    }

    #[test]
    fn files_are_joined_within_their_tier_and_partition() {
        let mut files = files((0..17).map(|n| (n * 10, n * 10 + 9, 10, 0)));
        files[0].path = "s3://cold/1-ducklake-0".into();
        assert_eq!(small(&files), [Fold::Keys((10, 169), 16)]);
        files.iter_mut().for_each(|file| file.partition = (file.id % 2).to_string());
        assert_eq!(small_files(&files).iter().map(Fold::files).collect::<Vec<_>>(), [8, 8]);
    }

    #[test]
    fn deltas_are_joined_with_each_other() {
        let deltas = |count| [(1, 10_000, 10_000, 0)].into_iter().chain((0..count).map(|n| (n + 1, 9_990 + n, 10, 0)));
        assert_eq!(small(&files(deltas(7))), []);
        assert_eq!(
            small(&files(deltas(8))),
            [Fold::Files((1..=8).map(|id| id.to_string()).collect(), Some((1, 9_997)))]
        );
        assert_eq!(
            small(&files([(1, 1000, 1000, 0), (5, 995, 30, 16)])),
            [Fold::Files(vec!["1".to_string()], Some((5, 995)))]
        );
    }

    #[test]
    fn no_file_grows_beyond_its_size() {
        let rows = FILE_BYTES / 10 / 9;
        let folds = small(&files((0..20).map(|n| (n * rows as i64, (n + 1) * rows as i64 - 1, rows, 0))));
        assert_eq!(folds.iter().map(Fold::files).collect::<Vec<_>>(), [9, 9]);
    }
}
