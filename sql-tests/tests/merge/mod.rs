//! Merges, clones, undo and online migrations.

mod branches_differ;
mod clones;
mod many_branches;
mod merge_graphs;
mod merge_options;
mod migrations;
mod production_merges;
mod renamed_columns;
mod schema_merges;
mod undo;
mod virtual_merges;
