//! Compaction: copies live items out of obsolete [packs](crate::Pack).
//!
//! The writer remembers each copy, so that items which trees share stay shared.

use crate::address::PackAddress;
use crate::chunk::Slot;
use crate::codec::Form;
use crate::error::ChunkError;
use crate::items::Items;
use crate::node;
use crate::tree::{self, Root};
use crate::writer::Writer;

impl Writer {
    /// Copies a database's items out of the obsolete packs, and returns its new root.
    ///
    /// # Errors
    /// `Corrupt` if an item is invalid; `Io` if reading or writing fails.
    pub fn copy_out_of(
        &mut self,
        root: &Root,
        is_obsolete: &dyn Fn(u32) -> bool,
    ) -> Result<Root, ChunkError> {
        Ok(Root {
            address: self.copied_node(root.address, root.levels, is_obsolete)?,
            ..*root
        })
    }

    /// Returns the address of a subtree that uses no obsolete pack. It is copied only if necessary.
    fn copied_node(
        &mut self,
        address: PackAddress,
        level: u8,
        is_obsolete: &dyn Fn(u32) -> bool,
    ) -> Result<PackAddress, ChunkError> {
        if address.is_null() {
            return Ok(address);
        }
        if let Some(copied) = self.copied.get(&address) {
            return Ok(*copied);
        }
        // Level 0 is a chunk.
        let copied = if level == 0 {
            self.copied_chunk(address, is_obsolete)?
        } else {
            let old = tree::children(self, address, level)?;
            let mut children = old;
            for child in &mut children {
                *child = self.copied_node(*child, level - 1, is_obsolete)?;
            }
            let stays = children == old && !is_obsolete(address.pack());
            if stays {
                address
            } else {
                self.append(&node::encode(level, &children))?
            }
        };
        self.copied.insert(address, copied);
        Ok(copied)
    }

    /// Returns the address of an equal chunk that uses no obsolete pack for itself, its base or its
    /// pages.
    fn copied_chunk(
        &mut self,
        address: PackAddress,
        is_obsolete: &dyn Fn(u32) -> bool,
    ) -> Result<PackAddress, ChunkError> {
        let old = self.slots(address)?;
        let (base, _) = self.base(address)?;
        let mut slots = old;
        for slot in slots.iter_mut().flatten() {
            if is_obsolete(slot.address.pack()) {
                *slot = self.copied_page(slot)?;
            }
        }
        let base_stays = base.is_none_or(|base| !is_obsolete(base.pack()));
        if slots == old && base_stays && !is_obsolete(address.pack()) {
            return Ok(address);
        }
        // A full chunk stays one: the null address names no base.
        let Some(base) = base else {
            return self.append_chunk(&slots, PackAddress::NULL);
        };

        // Deltas that shared a base also share one after the copy.
        let replacement = self.bases.get(&base).or_else(|| self.copied.get(&base));
        if let Some(&replacement) = replacement {
            return self.append_chunk(&slots, replacement);
        }
        if base_stays {
            return self.append_chunk(&slots, base);
        }
        // This is the first delta of an obsolete base. It becomes a full chunk, and the new base.
        let copied = self.append_chunk(&slots, PackAddress::NULL)?;
        self.bases.insert(base, copied);
        Ok(copied)
    }

    /// Copies a page into the new pack once, and returns its new slot.
    fn copied_page(&mut self, slot: &Slot) -> Result<Slot, ChunkError> {
        if let Some(copied) = self.copied_pages.get(&slot.address) {
            return Ok(*copied);
        }
        // Verify the page, so that corruption is not propagated.
        let page = self.slot_page(slot)?.into_owned();
        // Keep the compressed bytes, unless the method has changed or a dictionary now exists.
        let lacks_dictionary =
            slot.form == Form::Zstd && slot.dictionary == 0 && self.dictionary_pack.is_some();
        let copied = if slot.form == self.encoder.form() && !lacks_dictionary {
            let stored = self.decrypted(slot)?.into_owned();
            Slot {
                address: self.append_stored_page(&stored)?,
                ..*slot
            }
        } else {
            self.append_page(&page, slot.checksum)?
        };
        self.copied_pages.insert(slot.address, copied);
        Ok(copied)
    }
}
