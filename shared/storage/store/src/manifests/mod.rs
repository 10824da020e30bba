//! Encodes, stores and repairs the manifests of checkpoints.

pub mod catalog;
pub mod encrypted_manifest;
pub mod manifest;
pub mod repair;
