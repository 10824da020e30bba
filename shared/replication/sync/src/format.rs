//! The objects of an origin. docs/format.md has the same tables.
//!
//! ```text
//! object = header (52) | zstd(pages), or nonce (12) | that, encrypted | tag (16) | checksum (8)
//! page   = number (4) | checksum of the new page (8) | the new page XOR the parent commit's
//! ```
//!
//! A commit with many pages has earlier parts, which are objects of the same form.

use maniac_base::{PageNo, checksum, strip_checksum, with_checksum};
use maniac_crypto::{MasterKey, NONCE, Nonce, Purpose};
use maniac_remote::DecodeError;

const FORMAT: u32 = 1;
pub(crate) const HEADER: usize = 52;
const MAGIC: &[u8; 4] = b"MNSY";
const SNAPSHOT_MAGIC: &[u8; 4] = b"MNSS";
const PAGE_NUMBER: usize = 4;
/// A page's number and its checksum.
const PAGE_PREFIX: usize = 12;
const CHECKSUM: usize = 8;
/// A part ends with the page that reaches this size, before compression.
pub(crate) const PART_BYTES: usize = 8 << 20;
const MIN_PAGE_SIZE: usize = 512;
const MAX_PAGE_SIZE: usize = 1 << 16;
const ZSTD_LEVEL: i32 = 3;
/// The bits of a commit's id that mark it as an upgrade; see [`Position::next`].
const UPGRADE_BITS: u64 = 0xffff;

/// Byte offsets in the header, after the magic. Integers are little-endian.
mod at {
    pub(super) const FORMAT: usize = 4;
    pub(super) const SEQUENCE: usize = 8;
    pub(super) const ID: usize = 16;
    pub(super) const PARENT_ID: usize = 24;
    pub(super) const KEY_ID: usize = 32;
    pub(super) const PAGE_SIZE: usize = 40;
    pub(super) const PAGE_COUNT: usize = 44;
    pub(super) const PART: usize = 48;
}

/// The last object of the snapshot.
pub(crate) const SNAPSHOT: &str = "snapshot";

pub(crate) fn commit_name(sequence: u64) -> String {
    format!("commits/{sequence:016x}")
}

/// Identifies a commit. The origin's first commit has the sequence number 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Position {
    pub sequence: u64,
    /// 32 bits of the pushing store's id, followed by 32 random bits.
    pub id: u64,
}

impl Position {
    /// Returns the position of the next commit, from a random id. The lowest 16 bits of its id are
    /// those of its parent plus one if and only if it is an upgrade.
    pub(crate) fn next(self, id: u64, is_upgrade: bool) -> Position {
        let marked = (id & !UPGRADE_BITS) | (self.id.wrapping_add(1) & UPGRADE_BITS);
        let id = if is_upgrade {
            marked
        } else if id == marked {
            // The random id looks like an upgrade by chance, so flip its lowest bit.
            id ^ 1
        } else {
            id
        };
        Position {
            sequence: self.sequence + 1,
            id,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    /// True if the pages are all those of the database at `position`. There is no parent then.
    pub is_snapshot: bool,
    pub position: Position,
    pub parent_id: u64,
    /// The id of the master key, or 0 without encryption.
    pub key_id: u64,
    pub page_size: u32,
    pub page_count: u32,
    /// The number of the commit's parts before this object.
    pub part: u32,
}

impl Header {
    pub(crate) fn part_name(&self, part: u32) -> String {
        if self.is_snapshot {
            format!("snapshots/{:016x}-{part:08x}", self.position.sequence)
        } else {
            format!("parts/{:016x}-{part:08x}", self.position.id)
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER);
        out.extend(if self.is_snapshot {
            SNAPSHOT_MAGIC
        } else {
            MAGIC
        });
        out.extend(FORMAT.to_le_bytes());
        out.extend(self.position.sequence.to_le_bytes());
        out.extend(self.position.id.to_le_bytes());
        out.extend(self.parent_id.to_le_bytes());
        out.extend(self.key_id.to_le_bytes());
        out.extend(self.page_size.to_le_bytes());
        out.extend(self.page_count.to_le_bytes());
        out.extend(self.part.to_le_bytes());
        out
    }

    /// Decodes the start of an object, without verifying its checksum.
    pub(crate) fn decode(object: &[u8]) -> Result<Header, DecodeError> {
        let bytes = object
            .first_chunk::<HEADER>()
            .filter(|bytes| bytes.starts_with(MAGIC) || bytes.starts_with(SNAPSHOT_MAGIC));
        let bytes = bytes.ok_or(DecodeError::Corrupt("it does not start with a header"))?;
        let u32_at =
            |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
        let u64_at =
            |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));

        let format = u32_at(at::FORMAT);
        if format > FORMAT {
            return Err(DecodeError::OtherFormat(format, FORMAT));
        }
        let page_size = u32_at(at::PAGE_SIZE);
        if !page_size.is_power_of_two()
            || !(MIN_PAGE_SIZE..=MAX_PAGE_SIZE).contains(&(page_size as usize))
        {
            return Err(DecodeError::Corrupt("its page size is invalid"));
        }

        Ok(Header {
            is_snapshot: bytes.starts_with(SNAPSHOT_MAGIC),
            position: Position {
                sequence: u64_at(at::SEQUENCE),
                id: u64_at(at::ID),
            },
            parent_id: u64_at(at::PARENT_ID),
            key_id: u64_at(at::KEY_ID),
            page_size,
            page_count: u32_at(at::PAGE_COUNT),
            part: u32_at(at::PART),
        })
    }

