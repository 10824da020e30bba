//! What is read of packs: nodes, chunks and pages, by their places.

use std::borrow::Cow;
use std::ops::Deref;
use std::sync::Arc;

use maniac_base::checksum;
use maniac_seal::{Seal, TAG};

use crate::CHUNK;
use crate::chunk::{self, Chunk, Found, Slot, Slots};
use crate::codec::{self, Form};
use crate::dictionary::Dictionary;
use crate::error::ChunkError;
use crate::node::{self, Node};
use crate::place::Place;
use crate::sealed::{self, PREFIX};

/// An item that says where others are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Node,
    Chunk,
}

impl Kind {
    /// Bytes of the item that begins with these eight.
    pub fn length(self, header: &[u8]) -> Result<usize, &'static str> {
        match self {
            Kind::Node => node::length(header),
            Kind::Chunk => chunk::length(header),
        }
    }

    fn check(self, item: &[u8], page_size: usize) -> Result<(), &'static str> {
        if item.len() < 8 || self.length(item)? != item.len() {
            return Err("an item has another length than it says");
        }
        match self {
            Kind::Node => Node::new(item).check(),
            Kind::Chunk => Chunk::new(item).check(page_size),
        }
    }
}

/// The bytes of a node or a chunk.
pub(crate) enum Bytes<'a> {
    Mapped(&'a [u8]),
    Opened(Arc<[u8]>),
}

impl Deref for Bytes<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Bytes::Mapped(bytes) => bytes,
            Bytes::Opened(bytes) => bytes,
        }
    }
}

/// Where items are read from: packs that are complete, and for a writer also the one that it writes.
pub(crate) trait Items {
    fn page_size(&self) -> usize;
    /// Bytes as they are stored.
    fn stored(&self, place: Place, length: usize) -> Result<Cow<'_, [u8]>, ChunkError>;
    /// What a pack is sealed with, and whether its chunks have their length in front.
    fn seal(&self, pack: u32) -> Result<Option<(&Seal, bool)>, ChunkError>;
    /// The dictionary that a pack has.
    fn dictionary(&self, pack: u32) -> Result<&Dictionary, ChunkError>;
    fn corrupt(&self, place: Place, reason: &str) -> ChunkError;

