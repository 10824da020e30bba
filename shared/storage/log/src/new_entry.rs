//! Entries that have not been appended yet, and their encoding.

use std::borrow::Cow;

use maniac_base::{BranchId, PageNo, Term, Version};
use maniac_crypto::{Nonce, TAG};

use crate::cipher::{BodyItem, EntryCipher};
use crate::entry::{BodyWriter, EntryKind, Header, Stored, frame_bytes};
use crate::error::LogError;
use crate::new_segment::NewSegment;

/// A callback that returns the image or difference to store for a page.
pub type StoredBytes<'a> = Box<dyn Fn(PageNo) -> Result<Cow<'a, [u8]>, LogError> + 'a>;

/// The contents of a new entry. Its version and time are assigned when it is appended.
pub struct NewEntry<'a> {
    /// The kind of entry.
    pub kind: EntryKind,
    /// The proposer's Raft term, or 0 outside a cluster.
    pub term: Term,
    /// The branch that the entry applies to.
    pub branch: BranchId,
    /// The head of the branch that the transaction was based on.
    pub base: Version,
    /// The page size in bytes.
    pub page_size: u32,
    /// The number of pages in the database after the transaction.
    pub page_count: u32,
    /// Pages in ascending order, and how each is stored.
    pub pages: &'a [(PageNo, Stored)],
    /// Supplies the bytes for each of `pages`.
    pub stored: StoredBytes<'a>,
    /// The changeset of `sqlite_schema`.
    pub schema: &'a [u8],
    /// The changeset of the rows.
    pub changeset: &'a [u8],
    /// See [`Header::derived`].
    pub derived: bool,
    /// See [`Header::fast_forward`].
    pub fast_forward: bool,
    /// Metadata whose meaning depends on `kind`.
    pub note: Cow<'a, [u8]>,
}

/// Writes bytes at an offset.
type WriteAt<'a> = dyn Fn(&[u8], u64) -> Result<(), LogError> + 'a;

/// The fields of a [`Header`] that the log assigns. The default is an unencrypted entry that has no
/// place in a log yet, and belongs to no atomic group.
#[derive(Clone, Copy, Default)]
pub(crate) struct Assigned {
    pub version: Version,
    pub time_ms: i64,
    /// The newest durable version.
    pub durable: Version,
    /// True if another entry of the same atomic group follows.
    pub more: bool,
    pub after_recovery: bool,
    pub encrypted: bool,
}

impl<'a> NewEntry<'a> {
    /// Returns an entry of the main branch that has only a note.
    pub fn of_note(kind: EntryKind, note: Cow<'a, [u8]>) -> NewEntry<'a> {
        NewEntry {
            kind,
            term: Term(0),
            branch: BranchId::MAIN,
            base: Version(0),
            page_size: 0,
            page_count: 0,
            pages: &[],
            stored: Box::new(|n| unreachable!("page {n} of an entry without pages")),
            schema: &[],
            changeset: &[],
            derived: false,
            fast_forward: false,
            note,
        }
    }

    /// Returns an entry with the fields of `header`, but without its pages and changesets.
    pub(crate) fn of_header(kind: EntryKind, header: &Header, note: Cow<'a, [u8]>) -> NewEntry<'a> {
        let Header {
            term,
            branch,
            base,
            page_size,
            page_count,
            derived,
            fast_forward,
            ..
        } = *header;
        NewEntry {
            term,
            branch,
            base,
            page_size,
            page_count,
            derived,
            fast_forward,
            ..NewEntry::of_note(kind, note)
        }
    }

    /// Builds the header.
    pub(crate) fn header(&self, assigned: Assigned) -> Header {
        let Assigned {
            version,
            time_ms,
            durable,
            more,
            after_recovery,
            encrypted,
        } = assigned;
        // An empty part is not encrypted, and so has no tag.
        let length = |part: &[u8]| {
            if encrypted && !part.is_empty() {
                part.len() + TAG
            } else {
                part.len()
            }
        };
        Header {
            kind: Some(self.kind),
            encrypted,
            // `with_length` computes this below.
            length: 0,
            version,
            term: self.term,
            base: self.base,
            time_ms,
            branch: self.branch,
            page_size: self.page_size,
            page_count: self.page_count,
            frames: self.pages.len() as u32,
            frame_bytes: self
                .frames(encrypted)
                .map(|(_, stored)| frame_bytes(stored))
                .sum(),
            changeset_len: length(self.changeset) as u64,
            schema_len: length(self.schema) as u32,
            note_len: length(&self.note) as u32,
            derived: self.derived,
            fast_forward: self.fast_forward,
            more,
            after_recovery,
            // A distance that does not fit is stored as 0, which means unknown.
            unsynced: u16::try_from(version.0 - durable.0).unwrap_or(0),
        }
        .with_length()
    }

    /// Returns the frame list.
    pub(crate) fn frames(&self, encrypted: bool) -> impl Iterator<Item = (PageNo, Stored)> + '_ {
        self.pages.iter().map(move |(page, stored)| {
            let stored = if encrypted {
                stored.encrypted()
            } else {
                *stored
            };
            (*page, stored)
        })
    }

    /// Writes `head` and the body from offset `start`, and returns the end offset.
    pub(crate) fn write_body(
        &self,
        header: Header,
        cipher: Option<EntryCipher<'_>>,
        head: Vec<u8>,
        start: u64,
        write: &WriteAt<'_>,
    ) -> Result<u64, LogError> {
        let mut end = start;
        // `offset` is the position within the entry, from which each page's nonce is derived.
        let mut offset = header.frames_start();
        let mut sink = |bytes: &[u8]| -> Result<(), LogError> {
            write(bytes, end)?;
            end += bytes.len() as u64;
            Ok(())
        };
        let mut writer = BodyWriter::new(head, &mut sink);
        for (page, stored) in self.frames(header.encrypted) {
            let bytes = (self.stored)(page)?;
            writer.page(|buffer| match cipher {
                Some(cipher) => cipher.append(buffer, BodyItem::Page(page), offset, &bytes),
                None => buffer.extend_from_slice(&bytes),
            })?;
            offset += frame_bytes(stored);
        }
        writer.finish(&header, [self.schema, self.changeset, &self.note], cipher)?;
        Ok(end)
    }
}

/// A large entry whose body is already synced to a temporary segment of its own. Appending it only
/// writes the head and renames the file. It is boxed, because it is large and rare.
pub struct Prepared {
    pub(crate) segment: NewSegment,
    /// The nonce that the body was encrypted with.
    pub(crate) nonce: Option<Nonce>,
}
