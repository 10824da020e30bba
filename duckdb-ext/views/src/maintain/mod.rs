//! Tracks the state of a mirror's views, and runs their statements in its transactions.

pub mod backfill;
mod bloat;
pub mod catalog;
mod cost_model;
pub mod ddl;
pub mod definitions;
pub mod explain;
mod freshness;
pub mod histories;
pub mod index;
mod lake_tier;
pub mod materialized_views;
mod propagation;
pub mod refresh;
pub mod renames;
pub mod resolver;
pub mod small_delta;
pub mod step;
pub mod table;
pub mod view;
