//! Writes new [packs](crate::Pack), with deduplication of chunks.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::PathBuf;

use maniac_base::{PageNo, checksum};
use maniac_crypto::{Cipher, DataKey, fresh_salt};
use maniac_disk::{File, discard_temporary};
use rustc_hash::FxHashMap;

use crate::CHUNK;
use crate::address::PackAddress;
use crate::chunk::{self, Chunk, Slot, Slots};
use crate::codec::{Encoder, Form};
use crate::compression::{Compression, Method};
use crate::dictionary::Dictionary;
use crate::encrypted::{self, Framing};
use crate::error::ChunkError;
use crate::items::{Bytes, Items, Kind};
use crate::node;
use crate::pack::{self, HEADER, Header, pack_path};
use crate::packs::{Packs, stored_name};
use crate::tree::{self, Root};

/// The size of the write buffer in bytes.
const BUFFER: usize = 1 << 20;
/// The file name suffix of unfinished packs.
pub(crate) const UNFINISHED: &str = ".new";

/// A page whose content differs from that in its chunk.
struct ChangedPage<'p> {
    /// The page's index in the chunk.
    index: usize,
    bytes: &'p [u8],
    checksum: u64,
}

/// Builds one pack in a temporary file, which is removed unless [`Writer::finish`] is called.
pub struct Writer {
    packs: Packs,
    number: u32,
    /// `None` if the store is not encrypted.
    cipher: Option<Cipher>,
    key: Option<DataKey>,
    header: Header,
    pub(crate) encoder: Encoder,
    pub(crate) dictionary_pack: Option<u32>,
    path: PathBuf,
    file: Box<dyn File>,
    /// The number of bytes written to the file.
    written: u64,
    /// The bytes after `written`, which have not been flushed yet.
    buffer: Vec<u8>,
    /// The offsets of this pack's chunks, by name.
    names: FxHashMap<u64, Vec<u64>>,
    /// Maps the old address of each compacted node or chunk to its new one.
    pub(crate) copied: FxHashMap<PackAddress, PackAddress>,
    pub(crate) copied_pages: FxHashMap<PackAddress, Slot>,
    /// Maps each base in an obsolete pack to the chunk that replaces it as a base.
    pub(crate) bases: FxHashMap<PackAddress, PackAddress>,
    /// Depends on the checksums of all nodes, chunks and dictionaries.
    digest: u64,
    finished: bool,
}

impl Writer {
    /// Starts a pack that may reference `packs`. The caller ensures that no other writer uses
    /// `number`. Only Zstandard uses the dictionary in `dictionary_pack`.
    ///
    /// # Errors
    /// `Corrupt` if the dictionary is invalid; `Io` if the file cannot be created.
    pub fn begin(
        packs: &Packs,
        number: u32,
        compression: Compression,
        dictionary_pack: Option<u32>,
    ) -> Result<Writer, ChunkError> {
        let dictionary_pack = if compression.method == Method::Zstd {
            dictionary_pack
        } else {
            None
        };
        let trained = match dictionary_pack {
            Some(pack) => Some(packs.dictionary(pack)?),
            None => None,
        };
        let created = packs.disk.create_temporary(&packs.dir, "pack-", UNFINISHED);
        let (path, file) = created.map_err(ChunkError::io(&packs.dir, "create a file in"))?;
        let key = packs.keys.as_ref().map(|keys| keys.newest());
        let salt = if key.is_some() {
            let salt = fresh_salt(&*packs.disk, &number.to_le_bytes())
                .map_err(ChunkError::io(&packs.dir, "generate random bytes"))?;
            Some(salt)
        } else {
            None
        };
        Ok(Writer {
            packs: packs.with(packs.numbers()),
            number,
            cipher: key
                .as_ref()
                .zip(salt)
                .map(|(key, salt)| pack::cipher(key, number, salt)),
            header: Header {
                store: packs.store,
                number,
                page_size: packs.page_size,
                salt,
                key: key.as_ref().map_or(0, DataKey::short_number),
                compression,
                has_dictionary: false,
                pages: 0,
            },
            key,
            encoder: Encoder::new(compression, trained),
            dictionary_pack,
            path,
            file,
            written: 0,
            // Reserve space for the header, which is written last.
            buffer: vec![0; HEADER as usize],
            names: FxHashMap::default(),
            copied: FxHashMap::default(),
            copied_pages: FxHashMap::default(),
            bases: FxHashMap::default(),
            digest: 0,
            finished: false,
        })
    }

