//! Reads a [`PartialPack`], fetching missing blocks and their neighbours on demand.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use maniac_base::Kind;
use maniac_disk::{File, Map, Stat, Words};
use parking_lot::Mutex;

use super::evict::evict_if_full;
use super::pack::{BLOCK, PartialPack};
use crate::client::bucket::Bucket;
use crate::client::fetch::fetch;
use crate::error::RemoteError;
use crate::lock::lock;

/// The bounds of the prefetch window, which grows during a sequential scan.
const MIN_BLOCKS: u64 = 4;
const MAX_BLOCKS: u64 = 512;
const REQUEST_BLOCKS: u64 = 64;
/// How long a reader waits for a bucket that sends nothing.
const TIMEOUT: Duration = Duration::from_secs(30);
const READING: &str = "reading pages from object storage";

/// The host's check for whether the calling thread's query was cancelled.
pub(crate) static IS_INTERRUPTED: OnceLock<fn() -> bool> = OnceLock::new();

/// Returns true if the calling thread's query was cancelled.
pub(crate) fn is_interrupted() -> bool {
    IS_INTERRUPTED.get().is_some_and(|check| check())
}

/// The bucket that supplies the missing blocks of a store.
#[derive(Clone)]
pub(crate) struct Backing {
    pub bucket: Arc<Bucket>,
    /// The cache limit for all packs of the store. `None` disables eviction.
    pub max_bytes: Option<u64>,
    /// Set in order to cancel downloads.
    pub stopped: Arc<AtomicBool>,
}

impl Backing {
    pub(crate) fn new(bucket: Arc<Bucket>, max_bytes: Option<u64>) -> Backing {
        Backing {
            bucket,
            max_bytes,
            stopped: Arc::default(),
        }
    }
}

pub(crate) struct Reader {
    pack: Arc<PartialPack>,
    backing: Backing,
    /// Serializes downloads, so that two threads do not fetch the same block.
    fetching: Mutex<()>,
}

impl Reader {
    pub(crate) fn open(path: &Path, backing: Backing) -> io::Result<Reader> {
        let pack = Arc::new(PartialPack::open(backing.bucket.disk(), path)?);
        Ok(Reader {
            pack,
            backing,
            fetching: Mutex::default(),
        })
    }

    /// Downloads the missing blocks of a byte range.
    fn ensure_present(&self, bytes: Range<u64>) -> io::Result<()> {
        let blocks = self.pack.blocks_of(bytes);
        if blocks.clone().all(|block| self.pack.is_verified(block)) {
            return Ok(());
        }

        let start = Instant::now();
        let Backing {
            bucket,
            max_bytes,
            stopped,
        } = &self.backing;
        let is_interrupted = || stopped.load(Relaxed) || is_interrupted();
        let is_silent = || start.elapsed() >= TIMEOUT && !bucket.has_received_within(TIMEOUT);
        let should_continue = || !is_silent() && !is_interrupted();
        let to_io_error = |error: RemoteError| match error.kind() {
            Kind::Interrupted if is_silent() => io::Error::other(format!(
                "{} has not answered for {} seconds",
                bucket.url(),
                TIMEOUT.as_secs()
            )),
            _ => io::Error::other(error),
        };

        let _guard = lock(&self.fetching, READING, &should_continue).map_err(to_io_error)?;
        let mut missing = self.pack.missing(blocks.clone())?;
        // The blocks are cached, or another thread has fetched them during the wait.
        if missing.is_empty() {
            return Ok(());
        }

        // Make space first. That may evict blocks of this range, so look for missing ones again.
        if let (Some(max_bytes), Some(chunks)) = (*max_bytes, self.pack.path().parent())
// The store may have been removed under a reader, and then there is nothing to evict.
            && bucket.disk().stat(chunks).is_ok()
            && evict_if_full(bucket.disk(), chunks, max_bytes)?
        {
            self.pack.clear_verified();
            missing = self.pack.missing(blocks)?;
        }
        // Another process may have fetched them meanwhile.
        let (Some(&first), Some(&last)) = (missing.first(), missing.last()) else {
            return Ok(());
        };

        for prefetch_range in [self.prefetch_range(first), self.prefetch_range(last)] {
            missing.extend(self.pack.missing(prefetch_range)?);
        }
        missing.sort_unstable();
        missing.dedup();
        // No caller shows progress here, so the counter of arrived bytes is a throwaway.
        fetch(
            bucket,
            READING,
            self.pack.parts(&missing, REQUEST_BLOCKS),
            &Arc::default(),
            &should_continue,
        )
        .map_err(to_io_error)
    }

