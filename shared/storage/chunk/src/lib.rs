//! Stores checkpointed pages in immutable pack files, indexed by copy-on-write trees.
//!
//! ```text
//!   Root ──> Node ──> Node ──> Chunk ──> page | page | (hole) | page ...
//!                       └────> Chunk ──> (a page of another chunk) | page
//! ```
//!
//! A root represents a whole database. An updated root shares all unchanged nodes, chunks and pages
//! with its predecessor. This crate knows nothing of branches, versions or page contents.

#![warn(missing_docs)]

mod address;
mod bulk;
mod cache;
mod check;
mod chunk;
mod codec;
mod compression;
mod copy;
mod databases;
mod dictionary;
mod encrypted;
mod error;
mod items;
mod node;
mod pack;
mod packs;
mod reencrypt;
mod tree;
mod writer;

pub use address::PackAddress;
pub use bulk::BulkPages;
pub use check::ReportCorruption;
pub use chunk::Slot;
pub use codec::Form;
pub use compression::{Compression, MAX_LEVEL, Method};
pub use dictionary::Dictionary;
pub use error::ChunkError;
pub use pack::{Pack, Salt, pack_path, salt_of};
pub use packs::Packs;
pub use tree::{Root, Visit};
pub use writer::Writer;

/// The number of consecutive pages in a chunk.
pub const CHUNK: u32 = 64;
