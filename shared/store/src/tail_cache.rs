//! Entries behind an epoch's index that this process has read already.
//!
//! Each writer goes through all commits that are under way, several times. With many writers,
//! checking their heads and putting their pages together again would take much of a turn.

use std::collections::VecDeque;
use std::sync::Arc;

use maniac_base::{PageNo, Version};
use maniac_log::{Cursor, FrameRef, Header, Log, LogError, Losses, Stretch};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use crate::index::Location;

/// An entry that is written, and was not visible when it was read.
pub(crate) struct TailEntry {
    pub header: Header,
    pub place: Cursor,
    /// In ascending order.
    pub pages: SmallVec<[(PageNo, Location); 4]>,
    /// Pages as they are with this entry, where it only has their differences, or has them sealed.
    pub assembled: Mutex<FxHashMap<PageNo, Arc<[u8]>>>,
}

impl TailEntry {
    /// The entry that follows version `last`.
    fn read(stretch: &Stretch, last: Version, mut place: Cursor) -> Result<TailEntry, LogError> {
        let entry = stretch.read(last, &mut place)?;
        let locate = |FrameRef { page, stored, offset }| {
            (page, Location { segment: place.segment, entry: place.offset, offset: (offset / 8) as u32, stored })
        };
        let pages = entry.frames().map(locate).collect();
        Ok(TailEntry { header: entry.header, place, pages, assembled: Mutex::default() })
    }

    /// Where the entry ends.
    pub fn end(&self) -> Cursor {
        Cursor { offset: self.place.offset + self.header.length, ..self.place }
    }

    pub fn find(&self, page: PageNo) -> Option<Location> {
        self.pages.binary_search_by_key(&page, |(no, _)| *no).ok().map(|n| self.pages[n].1)
    }
}

#[derive(Default)]
pub(crate) struct TailCache {
    /// What had been lost when the entries were read. Nothing is kept while that is uncertain.
    losses: Option<Losses>,
    /// Without a gap.
    entries: VecDeque<Arc<TailEntry>>,
}

impl TailCache {
    /// Forgets what may have been cut off, and gives the log's losses. Ask for the log's end after this.
    pub fn check(&mut self, log: &Log) -> Losses {
        let losses = log.losses();
        if self.losses != Some(losses) {
            self.entries.clear();
            // A cut is counted before the log is shorter, so its entries can be read until it is over.
            self.losses = (!log.head().append_was_cut_short()).then_some(losses);
        }
        losses
    }

    /// The entry that follows version `last`, which ends at `place`.
    pub fn next(&mut self, stretch: &Stretch, last: Version, place: Cursor) -> Result<Arc<TailEntry>, LogError> {
        let first = self.entries.front().map_or(last.next(), |first| first.header.version);
        let n = last.next().0.checked_sub(first.0).map(|n| n as usize);
        if let Some(entry) = n.and_then(|n| self.entries.get(n)) {
            return Ok(entry.clone());
        }
        let entry = Arc::new(TailEntry::read(stretch, last, place)?);
        if self.losses.is_some() && n == Some(self.entries.len()) {
            self.entries.push_back(entry.clone());
        }
        Ok(entry)
    }

    /// The index has come to a version.
    pub fn forget_up_to(&mut self, version: Version) {
        while self.entries.pop_front_if(|entry| entry.header.version <= version).is_some() {}
    }
}
