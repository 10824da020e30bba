//! Creates a local store from a bucket: once, or as a read replica that follows the bucket.

pub(crate) mod freshness;
mod plan;
pub(crate) mod replica;
pub(crate) mod staging;
