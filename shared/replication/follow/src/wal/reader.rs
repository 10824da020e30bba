//! Compares a file in WAL mode once, and then records each transaction of its WALs.
//!
//! The [`WalCursor`] reads the WAL's committed frames into a queue. A [`Baseline`] lets the
//! comparison skip pages.

use std::collections::BTreeSet;

use maniac_base::PageNo;
use maniac_connection::VersionKind;

use crate::error::{FollowError, Result};
use crate::files::database::{DatabaseFile, DatabaseHeader, INCOMPLETE};
use crate::files::events::FileEvents;
use crate::poll::{Attempt, CHUNK_BYTES, Poll, Stop, require};
use crate::recorder::Recorder;
use crate::resume::baseline::{Baseline, CommonPages};
use crate::wal::cursor::WalCursor;
use crate::wal::frame_queue::FrameQueue;
use crate::wal::log_file::Frames;

/// A comparison of all pages. Checkpoints may tear the pages that it reads from the file, but the
/// cursor reads the frames that they copy, and those take precedence.
#[derive(Default)]
struct Comparison {
    compared_pages: u32,
    /// The pages up to `compared_pages` that a baseline has left to be read.
    unread: BTreeSet<u32>,
    from_frames: BTreeSet<PageNo>,
    /// The size of the database after the newest commit in a WAL.
    committed_pages: Option<u32>,
    /// The size in the newest header of a WAL, which SQLite prefers if it is smaller.
    header_pages: Option<u32>,
    /// The size in the file's header, once the whole file has been read.
    file_pages: Option<u32>,
    /// The smallest of the file's size at the start and the sizes of all commits since. No
    /// checkpoint truncates the file below it.
    min_pages: u64,
}

pub(crate) struct WalReader {
    cursor: WalCursor,
    queue: FrameQueue,
    comparison: Option<Comparison>,
    baseline: Option<Baseline>,
    /// The comparison has skipped the pages of the baseline.
    pub is_resumed: bool,
}

impl WalReader {
    pub(crate) fn new(
        database: DatabaseFile,
        format: DatabaseHeader,
        file_bytes: u64,
        baseline: Option<Baseline>,
    ) -> WalReader {
        let comparison = Comparison {
            min_pages: file_bytes / format.page_size as u64,
            ..Comparison::default()
        };
        WalReader {
            cursor: WalCursor::new(database, format),
            queue: FrameQueue::default(),
            comparison: Some(comparison),
            baseline,
            is_resumed: false,
        }
    }

    pub(crate) fn file(&self) -> (&DatabaseFile, &DatabaseHeader) {
        (&self.cursor.database, &self.cursor.format)
    }

    /// Returns the common pages up to `last`, if all frames that were read are recorded.
    pub(crate) fn common_pages(&self, last: u32) -> Option<CommonPages> {
        if self.comparison.is_none() && self.queue.len() == 0 {
            self.cursor.common_pages(last)
        } else {
            None
        }
    }

    /// Returns the number of compared pages, until the comparison has been committed.
    pub(crate) fn compared_pages(&self) -> Option<u32> {
        self.comparison
            .as_ref()
            .map(|comparison| comparison.compared_pages)
    }

    /// Returns the number of polls after which the queued transactions will have been recorded.
    pub(crate) fn backlog(&self) -> usize {
        self.queue.len()
    }

    pub(crate) fn has_work(&self) -> Result<bool> {
        self.cursor.has_work()
    }

    /// See [`WalCursor::can_wait`].
    pub(crate) fn can_wait(&self) -> bool {
        self.cursor.can_wait()
    }

    /// Queues new frames, and then compares or records one chunk.
    pub(crate) fn poll(
        &mut self,
        events: &mut FileEvents,
        recorder: &mut Recorder,
    ) -> Attempt<Poll> {
        let poll = self.cursor.poll(events, &mut self.queue);
        if self.comparison.is_some() {
            return self.compare(poll?, recorder);
        }

        // The transactions before a gap are still versions of their own, so record all of them
        // before the error is returned.
        let chunks = if poll.is_ok() { 1 } else { self.queue.len() };
        for _ in 0..chunks {
            let Some(frames) = self.next_chunk()? else {
                break;
            };
            for frame in frames.iter() {
                recorder.write(frame.page_no(), frame.page())?;
                if let Some(page_count) = frame.commit_size() {
                    recorder.commit(page_count)?;
                }
            }
        }
        poll
    }

    /// Takes the next queued chunk. Fails if it has a database header that cannot be followed.
    fn next_chunk(&mut self) -> Result<Option<Frames>> {
        let Some(frames) = self.queue.pop() else {
            return Ok(None);
        };
        for frame in frames.iter().filter(|frame| frame.page_no() == PageNo(1)) {
            DatabaseHeader::parse(frame.page())
                .map_err(|reason| FollowError::refused(&self.cursor.database.file.path, reason))?;
        }
        Ok(Some(frames))
    }

