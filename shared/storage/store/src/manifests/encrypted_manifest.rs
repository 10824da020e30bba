//! The encrypted form of a manifest. It includes the salts of its packs, which distinguish them
//! from other packs with the same numbers. See docs/format.md.
//!
//! ```text
//! magic (4) | format (4) | store (16) | version (8) | salt (16) | key number (4) | zero (4)
//! | manifest, salts of its packs, encrypted (n) | tag (16) | checksum (8)
//! encrypted: length of the manifest (8) | manifest | salt of each pack (16)
//! ```

use std::path::{Path, PathBuf};

use maniac_base::{LittleEndian, Unreadable, Version, verify_file, with_checksum};
use maniac_chunk::{Salt, pack_path, salt_of};
use maniac_crypto::{DataKeys, NONCE, Purpose, TAG};
use maniac_disk::{Disk, Open};
use maniac_log::StoreId;

use crate::error::StoreError;

const MAGIC: [u8; 4] = *b"MCSE";
const FORMAT: u32 = 2;
const HEADER: usize = 56;
const SALT: usize = 16;
/// The offset of the salt in a pack's header, for error messages.
const PACK_SALT_OFFSET: u64 = 32;

/// The offsets of the header's fields.
mod at {
    pub(crate) const FORMAT: usize = 4;
    pub(crate) const STORE: usize = 8;
    pub(crate) const VERSION: usize = 24;
    pub(crate) const SALT: usize = 32;
    pub(crate) const KEY: usize = 48;
}

/// Encrypts a manifest. `salt` must be unique: it gives the file its own key, so the nonce is
/// fixed.
pub(crate) fn encrypt(
    plain: &[u8],
    packs: &[Salt],
    version: Version,
    keys: &dyn DataKeys,
    salt: [u8; SALT],
) -> Vec<u8> {
    let key = keys.newest();
    let mut out = vec![0; HEADER];
    out[..4].copy_from_slice(&MAGIC);
    out[at::FORMAT..][..4].copy_from_slice(&FORMAT.to_le_bytes());
    out[at::STORE..][..16].copy_from_slice(&keys.store().to_be_bytes());
    out[at::VERSION..][..8].copy_from_slice(&version.0.to_le_bytes());
    out[at::SALT..][..SALT].copy_from_slice(&salt);
    out[at::KEY..][..4].copy_from_slice(&key.number().to_le_bytes());
    out.extend_from_slice(&(plain.len() as u64).to_le_bytes());
    out.extend_from_slice(plain);
    for salt in packs.iter() {
        out.extend_from_slice(salt);
    }
    // The header stays readable, but the tag authenticates it with the body.
    let (header, body) = out.split_at_mut(HEADER);
    let tag = key
        .cipher(Purpose::Manifest, &salt)
        .encrypt([0; NONCE], header, body);
    out.extend_from_slice(&tag);
    with_checksum(out)
}

/// Returns the data key number of a manifest file, or `None` if it cannot be read.
pub(crate) fn key_of(disk: &dyn Disk, path: &Path) -> Option<u32> {
    let mut header = [0; HEADER];
    let file = disk.open(path, Open::Read).ok()?;
    file.read_exact_at(&mut header, 0).ok()?;
    Some(header.u32_at(at::KEY))
}

/// Returns the plaintext manifest and the salts of its packs.
pub(crate) fn decrypt(
    bytes: &[u8],
    id: StoreId,
    version: Version,
    keys: &dyn DataKeys,
) -> Result<(Vec<u8>, Vec<Salt>), Unreadable> {
    // This checks the magic, the format, the minimum length and the checksum, and strips the last.
    let bytes = verify_file(bytes, MAGIC, FORMAT..=FORMAT, HEADER + TAG)?;
    if bytes[at::STORE..][..16] != id.0.to_be_bytes()
        || bytes[at::VERSION..][..8] != version.0.to_le_bytes()
    {
        return Err(
            "the manifest belongs to another store, or has been put in another's place".into(),
        );
    }
    let (header, body) = bytes.split_at(HEADER);
    let key = keys
        .numbered(header.u32_at(at::KEY))
        .map_err(|no_key| no_key.to_string())?;
    let cipher = key.cipher(Purpose::Manifest, &header[at::SALT..][..SALT]);
    let opened = cipher
        .decrypt([0; NONCE], header, body)
        .map_err(|error| error.to_string())?;
    let (plain, salts) = split_plaintext(&opened).ok_or("a manifest's parts do not add up")?;
    Ok((plain.to_vec(), salts.as_chunks::<SALT>().0.to_vec()))
}

