//! Mirrors in a DuckLake, and their Iceberg metadata.

mod iceberg;
mod lake_maintenance;
mod lake_others;
