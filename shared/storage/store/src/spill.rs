//! Temporary files for data that does not fit in memory during a transaction. For an encrypted
//! store they are encrypted too, because the disk retains the contents of deleted files.
//!
//! ```text
//!   blocks of 4 KiB, each encrypted | tag      the key and the nonces are in memory only
//! ```

use std::io;
use std::path::Path;

use maniac_crypto::{Cipher, DataKey, Purpose, TAG, counter_nonce};
use maniac_disk::os::Os;
use maniac_disk::{Disk, File};
use parking_lot::Mutex;

const BLOCK: usize = 4096;

/// An unnamed temporary file, which disappears when it is dropped.
pub struct SpillFile {
    file: Box<dyn File>,
    encrypted: Option<Box<Mutex<EncryptedBlocks>>>,
}

/// The state of an encrypted spill file.
struct EncryptedBlocks {
    cipher: Cipher,
    /// The nonce counter of each block, or 0 if the block was never written.
    numbers: Vec<u64>,
    /// The last nonce counter that was used.
    last: u64,
    /// The index of the block in `bytes`.
    current: Option<usize>,
    bytes: Vec<u8>,
    /// True if `bytes` must be written back.
    changed: bool,
}

impl SpillFile {
    /// Creates an empty file in `directory`.
    ///
    /// # Errors
    /// Fails if the file or its key cannot be created.
    pub fn create(directory: &Path, encrypted: bool) -> io::Result<SpillFile> {
        SpillFile::create_on(&Os, directory, encrypted)
    }

    pub(crate) fn create_on(
        disk: &dyn Disk,
        directory: &Path,
        encrypted: bool,
    ) -> io::Result<SpillFile> {
        let file = disk.create_unnamed(directory)?;
        let encrypted = if encrypted {
            Some(Box::new(Mutex::new(EncryptedBlocks::new(disk)?)))
        } else {
            None
        };
        Ok(SpillFile { file, encrypted })
    }

    /// Reads at a byte offset. Gaps before written data read as zeroes.
    ///
    /// # Errors
    /// Fails on an I/O error, or if a block cannot be decrypted.
    pub fn read(&self, out: &mut [u8], offset: u64) -> io::Result<()> {
        let Some(blocks) = &self.encrypted else {
            return self.file.read_exact_at(out, offset);
        };
        let mut blocks = blocks.lock();
        let mut done = 0;
        while done < out.len() {
            let (n, at, length) = locate_block(offset + done as u64, out.len() - done);
            blocks.load(&*self.file, n, true)?;
            out[done..done + length].copy_from_slice(&blocks.bytes[at..at + length]);
            done += length;
        }
        Ok(())
    }

    /// Writes at a byte offset.
    ///
    /// # Errors
    /// Fails on an I/O error, or if a block cannot be decrypted.
    pub fn write(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let Some(blocks) = &self.encrypted else {
            return self.file.write_bulk_at(bytes, offset);
        };
        let mut blocks = blocks.lock();
        let mut done = 0;
        while done < bytes.len() {
            let (n, at, length) = locate_block(offset + done as u64, bytes.len() - done);
            blocks.load(&*self.file, n, length < BLOCK)?;
            blocks.bytes[at..at + length].copy_from_slice(&bytes[done..done + length]);
            blocks.changed = true;
            done += length;
        }
        Ok(())
    }
}

/// Returns the block of `offset`, the offset within it, and how many of `left` bytes fit there.
fn locate_block(offset: u64, left: usize) -> (usize, usize, usize) {
    let n = (offset / BLOCK as u64) as usize;
    let at = (offset % BLOCK as u64) as usize;
    (n, at, left.min(BLOCK - at))
}

impl EncryptedBlocks {
    /// Starts an empty file with a random key.
    fn new(disk: &dyn Disk) -> io::Result<EncryptedBlocks> {
        let mut key = [0; 32];
        key[..16].copy_from_slice(&disk.random()?.to_le_bytes());
        key[16..].copy_from_slice(&disk.random()?.to_le_bytes());
        Ok(EncryptedBlocks {
            // The key belongs to no store and is used for one file, so it needs no id, number or
            // salt.
            cipher: DataKey::new(0, 0, key).cipher(Purpose::Spill, &[]),
            numbers: Vec::new(),
            last: 0,
            current: None,
            bytes: Vec::with_capacity(BLOCK + TAG),
            changed: false,
        })
    }

    /// Makes block `n` current. `needed` is false if the caller will overwrite all of it.
    fn load(&mut self, file: &dyn File, n: usize, needed: bool) -> io::Result<()> {
        if self.current == Some(n) {
            return Ok(());
        }
        self.flush(file)?;
        self.current = None;
        self.bytes.clear();
        let number = self.numbers.get(n).copied().unwrap_or(0);
        // A block that was never written has no stored copy, and starts as zeroes.
        if needed && number != 0 {
            self.bytes.resize(BLOCK + TAG, 0);
            file.read_exact_at(&mut self.bytes, block_offset(n))?;
            // The block's index is authenticated with it, so that blocks cannot be swapped.
            let opened = self.cipher.decrypt_in_place(
                counter_nonce(number),
                &n.to_le_bytes(),
                &mut self.bytes,
            );
            opened
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))?;
        }
        self.bytes.resize(BLOCK, 0);
        self.current = Some(n);
        Ok(())
    }

    /// Writes the current block back if it has changed, with a new nonce.
    fn flush(&mut self, file: &dyn File) -> io::Result<()> {
        let Some(n) = self.current else {
            return Ok(());
        };
        if !self.changed {
            return Ok(());
        }
        self.last += 1;
        // Encrypt a copy, so that the buffer is intact after an error.
        let mut encrypted = self.bytes.clone();
        let tag = self
            .cipher
            .encrypt(counter_nonce(self.last), &n.to_le_bytes(), &mut encrypted);
        encrypted.extend_from_slice(&tag);
        file.write_all_at(&encrypted, block_offset(n))?;
        self.numbers.resize(self.numbers.len().max(n + 1), 0);
        self.numbers[n] = self.last;
        self.changed = false;
        Ok(())
    }
}

fn block_offset(n: usize) -> u64 {
    n as u64 * (BLOCK + TAG) as u64
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn an_encrypted_file_reads_back_its_writes(writes in prop::collection::vec((0_usize..40_000, 1_usize..9_000, 1_u8..), 1..20)) {
            let dir = tempfile::tempdir().unwrap();
            let spill = SpillFile::create(dir.path(), true).unwrap();
            let mut model = Vec::new();

            // After each write, a range that starts before it equals the model.
            for (offset, length, fill) in writes {
                spill.write(&vec![fill; length], offset as u64).unwrap();
                model.resize(model.len().max(offset + length), 0);
                model[offset..offset + length].fill(fill);
                let from = offset.saturating_sub(5_000);
                let mut out = vec![0; 4_000];
                if from + out.len() <= model.len() {
                    spill.read(&mut out, from as u64).unwrap();
                    prop_assert!(out == model[from..from + out.len()]);
                }
            }

            let mut out = vec![0; model.len()];
            spill.read(&mut out, 0).unwrap();
            prop_assert!(out == model);

            // The file contains no plaintext.
            let length = spill.file.stat().unwrap().length as usize;
            let mut stored = vec![0; length];
            spill.file.read_exact_at(&mut stored, 0).unwrap();
            prop_assert!(!stored.windows(8).any(|piece| piece[0] != 0 && piece.iter().all(|byte| *byte == piece[0])));
        }
    }
}
