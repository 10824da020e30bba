//! Runs the reader for the file's journal mode, and verifies the pages that it has skipped.

use maniac_base::{BranchId, PageSource};
use maniac_disk::os::Os;
use maniac_disk::{Disk, Stat};
use maniac_store::Store;
use std::sync::Arc;
use std::time::Duration;

use crate::error::{FollowError, Result};
use crate::files::app_file::{AppFile, FileRole};
use crate::files::database::{DatabaseFile, DatabaseHeader};
use crate::files::events::FileEvents;
use crate::files::watcher::Event;
use crate::poll::{Attempt, Poll, require};
use crate::recorder::Recorder;
use crate::resume::baseline::{Baseline, CommonPages, FileStamp};
use crate::resume::verifier::Verifier;
use crate::rollback::journal_file::MAGIC;
use crate::rollback::reader::RollbackReader;
use crate::wal::reader::WalReader;

const EMPTIED: &str =
    "it is empty. Its store keeps the last content, which `maniac export` restores";

enum Reader {
    /// The file and the branch have no pages yet.
    Empty,
    Wal(Box<WalReader>),
    Rollback(Box<RollbackReader>),
}

impl Reader {
    fn file(&self) -> Option<(&DatabaseFile, &DatabaseHeader)> {
        match self {
            Reader::Empty => None,
            Reader::Wal(reader) => Some(reader.file()),
            Reader::Rollback(reader) => Some(reader.file()),
        }
    }

    fn is_resumed(&self) -> bool {
        match self {
            Reader::Empty => false,
            Reader::Wal(reader) => reader.is_resumed,
            Reader::Rollback(reader) => reader.is_resumed,
        }
    }

    /// The last poll must have been current. The result holds unless the file has been written
    /// since that poll began.
    fn common_pages(&self, recorder: &Recorder) -> Result<Option<CommonPages>> {
        let Some((database, format)) = self.file() else {
            return Ok(None);
        };
        let stored_pages = database.stored_pages(format.page_size)?;
        let last = stored_pages.min(recorder.head().page_count());
        match self {
            Reader::Empty => Ok(None),
            Reader::Wal(reader) => Ok(reader.common_pages(last)),
            Reader::Rollback(reader) => reader.common_pages(last),
        }
    }
}

/// One period of following without a gap, which begins with a comparison.
pub(crate) struct Session {
    reader: Reader,
    /// Exists while the session relies on a baseline.
    verifier: Option<Verifier>,
    page_size: u64,
    /// The length of the file at the start.
    pub file_bytes: u64,
}

impl Session {
    /// Opens the file, and selects its reader. `recorded` is the result of [`Session::close`].
    pub(crate) fn open(
        store: &Arc<Store>,
        events: &mut FileEvents,
        recorded: Option<DatabaseHeader>,
        baseline: Option<Baseline>,
    ) -> Result<Session> {
        events.restart();
        let path = events.database();
        let database = DatabaseFile::open(path)?;
        let file_bytes = database.file.stat()?.length;
        let page_size = store.page_size() as usize;
        let Some(header) = database.header()? else {
            // The file is empty. That is accepted only while the store is empty too.
            let (_, head) = store.newest_snapshot(BranchId::MAIN)?;
            if head.page_count() > 0 {
                return Err(database.busy(EMPTIED));
            }
            return Ok(Session {
                reader: Reader::Empty,
                verifier: None,
                page_size: 0,
                file_bytes,
            });
        };
        // A store without pages has no page size yet.
        if page_size != 0 && header.page_size != page_size {
            let reason = format!(
                "its pages now have {} bytes, and those of {} have {page_size}. Follow it into a new store, as a service with a bucket does by itself",
                header.page_size,
                store.path().display()
            );
            return Err(FollowError::refused(path, reason));
        }
        let verifier = baseline.is_some().then(Verifier::new);

        // SQLite first rolls back a journal, and then uses an existing WAL whatever the header
        // says. Select the reader in the same way.
        let has_active_journal = match AppFile::open(path, FileRole::Journal)? {
            // A journal gets its magic when it is synced, before the database is written.
            Some(journal) => journal.read_array(0)? == Some(MAGIC),
            None => false,
        };
        let has_wal = Os
            .stat(&FileRole::Wal.path(path))
            .is_ok_and(|wal| wal.length > 0);
        let reader = if has_wal || (header.is_wal && !has_active_journal) {
            Reader::Wal(Box::new(WalReader::new(
                database, header, file_bytes, baseline,
            )))
        } else {
            Reader::Rollback(Box::new(RollbackReader::new(
                database, header, recorded, baseline,
            )))
        };
        Ok(Session {
            reader,
            verifier,
            page_size: header.page_size as u64,
            file_bytes,
        })
    }

