//! The SQL functions. Each converts arguments to a call, and its result to rows.

mod access;
mod attach;
mod attach_all;
mod attach_config;
mod base_mirror;
mod branches;
mod catalog;
mod config;
mod control;
mod copy;
mod evolve;
mod fill;
mod history;
mod iceberg;
mod lake_tier;
mod limits;
mod listen;
mod maintain;
mod map;
mod materialized_views;
mod monitor;
mod progress;
mod reattach;
mod rows;
mod scan;
mod shared_resources;
mod snapshot;
mod status;
mod store_args;
mod tenants;
mod tier_rules;
mod tiers;
mod time_travel;
mod transaction;
mod views;

pub use catalog::register_all;