/// Splits the decrypted body into the manifest and the salts.
fn split_plaintext(body: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = body.split_first_chunk::<8>()?;
    let length = usize::try_from(u64::from_le_bytes(*length)).ok()?;
    rest.split_at_checked(length)
}

fn pack_directory(store: &Path) -> PathBuf {
    store.join("chunks")
}

/// Reads the salts of the given packs.
pub(crate) fn salts(disk: &dyn Disk, store: &Path, packs: &[u32]) -> Result<Vec<Salt>, StoreError> {
    let dir = pack_directory(store);
    let mut salts = Vec::new();
    for number in packs {
        let Some((salt, _)) = salt_of(disk, &dir, *number) else {
            return Err(StoreError::corrupt(
                &pack_path(&dir, *number),
                0,
                "the pack's header can't be read",
            ));
        };
        salts.push(salt);
    }
    Ok(salts)
}

/// Checks that no pack was replaced by another with the same number. A missing pack is reported
/// later, when it is opened.
pub(crate) fn check_packs(
    disk: &dyn Disk,
    store: &Path,
    packs: &[u32],
    salts: &[Salt],
) -> Result<(), StoreError> {
    let dir = pack_directory(store);
    for (number, salt) in packs.iter().zip(salts) {
        if salt_of(disk, &dir, *number).is_some_and(|(stored, _)| stored != *salt) {
            let reason = "the pack has the right number but does not belong to its checkpoint: it is older, or altered";
            return Err(StoreError::corrupt(
                &pack_path(&dir, *number),
                PACK_SALT_OFFSET,
                reason,
            ));
        }
    }
    if packs.len() == salts.len() {
        Ok(())
    } else {
        Err(StoreError::corrupt(
            &dir,
            0,
            "a manifest has more or fewer salts than packs",
        ))
    }
}

#[cfg(test)]
mod tests {
    use maniac_base::checksum;
    use maniac_crypto::DataKey;

    use super::*;

    #[test]
    fn any_changed_byte_is_noticed() {
        let keys = DataKey::new(9, 0, [1; 32]);
        let bytes = encrypt(b"plain manifest", &[[3; 16]], Version(7), &keys, [5; 16]);
        let decrypt = |bytes: &[u8]| decrypt(bytes, StoreId(9), Version(7), &keys);
        assert_eq!(
            decrypt(&bytes).unwrap(),
            (b"plain manifest".to_vec(), vec![[3; 16]])
        );

        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 0x10;
            assert!(decrypt(&changed).is_err(), "byte {at}");
            assert!(decrypt(&bytes[..at]).is_err(), "cut at {at}");

            // The change is detected even with a recomputed checksum.
            let end = changed.len() - 8;
            let sum = checksum(&changed[..end]).to_le_bytes();
            changed[end..].copy_from_slice(&sum);
            if at < end {
                assert!(decrypt(&changed).is_err(), "byte {at} with a checksum");
            }
        }

        // Decryption also fails for another store, another version or another key.
        assert!(super::decrypt(&bytes, StoreId(8), Version(7), &keys).is_err());
        assert!(super::decrypt(&bytes, StoreId(9), Version(8), &keys).is_err());
        assert!(
            super::decrypt(&bytes, StoreId(9), Version(7), &DataKey::new(9, 0, [2; 32])).is_err()
        );
    }
}
