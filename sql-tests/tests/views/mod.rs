//! Materialized views, translated views and routed queries.

mod materialized_views;
mod translated_views;
mod view_meanings;
