//! Lets a new capture skip the pages that an earlier one has left equal in the file and the store.
//! See docs/design/capture.md#restarts.

pub(crate) mod baseline;
pub(crate) mod resume_file;
pub(crate) mod verifier;
