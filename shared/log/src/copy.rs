//! Entries on their way between logs: proposed to a cluster, or sent from one node to another.
//!
//! A copy has the layout of an entry that is not encrypted. The log that it goes to gives it its version and term.

use std::borrow::Cow;
use std::cell::RefCell;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use maniac_base::{PageNo, Term, Version};

use crate::draft::Draft;
use crate::entry::{Defect, EntryRef, FrameRef, Header, Stored};
use crate::error::LogError;

/// A commit time that is up to this much before the previous one is raised to it.
pub const CLOCK_TOLERANCE_MS: i64 = 60_000;

/// One pointer, since Raft moves it through many queues.
#[derive(Clone)]
pub struct EntryCopy(Arc<Parsed>);

struct Parsed {
    bytes: Arc<[u8]>,
    header: Header,
    frames: Vec<FrameRef>,
    pages: Vec<(PageNo, Stored)>,
}

impl EntryCopy {
    /// The copy that bytes from elsewhere are, every one of them checked.
    pub fn new(bytes: Arc<[u8]>) -> Result<EntryCopy, Defect> {
        let copy = EntryCopy::known(bytes)?;
        EntryRef::open(&copy.0.bytes, None)?.check_all()?;
        Ok(copy)
    }

    /// The copy that these bytes are, of which only the head is checked.
    fn known(bytes: Arc<[u8]>) -> Result<EntryCopy, Defect> {
        let entry = EntryRef::open(&bytes, None)?;
        let header = entry.header;
        if header.length != bytes.len() as u64 || header.kind.is_none() || !header.forms || header.more {
            return Err(Defect::Damaged("an entry that can't stand by itself"));
        }
        let frames: Vec<FrameRef> = entry.frames().collect();
        let pages = frames.iter().map(|frame| (frame.page, frame.stored)).collect();
        Ok(EntryCopy(Arc::new(Parsed { header, frames, pages, bytes })))
    }

    /// A copy of an entry of a log, which stands at an offset in a segment's file.
    pub fn of(entry: &EntryRef<'_>, (path, offset): (&Path, u64)) -> Result<EntryCopy, LogError> {
        let damaged = |defect: Defect| defect.at(path, offset);
        entry.check_body().map_err(damaged)?;
        if !entry.header.sealed && entry.header.forms {
            return EntryCopy::known(entry.bytes().into()).map_err(damaged);
        }
        let frames: Vec<FrameRef> = entry.frames().collect();
        let pages: Vec<(PageNo, Stored)> = frames.iter().map(|frame| (frame.page, frame.stored.opened())).collect();
        let stored = |page: PageNo| {
            let n = pages.partition_point(|(no, _)| *no < page);
            entry.frame(&frames[n]).map_err(damaged)
        };
        let (schema, changeset) = (entry.schema().map_err(damaged)?, entry.changeset().map_err(damaged)?);
        let draft = Draft {
            kind: entry.header.kind.ok_or_else(|| damaged(Defect::Damaged("its kind is unknown")))?,
            term: entry.header.term,
            branch: entry.header.branch,
            base: entry.header.base,
            page_size: entry.header.page_size,
            page_count: entry.header.page_count,
            pages: &pages,
            stored: Box::new(stored),
            schema: &schema,
            changeset: &changeset,
            derived: entry.header.derived,
            note: entry.note().map_err(damaged)?,
        };
        draft.copy(entry.header.time_ms)
    }

    /// The same for another term.
    pub fn in_term(&self, term: Term) -> Result<EntryCopy, LogError> {
        Draft { term, ..self.draft() }.copy(self.0.header.time_ms)
    }

    /// The same at another time.
    pub fn at_time(&self, time_ms: i64) -> Result<EntryCopy, LogError> {
        self.draft().copy(time_ms)
    }

    /// Returns its time in a log whose last entry has `last_ms`. Raft's own entries have no time.
    pub fn time_after(&self, last_ms: i64) -> i64 {
        let time_ms = self.0.header.time_ms;
        if (1..last_ms.saturating_sub(CLOCK_TOLERANCE_MS)).contains(&time_ms) { time_ms } else { time_ms.max(last_ms) }
    }

    /// As it goes from node to node.
    pub fn bytes(&self) -> &Arc<[u8]> {
        &self.0.bytes
    }

    pub fn header(&self) -> &Header {
        &self.0.header
    }

    pub fn note(&self) -> &[u8] {
        self.parts()[2]
    }

    fn parts(&self) -> [&[u8]; 3] {
        self.0.header.stored_parts(&self.0.bytes)
    }

    /// What becomes an entry of a log again.
    pub(crate) fn draft(&self) -> Draft<'_> {
        let [schema, changeset, note] = self.parts();
        let header = &self.0.header;
        let stored = |page: PageNo| {
            let frame = &self.0.frames[self.0.pages.partition_point(|(no, _)| *no < page)];
            Ok(Cow::Borrowed(&self.0.bytes[frame.offset as usize..][..frame.stored.bytes() as usize]))
        };
        Draft {
            kind: header.kind.expect("the kind of a copy is known"),
            term: header.term,
            branch: header.branch,
            base: header.base,
            page_size: header.page_size,
            page_count: header.page_count,
            pages: &self.0.pages,
            stored: Box::new(stored),
            schema,
            changeset,
            derived: header.derived,
            note: Cow::Borrowed(note),
        }
    }
}

impl fmt::Debug for EntryCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Header { kind, branch, base, length, .. } = &self.0.header;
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

impl Draft<'_> {
    /// The entry as it goes to a cluster. See `EntryCopy::time_after` for its time.
    pub fn copy(&self, time_ms: i64) -> Result<EntryCopy, LogError> {
        let header = self.header(Version(0), time_ms, Version(0), false, false);
        let bytes = RefCell::new(Vec::with_capacity(header.length as usize));
        let write = |piece: &[u8], _| {
            bytes.borrow_mut().extend_from_slice(piece);
            Ok(())
        };
        self.write_body(header, None, header.head(self.frames(false), None), 0, &write)?;
        Ok(EntryCopy::known(bytes.into_inner().into()).expect("what was written just now"))
    }
}
