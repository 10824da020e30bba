//! Reads each committed frame once, across restarts and deletions of the WAL, or reports a gap.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use maniac_disk::os::LockMode;

use crate::error::{FollowError, Result};
use crate::files::app_file::{AppFile, Role};
use crate::files::database::{DatabaseFile, DatabaseHeader, INCOMPLETE};
use crate::files::events::{CLOCK_TICK, FileEvents};
use crate::poll::{Attempt, Poll, Stop, require};
use crate::resume::baseline::CommonPages;
use crate::wal::files::{Exposure, MISSED, Presence, REWRITTEN, WalFiles};
use crate::wal::frame_queue::FrameQueue;
use crate::wal::index::{Hold, IndexHeader, WalIndex};
use crate::wal::log_file::{End, FrameHeader, Recovery, Salt, WalFile};

/// The cursor spins for a checkpoint's end, because the next commit may follow within microseconds.
const SPIN_TIME: Duration = Duration::from_millis(1);
const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_micros(50);
const MAX_CHECKPOINT_WAIT: Duration = Duration::from_millis(50);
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
struct Position {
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

pub(crate) struct WalCursor {
    pub database: DatabaseFile,
    pub format: DatabaseHeader,
    /// The number of frames that were not read, because they were checkpointed at the start.
    pub skipped_frames: u32,
    files: WalFiles,
    position: Position,
    /// The index's header at the last poll.
    last_header: Option<IndexHeader>,
    /// The largest size of the database that has been seen.
    max_page_count: u32,
    /// No frame and no page has been read, so the cursor may start anywhere.
    is_new: bool,
}

impl WalCursor {
    pub(crate) fn new(database: DatabaseFile, format: DatabaseHeader) -> WalCursor {
        let (files, position) = Default::default();
        WalCursor {
            database,
            format,
            skipped_frames: 0,
            files,
            position,
            last_header: None,
            max_page_count: format.page_count.unwrap_or(0),
            is_new: true,
        }
    }

    /// Returns true if something has changed that raises no file event.
    pub(crate) fn has_work(&self) -> Result<bool> {
        match self.files.presence {
            Presence::Absent => Ok(self.database.lock()? == Some(LockMode::Shared)),
            _ => Ok(self.trusted_header()? != self.last_header),
        }
    }

    /// Returns true if new frames may stay unread until the next checkpoint begins. None can be lost
    /// meanwhile, and the cursor's lock does not hinder the application.
    pub(crate) fn can_wait(&self) -> bool {
        let (Some(index), Some(header)) = (&self.files.index, &self.last_header) else {
            return false;
        };
        // A checkpoint that has no frames to copy would wait for the lock without writing a file.
        let has_frames_to_copy = header.backfilled.max(header.attempted) < header.frames;
        has_frames_to_copy && index.holds_unused_lock(header) && !self.files.is_index_final
    }

