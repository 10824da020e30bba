//! Chooses the compression of text columns from a sample, before a large table is loaded.
//!
//! DuckDB analyzes every value with every compression method. For mostly distinct strings, the
//! search for duplicates wastes 15 to 20 percent of the load time. `USING COMPRESSION fsst` skips
//! it, and selects the method that DuckDB would choose anyway: FSST (Fast Static Symbol Table),
//! which compresses strings by their common substrings.

use std::collections::HashSet;
use std::sync::Arc;

use crate::Connection;
use maniac_model::error::Result;
use maniac_model::schema::{ColumnType, MirrorTable};
use maniac_model::source::{BorrowedValue, TableScan};
use maniac_model::sql::{literal, sql};

/// Tables with fewer scan partitions load quickly and are not sampled.
const MIN_PARTS: usize = 64;
const SAMPLE_ROWS: usize = 20_000;
/// A sample with fewer strings is inconclusive.
const MIN_TEXTS: usize = 1_000;
/// At most one string in this many may be a duplicate.
const TEXTS_PER_DUPLICATE: usize = 10;
/// Shorter texts have little to gain.
const MIN_AVERAGE_BYTES: usize = 12;
/// The storage versions that use FSST. Later versions use another method for all strings.
const WITH_FSST: [&str; 3] = ["v1.0.0+", "v1.1.0+", "v1.2.0+"];

/// Returns the indexes of the columns that should use FSST, if the database supports it.
pub(crate) fn fsst_columns(
    Connection {
        session, target, ..
    }: &Connection,
    table: &MirrorTable,
    scan: &Arc<dyn TableScan>,
) -> Result<Vec<usize>> {
    let texts = table
        .columns
        .iter()
        .enumerate()
        .filter(|(_, column)| column.column_type.physical() == ColumnType::Varchar);
    let indexes: Vec<usize> = texts.map(|(index, _)| index).collect();
    if indexes.is_empty() || scan.parts() < MIN_PARTS {
        return Ok(Vec::new());
    }
    let storage_version = session.value(&sql!(
        "SELECT tags['storage_version'] FROM duckdb_databases() WHERE database_name = {}",
        literal(&target.catalog)
    ))?;
    // An empty result leaves the choice to DuckDB.
    if !storage_version.is_some_and(|version| WITH_FSST.contains(&version.as_str())) {
        return Ok(Vec::new());
    }

    let mut samples = vec![Sample::default(); indexes.len()];
    let mut sampled_rows = 0;
    scan.sample().reader(&indexes).read_while(&mut |rows| {
        for (index, sample) in samples.iter_mut().enumerate() {
            for row in 0..rows.len() {
                sample.add(&rows.value(row, index));
            }
        }
        sampled_rows += rows.len();
        sampled_rows < SAMPLE_ROWS
    })?;

    Ok(indexes
        .into_iter()
        .zip(&samples)
        .filter(|(_, sample)| sample.is_mostly_distinct())
        .map(|(index, _)| index)
        .collect())
}

#[derive(Clone, Default)]
struct Sample {
    texts: usize,
    bytes: usize,
    distinct: HashSet<Box<[u8]>>,
}

impl Sample {
    fn add(&mut self, value: &BorrowedValue<'_>) {
        if let BorrowedValue::Text(text) = value {
            self.texts += 1;
            self.bytes += text.len();
            self.distinct.insert(text.as_ref().into());
        }
    }

    /// Returns true if the sample has enough strings, they are long enough, and few are duplicates.
    fn is_mostly_distinct(&self) -> bool {
        self.texts >= MIN_TEXTS
            && self.bytes > self.texts * MIN_AVERAGE_BYTES
            && (self.texts - self.distinct.len()) * TEXTS_PER_DUPLICATE <= self.texts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_mostly_distinct(texts: impl Iterator<Item = String>) -> bool {
        let mut sample = Sample::default();
        for text in texts {
            sample.add(&BorrowedValue::text(&text));
        }
        sample.add(&BorrowedValue::Null);
        sample.is_mostly_distinct()
    }

    #[test]
    fn texts_that_repeat_are_left_to_duckdb() {
        assert!(is_mostly_distinct(
            (0..1000).map(|i| format!("the note of row {i}"))
        ));
        assert!(is_mostly_distinct(
            (0..1000).map(|i| format!("the note of row {}", i % 900))
        ));
        assert!(!is_mostly_distinct(
            (0..1000).map(|i| format!("the note of row {}", i % 899))
        ));
        assert!(
            !is_mostly_distinct((0..1000).map(|i| format!("row {i}"))),
            "short"
        );
        assert!(
            !is_mostly_distinct((0..999).map(|i| format!("the note of row {i}"))),
            "too few to tell"
        );
    }
}
