//! The integration tests of this crate, linked into one binary.

mod apply;
mod commit_cost;
mod damage;
mod extents;
mod merge_matrix;
mod pages;
mod random;
mod schema_changes;
mod tables;
mod virtual_tables;
