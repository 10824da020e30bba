//! Encodes the metadata objects of a bucket, without any I/O. See docs/format.md.

mod codec;
pub mod fields;
mod index;
pub mod key_file;
mod lease;
mod objects;
mod root;
pub mod seekable;
#[cfg(test)]
mod tests;

pub use codec::{DecodeError, own_checksum};
pub use index::Index;
pub use lease::{LEASE_NAME, LeaseRecord};
pub use objects::{
    Archive, DIVERGED_FOLDER, Encoding, FOREIGN, StoredCheckpoint, StoredPack, StoredPiece,
    index_name, is_collectable, is_diverged_history, is_index,
};
pub use root::{ROOT_NAME, Root};
