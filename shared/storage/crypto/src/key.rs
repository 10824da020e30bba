//! The two keys of a store: the master key, which its owner keeps, and the data key, which the
//! store keeps wrapped.

use std::fmt;

use ring::hkdf;
use zeroize::Zeroizing;

/// The length of a key in bytes.
pub(crate) const KEY: usize = 32;

/// A fingerprint that identifies a master key without revealing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct KeyId(pub u64);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The input is neither 32 bytes nor 64 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyError;

impl fmt::Display for KeyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key is 32 bytes, or 64 hexadecimal digits")
    }
}

impl std::error::Error for KeyError {}

/// The key that the user supplies. It is zeroed when dropped.
#[derive(Clone)]
pub struct MasterKey(pub(crate) Zeroizing<[u8; KEY]>);

impl MasterKey {
    /// Parses 32 raw bytes, or 64 hexadecimal digits with optional surrounding white space.
    ///
    /// # Errors
    /// Fails for any other input.
    pub fn parse(bytes: &[u8]) -> Result<MasterKey, KeyError> {
        if let Ok(raw) = <[u8; KEY]>::try_from(bytes) {
            return Ok(MasterKey(Zeroizing::new(raw)));
        }
        let digits = bytes.trim_ascii();
        if digits.len() != 2 * KEY {
            return Err(KeyError);
        }
        let mut key = Zeroizing::new([0; KEY]);
        for (byte, pair) in key.iter_mut().zip(digits.chunks_exact(2)) {
            let digit = |at: usize| char::from(pair[at]).to_digit(16).ok_or(KeyError);
            *byte = (digit(0)? * 16 + digit(1)?) as u8;
        }
        Ok(MasterKey(key))
    }

    /// Returns the key for files that several stores with this master key share.
    pub fn shared_key(&self) -> DataKey {
        // The key belongs to no single store and is never rotated, so its store and number are 0.
        DataKey::new(0, 0, *self.0)
    }

    /// Returns the key's fingerprint.
    pub fn id(&self) -> KeyId {
        let mut id = [0; 8];
        expand(&self.0, &[], &[b"maniac key id"], &mut id);
        KeyId(u64::from_be_bytes(id))
    }
}

impl PartialEq for MasterKey {
    fn eq(&self, other: &MasterKey) -> bool {
        // Compare in constant time.
        let differing = self
            .0
            .iter()
            .zip(other.0.iter())
            .fold(0, |all, (a, b)| all | (a ^ b));
        std::hint::black_box(differing) == 0
    }
}

impl Eq for MasterKey {}

/// A random key that encrypts a store: the key of each file is derived from it. A store has several
/// during a key rotation. They are kept in its [`Envelope`](crate::Envelope).
#[derive(Clone)]
pub struct DataKey {
    /// Identifies the key in file headers.
    pub(crate) number: u32,
    pub(crate) key: Zeroizing<[u8; KEY]>,
    pub(crate) store: u128,
}

impl DataKey {
    /// Creates a key from cryptographically random bytes.
    pub fn new(store: u128, number: u32, random: [u8; KEY]) -> DataKey {
        DataKey {
            number,
            key: Zeroizing::new(random),
            store,
        }
    }

    /// Returns the id of the key's store.
    pub fn store(&self) -> u128 {
        self.store
    }

    /// Returns the key's sequence number, which each rotation increments.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Returns the number reduced to one nonzero byte, for pack headers. A store never has two keys
    /// with the same short number at the same time.
    pub fn short_number(&self) -> u8 {
        short_number_of(self.number)
    }
}

/// Maps a key number to 1 through 255. The short number 0 stands for a pack that is not encrypted.
fn short_number_of(number: u32) -> u8 {
    1 + (number % u32::from(u8::MAX)) as u8
}

