//! Reads the file of a [`Pack`]. See docs/format.md.
//!
//! The file has a header, the items, the chunk index and a footer. The index lists each chunk by
//! its [name](crate::chunk::name), so that a writer can find an equal chunk.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use maniac_base::{LittleEndian, Unreadable, checksum, verify_file};
use maniac_crypto::{Cipher, DataKey, DataKeys, NoKey, Purpose};
use maniac_disk::{Disk, Map, Open, Stat};

use crate::compression::Compression;
use crate::dictionary::{self, Dictionary};
use crate::encrypted::{self, Framing, PREFIX};
use crate::error::ChunkError;

/// The format that this build reads and writes.
const FORMAT: u32 = 2;
const MAGIC: [u8; 4] = *b"PACK";
/// The size of the header in bytes. The items follow it.
pub(crate) const HEADER: u64 = 64;
const FOOTER_MAGIC: [u8; 8] = *b"PACK END";
/// The size of the footer: magic, index entry count, index checksum, footer checksum.
pub(crate) const FOOTER: u64 = 32;
/// The size of an entry of the chunk index: the chunk's name (a hash) and its offset.
pub(crate) const NAME: usize = 16;

/// Offsets of the header's fields.
mod at {
    pub(crate) const FORMAT: usize = 4;
    pub(crate) const STORE: usize = 8;
    pub(crate) const NUMBER: usize = 24;
    pub(crate) const PAGE_SIZE: usize = 28;
    /// Used only in encrypted packs.
    pub(crate) const SALT: usize = 32;
    /// The `DataKey::short_number` of the pack's key, or 0 if the pack is not encrypted.
    pub(crate) const KEY: usize = 48;
    /// Two bytes.
    pub(crate) const COMPRESSION: usize = 49;
    /// 1 if the pack has a dictionary, and nothing else.
    pub(crate) const DICTIONARY: usize = 51;
    /// The number of stored pages, in four bytes.
    pub(crate) const PAGES: usize = 52;
    pub(crate) const CHECKSUM: usize = 56;
}

/// Offsets of the footer's fields.
mod in_footer {
    pub(super) const INDEX_ENTRIES: usize = 8;
    pub(super) const INDEX_CHECKSUM: usize = 16;
    pub(super) const CHECKSUM: usize = 24;
}

/// Returns the path of a pack in the directory `dir`.
pub fn pack_path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{number:08x}.pack"))
}

/// The random input from which an encrypted pack's key is derived.
pub type Salt = [u8; 16];

/// The decoded header of a pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub store: u128,
    pub number: u32,
    pub page_size: u32,
    /// `None` if the pack is not encrypted.
    pub salt: Option<Salt>,
    /// The `DataKey::short_number` of the pack's key, or 0.
    pub key: u8,
    /// The setting that the pack was written with.
    pub compression: Compression,
    /// True if the pack contains only a dictionary.
    pub has_dictionary: bool,
    /// The number of stored pages.
    pub pages: u32,
}

impl Header {
    pub fn encode(&self) -> [u8; HEADER as usize] {
        let mut header = [0; HEADER as usize];
        header[..4].copy_from_slice(&MAGIC);
        header[at::FORMAT..][..4].copy_from_slice(&FORMAT.to_le_bytes());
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
        let corrupt = |reason| ChunkError::corrupt(path, 0, reason);
        // This checks the magic, the format and the checksum.
        verify_file(bytes, MAGIC, FORMAT..=FORMAT, 0).map_err(|unreadable| match unreadable {
            Unreadable::Format(format) => ChunkError::Format {
                path: path.to_owned(),
                format,
            },
            Unreadable::Corrupt(reason) => ChunkError::corrupt(path, 0, reason),
        })?;
        let compression = Compression::decode(&bytes[at::COMPRESSION..][..Compression::BYTES]);
        Ok(Header {
            store: u128::from_be_bytes(bytes.array_at(at::STORE)),
            number: bytes.u32_at(at::NUMBER),
            page_size: bytes.u32_at(at::PAGE_SIZE),
            salt: (bytes[at::KEY] != 0).then(|| bytes.array_at(at::SALT)),
            key: bytes[at::KEY],
            compression: compression
                .ok_or_else(|| corrupt("the header names an unknown compression method"))?,
            has_dictionary: bytes[at::DICTIONARY] == 1,
            pages: bytes.u32_at(at::PAGES),
        })
    }
}

/// Derives a pack's cipher. It depends on the number, so a renamed pack fails to decrypt.
pub(crate) fn cipher(key: &DataKey, number: u32, salt: Salt) -> Cipher {
    key.cipher(Purpose::Pack, &[&salt[..], &number.to_le_bytes()].concat())
}

