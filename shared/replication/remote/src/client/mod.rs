//! A blocking client for object storage, and the reading and writing of a bucket's metadata.

pub mod bucket;
pub mod content;
pub mod credentials;
pub mod fetch;
pub mod folder;
pub mod index;
pub mod location;
pub mod probe;
pub mod runtime;
pub mod salvage;
pub mod seek_table;
pub mod state;
pub mod transport;
