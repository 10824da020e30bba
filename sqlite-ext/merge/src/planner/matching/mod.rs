//! Runs the second stage of a merge, which pairs the tables and columns of both sides.

pub mod descent;
pub mod lineages;
pub mod renames;
