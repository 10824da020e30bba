//! The native half of a tiered mirror. A table of which every row is hot is a native table like any other.
//!
//! - `merged`: a table that is read from native tables and from the lake
//! - `marks`: what is different if its key is not its rowid
//! - `recent`: which keys have changed since the lake's version
//! - `writer`: batches, and the moves between them

mod marks;
mod merged;
mod recent;
mod writer;

pub use merged::{Merged, PROBE};
pub use writer::HotWriter;
