//! Sets of open [packs](crate::Pack).
//!
//! The bytes of a pack that is not [stable](crate::Pack::is_stable) must be copied before they are
//! verified.

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use maniac_crypto::{Cipher, DataKey, DataKeys, Purpose};
use maniac_disk::Disk;
use rustc_hash::FxHashMap;

use crate::address::PackAddress;
use crate::cache::{ItemCache, VerifiedSet};
use crate::dictionary::Dictionary;
use crate::error::ChunkError;
use crate::items::{Bytes, Items, Kind};
use crate::pack::{FOOTER, HEADER, Pack, pack_path};

/// The number of retries of a read whose apparent corruption may be due to eviction.
const ATTEMPTS: usize = 8;

/// A set of packs of one store. Each is opened on first use, and then stays readable for the
/// lifetime of the set, even if its file is removed.
pub struct Packs {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    pub(crate) store: u128,
    pub(crate) page_size: u32,
    /// `None` if the store is not encrypted.
    pub(crate) keys: Option<Arc<dyn DataKeys>>,
    verified: VerifiedSet,
    cached: ItemCache,
    packs: FxHashMap<u32, OnceLock<Arc<Pack>>>,
}

impl Packs {
    /// Creates the set of the given packs in `dir`, without opening any.
    pub fn new(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        store: u128,
        page_size: u32,
        numbers: impl IntoIterator<Item = u32>,
    ) -> Packs {
        let packs = numbers
            .into_iter()
            .map(|number| (number, OnceLock::new()))
            .collect();
        Packs {
            disk,
            dir,
            store,
            page_size,
            keys: None,
            verified: VerifiedSet::default(),
            cached: ItemCache::default(),
            packs,
        }
    }

    /// Sets the data keys of an encrypted store.
    pub fn with_keys(self, keys: Option<Arc<dyn DataKeys>>) -> Packs {
        Packs { keys, ..self }
    }

    /// Returns the addresses of all chunks with this name.
    pub(crate) fn chunks_named(&self, name: u64) -> Result<Vec<PackAddress>, ChunkError> {
        // Most packs share a key, so reuse the keyed hash of the previous pack.
        let mut addresses = Vec::new();
        let mut last = None;
        for number in self.numbers() {
            let pack = self.pack(number)?;
            let stored = match (pack.key(), last) {
                (Some(key), Some((number, stored))) if key.number() == number => stored,
                (key, _) => stored_name(name, key),
            };
            last = pack.key().map(|key| (key.number(), stored));
            addresses.extend(
                pack.chunks_named(stored)
                    .map(|offset| PackAddress::new(number, offset)),
            );
        }
        Ok(addresses)
    }

    /// Returns another set in the same directory, which shares the packs that are already open.
    pub fn with(&self, numbers: impl IntoIterator<Item = u32>) -> Packs {
        let keep = |number| (number, self.packs.get(&number).cloned().unwrap_or_default());
        let packs = numbers.into_iter().map(keep).collect();
        let empty = Packs::new(
            self.disk.clone(),
            self.dir.clone(),
            self.store,
            self.page_size,
            [],
        );
        Packs {
            packs,
            keys: self.keys.clone(),
            ..empty
        }
    }

    /// Returns the union of two sets. If a pack is open both before and after its re-encryption,
    /// the older file is kept: the newer one omits the items of removed checkpoints, which may
    /// still have readers.
    pub fn and(&self, others: &Packs) -> Packs {
        let key = |pack: &OnceLock<Arc<Pack>>| pack.get()?.key().map(DataKey::number);
        // `None`, for a pack that is closed or not encrypted, is less than any key number.
        let mut both = self.with(self.numbers());
        for (number, pack) in &others.packs {
            let kept = both.packs.entry(*number).or_default();
            // Take the other set's pack if ours is not open, or if that one has an older key.
            if kept.get().is_none() || (key(pack).is_some() && key(pack) < key(kept)) {
                *kept = pack.clone();
            }
        }
        both
    }

    /// Returns true if every pack that is open in both sets is the same file in both.
    pub fn agree_with(&self, others: &Packs) -> bool {
        if std::ptr::eq(self, others) {
            return true;
        }
        for (number, pack) in &self.packs {
            if let Some(pack) = pack.get()
                && let Some(other) = others.packs.get(number).and_then(OnceLock::get)
                && !pack.is_same_file(other)
            {
                return false;
            }
        }
        true
    }

    /// Returns the directory of the packs.
    pub fn directory(&self) -> &Path {
        &self.dir
    }

