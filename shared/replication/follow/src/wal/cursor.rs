//! Reads each committed frame once, across restarts and deletions of the WAL, or reports a gap.
//!
//! A failed [`require`] reports the gap. See docs/design/capture.md#the-wal for the proof.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use maniac_disk::os::LockMode;

use crate::error::Result;
use crate::files::app_file::{AppFile, FileRole};
use crate::files::database::{DatabaseFile, DatabaseHeader, INCOMPLETE};
use crate::files::events::{CLOCK_TICK, FileEvents};
use crate::poll::{Attempt, Poll, Stop, require};
use crate::resume::baseline::CommonPages;
use crate::wal::files::{Exposure, MISSED, Presence, REWRITTEN, WalFiles};
use crate::wal::frame_queue::FrameQueue;
use crate::wal::index::{Hold, IndexHeader};
use crate::wal::log_file::{End, FrameHeader, Recovery, Salt, WalFile};

/// The cursor spins for a checkpoint's end, because the next commit may follow within microseconds.
const SPIN_TIME: Duration = Duration::from_millis(1);
const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_micros(50);
const MAX_CHECKPOINT_WAIT: Duration = Duration::from_millis(50);
/// A checkpoint lets a commit exceed the pages of the file and the WAL by this many bytes, which
/// allows for the unused page of the lock bytes.
const SIZE_MARGIN_BYTES: u32 = 1 << 16;
/// Beyond this limit, the cursor stops preventing restarts.
const WAL_LIMIT: WalLimit = WalLimit {
    frames: 16_000,
    checkpoints: 200,
};
/// The limit while the cursor lags. A restart then overwrites unread frames, and causes a resync.
const LAGGING_WAL_LIMIT: WalLimit = WalLimit {
    frames: 64_000,
    checkpoints: 20,
};

const HIDDEN: &str = "it is in use, but its WAL has been deleted or is in another directory. Restart the application, \
                      and give a container the file's directory instead of the file alone";
const INVALID_COMMIT: &str = "its WAL has no -shm file, and a commit without valid checksums. Checkpoint it with \
                              PRAGMA wal_checkpoint(TRUNCATE), or upgrade the application to SQLite 3.50.2";

/// A WAL exceeds a limit if it has more frames, although more checkpoints have been seen.
struct WalLimit {
    frames: u32,
    checkpoints: u32,
}

/// The frames of the current generation that have been read.
#[derive(Default)]
struct WalPosition {
    end: End,
    /// The header of the last one. It changes if a recovery has taken that frame back.
    last_frame: Option<FrameHeader>,
    /// The number and the usable bytes of its page, until it is known to be checkpointed.
    last_page: Option<(u32, Vec<u8>)>,
    /// The pages of all frames, and the smallest size that they commit, for the same time.
    pages: BTreeSet<u32>,
    min_page_count: Option<u32>,
    /// One of the frames lacks its salt, so a recovery would take it back.
    has_invalid_frame: bool,
    /// The checksums have been searched for commits since the index was last used.
    is_recovered: bool,
    /// The number of checkpoints that were seen.
    checkpoints: u32,
}

fn end_of(header: &IndexHeader) -> End {
    End {
        salt: header.salt,
        frames: header.frames,
    }
}

/// Every checkpoint that writes the database file changes these fields.
fn backfill_of(header: IndexHeader) -> (Salt, u32, u32) {
    (header.salt, header.backfilled, header.attempted)
}

/// The reading position in a database's current WAL, with the evidence that it has missed nothing.
pub(crate) struct WalCursor {
    pub database: DatabaseFile,
    pub format: DatabaseHeader,
    /// The number of frames that were not read, because they were checkpointed at the start.
    pub skipped_frames: u32,
    files: WalFiles,
    position: WalPosition,
    /// The index's header at the last poll.
    last_header: Option<IndexHeader>,
    /// The largest size of the database that has been seen.
    max_page_count: u32,
    /// No frame and no page has been read, so the cursor may start anywhere.
    is_new: bool,
}

