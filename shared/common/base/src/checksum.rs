//! CRC64-NVME (polynomial 0xad93d23594c93659, reflected, as in the NVM Express specification), the
//! checksum of every stored byte.

use crc_fast::CrcAlgorithm::Crc64Nvme;
use crc_fast::Digest;

/// Returns the CRC64-NVME of `bytes`.
pub fn checksum(bytes: &[u8]) -> u64 {
    crc_fast::crc64_nvme(bytes)
}

/// Appends the checksum of `bytes` to them.
pub fn with_checksum(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend_from_slice(&checksum(&bytes).to_le_bytes());
    bytes
}

/// Reverses [`with_checksum`]. Returns `None` unless `bytes` end with the checksum of the rest.
pub fn strip_checksum(bytes: &[u8]) -> Option<&[u8]> {
    let (content, sum) = bytes.split_last_chunk()?;
    (checksum(content) == u64::from_le_bytes(*sum)).then_some(content)
}

/// An incremental checksum. It contains lookup tables, so avoid moving it between updates.
pub struct Checksum(Digest);

impl Default for Checksum {
    fn default() -> Self {
        Checksum(Digest::new(Crc64Nvme))
    }
}

impl Checksum {
    /// Adds `bytes` to the checksum.
    pub fn with(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.update(bytes);
        self
    }

    /// Returns the checksum of all bytes added so far.
    pub fn value(&self) -> u64 {
        self.0.finalize()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The check value of the NVM Express specification: the checksum of the nine digits.
    #[test]
    fn matches_the_published_check_value() {
        assert_eq!(checksum(b"123456789"), 0xae8b_1486_0a79_9888);
    }

    #[test]
    fn incremental_matches_one_shot() {
        assert_eq!(
            Checksum::default().with(b"1234").with(b"56789").value(),
            checksum(b"123456789")
        );
    }
}
