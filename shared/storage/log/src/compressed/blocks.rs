//! Stores a stream of bytes as Zstandard blocks that can be read independently.
//!
//! The stream is the content of a compressed log segment. Every block but the last holds
//! `BLOCK_BYTES` of it.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use lru::LruCache;
use maniac_base::checksum;
use maniac_crypto::{Cipher, DataKey, Purpose, counter_nonce};
use maniac_disk::Map;
use parking_lot::Mutex;
use zstd_safe::CCtx;

use super::footer::{BLOCK_BYTES, Footer, StoredBlock};
use crate::entry::Defect;

/// The Zstandard level, which is the library's default.
const LEVEL: i32 = 3;
/// The cache holds more than one full segment, because replaying a segment visits all its blocks.
const CACHED_BLOCKS: NonZeroUsize = NonZeroUsize::new(160).expect("not zero");

/// Encrypts the blocks of one file, and binds them to its header and footer.
pub(crate) struct BlockCipher {
    cipher: Cipher,
    context: Vec<u8>,
}

impl BlockCipher {
    pub(crate) fn new(key: &DataKey, header: &[u8], footer: &Footer) -> BlockCipher {
        let cipher = key.cipher(Purpose::CompressedSegment, &footer.salt);
        BlockCipher {
            cipher,
            context: [header, &footer.encode()].concat(),
        }
    }
}

/// Writes bytes at a file offset.
type WriteAt<'a, E> = &'a dyn Fn(&[u8], u64) -> Result<(), E>;

/// Compresses a stream, and passes each block with its file offset to `write`.
pub(crate) struct BlockWriter<'a, E> {
    write: WriteAt<'a, E>,
    cipher: Option<BlockCipher>,
    zstd: CCtx<'static>,
    buffer: Vec<u8>,
    blocks: Vec<StoredBlock>,
    end: u64,
}

impl<'a, E> BlockWriter<'a, E> {
    pub(crate) fn new(start: u64, cipher: Option<BlockCipher>, write: WriteAt<'a, E>) -> Self {
        BlockWriter {
            write,
            cipher,
            zstd: CCtx::create(),
            buffer: Vec::new(),
            blocks: Vec::new(),
            end: start,
        }
    }

    /// Appends bytes to the stream, and writes each block that they fill.
    pub(crate) fn push(&mut self, mut bytes: &[u8]) -> Result<(), E> {
        // `split_off` takes the bytes that fill the block, or returns `None` if there are too few.
        while let Some(fitting) = bytes.split_off(..BLOCK_BYTES as usize - self.buffer.len()) {
            self.buffer.extend_from_slice(fitting);
            self.flush()?;
        }
        self.buffer.extend_from_slice(bytes);
        Ok(())
    }

    /// Compresses, encrypts and writes the buffer as one block.
    fn flush(&mut self) -> Result<(), E> {
        let mut stored = Vec::with_capacity(zstd_safe::compress_bound(self.buffer.len()));
        self.zstd
            .compress(&mut stored, &self.buffer, LEVEL)
            .expect("the output buffer has the maximum size");
        if let Some(BlockCipher { cipher, context }) = &self.cipher {
            // The file has a key of its own, so the block's number is a unique nonce.
            let tag = cipher.encrypt(
                counter_nonce(self.blocks.len() as u64),
                context,
                &mut stored,
            );
            stored.extend_from_slice(&tag);
        }
        (self.write)(&stored, self.end)?;
        self.blocks.push(StoredBlock {
            offset: self.end,
            length: stored.len() as u32,
            checksum: checksum(&stored),
        });
        self.end += stored.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Writes the last block, the block table and the footer.
    pub(crate) fn finish(mut self, footer: &Footer) -> Result<(), E> {
        if !self.buffer.is_empty() {
            self.flush()?;
        }
        (self.write)(&footer.encode_with(&self.blocks), self.end)
    }
}

/// Recently decompressed blocks, by reader and block number. The segments of a log share one cache.
#[derive(Default)]
pub(crate) struct BlockCache {
    blocks: Mutex<Option<CachedBlocks>>,
    readers: AtomicU64,
}

type CachedBlocks = LruCache<(u64, usize), Arc<Vec<u8>>>;

/// Reads ranges of the stream in a mapped file.
pub(crate) struct BlockReader {
    map: Box<dyn Map>,
    blocks: Vec<StoredBlock>,
    content_bytes: u64,
    cipher: Option<BlockCipher>,
    cache: Arc<BlockCache>,
    /// Distinguishes this reader's blocks in the cache.
    id: u64,
}

impl BlockReader {
    pub(crate) fn new(
        map: Box<dyn Map>,
        footer: &Footer,
        blocks: Vec<StoredBlock>,
        cipher: Option<BlockCipher>,
        cache: Arc<BlockCache>,
    ) -> BlockReader {
        let id = cache.readers.fetch_add(1, Relaxed);
        BlockReader {
            map,
            blocks,
            content_bytes: footer.content_bytes,
            cipher,
            cache,
            id,
        }
    }

