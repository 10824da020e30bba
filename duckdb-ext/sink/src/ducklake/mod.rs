//! The sink for tables in a DuckLake. It writes rows only as Parquet files, through DuckLake's SQL
//! (docs/design/lakes.md#writing).
//!
//! ```text
//!   sink                implements the sink traits
//!   maintenance         rewrite, merge, move, expire, clean
//!     compaction, cold  compact and move the files of a tiered mirror, listed by files
//!     table_files       chooses the files of other tables to compact
//!     expiry            chooses the snapshots that expire
//!     pins              keeps the files that Iceberg snapshots need
//!   connection          runs transactions, labels their snapshots, and handles conflicts
//!     settings          checks the lake's format and options before each transaction
//!   snapshots           finds snapshots by their labels
//!   metadata            has all direct writes to DuckLake's metadata tables
//!   process_lock        admits one process to a catalog in SQLite
//!   upgrade             reads what earlier releases have left in a lake
//! ```

mod cold;
mod compaction;
mod connection;
mod expiry;
mod files;
mod maintenance;
pub mod metadata;
mod pins;
mod process_lock;
mod settings;
mod sink;
mod snapshots;
mod table_files;
pub mod upgrade;

pub use files::CatalogFiles;
pub use metadata::AUTHOR;
pub use pins::Pins;
#[cfg(test)]
pub use sink::COSTS;
pub use sink::DuckLakeSink;
pub use snapshots::{history, own_snapshot_filter, snapshot_at_version};
