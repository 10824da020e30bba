//! A rollback journal that exists only while its handle is open. It is not needed after a crash,
//! because an unfinished transaction leaves nothing in the log.
//!
//! The first 16 MiB are in memory. The rest spills to an unnamed file, which is encrypted if the
//! store is.
//!
//! The journal hides the name of any super-journal from SQLite. Otherwise the first database to
//! roll back would delete the super-journal, since it cannot see journals like this one, and the
//! other databases would conclude that the transaction had committed.
//!
//! A super-journal is the file by which SQLite commits several databases atomically. It lists their
//! journals, each of which ends with its name.

use std::cell::Cell;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::{fs, io};

use maniac_connection::Journalled;
use maniac_disk::os::path_from_bytes;
use maniac_store::SpillFile;

use super::database::PROCESS;

/// The end of a super-journal record, after the name, its length and a checksum (4 bytes each).
/// SQLite writes it in a separate call.
const MAGIC: [u8; 8] = [0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7];
/// The size of the name's length and of the checksum, which lie between the name and `MAGIC`.
const LENGTH_AND_CHECKSUM: usize = 8;

thread_local! {
    /// The previous journal's first block, kept for reuse. Most transactions need only one block.
    static SPARE: Cell<Option<Vec<u8>>> = const { Cell::new(None) };
}

pub(crate) struct Journal {
    directory: PathBuf,
    encrypted: bool,
    /// True while the journal begins with a non-zero byte, which marks it as active.
    in_use: Journalled,
    /// The in-memory part. All blocks except the last are full.
    blocks: Vec<Vec<u8>>,
    /// The bytes beyond `MEMORY`, at their journal offsets.
    file: Option<SpillFile>,
    length: usize,
    /// The last super-journal name that SQLite wrote.
    super_journal: Option<Vec<u8>>,
}

impl Journal {
    /// The block size in bytes. Separate blocks let the journal grow without copying.
    const BLOCK: usize = 64 << 10;
    /// The number of bytes kept in memory. Must be a multiple of `BLOCK`.
    const MEMORY: usize = 16 << 20;