    /// Returns the whole file.
    pub(crate) fn file(&self) -> &[u8] {
        self.map.slice(0, self.map.length())
    }

    /// Returns `length` bytes of the stream, which must lie within it.
    pub(crate) fn read(&self, offset: u64, length: u64) -> Result<Vec<u8>, Defect> {
        let mut bytes = Vec::new();
        let mut at = offset;
        let end = offset + length;
        while at < end {
            let block = self.block((at / BLOCK_BYTES) as usize)?;
            let rest = &block[(at % BLOCK_BYTES) as usize..];
            let taken = rest.len().min((end - at) as usize);
            bytes.extend_from_slice(&rest[..taken]);
            at += taken as u64;
        }
        Ok(bytes)
    }

    /// Verifies every block. An error includes the block's offset in the file.
    pub(crate) fn check(&self) -> Result<(), (u64, Defect)> {
        for (n, block) in self.blocks.iter().enumerate() {
            self.decompress(n)
                .map_err(|defect| (block.offset, defect))?;
        }
        Ok(())
    }

    /// Frees the cached blocks and the mapped pages.
    pub(crate) fn release(&self) {
        if let Some(cached) = &mut *self.cache.blocks.lock() {
            let keys: Vec<_> = cached
                .iter()
                .map(|(key, _)| *key)
                .filter(|(reader, _)| *reader == self.id)
                .collect();
            for key in keys.iter() {
                drop(cached.pop(key));
            }
        }
        self.map.release();
    }

    /// Returns block `n` from the cache, or decompresses and caches it.
    fn block(&self, n: usize) -> Result<Arc<Vec<u8>>, Defect> {
        if let Some(cached) = &mut *self.cache.blocks.lock()
            && let Some(block) = cached.get(&(self.id, n))
        {
            return Ok(block.clone());
        }
        // The cache is not locked during the decompression, so that other readers can use it.
        let block = Arc::new(self.decompress(n)?);
        self.cache
            .blocks
            .lock()
            .get_or_insert_with(|| LruCache::new(CACHED_BLOCKS))
            .put((self.id, n), block.clone());
        Ok(block)
    }

    /// Verifies, decrypts and decompresses block `n`.
    fn decompress(&self, n: usize) -> Result<Vec<u8>, Defect> {
        let StoredBlock {
            offset,
            length,
            checksum: sum,
        } = self.blocks[n];
        let stored = self.map.slice(offset as usize, length as usize);
        if checksum(stored) != sum {
            return Err(Defect::Corrupt(
                "a compressed block does not match its checksum",
            ));
        }

        let decrypted = match &self.cipher {
            Some(BlockCipher { cipher, context }) => {
                let plaintext = cipher
                    .decrypt(counter_nonce(n as u64), context, stored)
                    .map_err(|_| {
                        Defect::Corrupt("a compressed block has been altered, or belongs elsewhere")
                    })?;
                Some(plaintext)
            }
            None => None,
        };

        // Only the last block is shorter than `BLOCK_BYTES`.
        let expected = (self.content_bytes - n as u64 * BLOCK_BYTES).min(BLOCK_BYTES) as usize;
        let mut block = Vec::with_capacity(expected);
        match zstd_safe::decompress(&mut block, decrypted.as_deref().unwrap_or(stored)) {
            Ok(length) if length == expected => Ok(block),
            _ => Err(Defect::Corrupt("a compressed block cannot be decompressed")),
        }
    }
}

impl Drop for BlockReader {
    fn drop(&mut self) {
        self.release();
    }
}
