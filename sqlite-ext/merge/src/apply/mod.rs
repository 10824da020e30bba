//! Applies changesets and merge plans, by running SQL on the caller's connection.

pub mod changeset;
pub mod combine;
mod compile_check;
pub mod engine;
pub mod foreign_keys;
pub mod guard;
mod integrity;
pub mod key_collisions;
mod key_watch;
mod objects;
pub mod plan;
pub mod row_sql;
pub mod savepoint;
mod settings;
pub mod table;
pub mod virtual_tables;
