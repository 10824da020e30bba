//! Writes a pack: databases that differ from others, and copies of what other packs hold.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::PathBuf;

use maniac_base::{PageNo, checksum};
use maniac_disk::File;
use maniac_seal::{DataKey, Seal, fresh_nonce};
use rustc_hash::FxHashMap;

use crate::CHUNK;
use crate::chunk::{self, Chunk, Slot, Slots};
use crate::codec::{Encoder, Form};
use crate::compression::{Compression, Method};
use crate::dictionary::Dictionary;
use crate::error::ChunkError;
use crate::items::{Bytes, Items, Kind};
use crate::node;
use crate::pack::{self, FORMAT, HEADER, Header, Salt, pack_path};
use crate::packs::{Packs, stored_name};
use crate::place::Place;
use crate::sealed;
use crate::tree::{self, Root};

/// Bytes that are written at a time.
const BUFFER: usize = 1 << 20;
/// What the names of unfinished packs end with.
pub(crate) const UNFINISHED: &str = ".new";

/// A pack under way. It has no name until it is finished.
pub struct Writer<'a> {
    packs: &'a Packs,
    number: u32,
    /// What its items are sealed with, if the store is encrypted.
    seal: Option<Seal>,
    key: Option<DataKey>,
    header: Header,
    pub(crate) encoder: Encoder,
    /// The pack of the dictionary that it compresses with; 0 without one.
    pub(crate) dictionary: u32,
    path: PathBuf,
    file: Box<dyn File>,
    /// Bytes of the file that are written.
    written: u64,
    /// Those that follow.
    buffer: Vec<u8>,
    /// The offsets of its chunks, by their names.
    names: FxHashMap<u64, Vec<u64>>,
    /// Nodes, chunks and pages that have been copied of other packs, and where they are now.
    pub(crate) copied: FxHashMap<Place, Place>,
    pub(crate) copied_pages: FxHashMap<Place, Slot>,
    /// Chunks that others built on and that are left behind, and what they build on now.
    pub(crate) bases: FxHashMap<Place, Place>,
    finished: bool,
}

