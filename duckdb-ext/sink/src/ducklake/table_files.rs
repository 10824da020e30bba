//! Chooses the files of a table that DuckLake rewrites and merges
//! (docs/design/lakes.md#maintenance).
//!
//! A file is copied only if its deletions are costly, or together with at least as many bytes of
//! other files. The bytes written therefore follow the changes, and not the size of the table.
//!
//! A *rewrite* copies files without their deleted rows, and a *merge* combines small files.
//! `small_runs` finds groups of many small files of similar sizes, each of which fits into one
//! file.

use std::collections::{BTreeMap, HashMap};

use super::compaction::{MANY_FILES, small_runs};
use crate::Connection;
use crate::tiered::DataFile;
use maniac_duckdb_host::Row;
use maniac_model::error::Result;
use maniac_model::sql::{Sql, sql};

/// Copying this many bytes costs less than the commit that follows.
const NEGLIGIBLE_BYTES: u64 = 256 << 10;
/// DuckLake writes a file's whole list of deleted rows in each batch that extends it, at about four
/// bytes for each. A list is expensive if it has this many rows, and `LIST_WRITES` copies of it are
/// larger than the file.
const LONG_LIST_ROWS: u64 = 16_384;
const LIST_WRITES: u64 = 256;
const BYTES_PER_DELETED_ROW: u64 = 4;
/// Lowers a threshold slightly, so that rounding it in a statement does not exclude a file.
const ROUNDING_MARGIN: f64 = 0.999;

/// The current data files of a table.
#[derive(Default)]
pub(crate) struct TableFiles(Vec<DataFile>);

/// A call of one of DuckLake's compaction functions.
pub(crate) struct LakeCall {
    pub function: &'static str,
    /// The named argument that selects the files.
    pub argument: Sql,
}

/// A compaction in one table.
pub(crate) struct CompactionJob {
    /// The call that selects the files. Without one, their rows are deleted and inserted again.
    pub call: Option<LakeCall>,
    /// The paths of the files, in groups that each become one file.
    pub groups: Vec<Vec<String>>,
}

impl CompactionJob {
    /// Returns `None` if there are no files to compact.
    fn new(call: Option<LakeCall>, groups: &[Vec<&DataFile>]) -> Option<CompactionJob> {
        if groups.is_empty() {
            return None;
        }
        let paths = |group: &Vec<&DataFile>| group.iter().map(|file| file.path.clone()).collect();
        Some(CompactionJob {
            call,
            groups: groups.iter().map(paths).collect(),
        })
    }
}

