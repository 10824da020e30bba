//! Looking for damage: every byte that databases are made of is read.

use std::ops::RangeInclusive;

use maniac_base::PageNo;
use rustc_hash::FxHashSet;

use crate::CHUNK;
use crate::chunk::Chunk;
use crate::error::ChunkError;
use crate::items::{Items, Kind};
use crate::node::FANOUT;
use crate::packs::{Packs, stored_name};
use crate::place::Place;
use crate::tree::{self, Root, Visit};

/// What is told of a damaged item: which pages can't be read because of it, and what is wrong where.
pub type Found<'a> = dyn FnMut(RangeInclusive<PageNo>, ChunkError) + 'a;

impl Packs {
    /// Reads everything that a database is made of, and checks every byte of it. What has been `seen` is passed over.
    pub fn check(&self, root: &Root, seen: &mut FxHashSet<Place>, found: &mut Found<'_>) {
        self.check_below(root, (root.place, root.levels, 0), seen, found);
    }

    /// Checks what a node or chunk has, given its place, its level and the first chunk in it.
    fn check_below(
        &self,
        root: &Root,
        (place, level, first): (Place, u8, u64),
        seen: &mut FxHashSet<Place>,
        found: &mut Found<'_>,
    ) {
        if place.is_nowhere() || !seen.insert(place) {
            return;
        }
        let chunks = u64::from(FANOUT).pow(u32::from(level));
        let pages = |from: u64, count: u64| {
            let last = (from + count).min(u64::from(root.pages)).max(from + 1);
            PageNo(from as u32 + 1)..=PageNo(last as u32)
        };
        let all = || pages(first * u64::from(CHUNK), chunks * u64::from(CHUNK));
        if level > 0 {
            match tree::children(self, place, level) {
                Ok(children) => children.into_iter().zip(0..).for_each(|(child, n)| {
                    self.check_below(root, (child, level - 1, first + n * (chunks / u64::from(FANOUT))), seen, found);
                }),
                Err(error) => found(all(), error),
            }
            return;
        }
        if let Ok((Some(base), _)) = self.base(place) {
            seen.insert(base);
        }
        match self.slots(place) {
            Ok(slots) => {
                let there = slots.iter().zip(0..).filter_map(|(slot, n)| Some((slot.as_ref()?, n)));
                for (slot, n) in there.filter(|(slot, _)| seen.insert(slot.place)) {
                    if let Err(error) = self.slot_page(slot) {
                        found(pages(first * u64::from(CHUNK) + n, 1), error);
                    }
                }
            }
            Err(error) => found(all(), error),
        }
    }

    /// Fails if databases need a pack that is not one of these. It reads their trees, and none of their pages.
    pub fn check_complete<'r>(&self, roots: impl IntoIterator<Item = &'r Root>) -> Result<(), ChunkError> {
        let (mut seen, mut needed) = (FxHashSet::default(), FxHashSet::default());
        for root in roots {
            // The walk itself fails at a node, a chunk or a base that is not there.
            root.walk(self, &mut |visit| match visit {
                Visit::Node { place, .. } | Visit::Chunk { place, .. } => seen.insert(place),
                Visit::Base { .. } => true,
                Visit::Page(slot) => needed.insert((slot.place.pack(), slot.dictionary)),
            })?;
        }
        let mut numbers = needed.into_iter().flat_map(|(pack, dictionary)| [pack, dictionary]);
        numbers.try_for_each(|number| if number == 0 { Ok(()) } else { self.pack(number).map(drop) })
    }

    /// Checks that each chunk that a pack names is there: whoever looks for an equal one reads it.
    pub fn check_names(&self, number: u32) -> Result<(), ChunkError> {
        let pack = self.pack(number)?;
        for (name, offset) in pack.names() {
            // What lies elsewhere is refused before it is a place.
            pack.bytes(offset, 8)?;
            let place = Place::new(number, offset / 8 * 8);
            if stored_name(Chunk::new(&self.item(place, Kind::Chunk)?).name(), pack.key()) != name {
                return Err(self.corrupt(place, "a chunk has another name than its pack says"));
            }
        }
        Ok(())
    }
}