    /// Writes a dictionary pack durably, and returns its length in bytes.
    ///
    /// # Errors
    /// `Io` if the operating system reports an error.
    pub fn write_dictionary(
        packs: &Packs,
        number: u32,
        dictionary: &Dictionary,
    ) -> Result<u64, ChunkError> {
        let mut writer = Writer::begin(packs, number, Compression::new(Method::Zstd), None)?;
        writer.header.has_dictionary = true;
        writer.append(dictionary.item())?;
        writer.finish()
    }

    /// Returns true if no item has been added.
    pub fn is_empty(&self) -> bool {
        self.length() == HEADER
    }

    /// Returns the current length of the pack in bytes.
    pub fn length(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    /// Applies changes to `root`, and returns the new root. `pages` is the new page count.
    /// `changed` lists the pages that may differ, in ascending order, and `read` returns their
    /// contents.
    ///
    /// # Errors
    /// Passes on errors of `read`, and of reading or writing packs.
    pub fn update<'p, E: From<ChunkError>>(
        &mut self,
        root: &Root,
        pages: u32,
        changed: &[PageNo],
        read: &mut dyn FnMut(PageNo) -> Result<Cow<'p, [u8]>, E>,
    ) -> Result<Root, E> {
        self.update_sharing(root, &[], pages, changed, read)
    }

