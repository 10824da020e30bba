//! The SQL functions. Each converts arguments to a call, and its result to rows.

mod access;
mod attach;
mod branches;
mod catalog;
mod command_socket;
mod config;
mod control;
mod copy;
mod evolve;
mod fill;
mod history;
mod iceberg;
mod listen;
mod loaded_tables;
mod maintain;
mod map;
mod materialized_views;
mod monitor;
mod progress;
mod query_output;
mod routing;
mod rows;
mod scan;
mod status;
mod store_args;
mod stored_status;
mod tenants;
mod tiers;
mod time_travel;
mod time_zone;
mod transaction;
mod verify;
mod views;
mod wait_options;

pub(crate) use catalog::register_all;
