//! What a writer's snapshot has beyond what readers see.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use maniac_base::PageNo;
use maniac_log::Losses;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use crate::epoch::Epoch;
use crate::index::Location;

/// The pages of one branch that are in the tail.
pub(crate) struct Ahead {
    /// What has the segments that the pages are in.
    pub epoch: Arc<Epoch>,
    /// By entry, from old to new; the pages of an entry are in ascending order.
    pub entries: Vec<Vec<(PageNo, Location)>>,
    pub losses: Losses,
    pub is_acknowledged: AtomicBool,
    /// Pages put together from differences.
    pub assembled: Mutex<FxHashMap<PageNo, Arc<[u8]>>>,
}

impl Ahead {
    /// What the tail has of a page, from new to old, down to the first whole image. Nothing if it has not written it.
    pub fn pieces(&self, page: PageNo) -> Vec<Location> {
        let mut pieces: Vec<Location> = Vec::new();
        for entry in self.entries.iter().rev() {
            if let Ok(n) = entry.binary_search_by_key(&page, |(no, _)| *no) {
                pieces.push(entry[n].1);
                if entry[n].1.stored.is_image() {
                    break;
                }
            }
        }
        pieces
    }

    pub fn pages(&self) -> impl Iterator<Item = PageNo> + '_ {
        self.entries.iter().flatten().map(|(page, _)| *page)
    }
}
