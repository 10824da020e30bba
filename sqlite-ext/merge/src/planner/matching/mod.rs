//! Runs the second stage of a merge, which pairs the tables and columns of both sides.

pub(crate) mod descent;
pub(crate) mod lineages;
pub(crate) mod renames;
