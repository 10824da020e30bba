//! Fuzz targets, one for each decoder. Any input must give a result or an error, without a panic,
//! an endless loop or an out-of-bounds read.
//!
//! Checksums would reject nearly all random inputs. Inputs are therefore edits of valid data (see
//! `edit`), and an edit can request that the checksums be recomputed.

mod apply;
mod bytes;
mod catalog;
mod edit;
mod log;
mod message;
mod pack;
mod pages;

pub use apply::apply;
pub use bytes::{changeset, record};
pub use catalog::catalog;
pub use log::{encrypted, log};
pub use message::message;
pub use pack::pack;
pub use pages::database;
