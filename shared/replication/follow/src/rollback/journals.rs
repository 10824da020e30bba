//! Reads an earlier committed state of the database, by undoing the journals that follow it.
//!
//! ```text
//!   recorded state ── journal ──> target state ── journal ──> ... ── open journal ──> the file
//! ```
//!
//! The file events prove that each write to the database belongs to one of these journals.

use std::collections::VecDeque;

use maniac_disk::os::LockMode;

use crate::error::Result;
use crate::files::app_file::{AppFile, FileRole};
use crate::files::database::{DatabaseFile, DatabaseHeader, HEADER_BYTES};
use crate::files::events::FileEvents;
use crate::files::watcher::Event;
use crate::poll::{Attempt, Stop, require};
use crate::rollback::journal_file::JournalFile;

pub(crate) const CHANGING: &str = "it changes more often than it can be compared, and its journals cannot be read in time. \
                            Switch it to WAL mode with `maniac follow --enable-wal`";
pub(crate) const LOCKED: &str = "a process keeps it locked exclusively, and has no journal file that shows what is \
                          committed. End that transaction, or stop the application and run `maniac follow --enable-wal`";
const UNREADABLE: &str = "its hot journal is incomplete, or belongs to several databases. Start the application, \
                          which recovers it";

#[derive(Default)]
struct Journal {
    /// `None` if it could not be opened, which is harmless unless the database is written.
    file: Option<JournalFile>,
    is_removed: bool,
    is_closed: bool,
    has_written_database: bool,
    /// The journal was written after the database. Its transaction has spilled, or it has ended and
    /// the next one has reused the file.
    is_continued: bool,
    /// The header was read before the journal was continued, so it is that of the first
    /// transaction.
    is_identified: bool,
    /// Another process has rolled the journal back.
    is_recovered: bool,
    /// The database was written after the removal. SQLite does that only to truncate it.
    has_late_write: bool,
}

impl Journal {
    fn active_file(&self) -> Option<&JournalFile> {
        self.file.as_ref().filter(|file| file.is_active())
    }

    fn has_header(&self) -> bool {
        self.file.as_ref().is_some_and(|file| file.header.is_some())
    }
}

/// Pages of the target state.
pub(crate) struct Pages {
    pub bytes: Vec<u8>,
    /// The pages that a later transaction may have overwritten or truncated without a record.
    pub lost: Vec<u32>,
}

/// A database file with the journals of the transactions that have not been recorded yet.
pub(crate) struct Journals {
    pub database: DatabaseFile,
    pub format: DatabaseHeader,
    /// The journals in order. Only the last one may still exist.
    queue: VecDeque<Journal>,
    /// The number of journals before the target state, which is 0 once that state is recorded.
    applied: usize,
    /// No page has been read, so the state before any transaction can be the target.
    is_new: bool,
}

impl Journals {
    pub(crate) fn new(database: DatabaseFile, format: DatabaseHeader) -> Journals {
        Journals {
            database,
            format,
            queue: VecDeque::new(),
            applied: 0,
            is_new: true,
        }
    }

    /// Returns the number of transactions that have ended after the target state.
    pub(crate) fn finished(&self) -> usize {
        self.queue
            .range(self.applied..)
            .filter(|journal| journal.is_removed)
            .count()
    }

    /// Returns the journals that may have changed the file after the target state.
    pub(crate) fn later(&self) -> impl Iterator<Item = &JournalFile> {
        self.queue
            .range(self.applied..)
            .filter_map(Journal::active_file)
    }

    /// Moves the target past the next finished transaction, and returns its journal.
    pub(crate) fn advance(&mut self) -> Option<&JournalFile> {
        // Close the journals that are already applied, except those whose late write is unchecked.
        while self.applied > 0
            && self
                .queue
                .pop_front_if(|journal| !journal.has_late_write)
                .is_some()
        {
            self.applied -= 1;
        }
        let journal = self
            .queue
            .get(self.applied)
            .filter(|journal| journal.is_removed)?;
        self.applied += 1;
        journal.file.as_ref()
    }

    /// Closes the journals before the target state.
    pub(crate) fn mark_recorded(&mut self) {
        self.queue.drain(..self.applied);
        self.applied = 0;
    }

    /// Returns the journal that still exists, if there is one.
    fn open_journal(&self) -> Option<&Journal> {
        self.queue.back().filter(|journal| !journal.is_removed)
    }

