//! The entries of manifests, as the publisher keeps them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::storage::FileLocation;

/// Distinguishes data files from position delete files. The values are the specification's.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Content {
    Data = 0,
    Deletes = 1,
}

/// An *entry* of a [`Manifest`], which describes a data file or a delete file of a table. A delete
/// file lists the positions of deleted rows.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub content: Content,
    pub file: FileLocation,
    /// Identifies what the file was derived from, such as the path of the lake's file. While that
    /// is unchanged, the entry is reused.
    pub source: String,
    /// The names that the columns have in a data file, by field id.
    pub columns: BTreeMap<i32, String>,
    pub rows: i64,
    pub bytes: i64,
    pub metrics: Vec<ColumnMetrics>,
    /// The snapshot that first had the file.
    pub added: SnapshotKey,
}

/// The statistics of a column in a file. Bounds are in Iceberg's binary form.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ColumnMetrics {
    pub id: i32,
    pub bytes: Option<i64>,
    pub nulls: Option<i64>,
    pub lower: Option<Vec<u8>>,
    pub upper: Option<Vec<u8>>,
}

/// The id and the sequence number of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct SnapshotKey {
    pub id: i64,
    pub sequence: i64,
}

/// A *manifest*: an Avro file with an [`Entry`] for each of some data or delete files of a
/// snapshot. Snapshots share it until one of its entries is removed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub file: FileLocation,
    pub bytes: i64,
    pub content: Content,
    pub added: SnapshotKey,
    /// The entries with the status ADDED or EXISTING.
    pub entries: Vec<Entry>,
    /// The numbers of files and rows in the entries with the status DELETED.
    pub removed: (i32, i64),
}
