//! Targeted compaction in the lake of a tiered mirror.
//!
//! ```text
//!   keys     1 ......................................... 9,000
//!   base     [ 2% deleted ][ 7% deleted ][ new ][ new ][ new ]   most rows of a key range
//!   deltas   [ . .  .   . .   .  . . .  ]                        updated rows with any keys
//!                          └─ rewritten ┘└───── merged ──────┘
//! ```
//!
//! DuckLake's own rewrite drops deleted rows, but leaves their new versions in the delta files.
//! This module instead deletes a key range and reinserts it in order, in an ordinary transaction.
//! DuckLake removes files whose rows are all deleted.
//!
//! The catalog's bounds distinguish base files from deltas only for rowid keys. For other keys, a
//! file's range is computed from its rows, and much smaller files count as its deltas.
//!
//! A *tiered* mirror keeps recent rows in native tables and all rows in a lake. Its old files may
//! have been moved to cold storage; these are *cold*, and the others *warm*. A table's *layout* is
//! the partitioning and sort order that its mapping declares.

use std::cmp::Reverse;

use maniac_base::Version;
use maniac_model::config::TierRules;

use super::connection::LakeConnection;
use super::settings::FILE_BYTES;
use crate::Connection;
use crate::tiered::{DataFile, TieringKey};
use maniac_model::error::{Error, Result};
use maniac_model::schema::MirrorTable;
use maniac_model::sql::{Joined, Sql, ident, literals, sql};

/// The minimum number of small files for a merge.
pub(crate) const MANY_FILES: usize = 8;
/// The commit message of every compaction has this text between its table and its version.
pub(crate) const COMPACTED: &str = " compacted at version ";
const STAGING_TABLE: &str = "temp.main._maniac_compacted";

/// A set of rows to be rewritten into one or a few files.
#[derive(Debug, PartialEq)]
pub(crate) enum Compaction {
    /// An inclusive key range, and the number of base files in it.
    Keys((i64, i64), usize),
    /// The paths of whole files. Their key range, if known, lets DuckLake skip other files.
    Files(Vec<String>, Option<(i64, i64)>),
    /// The paths of a base file and of its deltas. Only delta rows within the base file's range of
    /// the first sort column are included.
    Around(String, Vec<String>),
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
fn order(rules: &TierRules, table: &MirrorTable) -> Vec<usize> {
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
        .filter_map(|column| visible.iter().position(|(name, _)| *name == column.name));
    time.into_iter().chain(key).collect()
}

/// Returns the ORDER BY clause for `order`, with a leading space.
pub(crate) fn order_by(rules: &TierRules, table: &MirrorTable) -> Sql {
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

/// Plans the rewrites for a table with its own partitions or sort order: one for each file with too
/// many deleted rows.
pub(crate) fn dirty_files(files: &[DataFile], ratio: f64) -> Vec<Compaction> {
    files
        .iter()
        .filter(|file| is_dirty(file, ratio))
        .map(|file| Compaction::of(&[file]))
        .collect()
}

fn is_dirty(file: &DataFile, ratio: f64) -> bool {
    file.deleted as f64 > file.rows as f64 * ratio
}

/// Plans merges of adjacent small base files, and of deltas that are numerous or mostly deleted.
/// Cold and warm files are merged separately.
pub(crate) fn small(files: &[DataFile]) -> Vec<Compaction> {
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
        if let Some(run) = runs(&deltas).first() {
            chosen.extend_from_slice(run);
        }
        if !chosen.is_empty() {
            compactions.push(Compaction::of(&chosen));
        }
    }

    for same_tier in bases.chunk_by(|one, other| one.is_cold() == other.is_cold()) {
        for run in runs(same_tier) {
            if let Some(keys) = keys_of(run) {
                compactions.push(Compaction::Keys(keys, run.len()));
            }
        }
    }
    compactions
}

/// Plans merges of small files within each partition and tier, ignoring their keys.
pub(crate) fn small_files(files: &[DataFile]) -> Vec<Compaction> {
    small_runs(files.iter())
        .iter()
        .map(|run| Compaction::of(run))
        .collect()
}

/// Returns the groups of small files that are worth merging, within each partition and tier.
pub(crate) fn small_runs<'f>(files: impl Iterator<Item = &'f DataFile>) -> Vec<Vec<&'f DataFile>> {
    let group = |file: &DataFile| (file.is_cold(), file.partition.clone());
    let mut files: Vec<&DataFile> = files.collect();
    files.sort_by_cached_key(|file| (group(file), Reverse(file.bytes)));
    files
        .chunk_by(|one, other| group(one) == group(other))
        .flat_map(runs)
        .map(<[_]>::to_vec)
        .collect()
}

/// Returns the minimum and maximum key, if every file has key statistics.
fn keys_of(files: &[&DataFile]) -> Option<(i64, i64)> {
    let keys: Vec<(i64, i64)> = files.iter().map(|file| file.keys).collect::<Option<_>>()?;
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
fn runs<'s, 'f>(files: &'s [&'f DataFile]) -> Vec<&'s [&'f DataFile]> {
    let mut runs = Vec::new();
    let mut start = 0;
    while start < files.len() {
        let mut end = start;
        let mut bytes = 0;
        while end < files.len() && bytes + files[end].bytes <= FILE_BYTES {
            bytes += files[end].bytes;
            end += 1;
        }

        let run = &files[start..end];
        let is_worthwhile =
            run.len() >= MANY_FILES && run.iter().all(|file| file.bytes * 2 <= bytes);
        if is_worthwhile {
            runs.push(run);
            start = end;
        } else {
            start += 1;
        }
    }
    runs
}

