//! Reads, decrypts and verifies the items of [packs](crate::Pack): nodes, chunks and pages.

use std::borrow::Cow;
use std::ops::Deref;
use std::sync::Arc;

use maniac_base::checksum;
use maniac_crypto::{Cipher, TAG};

use crate::CHUNK;
use crate::address::PackAddress;
use crate::chunk::{self, Chunk, Slot, SlotLookup, Slots};
use crate::codec::{self, Form};
use crate::dictionary::Dictionary;
use crate::encrypted::{self, Framing, PREFIX};
use crate::error::ChunkError;
use crate::node::{self, Node};

/// The kinds of items that contain addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Node,
    Chunk,
}

impl Kind {
    /// Returns the length of an item in bytes, given its first eight bytes.
    pub(crate) fn length(self, header: &[u8]) -> Result<usize, &'static str> {
        match self {
            Kind::Node => node::length(header),
            Kind::Chunk => chunk::length(header),
        }
    }

    fn check(self, item: &[u8], page_size: usize) -> Result<(), &'static str> {
        if item.len() < 8 || self.length(item)? != item.len() {
            return Err("an item's length does not match its header");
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
    Copied(Arc<[u8]>),
}

impl Deref for Bytes<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Bytes::Mapped(bytes) => bytes,
            Bytes::Copied(bytes) => bytes,
        }
    }
}

/// A source of items: finished packs and, for a `Writer`, also its unfinished pack.
pub(crate) trait Items {
    fn page_size(&self) -> usize;
    /// Returns raw stored bytes.
    fn stored(&self, address: PackAddress, length: usize) -> Result<Cow<'_, [u8]>, ChunkError>;
    /// Returns the cipher of an encrypted pack.
    fn cipher(&self, pack: u32) -> Result<Option<&Cipher>, ChunkError>;
    fn dictionary(&self, pack: u32) -> Result<&Dictionary, ChunkError>;
    fn corrupt(&self, address: PackAddress, reason: &str) -> ChunkError;

