//! Runs the work that only a mirror in a lake has.

pub(crate) mod erasure;
pub(crate) mod iceberg;
pub(crate) mod maintenance;
