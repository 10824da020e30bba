//! What a writer's snapshot has beyond what readers see.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use maniac_base::PageNo;
use maniac_log::Losses;

use crate::epoch::Epoch;
use crate::index::Location;
use crate::tail_cache::TailEntry;

/// The pages of one branch that are in the tail.
pub(crate) struct Ahead {
    /// What has the segments that the pages are in.
    pub epoch: Arc<Epoch>,
    /// From old to new.
    pub entries: Vec<Arc<TailEntry>>,
    pub losses: Losses,
    pub is_acknowledged: AtomicBool,
}

impl Ahead {
    /// The entries that have written a page, and what they have of it, from new to old.
    pub fn pieces(&self, page: PageNo) -> impl Iterator<Item = (&TailEntry, Location)> {
        self.entries.iter().rev().filter_map(move |entry| Some((&**entry, entry.find(page)?)))
    }

    pub fn pages(&self) -> impl Iterator<Item = PageNo> + '_ {
        self.entries.iter().flat_map(|entry| &entry.pages).map(|(page, _)| *page)
    }
}