    /// Like [`Writer::update`], but does not store a page again that one of the `similar` trees has
    /// under the same number.
    ///
    /// # Errors
    /// As for [`Writer::update`].
    pub fn update_sharing<'p, E: From<ChunkError>>(
        &mut self,
        root: &Root,
        similar: &[Root],
        pages: u32,
        changed: &[PageNo],
        read: &mut dyn FnMut(PageNo) -> Result<Cow<'p, [u8]>, E>,
    ) -> Result<Root, E> {
        let mut chunks: BTreeMap<u32, PackAddress> = BTreeMap::new();
        // Handle the changed pages of one chunk at a time. Page numbers start at 1.
        for changed in changed.chunk_by(|a, b| (a.0 - 1) / CHUNK == (b.0 - 1) / CHUNK) {
            let no = (changed[0].0 - 1) / CHUNK;
            // Pages beyond the new end of the database are ignored.
            let within: Vec<PageNo> = changed
                .iter()
                .copied()
                .filter(|page| page.0 <= pages)
                .collect();
            if within.is_empty() {
                continue;
            }
            let bytes = within
                .iter()
                .map(|page| read(*page))
                .collect::<Result<Vec<_>, E>>()?;
            let old = root.chunk(self, no)?;
            let slots = within.iter().map(|page| (page.0 - 1) % CHUNK);
            // Sharing is optional, so an unreadable tree is skipped.
            let others = similar
                .iter()
                .filter(|other| *other != root)
                .filter_map(|other| other.chunk(self, no).ok());
            let others = Vec::from_iter(others.filter(|other| *other != old));
            chunks.insert(no, self.changed_chunk(old, &others, slots.zip(&bytes))?);
        }
        Ok(self.replace_chunks(root, pages, chunks)?)
    }

    /// Returns a tree of `pages` pages that equals `root` except for `chunks`.
    pub(crate) fn replace_chunks(
        &mut self,
        root: &Root,
        pages: u32,
        mut chunks: BTreeMap<u32, PackAddress>,
    ) -> Result<Root, ChunkError> {
        if pages < root.pages {
            // The database has shrunk, so remove the pages beyond its new end from their chunks.
            self.cut(root, pages, &mut chunks)?;
        }

        // A taller tree has the old root as its first descendant, so add a node for each new level.
        let levels = root.levels.max(Root::levels_for(pages));
        let mut address = root.address;
        for level in root.levels..levels {
            if !address.is_null() {
                address = self.append(&node::encode(level + 1, &[address]))?;
            }
        }

        let chunks: Vec<(u32, PackAddress)> = chunks.into_iter().collect();
        let address = self.changed_node(address, levels, &chunks)?;
        Ok(Root {
            address,
            levels,
            pages,
        })
    }

    /// Removes the pages after page number `pages` from the chunks.
    fn cut(
        &mut self,
        root: &Root,
        pages: u32,
        chunks: &mut BTreeMap<u32, PackAddress>,
    ) -> Result<(), ChunkError> {
        let kept = pages.div_ceil(CHUNK);
        let last = root.pages.div_ceil(CHUNK);
        chunks.extend((kept..last).map(|no| (no, PackAddress::NULL)));

        // The new end may lie inside a chunk, which then loses its last slots.
        let inside = pages % CHUNK;
        if inside > 0 {
            let address = match chunks.get(&(kept - 1)) {
                Some(address) => *address,
                None => root.chunk(self, kept - 1)?,
            };
            if !address.is_null() {
                let mut slots = self.slots(address)?;
                slots[inside as usize..].fill(None);
                let cut = self.chunk(address, &slots)?;
                chunks.insert(kept - 1, cut);
            }
        }
        Ok(())
    }

    /// Returns the address of a chunk that equals `old` with the given pages replaced. `similar`
    /// has the corresponding chunks of other trees, whose pages may be reused.
    fn changed_chunk<'p>(
        &mut self,
        old: PackAddress,
        similar: &[PackAddress],
        pages: impl Iterator<Item = (u32, &'p Cow<'p, [u8]>)>,
    ) -> Result<PackAddress, ChunkError> {
        // Find the pages whose content really differs.
        let mut slots = self.slots(old)?;
        let mut sums = slots.map(|slot| slot.map(|slot| slot.checksum));
        let mut changed = Vec::new();
        for (index, page) in pages {
            let index = index as usize;
            let sum = checksum(page);
            // Checksums can collide, so an equal one is confirmed by the bytes.
            let is_same = match slots[index] {
                Some(slot) if slot.checksum == sum => self.slot_page(&slot)? == *page,
                _ => false,
            };
            if !is_same {
                sums[index] = Some(sum);
                changed.push(ChangedPage {
                    index,
                    bytes: page,
                    checksum: sum,
                });
            }
        }
        if changed.is_empty() {
            return Ok(old);
        }

        // Reuse a whole chunk if there is an equal one.
        if let Some(address) = self.same_chunk(&slots, sums, &changed)? {
            return Ok(address);
        }

        // Otherwise reuse single pages of the similar chunks, and append the rest.
        let similar = Vec::from_iter(similar.iter().filter_map(|chunk| self.slots(*chunk).ok()));
        for page in changed {
            let shared = similar
                .iter()
                .filter_map(|slots| slots[page.index])
                .find(|slot| slot.checksum == page.checksum && self.has_content(slot, page.bytes));
            let slot = match shared {
                Some(slot) => slot,
                None => self.append_page(page.bytes, page.checksum)?,
            };
            slots[page.index] = Some(slot);
        }
        self.append_chunk(&slots, old)
    }

    /// Returns true if the slot's page can be read, and has these bytes.
    fn has_content(&self, slot: &Slot, bytes: &[u8]) -> bool {
        self.slot_page(slot).is_ok_and(|stored| *stored == *bytes)
    }

    /// Compresses and appends a page. `checksum` is that of the uncompressed page.
    pub(crate) fn append_page(&mut self, page: &[u8], checksum: u64) -> Result<Slot, ChunkError> {
        // The result borrows the encoder, so move that out of `self` while appending.
        let mut encoder = std::mem::take(&mut self.encoder);
        let (form, stored) = encoder.encode(page);
        let slot = self.append_encoded(form, stored, checksum);
        self.encoder = encoder;
        slot
    }

    /// Appends a page that is already compressed to `form`, and returns its slot.
    pub(crate) fn append_encoded(
        &mut self,
        form: Form,
        stored: &[u8],
        checksum: u64,
    ) -> Result<Slot, ChunkError> {
        let address = self.append_stored_page(stored)?;
        let bytes = stored.len() as u32;
        let dictionary = match self.dictionary_pack {
            Some(pack) if form == Form::Zstd => pack,
            _ => 0,
        };
        Ok(Slot {
            address,
            checksum,
            bytes,
            form,
            dictionary,
        })
    }

    pub(crate) fn append_stored_page(&mut self, stored: &[u8]) -> Result<PackAddress, ChunkError> {
        self.header.pages += 1;
        self.append_item(stored, Framing::Bare)
    }

    /// Returns the address of a chunk with these slots, reusing an equal chunk if there is one.
    fn chunk(&mut self, old: PackAddress, slots: &Slots) -> Result<PackAddress, ChunkError> {
        if slots.iter().all(Option::is_none) {
            return Ok(PackAddress::NULL);
        }
        if !old.is_null() && self.slots(old)? == *slots {
            return Ok(old);
        }
        let sums = slots.map(|slot| slot.map(|slot| slot.checksum));
        match self.same_chunk(slots, sums, &[])? {
            Some(address) => Ok(address),
            None => self.append_chunk(slots, old),
        }
    }

    /// Finds an existing chunk that equals `slots` with `changed` applied. Names can collide, so
    /// the pages of each candidate are compared byte by byte.
    fn same_chunk(
        &self,
        slots: &Slots,
        sums: [Option<u64>; CHUNK as usize],
        changed: &[ChangedPage<'_>],
    ) -> Result<Option<PackAddress>, ChunkError> {
        let name = chunk::name(sums.into_iter());
        let offsets_in_this_pack = self.names.get(&name).into_iter().flatten();
        let mut candidates: Vec<PackAddress> = offsets_in_this_pack
            .map(|offset| PackAddress::new(self.number, *offset))
            .collect();
        candidates.extend(self.packs.chunks_named(name)?);
        for address in candidates {
            // The candidate may be garbage, so skip it if it is unreadable.
            let Ok(Some(candidate)) = self.available_slots(address) else {
                continue;
            };
            if self.has_same_pages(&candidate, slots, changed)? {
                return Ok(Some(address));
            }
        }
        Ok(None)
    }

    /// Returns true if `candidate` has the pages of `slots` with `changed` applied.
    fn has_same_pages(
        &self,
        candidate: &Slots,
        slots: &Slots,
        changed: &[ChangedPage<'_>],
    ) -> Result<bool, ChunkError> {
        for index in 0..CHUNK as usize {
            let changed = changed.iter().find(|page| page.index == index);
            // Compare the candidate with the new page if there is one, and otherwise with the old
            // slot.
            let is_same = match (changed, &slots[index], &candidate[index]) {
                (Some(page), _, Some(candidate)) => self.has_content(candidate, page.bytes),
                (None, Some(slot), Some(candidate)) => {
                    slot == candidate || self.has_content(candidate, &self.slot_page(slot)?)
                }
                (None, None, None) => true,
                _ => false,
            };
            if !is_same {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns a chunk's slots, or `None` if it references a pack that has been removed.
    fn available_slots(&self, address: PackAddress) -> Result<Option<Slots>, ChunkError> {
        let is_available = |pack: u32| pack == self.number || self.packs.has(pack);
        let (base, _) = self.base(address)?;
        if base.is_some_and(|base| !is_available(base.pack())) {
            return Ok(None);
        }
        let slots = self.slots(address)?;
        let is_complete = slots.iter().flatten().all(|slot| {
            is_available(slot.address.pack())
                && (slot.dictionary == 0 || self.packs.has(slot.dictionary))
        });
        Ok(is_complete.then_some(slots))
    }

    /// Appends a chunk. If few slots differ, it is a delta against `from` or the base of `from`.
    pub(crate) fn append_chunk(
        &mut self,
        slots: &Slots,
        from: PackAddress,
    ) -> Result<PackAddress, ChunkError> {
        let difference = if from.is_null() {
            None
        } else {
            // A base is always a full chunk, so that a lookup reads at most two.
            let base = self.base(from)?.0.unwrap_or(from);
            chunk::encode_difference(slots, base, &self.slots(base)?)
        };
        let bytes = difference.unwrap_or_else(|| chunk::encode(slots));
        let address = self.append(&bytes)?;
        self.names
            .entry(Chunk::new(&bytes).name())
            .or_default()
            .push(address.offset());
        Ok(address)
    }

    /// Returns a copy of a subtree with `chunks` replaced. They must be in ascending order.
    fn changed_node(
        &mut self,
        address: PackAddress,
        level: u8,
        chunks: &[(u32, PackAddress)],
    ) -> Result<PackAddress, ChunkError> {
        // Level 0 is a chunk, and exactly one replacement leads here.
        if level == 0 {
            return Ok(chunks[0].1);
        }
        if chunks.is_empty() {
            return Ok(address);
        }
        let old = tree::children(self, address, level)?;
        let mut children = old;
        // Group the replacements by the child that leads to them.
        for chunks in
            chunks.chunk_by(|a, b| tree::child_of(a.0, level) == tree::child_of(b.0, level))
        {
            let n = tree::child_of(chunks[0].0, level) as usize;
            children[n] = self.changed_node(old[n], level - 1, chunks)?;
        }
        if old == children {
            Ok(address)
        } else if children.iter().all(|child| child.is_null()) {
            Ok(PackAddress::NULL)
        } else {
            self.append(&node::encode(level, &children))
        }
    }

    /// Appends a node, chunk or dictionary.
    pub(crate) fn append(&mut self, item: &[u8]) -> Result<PackAddress, ChunkError> {
        let sum = u64::from_le_bytes(*item.last_chunk().expect("an item ends with its checksum"));
        self.digest = self.digest.rotate_left(7).wrapping_add(sum);
        self.append_item(item, Framing::Prefixed)
    }

    /// Appends an item, encrypted if the pack is. Its offset serves as the nonce.
    fn append_item(&mut self, item: &[u8], framing: Framing) -> Result<PackAddress, ChunkError> {
        let encrypted = self
            .cipher
            .as_ref()
            .map(|cipher| encrypted::encrypt(cipher, self.length(), item, framing));
        self.append_stored(encrypted.as_deref().unwrap_or(item))
    }

    fn append_stored(&mut self, bytes: &[u8]) -> Result<PackAddress, ChunkError> {
        let address = PackAddress::new(self.number, self.length());
        self.buffer.extend_from_slice(bytes);
        // Addresses are multiples of eight bytes.
        self.buffer.resize(self.buffer.len().next_multiple_of(8), 0);
        if self.buffer.len() >= BUFFER {
            self.flush()?;
        }
        Ok(address)
    }

    fn flush(&mut self) -> Result<(), ChunkError> {
        self.file
            .write_bulk_at(&self.buffer, self.written)
            .map_err(ChunkError::io(&self.path, "write"))?;
        self.written += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Makes the pack durable under its final name, and returns its length in bytes.
    ///
    /// # Errors
    /// `Io` if the operating system reports an error. The pack may then exist without being
    /// durable.
    pub fn finish(mut self) -> Result<u64, ChunkError> {
        // A bucket names a pack by the CRC of its file, to which bytes that end with their own CRC
        // contribute nothing. An unencrypted pack without pages has only such bytes, so append a
        // digest of its items, which gives different packs different names.
        if self.header.pages == 0 && self.cipher.is_none() {
            self.append_stored(&self.digest.to_le_bytes())?;
        }

        // Append the chunk index and the footer, and then write the header.
        let names = std::mem::take(&mut self.names);
        let names = names
            .into_iter()
            .flat_map(|(name, offsets)| offsets.into_iter().map(move |offset| (name, offset)));
        let names = names.map(|(name, offset)| (stored_name(name, self.key.as_ref()), offset));
        let footer = pack::footer(names.collect());
        self.buffer.extend_from_slice(&footer);
        self.flush()?;
        self.file
            .write_all_at(&self.header.encode(), 0)
            .map_err(ChunkError::io(&self.path, "write"))?;

        self.file
            .sync_all()
            .map_err(ChunkError::io(&self.path, "fsync"))?;
        let path = pack_path(&self.packs.dir, self.number);
        self.packs
            .disk
            .rename(&self.path, &path)
            .map_err(ChunkError::io(&path, "rename into place"))?;
        self.finished = true;
        let dir = &self.packs.dir;
        self.packs
            .disk
            .sync_directory(dir)
            .map_err(ChunkError::io(dir, "fsync"))?;
        Ok(self.written)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if !self.finished {
            // If the process is killed instead, the next checkpoint removes the file.
            discard_temporary(&*self.packs.disk, &self.path);
        }
    }
}

impl Items for Writer {
    fn page_size(&self) -> usize {
        self.packs.page_size()
    }

    fn cipher(&self, pack: u32) -> Result<Option<&Cipher>, ChunkError> {
        if pack == self.number {
            Ok(self.cipher.as_ref())
        } else {
            self.packs.cipher(pack)
        }
    }

    fn dictionary(&self, pack: u32) -> Result<&Dictionary, ChunkError> {
        self.packs.dictionary(pack)
    }

    fn item(&self, address: PackAddress, kind: Kind) -> Result<Bytes<'_>, ChunkError> {
        if address.pack() == self.number {
            self.read_item(address, kind)
        } else {
            self.packs.item(address, kind)
        }
    }

    fn stored(&self, address: PackAddress, length: usize) -> Result<Cow<'_, [u8]>, ChunkError> {
        if address.pack() != self.number {
            return self.packs.stored(address, length);
        }
        let offset = address.offset();
        if offset < HEADER || offset + length as u64 > self.length() {
            return Err(self.corrupt(address, "an item lies outside of its pack"));
        }
        if offset >= self.written {
            return Ok(Cow::Borrowed(
                &self.buffer[(offset - self.written) as usize..][..length],
            ));
        }
        let mut bytes = vec![0; length];
        // An item is never split between the file and the buffer.
        self.file
            .read_exact_at(&mut bytes, offset)
            .map_err(ChunkError::io(&self.path, "read"))?;
        Ok(Cow::Owned(bytes))
    }

    fn corrupt(&self, address: PackAddress, reason: &str) -> ChunkError {
        if address.pack() == self.number {
            ChunkError::corrupt(&self.path, address.offset(), reason)
        } else {
            self.packs.corrupt(address, reason)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use maniac_disk::os::Os;

    use super::*;

    #[test]
    fn the_checksum_of_a_pack_without_pages_depends_on_its_items() {
        let directory = tempfile::tempdir().unwrap();
        let packs = Packs::new(Arc::new(Os), directory.path().to_owned(), 1, 512, []);
        let [one, other] = [64, 72].map(|offset| {
            let mut writer = Writer::begin(&packs, 2, Compression::default(), None).unwrap();
            writer
                .append(&node::encode(1, &[PackAddress::new(1, offset)]))
                .unwrap();
            writer.finish().unwrap();
            checksum(&maniac_disk::read_whole(&Os, &pack_path(directory.path(), 2), 4096).unwrap())
        });
        assert_ne!(one, other);
    }
}
