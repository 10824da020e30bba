//! A pack: a file of chunks, nodes and pages that is written once, and never changed. See docs/format.md.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use maniac_base::checksum;
use maniac_disk::{Disk, Map, Open, Stat};
use maniac_seal::{DataKey, DataKeys, NoKey, Purpose, Seal};

use crate::compression::Compression;
use crate::dictionary::{self, Dictionary};
use crate::error::ChunkError;
use crate::sealed::{self, PREFIX};

/// The format that this build writes, and the highest one that it reads.
pub const FORMAT: u32 = 2;
const MAGIC: [u8; 4] = *b"PACK";
/// Where the items start.
pub const HEADER: u64 = 64;
const FOOTER_MAGIC: [u8; 8] = *b"PACK END";
/// Magic, number of names, their checksum, and the footer's own.
pub const FOOTER: u64 = 32;
/// A chunk's name, and where it is.
pub const NAME: usize = 16;

/// Offsets of the header's fields.
mod at {
    pub const FORMAT: usize = 4;
    pub const STORE: usize = 8;
    pub const NUMBER: usize = 24;
    pub const PAGE_SIZE: usize = 28;
    /// Of a sealed pack.
    pub const SALT: usize = 32;
    /// The mark of a sealed pack's data key; 0 if it is not sealed.
    pub const KEY: usize = 48;
    /// Two bytes; from format 2 on, as what follows.
    pub const COMPRESSION: usize = 49;
    /// 1 if the pack has a dictionary, and nothing else.
    pub const DICTIONARY: usize = 51;
    /// Pages that it stores, four bytes.
    pub const PAGES: usize = 52;
    pub const CHECKSUM: usize = 56;
}

/// A pack's file, in the directory of packs.
pub fn pack_path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{number:08x}.pack"))
}

/// The random part of a sealed pack's key.
pub type Salt = [u8; 16];

/// What a pack's header says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub format: u32,
    pub store: u128,
    pub number: u32,
    pub page_size: u32,
    /// If the pack is sealed.
    pub salt: Option<Salt>,
    /// The mark of its data key, or 0.
    pub key: u8,
    /// How its pages were to be compressed.
    pub compression: Compression,
    /// It has a dictionary, and nothing else.
    pub has_dictionary: bool,
    /// Pages that it stores; 0 in format 1, which does not say it.
    pub pages: u32,
}

impl Header {
    pub fn encode(&self) -> [u8; HEADER as usize] {
        let mut header = [0; HEADER as usize];
        header[..4].copy_from_slice(&MAGIC);
        header[at::FORMAT..][..4].copy_from_slice(&self.format.to_le_bytes());
        header[at::STORE..][..16].copy_from_slice(&self.store.to_be_bytes());
        header[at::NUMBER..][..4].copy_from_slice(&self.number.to_le_bytes());
        header[at::PAGE_SIZE..][..4].copy_from_slice(&self.page_size.to_le_bytes());
        if let Some(salt) = self.salt {
            header[at::SALT..][..16].copy_from_slice(&salt);
        }
        header[at::KEY] = self.key;
        header[at::COMPRESSION..][..Compression::BYTES].copy_from_slice(&self.compression.encode());
        header[at::DICTIONARY] = self.has_dictionary.into();
        header[at::PAGES..][..4].copy_from_slice(&self.pages.to_le_bytes());
        let sum = checksum(&header[..at::CHECKSUM]);
        header[at::CHECKSUM..].copy_from_slice(&sum.to_le_bytes());
        header
    }

    fn decode(path: &Path, bytes: &[u8]) -> Result<Header, ChunkError> {
        let damaged = |reason| ChunkError::corrupt(path, 0, reason);
        let u32_at = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
        if bytes[..4] != MAGIC || checksum(&bytes[..at::CHECKSUM]).to_le_bytes() != bytes[at::CHECKSUM..] {
            return Err(damaged("the header does not match its checksum"));
        }
        if u32_at(at::FORMAT) > FORMAT {
            let found = u32_at(at::FORMAT);
            return Err(ChunkError::NewerFormat { path: path.to_owned(), found, supported: FORMAT });
        }
        let compression = Compression::decode(&bytes[at::COMPRESSION..][..Compression::BYTES]);
        Ok(Header {
            format: u32_at(at::FORMAT),
            store: u128::from_be_bytes(bytes[at::STORE..][..16].try_into().expect("sixteen bytes")),
            number: u32_at(at::NUMBER),
            page_size: u32_at(at::PAGE_SIZE),
            salt: (bytes[at::KEY] != 0).then(|| bytes[at::SALT..][..16].try_into().expect("sixteen bytes")),
            key: bytes[at::KEY],
            compression: compression.ok_or_else(|| damaged("the header tells of no compression that there is"))?,
            has_dictionary: bytes[at::DICTIONARY] == 1,
            pages: u32_at(at::PAGES),
        })
    }
}

