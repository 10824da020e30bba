//! Reads a branch of a store as the source of a mirror.

#![warn(missing_docs)]

mod commits;
mod follow;
mod key;
mod local;
mod records;
mod scan;
mod store;
mod tables;
pub mod tenants;
mod virtual_tables;

pub use follow::{follow, store_of};
pub use local::open;
pub use store::{
    LocalSource, Rows, StoreRelation, branch_of, capture, fsck, open_store_of, relation, store_name,
};
