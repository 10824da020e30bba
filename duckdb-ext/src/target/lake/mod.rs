//! A mirror's tables in a DuckLake.
//!
//! ```text
//!   writer            batches, as an applier asks for them
//!     catalog_writer    those of few new rows, past DuckLake; catalog and column_stats say what is there
//!     inlining          which rows go into files, which into the catalog
//!   maintenance       flush, rewrite, merge, move, expire, clean
//!     fold, cold        compaction and moves in a tiered mirror; files says what there is
//!   connection        transactions with their marks; applied_version finds the version by these
//!   ducklake_1_5/     workarounds
//! ```

mod applied_version;
mod catalog;
mod catalog_writer;
mod cold;
mod column_stats;
mod connection;
mod ducklake_1_5;
mod files;
mod fold;
mod inlining;
mod maintenance;
mod writer;

pub use applied_version::{history, marked_by, snapshot_showing, time as shown_time, version as shown_version};
pub use files::Catalogued;
pub use writer::LakeWriter;