/// The key of a pack: one that is put in another's place has another.
pub fn seal(key: &DataKey, number: u32, salt: Salt) -> Seal {
    key.seal(Purpose::Pack, &[&salt[..], &number.to_le_bytes()].concat())
}

/// The salt of a sealed pack's file, and the mark of its data key; nothing if there is none.
pub fn salt_of(disk: &dyn Disk, dir: &Path, number: u32) -> Option<(Salt, u8)> {
    let mut found = [0; HEADER as usize];
    disk.open(&pack_path(dir, number), Open::Read).and_then(|file| file.read_exact_at(&mut found, 0)).ok()?;
    Some((found[at::SALT..][..16].try_into().ok()?, found[at::KEY]))
}

/// The names of a pack's chunks, in ascending order, and the footer.
pub fn footer(mut names: Vec<(u64, u64)>) -> Vec<u8> {
    names.sort_unstable();
    let mut out = Vec::with_capacity(names.len() * NAME + FOOTER as usize);
    for (name, offset) in &names {
        out.extend_from_slice(&name.to_le_bytes());
        out.extend_from_slice(&offset.to_le_bytes());
    }
    let sum = checksum(&out);
    let start = out.len();
    out.extend_from_slice(&FOOTER_MAGIC);
    out.extend_from_slice(&(names.len() as u64).to_le_bytes());
    out.extend_from_slice(&sum.to_le_bytes());
    let sum = checksum(&out[start..]);
    out.extend_from_slice(&sum.to_le_bytes());
    out
}

/// A pack that is complete, mapped.
pub struct Pack {
    path: PathBuf,
    /// Which file it is.
    identity: (u64, u64),
    header: Header,
    map: Box<dyn Map>,
    /// What its items are sealed with, if the store is encrypted.
    seal: Option<Seal>,
    /// The key that this comes from.
    key: Option<DataKey>,
    /// Where the items end and the names start.
    end: u64,
    names: usize,
    /// The one that it has, if it is a dictionary's pack.
    dictionary: OnceLock<Dictionary>,
}

impl Pack {
    /// `keys` are there if the store is encrypted.
    pub fn open(
        disk: &dyn Disk,
        dir: &Path,
        number: u32,
        store: u128,
        page_size: u32,
        keys: Option<&dyn DataKeys>,
    ) -> Result<Pack, ChunkError> {
        let path = pack_path(dir, number);
        let file = disk.open(&path, Open::Read).map_err(ChunkError::io(&path, "open"))?;
        let Stat { length, identity, .. } = file.stat().map_err(ChunkError::io(&path, "look at"))?;
        if length < HEADER + FOOTER {
            return Err(ChunkError::corrupt(&path, length, "the file is too short for a pack"));
        }
        let map = file.map(length as usize).map_err(ChunkError::io(&path, "map"))?;
        let read =
            |offset: u64, length: usize| map.read(offset as usize, length).map_err(ChunkError::io(&path, "read"));
        let header = Header::decode(&path, read(0, HEADER as usize)?)?;
        if (header.store, header.number, header.page_size) != (store, number, page_size) {
            let reason = "the pack belongs to another store, or has been put in another's place";
            return Err(ChunkError::corrupt(&path, 0, reason));
        }
        if header.salt.is_some() != keys.is_some() {
            let (is, store_is) = if keys.is_some() { ("not encrypted", "encrypted") } else { ("encrypted", "not") };
            let reason = format!("the pack is {is}, and its store is {store_is}: it does not belong here");
            return Err(ChunkError::corrupt(&path, at::KEY as u64, reason));
        }
        let footer = read(length - FOOTER, FOOTER as usize)?;
        let u64_at = |at: usize| u64::from_le_bytes(footer[at..at + 8].try_into().expect("eight bytes"));
        let names = u64_at(8);
        let room = length - HEADER - FOOTER;
        if footer[..8] != FOOTER_MAGIC || checksum(&footer[..24]) != u64_at(24) || names > room / NAME as u64 {
            return Err(ChunkError::corrupt(&path, length - FOOTER, "the pack does not end with its footer"));
        }
        let end = length - FOOTER - names * NAME as u64;
        if checksum(read(end, names as usize * NAME)?) != u64_at(16) {
            return Err(ChunkError::corrupt(&path, end, "the names of chunks do not match their checksum"));
        }
        let key = keys.map(|keys| keys.marked(header.key)).transpose().map_err(|no_key| match no_key {
            NoKey::Unknown(_) => ChunkError::corrupt(&path, at::KEY as u64, no_key.to_string()),
            NoKey::Changed(reason) => ChunkError::NoDataKey { path: path.clone(), reason },
        })?;
        let seal = key.as_ref().zip(header.salt).map(|(key, salt)| seal(key, number, salt));
        Ok(Pack { path, identity, header, map, seal, key, end, names: names as usize, dictionary: OnceLock::new() })
    }