impl TableFiles {
    /// Returns the files of the tables in the mirror's schema, by table name in ASCII lowercase.
    pub(crate) fn read(
        Connection {
            session, target, ..
        }: &Connection,
    ) -> Result<HashMap<String, TableFiles>> {
        let catalog = target.metadata();
        let current = |table: &'static str| {
            sql!("(FROM {catalog}.ducklake_{table} WHERE end_snapshot IS NULL)")
        };
        // DuckLake combines only files of one schema version, so that counts as a partition value.
        let rows = session.query(&sql!(
            "SELECT table_name, f.path, record_count::VARCHAR, delete_count::VARCHAR, f.file_size_bytes::VARCHAR, \
               concat((SELECT max(schema_version) FROM {catalog}.ducklake_schema_versions AS v \
                       WHERE v.table_id = t.table_id AND v.begin_snapshot <= f.begin_snapshot), \
                      (SELECT list(partition_value ORDER BY partition_key_index)::VARCHAR \
                       FROM {catalog}.ducklake_file_partition_value AS p WHERE p.data_file_id = f.data_file_id)) \
             FROM {} AS t JOIN {} AS f USING (table_id) LEFT JOIN {} AS d ON d.data_file_id = f.data_file_id \
             WHERE schema_id = {}",
            current("table"),
            current("data_file"),
            current("delete_file"),
            target.schema_id()
        ))?;
        let mut tables: HashMap<String, TableFiles> = HashMap::new();
        for mut row in rows.into_iter().map(Row::from) {
            let name: String = row.optional()?.unwrap_or_default();
            let table = tables.entry(name.to_ascii_lowercase()).or_default();
            table.0.push(DataFile {
                path: row.optional()?.unwrap_or_default(),
                rows: row.optional()?.unwrap_or(0),
                deleted: row.optional()?.unwrap_or(0),
                bytes: row.optional()?.unwrap_or(0),
                partition: row.optional()?.unwrap_or_default(),
                ..DataFile::default()
            });
        }
        Ok(tables)
    }

    /// Plans to rewrite the files of which `share` is deleted, those with an expensive list of
    /// deleted rows, and many small files with deletions.
    pub(crate) fn rewrites(&self, share: f64) -> Vec<CompactionJob> {
        let rewrite_from = |share: f64| LakeCall {
            function: "ducklake_rewrite_data_files",
            argument: sql!("delete_threshold => {share}"),
        };
        let with_deletions = self.0.iter().filter(|file| file.deleted > 0);
        let (due, others): (Vec<&DataFile>, Vec<_>) =
            with_deletions.partition(|file| deleted_share(file) >= share);

        // Of the files that have reached the share, the tiny ones are combined.
        let (tiny, large): (Vec<&DataFile>, Vec<_>) = due
            .into_iter()
            .partition(|file| file.bytes < NEGLIGIBLE_BYTES);
        let mut due_groups: Vec<_> = large.into_iter().map(|file| vec![file]).collect();
        if !tiny.is_empty() {
            due_groups.push(tiny);
        }

        // Other files are rewritten early if they are small and many, or have an expensive list.
        let (expensive, cheap): (Vec<&DataFile>, Vec<_>) =
            others.iter().partition(|file| has_expensive_list(file));
        let mut early_groups = small_runs(cheap.into_iter());
        early_groups.extend(expensive.into_iter().map(|file| vec![file]));

        // DuckLake selects files only by their deleted share. A threshold that is low enough for
        // the early files may select others too, so it is used only if that copies few extra bytes.
        let threshold = early_groups
            .iter()
            .flatten()
            .map(|file| deleted_share(file) * ROUNDING_MARGIN)
            .fold(share, f64::min);
        let selected_bytes: u64 = others
            .iter()
            .filter(|file| deleted_share(file) >= threshold)
            .map(|file| file.bytes)
            .sum();
        let early_bytes: u64 = early_groups.iter().flatten().map(|file| file.bytes).sum();
        let mut jobs = Vec::new();
        if selected_bytes <= NEGLIGIBLE_BYTES.max(2 * early_bytes) {
            let groups = [due_groups, early_groups].concat();
            jobs.extend(CompactionJob::new(Some(rewrite_from(threshold)), &groups));
        } else {
            jobs.extend(CompactionJob::new(Some(rewrite_from(share)), &due_groups));
            // Without a call, the rows of exactly these files are deleted and inserted again.
            jobs.extend(CompactionJob::new(None, &early_groups));
        }
        jobs
    }

    /// Plans to merge many small files without deletions.
    pub(crate) fn merge(&self) -> Option<CompactionJob> {
        let mut partitions: BTreeMap<&str, Vec<&DataFile>> = BTreeMap::new();
        for file in self.0.iter().filter(|file| file.deleted == 0) {
            partitions.entry(&file.partition).or_default().push(file);
        }
        let mut groups = Vec::new();
        for mut files in partitions.into_values() {
            let runs = small_runs(files.iter().copied());
            files.retain(|file| file.bytes < NEGLIGIBLE_BYTES);
            // Tiny files are cheap to copy, so they are merged even if their sizes are too uneven
            // for a run.
            if runs.is_empty() && files.len() >= MANY_FILES {
                groups.push(files);
            } else {
                groups.extend(runs);
            }
        }

        // DuckLake selects files by their size, so the limit must exceed that of every chosen file.
        let bytes = groups
            .iter()
            .flatten()
            .map(|file| file.bytes + 1)
            .fold(NEGLIGIBLE_BYTES, u64::max);
        let call = LakeCall {
            function: "ducklake_merge_adjacent_files",
            argument: sql!("max_file_size => {bytes}"),
        };
        CompactionJob::new(Some(call), &groups)
    }
}

fn deleted_share(file: &DataFile) -> f64 {
    file.deleted as f64 / file.rows.max(1) as f64
}

fn has_expensive_list(file: &DataFile) -> bool {
    file.deleted >= LONG_LIST_ROWS
        && file.deleted * BYTES_PER_DELETED_ROW * LIST_WRITES >= file.bytes
}