/// Access to the data keys of an open store.
pub trait DataKeys: Send + Sync {
    /// Returns the id of the store.
    fn store(&self) -> u128;
    /// Returns the key for new files.
    fn newest(&self) -> DataKey;
    /// Returns the first key whose number satisfies `fits`.
    ///
    /// # Errors
    /// `NoKey::Changed` if the current keys cannot be loaded.
    fn find(&self, fits: &dyn Fn(u32) -> bool) -> Result<Option<DataKey>, NoKey>;

    /// Returns the key with this number.
    ///
    /// # Errors
    /// See [`NoKey`].
    fn numbered(&self, number: u32) -> Result<DataKey, NoKey> {
        self.find(&|candidate| candidate == number)?
            .ok_or(NoKey::Unknown(number))
    }

    /// Returns the key with this [`DataKey::short_number`].
    ///
    /// # Errors
    /// See [`NoKey`].
    fn by_short_number(&self, short_number: u8) -> Result<DataKey, NoKey> {
        self.find(&|number| short_number_of(number) == short_number)?
            .ok_or(NoKey::Unknown(u32::from(short_number) - 1))
    }
}

/// The reason why a file's data key is unavailable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoKey {
    /// The store has no key with this number.
    Unknown(u32),
    /// The keys could not be reloaded after a rotation by another process, for the given reason.
    Changed(String),
}

impl fmt::Display for NoKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NoKey::Unknown(number) => write!(
                f,
                "it is encrypted with data key {number}, which the store does not have: either the store was copied during a key rotation, or the file does not belong here"
            ),
            NoKey::Changed(reason) => f.write_str(reason),
        }
    }
}

/// A single key acts as a set of one.
impl DataKeys for DataKey {
    fn store(&self) -> u128 {
        self.store
    }

    fn newest(&self) -> DataKey {
        self.clone()
    }

    fn find(&self, fits: &dyn Fn(u32) -> bool) -> Result<Option<DataKey>, NoKey> {
        Ok(fits(self.number).then(|| self.clone()))
    }
}

/// HKDF-SHA256 (RFC 5869).
pub(crate) fn expand(key: &[u8; KEY], salt: &[u8], info: &[&[u8]], out: &mut [u8]) {
    struct Length(usize);
    impl hkdf::KeyType for Length {
        fn len(&self) -> usize {
            self.0
        }
    }
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(key);
    let expanded = secret
        .expand(info, Length(out.len()))
        .and_then(|okm| okm.fill(out));
    expanded.expect("at most 255 times 32 bytes");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_raw_or_hexadecimal() {
        let raw: [u8; 32] = std::array::from_fn(|n| n as u8 * 7);
        let hex: String = raw.iter().map(|byte| format!("{byte:02x}")).collect();
        let key = MasterKey::parse(&raw).unwrap();
        assert!(MasterKey::parse(hex.as_bytes()).unwrap() == key);
        assert!(MasterKey::parse(format!("{}\n", hex.to_uppercase()).as_bytes()).unwrap() == key);
        for bad in [
            &b""[..],
            b"secret",
            &[1; 31],
            &[1; 33],
            &[b'g'; 64],
            &[b'a'; 63],
            &[b'a'; 66],
        ] {
            assert!(MasterKey::parse(bad).is_err(), "{bad:?}");
        }
    }

    /// Test case 1 of RFC 5869, appendix A, has a key of 22 bytes; this is its construction with a
    /// key of 32, worked out with Python's `hmac`.
    #[test]
    fn keys_are_derived_as_the_rfc_says() {
        let mut out = [0; 42];
        expand(
            &[0x0b; 32],
            &[0, 1, 2, 3],
            &[&[0xf0, 0xf1][..], &[0xf2][..]],
            &mut out,
        );
        let hex: String = out.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            hex,
            "cd5c1e81e289422437cbf13ba1d39df10816e0fd890087c5ee671b47b180bc4aa7fffc18e5b317aaa851"
        );
    }

    #[test]
    fn keys_have_ids() {
        let id = |byte| MasterKey::parse(&[byte; 32]).unwrap().id();
        assert_ne!(id(1), id(2));
        assert_eq!(id(1).to_string().len(), 16);
    }
}
