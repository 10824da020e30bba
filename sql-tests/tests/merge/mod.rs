//! Merges, clones, undo and online migrations.

mod branches_differ;
mod merge_graphs;
mod schema_merges;
mod virtual_merges;
