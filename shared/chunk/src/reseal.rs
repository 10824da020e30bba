//! After a change of key: a pack that is sealed with an older data key is written again with the newest.
//!
//! What is needed of it keeps its place, and the rest is left out. The salt stays, since manifests tell a pack by it; the key
//! that comes from it is another one. So either file serves the checkpoints that are left.

use maniac_disk::File;
use maniac_seal::TAG;
use rustc_hash::FxHashSet;

use crate::chunk::Chunk;
use crate::error::ChunkError;
use crate::pack::{self, HEADER, Header, Pack, pack_path};
use crate::packs::{Packs, stored_name};
use crate::place::Place;
use crate::sealed::{self, PREFIX};
use crate::tree::{Root, Visit};
use crate::writer::UNFINISHED;

/// Bytes that are written at a time.
const BUFFER: usize = 1 << 20;

/// What databases have in a pack.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Needed {
    offset: u64,
    /// Bytes of the sealed item.
    length: u32,
    has_prefix: bool,
    is_chunk: bool,
}

impl Packs {
    /// Seals a pack with the newest data key. `roots` are all databases that need it.
    pub fn reseal(&self, number: u32, roots: &[Root]) -> Result<(), ChunkError> {
        let (old, path) = (self.pack(number)?, pack_path(&self.dir, number));
        let needed = self.needed_of(old, number, roots)?;
        let key = self.keys.as_ref().expect("the store is encrypted").newest();
        let salt = old.header().salt.expect("the pack is sealed");
        let (old_seal, seal) = (old.seal().expect("the pack is sealed"), pack::seal(&key, number, salt));
        let created = self.disk.create_temporary(&self.dir, "pack-", UNFINISHED);
        let (partial, file) = created.map_err(ChunkError::io(&self.dir, "create a file in"))?;
        let written = (|| {
            let failed = || ChunkError::io(&partial, "write");
            let header = Header { key: key.mark(), ..*old.header() }.encode();
            let mut out = Pieces { file: &*file, start: 0, bytes: header.to_vec() };
            let mut names = Vec::new();
            for Needed { offset, length, has_prefix, is_chunk } in needed {
                let opened = sealed::open(old_seal, offset, old.bytes(offset, length as usize)?, has_prefix);
                let item = opened.map_err(|broken| ChunkError::corrupt(&path, offset, broken.to_string()))?;
                if is_chunk {
                    names.push((stored_name(Chunk::new(&item).name(), Some(&key)), offset));
                }
                out.put(offset, &sealed::seal(&seal, offset, &item, has_prefix)).map_err(failed())?;
            }
            let end = (out.start + out.bytes.len() as u64).next_multiple_of(8);
            out.put(end, &pack::footer(names)).and_then(|()| out.flush()).map_err(failed())?;
            file.sync_all().map_err(ChunkError::io(&partial, "fsync"))?;
            self.disk.rename(&partial, &path).map_err(ChunkError::io(&path, "put in place"))
        })();
        if written.is_err() {
            // The error says more than one about what is left.
            let _ = self.disk.remove(&partial);
        }
        written?;
        old.release();
        self.disk.sync_directory(&self.dir).map_err(ChunkError::io(&self.dir, "fsync"))
    }

    /// In the order of offsets.
    fn needed_of(&self, pack: &Pack, number: u32, roots: &[Root]) -> Result<Vec<Needed>, ChunkError> {
        let prefixed = |offset: u64, bytes: u32, is_chunk: bool| {
            let has_prefix = !is_chunk || pack.header().format > 1;
            let length = bytes + TAG as u32 + if has_prefix { PREFIX as u32 } else { 0 };
            Needed { offset, length, has_prefix, is_chunk }
        };
        if pack.header().has_dictionary {
            let bytes = pack.dictionary()?.item().len() as u32;
            return Ok(vec![prefixed(HEADER, bytes, false)]);
        }
        let (mut needed, mut nodes) = (Vec::new(), FxHashSet::default());
        let here = |place: Place| place.pack() == number;
        for root in roots {
            root.walk(self, &mut |visit| match visit {
                Visit::Node { place, bytes } => {
                    let new = nodes.insert(place);
                    needed.extend((new && here(place)).then(|| prefixed(place.offset(), bytes, false)));
                    new
                }
                Visit::Chunk { place, bytes } | Visit::Base { place, bytes } => {
                    needed.extend(here(place).then(|| prefixed(place.offset(), bytes, true)));
                    true
                }
                Visit::Page(slot) => {
                    let (offset, length) = (slot.place.offset(), slot.bytes + TAG as u32);
                    let page = Needed { offset, length, has_prefix: false, is_chunk: false };
                    needed.extend(here(slot.place).then_some(page));
                    true
                }
            })?;
        }
        needed.sort_unstable();
        needed.dedup();
        Ok(needed)
    }
}

/// Pieces of a file in ascending order, written together where they touch.
struct Pieces<'a> {
    file: &'a dyn File,
    start: u64,
    bytes: Vec<u8>,
}

impl Pieces<'_> {
    fn put(&mut self, offset: u64, piece: &[u8]) -> std::io::Result<()> {
        let end = self.start + self.bytes.len() as u64;
        if offset < end + 8 && self.bytes.len() < BUFFER {
            self.bytes.resize((offset - self.start) as usize, 0);
        } else {
            self.flush()?;
            self.start = offset;
        }
        self.bytes.extend_from_slice(piece);
        Ok(())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.file.write_all_at(&self.bytes, self.start)?;
        self.start += self.bytes.len() as u64;
        self.bytes.clear();
        Ok(())
    }
}
