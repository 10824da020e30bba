//! Re-encrypts a [pack](crate::Pack) with the newest data key after a key rotation.
//!
//! Live items keep their offsets, and dead items are omitted. The salt is kept, because manifests
//! identify the pack by it. The remaining checkpoints can therefore use either file.

use maniac_crypto::TAG;
use maniac_disk::{File, discard_temporary};
use rustc_hash::FxHashSet;

use crate::address::PackAddress;
use crate::chunk::Chunk;
use crate::encrypted::{self, Framing, PREFIX};
use crate::error::ChunkError;
use crate::pack::{self, HEADER, Header, Pack, pack_path};
use crate::packs::{Packs, stored_name};
use crate::tree::{Root, Visit};
use crate::writer::UNFINISHED;

/// The size of the write buffer in bytes.
const BUFFER: usize = 1 << 20;

/// An item that some root references.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LiveItem {
    offset: u64,
    /// The encrypted length in bytes.
    length: u32,
    framing: Framing,
    is_chunk: bool,
}

impl Packs {
    /// Atomically replaces a pack by one that is encrypted with the newest data key. `roots` must
    /// include every database that references it.
    ///
    /// # Errors
    /// `Corrupt` if an item is invalid; `Io` if a file operation fails. The pack may have been
    /// replaced.
    pub fn reencrypt(&self, number: u32, roots: &[Root]) -> Result<(), ChunkError> {
        let old = self.pack(number)?;
        let path = pack_path(&self.dir, number);
        let needed = self.live_items(old, number, roots)?;
        let key = self.keys.as_ref().expect("the store is encrypted").newest();
        let salt = old.header().salt.expect("the pack is encrypted");
        let old_cipher = old.cipher().expect("the pack is encrypted");
        let cipher = pack::cipher(&key, number, salt);
        let created = self.disk.create_temporary(&self.dir, "pack-", UNFINISHED);
        let (partial, file) = created.map_err(ChunkError::io(&self.dir, "create a file in"))?;

        let replace = || {
            let write_error = || ChunkError::io(&partial, "write");
            // The header names the data key by its short number, which has one byte.
            let header = Header {
                key: key.short_number(),
                ..*old.header()
            };
            let mut out = CoalescingWriter {
                file: &*file,
                start: 0,
                bytes: header.encode().to_vec(),
            };

            // Encrypt each live item again, and index the chunks under the new key.
            let mut names = Vec::new();
            for LiveItem {
                offset,
                length,
                framing,
                is_chunk,
            } in needed
            {
                let stored = old.bytes(offset, length as usize)?;
                let item = encrypted::decrypt(old_cipher, offset, stored, framing)
                    .map_err(|error| ChunkError::corrupt(&path, offset, error.to_string()))?;
                if is_chunk {
                    // The index has a keyed hash of each chunk's name, which changes with the key.
                    names.push((stored_name(Chunk::new(&item).name(), Some(&key)), offset));
                }
                let reencrypted = encrypted::encrypt(&cipher, offset, &item, framing);
                out.put(offset, &reencrypted).map_err(write_error())?;
            }

            // The chunk index and the footer follow the last live item.
            let end = (out.start + out.bytes.len() as u64).next_multiple_of(8);
            out.put(end, &pack::footer(names)).map_err(write_error())?;
            out.flush().map_err(write_error())?;
            file.sync_all().map_err(ChunkError::io(&partial, "fsync"))?;
            self.disk
                .rename(&partial, &path)
                .map_err(ChunkError::io(&path, "rename into place"))
        };
        if let Err(error) = replace() {
            discard_temporary(&*self.disk, &partial);
            return Err(error);
        }

        old.release();
        self.disk
            .sync_directory(&self.dir)
            .map_err(ChunkError::io(&self.dir, "fsync"))
    }

    /// Returns the items of a pack that `roots` reference, ordered by offset.
    fn live_items(
        &self,
        pack: &Pack,
        number: u32,
        roots: &[Root],
    ) -> Result<Vec<LiveItem>, ChunkError> {
        let prefixed = |offset: u64, bytes: u32| {
            let length = bytes + (PREFIX + TAG) as u32;
            LiveItem {
                offset,
                length,
                framing: Framing::Prefixed,
                is_chunk: false,
            }
        };
        // A dictionary is the only item of its pack.
        if pack.header().has_dictionary {
            let bytes = pack.dictionary()?.item().len() as u32;
            return Ok(vec![prefixed(HEADER, bytes)]);
        }
        let mut needed = Vec::new();
        let mut nodes = FxHashSet::default();
        let is_in_pack = |address: PackAddress| address.pack() == number;
        for root in roots {
            // The walk descends where the callback returns true, so a shared node is visited once.
            root.walk(self, &mut |visit| match visit {
                Visit::Node { address, bytes } => {
                    let is_new = nodes.insert(address);
                    if is_new && is_in_pack(address) {
                        needed.push(prefixed(address.offset(), bytes));
                    }
                    is_new
                }
                Visit::Chunk { address, bytes } | Visit::BaseChunk { address, bytes } => {
                    if is_in_pack(address) {
                        needed.push(LiveItem {
                            is_chunk: true,
                            ..prefixed(address.offset(), bytes)
                        });
                    }
                    true
                }
                Visit::Page(slot) => {
                    if is_in_pack(slot.address) {
                        needed.push(LiveItem {
                            offset: slot.address.offset(),
                            length: slot.bytes + TAG as u32,
                            framing: Framing::Bare,
                            is_chunk: false,
                        });
                    }
                    true
                }
            })?;
        }
        // Trees share chunks and pages, so these were listed several times.
        needed.sort_unstable();
        needed.dedup();
        Ok(needed)
    }
}

/// Coalesces adjacent writes, which must arrive in ascending order.
struct CoalescingWriter<'a> {
    file: &'a dyn File,
    start: u64,
    bytes: Vec<u8>,
}

impl CoalescingWriter<'_> {
    fn put(&mut self, offset: u64, block: &[u8]) -> std::io::Result<()> {
        let end = self.start + self.bytes.len() as u64;
        // A gap of less than eight bytes is only padding, which is filled with zeroes.
        if offset < end + 8 && self.bytes.len() < BUFFER {
            self.bytes.resize((offset - self.start) as usize, 0);
        } else {
            self.flush()?;
            self.start = offset;
        }
        self.bytes.extend_from_slice(block);
        Ok(())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.file.write_all_at(&self.bytes, self.start)?;
        self.start += self.bytes.len() as u64;
        self.bytes.clear();
        Ok(())
    }
}
