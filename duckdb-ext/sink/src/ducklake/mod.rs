//! The sink for tables in a DuckLake.
//!
//! ```text
//!   sink                implements the sink traits
//!     catalog_writer    writes small inserts directly, using catalog and column_stats
//!     inlining          chooses between inlined rows and files
//!   maintenance         flush, rewrite, merge, move, expire, clean
//!     compaction, cold  compact and move the files of a tiered mirror, listed by files
//!     table_files       chooses the files of other tables to compact
//!     expiry            chooses the snapshots that expire
//!     pins              keeps the files that Iceberg snapshots need
//!   connection          runs transactions and labels their snapshots
//!   watermark           derives the applied version from those labels
//!   ducklake_1_5/       workarounds for DuckLake bugs
//! ```

mod catalog;
mod catalog_writer;
mod cold;
mod column_stats;
mod compaction;
mod connection;
mod ducklake_1_5;
mod expiry;
mod files;
mod inlining;
mod maintenance;
mod pins;
mod sink;
mod table_files;
mod watermark;

pub use files::CatalogFiles;
pub use pins::Pins;
#[cfg(test)]
pub use sink::COSTS;
pub use sink::DuckLakeSink;
pub use watermark::{AUTHOR, applied_time, applied_version, history, own_snapshot_filter, snapshot_at_version};
