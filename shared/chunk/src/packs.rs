//! The packs that somebody reads, and the items in them.

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use maniac_disk::Disk;
use maniac_seal::{DataKey, DataKeys, Purpose, Seal};
use rustc_hash::FxHashMap;

use crate::dictionary::Dictionary;
use crate::error::ChunkError;
use crate::items::{Bytes, Items, Kind};
use crate::known::{Checked, Opened};
use crate::pack::{FOOTER, HEADER, Pack, pack_path};
use crate::place::Place;

/// How often what is damaged is read again, if it may only have gone.
const ATTEMPTS: usize = 8;

/// Packs of one store, each opened when it is first asked for. They stay open, also where their files are removed, as long
/// as somebody has this.
pub struct Packs {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    pub(crate) store: u128,
    pub(crate) page_size: u32,
    /// If the store is encrypted.
    pub(crate) keys: Option<Arc<dyn DataKeys>>,
    checked: Checked,
    opened: Opened,
    packs: FxHashMap<u32, OnceLock<Arc<Pack>>>,
}

impl Packs {
    /// The packs of these numbers in a directory.
    pub fn new(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        store: u128,
        page_size: u32,
        numbers: impl IntoIterator<Item = u32>,
    ) -> Packs {
        let packs = numbers.into_iter().map(|number| (number, OnceLock::new())).collect();
        Packs { disk, dir, store, page_size, keys: None, checked: Checked::default(), opened: Opened::default(), packs }
    }

    /// The packs of an encrypted store.
    pub fn with_keys(self, keys: Option<Arc<dyn DataKeys>>) -> Packs {
        Packs { keys, ..self }
    }

    /// Where there are chunks of a name.
    pub(crate) fn chunks_named(&self, name: u64) -> Result<Vec<Place>, ChunkError> {
        // Most packs have the same key.
        let (mut found, mut last) = (Vec::new(), None);
        for number in self.numbers() {
            let pack = self.pack(number)?;
            let stored = match (pack.key(), last) {
                (Some(key), Some((number, stored))) if key.number() == number => stored,
                (key, _) => stored_name(name, key),
            };
            last = pack.key().map(|key| (key.number(), stored));
            found.extend(pack.chunks_named(stored).map(|offset| Place::new(number, offset)));
        }
        Ok(found)
    }

    /// Packs of other numbers in the same place. Those that are open stay so.
    pub fn with(&self, numbers: impl IntoIterator<Item = u32>) -> Packs {
        let keep = |number| (number, self.packs.get(&number).cloned().unwrap_or_default());
        let packs = numbers.into_iter().map(keep).collect();
        let (disk, dir, keys) = (self.disk.clone(), self.dir.clone(), self.keys.clone());
        Packs {
            disk,
            dir,
            store: self.store,
            page_size: self.page_size,
            keys,
            checked: Checked::default(),
            opened: Opened::default(),
            packs,
        }
    }

    /// These packs and others. Those that are open stay so. Of one that was sealed anew in between, the older file counts: the
    /// newer one lacks what only removed checkpoints need, and somebody may still read one of those.
    pub fn and(&self, others: &Packs) -> Packs {
        let key = |pack: &OnceLock<Arc<Pack>>| pack.get()?.key().map(DataKey::number);
        let mut both = self.with(self.numbers());
        for (number, pack) in &others.packs {
            let known = both.packs.entry(*number).or_default();
            if known.get().is_none() || key(pack).is_some() && key(pack) < key(known) {
                *known = pack.clone();
            }
        }
        both
    }

    /// Whether those that are open here and there under one number are the same files.
    pub fn agree_with(&self, others: &Packs) -> bool {
        let both = |(number, pack): (&u32, &OnceLock<Arc<Pack>>)| {
            Some(pack.get()?.is_same_file(others.packs.get(number)?.get()?))
        };
        std::ptr::eq(self, others) || self.packs.iter().filter_map(both).all(|is_same| is_same)
    }

    pub fn directory(&self) -> &Path {
        &self.dir
    }

