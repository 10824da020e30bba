//! Encodes the metadata objects of a bucket, without any I/O. See docs/format.md.

mod codec;
pub mod fields;
mod index;
pub mod key_file;
mod objects;
mod root;
pub mod seekable;
#[cfg(test)]
mod tests;

pub use codec::{DecodeError, FORMAT, own_checksum};
pub use index::Index;
pub use objects::{Archive, Encoding, FOREIGN, StoredCheckpoint, StoredPack, StoredPiece, index_name, is_index};
pub use root::{ROOT_NAME, Root};