/// Returns the salt and the key's short number in a pack's header, unverified, or `None` if it
/// cannot be read.
pub fn salt_of(disk: &dyn Disk, dir: &Path, number: u32) -> Option<(Salt, u8)> {
    let mut header = [0; HEADER as usize];
    let file = disk.open(&pack_path(dir, number), Open::Read).ok()?;
    file.read_exact_at(&mut header, 0).ok()?;
    Some((header.array_at(at::SALT), header[at::KEY]))
}

/// Encodes the sorted chunk index and the footer.
pub(crate) fn footer(mut names: Vec<(u64, u64)>) -> Vec<u8> {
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

/// A finished pack, mapped into memory.
///
/// A pack is a numbered, immutable file that holds pages of checkpoints. Its *items* are the pages,
/// and the chunks and nodes that lead to them. An item is *live* while the tree of a
/// [`Root`](crate::Root) refers to it.
pub struct Pack {
    path: PathBuf,
    /// The file's device and inode.
    identity: (u64, u64),
    header: Header,
    map: Box<dyn Map>,
    /// `None` if the store is not encrypted.
    cipher: Option<Cipher>,
    /// The data key that `cipher` is derived from.
    key: Option<DataKey>,
    /// The offset at which the items end and the chunk index starts.
    end: u64,
    /// The number of entries in the chunk index.
    names: usize,
    /// Loaded on first use, if this is a dictionary pack.
    dictionary: OnceLock<Dictionary>,
}

impl Pack {
    /// Opens a pack and verifies its header, index and footer. An encrypted store passes `keys`.
    pub(crate) fn open(
        disk: &dyn Disk,
        dir: &Path,
        number: u32,
        store: u128,
        page_size: u32,
        keys: Option<&dyn DataKeys>,
    ) -> Result<Pack, ChunkError> {
        let path = pack_path(dir, number);
        let file = disk
            .open(&path, Open::Read)
            .map_err(ChunkError::io(&path, "open"))?;
        let Stat {
            length, identity, ..
        } = file.stat().map_err(ChunkError::io(&path, "stat"))?;
        if length < HEADER + FOOTER {
            return Err(ChunkError::corrupt(
                &path,
                length,
                "the file is too short for a pack",
            ));
        }
        // The mapping is for random access, so the kernel reads nothing ahead.
        let map = file
            .map_for_lookups(length as usize)
            .map_err(ChunkError::io(&path, "map"))?;
        let read = |offset: u64, length: usize| {
            map.read(offset as usize, length)
                .map_err(ChunkError::io(&path, "read"))
        };

        // Check that the header suits this store.
        let header = Header::decode(&path, read(0, HEADER as usize)?)?;
        if header.store != store || header.number != number || header.page_size != page_size {
            let reason = "the pack belongs to another store, or was renamed";
            return Err(ChunkError::corrupt(&path, 0, reason));
        }
        if header.salt.is_some() != keys.is_some() {
            let (is, store_is) = if keys.is_some() {
                ("not encrypted", "encrypted")
            } else {
                ("encrypted", "not")
            };
            let reason =
                format!("the pack is {is}, and its store is {store_is}: it does not belong here");
            return Err(ChunkError::corrupt(&path, at::KEY as u64, reason));
        }

        // Verify the footer, and then the chunk index that precedes it.
        let footer = read(length - FOOTER, FOOTER as usize)?;
        let names = footer.u64_at(in_footer::INDEX_ENTRIES);
        let body_bytes = length - HEADER - FOOTER;
        if footer[..8] != FOOTER_MAGIC
            || checksum(&footer[..in_footer::CHECKSUM]) != footer.u64_at(in_footer::CHECKSUM)
            || names > body_bytes / NAME as u64
        {
            return Err(ChunkError::corrupt(
                &path,
                length - FOOTER,
                "the pack does not end with its footer",
            ));
        }
        let end = length - FOOTER - names * NAME as u64;
        if checksum(read(end, names as usize * NAME)?) != footer.u64_at(in_footer::INDEX_CHECKSUM) {
            return Err(ChunkError::corrupt(
                &path,
                end,
                "the chunk index does not match its checksum",
            ));
        }

        // Find the data key that the header names.
        let key = match keys.map(|keys| keys.by_short_number(header.key)) {
            None => None,
            Some(Ok(key)) => Some(key),
            // The store does not have this key, so the file does not belong to it.
            Some(Err(no_key @ NoKey::Unknown(_))) => {
                return Err(ChunkError::corrupt(
                    &path,
                    at::KEY as u64,
                    no_key.to_string(),
                ));
            }
            // Another process has rotated the key, and this one could not load the new one.
            Some(Err(NoKey::Changed(reason))) => {
                return Err(ChunkError::NoDataKey { path, reason });
            }
        };
        let cipher = key
            .as_ref()
            .zip(header.salt)
            .map(|(key, salt)| cipher(key, number, salt));
        Ok(Pack {
            path,
            identity,
            header,
            map,
            cipher,
            key,
            end,
            names: names as usize,
            dictionary: OnceLock::new(),
        })
    }

    /// Returns the decoded header.
    pub fn header(&self) -> &Header {
        &self.header
    }

    pub(crate) fn is_same_file(&self, other: &Pack) -> bool {
        self.identity == other.identity
    }

    /// Returns the uncompressed size of the pack's pages in bytes.
    pub fn plain_bytes(&self) -> u64 {
        u64::from(self.header.pages) * u64::from(self.header.page_size)
    }

    /// Returns the dictionary that this pack contains.
    pub(crate) fn dictionary(&self) -> Result<&Dictionary, ChunkError> {
        if let Some(dictionary) = self.dictionary.get() {
            return Ok(dictionary);
        }
        let corrupt = |reason: &str| ChunkError::corrupt(&self.path, HEADER, reason);
        // The dictionary is the pack's only item, and follows the header.
        let item = match &self.cipher {
            None => {
                let length =
                    Dictionary::length(self.bytes(HEADER, dictionary::HEADER)?).map_err(corrupt)?;
                self.bytes(HEADER, length)?.to_vec()
            }
            Some(cipher) => {
                let length = encrypted::length(self.bytes(HEADER, PREFIX)?)
                    .ok_or_else(|| corrupt("there is no dictionary here"))?;
                let stored = self.bytes(HEADER, length)?;
                encrypted::decrypt(cipher, HEADER, stored, Framing::Prefixed)
                    .map_err(|error| corrupt(&error.to_string()))?
            }
        };
        let dictionary = Dictionary::open(item).map_err(corrupt)?;
        Ok(self.dictionary.get_or_init(|| dictionary))
    }

    pub(crate) fn cipher(&self) -> Option<&Cipher> {
        self.cipher.as_ref()
    }

    /// Returns the pack's data key, if it is encrypted.
    pub fn key(&self) -> Option<&DataKey> {
        self.key.as_ref()
    }

    /// Returns the length of the file in bytes.
    pub fn length(&self) -> u64 {
        self.map.length() as u64
    }

    /// Drops the mapped pages from the process's resident memory.
    pub fn release(&self) {
        self.map.release();
    }

    /// Returns true if bytes that were read cannot be evicted. They can be if the pack is read from
    /// a bucket, through a cache of limited size. See `Map::is_stable`.
    pub fn is_stable(&self) -> bool {
        self.map.is_stable()
    }

    /// Returns unverified bytes of the file, for copying it.
    ///
    /// # Errors
    /// `Io` if the range is not yet downloaded and cannot be fetched.
    pub fn raw(&self, offset: u64, length: usize) -> Result<&[u8], ChunkError> {
        self.map
            .read(offset as usize, length)
            .map_err(ChunkError::io(&self.path, "read"))
    }

    /// Returns stored bytes, after checking that they lie in the item area.
    pub(crate) fn bytes(&self, offset: u64, length: usize) -> Result<&[u8], ChunkError> {
        let end = offset.checked_add(length as u64);
        if offset < HEADER || end.is_none_or(|end| end > self.end) {
            return Err(ChunkError::corrupt(
                &self.path,
                offset,
                "an item lies outside of its pack",
            ));
        }
        self.raw(offset, length)
    }

    /// Returns entry `n` of the chunk index: a name and an offset. `open` has fetched the index.
    fn named(&self, n: usize) -> (u64, u64) {
        let item = self.map.slice(self.end as usize + n * NAME, NAME);
        (item.u64_at(0), item.u64_at(8))
    }

    /// Returns the name and offset of each chunk, ordered by name.
    pub(crate) fn names(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        (0..self.names).map(|n| self.named(n))
    }

    /// Returns the offsets of all chunks with this name.
    pub(crate) fn chunks_named(&self, name: u64) -> impl Iterator<Item = u64> + '_ {
        // Find the first entry with this name by a binary search.
        let mut low = 0;
        let mut high = self.names;
        while low < high {
            let middle = (low + high) / 2;
            if self.named(middle).0 < name {
                low = middle + 1
            } else {
                high = middle
            }
        }
        (low..self.names)
            .map(|n| self.named(n))
            .take_while(move |(entry_name, _)| *entry_name == name)
            .map(|(_, offset)| offset)
    }
}
