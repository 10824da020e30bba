//! Encodes, stores and repairs the manifests of checkpoints.
//!
//! The *catalog* is the set of all manifests of a store.

pub(crate) mod catalog;
pub(crate) mod encrypted_manifest;
pub(crate) mod manifest;
pub(crate) mod repair;