    pub(crate) fn is_wal(&self) -> bool {
        matches!(self.reader, Reader::Wal(_))
    }

    /// Returns the number of compared bytes, until the comparison has been committed.
    pub(crate) fn compared_bytes(&self) -> Option<u64> {
        let pages = match &self.reader {
            Reader::Empty => None,
            Reader::Wal(reader) => reader.compared_pages(),
            Reader::Rollback(reader) => reader.compared_pages(),
        };
        pages.map(|pages| u64::from(pages) * self.page_size)
    }

    /// Returns the number of polls after which the queued transactions will have been recorded.
    pub(crate) fn backlog(&self) -> usize {
        if let Reader::Wal(reader) = &self.reader {
            reader.backlog()
        } else {
            0
        }
    }

    /// Returns true if something has changed that raises no file event.
    pub(crate) fn has_work(&self) -> Result<bool> {
        if let Reader::Wal(reader) = &self.reader {
            reader.has_work()
        } else {
            Ok(false)
        }
    }

    /// Returns true if new commits may stay unread until the database file is next written.
    pub(crate) fn can_wait(&self) -> bool {
        matches!(&self.reader, Reader::Wal(reader) if reader.can_wait())
    }

    /// Returns the time until the background comparison continues, or `None` if none is needed.
    pub(crate) fn verification_delay(&self) -> Option<Duration> {
        self.verifier.as_ref().map(Verifier::delay)
    }

    /// Returns a baseline if the file still has `stat`, which was read before a current poll.
    pub(crate) fn baseline(&self, stat: Stat, recorder: &Recorder) -> Result<Option<Baseline>> {
        let Some((database, _)) = self.reader.file() else {
            return Ok(None);
        };
        let Some(pages) = self.reader.common_pages(recorder)? else {
            return Ok(None);
        };
        let (stamp, current_stat) = FileStamp::read(database)?;
        Ok((current_stat == stat).then_some(Baseline { stamp, pages }))
    }

    /// Polls the reader, and continues the background comparison if that is due.
    pub(crate) fn poll(
        &mut self,
        events: &mut FileEvents,
        recorder: &mut Recorder,
    ) -> Attempt<Poll> {
        let poll = self.poll_reader(events, recorder)?;
        if !self.reader.is_resumed() {
            // The reader has not used the baseline, so there are no skipped pages to compare.
            self.verifier = None;
        }
        if poll == Poll::Current
            && let Some(verifier) = &mut self.verifier
            && verifier.is_due()
            && let Some(file) = self.reader.file()
            && let Some(common) = self.reader.common_pages(recorder)?
            && verifier.step(file, &common, recorder)?
        {
            // `step` has returned true, so all skipped pages have been compared.
            self.verifier = None;
        }
        Ok(poll)
    }

    fn poll_reader(&mut self, events: &mut FileEvents, recorder: &mut Recorder) -> Attempt<Poll> {
        match &mut self.reader {
            Reader::Wal(reader) => reader.poll(events, recorder),
            Reader::Rollback(reader) => reader.poll(events, recorder),
            Reader::Empty => {
                // The first write ends this session with a gap, so that the next one selects a
                // reader.
                events.refresh();
                while let Some(event) = events.pop() {
                    require(
                        !matches!(event, Event::Lost | Event::Written(FileRole::Database)),
                        "it keeps being emptied",
                    )?;
                }
                Ok(Poll::Current)
            }
        }
    }

    /// Returns the header by which the next session recognizes a single transaction.
    pub(crate) fn close(self) -> Option<DatabaseHeader> {
        if let Reader::Rollback(reader) = self.reader {
            reader.into_recorded()
        } else {
            None
        }
    }
}
