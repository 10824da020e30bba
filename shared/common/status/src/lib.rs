//! The rows of Maniac's status tables, as structs that their producers and their readers share.
//!
//! ```text
//!   producer --struct--> column_values --> SQL row --> JSON object --serde--> struct --> reader
//! ```
//!
//! A struct has a field for each column, under the column's name. An integer is an `i64`, as in
//! SQL, and a column that may be NULL is an `Option`. A table without a row has no struct at all.
//! Unknown members are refused, because a renamed column would otherwise be read as NULL.
//!
//! Declaring and filling the tables is left to the crates that have the data, and judging the rows
//! to `maniac-monitor`. See docs/design/services.md#monitoring.
//!
//! ```
//! use maniac_status::WriteLockRow;
//! use serde_json::json;
//!
//! let lock: WriteLockRow = serde_json::from_value(json!({
//!     "branch": "main", "node": null, "node_name": null, "process_id": 7, "held_ms": 1500,
//! }))?;
//!
//! assert_eq!(lock.held_ms, 1500);
//! # Ok::<(), serde_json::Error>(())
//! ```

#![warn(missing_docs)]

mod mirror;
mod service;
mod store;
#[cfg(test)]
mod tests;
mod wire;

pub use mirror::{MirrorRow, ReportedState, StatusReply, StorageRow, TierRow};
pub use service::{PublisherRow, VerificationRow};
pub use store::{
    BranchRow, CaptureRow, CaptureState, MigrationRow, NodeRow, RemoteRow, StoreRow, WriteLockRow,
};
pub use wire::{Time, column_values};
