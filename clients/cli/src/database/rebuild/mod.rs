//! Rebuilds the store of a followed file from its bucket. The application's file is only read.
//!
//! ```text
//!   an error --> inspect the store --> restore beside it --> is the file current? --> exchange
//! ```
//!
//! A store has one page size. If the file gets another, the new store is made from the file alone,
//! and replaces the bucket's history.

mod inspection;
mod rebuilder;
mod report;

pub(crate) use inspection::inspect;
pub(crate) use rebuilder::{MAX_REBUILDS, RebuildOptions, Rebuilder};
pub(crate) use report::RebuildReport;
