//! Writes pages to new [packs](crate::Pack) as they arrive, before they belong to a tree.
//!
//! A transaction that is too large for memory uses this.

use std::collections::BTreeMap;
use std::ops::Range;

use maniac_base::{PageNo, checksum};

use crate::CHUNK;
use crate::address::PackAddress;
use crate::chunk::{Slot, Slots};
use crate::codec::{Encoder, Form, encode_all};
use crate::compression::{Compression, Method};
use crate::dictionary::Dictionary;
use crate::error::ChunkError;
use crate::items::Items;
use crate::packs::Packs;
use crate::tree::Root;
use crate::writer::Writer;

/// A pack grows to this fraction of all earlier ones, so that their number stays small.
const GROWTH_DIVISOR: u64 = 8;
/// Pages are compressed in batches of this fraction of the smallest pack.
const BATCH_DIVISOR: u64 = 32;
/// One thread reads the pages, so more threads than this would mostly wait.
const MAX_THREADS: usize = 4;

/// The written pages of one chunk.
struct WrittenChunk {
    /// A bit for each page, from the lowest on.
    pages: u64,
    /// The chunk's record from the time when it was last complete, or null.
    record: PackAddress,
    /// The pages that have been written since, by their index in the chunk.
    slots: Vec<(u8, Slot)>,
}

/// A set of pages in packs of its own. Memory holds only the locations of incomplete chunks.
pub struct BulkPages {
    /// The finished packs, all of which are open.
    packs: Packs,
    /// `None` after [`BulkPages::finish`], or after a pack was lost.
    writer: Option<Writer>,
    is_finished: bool,
    /// The first number is that of the current pack.
    numbers: Range<u32>,
    compression: Compression,
    min_pack_bytes: u64,
    finished_bytes: u64,
    chunks: BTreeMap<u32, WrittenChunk>,
    /// The pages that await compression. They are not in `chunks`.
    batch: BTreeMap<PageNo, Vec<u8>>,
    encoders: Vec<Encoder>,
}

/// Returns the chunk of a page, and its index in that chunk.
fn position(no: PageNo) -> (u32, u8) {
    ((no.0 - 1) / CHUNK, ((no.0 - 1) % CHUNK) as u8)
}

impl WrittenChunk {
    fn contains(&self, index: u32) -> bool {
        (self.pages >> index) & 1 == 1
    }

    /// Returns the slot of a page, from memory or else from the record. Returns `None` if the page
    /// is not in the set.
    fn slot(&self, items: &impl Items, index: u8) -> Result<Option<Slot>, ChunkError> {
        if !self.contains(index.into()) {
            return Ok(None);
        }
        match self.slots.iter().find(|(at, _)| *at == index) {
            Some((_, slot)) => Ok(Some(*slot)),
            None => items.slot(self.record, index.into()),
        }
    }

    /// Returns `slots` with those of the written pages replaced.
    fn write_over(&self, items: &impl Items, mut slots: Slots) -> Result<Slots, ChunkError> {
        for (slot, index) in slots.iter_mut().zip(0..) {
            *slot = self.slot(items, index)?.or(*slot);
        }
        Ok(slots)
    }

    fn read(&self, items: &impl Items, index: u8) -> Result<Option<Vec<u8>>, ChunkError> {
        let Some(slot) = self.slot(items, index)? else {
            return Ok(None);
        };
        Ok(Some(items.slot_page(&slot)?.into_owned()))
    }

    /// Keeps only the pages whose bits are set in `mask`.
    fn retain(&mut self, mask: u64) {
        self.pages &= mask;
        self.slots.retain(|(index, _)| (mask >> index) & 1 == 1);
    }
}

