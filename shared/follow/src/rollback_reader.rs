//! Follows a file that has a rollback journal, by comparing it after each change.
//!
//! A lock would block the application's commits, so the reader takes none. It discards a comparison
//! during which the file has changed.

use std::time::Instant;

use maniac_disk::Stat;

use crate::comparison::{Progress, compare};
use crate::database_file::{DatabaseFile, DatabaseHeader};
use crate::error::Result;
use crate::frame_queue::Poll;
use crate::recorder::Recorder;

/// The pause after a comparison is this multiple of its duration.
const PAUSE_FACTOR: u32 = 4;
const CHANGING: &str = "it changes more often than it can be compared. Switch it to WAL mode with PRAGMA journal_mode \
                        = WAL, which the file remembers";

pub struct RollbackReader {
    database: DatabaseFile,
    /// The state of the file that the branch has.
    recorded: Option<(Stat, DatabaseHeader)>,
    next_comparison: Instant,
    /// The page size that was checked against the store, unless the file was empty.
    page_size: Option<usize>,
}

impl RollbackReader {
    pub fn new(database: DatabaseFile, page_size: Option<usize>) -> RollbackReader {
        RollbackReader { database, recorded: None, next_comparison: Instant::now(), page_size }
    }

    /// Commits the file's state if it has changed. `is_awaited` skips the pause.
    pub fn poll(&mut self, writer: &mut Recorder, progress: Progress<'_>, is_awaited: bool) -> Result<Poll> {
        let stat = self.database.file.stat()?;
        let header = match self.database.header()? {
            _ if !self.database.file.is_in_place() => return Ok(Poll::Gap),
            Some(header) if header.is_wal || Some(header.page_size) != self.page_size => return Ok(Poll::Gap),
            Some(header) if self.recorded != Some((stat, header)) => header,
            _ => return Ok(Poll::Current),
        };
        let start = Instant::now();
        if start < self.next_comparison && !is_awaited {
            return Ok(Poll::Deferred);
        }
        let compared = self.record(writer, progress, stat, header);
        self.next_comparison = Instant::now() + start.elapsed() * PAUSE_FACTOR;
        compared.map(|()| Poll::Current)
    }

    fn record(
        &mut self,
        writer: &mut Recorder,
        progress: Progress<'_>,
        stat: Stat,
        header: DatabaseHeader,
    ) -> Result<()> {
        let database = &self.database;
        let check_unchanged = || match (database.file.stat()?, database.header()?) == (stat, Some(header)) {
            true => Ok(()),
            false => Err(database.busy(CHANGING)),
        };
        database.check_not_written()?;
        let page_count = database.page_count()?;
        writer.rollback()?;
        compare(database, header.page_size, writer, &|done, total| check_unchanged().and(progress(done, total)))?;
        database.check_not_written()?;
        check_unchanged()?;
        let is_next = self.recorded.is_some_and(|(_, old)| old.change_counter.wrapping_add(1) == header.change_counter);
        writer.commit_comparison(page_count, !is_next)?;
        self.recorded = Some((stat, header));
        Ok(())
    }
}
