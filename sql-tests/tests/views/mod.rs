//! Materialized views, translated views and routed queries.

mod materialized_views;
mod view_meanings;