    /// Continues the comparison by one chunk, and commits it once it is complete and current.
    fn compare(&mut self, poll: Poll, recorder: &mut Recorder) -> Attempt<Poll> {
        // Take all queued frames first, because they replace the pages of the file.
        while let Some(frames) = self.next_chunk()? {
            let comparison = self.comparison.as_mut().expect("a comparison is running");
            for frame in frames.iter() {
                recorder.write_if_changed(frame.page_no(), frame.page())?;
                comparison.from_frames.insert(frame.page_no());
                comparison.committed_pages = frame.commit_size();
                if let Some(page_count) = frame.commit_size() {
                    comparison.min_pages = comparison.min_pages.min(u64::from(page_count));
                }
                if frame.page_no() == PageNo(1) {
                    comparison.header_pages = DatabaseHeader::parse(frame.page())
                        .ok()
                        .and_then(|header| header.page_count);
                }
            }
        }

        let comparison = self.comparison.as_mut().expect("a comparison is running");
        // The cursor has its position now, so it reads the frames of each later checkpoint. Only
        // from this moment can the baseline replace reading the pages.
        if let Some(baseline) = self.baseline.take()
            && let Some((last_common, unread)) =
                baseline.confirm(&self.cursor.database, self.cursor.skipped_frames)?
        {
            comparison.compared_pages = last_common;
            comparison.unread = unread;
            self.is_resumed = true;
        }
        let Some(file_pages) = comparison.file_pages else {
            comparison.compare_chunk(&self.cursor.database, &self.cursor.format, recorder)?;
            return Ok(Poll::Deferred);
        };
        if poll != Poll::Current {
            return Ok(poll);
        }

        // The whole file has been read, and so have all commits.
        // Without a commit in the WAL, the file must have all pages that its header names.
        if comparison.committed_pages.is_none()
            && !(1..=comparison.compared_pages).contains(&file_pages)
        {
            return Err(Stop::Gap(INCOMPLETE));
        }
        let page_count = comparison
            .committed_pages
            .unwrap_or(file_pages)
            .min(comparison.header_pages.unwrap_or(u32::MAX));
        // SQLite reads zeroes for a page that is neither in the file nor in the WAL, so record
        // those.
        let zeroes = vec![0; self.cursor.format.page_size];
        for no in (comparison.compared_pages..page_count).map(|before| PageNo(before + 1)) {
            if !comparison.from_frames.contains(&no) {
                // No checkpoint removes a page up to `min_pages`. If one is missing, another
                // program has truncated the file, and its event has not arrived yet.
                require(u64::from(no.0) > comparison.min_pages, INCOMPLETE)?;
                recorder.write_if_changed(no, &zeroes)?;
            }
        }
        recorder.commit_comparison(page_count, VersionKind::Resync)?;
        self.comparison = None;
        Ok(poll)
    }
}

impl Comparison {
    /// Compares the next chunk of the file, except for the pages that frames have supplied.
    fn compare_chunk(
        &mut self,
        database: &DatabaseFile,
        format: &DatabaseHeader,
        recorder: &mut Recorder,
    ) -> Result<()> {
        // First read the single pages that the baseline has left.
        let mut page = vec![0; format.page_size];
        for _ in 0..CHUNK_BYTES / format.page_size {
            let Some(no) = self.unread.pop_first() else {
                break;
            };
            // A checkpoint may have truncated the file since, so skip a page that is missing.
            if !self.from_frames.contains(&PageNo(no))
                && database.file.read(&mut page, format.offset(no))? == page.len()
            {
                recorder.write_if_changed(PageNo(no), &page)?;
            }
        }
        if !self.unread.is_empty() {
            return Ok(());
        }

        // Then read the next chunk of the remaining pages.
        let remaining = database
            .stored_pages(format.page_size)?
            .saturating_sub(self.compared_pages);
        let mut chunk = vec![0; CHUNK_BYTES.min(remaining as usize * format.page_size)];
        let length = database
            .file
            .read(&mut chunk, format.offset(self.compared_pages + 1))?;
        for page in chunk[..length].chunks_exact(format.page_size) {
            self.compared_pages += 1;
            if !self.from_frames.contains(&PageNo(self.compared_pages)) {
                recorder.write_if_changed(PageNo(self.compared_pages), page)?;
            }
        }
        // A short chunk is the end of the file.
        if length < CHUNK_BYTES {
            let header_pages = database.header()?.and_then(|header| header.page_count);
            self.file_pages = Some(header_pages.unwrap_or(self.compared_pages));
            // If the file has shrunk meanwhile, the frames must account for the pages beyond its
            // end.
            self.compared_pages = self
                .compared_pages
                .min(database.stored_pages(format.page_size)?);
        }
        Ok(())
    }
}
