//! A partly downloaded pack: a sparse file and a table of block checksums. See docs/format.md.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::BufMut;
use maniac_base::{checksum, strip_checksum, with_checksum};
use maniac_disk::{Disk, File, Open};

use crate::client::fetch::{Part, Target};
use crate::client::seek_table::SeekTable;
use crate::files::{checksum_of, ignore_missing};
use crate::format::fields::Fields;
use crate::format::{Encoding, StoredPack};

/// The unit of downloading and eviction, in bytes.
pub(crate) const BLOCK: u64 = 64 << 10;
const MAGIC: [u8; 4] = *b"MPRT";
/// The size of the table's header: magic, format, pack length, pack checksum and header checksum.
pub(crate) const HEADER: usize = 32;
/// The size of one block's checksum in the table.
const SUM_BYTES: usize = 8;
/// Estimates the size of a pack's chunk index, which has 16 bytes per 64 well-compressed pages.
const PACK_BYTES_PER_INDEX_BYTE: u64 = 4096;

/// A pack that is still being downloaded from a bucket. The blocks that have arrived are in the
/// sparse file `N.pack.part`, and their checksums in the table `N.pack.blocks`, where 0 marks a
/// missing block.
///
/// A block is *listed* if the table has its checksum, and *verified* if this handle has downloaded
/// it or compared it with that checksum. Writes are not synced: a block counts as present only if
/// its bytes match its checksum, so a crash at worst causes another download.
pub(crate) struct PartialPack {
    /// The path that the pack gets once it is complete.
    path: PathBuf,
    data: Box<dyn File>,
    table: Box<dyn File>,
    pack: StoredPack,
    seek_table: Option<Arc<SeekTable>>,
    /// A bit for each block that this handle has downloaded or verified.
    verified: Box<[AtomicU64]>,
}

pub(crate) fn data_path(pack: &Path) -> PathBuf {
    pack.with_extension("pack.part")
}

pub(crate) fn table_path(pack: &Path) -> PathBuf {
    pack.with_extension("pack.blocks")
}

/// Parses the pack number from a file name.
fn number_of(pack: &Path) -> Option<u32> {
    u32::from_str_radix(pack.file_stem()?.to_str()?, 16).ok()
}

pub(crate) fn is_pack(path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| extension == "pack")
}

/// Returns the final paths of the partial packs in a directory.
pub(crate) fn partial_in(disk: &dyn Disk, directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut packs = Vec::new();
    for name in disk.list(directory)? {
        let path = directory.join(name);
        let pack = path.with_extension("");
        if is_pack(&pack) && data_path(&pack) == path {
            packs.push(pack);
        }
    }
    packs.sort_unstable();
    Ok(packs)
}

impl PartialPack {
    /// Creates an empty partial pack, or reopens an earlier download of the same pack.
    pub(crate) fn create(
        disk: &dyn Disk,
        path: &Path,
        pack: StoredPack,
    ) -> io::Result<PartialPack> {
        if let Ok(existing) = PartialPack::open(disk, path)
            && existing.is_of(&pack)
        {
            return Ok(existing);
        }
        disk.open(&data_path(path), Open::Replace)?
            .set_length(pack.length)?;
        let mut header = MAGIC.to_vec();
        header.put_u32_le(format_of(pack.encoding));
        header.put_u64_le(pack.length);
        header.put_u64_le(pack.checksum);
        disk.open(&table_path(path), Open::Replace)?
            .write_all_at(&with_checksum(header), 0)?;
        PartialPack::open(disk, path)
    }

