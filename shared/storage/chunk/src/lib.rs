//! Stores checkpointed pages in immutable pack files, indexed by copy-on-write trees.
//!
//! ```text
//!   Root ──> Node ──> Node ──> Chunk ──> page | page | (hole) | page ...
//!                       └────> Chunk ──> (a page of another chunk) | page
//! ```
//!
//! A root represents a whole database. An updated root shares all unchanged nodes, chunks and pages
//! with its predecessor. This crate knows nothing of branches, versions or page contents:
//! `maniac-store` keeps the roots in its checkpoints, and decides when packs are obsolete.
//!
//! A [`Writer`] adds one pack and returns a new [`Root`]. [`Packs`] reads the pages of a root.
//!
//! ```
//! use std::borrow::Cow;
//! use std::sync::Arc;
//!
//! use maniac_base::PageNo;
//! use maniac_chunk::{ChunkError, Compression, Packs, Root, Writer};
//! use maniac_disk::os::Os;
//!
//! let directory = tempfile::tempdir()?;
//! let store_id = 1;
//! let packs = Packs::new(Arc::new(Os), directory.path().to_owned(), store_id, 512, []);
//!
//! // Write a database of one page to pack number 1, without a dictionary.
//! let page = [7; 512];
//! let mut read = |_: PageNo| Ok::<_, ChunkError>(Cow::Borrowed(&page[..]));
//! let mut writer = Writer::begin(&packs, 1, Compression::default(), None)?;
//! let root = writer.update(&Root::EMPTY, 1, &[PageNo(1)], &mut read)?;
//! writer.finish()?;
//!
//! let packs = packs.with([1]);
//! assert_eq!(packs.page(&root, PageNo(1))?.as_deref(), Some(&page[..]));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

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
