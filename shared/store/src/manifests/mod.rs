//! What is on disk of a store beside its log: manifests, and the files that they are in.

pub mod catalog;
pub mod manifest;
pub mod sealed_manifest;
