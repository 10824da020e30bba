//! Databases in packs: their pages by number, and what they take.

use std::borrow::Cow;
use std::collections::BTreeMap;

use maniac_base::PageNo;
use rustc_hash::FxHashSet;

use crate::CHUNK;
use crate::chunk::Slot;
use crate::error::ChunkError;
use crate::items::Items;
use crate::pack::NAME;
use crate::packs::Packs;
use crate::place::Place;
use crate::tree::{Root, Visit};

impl Packs {
    /// A page of the database that a root stands for; nothing for one that was never written.
    pub fn page(&self, root: &Root, no: PageNo) -> Result<Option<Cow<'_, [u8]>>, ChunkError> {
        self.lasting(|| match self.find(root, no)? {
            Some(slot) => self.slot_page(&slot).map(Some),
            None => Ok(None),
        })
    }

    /// Puts a page of the database that a root stands for into `page`, which has as many bytes; false, and `page` is left
    /// alone, for one that was never written.
    pub fn read(&self, root: &Root, no: PageNo, page: &mut [u8]) -> Result<bool, ChunkError> {
        self.lasting(|| match self.find(root, no)? {
            Some(slot) => self.read_page(&slot, page).map(|()| true),
            None => Ok(false),
        })
    }

    /// How a page of the database that a root stands for is stored.
    fn find(&self, root: &Root, no: PageNo) -> Result<Option<Slot>, ChunkError> {
        let chunk = root.chunk(self, (no.0 - 1) / CHUNK)?;
        if chunk.is_nowhere() { Ok(None) } else { self.slot(chunk, (no.0 - 1) % CHUNK) }
    }

    /// Bytes of each pack that databases are made of. What several share counts once.
    pub fn live(&self, roots: &[Root]) -> Result<BTreeMap<u32, u64>, ChunkError> {
        let (mut live, mut seen) = (BTreeMap::new(), FxHashSet::default());
        let (mut dictionaries, mut walked) = (FxHashSet::default(), FxHashSet::default());
        let mut count = |place: Place, bytes: u64, once: bool| {
            let new = !once || seen.insert(place);
            if new {
                *live.entry(place.pack()).or_insert(0) += bytes.next_multiple_of(8);
            }
            new
        };
        for root in roots {
            root.walk(self, &mut |visit| match visit {
                Visit::Node { place, bytes } => count(place, u64::from(bytes), true),
                Visit::Base { place, bytes } => count(place, u64::from(bytes) + NAME as u64, true),
                Visit::Chunk { place, bytes } => {
                    // It may have been counted as a base, without all of its pages.
                    count(place, u64::from(bytes) + NAME as u64, true);
                    walked.insert(place)
                }
                Visit::Page(slot) => {
                    dictionaries.insert(slot.dictionary);
                    // One database alone has each of its pages once.
                    count(slot.place, u64::from(slot.bytes), roots.len() > 1)
                }
            })?;
        }
        // A dictionary has a pack to itself.
        for pack in dictionaries.into_iter().filter(|pack| *pack != 0) {
            live.insert(pack, self.length(pack)?);
        }
        Ok(live)
    }
}