    /// Opens an existing partial pack. `path` is the name that the complete pack will have.
    pub(crate) fn open(disk: &dyn Disk, path: &Path) -> io::Result<PartialPack> {
        // A user without write permission can still read the cached blocks.
        let open = |path: &Path| match disk.open(path, Open::Write) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                disk.open(path, Open::Read)
            }
            opened => opened,
        };
        let data = open(&data_path(path))?;
        let table = open(&table_path(path))?;
        let mut header = [0; HEADER];
        let pack = match table.read_exact_at(&mut header, 0) {
            Ok(()) => decode(&header, number_of(path).unwrap_or(0)),
            Err(_) => None,
        };
        let pack = match pack {
            Some(pack) if data.stat().is_ok_and(|stat| stat.length == pack.length) => pack,
            _ => {
                return Err(io::Error::other(format!(
                    "{} is corrupt: restore the store again, or remove it if it is a cached replica",
                    path.display()
                )));
            }
        };

        // `verified` has one bit for each block, in words of 64 bits.
        let words = pack.length.div_ceil(BLOCK).div_ceil(64);
        let verified = (0..words).map(|_| AtomicU64::new(0)).collect();
        let seek_table = SeekTable::of(pack.encoding, pack.length);
        Ok(PartialPack {
            path: path.to_owned(),
            data,
            table,
            pack,
            seek_table,
            verified,
        })
    }

    /// Returns true if this is a download of `pack`.
    pub(crate) fn is_of(&self, pack: &StoredPack) -> bool {
        self.object() == pack.name() && self.pack.length == pack.length
    }

    pub(crate) fn data(&self) -> &dyn File {
        &*self.data
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the name of the pack's object in the bucket.
    pub(crate) fn object(&self) -> String {
        self.pack.name()
    }

    pub(crate) fn length(&self) -> u64 {
        self.pack.length
    }

    pub(crate) fn blocks(&self) -> u64 {
        self.pack.length.div_ceil(BLOCK)
    }

    /// Returns the blocks that overlap a byte range.
    pub(crate) fn blocks_of(&self, bytes: Range<u64>) -> Range<u64> {
        bytes.start / BLOCK..bytes.end.div_ceil(BLOCK).min(self.blocks())
    }

    /// Returns the blocks that every reader needs: the header, and the estimated chunk index at the
    /// end.
    pub(crate) fn ends(&self) -> [Range<u64>; 2] {
        let index_bytes = self.pack.length / PACK_BYTES_PER_INDEX_BYTE + BLOCK;
        let last = self.blocks_of(self.pack.length.saturating_sub(index_bytes)..self.pack.length);
        // In a small pack the index begins in block 0, which the first range already has.
        [0..1, last.start.max(1)..last.end]
    }

    fn bytes_of(&self, blocks: Range<u64>) -> Range<u64> {
        blocks.start * BLOCK..(blocks.end * BLOCK).min(self.pack.length)
    }

    pub(crate) fn is_verified(&self, block: u64) -> bool {
        let word = self.verified[block as usize / 64].load(Relaxed);
        (word >> (block % 64)) & 1 == 1
    }

    fn mark_verified(&self, block: u64) {
        self.verified[block as usize / 64].fetch_or(1 << (block % 64), Relaxed);
    }

    /// Forces blocks to be verified again, because some may have been evicted.
    pub(crate) fn clear_verified(&self) {
        for verified in self.verified.iter() {
            verified.store(0, Relaxed);
        }
    }

    /// Frees the disk space of blocks. Concurrent readers may see zeroes.
    pub(crate) fn evict(&self, blocks: Range<u64>) -> io::Result<()> {
        // Unlist the blocks first, so that a reader who sees zeroes also sees the eviction.
        let sums = vec![0; SUM_BYTES * (blocks.end - blocks.start) as usize];
        self.table.write_all_at(&sums, sum_offset(blocks.start))?;
        self.data.punch_hole(self.bytes_of(blocks))
    }

    /// Reads the checksums of blocks from the table. A missing block has 0.
    pub(crate) fn sums(&self, blocks: Range<u64>) -> io::Result<Vec<u64>> {
        let mut sums = vec![0; SUM_BYTES * (blocks.end - blocks.start) as usize];
        let start = sum_offset(blocks.start);
        let mut filled = 0;
        // The table ends after the highest block that was ever downloaded, so a read may be short.
        while filled < sums.len() {
            match self
                .table
                .read_at(&mut sums[filled..], start + filled as u64)?
            {
                0 => break,
                read => filled += read,
            }
        }
        Ok(sums
            .chunks_exact(SUM_BYTES)
            .map(|sum| u64::from_le_bytes(sum.try_into().expect("eight bytes")))
            .collect())
    }

    /// Returns true if the table lists all of these blocks. Their bytes are not checked.
    pub(crate) fn are_listed(&self, blocks: Range<u64>) -> bool {
        self.sums(blocks)
            .is_ok_and(|sums| sums.iter().all(|sum| *sum != 0))
    }

    /// Returns the blocks that are unlisted or do not match their checksums, as can happen after a
    /// crash.
    pub(crate) fn missing(&self, blocks: Range<u64>) -> io::Result<Vec<u64>> {
        let mut missing = Vec::new();
        let mut buffer = Vec::new();
        for (block, sum) in blocks.clone().zip(self.sums(blocks)?) {
            if self.is_verified(block) {
                continue;
            }
            if sum != 0 {
                let bytes = self.bytes_of(block..block + 1);
                buffer.resize((bytes.end - bytes.start) as usize, 0);
                self.data.read_exact_at(&mut buffer, bytes.start)?;
                if sum_of(&buffer) == sum {
                    self.mark_verified(block);
                    continue;
                }
            }
            missing.push(block);
        }
        Ok(missing)
    }

    /// Groups sorted block numbers into requests of at most `max_blocks` adjacent blocks.
    pub(crate) fn parts(self: &Arc<Self>, blocks: &[u64], max_blocks: u64) -> Vec<Part> {
        let mut runs: Vec<Range<u64>> = Vec::new();
        for block in blocks.iter().copied() {
            match runs.last_mut() {
                Some(run) if run.end == block && run.end - run.start < max_blocks => run.end += 1,
                _ => runs.push(block..block + 1),
            }
        }
        let part = |run| Part {
            object: self.object(),
            range: self.bytes_of(run),
            table: self.seek_table.clone(),
            to: self.clone(),
        };
        runs.into_iter().map(part).collect()
    }

    /// Verifies, syncs and renames a fully downloaded pack. If its checksum is wrong, this marks
    /// all blocks as missing and returns false.
    pub(crate) fn finish(&self, disk: &dyn Disk) -> io::Result<bool> {
        let read = |at: u64, bytes: &mut [u8]| self.data.read_exact_at(bytes, at);
        if checksum_of(self.pack.length, read)? != self.pack.checksum {
            self.table.set_length(HEADER as u64)?;
            return Ok(false);
        }
        self.data.sync_all()?;
        // Another process may have completed the pack, or a checkpoint may have removed it, so a
        // missing file is not an error.
        ignore_missing(disk.rename(&data_path(&self.path), &self.path))?;
        ignore_missing(disk.remove(&table_path(&self.path)))?;
        Ok(true)
    }
}