    /// Creates an empty journal that spills to `directory`.
    pub(crate) fn new(directory: PathBuf, encrypted: bool, in_use: Journalled) -> Journal {
        Journal {
            directory,
            encrypted,
            in_use,
            blocks: Vec::new(),
            file: None,
            length: 0,
            super_journal: None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.length
    }

    /// Reads from `offset`, and returns the number of bytes read.
    pub(crate) fn read(&self, out: &mut [u8], offset: usize) -> io::Result<usize> {
        let count = out.len().min(self.length.saturating_sub(offset));
        // Split the range into its part in memory, and its part in the file.
        let (in_memory, spilled) =
            out[..count].split_at_mut(count.min(Self::MEMORY.saturating_sub(offset)));
        let mut done = 0;
        while done < in_memory.len() {
            let block = (offset + done) / Self::BLOCK;
            let at = (offset + done) % Self::BLOCK;
            let length = (in_memory.len() - done).min(Self::BLOCK - at);
            in_memory[done..done + length].copy_from_slice(&self.blocks[block][at..at + length]);
            done += length;
        }
        if !spilled.is_empty()
            && let Some(file) = &self.file
        {
            file.read(spilled, (offset + done) as u64)?;
        }
        Ok(count)
    }

    pub(crate) fn write(&mut self, bytes: &[u8], offset: usize) -> io::Result<()> {
        // Remember the name of a super-journal, and hide it from SQLite by zeroing its magic.
        if bytes == MAGIC && offset >= LENGTH_AND_CHECKSUM {
            let name_end = offset - LENGTH_AND_CHECKSUM;
            let mut name_length = [0; 4];
            self.read(&mut name_length, name_end)?;
            let name_start = name_end.saturating_sub(u32::from_be_bytes(name_length) as usize);
            let mut name = vec![0; name_end - name_start];
            self.read(&mut name, name_start)?;
            self.release_super_journal();
            self.super_journal = Some(name);
            return self.write(&[0; MAGIC.len()], offset);
        }

        let (in_memory, spilled) =
            bytes.split_at(bytes.len().min(Self::MEMORY.saturating_sub(offset)));
        let mut done = 0;
        while done < in_memory.len() {
            let block = (offset + done) / Self::BLOCK;
            let at = (offset + done) % Self::BLOCK;
            let length = (in_memory.len() - done).min(Self::BLOCK - at);
            let bytes = &in_memory[done..done + length];
            let block = self.extend_to(block, at);
            // Overwrite the bytes that the block already has, and append the rest.
            let overwritten = length.min(block.len() - at);
            block[at..at + overwritten].copy_from_slice(&bytes[..overwritten]);
            block.extend_from_slice(&bytes[overwritten..]);
            done += length;
        }
        if !spilled.is_empty() {
            if self.file.is_none() {
                self.file = Some(SpillFile::create(&self.directory, self.encrypted)?);
            }
            let file = self.file.as_ref().expect("made above");
            file.write(spilled, (offset + done) as u64)?;
        }

        self.length = self.length.max(offset + bytes.len());
        if offset == 0 && !bytes.is_empty() {
            self.in_use.store(bytes[0] != 0, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Removes the super-journal of a failed commit. If a plain file's journal may still need it,
    /// leaves that to SQLite.
    fn release_super_journal(&mut self) {
        let Some(name) = self.super_journal.take() else {
            return;
        };
        // Discard the databases that were waiting to commit under this name.
        PROCESS.close_group(&name);
        let Ok(journals) = fs::read(path_from_bytes(&name)) else {
            // Normally the commit has already deleted it.
            return;
        };
        // The file lists the names of the journals, each ended by a zero.
        let is_needed = journals
            .split(|byte| *byte == 0)
            .any(|journal| path_from_bytes(journal).exists());
        if is_needed {
            return;
        }
        // A leftover super-journal is harmless, so a failure is only logged.
        if let Err(error) = fs::remove_file(path_from_bytes(&name)) {
            tracing::debug!(%error, "cannot remove a super-journal");
        }
    }

    /// Returns a block, after extending it to `length` bytes and all earlier blocks to full size.
    fn extend_to(&mut self, block: usize, length: usize) -> &mut Vec<u8> {
        while self.blocks.len() <= block {
            match self.blocks.last_mut() {
                Some(last) => {
                    last.resize(Self::BLOCK, 0);
                    self.blocks.push(Vec::with_capacity(Self::BLOCK));
                }
                None => self.blocks.push(
                    SPARE
                        .take()
                        .unwrap_or_else(|| Vec::with_capacity(Self::BLOCK)),
                ),
            }
        }
        let block = &mut self.blocks[block];
        if block.len() < length {
            block.resize(length, 0);
        }
        block
    }

    pub(crate) fn truncate(&mut self, length: usize) {
        self.length = self.length.min(length);
        if length == 0 {
            self.in_use.store(false, Ordering::Relaxed);
        }
        // The file keeps its size, because `length` limits all reads.
        if self.length > Self::MEMORY {
            return;
        }
        self.file = None;
        self.blocks.truncate(self.length.div_ceil(Self::BLOCK));
        if let Some(last) = self.blocks.last_mut() {
            let last_start = (self.length - 1) / Self::BLOCK * Self::BLOCK;
            last.truncate(self.length - last_start);
        }
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.release_super_journal();
        self.in_use.store(false, Ordering::Relaxed);
        if let Some(mut block) = self.blocks.drain(..).next() {
            block.clear();
            // This fails only while the thread exits.
            let _ = SPARE.try_with(|spare| spare.set(Some(block)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_and_writes_span_blocks() {
        let mut journal = Journal::new(PathBuf::from("/nowhere"), false, Journalled::default());
        let bytes: Vec<u8> = (0..200_000_u32).map(|n| (n % 251) as u8).collect();

        journal.write(&bytes, 12).unwrap();
        journal.write(b"head", 0).unwrap();

        let mut out = vec![0; 200_100];
        assert_eq!(journal.read(&mut out, 0).unwrap(), 200_012);
        assert_eq!(&out[..4], b"head");
        assert_eq!(&out[12..200_012], &bytes);

        journal.truncate(5);
        assert_eq!(journal.read(&mut out, 4).unwrap(), 1);
        assert_eq!(journal.read(&mut out, 9).unwrap(), 0);
    }

    #[test]
    fn spills_to_a_file() {
        let directory = tempfile::tempdir().unwrap();
        let mut journal = Journal::new(directory.path().into(), true, Journalled::default());
        let block: Vec<u8> = (0..100_000_u32).map(|n| (n % 251) as u8).collect();
        let blocks = Journal::MEMORY / block.len() + 20;

        // Write more than fits in memory, and read it back.
        for n in 0..blocks {
            journal.write(&block, n * block.len()).unwrap();
        }
        let mut out = vec![0; block.len()];
        for n in 0..blocks {
            assert_eq!(
                journal.read(&mut out, n * block.len()).unwrap(),
                block.len()
            );
            assert!(out == block, "block {n}");
        }
        assert_eq!(
            std::fs::read_dir(directory.path()).unwrap().count(),
            0,
            "the file has no name"
        );

        journal.truncate(10);
        assert_eq!(journal.read(&mut out, 0).unwrap(), 10);

        // A journal whose directory is missing cannot spill.
        let mut nowhere = Journal::new(
            directory.path().join("missing"),
            false,
            Journalled::default(),
        );
        assert!(nowhere.write(&block, Journal::MEMORY).is_err());
    }
}