    /// Decodes the header of a whole object, and verifies its checksum.
    pub(crate) fn verify(object: &[u8]) -> Result<Header, DecodeError> {
        Header::decode(
            strip_checksum(object).ok_or(DecodeError::Corrupt("it does not match its checksum"))?,
        )
    }
}

/// The uncompressed pages of one object.
#[derive(Default)]
pub(crate) struct Pages(Vec<u8>);

impl Pages {
    pub(crate) fn byte_count(&self) -> usize {
        self.0.len()
    }

    /// Adds a page as its difference from `old`, which is empty if there is no base.
    pub(crate) fn push(&mut self, no: PageNo, old: &[u8], new: &[u8]) {
        self.0.extend(no.0.to_le_bytes());
        self.0.extend(checksum(new).to_le_bytes());
        let start = self.0.len();
        self.0.extend(new);
        xor(&mut self.0[start..], old);
    }

    pub(crate) fn iter(&self, page_size: u32) -> impl Iterator<Item = PageChange<'_>> {
        self.0
            .chunks_exact(PAGE_PREFIX + page_size as usize)
            .map(PageChange)
    }

    /// Builds an object. With a key, the pages are encrypted and the header is authenticated.
    pub(crate) fn encode(&self, header: &Header, key: Option<(&MasterKey, Nonce)>) -> Vec<u8> {
        let mut body = Vec::with_capacity(zstd_safe::compress_bound(self.0.len()));
        zstd_safe::compress(&mut body, &self.0, ZSTD_LEVEL)
            .expect("the buffer has the maximum size");
        let mut object = header.encode();
        if let Some((key, nonce)) = key {
            let tag = key
                .shared_key()
                .cipher(Purpose::Sync, &nonce)
                .encrypt(nonce, &object, &mut body);
            object.extend(nonce);
            body.extend(tag);
        }
        object.extend(body);
        with_checksum(object)
    }

    /// Decodes an object that [`Header::verify`] has accepted.
    pub(crate) fn decode(object: &[u8], key: Option<&MasterKey>) -> Result<Pages, DecodeError> {
        let (header, body) = object[..object.len() - CHECKSUM].split_at(HEADER);
        let decrypt = |key: &MasterKey| {
            let (nonce, encrypted) = body.split_first_chunk::<NONCE>()?;
            key.shared_key()
                .cipher(Purpose::Sync, nonce)
                .decrypt(*nonce, header, encrypted)
                .ok()
        };
        let decrypted = match key {
            Some(key) => Some(decrypt(key).ok_or(DecodeError::Corrupt("it has been altered"))?),
            None => None,
        };
        // A part ends with the page that reaches `PART_BYTES`, so no valid one is larger.
        let mut pages = Vec::with_capacity(PART_BYTES + PAGE_PREFIX + MAX_PAGE_SIZE);
        zstd_safe::decompress(&mut pages, decrypted.as_deref().unwrap_or(body))
            .map_err(|_| DecodeError::Corrupt("it cannot be decompressed"))?;
        Ok(Pages(pages))
    }
}

/// One page of an object: its number, its checksum, and its difference from the parent's page.
pub(crate) struct PageChange<'p>(&'p [u8]);

impl PageChange<'_> {
    pub(crate) fn page_no(&self) -> PageNo {
        PageNo(u32::from_le_bytes(
            *self.0.first_chunk().expect("a page has a prefix"),
        ))
    }

    /// Returns the new page, or `None` if `old` is not the page that the change was made from.
    pub(crate) fn apply(&self, old: &[u8]) -> Option<Vec<u8>> {
        let mut page = self.0[PAGE_PREFIX..].to_vec();
        xor(&mut page, old);
        let stored_checksum = &self.0[PAGE_NUMBER..PAGE_PREFIX];
        (checksum(&page).to_le_bytes() == stored_checksum).then_some(page)
    }
}

fn xor(page: &mut [u8], other: &[u8]) {
    for (byte, other) in page.iter_mut().zip(other) {
        *byte ^= other;
    }
}
