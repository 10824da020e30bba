//! Applies changesets and merges atomically, by running SQL on the caller's connection.

mod changeset;
mod compile_check;
mod engine;
mod foreign_keys;
mod guard;
mod key_collisions;
mod merge;
mod objects;
mod qualify;
mod settings;
mod table;
mod temp_triggers;
mod transaction;
mod virtual_tables;

pub use changeset::{Applied, apply};
pub use merge::{Merged, merge};
