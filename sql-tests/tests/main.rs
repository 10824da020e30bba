//! The process tests that are written in Rust, linked into one binary. `make test` runs those whose names begin with
//! `smoke_`, `make torture` the ignored ones, and `make test-hosts` the others.

mod cluster;
mod command;
mod follow;
mod history;
mod lake;
mod languages;
mod manual;
mod merge;
mod mirror;
mod remote;
mod runner_detects;
mod store;
mod tiers;
mod views;