impl WalCursor {
    pub(crate) fn new(database: DatabaseFile, format: DatabaseHeader) -> WalCursor {
        WalCursor {
            database,
            format,
            skipped_frames: 0,
            files: WalFiles::default(),
            position: WalPosition::default(),
            last_header: None,
            max_page_count: format.page_count.unwrap_or(0),
            is_new: true,
        }
    }

    /// Returns true if something has changed that raises no file event.
    pub(crate) fn has_work(&self) -> Result<bool> {
        match self.files.presence {
            // A connection has the database open, although no WAL has appeared.
            Presence::Absent => Ok(self.database.lock()? == Some(LockMode::Shared)),
            _ => Ok(self.trusted_header()? != self.last_header),
        }
    }

    /// Returns true if new frames may stay unread until the next checkpoint begins. None can be
    /// lost meanwhile, and the cursor's lock does not hinder the application.
    pub(crate) fn can_wait(&self) -> bool {
        let (Some(index), Some(header)) = (&self.files.index, &self.last_header) else {
            return false;
        };
        // A checkpoint that has no frames to copy would wait for the lock without writing a file,
        // so no event would wake the capture.
        let has_frames_to_copy = header.backfilled.max(header.attempted) < header.frames;
        has_frames_to_copy && index.holds_unused_lock(header) && !self.files.is_index_final
    }

    /// Returns the pages up to `last` in which the database file has the state that was read.
    /// Returns `None` while a write to the file is unexplained.
    pub(crate) fn common_pages(&self, last: u32) -> Option<CommonPages> {
        if self.files.evidence.has_unexplained_write {
            return None;
        }
        Some(CommonPages {
            last: last.min(self.position.min_page_count.unwrap_or(last)),
            except: self.position.pages.clone(),
            backfilled: self.last_header.map_or(0, |header| header.backfilled),
        })
    }

    /// Queues the new committed frames.
    pub(crate) fn poll(
        &mut self,
        events: &mut FileEvents,
        queue: &mut FrameQueue,
    ) -> Attempt<Poll> {
        // Events are taken only when these have been applied, so that the watcher's limit holds.
        if events.is_empty() {
            events.refresh();
            // `closing` counts the processes that have closed the index, but not yet the database.
            // A read-only connection does that without an event, so reset the count once the files
            // are quiet.
            if events.is_empty() && events.idle_time() >= CLOCK_TICK {
                self.files.evidence.closing = 0;
            }
        }

        loop {
            self.files.absorb(events, self.format.page_size)?;
            let presence = self.files.presence;
            let poll = if self.files.wal.is_some() {
                self.read(events, queue)?
            } else {
                self.poll_without_wal(events)?
            };
            let Some(poll) = poll else {
                // The files have changed, so look at them again.
                continue;
            };

            if poll == Poll::Current && presence == Presence::Removed {
                // A WAL that was deleted without a checkpoint takes its commits back, which is a
                // gap. Otherwise continue with the next WAL.
                require(self.is_checkpointed()?, MISSED)?;
                self.files.wal = None;
                self.files.presence = Presence::Absent;
                self.files.close_final_index();
                self.position = WalPosition::default();
                self.last_header = None;
                continue;
            }
            self.is_new = false;
            return Ok(poll);
        }
    }

    /// Polls while no WAL is open. Returns `None` if the files have changed meanwhile.
    fn poll_without_wal(&mut self, events: &mut FileEvents) -> Attempt<Option<Poll>> {
        match self.files.presence {
            Presence::Absent => {
                if self.has_work()? {
                    // A connection has the database open, so it must have a WAL elsewhere.
                    return Ok(Some(Poll::Unproven(HIDDEN)));
                }
                if self.refresh(events)? {
                    return Ok(None);
                }
                Ok(Some(Poll::Current))
            }
            Presence::Removed => Ok(Some(Poll::Current)),
            Presence::Present => {
                // The WAL was created, but the watcher could not open it.
                let is_present = AppFile::open(events.database(), FileRole::Wal)?.is_some();
                // If the WAL exists and no event explains the failure, its frames may have been
                // missed.
                require(self.refresh(events)? || !is_present, MISSED)?;
                Ok(Some(Poll::Unproven(MISSED)))
            }
        }
    }

