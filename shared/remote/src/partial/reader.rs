//! A pack that is partly here, as the store reads it: what is missing is fetched when it is asked for, with its neighbours.

use std::fs::File as OsFile;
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

use super::evict::make_room;
use super::pack::{BLOCK, PartialPack};
use crate::bucket::Bucket;
use crate::error::RemoteError;
use crate::fetch::fetch;
use crate::turn::lock;

/// Blocks that are fetched at least, and at most where their neighbours are here: a scan then goes on with what is behind.
const LEAST: u64 = 4;
const MOST: u64 = 512;
/// Blocks of a request.
const REQUEST: u64 = 64;
/// How long a reader waits for a bucket that sends nothing.
const TIMEOUT: Duration = Duration::from_secs(30);
const READING: &str = "reading pages from object storage";

/// Whether whoever reads on this thread has been asked to stop.
pub static IS_INTERRUPTED: OnceLock<fn() -> bool> = OnceLock::new();

pub struct Reader {
    pack: Arc<PartialPack>,
    bucket: Arc<Bucket>,
    /// Bytes that all packs of the store may take, if what was read may go again.
    most: Option<u64>,
    /// Set when nobody waits for what is read any more.
    stopped: Arc<AtomicBool>,
    /// Whoever comes second finds what the first one has fetched.
    fetching: Mutex<()>,
}

impl Reader {
    pub fn open(path: &Path, bucket: Arc<Bucket>, most: Option<u64>, stopped: Arc<AtomicBool>) -> io::Result<Reader> {
        Ok(Reader { pack: Arc::new(PartialPack::open(path)?), bucket, most, stopped, fetching: Mutex::default() })
    }

    /// Has these bytes here.
    fn need(&self, bytes: Range<u64>) -> io::Result<()> {
        let blocks = self.pack.blocks_of(bytes);
        if blocks.clone().all(|block| self.pack.is_known(block)) {
            return Ok(());
        }
        let start = Instant::now();
        let is_interrupted = || self.stopped.load(Relaxed) || IS_INTERRUPTED.get().is_some_and(|asked| asked());
        let is_silent = || start.elapsed() >= TIMEOUT && !self.bucket.has_received_within(TIMEOUT);
        let go_on = || !is_silent() && !is_interrupted();
        let failed = |error: RemoteError| match error.kind() {
            Kind::Interrupted if is_silent() => {
                io::Error::other(format!("{} has not answered for {} seconds", self.bucket.url(), TIMEOUT.as_secs()))
            }
            _ => io::Error::other(error),
        };
        let _alone = lock(&self.fetching, READING, &go_on).map_err(failed)?;
        let mut missing = self.pack.missing(blocks.clone())?;
        if missing.is_empty() {
            return Ok(());
        }
        if let (Some(most), Some(chunks)) = (self.most, self.pack.path().parent())
            // The store may have been removed under a reader.
            && chunks.exists()
            && make_room(chunks, most)?
        {
            self.pack.forget();
            missing = self.pack.missing(blocks)?;
        }
        // Another process may have fetched them meanwhile.
        let (Some(&first), Some(&last)) = (missing.first(), missing.last()) else { return Ok(()) };
        for around in [self.around(first), self.around(last)] {
            missing.extend(self.pack.missing(around)?);
        }
        missing.sort_unstable();
        missing.dedup();
        fetch(&self.bucket, READING, self.pack.parts(&missing, REQUEST), &Arc::default(), &go_on).map_err(failed)
    }

    /// What to fetch with a missing block: twice as much where as much beside it is here.
    fn around(&self, block: u64) -> Range<u64> {
        let largest = self.most.map_or(MOST, |most| (most / BLOCK / 8).next_power_of_two().clamp(LEAST, MOST));
        let (mut size, end) = (LEAST, self.pack.blocks());
        loop {
            let start = block / size * size;
            let beside = [start.saturating_sub(size)..start, (start + size).min(end)..(start + 2 * size).min(end)];
            let grows = beside.into_iter().any(|blocks| !blocks.is_empty() && self.pack.seem_here(blocks));
            if size == largest || !grows {
                return start..(start + size).min(end);
            }
            size *= 2;
        }
    }
}

/// What the store has open.
pub struct PartialFile(pub Arc<Reader>);

impl File for PartialFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let end = (offset + buffer.len() as u64).min(self.0.pack.length());
        let blocks = self.0.pack.blocks_of(offset.min(end)..end);
        loop {
            self.0.need(offset.min(end)..end)?;
            File::read_exact_at(self.0.pack.data(), buffer, offset)?;
            if self.0.most.is_none() || self.0.pack.seem_here(blocks.clone()) {
                return Ok(());
            }
            // It has gone meanwhile.
            self.0.pack.forget();
        }
    }

    fn write_all_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        Err(read_only())
    }

    fn sync_data(&self) -> io::Result<()> {
        File::sync_data(self.0.pack.data())
    }

    fn sync_all(&self) -> io::Result<()> {
        File::sync_all(self.0.pack.data())
    }

    fn set_length(&self, _: u64) -> io::Result<()> {
        Err(read_only())
    }

    fn stat(&self) -> io::Result<Stat> {
        File::stat(self.0.pack.data())
    }

    fn map(&self, length: usize) -> io::Result<Box<dyn Map>> {
        let map = <OsFile as File>::map(self.0.pack.data(), length)?;
        let pack = &self.0.pack;
        let mut listed = Vec::new();
        if self.0.most.is_some() {
            // Nobody reads the ends again if they are not what they should be.
            let [first, last] = pack.ends();
            listed.resize(first.end as usize, false);
            listed.extend(pack.sums(first.end..last.start)?.into_iter().map(|sum| sum != 0));
        }
        Ok(Box::new(PartialMap { reader: self.0.clone(), map, listed, doubts: AtomicBool::new(false) }))
    }

    fn words(&self, _: bool) -> io::Result<Box<dyn Words>> {
        Err(read_only())
    }
}

/// Packs are written once.
fn read_only() -> io::Error {
    io::Error::other("a pack is never changed")
}

struct PartialMap {
    reader: Arc<Reader>,
    map: Box<dyn Map>,
    /// The blocks that a cache's table had when the pack was opened. Whoever reads a page there checks it, and has it read again
    /// if it is wrong. So the blocks themselves are only checked from then on.
    listed: Vec<bool>,
    doubts: AtomicBool,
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
        if length as u64 > BLOCK || self.doubts.load(Relaxed) || !is_listed(offset) || !is_listed(offset + length) {
            self.reader.need(offset as u64..(offset + length) as u64)?;
        }
        Ok(self.map.slice(offset, length))
    }

    fn keeps(&self) -> bool {
        self.reader.most.is_none()
    }

    fn release(&self) {
        if !self.keeps() {
            self.doubts.store(true, Relaxed);
            self.reader.pack.forget();
        }
        self.map.release();
    }
}