    /// Returns the reason if the transaction of the remaining journal may be committed.
    pub(crate) fn doubt(&self) -> Result<Option<&'static str>> {
        if let Some(file) = self.open_journal().and_then(Journal::active_file)
            && file.has_super_journal()?
        {
            return Ok(Some(UNREADABLE));
        }
        Ok(None)
    }

    /// Applies the file events, and reads the new records. Returns true if there was a late write.
    pub(crate) fn refresh(&mut self, events: &mut FileEvents) -> Attempt<bool> {
        let mut has_late_write = false;
        loop {
            events.refresh();
            while let Some(event) = events.pop() {
                has_late_write |= self.absorb(event)?;
            }
            let Some(journal) = self.queue.back_mut().filter(|journal| !journal.is_removed) else {
                break;
            };
            let had_header = journal.has_header();
            journal.is_identified |= had_header && !journal.is_continued;
            read_records(journal, self.is_new)?;
            // Further events must confirm a new header.
            if had_header == journal.has_header() {
                break;
            }
            journal.is_identified |= self.is_new;
        }
        self.is_new = false;
        Ok(has_late_write)
    }

    /// Applies one event to the open journal. Returns true for a late write.
    fn absorb(&mut self, event: Event) -> Attempt<bool> {
        let open_journal = self.queue.back_mut().filter(|journal| !journal.is_removed);
        match (event, open_journal) {
            (Event::Created(FileRole::Journal, file), None) => {
                let file = file.map(|file| JournalFile::new(*file, self.format.page_size));
                self.queue.push_back(Journal {
                    file,
                    ..Journal::default()
                });
            }
            (Event::Written(FileRole::Journal), Some(journal)) => {
                // A write to the journal after one to the database continues it.
                journal.is_continued |= journal.has_written_database
            }
            (Event::Closed(FileRole::Journal), Some(journal)) => journal.is_closed = true,
            (Event::Written(FileRole::Database), Some(journal)) => {
                journal.has_written_database = true;
                // If the writer has closed the journal, this write is another process's rollback.
                journal.is_recovered = journal.is_closed;
            }
            (Event::Removed(FileRole::Journal), Some(journal)) => {
                journal.is_removed = true;
                read_records(journal, self.is_new)?;
                // A journal that was never synced has changed nothing, so forget it.
                self.queue
                    .pop_back_if(|journal| journal.active_file().is_none());
            }
            (Event::Written(FileRole::Database), None) => {
                // Only a commit is followed by a truncation. A transaction that has spilled or
                // crashed may have been rolled back, so it does not explain this write.
                let Some(last) = self.queue.back_mut() else {
                    return Err(Stop::Gap(CHANGING));
                };
                let is_commit =
                    last.has_written_database && !last.is_continued && !last.is_recovered;
                require(is_commit, CHANGING)?;
                last.has_late_write = true;
                return Ok(true);
            }
            // Events are missing, the file has changed to WAL mode, or a second journal has
            // appeared although the first was not removed.
            (
                Event::Lost | Event::Written(FileRole::Wal) | Event::Created(FileRole::Journal, _),
                _,
            ) => {
                return Err(Stop::Gap(CHANGING));
            }
            _ => {}
        }
        Ok(false)
    }

    /// Reads pages of the target state, whose numbers ascend. Returns `None` if a writer without a
    /// journal may have changed them.
    ///
    /// The file is read first. SQLite writes a page after its record, so the journals then have
    /// every page that was read in a later state.
    pub(crate) fn read(
        &mut self,
        events: &mut FileEvents,
        numbers: &[u32],
    ) -> Attempt<Option<Pages>> {
        // Read each run of consecutive pages from the file, which may end before the run does.
        let size = self.format.page_size;
        let mut bytes = vec![0; numbers.len() * size];
        let mut is_stored = Vec::with_capacity(numbers.len());
        for run in numbers.chunk_by(|no, next| no + 1 == *next) {
            let out = &mut bytes[is_stored.len() * size..][..run.len() * size];
            let stored = self.database.file.read(out, self.format.offset(run[0]))? / size;
            is_stored.extend((0..run.len()).map(|index| index < stored));
        }
        let file_header = self
            .database
            .file
            .read_array(0)?
            .ok_or(Stop::Gap(CHANGING))?;
        let is_locked = self.database.lock()? == Some(LockMode::Exclusive);

        // Then read the journals, and check that they account for every write.
        // A late write may have truncated the file during the read.
        if self.refresh(events)? || !self.is_journaled(events, is_locked)? {
            return Ok(None);
        }
        self.check_late_writes(file_header)?;

        let mut lost = Vec::new();
        for ((no, page), is_stored) in numbers
            .iter()
            .zip(bytes.chunks_exact_mut(size))
            .zip(is_stored)
        {
            // `applied` counts the journals before the target state, so this undoes all later ones.
            if !self.undo(self.applied, *no, page, is_stored)? {
                lost.push(*no);
            }
        }
        // The transaction may have ended and its journal been overwritten during these reads.
        if let Some(last) = self.later().last() {
            require(last.is_unchanged()?, CHANGING)?;
        }
        Ok(Some(Pages { bytes, lost }))
    }

    /// Changes a page of the file to its state before the journal `first`. Returns false if it is
    /// lost.
    /// `is_stored` is true if the file had the page. That decides if no journal has it.
    fn undo(&self, first: usize, no: u32, page: &mut [u8], is_stored: bool) -> Result<bool> {
        let files = self.queue.range(first..).filter_map(Journal::active_file);
        for (distance, file) in files.enumerate() {
            if file.header.is_none_or(|header| no > header.original_pages) {
                // The page did not exist when this transaction began.
                return Ok(false);
            }
            if file.read_original(no, page)? {
                return Ok(true);
            }
            if distance > 0 && file.leaves.contains(&no) {
                // The page was freed, and this transaction may have reused it without a record.
                return Ok(false);
            }
        }
        Ok(is_stored)
    }

    /// Returns true if there is no writer, or if its changes are in the open journal.
    fn is_journaled(&self, events: &FileEvents, is_locked: bool) -> Attempt<bool> {
        let Some(journal) = self.open_journal() else {
            // An exclusive lock without a journal may be a writer whose journal is off or in
            // memory.
            return Ok(!is_locked);
        };
        let Some(journal) = &journal.file else {
            // Open the journal again, so that a lasting error is reported instead of a gap.
            AppFile::open(events.database(), FileRole::Journal)?;
            return Err(Stop::Gap(CHANGING));
        };
        if !is_locked || journal.is_active() {
            return Ok(true);
        }
        // In the exclusive locking mode, a commit ends by truncating or overwriting the journal.
        // The database is therefore committed if its last change is not after the journal's.
        Ok(!events.ends_with_write()
            && self.database.file.stat()?.changed_ns <= journal.file.stat()?.changed_ns)
    }

    /// Checks that each late write is a truncation, and not a commit without a journal.
    fn check_late_writes(&mut self, file_header: [u8; HEADER_BYTES]) -> Attempt<()> {
        for index in 0..self.queue.len() {
            if std::mem::take(&mut self.queue[index].has_late_write) {
                // Returns the database header as it was before the journal `first`. That is on page
                // 1, which the file has (`true`).
                let header_before = |first| -> Attempt<DatabaseHeader> {
                    let mut bytes = file_header;
                    require(self.undo(first, 1, &mut bytes, true)?, CHANGING)?;
                    DatabaseHeader::parse(&bytes).map_err(Stop::Gap)
                };
                let old = header_before(index)?;
                let new = header_before(index + 1)?;
                // With SQLITE_FCNTL_CHUNK_SIZE, the file stays longer than the database.
                let longest = old
                    .page_count
                    .max(Some(self.database.stored_pages(self.format.page_size)?));
                // Exactly one transaction must have committed, and it must have made the database
                // smaller than it or the file was.
                require(
                    new.change_counter == old.change_counter.wrapping_add(1)
                        && new.page_count < longest,
                    CHANGING,
                )?;
            }
        }
        Ok(())
    }
}

/// Reads a journal's new records, and checks that it accounts for the writes to the database.
fn read_records(journal: &mut Journal, is_new: bool) -> Attempt<()> {
    if let Some(file) = &mut journal.file
        && !file.refresh()?
    {
        let reason = if is_new && !journal.has_written_database {
            UNREADABLE
        } else {
            CHANGING
        };
        return Err(Stop::Gap(reason));
    }
    // A continued journal may hold a second transaction, unless its header was read before.
    let is_first_transaction = is_new || journal.is_identified || !journal.is_continued;
    let covers_writes = journal.active_file().is_some() || !journal.has_written_database;
    require(is_first_transaction && covers_writes, CHANGING)
}
