//! Reads the plaintext fields of a `KEY` file, of which the root has a copy.

use std::ops::Range;

/// The header, the id of the master key and the salt. See docs/format.md#encryption.
const IDENTITY: Range<usize> = 0..48;
const MASTER_KEY_ID: Range<usize> = 24..32;
const DATA_KEY_COUNT: Range<usize> = 60..62;

/// Returns true if two key files have the same master key and the same number of data keys.
pub(crate) fn has_same_keys(one: &[u8], other: &[u8]) -> bool {
    one.get(IDENTITY) == other.get(IDENTITY) && data_keys(one) == data_keys(other)
}

/// Returns the number of data keys in a key file. More than one means that a key rotation is still
/// re-encrypting files, so that their bytes may change.
pub(crate) fn data_keys(key: &[u8]) -> u16 {
    key.get(DATA_KEY_COUNT)
        .map_or(0, |count| u16::from_le_bytes([count[0], count[1]]))
}

/// Returns the id of the master key, or `None` if the store is not encrypted.
pub(crate) fn master_key_id(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(MASTER_KEY_ID)?.try_into().ok()?))
}
