//! AES-256-GCM with a separate key for each file.
//!
//! The key of a file is derived from a [`DataKey`] by HKDF-SHA256.

use std::fmt;

use maniac_disk::Disk;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, UnboundKey};
use ring::digest;
use zeroize::Zeroizing;

use crate::key::{DataKey, KEY, expand};

/// The length of a nonce in bytes.
pub const NONCE: usize = 12;
/// The length of an authentication tag in bytes.
pub const TAG: usize = 16;

/// An AES-GCM nonce.
pub type Nonce = [u8; NONCE];

/// Separates derived keys by their use. The numbers are part of the stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Purpose {
    /// Log segments.
    Segment = 1,
    /// Pack files.
    Pack = 2,
    /// Checkpoint manifests.
    Manifest = 3,
    /// The keyed hashes in a pack's chunk index.
    ChunkNames = 4,
    /// Temporary files of large transactions.
    Spill = 5,
    /// Messages from a node to a read replica.
    Message = 6,
    /// The blocks of a compressed log segment.
    CompressedSegment = 7,
    /// The objects that clones push.
    Sync = 8,
}

/// Authentication failed: the data was altered, or has another key, nonce or context.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DecryptError;

impl fmt::Display for DecryptError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the encrypted data has been altered, or belongs elsewhere")
    }
}

/// The key of one file. A nonce must never be used twice with it.
pub struct Cipher(LessSafeKey);

impl DataKey {
    /// Derives the cipher of a file from its random `salt`.
    pub fn cipher(&self, purpose: Purpose, salt: &[u8]) -> Cipher {
        let mut key = Zeroizing::new([0; KEY]);
        expand(
            &self.key,
            salt,
            &[b"maniac file", &[purpose as u8], &self.store.to_be_bytes()],
            &mut *key,
        );
        Cipher::new(&key)
    }

    /// Returns a keyed 64-bit hash of `content`.
    pub fn name(&self, purpose: Purpose, content: &[u8]) -> u64 {
        let mut name = [0; 8];
        expand(
            &self.key,
            content,
            &[b"maniac name", &[purpose as u8], &self.store.to_be_bytes()],
            &mut name,
        );
        u64::from_le_bytes(name)
    }
}

impl Cipher {
    pub(crate) fn new(key: &[u8; KEY]) -> Cipher {
        Cipher(LessSafeKey::new(
            UnboundKey::new(&AES_256_GCM, key).expect("a key of 32 bytes"),
        ))
    }

    /// Encrypts `bytes` in place, and returns the tag. `context` is the associated data.
    pub fn encrypt(&self, nonce: Nonce, context: &[u8], bytes: &mut [u8]) -> [u8; TAG] {
        let nonce = ring::aead::Nonce::assume_unique_for_key(nonce);
        let tag = self
            .0
            .seal_in_place_separate_tag(nonce, Aad::from(context), bytes)
            .expect("less than 64 GiB");
        tag.as_ref().try_into().expect("sixteen bytes")
    }

    /// Decrypts a ciphertext followed by its tag in place, and returns the plaintext.
    ///
    /// # Errors
    /// Fails if the tag does not match the data, nonce, context or key.
    pub fn decrypt_in_place<'b>(
        &self,
        nonce: Nonce,
        context: &[u8],
        encrypted: &'b mut [u8],
    ) -> Result<&'b mut [u8], DecryptError> {
        let nonce = ring::aead::Nonce::assume_unique_for_key(nonce);
        self.0
            .open_in_place(nonce, Aad::from(context), encrypted)
            .map_err(|_| DecryptError)
    }

    /// Decrypts a ciphertext followed by its tag into `out`, which must have the plaintext's
    /// length.
    ///
    /// # Errors
    /// Fails if the tag does not match the data, nonce, context or key.
    pub fn decrypt_into(
        &self,
        nonce: Nonce,
        context: &[u8],
        encrypted: &[u8],
        out: &mut [u8],
    ) -> Result<(), DecryptError> {
        let (bytes, tag) = encrypted.split_last_chunk::<TAG>().ok_or(DecryptError)?;
        if bytes.len() != out.len() {
            return Err(DecryptError);
        }
        out.copy_from_slice(bytes);
        let nonce = ring::aead::Nonce::assume_unique_for_key(nonce);
        // `0..` says that the ciphertext starts at the beginning of `out`.
        let decrypted =
            self.0
                .open_in_place_separate_tag(nonce, Aad::from(context), (*tag).into(), out, 0..);
        decrypted.map(drop).map_err(|_| DecryptError)
    }

    /// Decrypts a ciphertext followed by its tag into a new buffer.
    ///
    /// # Errors
    /// Fails if the tag does not match the data, nonce, context or key.
    pub fn decrypt(
        &self,
        nonce: Nonce,
        context: &[u8],
        encrypted: &[u8],
    ) -> Result<Vec<u8>, DecryptError> {
        let mut bytes = encrypted.to_vec();
        let length = self.decrypt_in_place(nonce, context, &mut bytes)?.len();
        bytes.truncate(length);
        Ok(bytes)
    }
}