    pub fn numbers(&self) -> impl Iterator<Item = u32> + '_ {
        self.packs.keys().copied()
    }

    pub(crate) fn has(&self, number: u32) -> bool {
        self.packs.contains_key(&number)
    }

    pub fn sorted_numbers(&self) -> Vec<u32> {
        let mut numbers: Vec<u32> = self.numbers().collect();
        numbers.sort_unstable();
        numbers
    }

    /// Takes what has been read of them out of the process's resident memory.
    pub fn release(&self) {
        self.packs.values().filter_map(OnceLock::get).for_each(|pack| pack.release());
    }

    /// Reads again what has gone while it was read: it comes back.
    pub(crate) fn lasting<T>(&self, mut read: impl FnMut() -> Result<T, ChunkError>) -> Result<T, ChunkError> {
        for _ in 0..ATTEMPTS {
            match read() {
                Err(ChunkError::Corrupt { .. })
                    if self.packs.values().filter_map(OnceLock::get).any(|pack| !pack.keeps()) =>
                {
                    self.release();
                }
                done => return done,
            }
        }
        read()
    }

    pub fn pack(&self, number: u32) -> Result<&Pack, ChunkError> {
        let Some(cell) = self.packs.get(&number) else {
            let path = pack_path(&self.dir, number);
            return Err(ChunkError::corrupt(&path, 0, "the pack is referred to, and is not one of the store's"));
        };
        match cell.get() {
            Some(pack) => Ok(pack),
            None => {
                let pack =
                    Pack::open(&*self.disk, &self.dir, number, self.store, self.page_size, self.keys.as_deref())?;
                Ok(cell.get_or_init(|| Arc::new(pack)))
            }
        }
    }

    /// The newest dictionary, and the number of its pack.
    pub fn newest_dictionary(&self) -> Result<Option<(u32, &Dictionary)>, ChunkError> {
        for number in self.sorted_numbers().into_iter().rev() {
            if self.pack(number)?.header().has_dictionary {
                return Ok(Some((number, self.dictionary(number)?)));
            }
        }
        Ok(None)
    }

    /// Bytes of a pack that items and their names take.
    pub fn content(&self, number: u32) -> Result<u64, ChunkError> {
        Ok(self.length(number)? - HEADER - FOOTER)
    }

    /// Bytes of a pack's file.
    pub fn length(&self, number: u32) -> Result<u64, ChunkError> {
        Ok(self.pack(number)?.length())
    }
}

impl Items for Packs {
    fn page_size(&self) -> usize {
        self.page_size as usize
    }

    fn stored(&self, place: Place, length: usize) -> Result<Cow<'_, [u8]>, ChunkError> {
        let pack = self.pack(place.pack())?;
        let bytes = pack.bytes(place.offset(), length)?;
        Ok(if pack.keeps() { Cow::Borrowed(bytes) } else { Cow::Owned(bytes.to_vec()) })
    }

    fn to_copy(&self, place: Place, length: usize) -> Result<Cow<'_, [u8]>, ChunkError> {
        self.pack(place.pack())?.bytes(place.offset(), length).map(Cow::Borrowed)
    }

    fn seal(&self, pack: u32) -> Result<Option<(&Seal, bool)>, ChunkError> {
        if self.keys.is_none() {
            return Ok(None);
        }
        let pack = self.pack(pack)?;
        Ok(pack.seal().map(|seal| (seal, pack.header().format > 1)))
    }

    fn dictionary(&self, pack: u32) -> Result<&Dictionary, ChunkError> {
        self.pack(pack)?.dictionary()
    }

    fn item(&self, place: Place, kind: Kind) -> Result<Bytes<'_>, ChunkError> {
        if self.keys.is_none() && self.checked.has(place) {
            let pack = self.pack(place.pack())?;
            let length = kind.length(pack.bytes(place.offset(), 8)?).map_err(|reason| self.corrupt(place, reason))?;
            return pack.bytes(place.offset(), length).map(Bytes::Mapped);
        }
        if let Some(opened) = self.opened.get(place) {
            return Ok(Bytes::Opened(opened));
        }
        let bytes = self.lasting(|| self.read_item(place, kind))?;
        match &bytes {
            Bytes::Mapped(_) => self.checked.add(place),
            Bytes::Opened(opened) => self.opened.keep(place, opened),
        }
        Ok(bytes)
    }

    fn corrupt(&self, place: Place, reason: &str) -> ChunkError {
        ChunkError::corrupt(&pack_path(&self.dir, place.pack()), place.offset(), reason)
    }
}

/// What a chunk's name is in a pack: in a sealed one it needs the key.
pub(crate) fn stored_name(name: u64, key: Option<&DataKey>) -> u64 {
    key.map_or(name, |key| key.name(Purpose::ChunkNames, &name.to_le_bytes()))
}