impl BulkPages {
    /// Starts in the directory of `packs`, an empty set. No other writer may use `numbers`, of
    /// which there must be at least two. Each pack but the last gets at least `min_pack_bytes`.
    ///
    /// # Errors
    /// `Io` if a file cannot be written.
    pub fn begin(
        packs: Packs,
        numbers: Range<u32>,
        compression: Compression,
        dictionary: Option<&Dictionary>,
        min_pack_bytes: u64,
    ) -> Result<BulkPages, ChunkError> {
        let threads =
            std::thread::available_parallelism().map_or(1, |cores| cores.get().min(MAX_THREADS));
        let mut pages = BulkPages {
            packs,
            writer: None,
            is_finished: false,
            numbers,
            compression,
            min_pack_bytes,
            finished_bytes: 0,
            chunks: BTreeMap::new(),
            batch: BTreeMap::new(),
            encoders: (0..threads)
                .map(|_| Encoder::new(compression, dictionary))
                .collect(),
        };

        // A dictionary has the first pack to itself.
        let mut dictionary_pack = None;
        if let Some(dictionary) = dictionary {
            dictionary_pack = Some(pages.numbers.start);
            Writer::write_dictionary(&pages.packs, pages.numbers.start, dictionary)?;
            pages.open_finished()?;
        }
        pages.begin_pack(dictionary_pack)?;
        Ok(pages)
    }

    /// Starts the next pack.
    fn begin_pack(&mut self, dictionary_pack: Option<u32>) -> Result<(), ChunkError> {
        self.writer = Some(Writer::begin(
            &self.packs,
            self.numbers.start,
            self.compression,
            dictionary_pack,
        )?);
        Ok(())
    }

    fn finish_pack(&mut self) -> Result<(), ChunkError> {
        self.writer.take().ok_or_else(|| self.lost())?.finish()?;
        self.open_finished()
    }

    /// Adds the pack that was just finished to the set, and advances to the next number.
    fn open_finished(&mut self) -> Result<(), ChunkError> {
        self.packs = self
            .packs
            .with(self.packs.numbers().chain([self.numbers.start]));
        self.finished_bytes += self.packs.length(self.numbers.start)?;
        self.numbers.start += 1;
        Ok(())
    }

    /// Returns the error for a set that has no writer, because it is finished or a write has
    /// failed.
    fn lost(&self) -> ChunkError {
        ChunkError::io(self.packs.directory(), "use the pages in")(std::io::Error::other(
            "an earlier write has failed",
        ))
    }

    /// Adds a page that is not in the set.
    ///
    /// # Errors
    /// `Io` if a file cannot be written, or the set is finished. If pages were lost, later calls
    /// fail too.
    pub fn write(&mut self, no: PageNo, page: &[u8]) -> Result<(), ChunkError> {
        // Without compression there is nothing to batch. Without a writer, `append` reports the
        // error.
        if self.compression.method == Method::None || self.writer.is_none() {
            return self.append(no, page, None);
        }
        if (self.batch.len() * page.len()) as u64 >= self.min_pack_bytes / BATCH_DIVISOR {
            self.append_batch()?;
        }
        self.batch.insert(no, page.to_vec());
        Ok(())
    }

