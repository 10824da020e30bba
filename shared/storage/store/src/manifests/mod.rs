//! Encodes, stores and repairs the manifests of checkpoints.

pub(crate) mod catalog;
pub(crate) mod encrypted_manifest;
pub(crate) mod manifest;
pub(crate) mod repair;
