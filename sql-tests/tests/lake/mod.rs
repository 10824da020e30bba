//! Mirrors in a DuckLake, and their Iceberg metadata.

mod catalog_faults;
mod combinations;
mod form_changes;
mod iceberg;
mod lake_ageing;
mod lake_consumers;
mod lake_costs;
mod lake_files;
mod lake_maintenance;
mod lake_options;
mod lake_others;
mod lake_snapshots;
mod lake_waits;
