//! The lake's tables of a tiered mirror at one snapshot.

use std::collections::HashMap;

use maniac_base::Version;

use super::axis::Axis;
use super::rules::DAY_MS;
use super::temperature::Slices;
use crate::schema::MirrorTable;
use crate::target::ranges::Ranges;

/// A slice of a table has about so many rows: a row group of DuckDB's. It is what moves in one step, and has a temperature.
const SLICE_BITS: u32 = 17;
/// A slice of times has a thousand years at most, so that its ends are times too.
const MOST_TIME_BITS: u32 = 45;

#[derive(Debug)]
pub struct Survey {
    pub snapshot: i64,
    /// What the tables show there.
    pub version: Version,

    /// By their names in the source, in lower case.
    pub tables: HashMap<String, LakeTable>,
}

#[derive(Clone, Debug)]
pub struct LakeTable {
    pub table: MirrorTable,
    pub has_rejects: bool,
    pub files: Vec<File>,
    /// What need not be hot, on the table's `Axis`. `None` until that is decided: rows stay where they are.
    pub old: Option<Ranges>,
    pub written: Written,
}

/// Bytes of Parquet files that were written since the mirror was attached.
#[derive(Clone, Copy, Debug, Default)]
pub struct Written {
    pub by_flushes: u64,
    pub by_compactions: u64,
}

/// A Parquet file of rows.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct File {
    pub id: i64,
    /// As the catalog has it.
    pub path: String,
    /// With those that are deleted.
    pub rows: u64,
    pub deleted: u64,
    pub bytes: u64,
    /// The least and the greatest, if the table's key is its rowid.
    pub keys: Option<(i64, i64)>,
    /// Of its oldest and its newest row, in ms since 1970: by the table's column for that, or else when the file was written.
    pub times: Option<(i64, i64)>,
    /// That column has nothing but NULL in it.
    pub is_ageless: bool,
    /// The values that its rows share, if the table has partitions.
    pub partition: String,
}

impl File {
    pub fn live(&self) -> u64 {
        self.rows.saturating_sub(self.deleted)
    }

    /// Whether it was moved, to whatever cold storage there was then. A move puts the time in front of DuckLake's name for it.
    pub fn is_cold(&self) -> bool {
        self.path.rsplit('/').next().is_some_and(|name| name.contains("-ducklake-"))
    }

    pub fn is_in(&self, directory: &str) -> bool {
        self.path.strip_prefix(directory).is_some_and(|rest| rest.starts_with('/'))
    }
}

impl Survey {
    pub fn table(&self, source: &str) -> Option<&LakeTable> {
        self.tables.get(&source.to_ascii_lowercase())
    }
}

impl LakeTable {
    pub fn has_old(&self) -> bool {
        self.old.as_ref().is_some_and(|old| !old.is_empty())
    }

    /// The least and the greatest rowid of its files or, if it has another key, their times.
    pub fn span(&self) -> Option<(i64, i64)> {
        let spans = self.files.iter().filter_map(|file| if self.table.key_is_rowid { file.keys } else { file.times });
        spans.reduce(|(least, greatest), (first, last)| (least.min(first), greatest.max(last)))
    }

    pub fn rows(&self) -> u64 {
        self.files.iter().map(File::live).sum()
    }

    /// The keys of a slice differ in so many of their lowest bits. The sparser they are, the more.
    pub fn slice_bits(&self) -> u32 {
        let span = self.span().map_or(0, |(least, greatest)| greatest.abs_diff(least));
        let most = if self.table.key_is_rowid { i64::BITS - 2 } else { MOST_TIME_BITS };
        (SLICE_BITS + (span / self.rows().max(1)).max(1).ilog2()).min(most)
    }

    pub fn slices(&self, axis: Axis) -> Slices {
        let (all, bytes) = (self.rows().max(1), self.files.iter().map(|file| file.bytes).sum::<u64>());
        // Rows at one position can't be parted.
        let together = match (axis, self.span()) {
            (Axis::Whole, _) => all,
            (Axis::Time(place), Some((oldest, newest))) if self.table.shown()[place].1 == "DATE" => {
                all / (newest.abs_diff(oldest) / DAY_MS.unsigned_abs() + 1)
            }
            _ => 1,
        };
        let rows = all.min(1 << SLICE_BITS).max(together);
        Slices { axis, bits: self.slice_bits(), rows, bytes: bytes as f64 * rows as f64 / all as f64 }
    }
}
