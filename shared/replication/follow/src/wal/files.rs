//! Tracks the current WAL and its index through their file events, and what those prove.
//!
//! The events come from inotify, in the order in which they happened.

use crate::files::app_file::FileRole;
use crate::files::events::FileEvents;
use crate::files::watcher::Event;
use crate::poll::{Attempt, Stop, require};
use crate::wal::index::WalIndex;
use crate::wal::log_file::WalFile;

pub(crate) const REWRITTEN: &str = "another program keeps rewriting it";
pub(crate) const MISSED: &str = "the application keeps restarting or deleting its WAL before it can be read. Keep a \
                          connection in the normal locking mode open, and check the limits of inotify";

/// The worst that may have happened to an unread frame. SQLite overwrites a frame only after a
/// checkpoint, so losing one takes a write to the WAL, one to the database, and another to the WAL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Exposure {
    #[default]
    NoFrame,
    Written,
    Checkpointed,
    Overwritten,
}

impl Exposure {
    fn after_write(self, role: FileRole) -> Exposure {
        match (self, role) {
            (Exposure::NoFrame, FileRole::Wal) => Exposure::Written,
            (Exposure::Written, FileRole::Database) => Exposure::Checkpointed,
            (Exposure::Checkpointed, FileRole::Wal) => Exposure::Overwritten,
            _ => self,
        }
    }
}

/// What the events of one WAL file have shown.
#[derive(Default)]
pub(crate) struct Evidence {
    /// The exposure since all frames were last read.
    pub exposure: Exposure,
    /// The exposure since the current attempt to read them began.
    pub recent_exposure: Exposure,
    /// The index's commit counter when all frames were last read, unless it may have been reset.
    pub commits: Option<u32>,
    /// The counter when the current attempt began, unless it may have been reset.
    pub recent_commits: Option<u32>,
    /// The database has been written, and no checkpoint is known to have done that.
    pub has_unexplained_write: bool,
    /// The index has been reset or extended.
    pub is_index_written: bool,
    /// The processes that have closed the index, and not yet the database. `cp` closes no index.
    pub closing: u32,
    is_wal_written: bool,
    ends_with_database_write: bool,
}

#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum Presence {
    #[default]
    Absent,
    Present,
    Removed,
}

#[derive(Default)]
pub(crate) struct WalFiles {
    /// `None` if there is no WAL, or if it could not be opened.
    pub wal: Option<WalFile>,
    pub presence: Presence,
    pub index: Option<WalIndex>,
    /// The last connection has deleted the index, whose header is therefore final.
    pub is_index_final: bool,
    pub evidence: Evidence,
}

impl WalFiles {
    /// Closes the index if the last connection has deleted it.
    pub(crate) fn close_final_index(&mut self) {
        if self.is_index_final {
            self.index = None;
        }
    }

    /// Applies the events up to the removal of the WAL. Returns true if a file was created or
    /// removed.
    pub(crate) fn absorb(&mut self, events: &mut FileEvents, page_size: usize) -> Attempt<bool> {
        let mut has_other_files = false;
        while self.presence != Presence::Removed
            && let Some(event) = events.pop()
        {
            let follows_write = std::mem::take(&mut self.evidence.ends_with_database_write);
            has_other_files |= matches!(event, Event::Created(..) | Event::Removed(_));
            match event {
                Event::Created(FileRole::Wal, file) => {
                    // A second WAL without the removal of the first means that events are missing.
                    require(self.presence == Presence::Absent, MISSED)?;
                    self.wal = file.map(|file| WalFile {
                        file: *file,
                        page_size,
                    });
                    self.presence = Presence::Present;
                    // A new WAL has no commits yet.
                    self.evidence = Evidence {
                        commits: Some(0),
                        ..Evidence::default()
                    };
                    self.close_final_index();
                }
                Event::Created(FileRole::Index, file) => {
                    self.index = file.map(|file| WalIndex::new(*file));
                    self.is_index_final = false;
                }
                Event::Removed(FileRole::Wal) => self.presence = Presence::Removed,
                Event::Removed(FileRole::Index) => self.is_index_final = true,
                Event::Written(role) => self.note_write(role)?,
                // `closing` counts the processes that have closed the index, but not yet the
                // database.
                Event::Closed(FileRole::Index) => {
                    self.evidence.closing = self.evidence.closing.saturating_add(1)
                }
                Event::Closed(FileRole::Database) => {
                    // A program that writes the database and closes it without an index has
                    // overwritten it.
                    require(self.evidence.closing > 0 || !follows_write, REWRITTEN)?;
                    self.evidence.closing = self.evidence.closing.saturating_sub(1);
                }
                Event::Lost => return Err(Stop::Gap(MISSED)),
                Event::Created(..) | Event::Removed(_) | Event::Closed(_) => {}
            }
        }
        // The first connection resets the index and its counter, and only an event shows that.
        // Without events, the counter cannot be trusted.
        if events.is_polled() {
            self.evidence.commits = None;
            self.evidence.recent_commits = None;
        }
        Ok(has_other_files)
    }

    /// Applies a write to the file with this `role`.
    fn note_write(&mut self, role: FileRole) -> Attempt<()> {
        let evidence = &mut self.evidence;
        evidence.exposure = evidence.exposure.after_write(role);
        evidence.recent_exposure = evidence.recent_exposure.after_write(role);
        match role {
            FileRole::Database => {
                // Only a checkpoint of a WAL that is being read may write the database.
                let reason = if self.presence == Presence::Absent {
                    REWRITTEN
                } else {
                    MISSED
                };
                require(self.wal.is_some(), reason)?;
                evidence.has_unexplained_write = true;
                evidence.ends_with_database_write = true;
            }
            FileRole::Wal => {
                evidence.is_wal_written = true;
                self.close_final_index();
            }
            FileRole::Index => {
                evidence.is_index_written = true;
                // The commit counter may have been reset, so forget it. A zero stays valid while
                // the WAL has not been written.
                for commits in [&mut evidence.commits, &mut evidence.recent_commits] {
                    if evidence.is_wal_written || *commits != Some(0) {
                        *commits = None;
                    }
                }
            }
            FileRole::Journal => {}
        }
        Ok(())
    }
}