    /// Returns true if a file has been created or removed.
    fn refresh(&mut self, events: &mut FileEvents) -> Attempt<bool> {
        if self.files.presence != Presence::Removed {
            events.refresh();
        }
        self.files.absorb(events, self.format.page_size)
    }

    fn wal(&self) -> &WalFile {
        self.files.wal.as_ref().expect("the WAL is open")
    }

    /// Reads the open WAL. Returns `None` if the files have changed, and it must be called again.
    fn read(&mut self, events: &mut FileEvents, queue: &mut FrameQueue) -> Attempt<Option<Poll>> {
        // If no checkpoint is running, the write has ended, and must be explained below.
        let has_finished_write =
            self.files.evidence.has_unexplained_write && !self.may_be_checkpointing()?;

        // Find the end of the committed frames: from the index, or else from the checksums.
        let header = self.locked_header()?;
        // A writer updates the index after its last event, so assume that a frame is on its way.
        self.files.evidence.recent_exposure = if header.is_some() {
            Exposure::Written
        } else {
            Exposure::NoFrame
        };
        self.files.evidence.recent_commits = header.map(|header| header.commits);
        let Recovery {
            end,
            has_invalid_commit,
        } = match &header {
            Some(header) => Recovery {
                end: end_of(header),
                has_invalid_commit: false,
            },
            None => self.recover()?,
        };
        // A connection that has the database locked may still be writing the invalid commit.
        let is_in_doubt = has_invalid_commit
            && self.files.presence == Presence::Present
            && self.database.lock()?.is_some();
        // The files have changed, or an index has appeared, since the end was determined.
        if self.refresh(events)? || (header.is_none() && self.trusted_header()?.is_some()) {
            return Ok(None);
        }

        // Prove that nothing was missed before the new frames.
        require(
            header.is_some() || !self.position.has_invalid_frame,
            INVALID_COMMIT,
        )?;
        // An invalid commit that was there at the start, and has no writer, is one that a recovery
        // would discard too.
        let is_abandoned = self.is_new && self.files.presence == Presence::Present;
        require(
            !has_invalid_commit || is_in_doubt || is_abandoned,
            INVALID_COMMIT,
        )?;
        self.check_database_writes(header, end, has_finished_write)?;
        self.continue_at(end, header)?;

        // Queue the new frames. If this stops early, the remaining ones count as overwritten.
        if self.position.end != end {
            self.files.evidence.exposure = Exposure::Overwritten;
            self.files.evidence.commits = None;
        }
        while self.position.end != end {
            if queue.is_full() {
                // Release the read lock until the next poll if the WAL has grown beyond the limit.
                self.release_beyond(end, LAGGING_WAL_LIMIT)?;
                return Ok(Some(Poll::Deferred));
            }
            self.read_chunk(end, queue)?;
        }
        if is_in_doubt {
            self.files.evidence.exposure = self.files.evidence.exposure.max(Exposure::Written);
            return Ok(Some(Poll::Unproven(INVALID_COMMIT)));
        }

        // All frames are read, so only the events since the start of this attempt still matter.
        self.position.is_recovered = header.is_none();
        self.files.evidence.exposure = self.files.evidence.recent_exposure;
        if let Some(header) = header {
            self.files.evidence.commits = self.files.evidence.recent_commits;
            self.verify_checkpoint(&header)?;
            // Wait long for a running checkpoint only if no frames are waiting to be recorded.
            let timeout = if queue.len() == 0 {
                MAX_CHECKPOINT_WAIT
            } else {
                SPIN_TIME
            };
            self.allow_restart(events, &header, timeout)?;
        }
        Ok(Some(Poll::Current))
    }

