//! Holds the steps that an undo adds to the stages of a merge.

pub mod later_writes;
pub mod overlap;
mod repetition;
pub mod scope;
