//! Encrypts log entries. See docs/design/encryption.md#keys-and-nonces.
//!
//! The header and frame list stay in plaintext, authenticated together with the entry's position.
//! Each page and each non-empty part is encrypted separately, and followed by its tag. Its nonce is
//! the entry's random nonce combined with its offset in the entry.
//!
//! Checksums cover the ciphertext, so a torn tail can be distinguished from corruption without a
//! key.

use maniac_base::{PageNo, Version};
use maniac_crypto::{Cipher, DecryptError, NONCE, Nonce, TAG};

/// The additional header bytes of an encrypted entry: nonce, padding and tag.
pub(crate) const ENCRYPTION_HEADER_BYTES: usize = NONCE + 4 + TAG;

/// A segment's cipher, and the position that an entry's authentication binds it to.
#[derive(Clone, Copy)]
pub(crate) struct EntryContext<'a> {
    pub cipher: &'a Cipher,
    /// The segment's first version.
    pub first: Version,
    pub created_ms: i64,
    pub offset: u64,
}

impl<'a> EntryContext<'a> {
    /// Returns the tag that authenticates an entry's header, frame list and position.
    pub(crate) fn head_tag(&self, nonce: Nonce, header: &[u8], frames: &[u8]) -> [u8; TAG] {
        // Nothing is encrypted: the head is only associated data. It is the item at offset 0.
        self.cipher
            .encrypt(item_nonce(nonce, 0), &self.context(header, frames), &mut [])
    }

    /// Verifies a tag that `head_tag` has computed.
    pub(crate) fn check_head(
        &self,
        nonce: Nonce,
        header: &[u8],
        frames: &[u8],
        tag: &[u8],
    ) -> Result<(), DecryptError> {
        let mut tag: [u8; TAG] = tag.try_into().expect("sixteen bytes");
        // The ciphertext is empty, so the buffer has only the tag.
        self.cipher.decrypt_in_place(
            item_nonce(nonce, 0),
            &self.context(header, frames),
            &mut tag,
        )?;
        Ok(())
    }

    /// Returns the associated data of a head.
    fn context(&self, header: &[u8], frames: &[u8]) -> Vec<u8> {
        let position = [
            self.first.0.to_le_bytes(),
            self.created_ms.to_le_bytes(),
            self.offset.to_le_bytes(),
        ];
        [position.as_flattened(), header, frames].concat()
    }
}

/// Encrypts and decrypts the items of one entry.
#[derive(Clone, Copy)]
pub(crate) struct EntryCipher<'a> {
    pub cipher: &'a Cipher,
    pub nonce: Nonce,
}

/// A separately encrypted item of an entry.
#[derive(Clone, Copy)]
pub(crate) enum BodyItem {
    Page(PageNo),
    /// A changeset or the note, by its index.
    Part(usize),
}

impl BodyItem {
    /// Returns the associated data of the item: one byte for its kind, and then its number.
    fn context(self) -> [u8; 5] {
        let (kind, number) = match self {
            BodyItem::Page(no) => (1, no.0),
            BodyItem::Part(part) => (2, part as u32),
        };
        let mut context = [kind; 5];
        context[1..].copy_from_slice(&number.to_le_bytes());
        context
    }
}

impl EntryCipher<'_> {
    /// Appends the encrypted item to `buffer`. `offset` is its position in the entry.
    pub(crate) fn append(&self, buffer: &mut Vec<u8>, item: BodyItem, offset: u64, bytes: &[u8]) {
        let start = buffer.len();
        buffer.extend_from_slice(bytes);
        let tag = self.cipher.encrypt(
            item_nonce(self.nonce, offset),
            &item.context(),
            &mut buffer[start..],
        );
        buffer.extend_from_slice(&tag);
    }

    /// Decrypts an item into `out`, which must have the plaintext's length.
    pub(crate) fn decrypt_into(
        &self,
        item: BodyItem,
        offset: u64,
        encrypted: &[u8],
        out: &mut [u8],
    ) -> Result<(), DecryptError> {
        self.cipher.decrypt_into(
            item_nonce(self.nonce, offset),
            &item.context(),
            encrypted,
            out,
        )
    }

    pub(crate) fn decrypt(
        &self,
        item: BodyItem,
        offset: u64,
        encrypted: &[u8],
    ) -> Result<Vec<u8>, DecryptError> {
        self.cipher
            .decrypt(item_nonce(self.nonce, offset), &item.context(), encrypted)
    }
}

/// Returns the nonce of the item at `offset`. It is unique within the entry. Between entries, a
/// collision is as unlikely as for random nonces.
fn item_nonce(mut nonce: Nonce, offset: u64) -> Nonce {
    for (byte, offset) in nonce[NONCE - 8..].iter_mut().zip(offset.to_le_bytes()) {
        *byte ^= offset;
    }
    nonce
}
