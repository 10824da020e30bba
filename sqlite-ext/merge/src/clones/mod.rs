//! Synchronizes a clone with its origin, and checks whether a schema is suited to that.

pub mod pull;
pub mod review;
pub mod sync_check;