    pub fn header(&self) -> &Header {
        &self.header
    }

    pub fn is_same_file(&self, other: &Pack) -> bool {
        self.identity == other.identity
    }

    /// Bytes that the pages which it stores have without compression.
    pub fn plain_bytes(&self) -> u64 {
        match self.header.format {
            1 => self.length(),
            _ => u64::from(self.header.pages) * u64::from(self.header.page_size),
        }
    }

    /// The dictionary that the pack is made for.
    pub fn dictionary(&self) -> Result<&Dictionary, ChunkError> {
        if let Some(dictionary) = self.dictionary.get() {
            return Ok(dictionary);
        }
        let damaged = |reason: &str| ChunkError::corrupt(&self.path, HEADER, reason);
        let item = match &self.seal {
            None => {
                let length = Dictionary::length(self.bytes(HEADER, dictionary::HEADER)?).map_err(damaged)?;
                self.bytes(HEADER, length)?.to_vec()
            }
            Some(seal) => {
                let stored = self.bytes(
                    HEADER,
                    sealed::length(self.bytes(HEADER, PREFIX)?)
                        .ok_or_else(|| damaged("there is no dictionary here"))?,
                )?;
                sealed::open(seal, HEADER, stored, true).map_err(|broken| damaged(&broken.to_string()))?
            }
        };
        let dictionary = Dictionary::open(item).map_err(damaged)?;
        Ok(self.dictionary.get_or_init(|| dictionary))
    }

    pub fn seal(&self) -> Option<&Seal> {
        self.seal.as_ref()
    }

    /// What its items are sealed with, if the store is encrypted.
    pub fn key(&self) -> Option<&DataKey> {
        self.key.as_ref()
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Bytes of the file.
    pub fn length(&self) -> u64 {
        self.map.length() as u64
    }

    /// Takes what has been read of the file out of the process's resident memory.
    pub fn release(&self) {
        self.map.release();
    }

    /// Whether what was read of it stays; see `Map::keeps`.
    pub fn keeps(&self) -> bool {
        self.map.keeps()
    }

    /// Bytes of the file, for a copy of it.
    pub fn raw(&self, offset: u64, length: usize) -> Result<&[u8], ChunkError> {
        self.map.read(offset as usize, length).map_err(ChunkError::io(&self.path, "read"))
    }

    /// Bytes of an item, as they are stored.
    pub fn bytes(&self, offset: u64, length: usize) -> Result<&[u8], ChunkError> {
        if offset < HEADER || offset.checked_add(length as u64).is_none_or(|end| end > self.end) {
            return Err(ChunkError::corrupt(&self.path, offset, "an item lies outside of its pack"));
        }
        self.raw(offset, length)
    }

    /// A chunk by its number in the order of names, which were read when the pack was opened: its name, and its offset.
    fn named(&self, n: usize) -> (u64, u64) {
        let item = self.map.slice(self.end as usize + n * NAME, NAME);
        let u64_at = |at: usize| u64::from_le_bytes(item[at..at + 8].try_into().expect("eight bytes"));
        (u64_at(0), u64_at(8))
    }

    /// All chunks by their names, in ascending order, and their offsets.
    pub fn names(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        (0..self.names).map(|n| self.named(n))
    }

    /// The offsets of all chunks of a name.
    pub fn chunks_named(&self, name: u64) -> impl Iterator<Item = u64> + '_ {
        let (mut low, mut high) = (0, self.names);
        while low < high {
            let middle = (low + high) / 2;
            if self.named(middle).0 < name { low = middle + 1 } else { high = middle }
        }
        (low..self.names).map(|n| self.named(n)).take_while(move |(found, _)| *found == name).map(|(_, offset)| offset)
    }
}
