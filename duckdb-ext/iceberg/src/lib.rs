//! Publishes a mirror's tables in a DuckLake as Apache Iceberg tables of format version 2.
//!
//! The metadata refers to the lake's own data files. A file is copied only if Iceberg readers would
//! misread it. See docs/design/lakes.md#iceberg, and <https://iceberg.apache.org/spec/>.
//!
//! Start from [`Publisher`], which runs a [`Publication`] on a mirror's connection and shows the
//! result in a [`Listing`]. [`rest::respond`] answers catalog requests from those listings. Writing
//! the lake, choosing when to publish, and running the HTTP server are left to other crates.
//!
//! These terms have no type:
//!
//! - The *version hint* is a file with the number of a table's current metadata file, for readers
//!   that use no catalog.
//! - "Format 1" is an earlier format of the publisher's own state, and not a version of Iceberg.
//!
//! ```text
//!   publisher          runs a publication, and commits it for all tables at once
//!     lake             lists the columns and files of the lake's tables
//!     contents         maps those files to manifest entries, using footer and bounds
//!     commit           turns changed entries into manifests and a snapshot
//!       manifest, avro the entries, and their Avro files
//!       table, schema  the snapshots and columns of a table, and their JSON
//!     storage          names and writes files
//!     catalog_rows     keeps the publisher's state in the lake's catalog
//!   listing, rest      the published tables, and the REST catalog's answers about them
//! ```

#![warn(missing_docs)]

mod avro;
mod bounds;
mod catalog_rows;
mod commit;
mod contents;
mod footer;
mod lake;
mod listing;
mod manifest;
mod publisher;
pub mod rest;
mod schema;
mod sql_type;
mod storage;
mod table;

pub use contents::{Relation, Rows};
pub use lake::prepare_lake;
pub use listing::{Listing, PublishedTable, Status};
pub use publisher::{Publication, Publisher};