    /// Compresses and appends the batch. After an error, the remaining pages are still in it.
    fn append_batch(&mut self) -> Result<(), ChunkError> {
        let pages = Vec::from_iter(self.batch.values().map(Vec::as_slice));
        for compressed in encode_all(&mut self.encoders, &pages) {
            let (no, page) = self.batch.pop_first().expect("a result for each page");
            if let Err(error) = self.append(no, &page, compressed.as_deref()) {
                // The page may already be recorded in its chunk, and must be in only one place.
                self.remove(no);
                self.batch.insert(no, page);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Appends a page to the current pack, in its `compressed` form if it has one.
    fn append(
        &mut self,
        no: PageNo,
        page: &[u8],
        compressed: Option<&[u8]>,
    ) -> Result<(), ChunkError> {
        // Start another pack if this one is full. The last reserved number takes all the rest.
        let max_bytes = self
            .min_pack_bytes
            .max(self.finished_bytes / GROWTH_DIVISOR);
        if let Some(full) = &self.writer
            && full.length() >= max_bytes
            && self.numbers.len() > 1
        {
            let dictionary_pack = full.dictionary_pack;
            self.finish_pack()?;
            self.begin_pack(dictionary_pack)?;
        }

        let Some(writer) = &mut self.writer else {
            // The packs are finished, or an earlier write has failed.
            return Err(self.lost());
        };
        let (form, stored) = match compressed {
            Some(stored) => (writer.encoder.form(), stored),
            None => (Form::Plain, page),
        };
        let slot = writer.append_encoded(form, stored, checksum(page))?;

        let (chunk, index) = position(no);
        let written = self.chunks.entry(chunk).or_insert(WrittenChunk {
            pages: 0,
            record: PackAddress::NULL,
            slots: Vec::new(),
        });
        // `pages` has one bit for each of the chunk's 64 pages.
        written.pages |= 1 << index;
        written.slots.push((index, slot));
        if written.pages == u64::MAX {
            // The chunk is complete, so write its record and free its slots in memory.
            let slots = written.write_over(writer, [None; CHUNK as usize])?;
            // The null address makes it a full chunk instead of a delta against another.
            written.record = writer.append_chunk(&slots, PackAddress::NULL)?;
            written.slots = Vec::new();
        }
        Ok(())
    }

    /// Returns a page, if it is in the set.
    ///
    /// # Errors
    /// `Io` or `Corrupt` if it cannot be read.
    pub fn page(&self, no: PageNo) -> Result<Option<Vec<u8>>, ChunkError> {
        let (chunk, index) = position(no);
        if let Some(page) = self.batch.get(&no) {
            return Ok(Some(page.clone()));
        }
        let Some(written) = self.chunks.get(&chunk) else {
            return Ok(None);
        };
        match &self.writer {
            Some(writer) => written.read(writer, index),
            None if self.is_finished => written.read(&self.packs, index),
            None => Err(self.lost()),
        }
    }

    /// Returns true if the page is in the set.
    pub fn contains(&self, no: PageNo) -> bool {
        let (chunk, index) = position(no);
        self.batch.contains_key(&no)
            || self
                .chunks
                .get(&chunk)
                .is_some_and(|written| written.contains(index.into()))
    }

    /// Returns the numbers of the pages, in any order.
    pub fn numbers(&self) -> impl Iterator<Item = PageNo> {
        let written = self.chunks.iter().flat_map(|(chunk, written)| {
            (0..CHUNK)
                .filter(|index| written.contains(*index))
                .map(move |index| PageNo(chunk * CHUNK + index + 1))
        });
        written.chain(self.batch.keys().copied())
    }

    /// Removes a page. Its bytes stay in the pack until that is compacted.
    pub fn remove(&mut self, no: PageNo) {
        let (chunk, index) = position(no);
        self.batch.remove(&no);
        if let Some(written) = self.chunks.get_mut(&chunk) {
            written.retain(!(1 << index));
        }
    }

    /// Removes the pages after number `pages`.
    pub fn truncate(&mut self, pages: u32) {
        self.batch.retain(|no, _| no.0 <= pages);
        // Drop the chunks that lie wholly after the end, and then the rest of the last one.
        self.chunks.split_off(&pages.div_ceil(CHUNK));
        if let Some(written) = self.chunks.get_mut(&(pages / CHUNK)) {
            written.retain((1 << (pages % CHUNK)) - 1);
        }
    }

    /// Returns the size of the packs in bytes.
    pub fn bytes(&self) -> u64 {
        self.finished_bytes + self.writer.as_ref().map_or(0, Writer::length)
    }

    /// Returns the finished packs, which stay readable if their files are moved.
    pub fn packs(&self) -> &Packs {
        &self.packs
    }

    /// Returns true after [`BulkPages::finish`] has succeeded.
    pub fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Makes all packs durable. The pages can still be read, but none can be added.
    ///
    /// # Errors
    /// `Io` if a file cannot be written. The pages are then lost.
    pub fn finish(&mut self) -> Result<(), ChunkError> {
        self.append_batch()?;
        self.finish_pack()?;
        self.is_finished = true;
        Ok(())
    }

    /// Returns a tree of `pages` pages that equals `root` with this set written over it. `writer`
    /// must have the packs of both. No page is copied.
    ///
    /// # Errors
    /// `Io` or `Corrupt` if a pack cannot be read or written.
    pub fn write_tree(
        &self,
        root: &Root,
        pages: u32,
        writer: &mut Writer,
    ) -> Result<Root, ChunkError> {
        let mut chunks = BTreeMap::new();
        for (&no, written) in self.chunks.iter().filter(|(_, written)| written.pages != 0) {
            // A record that has all 64 pages, with no later change, is the new chunk as it is.
            let address = if written.pages == u64::MAX && written.slots.is_empty() {
                written.record
            } else {
                let old = root.chunk(writer, no)?;
                let slots = written.write_over(writer, writer.slots(old)?)?;
                writer.append_chunk(&slots, old)?
            };
            chunks.insert(no, address);
        }
        writer.replace_chunks(root, pages, chunks)
    }
}
