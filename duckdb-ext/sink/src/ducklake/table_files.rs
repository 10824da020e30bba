//! Chooses the files of a table that DuckLake rewrites and merges
//! (docs/design/lakes.md#maintenance).
//!
//! A file is copied only if its deletions are costly, or together with at least as many bytes of
//! other files. The bytes written therefore follow the changes, and not the size of the table.

use std::collections::{BTreeMap, HashMap};

use super::compaction::{MANY_FILES, small_runs};
use super::files::number;
use crate::Connection;
use crate::tiered::DataFile;
use maniac_model::error::Result;
use maniac_model::sql::{Sql, sql};

/// Copying this many bytes costs less than the commit that follows.
const NEGLIGIBLE_BYTES: u64 = 256 << 10;
/// DuckLake writes a file's whole list of deleted rows in each batch that extends it, at about four
/// bytes for each. A list is expensive if it has this many rows, and `LIST_WRITES` copies of it are
/// larger than the file.
const LONG_LIST_ROWS: u64 = 16_384;
const LIST_WRITES: u64 = 256;

/// The current data files of a table.
#[derive(Default)]
pub(crate) struct TableFiles(Vec<DataFile>);

/// A compaction in one table.
pub(crate) struct Job {
    /// DuckLake's function and its named argument, if they can select the files.
    pub call: Option<(&'static str, Sql)>,
    /// The paths of the files, in groups that each become one file.
    pub groups: Vec<Vec<String>>,
}

impl Job {
    fn new(call: Option<(&'static str, Sql)>, groups: &[Vec<&DataFile>]) -> Option<Job> {
        let paths = |group: &Vec<&DataFile>| group.iter().map(|file| file.path.clone()).collect();
        (!groups.is_empty()).then(|| Job {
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
        for row in rows {
            let [name, path, partition] =
                [0, 1, 5].map(|index| row[index].clone().unwrap_or_default());
            let [rows, deleted, bytes] =
                [2, 3, 4].map(|index| number(&row, index).unwrap_or(0) as u64);
            let table = tables.entry(name.to_ascii_lowercase()).or_default();
            table.0.push(DataFile {
                path,
                rows,
                deleted,
                bytes,
                partition,
                ..DataFile::default()
            });
        }
        Ok(tables)
    }

    /// Plans to rewrite the files of which `share` is deleted, those with an expensive list of
    /// deleted rows, and many small files with deletions.
    pub(crate) fn rewrites(&self, share: f64) -> Vec<Job> {
        let call = |share: f64| {
            Some((
                "ducklake_rewrite_data_files",
                sql!("delete_threshold => {share}"),
            ))
        };
        let with_deletions = self.0.iter().filter(|file| file.deleted > 0);
        let (due, others): (Vec<&DataFile>, Vec<_>) =
            with_deletions.partition(|file| deleted_share(file) >= share);
        let (tiny, large): (Vec<&DataFile>, Vec<_>) = due
            .into_iter()
            .partition(|file| file.bytes < NEGLIGIBLE_BYTES);
        let due: Vec<_> = large
            .into_iter()
            .map(|file| vec![file])
            .chain((!tiny.is_empty()).then_some(tiny))
            .collect();
        let mut groups = small_runs(
            others
                .iter()
                .copied()
                .filter(|file| !has_expensive_list(file)),
        );
        groups.extend(
            others
                .iter()
                .filter(|file| has_expensive_list(file))
                .map(|file| vec![*file]),
        );
        // The margin covers the rounding of the number in a statement.
        let threshold = groups
            .iter()
            .flatten()
            .map(|file| deleted_share(file) * 0.999)
            .fold(share, f64::min);
        let copied: u64 = others
            .iter()
            .filter(|file| deleted_share(file) >= threshold)
            .map(|file| file.bytes)
            .sum();
        let wanted: u64 = groups.iter().flatten().map(|file| file.bytes).sum();
        if copied <= NEGLIGIBLE_BYTES.max(2 * wanted) {
            Vec::from_iter(Job::new(call(threshold), &[due, groups].concat()))
        } else {
            Job::new(call(share), &due)
                .into_iter()
                .chain(Job::new(None, &groups))
                .collect()
        }
    }

    /// Plans to merge many small files without deletions.
    pub(crate) fn merge(&self) -> Option<Job> {
        let mut partitions: BTreeMap<&str, Vec<&DataFile>> = BTreeMap::new();
        for file in self.0.iter().filter(|file| file.deleted == 0) {
            partitions.entry(&file.partition).or_default().push(file);
        }
        let mut groups = Vec::new();
        for mut files in partitions.into_values() {
            let runs = small_runs(files.iter().copied());
            files.retain(|file| file.bytes < NEGLIGIBLE_BYTES);
            groups.extend(if runs.is_empty() && files.len() >= MANY_FILES {
                vec![files]
            } else {
                runs
            });
        }
        let bytes = groups
            .iter()
            .flatten()
            .map(|file| file.bytes + 1)
            .fold(NEGLIGIBLE_BYTES, u64::max);
        Job::new(
            Some((
                "ducklake_merge_adjacent_files",
                sql!("max_file_size => {bytes}"),
            )),
            &groups,
        )
    }
}

fn deleted_share(file: &DataFile) -> f64 {
    file.deleted as f64 / file.rows.max(1) as f64
}

fn has_expensive_list(file: &DataFile) -> bool {
    file.deleted >= LONG_LIST_ROWS && file.deleted * 4 * LIST_WRITES >= file.bytes
}