impl Compaction {
    fn of(files: &[&DataFile]) -> Compaction {
        Compaction::Files(
            files.iter().map(|file| file.path.clone()).collect(),
            keys_of(files),
        )
    }

    /// Returns the number of files that the report of this compaction counts.
    pub(crate) fn files(&self) -> u64 {
        match self {
            Compaction::Keys(_, files) => *files as u64,
            Compaction::Files(paths, _) => paths.len() as u64,
            Compaction::Around(..) => 1,
        }
    }

    /// Returns the predicate that selects the rows.
    fn condition(&self, connection: &Connection, rules: &TierRules, table: &MirrorTable) -> Sql {
        let name = connection.target.table(&table.name);
        let is_in = |paths: &[String]| is_in(connection, &table.name, paths);
        let between =
            |(first, last): (i64, i64)| sql!("{} BETWEEN {first} AND {last}", table.key_list());
        match self {
            Compaction::Keys(keys, _) => between(*keys),
            Compaction::Files(paths, keys) => {
                sql!(
                    "{} AND {}",
                    keys.map_or_else(|| Sql::new("true"), between),
                    is_in(paths)
                )
            }
            // This selects the base file's rows, and those of its deltas that sort within it.
            Compaction::Around(base, deltas) => {
                let base = std::slice::from_ref(base);
                let in_base = is_in(base);
                let in_any = is_in(&[base, deltas].concat());
                if deltas.is_empty() {
                    return in_base;
                }
                // Without a sort column, the base file has no range by which delta rows could be
                // chosen.
                let Some(&first) = order(rules, table).first() else {
                    return in_base;
                };
                let column = ident(table.output_columns()[first].0);
                let bound = |function: &'static str| {
                    sql!("(SELECT {function}({column}) FROM {name} WHERE {in_base})")
                };
                let min = bound("min");
                let max = bound("max");
                sql!("{in_any} AND ({in_base} OR {column} BETWEEN {min} AND {max})")
            }
        }
    }

    /// Runs the compaction in its own transaction. `version` is the applied version.
    pub(crate) fn run(
        &self,
        lake: &mut LakeConnection,
        rules: &TierRules,
        table: &MirrorTable,
        version: Version,
    ) -> Result<()> {
        let condition = self.condition(&lake.connection, rules, table);
        let order = order_by(rules, table);
        reinsert(lake, &table.name, &condition, &order, version)
    }
}

/// Rewrites whole files that DuckLake's own compaction cannot select, by deleting and inserting
/// their rows.
pub(crate) fn reinsert_files(
    lake: &mut LakeConnection,
    table: &str,
    paths: &[String],
    version: Version,
) -> Result<()> {
    let condition = is_in(&lake.connection, table, paths);
    reinsert(lake, table, &condition, &Sql::default(), version)
}

/// Returns the predicate that selects a table's rows in these files.
fn is_in(
    Connection {
        session, target, ..
    }: &Connection,
    table: &str,
    paths: &[String],
) -> Sql {
    let names = paths
        .iter()
        .map(|path| path.rsplit('/').next().unwrap_or_default());
    let is_in = sql!("parse_filename(filename) IN ({})", literals(names));
    let columns = target.columns(session, table).unwrap_or_default();
    let shadows_filename = columns
        .iter()
        .any(|(name, _)| name.eq_ignore_ascii_case("filename"));
    if !shadows_filename {
        return is_in;
    }

    // The table's own column `filename` hides DuckLake's virtual column of that name. Renaming all
    // of the table's columns uncovers it.
    let aliases = (0..columns.len())
        .map(|index| sql!("c{index}"))
        .joined(", ");
    sql!(
        "rowid IN (SELECT rowid FROM {} AS renamed({aliases}) WHERE {is_in})",
        target.table(table)
    )
}

/// Deletes the rows that match `condition` and inserts them again, in a new transaction. `order` is
/// an ORDER BY clause with a leading space, or empty.
fn reinsert(
    lake: &mut LakeConnection,
    table: &str,
    condition: &Sql,
    order: &Sql,
    version: Version,
) -> Result<()> {
    let name = lake.connection.target.table(table);
    let message = format!("{table}{COMPACTED}{version}");
    lake.transaction(&message, Some(version), |connection| {
        // No metadata table is written, so the commit need not look for new files of those.
        connection.with_continuity(|continuity| continuity.files().writes_only(table));
        let session = &connection.session;
        // The statements may take minutes without being reported as stuck.
        let _bulk = session.activity().bulk_work();
        session.run(&sql!("CREATE OR REPLACE TEMP TABLE {STAGING_TABLE} AS FROM {name} WHERE {condition}"))?;
        let deleted = session.run(&sql!("DELETE FROM {name} WHERE {condition}"))?;
        let inserted = session.run(&sql!("INSERT INTO {name} FROM {STAGING_TABLE}{order}"))?;
        session.run(&sql!("DROP TABLE {STAGING_TABLE}"))?;

        if deleted != inserted {
            return Err(Error::source(format!(
                "compaction of {table} was rolled back: it deleted {deleted} rows but inserted {inserted}"
            )));
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert_eq!(
            small_files(&files)
                .iter()
                .map(Compaction::files)
                .collect::<Vec<_>>(),
            [8, 8]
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
        assert_eq!(
            small(&files(deltas(8))),
            [Compaction::Files(
                (1..=8).map(|id| id.to_string()).collect(),
                Some((1, 9_997))
            )]
        );
        assert_eq!(
            small(&files([(1, 1000, 1000, 0), (5, 995, 30, 16)])),
            [Compaction::Files(vec!["1".to_string()], Some((5, 995)))]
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
}
