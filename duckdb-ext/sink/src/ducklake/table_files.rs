//! Chooses the files of a table that DuckLake rewrites and merges (design note 100).
//!
//! A file is copied only if much of it is deleted, or together with at least as many bytes of other
//! files. The bytes written therefore follow the changes, and not the size of the table.

use std::collections::HashMap;

use super::compaction::{MANY_FILES, small_runs};
use super::files::number;
use crate::Connection;
use crate::tiered::DataFile;
use maniac_model::error::Result;
use maniac_model::sql::{literal, sql};

/// Copying this many bytes costs less than the commit that follows.
const NEGLIGIBLE_BYTES: u64 = 256 << 10;
/// If files cannot be selected by name, this many small ones justify rewriting large ones too.
const TOO_MANY_FILES: usize = 64;

/// The current data files of a table.
#[derive(Default)]
pub struct TableFiles {
    files: Vec<DataFile>,
    /// True if a column shadows DuckLake's virtual column `filename`.
    hides_filename: bool,
}

/// The work of the step `rewrite` in one table.
pub struct Rewrite {
    /// DuckLake rewrites the files in which at least this share of the rows is deleted.
    pub threshold: Option<f64>,
    /// The paths of groups of small files that no threshold separates from a large one.
    pub by_name: Vec<Vec<String>>,
}

impl TableFiles {
    /// Returns the files of the tables in the mirror's schema, by table name in ASCII lowercase.
    pub fn read(Connection { session, target, .. }: &Connection) -> Result<HashMap<String, TableFiles>> {
        let catalog = target.metadata();
        let current = |table: &'static str| sql!("(FROM {catalog}.ducklake_{table} WHERE end_snapshot IS NULL)");
        // DuckLake combines only files of one schema version, so that counts as a partition value.
        let rows = session.query(&sql!(
            "SELECT table_name, f.path, record_count::VARCHAR, delete_count::VARCHAR, f.file_size_bytes::VARCHAR, \
               concat((SELECT max(schema_version) FROM {catalog}.ducklake_schema_versions AS v \
                       WHERE v.table_id = t.table_id AND v.begin_snapshot <= f.begin_snapshot), \
                      (SELECT list(partition_value ORDER BY partition_key_index)::VARCHAR \
                       FROM {catalog}.ducklake_file_partition_value AS p WHERE p.data_file_id = f.data_file_id)), \
               (t.table_id IN (SELECT table_id FROM {} WHERE lower(column_name) = 'filename'))::VARCHAR \
             FROM {} AS s JOIN {} AS t USING (schema_id) JOIN {} AS f USING (table_id) \
               LEFT JOIN {} AS d ON d.data_file_id = f.data_file_id WHERE lower(schema_name) = lower({})",
            current("column"),
            current("schema"),
            current("table"),
            current("data_file"),
            current("delete_file"),
            literal(&target.schema)
        ))?;
        let mut tables: HashMap<String, TableFiles> = HashMap::new();
        for row in rows {
            let [name, path, partition] = [0, 1, 5].map(|index| row[index].clone().unwrap_or_default());
            let [rows, deleted, bytes] = [2, 3, 4].map(|index| number(&row, index).unwrap_or(0) as u64);
            let table = tables.entry(name.to_ascii_lowercase()).or_default();
            table.files.push(DataFile { path, rows, deleted, bytes, partition, ..DataFile::default() });
            table.hides_filename = row[6].as_deref() == Some("true");
        }
        Ok(tables)
    }

    /// Plans to rewrite the files of which `share` is deleted, and many small files with deletions.
    pub fn rewrite(&self, share: f64) -> Rewrite {
        let with_deletions = self.files.iter().filter(|file| file.deleted > 0);
        let (due, others): (Vec<&DataFile>, Vec<_>) = with_deletions.partition(|file| deleted_share(file) >= share);
        let threshold = (!due.is_empty()).then_some(share);
        let runs = small_runs(others.iter().copied());
        let small = runs.concat();
        let Some(lowest) = small.iter().copied().map(deleted_share).reduce(f64::min) else {
            return Rewrite { threshold, by_name: Vec::new() };
        };
        // The margin covers the rounding of the number in a statement.
        let lowest = lowest * 0.999;
        let copied: u64 = others.iter().filter(|file| deleted_share(file) >= lowest).map(|file| file.bytes).sum();
        let wanted: u64 = small.iter().map(|file| file.bytes).sum();
        if copied <= NEGLIGIBLE_BYTES.max(2 * wanted) || self.hides_filename && small.len() >= TOO_MANY_FILES {
            return Rewrite { threshold: Some(lowest), by_name: Vec::new() };
        }
        let paths = |run: &Vec<&DataFile>| run.iter().map(|file| file.path.clone()).collect();
        let by_name = runs.iter().filter(|_| !self.hides_filename).map(paths).collect();
        Rewrite { threshold, by_name }
    }

    /// Returns the size below which files without deletions are merged, if a merge is due.
    pub fn merge_below(&self) -> Option<u64> {
        let clean = self.files.iter().filter(|file| file.deleted == 0);
        let largest = small_runs(clean.clone()).iter().flatten().map(|file| file.bytes + 1).max();
        let tiny = clean.filter(|file| file.bytes < NEGLIGIBLE_BYTES).count();
        largest.max((tiny >= MANY_FILES).then_some(NEGLIGIBLE_BYTES))
    }
}

fn deleted_share(file: &DataFile) -> f64 {
    file.deleted as f64 / file.rows.max(1) as f64
}
