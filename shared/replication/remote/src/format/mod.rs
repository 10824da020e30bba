//! Encodes the metadata objects of a bucket, without any I/O. See docs/format.md.

mod codec;
pub(crate) mod fields;
mod index;
pub(crate) mod key_file;
mod lease;
mod objects;
mod root;
pub(crate) mod seekable;
#[cfg(test)]
mod tests;

pub use codec::DecodeError;
pub(crate) use codec::own_checksum;
pub(crate) use index::Index;
pub(crate) use lease::{LEASE_NAME, LeaseRecord, UnfinishedOwner};
pub(crate) use objects::{
    Archive, DIVERGED_FOLDER, Encoding, FOREIGN, StoredCheckpoint, StoredPack, StoredSlice,
    index_name, is_collectable, is_diverged_history, is_index,
};
pub(crate) use root::{ROOT_NAME, Root};
