//! Tables that the mirrors of two branches share, natively or in a lake. See docs/design/056-branches-over-others.md.
//!
//! - `forks`: tables as they were, for the mirrors of other branches
//! - `overlays`: a branch's tables over such forks
//! - `tables`: what a writer has to do for them

mod forks;
mod overlays;
mod tables;

pub use overlays::schemas_and_views;
pub use tables::SharedTables;
