//! The fixed part of an entry.

use maniac_base::{BranchId, LittleEndian, PageNo, Term, Version, with_checksum};
use maniac_crypto::{NONCE, Nonce, TAG};

use super::frame::{ITEM, Stored};
use super::kind::EntryKind;
use super::layout::{CHECKSUM, Defect, MAGIC, Part, pad8};
use crate::cipher::{ENCRYPTION_HEADER_BYTES, EntryContext};

/// The size of an unencrypted header in bytes.
pub(crate) const HEADER: usize = 96;
/// Flag: the changesets are omitted, and must be derived from the pages.
const DERIVED: u8 = 1;
/// Flag: the next entry belongs to the same atomic group.
const MORE: u8 = 2;
/// Flag: the forms of pages and parts are recorded. It is set in every entry.
const FORMS: u8 = 4;
/// Flag: pages and parts are encrypted, and the header also has a nonce and a tag.
const ENCRYPTED: u8 = 8;
/// Flag: the pages that the entry lacks are those of the version that it merges.
const FAST_FORWARD: u8 = 16;
/// Flag: the entry is the first one after the log was recovered.
const AFTER_RECOVERY: u8 = 32;
/// The form of an encrypted part.
const ENCRYPTED_PART: u8 = 1;
/// Up to this size, the buffer for the whole entry is allocated at once.
const SMALL: u64 = 64 << 10;
/// The largest accepted value of a 64-bit length. Sums of such lengths cannot overflow.
const MAX_LENGTH: u64 = 1 << 48;

/// Offsets of the header's fields.
mod at {
    pub(crate) const MAGIC: usize = 0;
    pub(crate) const KIND: usize = 4;
    pub(crate) const FLAGS: usize = 5;
    pub(crate) const UNSYNCED: usize = 6;
    pub(crate) const LENGTH: usize = 8;
    pub(crate) const VERSION: usize = 16;
    pub(crate) const TERM: usize = 24;
    pub(crate) const BASE: usize = 32;
    pub(crate) const TIME_MS: usize = 40;
    pub(crate) const BRANCH: usize = 48;
    pub(crate) const PAGE_SIZE: usize = 52;
    pub(crate) const PAGE_COUNT: usize = 56;
    pub(crate) const FRAMES: usize = 60;
    pub(crate) const CHANGESET: usize = 64;
    pub(crate) const SCHEMA: usize = 72;
    pub(crate) const NOTE: usize = 76;
    pub(crate) const FRAME_BYTES: usize = 80;
    pub(crate) const PART_FORMS: usize = 88;
    /// The nonce and the tag exist only in encrypted entries.
    pub(crate) const NONCE: usize = 96;
    pub(crate) const TAG: usize = 112;
}

/// The fixed part of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// `None` for an unknown kind that may be skipped.
    pub kind: Option<EntryKind>,
    /// True if the pages and parts are encrypted.
    pub encrypted: bool,
    /// The length of the whole entry in bytes; a multiple of 8.
    pub length: u64,
    /// The entry's index in the log.
    pub version: Version,
    /// The Raft term, or 0 outside a cluster.
    pub term: Term,
    /// The branch's head that the transaction was built on.
    pub base: Version,
    /// The commit time, in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// The branch that the entry applies to.
    pub branch: BranchId,
    /// The page size in bytes.
    pub page_size: u32,
    /// The number of pages in the database after the transaction.
    pub page_count: u32,
    /// The number of pages in this entry.
    pub frames: u32,
    /// The total size of the frames in bytes, including checksums.
    pub frame_bytes: u64,
    /// The stored length of the row changeset in bytes.
    pub changeset_len: u64,
    /// The stored length of the schema changeset in bytes.
    pub schema_len: u32,
    /// The stored length of the note in bytes.
    pub note_len: u32,
    /// True if the changesets are omitted, to avoid storing a large transaction twice. Readers
    /// derive them from the snapshots before and after. The row changeset may hold row references.
    pub derived: bool,
    /// True if the transaction's pages apply to the version that it merges, and not to its base.
    pub fast_forward: bool,
    /// True if the next entry belongs to the same *atomic group*: a run of entries that commit
    /// together, one for each branch.
    pub more: bool,
    /// True for the first entry after a copy, a restore or a reboot of a standalone store. Its
    /// version may have belonged to another commit before.
    pub after_recovery: bool,
    /// The number of versions, including this one, that were not yet durable when the entry was
    /// written; 0 if unknown. A log that lacks any earlier version is corrupt, not torn.
    pub unsynced: u16,
}

