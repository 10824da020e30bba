//! Creates a local store from a bucket: once, or as a read replica that follows the bucket.

pub mod freshness;
mod plan;
pub mod replica;
pub mod staging;
