//! Synchronizes a clone with its origin, and checks whether a schema is suited to that.

pub(crate) mod pull;
pub(crate) mod review;
pub(crate) mod sync_check;