    /// Returns raw bytes that may be evicted at any time. The caller must copy, then verify them.
    fn to_copy(&self, address: PackAddress, length: usize) -> Result<Cow<'_, [u8]>, ChunkError> {
        self.stored(address, length)
    }

    /// Returns a verified node or chunk, possibly from a cache.
    fn item(&self, address: PackAddress, kind: Kind) -> Result<Bytes<'_>, ChunkError> {
        self.read_item(address, kind)
    }

    /// Reads and verifies a node or chunk, bypassing caches.
    fn read_item(&self, address: PackAddress, kind: Kind) -> Result<Bytes<'_>, ChunkError> {
        let bytes = match self.cipher(address.pack())? {
            None => {
                // The first eight bytes of an item determine its length.
                let length = kind
                    .length(&self.stored(address, 8)?)
                    .map_err(|reason| self.corrupt(address, reason))?;
                match self.stored(address, length)? {
                    Cow::Borrowed(bytes) => Bytes::Mapped(bytes),
                    Cow::Owned(bytes) => Bytes::Copied(bytes.into()),
                }
            }
            Some(cipher) => {
                let length = encrypted::length(&self.stored(address, PREFIX)?)
                    .ok_or_else(|| self.corrupt(address, "there is no item here"))?;
                let stored = self.stored(address, length)?;
                let decrypted =
                    encrypted::decrypt(cipher, address.offset(), &stored, Framing::Prefixed)
                        .map_err(|error| self.corrupt(address, &error.to_string()))?;
                Bytes::Copied(decrypted.into())
            }
        };
        kind.check(&bytes, self.page_size())
            .map_err(|reason| self.corrupt(address, reason))?;
        Ok(bytes)
    }

    /// Returns a node, after checking that it has the expected level.
    fn node(&self, address: PackAddress, level: u8) -> Result<Bytes<'_>, ChunkError> {
        let bytes = self.item(address, Kind::Node)?;
        if Node::new(&bytes).level() == level {
            Ok(bytes)
        } else {
            Err(self.corrupt(address, "a node's level does not match its parent"))
        }
    }

    /// Returns slot `n` of a chunk, from its base if necessary.
    fn slot(&self, chunk: PackAddress, n: u32) -> Result<Option<Slot>, ChunkError> {
        let find = |address: PackAddress| {
            let bytes = self.item(address, Kind::Chunk)?;
            Chunk::new(&bytes)
                .find(n, self.page_size())
                .map_err(|reason| self.corrupt(address, reason))
        };
        match find(chunk)? {
            SlotLookup::Listed(slot) => Ok(slot),
            SlotLookup::InBase(base) => match find(base)? {
                SlotLookup::Listed(slot) => Ok(slot),
                SlotLookup::InBase(_) => {
                    Err(self.corrupt(chunk, "the base of a delta chunk is itself a delta"))
                }
            },
        }
    }

    /// Returns all slots of a chunk. A null address has only empty slots.
    fn slots(&self, chunk: PackAddress) -> Result<Slots, ChunkError> {
        let mut slots = [None; CHUNK as usize];
        if !chunk.is_null() {
            for (n, slot) in slots.iter_mut().enumerate() {
                *slot = self.slot(chunk, n as u32)?;
            }
        }
        Ok(slots)
    }

    /// Returns the address of a chunk's base, if any, and the chunk's own length in bytes.
    fn base(&self, chunk: PackAddress) -> Result<(Option<PackAddress>, usize), ChunkError> {
        let bytes = self.item(chunk, Kind::Chunk)?;
        Ok((Chunk::new(&bytes).base(), bytes.len()))
    }

    /// Returns a page's bytes, decrypted but still compressed.
    fn decrypted(&self, slot: &Slot) -> Result<Cow<'_, [u8]>, ChunkError> {
        let address = slot.address;
        let length = slot.bytes as usize;
        let Some(cipher) = self.cipher(address.pack())? else {
            return self.stored(address, length);
        };
        let stored = self.stored(address, length + TAG)?;
        encrypted::decrypt(cipher, address.offset(), &stored, Framing::Bare)
            .map(Cow::Owned)
            .map_err(|error| self.corrupt(address, &error.to_string()))
    }

    /// Decodes and verifies a page into `page`.
    fn read_page(&self, slot: &Slot, page: &mut [u8]) -> Result<(), ChunkError> {
        let address = slot.address;
        let cipher = self.cipher(address.pack())?;
        // An uncompressed page is decrypted directly into the result. Its tag proves it intact.
        if slot.form == Form::Plain
            && let Some(cipher) = cipher
        {
            let stored = self.to_copy(address, slot.bytes as usize + TAG)?;
            return encrypted::decrypt_into(cipher, address.offset(), &stored, page)
                .map_err(|error| self.corrupt(address, &error.to_string()));
        }

        // The slot names the pack of the page's dictionary, or 0 for none.
        let dictionary = match slot.dictionary {
            0 => None,
            pack => Some(self.dictionary(pack)?),
        };
        let stored = if slot.form == Form::Plain {
            self.to_copy(address, slot.bytes as usize)?
        } else {
            self.decrypted(slot)?
        };
        // The tag authenticates the bytes, but only the checksum detects a wrong dictionary. So the
        // checksum is skipped only for an encrypted page without one.
        let is_proven = cipher.is_some() && dictionary.is_none();
        if codec::decode(&stored, slot.form, dictionary, page)
            && (is_proven || checksum(page) == slot.checksum)
        {
            Ok(())
        } else {
            Err(self.corrupt(address, "a page does not match its checksum"))
        }
    }

    /// Returns a decoded and verified page, borrowed if it is stored verbatim.
    fn slot_page(&self, slot: &Slot) -> Result<Cow<'_, [u8]>, ChunkError> {
        if slot.form == Form::Plain && self.cipher(slot.address.pack())?.is_none() {
            let page = self.stored(slot.address, slot.bytes as usize)?;
            if checksum(&page) != slot.checksum {
                return Err(self.corrupt(slot.address, "a page does not match its checksum"));
            }
            return Ok(page);
        }
        let mut page = vec![0; self.page_size()];
        self.read_page(slot, &mut page)?;
        Ok(Cow::Owned(page))
    }
}
