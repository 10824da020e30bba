//! Caches the entries that are written but not yet in the index.
//!
//! Each writer reads all in-flight commits several times. With many writers, verifying their
//! headers and assembling their pages each time would take much of the time under the write lock.

use std::collections::VecDeque;
use std::sync::Arc;

use maniac_base::{PageNo, Version};
use maniac_log::{Cursor, FrameRef, Header, Log, LogError, LogReader, TruncationCount};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use crate::index::{FrameLocation, OFFSET_UNIT};

/// An entry that is written, and was not visible when it was read.
pub(crate) struct TailEntry {
    pub header: Header,
    pub position: Cursor,
    /// In ascending order.
    pub pages: SmallVec<[(PageNo, FrameLocation); 4]>,
    /// Full plaintext images of the pages that this entry stores as differences or encrypted.
    pub assembled: Mutex<FxHashMap<PageNo, Arc<[u8]>>>,
}

impl TailEntry {
    /// Reads the entry after version `last`.
    fn read(
        log_reader: &LogReader,
        last: Version,
        mut position: Cursor,
    ) -> Result<TailEntry, LogError> {
        let entry = log_reader.read(last, &mut position)?;
        let locate = |frame: FrameRef| {
            let location = FrameLocation {
                segment: position.segment,
                entry: position.offset,
                offset: (frame.offset / OFFSET_UNIT) as u32,
                stored: frame.stored,
            };
            (frame.page, location)
        };
        let pages = entry.frames().map(locate).collect();
        Ok(TailEntry {
            header: entry.header,
            position,
            pages,
            assembled: Mutex::default(),
        })
    }

    pub(crate) fn end(&self) -> Cursor {
        Cursor {
            offset: self.position.offset + self.header.length,
            ..self.position
        }
    }

    pub(crate) fn find(&self, page: PageNo) -> Option<FrameLocation> {
        self.pages
            .binary_search_by_key(&page, |(no, _)| *no)
            .ok()
            .map(|n| self.pages[n].1)
    }
}

#[derive(Default)]
pub(crate) struct TailCache {
    /// The truncation count when the entries were read. `None` disables caching during a
    /// truncation.
    truncations: Option<TruncationCount>,
    /// Consecutive versions, oldest first.
    entries: VecDeque<Arc<TailEntry>>,
}

impl TailCache {
    /// Clears the cache after a truncation, and returns the truncation count. Read the end of the
    /// log only after this call.
    pub(crate) fn check(&mut self, log: &Log) -> TruncationCount {
        let truncations = log.truncations();
        if self.truncations != Some(truncations) {
            self.entries.clear();
            // The count rises before the log shrinks, so doomed entries may still be readable.
            // Cache nothing until the truncation is complete.
            self.truncations = if log.head().append_was_cut_short() {
                None
            } else {
                Some(truncations)
            };
        }
        truncations
    }

    /// Returns the entry after version `last`, which ends at `position`.
    pub(crate) fn next(
        &mut self,
        log_reader: &LogReader,
        last: Version,
        position: Cursor,
    ) -> Result<Arc<TailEntry>, LogError> {
        let first = self
            .entries
            .front()
            .map_or(last.next(), |first| first.header.version);
        let position_in_cache = last.next().0.checked_sub(first.0).map(|n| n as usize);
        if let Some(entry) = position_in_cache.and_then(|n| self.entries.get(n)) {
            return Ok(entry.clone());
        }
        let entry = Arc::new(TailEntry::read(log_reader, last, position)?);
        // Only the direct successor of the last cached entry keeps the versions consecutive.
        if self.truncations.is_some() && position_in_cache == Some(self.entries.len()) {
            self.entries.push_back(entry.clone());
        }
        Ok(entry)
    }

    pub(crate) fn evict_up_to(&mut self, version: Version) {
        while let Some(oldest) = self.entries.front()
            && oldest.header.version <= version
        {
            self.entries.pop_front();
        }
    }
}