    /// Finds the committed frames by their checksums, unless the WAL is unchanged since it last
    /// did.
    fn recover(&self) -> Result<Recovery> {
        if self.position.is_recovered && self.files.evidence.exposure == Exposure::NoFrame {
            Ok(Recovery {
                end: self.position.end,
                has_invalid_commit: false,
            })
        } else {
            self.wal().recover(self.position.end)
        }
    }

    /// Queues the next chunk of the frames up to `end`, and advances the position.
    fn read_chunk(&mut self, end: End, queue: &mut FrameQueue) -> Attempt<()> {
        let frames = self
            .wal()
            .read(self.position.end.frames, end)?
            .ok_or(Stop::Gap(MISSED))?;

        // Refuse an implausible database size, as a checkpoint does. A later checkpoint may already
        // have shrunk the file, so use the largest size that has been seen.
        self.max_page_count = self
            .max_page_count
            .max(self.database.stored_pages(self.format.page_size)?);
        let max_pages = self
            .max_page_count
            .saturating_add(end.frames + SIZE_MARGIN_BYTES / self.format.page_size as u32);
        require(
            frames
                .iter()
                .all(|frame| frame.commit_size() <= Some(max_pages)),
            INCOMPLETE,
        )?;

        let last = frames.iter().next_back().expect("a chunk has a frame");
        self.max_page_count = self.max_page_count.max(last.commit_size().unwrap_or(0));
        self.position.end.frames += frames.len();
        self.position.last_frame = Some(last.header());
        self.position.last_page = Some((
            last.page_no().0,
            last.page()[..self.format.usable_size].to_vec(),
        ));
        self.position.has_invalid_frame |= frames.iter().any(|frame| !frame.has_salt(end.salt));
        self.position
            .pages
            .extend(frames.iter().map(|frame| frame.page_no().0));
        self.position.min_page_count = frames
            .iter()
            .filter_map(|frame| frame.commit_size())
            .chain(self.position.min_page_count)
            .min();
        queue.push(frames);
        Ok(())
    }

    /// Proves that no commit lies between the position and the frames up to `end`.
    fn continue_at(&mut self, end: End, header: Option<IndexHeader>) -> Attempt<()> {
        let read = self.position.end;
        // A new cursor has read no frame and no page, so it may start anywhere.
        if std::mem::take(&mut self.is_new) {
            // Start after the checkpointed frames. SQLite ignores them too, which matters after the
            // file was overwritten.
            let frames = header.map_or(0, |header| header.backfilled.min(end.frames));
            let last_frame = if frames > 0 {
                self.wal().frame_header(frames - 1)?
            } else {
                None
            };
            self.position = WalPosition {
                end: End { frames, ..end },
                last_frame,
                ..WalPosition::default()
            };
            self.skipped_frames = frames;
            return Ok(());
        }

        // In the same generation, the last frame that was read must still be in its place.
        if read.frames > 0 && read.salt == end.salt {
            let is_same = read.frames <= end.frames
                && self.wal().frame_header(read.frames - 1)? == self.position.last_frame;
            return require(is_same || self.has_restarted(read, end)?, MISSED);
        }

        // This is a new generation. Either the events prove that no unread frame was overwritten,
        // or the commit counter has advanced by exactly the commits of the new WAL. A restart is
        // visible in the index before its first write is reported, so an empty WAL needs a stricter
        // limit.
        let limit = if end.frames > 0 {
            Exposure::Checkpointed
        } else {
            Exposure::Written
        };
        let is_proved = self.files.evidence.exposure <= limit && self.is_checkpointed()?;
        let new_commits = header
            .zip(self.files.evidence.commits)
            .map(|(header, old)| header.commits.wrapping_sub(old));
        require(
            is_proved || (new_commits.is_some() && new_commits == self.wal().count_commits(end)?),
            MISSED,
        )?;
        self.position = WalPosition {
            end: End { frames: 0, ..end },
            ..WalPosition::default()
        };
        Ok(())
    }