impl<'a> Writer<'a> {
    /// Begins a pack beside others, which it may refer to. Nobody else may be writing one of the same number. `dictionary`
    /// is the number of the pack that has one, for those who compress with it, or 0.
    pub fn begin(
        packs: &'a Packs,
        number: u32,
        compression: Compression,
        dictionary: u32,
    ) -> Result<Writer<'a>, ChunkError> {
        let dictionary = if compression.method == Method::Zstd { dictionary } else { 0 };
        let trained = if dictionary == 0 { None } else { Some(packs.dictionary(dictionary)?) };
        let created = packs.disk.create_temporary(&packs.dir, "pack-", UNFINISHED);
        let (path, file) = created.map_err(ChunkError::io(&packs.dir, "create a file in"))?;
        let salt = packs.keys.as_ref().map(|_| {
            let random = || packs.disk.random().map_err(ChunkError::io(&packs.dir, "find a random number for"));
            let (random, more) = (random()?, random()?);
            let hashed = fresh_nonce(random, packs.disk.monotonic_ns(), &number.to_le_bytes());
            let mut salt: Salt = more.to_le_bytes();
            salt.iter_mut().zip(hashed).for_each(|(byte, hashed)| *byte ^= hashed);
            Ok(salt)
        });
        let (salt, key) = (salt.transpose()?, packs.keys.as_ref().map(|keys| keys.newest()));
        let (store, page_size) = (packs.store, packs.page_size);
        Ok(Writer {
            packs,
            number,
            seal: key.as_ref().zip(salt).map(|(key, salt)| pack::seal(key, number, salt)),
            header: Header {
                format: FORMAT,
                store,
                number,
                page_size,
                salt,
                key: key.as_ref().map_or(0, DataKey::mark),
                compression,
                has_dictionary: false,
                pages: 0,
            },
            key,
            encoder: Encoder::new(compression, trained),
            dictionary,
            path,
            file,
            written: 0,
            // Its header, which is written last.
            buffer: vec![0; HEADER as usize],
            names: FxHashMap::default(),
            copied: FxHashMap::default(),
            copied_pages: FxHashMap::default(),
            bases: FxHashMap::default(),
            finished: false,
        })
    }

    /// Writes a pack that has a dictionary, and nothing else. Gives the bytes of its file.
    pub fn write_dictionary(packs: &Packs, number: u32, dictionary: &Dictionary) -> Result<u64, ChunkError> {
        let mut writer = Writer::begin(packs, number, Compression::new(Method::Zstd), 0)?;
        writer.header.has_dictionary = true;
        writer.append(dictionary.item())?;
        writer.finish()
    }

    /// Whether nothing has been written so far.
    pub fn is_empty(&self) -> bool {
        self.written + self.buffer.len() as u64 == HEADER
    }

    /// Bytes so far.
    pub fn length(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    /// The database that a root stands for, with other pages and another length. `changed` are the pages that may differ,
    /// in ascending order, and `read` gives their bytes.
    pub fn update<'p, E: From<ChunkError>>(
        &mut self,
        root: &Root,
        pages: u32,
        changed: &[PageNo],
        read: &mut dyn FnMut(PageNo) -> Result<Cow<'p, [u8]>, E>,
    ) -> Result<Root, E> {
        let mut chunks: BTreeMap<u32, Place> = BTreeMap::new();
        for changed in changed.chunk_by(|a, b| (a.0 - 1) / CHUNK == (b.0 - 1) / CHUNK) {
            let no = (changed[0].0 - 1) / CHUNK;
            let within: Vec<PageNo> = changed.iter().copied().filter(|page| page.0 <= pages).collect();
            if within.is_empty() {
                continue;
            }
            let bytes = within.iter().map(|page| read(*page)).collect::<Result<Vec<_>, E>>()?;
            let old = root.chunk(self, no)?;
            let slots = within.iter().map(|page| (page.0 - 1) % CHUNK);
            chunks.insert(no, self.changed_chunk(old, slots.zip(&bytes))?);
        }
        if pages < root.pages {
            self.cut(root, pages, &mut chunks)?;
        }
        let levels = root.levels.max(Root::levels_for(pages));
        let mut place = root.place;
        for level in root.levels..levels {
            if !place.is_nowhere() {
                place = self.append(&node::encode(level + 1, &[place]))?;
            }
        }
        let chunks: Vec<(u32, Place)> = chunks.into_iter().collect();
        let place = self.changed_node(place, levels, &chunks)?;
        Ok(Root { place, levels, pages })
    }

    /// Takes what lies behind the last page out of the chunks.
    fn cut(&mut self, root: &Root, pages: u32, chunks: &mut BTreeMap<u32, Place>) -> Result<(), ChunkError> {
        let (kept, last) = (pages.div_ceil(CHUNK), root.pages.div_ceil(CHUNK));
        chunks.extend((kept..last).map(|no| (no, Place::NOWHERE)));
        let inside = pages % CHUNK;
        if inside > 0 {
            let place = match chunks.get(&(kept - 1)) {
                Some(place) => *place,
                None => root.chunk(self, kept - 1)?,
            };
            if !place.is_nowhere() {
                let mut slots = self.slots(place)?;
                slots[inside as usize..].fill(None);
                let cut = self.chunk(place, &slots)?;
                chunks.insert(kept - 1, cut);
            }
        }
        Ok(())
    }

    /// A chunk with other pages.
    fn changed_chunk<'p>(
        &mut self,
        old: Place,
        pages: impl Iterator<Item = (u32, &'p Cow<'p, [u8]>)>,
    ) -> Result<Place, ChunkError> {
        let mut slots = self.slots(old)?;
        let mut sums = slots.map(|slot| slot.map(|slot| slot.checksum));
        let mut changed = Vec::new();
        for (n, page) in pages {
            let sum = checksum(page);
            let same = match slots[n as usize] {
                Some(slot) if slot.checksum == sum => self.slot_page(&slot)? == *page,
                _ => false,
            };
            if !same {
                sums[n as usize] = Some(sum);
                changed.push((n as usize, page, sum));
            }
        }
        if changed.is_empty() {
            return Ok(old);
        }
        if let Some(place) = self.same_chunk(&slots, sums, &changed)? {
            return Ok(place);
        }
        for (n, page, checksum) in changed {
            slots[n] = Some(self.append_page(page, checksum)?);
        }
        self.append_chunk(&slots, old)
    }

    pub(crate) fn append_page(&mut self, page: &[u8], checksum: u64) -> Result<Slot, ChunkError> {
        let mut encoder = std::mem::take(&mut self.encoder);
        let (form, stored) = encoder.encode(page);
        let (place, bytes) = (self.append_stored_page(stored), stored.len() as u32);
        self.encoder = encoder;
        let dictionary = if form == Form::Zstd { self.dictionary } else { 0 };
        Ok(Slot { place: place?, checksum, bytes, form, dictionary })
    }

    pub(crate) fn append_stored_page(&mut self, stored: &[u8]) -> Result<Place, ChunkError> {
        self.header.pages += 1;
        self.append_item(stored, false)
    }

    /// A chunk of these pages, which may be there already.
    fn chunk(&mut self, old: Place, slots: &Slots) -> Result<Place, ChunkError> {
        if slots.iter().all(Option::is_none) {
            return Ok(Place::NOWHERE);
        }
        if !old.is_nowhere() && self.slots(old)? == *slots {
            return Ok(old);
        }
        let sums = slots.map(|slot| slot.map(|slot| slot.checksum));
        match self.same_chunk(slots, sums, &[])? {
            Some(place) => Ok(place),
            None => self.append_chunk(slots, old),
        }
    }

    /// A chunk that holds the pages of these slots, but for the changed ones, instead of which it holds those. It has the
    /// same name, which proves nothing: every byte is compared.
    fn same_chunk(
        &self,
        slots: &Slots,
        sums: [Option<u64>; CHUNK as usize],
        changed: &[(usize, &Cow<'_, [u8]>, u64)],
    ) -> Result<Option<Place>, ChunkError> {
        let name = chunk::name(sums.into_iter());
        let own = self.names.get(&name).into_iter().flatten().map(|offset| Place::new(self.number, *offset));
        let mut candidates: Vec<Place> = own.collect();
        candidates.extend(self.packs.chunks_named(name)?);
        'candidates: for place in candidates {
            // Nobody may need it any more, and then it may be damaged: it is no equal.
            let Ok(Some(found)) = self.slots_that_are_there(place) else { continue };
            let is = |slot: &Slot, page: &[u8]| self.slot_page(slot).is_ok_and(|found| *found == *page);
            for n in 0..CHUNK as usize {
                let changed = changed.iter().find(|(at, ..)| *at == n);
                let same = match (changed, &slots[n], &found[n]) {
                    (Some((_, page, _)), _, Some(found)) => is(found, page),
                    (None, Some(slot), Some(found)) => slot == found || is(found, &self.slot_page(slot)?),
                    (None, None, None) => true,
                    _ => false,
                };
                if !same {
                    continue 'candidates;
                }
            }
            return Ok(Some(place));
        }
        Ok(None)
    }

    /// The pages of a chunk that nothing may need any more: what it refers to may be gone.
    fn slots_that_are_there(&self, place: Place) -> Result<Option<Slots>, ChunkError> {
        let is_there = |pack: u32| pack == self.number || self.packs.has(pack);
        if self.base(place)?.0.is_some_and(|base| !is_there(base.pack())) {
            return Ok(None);
        }
        let slots = self.slots(place)?;
        let all = slots
            .iter()
            .flatten()
            .all(|slot| is_there(slot.place.pack()) && (slot.dictionary == 0 || self.packs.has(slot.dictionary)));
        Ok(all.then_some(slots))
    }

    /// Writes a chunk, as the difference to the one that it is made from, or that builds on, where that is little.
    pub(crate) fn append_chunk(&mut self, slots: &Slots, from: Place) -> Result<Place, ChunkError> {
        let difference = match from.is_nowhere() {
            true => None,
            false => {
                let base = self.base(from)?.0.unwrap_or(from);
                chunk::encode_difference(slots, base, &self.slots(base)?)
            }
        };
        let bytes = difference.unwrap_or_else(|| chunk::encode(slots));
        let place = self.append(&bytes)?;
        self.names.entry(Chunk::new(&bytes).name()).or_default().push(place.offset());
        Ok(place)
    }

    /// A node with other chunks below it, which are given in ascending order.
    fn changed_node(&mut self, place: Place, level: u8, chunks: &[(u32, Place)]) -> Result<Place, ChunkError> {
        if level == 0 {
            return Ok(chunks[0].1);
        }
        if chunks.is_empty() {
            return Ok(place);
        }
        let old = tree::children(self, place, level)?;
        let mut children = old;
        for chunks in chunks.chunk_by(|a, b| tree::child_of(a.0, level) == tree::child_of(b.0, level)) {
            let n = tree::child_of(chunks[0].0, level) as usize;
            children[n] = self.changed_node(old[n], level - 1, chunks)?;
        }
        self.node(place, level, &old, &children)
    }

    fn node(&mut self, place: Place, level: u8, old: &[Place], children: &[Place]) -> Result<Place, ChunkError> {
        if old == children {
            Ok(place)
        } else if children.iter().all(|child| child.is_nowhere()) {
            Ok(Place::NOWHERE)
        } else {
            self.append(&node::encode(level, children))
        }
    }

    /// A node, a chunk or a dictionary.
    pub(crate) fn append(&mut self, item: &[u8]) -> Result<Place, ChunkError> {
        self.append_item(item, true)
    }

    fn append_item(&mut self, item: &[u8], has_prefix: bool) -> Result<Place, ChunkError> {
        let sealed = self.seal.as_ref().map(|seal| sealed::seal(seal, self.length(), item, has_prefix));
        self.append_stored(sealed.as_deref().unwrap_or(item))
    }

    fn append_stored(&mut self, bytes: &[u8]) -> Result<Place, ChunkError> {
        let place = Place::new(self.number, self.length());
        self.buffer.extend_from_slice(bytes);
        self.buffer.resize(self.buffer.len().next_multiple_of(8), 0);
        if self.buffer.len() >= BUFFER {
            self.flush()?;
        }
        Ok(place)
    }

    fn flush(&mut self) -> Result<(), ChunkError> {
        self.file.write_all_at(&self.buffer, self.written).map_err(ChunkError::io(&self.path, "write"))?;
        self.written += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Completes the pack: it is on disk under its name when this returns. Gives the bytes of its file.
    pub fn finish(mut self) -> Result<u64, ChunkError> {
        let names = std::mem::take(&mut self.names);
        let names = names.into_iter().flat_map(|(name, offsets)| offsets.into_iter().map(move |offset| (name, offset)));
        let names = names.map(|(name, offset)| (stored_name(name, self.key.as_ref()), offset));
        let footer = pack::footer(names.collect());
        self.buffer.extend_from_slice(&footer);
        self.flush()?;
        self.file.write_all_at(&self.header.encode(), 0).map_err(ChunkError::io(&self.path, "write"))?;
        self.file.sync_all().map_err(ChunkError::io(&self.path, "fsync"))?;
        let path = pack_path(&self.packs.dir, self.number);
        self.packs.disk.rename(&self.path, &path).map_err(ChunkError::io(&path, "put in place"))?;
        self.finished = true;
        let dir = &self.packs.dir;
        self.packs.disk.sync_directory(dir).map_err(ChunkError::io(dir, "fsync"))?;
        Ok(self.written)
    }
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        if !self.finished {
            // What stays of a process that was killed is removed by the next one that writes a pack.
            let _ = self.packs.disk.remove(&self.path);
        }
    }
}

