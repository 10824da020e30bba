//! Reads a branch of a store as the source of a mirror.
//!
//! This crate implements [`maniac_model::source::Source`]: the commits of a branch as row changes,
//! and scans of its tables at any version. It reads SQLite's pages itself, and calls neither SQLite
//! nor DuckDB. Writing the rows to a mirror is left to the crates that use that trait.
//!
//! # Where to start
//! - [`open`] returns the source for a directory, a bucket or a cluster.
//! - [`follow()`] first captures a plain SQLite file into a store.
//! - [`tenants`] lists many sources by a pattern, and keeps only some of them open.
//! - [`LocalSource::read`] and [`relation`] return the system tables, such as `maniac_log`.
//!
//! # Terms
//! A *plain file* is an ordinary SQLite file, whose commits a *capture* records in a store. The
//! manual calls it a followed file. [`TenantAddress`](maniac_model::source::TenantAddress) defines
//! tenants, and [`LocalSource`] replicas.
//!
//! # Example
//! Counts the tables at the head of a branch. The store must have been created in SQLite.
//!
//! ```no_run
//! let source = maniac_source::open("shop.maniac", "main", None, None)?;
//! let head = source.head()?;
//! println!("{} tables at version {head}", source.tables(head)?.len());
//! # Ok::<(), maniac_model::error::Error>(())
//! ```

#![warn(missing_docs)]

mod commits;
mod follow;
mod generated_columns;
mod key;
mod local;
mod scan;
mod store;
mod tables;
pub mod tenants;
mod virtual_tables;

pub use follow::{follow, store_of};
pub use local::open;
pub use store::{
    LocalSource, Rows, StoreRelation, capture, fsck, open_store_of, prove_current, relation,
};