    /// Returns the pages up to `last` in which the database file has the state that was read.
    /// Returns `None` while a write to the file is unexplained.
    pub(crate) fn common_pages(&self, last: u32) -> Option<CommonPages> {
        (!self.files.evidence.has_unexplained_write).then(|| CommonPages {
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
            // A read-only connection closes its database without an event.
            if events.is_empty() && events.idle_time() >= CLOCK_TICK {
                self.files.evidence.closing = 0;
            }
        }
        loop {
            self.files.absorb(events, self.format.page_size)?;
            let presence = self.files.presence;
            let is_open = self.files.wal.is_some();
            let poll = match presence {
                _ if is_open => self.read(events, queue)?,
                Presence::Absent if self.has_work()? => Some(Poll::Unproven(HIDDEN)),
                Presence::Absent => (!self.refresh(events)?).then_some(Poll::Current),
                Presence::Removed => Some(Poll::Current),
                Presence::Present => {
                    let is_present = AppFile::open(events.database(), Role::Wal)?.is_some();
                    require(self.refresh(events)? || !is_present, MISSED)?;
                    Some(Poll::Unproven(MISSED))
                }
            };
            match poll {
                Some(Poll::Current) if presence == Presence::Removed => {
                    // A WAL that was deleted without a checkpoint takes its commits back.
                    require(self.is_checkpointed()?, MISSED)?;
                    self.files.wal = None;
                    self.files.presence = Presence::Absent;
                    self.files.index.take_if(|_| self.files.is_index_final);
                    (self.position, self.last_header) = Default::default();
                }
                Some(poll) => {
                    self.is_new = false;
                    return Ok(poll);
                }
                None => {}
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
        let has_finished_write =
            self.files.evidence.has_unexplained_write && !self.may_be_checkpointing()?;
        let header = self.locked_header()?;
        // A writer updates the index after its last event.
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
        let is_in_doubt = has_invalid_commit
            && self.files.presence == Presence::Present
            && self.database.lock()?.is_some();
        if self.refresh(events)? || (header.is_none() && self.trusted_header()?.is_some()) {
            return Ok(None);
        }
        require(
            header.is_some() || !self.position.has_invalid_frame,
            INVALID_COMMIT,
        )?;
        let is_abandoned = self.is_new && self.files.presence == Presence::Present;
        require(
            !has_invalid_commit || is_in_doubt || is_abandoned,
            INVALID_COMMIT,
        )?;
        self.check_database_writes(header, end, has_finished_write)?;
        self.continue_at(end, header)?;
        if self.position.end != end {
            self.files.evidence.exposure = Exposure::Overwritten;
            self.files.evidence.commits = None;
        }
        while self.position.end != end {
            if queue.is_full() {
                self.release_beyond(end, LAGGING_WAL_LIMIT)?;
                return Ok(Some(Poll::Deferred));
            }
            self.read_chunk(end, queue)?;
        }
        if is_in_doubt {
            self.files.evidence.exposure = self.files.evidence.exposure.max(Exposure::Written);
            return Ok(Some(Poll::Unproven(INVALID_COMMIT)));
        }
        self.position.is_recovered = header.is_none();
        self.files.evidence.exposure = self.files.evidence.recent_exposure;
        if let Some(header) = header {
            self.files.evidence.commits = self.files.evidence.recent_commits;
            self.verify_checkpoint(&header)?;
            self.allow_restart(
                events,
                &header,
                if queue.len() == 0 {
                    MAX_CHECKPOINT_WAIT
                } else {
                    SPIN_TIME
                },
            )?;
        }
        Ok(Some(Poll::Current))
    }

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

    fn read_chunk(&mut self, end: End, queue: &mut FrameQueue) -> Attempt<()> {
        let frames = self
            .wal()
            .read(self.position.end.frames, end)?
            .ok_or(Stop::Gap(MISSED))?;
        // A checkpoint applies the same limit, which allows for the unused page of the lock bytes.
        // A later checkpoint may already have shrunk the file.
        self.max_page_count = self
            .max_page_count
            .max(self.database.stored_pages(self.format.page_size)?);
        let max_pages = self
            .max_page_count
            .saturating_add(end.frames + (1 << 16) / self.format.page_size as u32);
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
        if std::mem::take(&mut self.is_new) {
            // SQLite ignores checkpointed frames too, which matters after the file was overwritten.
            let frames = header.map_or(0, |header| header.backfilled.min(end.frames));
            let last_frame = frames
                .checked_sub(1)
                .map(|last| self.wal().frame_header(last))
                .transpose()?
                .flatten();
            self.position = Position {
                end: End { frames, ..end },
                last_frame,
                ..Position::default()
            };
            self.skipped_frames = frames;
            return Ok(());
        } else if read.frames > 0 && read.salt == end.salt {
            let is_same = read.frames <= end.frames
                && self.wal().frame_header(read.frames - 1)? == self.position.last_frame;
            return require(is_same || self.has_restarted(read, end)?, MISSED);
        }
        // A restart is visible in the index before its first write is reported.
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
        self.position = Position {
            end: End { frames: 0, ..end },
            ..Position::default()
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
        if header.backfilled == header.frames {
            // A later commit, in this WAL or the next, may have changed the page again.
            let is_newest = |index: &WalIndex| {
                Ok::<_, FollowError>(index.header()? == Some(*header) && index.is_in_use()?)
            };
            require(
                self.is_checkpointed()?
                    || !self.files.index.as_ref().map_or(Ok(false), is_newest)?,
                REWRITTEN,
            )?;
            (
                self.position.last_page,
                self.position.pages,
                self.position.min_page_count,
            ) = Default::default();
        }
        Ok(())
    }

    fn may_be_checkpointing(&self) -> Result<bool> {
        let has_lock = self
            .files
            .index
            .as_ref()
            .map_or(Ok(false), WalIndex::is_checkpoint_running)?;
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
        // A checkpoint whose process was killed has written pages, and has left no new state.
        let is_explained = header.is_none_or(|header| {
            Some(backfill_of(header)) != old.map(backfill_of)
                || header.attempted > header.backfilled
                || std::mem::take(&mut evidence.is_index_written)
        });
        let has_frames = end.frames > 0 || self.position.end.frames > 0 || self.is_new;
        evidence.has_unexplained_write &= !(is_explained && has_frames);
        self.position.checkpoints += u32::from(
            header
                .zip(old)
                .is_some_and(|(new, old)| new.backfilled > old.backfilled),
        );
        require(
            !(has_finished_write && evidence.has_unexplained_write),
            REWRITTEN,
        )
    }

    /// Returns the index's header if it says what is committed.
    fn trusted_header(&self) -> Result<Option<IndexHeader>> {
        match &self.files.index {
            // The last connection checkpoints everything before it deletes the index.
            Some(index) if self.files.is_index_final => {
                let header = index
                    .header()?
                    .filter(|header| header.backfilled == header.frames);
                Ok(header.filter(|_| {
                    self.files.presence == Presence::Removed
                        || self.files.evidence.has_unexplained_write
                }))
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
        let Some(index) = self
            .files
            .index
            .as_mut()
            .filter(|_| !self.files.is_index_final)
        else {
            return Ok(header);
        };
        let Some(header) = header else {
            return index.keep(Hold::Nothing).map(|()| None);
        };
        let hold = index.hold();
        let is_read = self.position.end == end_of(&header);
        if !(hold == Hold::Checkpoints
            && is_read
            && (header.is_torn || header.backfilled == header.frames))
        {
            index.prevent_restart(&header)?;
        }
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
        self.files
            .index
            .as_mut()
            .filter(|_| is_too_long)
            .map_or(Ok(()), |index| index.keep(Hold::Nothing))
    }

    /// Lets the WAL restart if it is fully checkpointed, after waiting up to `timeout` for a running
    /// checkpoint. All frames of `header` must have been read.
    fn allow_restart(
        &mut self,
        events: &mut FileEvents,
        header: &IndexHeader,
        timeout: Duration,
    ) -> Attempt<()> {
        self.release_beyond(end_of(header), WAL_LIMIT)?;
        let is_due = !self.files.is_index_final
            && (header.is_torn || header.attempted.max(header.backfilled) == header.frames);
        let Some(index) = self
            .files
            .index
            .as_mut()
            .filter(|index| is_due && matches!(index.hold(), Hold::Restart(_)))
        else {
            return Ok(());
        };
        let start = Instant::now();
        while !index.try_take(Hold::Checkpoints)? {
            match start.elapsed() {
                waited if waited >= timeout => return Ok(()),
                waited if waited > SPIN_TIME => thread::sleep(CHECKPOINT_POLL_INTERVAL),
                _ => {}
            }
        }
        // The recovery after a torn header needs all of the read locks 1 to 4 in old releases.
        let is_safe = |now: &IndexHeader| {
            end_of(now) == end_of(header) && (now.is_torn || now.backfilled == now.frames)
        };
        let Some(safe) = index.header()?.filter(is_safe) else {
            return Ok(index.release(Hold::Checkpoints)?);
        };
        index.keep(Hold::Checkpoints)?;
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