    /// Returns the pack numbers in arbitrary order.
    pub fn numbers(&self) -> impl Iterator<Item = u32> + '_ {
        self.packs.keys().copied()
    }

    pub(crate) fn has(&self, number: u32) -> bool {
        self.packs.contains_key(&number)
    }

    /// Returns the pack numbers in ascending order.
    pub fn sorted_numbers(&self) -> Vec<u32> {
        let mut numbers: Vec<u32> = self.numbers().collect();
        numbers.sort_unstable();
        numbers
    }

    /// Drops the mapped pages from the process's resident memory.
    pub fn release(&self) {
        for pack in self.packs.values().filter_map(OnceLock::get) {
            pack.release();
        }
    }

    /// Retries `read` if it may have failed because cached blocks were evicted concurrently.
    pub(crate) fn retry_if_evicted<T>(
        &self,
        mut read: impl FnMut() -> Result<T, ChunkError>,
    ) -> Result<T, ChunkError> {
        let may_be_evicted = || {
            let mut open_packs = self.packs.values().filter_map(OnceLock::get);
            open_packs.any(|pack| !pack.is_stable())
        };
        for _ in 0..ATTEMPTS {
            match read() {
                Err(ChunkError::Corrupt { .. }) if may_be_evicted() => {
                    tracing::debug!("retrying a read of a pack that may have been evicted");
                    self.release();
                }
                outcome => return outcome,
            }
        }
        read()
    }

    /// Returns a pack, opening it if necessary.
    ///
    /// # Errors
    /// `Corrupt` if it is invalid or not in the set; `Format`, `NoDataKey` or `Io` if it
    /// cannot be opened.
    pub fn pack(&self, number: u32) -> Result<&Pack, ChunkError> {
        let Some(cell) = self.packs.get(&number) else {
            let path = pack_path(&self.dir, number);
            return Err(ChunkError::corrupt(
                &path,
                0,
                "the pack is referenced, but is not listed in the manifest",
            ));
        };
        if let Some(pack) = cell.get() {
            return Ok(pack);
        }
        let pack = Pack::open(
            &*self.disk,
            &self.dir,
            number,
            self.store,
            self.page_size,
            self.keys.as_deref(),
        )?;
        Ok(cell.get_or_init(|| Arc::new(pack)))
    }

    /// Returns the newest dictionary and the number of its pack.
    ///
    /// # Errors
    /// `Corrupt` if stored data is invalid; `Io` if a file cannot be read.
    pub fn newest_dictionary(&self) -> Result<Option<(u32, &Dictionary)>, ChunkError> {
        for number in self.sorted_numbers().into_iter().rev() {
            if self.pack(number)?.header().has_dictionary {
                return Ok(Some((number, self.dictionary(number)?)));
            }
        }
        Ok(None)
    }

    /// Returns the size of a pack's items and chunk index in bytes.
    ///
    /// # Errors
    /// Fails like [`Packs::pack`].
    pub fn content(&self, number: u32) -> Result<u64, ChunkError> {
        Ok(self.length(number)? - HEADER - FOOTER)
    }

    /// Returns the length of a pack's file in bytes.
    ///
    /// # Errors
    /// Fails like [`Packs::pack`].
    pub fn length(&self, number: u32) -> Result<u64, ChunkError> {
        Ok(self.pack(number)?.length())
    }
}

impl Items for Packs {
    fn page_size(&self) -> usize {
        self.page_size as usize
    }

    fn stored(&self, address: PackAddress, length: usize) -> Result<Cow<'_, [u8]>, ChunkError> {
        let pack = self.pack(address.pack())?;
        let bytes = pack.bytes(address.offset(), length)?;
        Ok(if pack.is_stable() {
            Cow::Borrowed(bytes)
        } else {
            Cow::Owned(bytes.to_vec())
        })
    }

    fn to_copy(&self, address: PackAddress, length: usize) -> Result<Cow<'_, [u8]>, ChunkError> {
        self.pack(address.pack())?
            .bytes(address.offset(), length)
            .map(Cow::Borrowed)
    }

    fn cipher(&self, pack: u32) -> Result<Option<&Cipher>, ChunkError> {
        if self.keys.is_none() {
            return Ok(None);
        }
        Ok(self.pack(pack)?.cipher())
    }

    fn dictionary(&self, pack: u32) -> Result<&Dictionary, ChunkError> {
        self.pack(pack)?.dictionary()
    }

    fn item(&self, address: PackAddress, kind: Kind) -> Result<Bytes<'_>, ChunkError> {
        // An item of a plain, stable pack is verified once, and then read from the mapping.
        if self.keys.is_none() && self.verified.has(address) {
            let pack = self.pack(address.pack())?;
            let length = kind
                .length(pack.bytes(address.offset(), 8)?)
                .map_err(|reason| self.corrupt(address, reason))?;
            return pack.bytes(address.offset(), length).map(Bytes::Mapped);
        }
        if let Some(cached) = self.cached.get(address) {
            return Ok(Bytes::Copied(cached));
        }
        let bytes = self.retry_if_evicted(|| self.read_item(address, kind))?;
        match &bytes {
            Bytes::Mapped(_) => self.verified.add(address),
            Bytes::Copied(cached) => self.cached.keep(address, cached),
        }
        Ok(bytes)
    }

    fn corrupt(&self, address: PackAddress, reason: &str) -> ChunkError {
        ChunkError::corrupt(
            &pack_path(&self.dir, address.pack()),
            address.offset(),
            reason,
        )
    }
}

/// Returns a name as the chunk index stores it: as a keyed hash if the pack is encrypted.
pub(crate) fn stored_name(name: u64, key: Option<&DataKey>) -> u64 {
    match key {
        Some(key) => key.name(Purpose::ChunkNames, &name.to_le_bytes()),
        None => name,
    }
}
