//! Maps files into memory: segments and packs for reading, and `HEAD` as shared
//! [`Words`].

use std::fs::File;
use std::io;
use std::ops::Range;

use memmap2::{Advice, MmapOptions, MmapRaw, UncheckedAdvice};

use super::read_ahead::{self, REGION_BYTES};
use crate::{HEAD_BYTES, HeadWords, Map, Words};

/// A read-only shared mapping that may reach beyond the file's end, so that it need not move while
/// the file grows.
pub(super) struct FileMap(MmapRaw);

impl FileMap {
    pub(crate) fn new(file: &File, length: usize) -> io::Result<FileMap> {
        MmapOptions::new()
            .len(length)
            .map_raw_read_only(file)
            .map(FileMap)
    }
}

impl Map for FileMap {
    fn length(&self) -> usize {
        self.0.len()
    }

    fn slice(&self, offset: usize, length: usize) -> &[u8] {
        assert!(
            offset
                .checked_add(length)
                .is_some_and(|end| end <= self.0.len()),
            "a range beyond the mapping"
        );
        // SAFETY: the range lies within the mapping. The caller guarantees that it lies within the
        // file and does not change (see `Map::slice`). Packs are immutable. Log entries are only
        // ever rewritten with the same bytes, and data past the end of the log is read with
        // `read_exact_at`.
        //
        // In three cases, bytes are zeroed under a live slice. Any byte value is valid, and the
        // result is never used unchecked:
        // - Entries are discarded after a failed fsync. A writer that built on them checks the
        //   truncation count, and discards its work.
        // - Uncommitted Raft entries are truncated while being sent. A quorum has already rejected
        //   the sender.
        // - Blocks of a cached pack are evicted. Readers copy the bytes and verify the copy (see
        //   `Map::is_stable`).
        //
        // If another program truncates the file, this process crashes, as with any mapped database.
        unsafe { std::slice::from_raw_parts(self.0.as_ptr().add(offset), length) }
    }

    fn release(&self) {
        // SAFETY: the mapping is shared, so the next access reads the same bytes from the file. A
        // failure only leaves the pages resident.
        let _ = unsafe { self.0.unchecked_advise(UncheckedAdvice::DontNeed) };
    }
}

/// A mapping without the kernel's read-ahead, which reads the whole neighbourhood of each page
/// that is not cached. This mapping asks for further pages itself, and only during a scan.
pub(super) struct LookupMap(FileMap);

impl LookupMap {
    pub(crate) fn new(file: &File, length: usize) -> io::Result<LookupMap> {
        let map = FileMap::new(file, length)?;
        // Advice affects only the speed, so its failure is ignored.
        let _ = map.0.advise(Advice::Random);
        Ok(LookupMap(map))
    }

    /// Starts to load a range of the file into the page cache. Linux shortens a request that
    /// exceeds the device's limit, so each one has a single region at most.
    fn prefetch(&self, range: Range<usize>) {
        let end = range.end.min(self.length());
        for start in (range.start..end).step_by(REGION_BYTES) {
            let length = REGION_BYTES.min(end - start);
            let _ = self.0.0.advise_range(Advice::WillNeed, start, length);
        }
    }
}

impl Map for LookupMap {
    fn length(&self) -> usize {
        self.0.length()
    }

    fn slice(&self, offset: usize, length: usize) -> &[u8] {
        self.0.slice(offset, length)
    }

    fn read(&self, offset: usize, length: usize) -> io::Result<&[u8]> {
        let bytes = self.slice(offset, length);
        // Request a large read as a whole, or it would fault in one page at a time.
        if length > REGION_BYTES {
            self.prefetch(offset..offset + length);
        }
        let mapping = self.0.0.as_ptr().addr();
        // `record` returns a range to load if this thread's recent reads look like a scan.
        if let Some(ahead) = read_ahead::record(mapping, offset..offset + length) {
            self.prefetch(ahead);
        }
        Ok(bytes)
    }

    fn release(&self) {
        self.0.release();
    }
}

/// A mapped `HEAD`.
pub(super) struct WordMap(MmapRaw);

impl WordMap {
    pub(crate) fn new(file: &File, writable: bool) -> io::Result<WordMap> {
        let mut options = MmapOptions::new();
        options.len(HEAD_BYTES);
        let map = if writable {
            options.map_raw(file)?
        } else {
            options.map_raw_read_only(file)?
        };
        Ok(WordMap(map))
    }
}

impl Words for WordMap {
    fn get(&self) -> &HeadWords {
        // SAFETY: the mapping is page-aligned, has HEAD_BYTES bytes, lives as long as `self`, and
        // every access to it is atomic. A read-only mapping is only loaded from: `Head` refuses to
        // store through it. On x86-64 and AArch64, an atomic load of any ordering never writes.
        unsafe { &*self.0.as_ptr().cast::<HeadWords>() }
    }
}