    /// Stored bytes for somebody who copies them once, and checks the copy: they may go meanwhile.
    fn to_copy(&self, place: Place, length: usize) -> Result<Cow<'_, [u8]>, ChunkError> {
        self.stored(place, length)
    }

    /// A node or a chunk, checked.
    fn item(&self, place: Place, kind: Kind) -> Result<Bytes<'_>, ChunkError> {
        self.read_item(place, kind)
    }

    /// The same, whether or not it was read before.
    fn read_item(&self, place: Place, kind: Kind) -> Result<Bytes<'_>, ChunkError> {
        let bytes = match self.seal(place.pack())? {
            None => {
                let length = kind.length(&self.stored(place, 8)?).map_err(|reason| self.corrupt(place, reason))?;
                match self.stored(place, length)? {
                    Cow::Borrowed(bytes) => Bytes::Mapped(bytes),
                    Cow::Owned(bytes) => Bytes::Opened(bytes.into()),
                }
            }
            Some((seal, chunks_have_prefix)) => {
                let has_prefix = kind == Kind::Node || chunks_have_prefix;
                let length = match has_prefix {
                    true => sealed::length(&self.stored(place, PREFIX)?),
                    false => Some(chunk::BYTES + TAG),
                };
                let length = length.ok_or_else(|| self.corrupt(place, "there is no item here"))?;
                let opened = sealed::open(seal, place.offset(), &self.stored(place, length)?, has_prefix);
                Bytes::Opened(opened.map_err(|broken| self.corrupt(place, &broken.to_string()))?.into())
            }
        };
        kind.check(&bytes, self.page_size()).map_err(|reason| self.corrupt(place, reason))?;
        Ok(bytes)
    }

    /// A node of a level.
    fn node(&self, place: Place, level: u8) -> Result<Bytes<'_>, ChunkError> {
        let bytes = self.item(place, Kind::Node)?;
        match Node::new(&bytes).level() == level {
            true => Ok(bytes),
            false => Err(self.corrupt(place, "a node is of another level than its parent says")),
        }
    }

    /// A page of a chunk.
    fn slot(&self, chunk: Place, n: u32) -> Result<Option<Slot>, ChunkError> {
        let find = |place: Place| {
            let found = Chunk::new(&self.item(place, Kind::Chunk)?).find(n, self.page_size());
            found.map_err(|reason| self.corrupt(place, reason))
        };
        match find(chunk)? {
            Found::Here(slot) => Ok(slot),
            Found::There(base) => match find(base)? {
                Found::Here(slot) => Ok(slot),
                Found::There(_) => Err(self.corrupt(chunk, "a chunk builds on one that does not list all its pages")),
            },
        }
    }

    /// All pages of a chunk that may be nowhere.
    fn slots(&self, chunk: Place) -> Result<Slots, ChunkError> {
        let mut slots = [None; CHUNK as usize];
        if !chunk.is_nowhere() {
            for (n, slot) in slots.iter_mut().enumerate() {
                *slot = self.slot(chunk, n as u32)?;
            }
        }
        Ok(slots)
    }

    /// The chunk that another one builds on, if it does, and the bytes of both.
    fn base(&self, chunk: Place) -> Result<(Option<Place>, usize), ChunkError> {
        let bytes = self.item(chunk, Kind::Chunk)?;
        Ok((Chunk::new(&bytes).base(), bytes.len()))
    }

    /// The stored bytes of a page, opened.
    fn opened(&self, slot: &Slot) -> Result<Cow<'_, [u8]>, ChunkError> {
        let (place, length) = (slot.place, slot.bytes as usize);
        let Some((seal, _)) = self.seal(place.pack())? else { return self.stored(place, length) };
        let opened = sealed::open(seal, place.offset(), &self.stored(place, length + TAG)?, false);
        opened.map(Cow::Owned).map_err(|broken| self.corrupt(place, &broken.to_string()))
    }

    /// Puts the page that a slot tells of into `page`.
    fn read_page(&self, slot: &Slot, page: &mut [u8]) -> Result<(), ChunkError> {
        let place = slot.place;
        let seal = self.seal(place.pack())?;
        if slot.form == Form::Plain
            && let Some((seal, _)) = seal
        {
            let opened =
                sealed::open_into(seal, place.offset(), &self.to_copy(place, slot.bytes as usize + TAG)?, page);
            return opened.map_err(|broken| self.corrupt(place, &broken.to_string()));
        }
        let dictionary = match slot.dictionary {
            0 => None,
            pack => Some(self.dictionary(pack)?),
        };
        let stored =
            if slot.form == Form::Plain { self.to_copy(place, slot.bytes as usize)? } else { self.opened(slot)? };
        // A tag is proof enough that these are the bytes that were written, but not that this is their dictionary.
        let is_proven = seal.is_some() && dictionary.is_none();
        match codec::decode(&stored, slot.form, dictionary, page) && (is_proven || checksum(page) == slot.checksum) {
            true => Ok(()),
            false => Err(self.corrupt(place, "a page does not match its checksum")),
        }
    }

    /// The page that a slot tells of.
    fn slot_page(&self, slot: &Slot) -> Result<Cow<'_, [u8]>, ChunkError> {
        if slot.form == Form::Plain && self.seal(slot.place.pack())?.is_none() {
            let page = self.stored(slot.place, slot.bytes as usize)?;
            return match checksum(&page) == slot.checksum {
                true => Ok(page),
                false => Err(self.corrupt(slot.place, "a page does not match its checksum")),
            };
        }
        let mut page = vec![0; self.page_size()];
        self.read_page(slot, &mut page)?;
        Ok(Cow::Owned(page))
    }
}
