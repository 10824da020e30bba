//! Tracks the state of a mirror's views, and runs their statements in its transactions.

pub(crate) mod adoption;
mod backfill;
mod bloat;
pub(crate) mod catalog;
mod cost_model;
pub(crate) mod ddl;
pub(crate) mod definitions;
pub(crate) mod explain;
mod freshness;
pub(crate) mod histories;
pub(crate) mod index;
pub(crate) mod materialized_views;
mod propagation;
pub(crate) mod refresh;
pub(crate) mod renames;
pub(crate) mod resolver;
pub(crate) mod small_delta;
pub(crate) mod step;
pub(crate) mod table;
pub(crate) mod view;
