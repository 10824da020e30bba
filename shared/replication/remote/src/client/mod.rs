//! A blocking client for object storage, and the reading and writing of a bucket's metadata.

pub(crate) mod bucket;
pub(crate) mod content;
pub(crate) mod credentials;
pub(crate) mod fetch;
pub(crate) mod folder;
pub(crate) mod index;
pub(crate) mod location;
pub(crate) mod probe;
pub(crate) mod runtime;
pub(crate) mod salvage;
pub(crate) mod seek_table;
pub(crate) mod state;
pub(crate) mod transport;
