//! The sink for tables in a DuckLake. It writes rows only as Parquet files, through DuckLake's SQL
//! (docs/design/lakes.md#writing).
//!
//! ```text
//!   sink                implements the sink traits
//!   maintenance         rewrite, merge, move, expire, clean
//!     compaction        chooses among the files that files lists
//!     reinsert          compacts them
//!     file_size         decides the size of new files
//!     cold              moves the old files of a tiered mirror
//!     expiry            chooses the snapshots that expire
//!     file_pins         keeps the files that Iceberg snapshots need
//!     statistics        corrects row counts, and deletes the statistics of superseded files
//!   erasure             removes deleted rows and dropped columns from all files
//!     vacuum            removes their statistics from the catalog's free space
//!   layout              restores the partitions and the sort order of a mapping
//!   reuse               reloads a table without replacing it
//!   connection          runs transactions, and labels their snapshots
//!     contention        decides when to repeat a transaction that has lost to another writer
//!     settings          checks the lake's format and options before each transaction
//!   snapshots           finds the snapshot of a version
//!   metadata            has all direct writes to DuckLake's metadata tables
//!   sqlite_catalog      switches a catalog in SQLite to WAL mode
//!   process_lock        admits one process to a catalog in SQLite
//!   upgrade             reads what earlier releases have left in a lake
//! ```

mod cold;
mod compaction;
mod connection;
mod contention;
pub mod erasure;
mod expiry;
mod file_pins;
mod file_size;
mod files;
mod layout;
mod maintenance;
pub(crate) mod metadata;
mod process_lock;
mod reinsert;
pub mod reuse;
mod settings;
mod sink;
mod snapshots;
pub(crate) mod sqlite_catalog;
pub(crate) mod statistics;
pub mod upgrade;
mod vacuum;

pub use contention::starvation_advice;
pub use file_pins::FilePins;
pub use files::CatalogFiles;
pub use maintenance::MaintainedTables;
pub use metadata::AUTHOR;
pub use sink::DuckLakeSink;
pub use snapshots::{has_new_metadata, newest_own_snapshot, snapshot_at_version};