impl Header {
    /// Computes `length` from the other fields.
    pub(crate) fn with_length(mut self) -> Header {
        self.length = self.body_end() + CHECKSUM as u64;
        self
    }

    /// Returns true if the entry has derived changesets and no note.
    pub fn has_only_pages(&self) -> bool {
        self.derived
            && u64::from(self.schema_len) + self.changeset_len + u64::from(self.note_len) == 0
    }

    /// Returns true for a [resync](crate::TransactionNote::is_resync), without reading its note,
    /// which may be encrypted. No other note has one byte, or nine in a bulk transaction.
    pub fn is_resync(&self) -> bool {
        let tag_bytes = if self.encrypted { TAG as u32 } else { 0 };
        let is_bulk = self.fast_forward && self.frames == 0;
        let resync_bytes = if is_bulk { 9 } else { 1 };
        self.kind == Some(EntryKind::Transaction) && self.note_len == resync_bytes + tag_bytes
    }

    /// Returns the newest version that was certainly durable before this entry was written.
    pub(crate) fn durable_before(&self) -> Version {
        match self.unsynced {
            0 => Version(0),
            unsynced => Version(self.version.0.saturating_sub(unsynced.into())),
        }
    }

    /// Returns the offset of the head checksum, which follows the frame list.
    pub(super) fn head_end(&self) -> u64 {
        (self.size() + ITEM * self.frames as usize) as u64
    }

    /// Returns the size of the header and the frame list in bytes.
    pub(crate) fn head_bytes(&self) -> usize {
        self.head_end() as usize
    }

    /// Returns the lengths of the three parts after decryption.
    pub(crate) fn plain_part_lengths(&self) -> [u64; 3] {
        let tag = if self.encrypted { TAG as u64 } else { 0 };
        [Part::Schema, Part::Changeset, Part::Note]
            .map(|part| self.part(part).1.saturating_sub(tag))
    }

    /// Returns the size of the header in bytes.
    pub(super) fn size(&self) -> usize {
        if self.encrypted {
            HEADER + ENCRYPTION_HEADER_BYTES
        } else {
            HEADER
        }
    }

    /// Returns the byte offset of the first frame in the entry.
    pub fn frames_start(&self) -> u64 {
        self.head_end() + CHECKSUM as u64
    }

    /// Returns the offset of the first part, which follows the frames.
    pub(super) fn parts_start(&self) -> u64 {
        self.frames_start() + self.frame_bytes
    }

    /// Returns the offset and length of a part.
    pub(super) fn part(&self, part: Part) -> (u64, u64) {
        let lengths = [
            u64::from(self.schema_len),
            self.changeset_len,
            u64::from(self.note_len),
        ];
        (
            self.parts_start() + lengths[..part as usize].iter().sum::<u64>(),
            lengths[part as usize],
        )
    }

