//! Entries in transit: proposed to a cluster, or replicated between nodes.
//!
//! A copy has the layout of an unencrypted entry. The receiving log assigns its version and term.

use std::borrow::Cow;
use std::cell::RefCell;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use maniac_base::{PageNo, Term};

use crate::entry::{Defect, EntryRef, FrameRef, Header, Stored};
use crate::error::LogError;
use crate::new_entry::{Assigned, NewEntry};

/// A commit time that is up to this much before the previous one is raised to it.
pub const CLOCK_TOLERANCE_MS: i64 = 60_000;

/// An unencrypted entry in memory. It is a single pointer, because Raft moves it through many
/// queues.
#[derive(Clone)]
pub struct EntryCopy(Arc<Parsed>);

struct Parsed {
    bytes: Arc<[u8]>,
    header: Header,
    frames: Vec<FrameRef>,
    pages: Vec<(PageNo, Stored)>,
}

impl EntryCopy {
    /// Parses and fully verifies received bytes.
    ///
    /// # Errors
    /// Fails unless they are exactly one valid, unencrypted entry of a known kind.
    pub fn new(bytes: Arc<[u8]>) -> Result<EntryCopy, Defect> {
        let copy = EntryCopy::trusted(bytes)?;
        EntryRef::open(&copy.0.bytes, None)?.check_all()?;
        Ok(copy)
    }

    /// Parses trusted bytes, verifying only the head.
    fn trusted(bytes: Arc<[u8]>) -> Result<EntryCopy, Defect> {
        let entry = EntryRef::open(&bytes, None)?;
        let header = entry.header;
        // `more` marks an entry that commits only together with its successor.
        if header.length != bytes.len() as u64 || header.kind.is_none() || header.more {
            return Err(Defect::Corrupt(
                "the bytes are not exactly one self-contained entry",
            ));
        }
        let frames: Vec<FrameRef> = entry.frames().collect();
        let pages = frames
            .iter()
            .map(|frame| (frame.page, frame.stored))
            .collect();
        Ok(EntryCopy(Arc::new(Parsed {
            header,
            frames,
            pages,
            bytes,
        })))
    }

    /// Copies an entry of a log, decrypting it if necessary. `path` and `offset` are for errors.
    ///
    /// # Errors
    /// `Corrupt` if the entry is invalid or of an unknown kind.
    pub fn of(entry: &EntryRef<'_>, (path, offset): (&Path, u64)) -> Result<EntryCopy, LogError> {
        let corrupt = |defect: Defect| defect.at(path, offset);
        entry.check_body().map_err(corrupt)?;
        // A plain entry of an uncompressed segment already has the layout of a copy.
        if !entry.header.encrypted
            && let Some(bytes) = entry.bytes()
        {
            return EntryCopy::new(bytes.into()).map_err(corrupt);
        }

        // The entry is encrypted or compressed, so encode it again from its plaintext.
        let frames: Vec<FrameRef> = entry.frames().collect();
        let pages: Vec<(PageNo, Stored)> = frames
            .iter()
            .map(|frame| (frame.page, frame.stored.decrypted()))
            .collect();
        let stored = |page: PageNo| {
            let n = pages.partition_point(|(no, _)| *no < page);
            entry.frame(&frames[n]).map_err(corrupt)
        };
        let schema = entry.schema().map_err(corrupt)?;
        let changeset = entry.changeset().map_err(corrupt)?;
        let kind = entry
            .header
            .kind
            .ok_or_else(|| corrupt(Defect::Corrupt("its kind is unknown")))?;
        let fields = NewEntry::of_header(kind, &entry.header, entry.note().map_err(corrupt)?);
        let new_entry = NewEntry {
            pages: &pages,
            stored: Box::new(stored),
            schema: &schema,
            changeset: &changeset,
            ..fields
        };
        new_entry.copy(entry.header.time_ms)
    }

    /// Returns a copy with another term.
    ///
    /// # Errors
    /// Does not fail in practice, because the pages are in memory.
    pub fn in_term(&self, term: Term) -> Result<EntryCopy, LogError> {
        NewEntry {
            term,
            ..self.new_entry()
        }
        .copy(self.0.header.time_ms)
    }

    /// Returns a copy with another commit time.
    ///
    /// # Errors
    /// Does not fail in practice, because the pages are in memory.
    pub fn at_time(&self, time_ms: i64) -> Result<EntryCopy, LogError> {
        self.new_entry().copy(time_ms)
    }

    /// Returns its time in a log whose last entry has `last_ms`. Raft's own entries have no time.
    pub fn time_after(&self, last_ms: i64) -> i64 {
        let time_ms = self.0.header.time_ms;
        // A time far before the last one corrects a clock that was ahead, so it is kept. The time 0
        // of Raft's own entries, and any slightly early one, are raised to the last.
        if (1..last_ms.saturating_sub(CLOCK_TOLERANCE_MS)).contains(&time_ms) {
            time_ms
        } else {
            time_ms.max(last_ms)
        }
    }

    /// Returns the encoding that nodes exchange.
    pub fn bytes(&self) -> &Arc<[u8]> {
        &self.0.bytes
    }

    /// Returns the decoded header.
    pub fn header(&self) -> &Header {
        &self.0.header
    }

    /// Returns the entry's note, whose meaning depends on its kind.
    pub fn note(&self) -> &[u8] {
        let [_, _, note] = self.parts();
        note
    }

    /// Returns the schema changeset, the row changeset and the note.
    fn parts(&self) -> [&[u8]; 3] {
        self.0.header.stored_parts(&self.0.bytes)
    }

    /// Returns this entry in the form in which a log appends it.
    pub(crate) fn new_entry(&self) -> NewEntry<'_> {
        let [schema, changeset, note] = self.parts();
        let header = &self.0.header;
        let stored = |page: PageNo| {
            let frame = &self.0.frames[self.0.pages.partition_point(|(no, _)| *no < page)];
            Ok(Cow::Borrowed(
                &self.0.bytes[frame.offset as usize..][..frame.stored.bytes() as usize],
            ))
        };
        let fields = NewEntry::of_header(
            header.kind.expect("the kind of a copy is known"),
            header,
            Cow::Borrowed(note),
        );
        NewEntry {
            pages: &self.0.pages,
            stored: Box::new(stored),
            schema,
            changeset,
            ..fields
        }
    }
}

impl fmt::Debug for EntryCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Header {
            kind,
            branch,
            base,
            length,
            ..
        } = &self.0.header;
        write!(f, "{kind:?} on branch {branch} at {base}, {length} bytes")
    }
}

impl fmt::Display for EntryCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl PartialEq for EntryCopy {
    fn eq(&self, other: &EntryCopy) -> bool {
        self.0.bytes == other.0.bytes
    }
}

impl NewEntry<'_> {
    /// Encodes the entry for proposing it to a cluster. See also [`EntryCopy::time_after`].
    ///
    /// # Errors
    /// Passes on errors of [`NewEntry::stored`].
    pub fn copy(&self, time_ms: i64) -> Result<EntryCopy, LogError> {
        // The receiving log assigns the other fields.
        let header = self.header(Assigned {
            time_ms,
            ..Assigned::default()
        });
        let bytes = RefCell::new(Vec::with_capacity(header.length as usize));
        let write = |written: &[u8], _| {
            bytes.borrow_mut().extend_from_slice(written);
            Ok(())
        };
        // A copy has no cipher, and starts at offset 0 of its buffer.
        let head = header.head(self.frames(false), None);
        self.write_body(header, None, head, 0, &write)?;
        Ok(EntryCopy::trusted(bytes.into_inner().into()).expect("the entry was just encoded"))
    }
}
