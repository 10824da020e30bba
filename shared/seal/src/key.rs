//! The two keys of a store: the master key, which its owner keeps, and the data key, which the store keeps wrapped.

use std::fmt;

use ring::hkdf;
use zeroize::Zeroizing;

/// Bytes of a key.
pub(crate) const KEY: usize = 32;

/// What tells master keys apart, and tells nothing of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct KeyId(pub u64);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Why bytes are no key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyError;

impl fmt::Display for KeyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key is 32 bytes, or 64 hexadecimal digits")
    }
}

impl std::error::Error for KeyError {}

/// The key that a store's owner keeps. Erased from memory with its last copy.
#[derive(Clone)]
pub struct MasterKey(pub(crate) Zeroizing<[u8; KEY]>);

impl MasterKey {
    /// A key from 32 bytes, or from 64 hexadecimal digits, with white space behind them as editors leave it.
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

    pub fn id(&self) -> KeyId {
        let mut id = [0; 8];
        expand(&self.0, &[], &[b"maniac key id"], &mut id);
        KeyId(u64::from_be_bytes(id))
    }
}

impl PartialEq for MasterKey {
    fn eq(&self, other: &MasterKey) -> bool {
        // In constant time.
        let differing = self.0.iter().zip(other.0.iter()).fold(0, |all, (a, b)| all | (a ^ b));
        std::hint::black_box(differing) == 0
    }
}

impl Eq for MasterKey {}

/// A random key that files of a store have their keys from. A store has several while one takes the place of another.
#[derive(Clone)]
pub struct DataKey {
    /// Files name it in their header.
    pub(crate) number: u32,
    pub(crate) key: Zeroizing<[u8; KEY]>,
    pub(crate) store: u128,
}

impl DataKey {
    /// `random` are that many bytes that nobody can guess.
    pub fn new(store: u128, number: u32, random: [u8; KEY]) -> DataKey {
        DataKey { number, key: Zeroizing::new(random), store }
    }

    /// The store that it belongs to.
    pub fn store(&self) -> u128 {
        self.store
    }

    pub fn number(&self) -> u32 {
        self.number
    }

    /// The number in a byte that is not 0, for files that have no more room. A store never has two keys of one mark.
    pub fn mark(&self) -> u8 {
        mark_of(self.number)
    }
}

fn mark_of(number: u32) -> u8 {
    1 + (number % u32::from(u8::MAX)) as u8
}

/// The data keys of a store, as somebody has them who has it open.
pub trait DataKeys: Send + Sync {
    fn store(&self) -> u128;
    /// What new files are sealed with.
    fn newest(&self) -> DataKey;
    /// The key whose number fits, if there is one.
    fn find(&self, fits: &dyn Fn(u32) -> bool) -> Result<Option<DataKey>, NoKey>;

    /// The key of a file that names this one.
    fn numbered(&self, number: u32) -> Result<DataKey, NoKey> {
        self.find(&|one| one == number)?.ok_or(NoKey::Unknown(number))
    }

    /// The key of a file that has its mark.
    fn marked(&self, mark: u8) -> Result<DataKey, NoKey> {
        self.find(&|one| mark_of(one) == mark)?.ok_or(NoKey::Unknown(u32::from(mark) - 1))
    }
}

/// Why there is no key for a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoKey {
    /// The store has none of this number: the file does not belong to what the store is now.
    Unknown(u32),
    /// Another process has changed the store's key, and this one could not learn the new one; why.
    Changed(String),
}

impl fmt::Display for NoKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NoKey::Unknown(number) => write!(
                f,
                "it is sealed with data key {number}, which the store does not have: this file and KEY are \
                 from different sides of a change of the store's key, as in a copy that was made meanwhile, or it does not \
                 belong here"
            ),
            NoKey::Changed(reason) => f.write_str(reason),
        }
    }
}

/// A store that has one.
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
    let expanded = secret.expand(info, Length(out.len())).and_then(|okm| okm.fill(out));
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
        for bad in [&b""[..], b"secret", &[1; 31], &[1; 33], &[b'g'; 64], &[b'a'; 63], &[b'a'; 66]] {
            assert!(MasterKey::parse(bad).is_err(), "{bad:?}");
        }
    }

    /// Test case 1 of RFC 5869, appendix A, has a key of 22 bytes; this is its construction with a key of 32, worked out
    /// with Python's `hmac`.
    #[test]
    fn keys_are_derived_as_the_rfc_says() {
        let mut out = [0; 42];
        expand(&[0x0b; 32], &[0, 1, 2, 3], &[&[0xf0, 0xf1][..], &[0xf2][..]], &mut out);
        let hex: String = out.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "cd5c1e81e289422437cbf13ba1d39df10816e0fd890087c5ee671b47b180bc4aa7fffc18e5b317aaa851");
    }

    #[test]
    fn keys_have_ids() {
        let id = |byte| MasterKey::parse(&[byte; 32]).unwrap().id();
        assert_ne!(id(1), id(2));
        assert_eq!(id(1).to_string().len(), 16);
    }
}
