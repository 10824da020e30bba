//! Replaces values by keyed hashes, which only the key's owner can compute from a guess.

use std::fmt::Write;

use ring::hmac;

use crate::key::KeyId;
use crate::source::from_environment;

/// A key for HMAC-SHA256. It has the form of a master key, but is never used to encrypt.
pub struct MaskKey {
    key: hmac::Key,
    id: KeyId,
}

impl MaskKey {
    /// Reads the key in `MANIAC_MASK_KEY`, or else that in the file `MANIAC_MASK_KEYFILE`.
    ///
    /// # Errors
    /// Returns a message if the key is missing, unreadable or malformed. It does not contain the key.
    pub fn ambient() -> Result<MaskKey, String> {
        let given = from_environment("MANIAC_MASK_KEY", "MANIAC_MASK_KEYFILE")?.ok_or(
            "maniac_mask needs a key: start this process with 64 hexadecimal digits in MANIAC_MASK_KEY, or with the \
             path of a file that has them in MANIAC_MASK_KEYFILE",
        )?;
        Ok(MaskKey {
            key: hmac::Key::new(hmac::HMAC_SHA256, &*given.key.0),
            id: given.key.id(),
        })
    }

    /// Returns the key's fingerprint.
    pub fn id(&self) -> KeyId {
        self.id
    }

    /// Returns the hash of a value, as 64 hexadecimal digits.
    pub fn hash(&self, value: &[u8]) -> String {
        let mut digits = String::with_capacity(64);
        for byte in hmac::sign(&self.key, value).as_ref() {
            write!(digits, "{byte:02x}").expect("a string accepts any text");
        }
        digits
    }
}