    /// Returns the blocks to fetch with a missing block. The window doubles as long as an adjacent
    /// window of the same size is cached.
    fn prefetch_range(&self, block: u64) -> Range<u64> {
        // Limit the window to about an eighth of the cache, which is what one eviction frees.
        let largest = self.backing.max_bytes.map_or(MAX_BLOCKS, |max_bytes| {
            (max_bytes / BLOCK / 8)
                .next_power_of_two()
                .clamp(MIN_BLOCKS, MAX_BLOCKS)
        });
        let mut size = MIN_BLOCKS;
        let end = self.pack.blocks();
        loop {
            // A window is aligned to its size.
            let start = block / size * size;
            let neighbours = [
                start.saturating_sub(size)..start,
                (start + size).min(end)..(start + 2 * size).min(end),
            ];
            let grows = neighbours
                .into_iter()
                .any(|blocks| !blocks.is_empty() && self.pack.are_listed(blocks));
            if size == largest || !grows {
                return start..(start + size).min(end);
            }
            size *= 2;
        }
    }
}

/// A partial pack that looks like a complete, read-only file.
pub(crate) struct PartialFile(pub Arc<Reader>);

impl File for PartialFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let end = (offset + buffer.len() as u64).min(self.0.pack.length());
        let blocks = self.0.pack.blocks_of(offset.min(end)..end);
        loop {
            self.0.ensure_present(offset.min(end)..end)?;
            self.0.pack.data().read_exact_at(buffer, offset)?;
            // Without a cache limit, nothing is evicted.
            if self.0.backing.max_bytes.is_none() || self.0.pack.are_listed(blocks.clone()) {
                return Ok(());
            }
            // A block was evicted during the read, so fetch it and read again.
            self.0.pack.clear_verified();
        }
    }

    fn write_all_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        Err(read_only())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.pack.data().sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.0.pack.data().sync_all()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let count = buffer
            .len()
            .min(self.0.pack.length().saturating_sub(offset) as usize);
        self.read_exact_at(&mut buffer[..count], offset)?;
        Ok(count)
    }

    fn punch_hole(&self, _: Range<u64>) -> io::Result<()> {
        Err(read_only())
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        self.0.pack.data().allocated_bytes()
    }

    fn set_length(&self, _: u64) -> io::Result<()> {
        Err(read_only())
    }

    fn stat(&self) -> io::Result<Stat> {
        self.0.pack.data().stat()
    }

    fn map(&self, length: usize) -> io::Result<Box<dyn Map>> {
        let map = self.0.pack.data().map(length)?;
        let pack = &self.0.pack;
        let mut listed = Vec::new();
        // With a cache limit, blocks can vanish, so the caller checks what it reads anyway.
        if self.0.backing.max_bytes.is_some() {
            // The header and the chunk index are always verified, since their readers do not retry.
            let [first, last] = pack.ends();
            listed.resize(first.end as usize, false);
            listed.extend(
                pack.sums(first.end..last.start)?
                    .into_iter()
                    .map(|sum| sum != 0),
            );
        }
        Ok(Box::new(PartialMap {
            reader: self.0.clone(),
            map,
            listed,
            must_verify: AtomicBool::new(false),
        }))
    }

    fn words(&self, _: bool) -> io::Result<Box<dyn Words>> {
        Err(read_only())
    }
}

fn read_only() -> io::Error {
    io::Error::other("cannot write to a pack in object storage: packs are immutable")
}

struct PartialMap {
    reader: Arc<Reader>,
    map: Box<dyn Map>,
    /// The blocks that the table listed when the pack was mapped. They are not verified, because
    /// the caller checks each page. After a mismatch it calls `release`, which sets `must_verify`.
    listed: Vec<bool>,
    must_verify: AtomicBool,
}

impl Map for PartialMap {
    fn length(&self) -> usize {
        self.map.length()
    }

    fn slice(&self, offset: usize, length: usize) -> &[u8] {
        self.map.slice(offset, length)
    }

    fn read(&self, offset: usize, length: usize) -> io::Result<&[u8]> {
        let is_listed = |at: usize| self.listed.get(at / BLOCK as usize) == Some(&true);
        // A range of at most one block lies in the blocks of its two ends. If both were listed, the
        // range is read without a check.
        if length as u64 > BLOCK
            || self.must_verify.load(Relaxed)
            || !is_listed(offset)
            || !is_listed(offset + length)
        {
            self.reader
                .ensure_present(offset as u64..(offset + length) as u64)?;
        }
        Ok(self.map.slice(offset, length))
    }

    fn is_stable(&self) -> bool {
        self.reader.backing.max_bytes.is_none()
    }

    fn release(&self) {
        // The caller may have found an evicted block, so stop trusting the earlier checks.
        if !self.is_stable() {
            self.must_verify.store(true, Relaxed);
            self.reader.pack.clear_verified();
        }
        self.map.release();
    }
}
