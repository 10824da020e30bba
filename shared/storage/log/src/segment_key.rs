//! Chooses the key with which a new segment is encrypted.

use std::path::Path;

use maniac_crypto::{Cipher, DataKey, DataKeys, Purpose, fresh_nonce};
use maniac_disk::Disk;

use crate::error::LogError;

/// The encryption of a new segment.
pub(crate) struct SegmentKey {
    pub data_key: DataKey,
    pub salt: [u8; 8],
    /// Derived from the data key and the salt.
    pub cipher: Cipher,
}

impl SegmentKey {
    /// Chooses the newest data key and a random salt. `dir` is for the error message.
    pub(crate) fn new(
        disk: &dyn Disk,
        dir: &Path,
        keys: &dyn DataKeys,
    ) -> Result<SegmentKey, LogError> {
        let random = disk
            .random()
            .map_err(LogError::io(dir, "generate random bytes"))?;
        let nonce = fresh_nonce(random, disk.monotonic_ns(), &[]);
        let salt = *nonce.first_chunk::<8>().expect("twelve bytes");
        let data_key = keys.newest();
        let cipher = data_key.cipher(Purpose::Segment, &salt);
        Ok(SegmentKey {
            data_key,
            salt,
            cipher,
        })
    }
}