/// Derives a nonce from randomness, time and content. The last two keep nonces distinct if a
/// restored virtual machine repeats its random numbers.
pub fn fresh_nonce(random: u128, time_ns: u64, content: &[u8]) -> Nonce {
    let mut hash = digest::Context::new(&digest::SHA256);
    for piece in [&random.to_le_bytes()[..], &time_ns.to_le_bytes(), content] {
        hash.update(piece);
    }
    hash.finish().as_ref()[..NONCE]
        .try_into()
        .expect("a hash of 32 bytes")
}

/// Returns the nonce for a number that occurs only once under its key, such as a file offset.
pub fn counter_nonce(number: u64) -> Nonce {
    let mut nonce = [0; NONCE];
    nonce[..8].copy_from_slice(&number.to_le_bytes());
    nonce
}

/// Generates the salt of a file's key, with the precautions of [`fresh_nonce`].
///
/// # Errors
/// Fails if the random number generator fails.
pub fn fresh_salt(disk: &dyn Disk, content: &[u8]) -> std::io::Result<[u8; 16]> {
    let hashed = fresh_nonce(disk.random()?, disk.monotonic_ns(), content);
    let mut salt = disk.random()?.to_le_bytes();
    for (byte, hashed) in salt.iter_mut().zip(hashed) {
        *byte ^= hashed;
    }
    Ok(salt)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn data_key(store: u128) -> DataKey {
        DataKey::new(store, 0, [3; KEY])
    }

    proptest! {
        /// Decryption fails after any change to the data, nonce, context, salt, purpose or store.
        #[test]
        fn decryption_detects_any_change(
            bytes in prop::collection::vec(any::<u8>(), 0..300),
            nonce: Nonce,
            context in prop::collection::vec(any::<u8>(), 0..20),
            at: prop::sample::Index,
            bit in 0_u8..8,
        ) {
            let cipher = data_key(1).cipher(Purpose::Segment, b"salt");
            let mut encrypted = bytes.clone();
            let tag = cipher.encrypt(nonce, &context, &mut encrypted);
            encrypted.extend_from_slice(&tag);
            prop_assert_eq!(cipher.decrypt(nonce, &context, &encrypted).unwrap(), bytes);

            let mut changed = encrypted.clone();
            changed[at.index(encrypted.len())] ^= 1 << bit;
            prop_assert_eq!(cipher.decrypt(nonce, &context, &changed), Err(DecryptError));
            prop_assert_eq!(cipher.decrypt(nonce, &context, &encrypted[..encrypted.len() - 1]), Err(DecryptError));
            let mut other = nonce;
            other[at.index(NONCE)] ^= 1 << bit;
            prop_assert_eq!(cipher.decrypt(other, &context, &encrypted), Err(DecryptError));
            prop_assert_eq!(cipher.decrypt(nonce, &[&context[..], &[0]].concat(), &encrypted), Err(DecryptError));
            for other in [
                data_key(1).cipher(Purpose::Segment, b"sal"),
                data_key(1).cipher(Purpose::Pack, b"salt"),
                data_key(2).cipher(Purpose::Segment, b"salt"),
            ] {
                prop_assert_eq!(other.decrypt(nonce, &context, &encrypted), Err(DecryptError));
            }
        }
    }

    #[test]
    fn nonce_depends_on_every_input() {
        let nonce = fresh_nonce(1, 2, b"content");
        assert_ne!(nonce, fresh_nonce(2, 2, b"content"));
        assert_ne!(nonce, fresh_nonce(1, 3, b"content"));
        assert_ne!(nonce, fresh_nonce(1, 2, b"contents"));
    }

    #[test]
    fn names_need_the_key() {
        let name = |byte, content: &[u8]| {
            DataKey::new(1, 0, [byte; KEY]).name(Purpose::ChunkNames, content)
        };
        assert_eq!(name(1, b"pages"), name(1, b"pages"));
        assert_ne!(name(1, b"pages"), name(2, b"pages"));
        assert_ne!(name(1, b"pages"), name(1, b"other"));
    }
}