    /// Returns the stored bytes of the schema changeset, the row changeset and the note.
    pub(crate) fn stored_parts<'a>(&self, entry: &'a [u8]) -> [&'a [u8]; 3] {
        [Part::Schema, Part::Changeset, Part::Note].map(|part| {
            let (start, length) = self.part(part);
            &entry[start as usize..][..length as usize]
        })
    }

    pub(super) fn parts_end(&self) -> u64 {
        let (start, length) = self.part(Part::Note);
        start + length
    }

    /// Returns the offset of the body checksum.
    pub(super) fn body_end(&self) -> u64 {
        pad8(self.parts_end())
    }

    /// Encodes the head: the header, the frame list and their checksum.
    pub(crate) fn head(
        &self,
        frames: impl Iterator<Item = (PageNo, Stored)>,
        cipher: Option<(EntryContext<'_>, Nonce)>,
    ) -> Vec<u8> {
        // The body is appended to the same buffer, so reserve space for a small one.
        let capacity = if self.length <= SMALL {
            self.length
        } else {
            self.frames_start()
        };
        let mut head = Vec::with_capacity(capacity as usize);
        head.extend_from_slice(&self.encode());
        // An encrypted header is longer. `finish_head` fills in its nonce and tag.
        head.resize(self.size(), 0);
        for (page, stored) in frames {
            head.extend_from_slice(&page.0.to_le_bytes());
            head.extend_from_slice(&stored.item().to_le_bytes());
        }
        self.finish_head(head, cipher)
    }

    /// Appends the checksum to a header and its frame list. An encrypted head first gets its nonce,
    /// and is authenticated for the given key and position.
    pub(super) fn finish_head(
        &self,
        mut head: Vec<u8>,
        cipher: Option<(EntryContext<'_>, Nonce)>,
    ) -> Vec<u8> {
        if let Some((context, nonce)) = cipher {
            head[at::NONCE..][..NONCE].copy_from_slice(&nonce);
            let tag = context.head_tag(nonce, &head[..at::TAG], &head[self.size()..]);
            head[at::TAG..][..TAG].copy_from_slice(&tag);
        }
        with_checksum(head)
    }

    /// Appends the head of the entry in `bytes` to `out`, with zeroes for its authentication tag.
    pub(super) fn append_unsigned_head(&self, bytes: &[u8], out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&bytes[..self.head_bytes()]);
        if self.encrypted {
            out[start + at::TAG..][..TAG].fill(0);
        }
    }

    /// Decodes a header that has been validated before.
    pub(crate) fn of_valid_head(bytes: &[u8]) -> Header {
        Header::decode(bytes).expect("the head has been validated")
    }

    fn encode(&self) -> [u8; HEADER] {
        let mut out = [0; HEADER];
        let mut put = |at: usize, bytes: &[u8]| out[at..at + bytes.len()].copy_from_slice(bytes);
        put(at::MAGIC, &MAGIC.to_le_bytes());
        put(at::KIND, &[self.kind.map_or(0, |kind| kind as u8)]);
        put(at::FLAGS, &[self.flags()]);
        put(at::UNSYNCED, &self.unsynced.to_le_bytes());
        put(at::LENGTH, &self.length.to_le_bytes());
        put(at::VERSION, &self.version.0.to_le_bytes());
        put(at::TERM, &self.term.0.to_le_bytes());
        put(at::BASE, &self.base.0.to_le_bytes());
        put(at::TIME_MS, &self.time_ms.to_le_bytes());
        put(at::BRANCH, &self.branch.0.to_le_bytes());
        put(at::PAGE_SIZE, &self.page_size.to_le_bytes());
        put(at::PAGE_COUNT, &self.page_count.to_le_bytes());
        put(at::FRAMES, &self.frames.to_le_bytes());
        put(at::CHANGESET, &self.changeset_len.to_le_bytes());
        put(at::SCHEMA, &self.schema_len.to_le_bytes());
        put(at::NOTE, &self.note_len.to_le_bytes());
        put(at::FRAME_BYTES, &self.frame_bytes.to_le_bytes());
        put(at::PART_FORMS, &self.part_forms());
        out
    }

    fn flags(&self) -> u8 {
        let mut flags = FORMS;
        for (is_set, flag) in [
            (self.derived, DERIVED),
            (self.more, MORE),
            (self.encrypted, ENCRYPTED),
            (self.fast_forward, FAST_FORWARD),
            (self.after_recovery, AFTER_RECOVERY),
        ] {
            if is_set {
                flags |= flag;
            }
        }
        flags
    }

    /// Returns the forms of the schema changeset, the row changeset and the note.
    fn part_forms(&self) -> [u8; 3] {
        let empty = [
            self.schema_len == 0,
            self.changeset_len == 0,
            self.note_len == 0,
        ];
        empty.map(|empty| {
            if self.encrypted && !empty {
                ENCRYPTED_PART
            } else {
                0
            }
        })
    }

    /// Returns the nonce of the encrypted entry that starts at `bytes`.
    pub(super) fn nonce(bytes: &[u8]) -> Nonce {
        bytes.array_at(at::NONCE)
    }

    /// Verifies the tag of the head in `bytes`, which also proves the entry's position.
    pub(super) fn authenticate(
        &self,
        bytes: &[u8],
        context: EntryContext<'_>,
    ) -> Result<(), Defect> {
        let (header, tag) = bytes.split_at(at::TAG);
        let frames = &bytes[self.size()..self.head_end() as usize];
        context
            .check_head(Header::nonce(bytes), header, frames, &tag[..TAG])
            .map_err(|_| Defect::Corrupt("an entry's head has been altered, or belongs elsewhere"))
    }

    /// Decodes a header and validates its lengths. After verifying the checksum, the caller must
    /// call `check_understood`.
    pub(super) fn decode(bytes: &[u8]) -> Result<Header, Defect> {
        if bytes.u32_at(at::MAGIC) != MAGIC {
            return Err(Defect::Corrupt("an entry does not start with its magic"));
        }
        let flags = bytes[at::FLAGS];
        if flags & FORMS == 0 {
            return Err(Defect::Corrupt("an entry lacks a required flag"));
        }
        let header = Header {
            // An unknown kind is `None` here. `check_understood` refuses it if it must not be
            // skipped.
            kind: EntryKind::from_byte(bytes[at::KIND]).unwrap_or(None),
            encrypted: flags & ENCRYPTED != 0,
            length: bytes.u64_at(at::LENGTH),
            version: Version(bytes.u64_at(at::VERSION)),
            term: Term(bytes.u64_at(at::TERM)),
            base: Version(bytes.u64_at(at::BASE)),
            time_ms: bytes.u64_at(at::TIME_MS) as i64,
            branch: BranchId(bytes.u32_at(at::BRANCH)),
            page_size: bytes.u32_at(at::PAGE_SIZE),
            page_count: bytes.u32_at(at::PAGE_COUNT),
            frames: bytes.u32_at(at::FRAMES),
            changeset_len: bytes.u64_at(at::CHANGESET),
            schema_len: bytes.u32_at(at::SCHEMA),
            note_len: bytes.u32_at(at::NOTE),
            frame_bytes: bytes.u64_at(at::FRAME_BYTES),
            derived: flags & DERIVED != 0,
            fast_forward: flags & FAST_FORWARD != 0,
            more: flags & MORE != 0,
            after_recovery: flags & AFTER_RECOVERY != 0,
            unsynced: u16::from_le_bytes(bytes.array_at(at::UNSYNCED)),
        };

        // Validate the geometry before adding it up: the two long lengths could overflow the sums
        // below.
        let is_page_size_valid =
            header.page_size.is_power_of_two() && (512..=65536).contains(&header.page_size);
        // An entry without pages may have the page size 0.
        if !is_page_size_valid && header.frames > 0 {
            return Err(Defect::Corrupt(
                "an entry's page size is not a power of two from 512 to 65536",
            ));
        }
        if header.changeset_len.max(header.frame_bytes) > MAX_LENGTH
            || header.body_end() + CHECKSUM as u64 != header.length
        {
            return Err(Defect::Corrupt(
                "an entry's length does not match its parts",
            ));
        }
        Ok(header)
    }

    /// Rejects unknown kinds, flags and forms that cannot be skipped. `bytes` is the verified head.
    pub(super) fn check_understood(&self, bytes: &[u8]) -> Result<(), Defect> {
        match EntryKind::from_byte(bytes[at::KIND]) {
            Err(kind) => return Err(Defect::Newer("an entry of kind", kind)),
            // An entry of an unknown kind that may be skipped is not examined further.
            Ok(None) => return Ok(()),
            Ok(Some(_)) => (),
        }
        let known_flags = DERIVED | MORE | FORMS | ENCRYPTED | FAST_FORWARD | AFTER_RECOVERY;
        let unknown_flags = bytes[at::FLAGS] & !known_flags;
        if unknown_flags != 0 {
            return Err(Defect::Newer("an entry with flags", unknown_flags));
        }
        let [schema, changeset, note] = self.part_forms();
        // The bytes after the three forms are reserved.
        let expected = [schema, changeset, note, 0, 0, 0, 0, 0];
        for (&form, expected) in bytes[at::PART_FORMS..HEADER].iter().zip(expected) {
            if form != expected {
                return Err(Defect::Newer("a part of an entry of form", form));
            }
        }
        Ok(())
    }
}
