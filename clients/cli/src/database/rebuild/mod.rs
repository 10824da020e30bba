//! Rebuilds the store of a followed file from its bucket. The application's file is only read.
//!
//! ```text
//!   an error --> inspect the store --> restore beside it --> is the file current? --> exchange
//! ```

mod inspection;
mod rebuilder;
mod report;

pub use inspection::inspect;
pub use rebuilder::{RebuildOptions, Rebuilder};
pub use report::RebuildReport;
