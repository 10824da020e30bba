//! `maniac_apply` and `maniac_merge`: changes go into a connection's database, all or none, through SQL on that same connection.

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
