//! Lets a new capture skip the pages that an earlier one has left equal in the file and the store.
//! See docs/design/capture.md#restarts.

pub mod baseline;
pub mod resume_file;
pub mod verifier;
