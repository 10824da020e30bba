//! Describes the lake tier's tables and files.

use std::collections::HashMap;

use maniac_base::Version;
use maniac_model::sql::Name;

use super::key::TieringKey;
use super::temperature::Slicing;
use crate::ranges::Ranges;
use maniac_model::config::DAY_MS;
use maniac_model::schema::MirrorTable;

/// The base-2 logarithm of the approximate rows in a slice, about one DuckDB row group. A slice is
/// the unit of moves and of access tracking.
const SLICE_BITS: u32 = 17;
/// Limits a time slice to about a thousand years, so that its bounds are valid timestamps.
const MAX_TIME_BITS: u32 = 45;

/// An *inventory*: the lake tier's tables and files at one snapshot.
///
/// The lake tier publishes one after each flush. It also lists the *old* ranges of each table,
/// which need not stay hot. The hot tier uses it to decide which rows it may evict.
#[derive(Debug)]
pub struct LakeInventory {
    /// The id of the snapshot.
    pub snapshot: i64,
    /// The applied version at that snapshot.
    pub version: Version,
    /// The tables, by lowercase source name.
    pub tables: HashMap<Name, LakeTable>,
    /// The partitioned views, by their names.
    pub views: HashMap<Name, LakeTable>,
}

/// One table in the lake tier.
#[derive(Clone, Debug)]
pub struct LakeTable {
    /// The table's definition in the lake.
    pub table: MirrorTable,
    /// True if the table may have rejected values.
    pub has_rejects: bool,
    /// The table's data files.
    pub files: Vec<DataFile>,
    /// The [`TieringKey`] ranges that need not be hot. While it is `None`, no rows move.
    pub old: Option<Ranges>,
    /// The write statistics.
    pub written: BytesWritten,
}

/// Bytes of Parquet files that were written since the mirror was attached.
#[derive(Clone, Copy, Debug, Default)]
pub struct BytesWritten {
    /// The bytes written by flushes.
    pub by_flushes: u64,
    /// The bytes written by maintenance.
    pub by_compactions: u64,
}

/// A Parquet data file.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DataFile {
    /// The file's id in the catalog.
    pub id: i64,
    /// The path stored in the catalog, which may be relative.
    pub path: String,
    /// The number of rows, including deleted ones.
    pub rows: u64,
    /// The number of deleted rows.
    pub deleted: u64,
    /// The size of the file.
    pub bytes: u64,
    /// The minimum and maximum rowid, if the table's key is its rowid.
    pub keys: Option<(i64, i64)>,
    /// The minimum and maximum of the age column in Unix milliseconds. Without such a column,
    /// both are the time at which the file was written.
    pub times: Option<(i64, i64)>,
    /// True if the age column is NULL in every row.
    pub has_only_null_times: bool,
    /// The file's partition values, or empty if the table is not partitioned.
    pub partition: String,
}

impl DataFile {
    /// Returns the number of rows that are not deleted.
    pub fn live(&self) -> u64 {
        self.rows.saturating_sub(self.deleted)
    }

    /// Returns bounds of the file's rowids, which are the widest if they are unknown.
    pub(crate) fn key_range(&self) -> (i64, i64) {
        self.keys.unwrap_or((i64::MIN, i64::MAX))
    }

    /// Estimates the size of the file without its deleted rows.
    pub(crate) fn live_bytes(&self) -> u64 {
        let live_share = self.live() as f64 / self.rows.max(1) as f64;
        (self.bytes as f64 * live_share) as u64
    }

    /// Returns true if the file was moved to any cold storage. A move prefixes its name with a
    /// timestamp.
    pub(crate) fn is_cold(&self) -> bool {
        self.path
            .rsplit('/')
            .next()
            .is_some_and(|name| name.contains("-ducklake-"))
    }

    /// Returns true if the file is under `directory`.
    pub fn is_in(&self, directory: &str) -> bool {
        self.path
            .strip_prefix(directory)
            .is_some_and(|rest| rest.starts_with('/'))
    }
}

impl LakeInventory {
    /// Finds a table by its source name, ignoring case.
    pub fn table(&self, source: &Name) -> Option<&LakeTable> {
        self.tables.get(source)
    }
}

impl LakeTable {
    /// Returns true if some rows may leave the hot tier.
    pub(crate) fn has_old(&self) -> bool {
        self.old.as_ref().is_some_and(|old| !old.is_empty())
    }

    /// Returns the minimum and maximum rowid of all files, or their time range for other keys.
    pub fn span(&self) -> Option<(i64, i64)> {
        let spans = self.files.iter().filter_map(|file| {
            if self.table.key_is_rowid {
                file.keys
            } else {
                file.times
            }
        });
        spans.reduce(|(min, max), (first, last)| (min.min(first), max.max(last)))
    }

    /// Returns the number of live rows.
    pub(crate) fn rows(&self) -> u64 {
        self.files.iter().map(DataFile::live).sum()
    }

    /// Returns the base-2 logarithm of a slice's width. Sparser keys give wider slices.
    pub fn slice_bits(&self) -> u32 {
        let span = self.span().map_or(0, |(min, max)| max.abs_diff(min));
        // The limit keeps the width of a slice within a positive `i64`.
        let max_bits = if self.table.key_is_rowid {
            i64::BITS - 2
        } else {
            MAX_TIME_BITS
        };
        let positions_per_row = (span / self.rows().max(1)).max(1);
        (SLICE_BITS + positions_per_row.ilog2()).min(max_bits)
    }

    /// Returns the table's division into slices.
    pub fn slices(&self, tiering_key: TieringKey) -> Slicing {
        let total_rows = self.rows().max(1);
        let bytes = self.files.iter().map(|file| file.bytes).sum::<u64>();
        // Rows with the same position always fall into one slice, which is therefore at least as
        // large as their number.
        let rows_per_position = match (tiering_key, self.span()) {
            // With `Whole`, all rows have the position 0.
            (TieringKey::Whole, _) => total_rows,
            // With a date, all rows of one day have the same position.
            (TieringKey::Time(index), Some((oldest, newest)))
                if self.table.output_columns()[index].1 == "DATE" =>
            {
                total_rows / (newest.abs_diff(oldest) / DAY_MS.unsigned_abs() + 1)
            }
            _ => 1,
        };
        let rows = total_rows.min(1 << SLICE_BITS).max(rows_per_position);
        Slicing {
            tiering_key,
            bits: self.slice_bits(),
            rows,
            bytes: bytes as f64 * rows as f64 / total_rows as f64,
        }
    }
}
