//! Mirrors in a DuckLake, and their Iceberg metadata.

mod lake_maintenance;
mod lake_others;
