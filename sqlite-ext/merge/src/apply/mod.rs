//! Applies changesets and merge plans, by running SQL on the caller's connection.

pub(crate) mod changeset;
pub(crate) mod combine;
mod compile_check;
pub(crate) mod engine;
pub(crate) mod foreign_keys;
pub(crate) mod guard;
mod integrity;
mod key_check;
pub(crate) mod key_collisions;
mod key_watch;
mod objects;
pub(crate) mod plan;
pub(crate) mod row_sql;
pub(crate) mod savepoint;
mod settings;
pub(crate) mod table;
pub(crate) mod virtual_tables;
