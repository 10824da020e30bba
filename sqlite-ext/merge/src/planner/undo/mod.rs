//! Holds the steps that an undo adds to the stages of a merge.

pub(crate) mod later_writes;
pub(crate) mod overlap;
pub(crate) mod scope;
