//! Drivers and frameworks of other languages.

mod c_client;
mod node_duckdb;
mod plain_names;
mod python_hosts;
