//! Applies changesets and merges atomically, by running SQL on the caller's connection.

mod changeset;
mod compile_check;
mod constraints;
mod engine;
mod fast_forward;
mod foreign_keys;
mod guard;
mod key_collisions;
mod merge;
mod objects;
mod options;
mod qualify;
mod report;
mod settings;
mod table;
mod temp_triggers;
mod transaction;
mod virtual_tables;

pub use changeset::{Applied, apply};
pub use fast_forward::fast_forward;
pub use merge::{Merged, Source, commit_merge, merge};
pub use options::Options;
pub use report::{Summary, report};
pub use table::{base_value, sql_value};
pub use transaction::Atomic;
