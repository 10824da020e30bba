//! The part of a writer's snapshot that readers cannot see yet.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use maniac_base::PageNo;
use maniac_log::TruncationCount;

use crate::epoch::Epoch;
use crate::index::FrameLocation;
use crate::tail_cache::TailEntry;

/// The pages of one branch that are in the tail.
pub(crate) struct TailOverlay {
    /// Keeps the segments of the entries open.
    pub epoch: Arc<Epoch>,
    /// From old to new.
    pub entries: Vec<Arc<TailEntry>>,
    pub truncations: TruncationCount,
    /// True if the newest entry was reported as committed before the cluster had committed it.
    pub is_acknowledged: AtomicBool,
}

impl TailOverlay {
    /// Returns the entries that wrote a page, with the locations of their frames, newest first.
    pub(crate) fn chain(&self, page: PageNo) -> impl Iterator<Item = (&TailEntry, FrameLocation)> {
        self.entries
            .iter()
            .rev()
            .filter_map(move |entry| Some((&**entry, entry.find(page)?)))
    }

    pub(crate) fn pages(&self) -> impl Iterator<Item = PageNo> + '_ {
        self.entries
            .iter()
            .flat_map(|entry| &entry.pages)
            .map(|(page, _)| *page)
    }
}