    /// Returns true if the WAL has restarted since `end` was found to have nothing new.
    fn has_restarted(&self, read: End, end: End) -> Result<bool> {
        Ok(read == end && self.wal().read(0, End { frames: 1, ..end })?.is_none())
    }

    /// Returns true if the last frame that was read has reached the database file.
    fn is_checkpointed(&self) -> Result<bool> {
        let Some((no, page)) = &self.position.last_page else {
            return Ok(true);
        };
        let mut stored = vec![0; page.len()];
        self.database
            .file
            .read(&mut stored, self.format.offset(*no))?;
        Ok(stored == *page)
    }

    /// Fails if the file was overwritten after a complete checkpoint of the frames that were read.
    fn verify_checkpoint(&mut self, header: &IndexHeader) -> Attempt<()> {
        // The checkpoint is not complete, so the file need not have the page yet.
        if header.backfilled != header.frames {
            return Ok(());
        }
        // A later commit, in this WAL or the next, may have changed the page again. A difference
        // therefore counts only if `header` is still the newest state.
        if !self.is_checkpointed()?
            && let Some(index) = &self.files.index
            && index.header()? == Some(*header)
            && index.is_in_use()?
        {
            return Err(Stop::Gap(REWRITTEN));
        }
        // The file now has all frames that were read, so forget their pages.
        self.position.last_page = None;
        self.position.pages = BTreeSet::new();
        self.position.min_page_count = None;
        Ok(())
    }

    /// Returns true if a checkpoint holds its lock, or the database is locked exclusively, as it is
    /// for the checkpoint of the last close.
    fn may_be_checkpointing(&self) -> Result<bool> {
        let has_lock = match &self.files.index {
            Some(index) => index.is_checkpoint_running()?,
            None => false,
        };
        Ok(self.files.presence == Presence::Present
            && (has_lock || self.database.lock()? == Some(LockMode::Exclusive)))
    }

    /// Fails if the database file has been written without a checkpoint.
    fn check_database_writes(
        &mut self,
        header: Option<IndexHeader>,
        end: End,
        has_finished_write: bool,
    ) -> Attempt<()> {
        let old = std::mem::replace(&mut self.last_header, header);
        let evidence = &mut self.files.evidence;
        // A write is explained if the index shows a checkpoint since the last poll. A running or
        // killed checkpoint shows only in `attempted`, the frames that it aims to have copied.
        let is_explained = header.is_none_or(|header| {
            Some(backfill_of(header)) != old.map(backfill_of)
                || header.attempted > header.backfilled
                || std::mem::take(&mut evidence.is_index_written)
        });
        // Without any frame, no checkpoint can have written the file.
        let has_frames = end.frames > 0 || self.position.end.frames > 0 || self.is_new;
        if is_explained && has_frames {
            evidence.has_unexplained_write = false;
        }
        if let Some(new) = header
            && let Some(old) = old
            && new.backfilled > old.backfilled
        {
            self.position.checkpoints += 1;
        }
        if has_finished_write && evidence.has_unexplained_write {
            return Err(Stop::Gap(REWRITTEN));
        }
        Ok(())
    }

    /// Returns the index's header if it says what is committed.
    fn trusted_header(&self) -> Result<Option<IndexHeader>> {
        match &self.files.index {
            // The last connection checkpoints everything before it deletes the index.
            Some(index) if self.files.is_index_final => {
                let Some(header) = index.header()? else {
                    return Ok(None);
                };
                let has_closed = self.files.presence == Presence::Removed
                    || self.files.evidence.has_unexplained_write;
                Ok((header.backfilled == header.frames && has_closed).then_some(header))
            }
            Some(index) if self.files.presence == Presence::Present && index.is_in_use()? => {
                index.header()
            }
            _ => Ok(None),
        }
    }

