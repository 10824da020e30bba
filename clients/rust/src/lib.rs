//! Opens Maniac stores with `rusqlite`, and mirrors them with `duckdb`.
//!
//! Start from a [`Database`], or from a [`DatabaseManager`] for a directory of them. Opening one
//! gives a [`Branch`], which is a `rusqlite` connection. With the feature `duckdb`,
//! `DucklakeReplica` mirrors a store. These types only wrap the extensions' SQL functions, and the
//! other functions are available through the connections.
//!
//! A [`Database`] can also name a *followed file*: a plain SQLite database whose commits are
//! recorded in a store beside it.
//!
//! The crate loads the extensions at run time. It finds them in the directory that
//! `MANIAC_LIB_DIR` names, or else beside the program, in `../lib`, or in `..`.
//!
//! ```no_run
//! use sqlite_maniac::{DatabaseManager, OnConflict};
//!
//! let db = DatabaseManager::new("data").create_database("myapp")?;
//! let main = db.branch("main")?;
//! main.execute("CREATE TABLE users(id INTEGER PRIMARY KEY)", [])?;
//!
//! let feature = main.fork("feature-auth")?;
//! feature.execute("ALTER TABLE users ADD COLUMN status TEXT", [])?;
//! main.merge(&feature, OnConflict::Abort)?;
//! # Ok::<(), sqlite_maniac::Error>(())
//! ```

#![warn(missing_docs)]

mod database;
mod error;
mod library;
#[cfg(feature = "duckdb")]
mod replica;
mod router;

pub use database::{Branch, Change, Database, DatabaseManager, OnConflict};
#[cfg(feature = "duckdb")]
pub use duckdb;
pub use error::{Error, Result};
pub use library::{default_store, duckdb_extension, load, store_of};
#[cfg(feature = "duckdb")]
pub use replica::{
    DucklakeReplica, QueryResult, ReplicaConfig, ReplicationStatus, SchemaEvolution,
};
pub use router::Routed;
pub use rusqlite;
