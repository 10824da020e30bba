//! Mirrors in DuckDB.

mod bloated_tables;
mod branches_over;
mod checkpoints;
mod copy_progress;
mod history_batches;
mod host_features;
mod interrupted_rollbacks;
mod late_keys;
mod located_keys;
mod many_readers;
mod mapped_histories;
mod mirror_histories;
mod mirror_kills;
mod mirror_numbers;
mod mirror_rejects;
mod mirror_steps;
mod pause_and_resume;
mod tenants;
mod tpch;