impl Items for Writer<'_> {
    fn page_size(&self) -> usize {
        self.packs.page_size()
    }

    fn seal(&self, pack: u32) -> Result<Option<(&Seal, bool)>, ChunkError> {
        if pack == self.number { Ok(self.seal.as_ref().map(|seal| (seal, true))) } else { self.packs.seal(pack) }
    }

    fn dictionary(&self, pack: u32) -> Result<&Dictionary, ChunkError> {
        self.packs.dictionary(pack)
    }

    fn item(&self, place: Place, kind: Kind) -> Result<Bytes<'_>, ChunkError> {
        if place.pack() == self.number { self.read_item(place, kind) } else { self.packs.item(place, kind) }
    }

    fn stored(&self, place: Place, length: usize) -> Result<Cow<'_, [u8]>, ChunkError> {
        if place.pack() != self.number {
            return self.packs.stored(place, length);
        }
        let offset = place.offset();
        if offset < HEADER || offset + length as u64 > self.length() {
            return Err(self.corrupt(place, "an item lies outside of its pack"));
        }
        if offset >= self.written {
            return Ok(Cow::Borrowed(&self.buffer[(offset - self.written) as usize..][..length]));
        }
        let mut bytes = vec![0; length];
        // An item is never written in two pieces.
        self.file.read_exact_at(&mut bytes, offset).map_err(ChunkError::io(&self.path, "read"))?;
        Ok(Cow::Owned(bytes))
    }

    fn corrupt(&self, place: Place, reason: &str) -> ChunkError {
        if place.pack() == self.number {
            ChunkError::corrupt(&self.path, place.offset(), reason)
        } else {
            self.packs.corrupt(place, reason)
        }
    }
}
