//! Encrypts the items of a pack. See docs/format.md.
//!
//! ```text
//! page, encrypted | tag (16)          length (8) | node, chunk or dictionary, encrypted | tag (16)
//! ```
//!
//! A pack is written once and has its own key, so an item's offset is a unique nonce.

use maniac_crypto::{Cipher, DecryptError, TAG, counter_nonce};

/// The size of the length prefix.
pub(crate) const PREFIX: usize = 8;
/// The maximum length of an item with a prefix.
const MAX_BYTES: u64 = 64 << 10;

/// Whether an encrypted item begins with its length.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Framing {
    /// A page has no prefix, because its slot records its length.
    Bare,
    /// Nodes, chunks and dictionaries have one.
    Prefixed,
}

impl Framing {
    fn prefix_bytes(self) -> usize {
        match self {
            Framing::Bare => 0,
            Framing::Prefixed => PREFIX,
        }
    }
}

/// Encrypts an item that will be written at `offset`.
pub(crate) fn encrypt(cipher: &Cipher, offset: u64, item: &[u8], framing: Framing) -> Vec<u8> {
    let prefix = framing.prefix_bytes();
    let mut out = Vec::with_capacity(prefix + item.len() + TAG);
    // Without a prefix, this slice is empty.
    out.extend_from_slice(&(item.len() as u64).to_le_bytes()[..prefix]);
    out.extend_from_slice(item);
    // The length stays readable, and is authenticated as associated data.
    let (length, bytes) = out.split_at_mut(prefix);
    let tag = cipher.encrypt(counter_nonce(offset), length, bytes);
    out.extend_from_slice(&tag);
    out
}

/// Returns the stored length of the item with this prefix, or `None` if it is too large.
pub(crate) fn length(prefix: &[u8]) -> Option<usize> {
    let length = u64::from_le_bytes(prefix.try_into().expect("eight bytes"));
    (length <= MAX_BYTES).then(|| PREFIX + length as usize + TAG)
}

/// Decrypts the item at `offset`. The input includes the prefix, if there is one.
pub(crate) fn decrypt(
    cipher: &Cipher,
    offset: u64,
    encrypted: &[u8],
    framing: Framing,
) -> Result<Vec<u8>, DecryptError> {
    let (length, bytes) = encrypted.split_at(framing.prefix_bytes());
    cipher.decrypt(counter_nonce(offset), length, bytes)
}

/// Decrypts an item without a prefix into `out`, which must have the plaintext's length.
pub(crate) fn decrypt_into(
    cipher: &Cipher,
    offset: u64,
    encrypted: &[u8],
    out: &mut [u8],
) -> Result<(), DecryptError> {
    cipher.decrypt_into(counter_nonce(offset), &[], encrypted, out)
}