    /// Like `trusted_header`, but first prevents a restart if there are frames to protect. An index
    /// that is not in use is unlocked, because the recovery of old releases needs its read locks.
    fn locked_header(&mut self) -> Result<Option<IndexHeader>> {
        let header = self.trusted_header()?;
        // The last connection has deleted a final index, so its header can no longer change.
        if self.files.is_index_final {
            return Ok(header);
        }
        let Some(index) = &mut self.files.index else {
            return Ok(header);
        };
        let Some(header) = header else {
            index.keep(Hold::Nothing)?;
            return Ok(None);
        };

        let hold = index.hold();
        let is_read = self.position.end == end_of(&header);
        // Keep allowing a restart while all frames are read and checkpointed.
        let may_restart = hold == Hold::Checkpoints
            && is_read
            && (header.is_torn || header.backfilled == header.frames);
        if !may_restart {
            index.prevent_restart(&header)?;
        }
        // The WAL may have changed before the new lock was taken, so read the header again.
        if index.hold() == hold {
            Ok(Some(header))
        } else {
            index.header()
        }
    }

    /// Releases the read lock until the next poll, if the WAL exceeds `limit`.
    fn release_beyond(&mut self, end: End, limit: WalLimit) -> Result<()> {
        let is_too_long =
            end.frames > limit.frames && self.position.checkpoints > limit.checkpoints;
        if is_too_long && let Some(index) = &mut self.files.index {
            index.keep(Hold::Nothing)?;
        }
        Ok(())
    }

    /// Lets the WAL restart if it is fully checkpointed, after waiting up to `timeout` for a
    /// running checkpoint. All frames of `header` must have been read.
    fn allow_restart(
        &mut self,
        events: &mut FileEvents,
        header: &IndexHeader,
        timeout: Duration,
    ) -> Attempt<()> {
        self.release_beyond(end_of(header), WAL_LIMIT)?;
        // The exchange of locks is due once a checkpoint covers all frames, or is about to.
        let is_due = !self.files.is_index_final
            && (header.is_torn || header.attempted.max(header.backfilled) == header.frames);
        let Some(index) = &mut self.files.index else {
            return Ok(());
        };
        if !is_due || !matches!(index.hold(), Hold::Restart(_)) {
            return Ok(());
        }

        // A running checkpoint holds read lock 0 exclusively, so wait for that lock.
        let start = Instant::now();
        while !index.try_take(Hold::Checkpoints)? {
            let waited = start.elapsed();
            if waited >= timeout {
                return Ok(());
            }
            if waited > SPIN_TIME {
                thread::sleep(CHECKPOINT_POLL_INTERVAL);
            }
        }

        // Exchange the locks only if no frame has been added. The recovery after a torn header
        // needs all of the read locks 1 to 4 in old releases, so a torn header counts as safe too.
        let is_safe = |now: &IndexHeader| {
            end_of(now) == end_of(header) && (now.is_torn || now.backfilled == now.frames)
        };
        let Some(safe) = index.header()?.filter(is_safe) else {
            index.release(Hold::Checkpoints)?;
            return Ok(());
        };
        index.keep(Hold::Checkpoints)?;
        // Fail if the file was overwritten after the checkpoint of the frames that were read.
        self.verify_checkpoint(&safe)?;

        // The events so far concern frames that have been read, unless another checkpoint has run.
        let is_unchanged = |now: IndexHeader| {
            end_of(&now) == end_of(header) || (now.follows(header) && now.attempted == 0)
        };
        if !self.refresh(events)? && self.trusted_header()?.is_some_and(is_unchanged) {
            self.files.evidence.exposure = Exposure::Written;
        }
        Ok(())
    }
}
