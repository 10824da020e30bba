//! Reads entries sequentially.

use std::sync::Arc;

use maniac_base::Version;

use crate::entry::EntryRef;
use crate::error::LogError;
use crate::log::Log;
use crate::segment::{self, HEADER, Segment};

/// The position of an entry, relative to one [`LogReader`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// An index into the segments that the reader has opened.
    pub segment: u32,
    /// The byte offset in that segment.
    pub offset: u64,
}

/// Reads a range of the log. Each segment that it has reached stays readable until the reader is
/// dropped, even if the file is removed.
pub struct LogReader {
    log: Arc<Log>,
    segments: boxcar::Vec<Arc<Segment>>,
}

impl Log {
    /// Returns a reader and a cursor at the oldest entry.
    ///
    /// # Errors
    /// `Corrupt` if stored data is invalid; `Io` if a file cannot be read.
    pub fn reader(self: &Arc<Self>) -> Result<(LogReader, Cursor), LogError> {
        self.reader_at(self.start()?.next(), HEADER)
    }

    /// Returns a reader and a cursor at a byte offset of the segment that starts with `first`.
    ///
    /// # Errors
    /// `Corrupt` if stored data is invalid; `Io` if a file cannot be read.
    pub fn reader_at(
        self: &Arc<Self>,
        first: Version,
        offset: u64,
    ) -> Result<(LogReader, Cursor), LogError> {
        let segments = boxcar::Vec::new();
        segments.push(self.files.shared_segment(first)?);
        let reader = LogReader {
            log: self.clone(),
            segments,
        };
        Ok((reader, Cursor { segment: 0, offset }))
    }
}

impl LogReader {
    /// Returns the entry after version `last`, which must already be written. Moves the cursor to
    /// the start of that entry, possibly in the next segment. The caller then advances it by the
    /// entry's length.
    ///
    /// Nothing past a segment's last entry is read: closing a segment truncates its file, and
    /// touching a mapping past the end of a file would crash.
    ///
    /// # Errors
    /// `Purged` if the next segment has been removed; `Corrupt` or `Io` if the entry is unreadable.
    pub fn read(&self, last: Version, cursor: &mut Cursor) -> Result<EntryRef<'_>, LogError> {
        let log = &self.log;
        // These must be loaded after the caller has seen that the entry is written.
        let truncations = log.truncations();
        let active = log.head.end().segment;
        let segment = self.segment(cursor.segment);
        let next = last.next();
        // Segments are named after their first version.
        // The cursor is at the end of a closed segment, so continue in the next one.
        if segment.first != active && cursor.offset >= segment.full_length(truncations)? {
            // After `reset_after`, an empty segment can briefly remain before the gap.
            let purged = || LogError::Purged {
                path: log.path().to_owned(),
                version: next,
            };
            if segment.first == next {
                return Err(purged());
            }
            let opened = match log.files.shared_segment(next) {
                Ok(opened) => opened,
                // If the file exists, the failure has another cause than purging.
                Err(error) if segment::exists(&**log.disk(), log.path(), next) => {
                    return Err(error);
                }
                Err(_) => return Err(purged()),
            };
            // Release the finished segment, whose scanned pages would otherwise stay resident.
            segment.release();
            // Another cursor of this reader may have reached the segment before.
            let existing = self
                .segments
                .iter()
                .find(|(_, segment)| Arc::ptr_eq(segment, &opened));
            let n = match existing {
                Some((n, _)) => n,
                None => self.segments.push(opened),
            };
            *cursor = Cursor {
                segment: n as u32,
                offset: HEADER,
            };
        }
        self.segment(cursor.segment).entry(cursor.offset)
    }

    /// Returns the segment that [`Cursor::segment`] refers to.
    pub fn segment(&self, n: u32) -> &Segment {
        &self.segments[n as usize]
    }

    /// Drops the mapped pages from the process's resident memory.
    pub fn release(&self) {
        for (_, segment) in self.segments.iter() {
            segment.release();
        }
    }
}