impl Target for PartialPack {
    /// Stores whole blocks. They count as present only once their checksums are written.
    fn put(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.data.write_all_at(bytes, at)?;
        let first = at / BLOCK;
        let sums: Vec<u8> = bytes
            .chunks(BLOCK as usize)
            .flat_map(|block| sum_of(block).to_le_bytes())
            .collect();
        self.table.write_all_at(&sums, sum_offset(first))?;
        for block in first..first + (sums.len() / SUM_BYTES) as u64 {
            self.mark_verified(block);
        }
        Ok(())
    }
}

/// Returns the offset of a block's checksum in the table.
fn sum_offset(block: u64) -> u64 {
    HEADER as u64 + SUM_BYTES as u64 * block
}

/// Returns the checksum of a block. It is never 0, which marks a missing block.
fn sum_of(block: &[u8]) -> u64 {
    checksum(block).max(1)
}

/// Returns the format number of a table, which also records the encoding of the object.
fn format_of(encoding: Encoding) -> u32 {
    1 + encoding as u32
}

/// Parses a table's header. Returns `None` if it is corrupt or has an unknown format.
fn decode(header: &[u8; HEADER], number: u32) -> Option<StoredPack> {
    let mut fields = Fields(strip_checksum(header)?);
    let has_magic = fields.bytes(MAGIC.len())? == MAGIC;
    let format = fields.u32()?;
    let encoding = [Encoding::Plain, Encoding::Zstd]
        .into_iter()
        .find(|encoding| format_of(*encoding) == format)?;
    let length = fields.u64()?;
    let sum = fields.u64()?;
    if !has_magic || length == 0 {
        return None;
    }
    Some(StoredPack {
        number,
        length,
        checksum: sum,
        // The fingerprint matters only to uploads, so the table does not store it.
        fingerprint: 0,
        encoding,
    })
}
