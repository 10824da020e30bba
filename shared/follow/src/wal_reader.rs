//! Follows a file in WAL mode: compares it once, and then reads each committed frame.

use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use maniac_disk::Stat;

use crate::comparison::{Progress, compare};
use crate::database_file::{AppFile, DatabaseFile};
use crate::error::Result;
use crate::frame_queue::{FrameQueue, Poll};
use crate::recorder::Recorder;
use crate::wal_file::{Frame, FrameHeader, Frames, Salt, WalFile};
use crate::wal_index::{Hold, IndexHeader, WalIndex};

/// File times may have this granularity. A change is detectable once the previous one is older.
const CLOCK_TICK: Duration = Duration::from_millis(20);
/// The reader spins for a checkpoint's end, because the next commit may follow within microseconds.
const SPIN_TIME: Duration = Duration::from_millis(1);
const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_micros(50);
const MAX_CHECKPOINT_WAIT: Duration = Duration::from_millis(50);
/// Beyond this limit, the reader stops preventing restarts, and verifies that it missed nothing.
const WAL_LIMIT: WalLimit = WalLimit { frames: 16_000, checkpoints: 200 };
/// The limit while the reader lags. A restart then overwrites unread frames, and causes a resync.
const LAGGING_WAL_LIMIT: WalLimit = WalLimit { frames: 64_000, checkpoints: 20 };
const CHANGING: &str = "another program is rewriting it";

/// A WAL exceeds a limit if it has more frames, although more checkpoints have been seen.
struct WalLimit {
    frames: u32,
    checkpoints: u32,
}

/// The frames that have been read.
#[derive(Clone, Copy, Default)]
struct Position {
    salt: Salt,
    frames: u32,
    /// The header of the last one. It changes if a recovery has taken that frame back.
    last_frame: Option<FrameHeader>,
    /// The commit counter when all frames had last been read.
    commits: u32,
    /// The number of checkpoints that were seen in this generation, and the newest one's progress.
    checkpoints: u32,
    backfilled: u32,
    /// The number of checkpointed frames when the last of them was found in the database file.
    verified: u32,
}

impl Position {
    fn advance(&mut self, frames: &Frames) {
        self.frames += frames.len();
        self.last_frame = frames.iter().next_back().map(|frame| frame.header());
    }

    fn count_checkpoint(&mut self, header: &IndexHeader) {
        self.checkpoints += u32::from(header.backfilled > self.backfilled);
        self.backfilled = header.backfilled;
    }

    fn is_at(&self, header: &IndexHeader) -> bool {
        (self.salt, self.frames) == (header.salt, header.frames)
    }
}

/// The checkpoint state between two checkpoints. Only a checkpoint may write the database file.
type Backfill = (Salt, u32, u32);

fn backfill_of(header: &IndexHeader) -> Backfill {
    (header.salt, header.backfilled, header.attempted)
}

pub struct WalReader {
    database: DatabaseFile,
    page_size: usize,
    wal: Option<WalFile>,
    index: Option<WalIndex>,
    /// The index's header before the comparison, while no process is known to have used the index.
    unconfirmed: Option<Option<IndexHeader>>,
    position: Position,
    /// The database file and the checkpoints as they were last examined.
    examined: (Stat, Option<Backfill>),
}

impl WalReader {
    /// Locks the files, and commits the difference between their current state and the branch.
    pub fn open(
        database: DatabaseFile,
        page_size: usize,
        writer: &mut Recorder,
        progress: Progress<'_>,
    ) -> Result<WalReader> {
        database.lock_shared()?;
        // With a rollback journal, the lock would block the application's commits.
        if !database.header()?.is_some_and(|header| header.is_wal && header.page_size == page_size) {
            return Err(database.busy(CHANGING));
        }
        let index = AppFile::open(database.sibling("-shm"))?.map(WalIndex::new);
        let unconfirmed = Some(index.as_ref().map(WalIndex::header).transpose()?.flatten());
        let (examined, position) = ((database.file.stat()?, None), Position::default());
        let mut reader = WalReader { database, page_size, wal: None, index, unconfirmed, position, examined };
        if !reader.try_join()? {
            thread::sleep(CLOCK_TICK);
            compare(&reader.database, page_size, writer, progress)?;
            let committed = reader.open_wal()?.map(WalFile::recover).transpose()?.unwrap_or_default();
            let page_count = reader.overlay(committed.0, 0..committed.1, writer, progress);
            if reader.database.file.stat()? == reader.examined.0 && !reader.try_join()? {
                writer.commit_comparison(page_count?.map_or_else(|| reader.database.page_count(), Ok)?, true)?;
                return Ok(reader);
            }
            writer.rollback()?;
        }
        reader.compare_in_use(writer, progress).map(|()| reader)
    }

    /// Compares a database that the application has open. Checkpoints may tear the pages that are
    /// read from the file, but the frames that they copy stay in the WAL, and replace those pages.
    fn compare_in_use(&mut self, writer: &mut Recorder, progress: Progress<'_>) -> Result<()> {
        let before = if self.try_join()? { self.locked_header()? } else { None };
        let before = before.ok_or_else(|| self.database.busy(CHANGING))?;
        self.is_rewritten()?;
        compare(&self.database, self.page_size, writer, progress)?;
        let file_pages = self.database.page_count();
        let header = self.locked_header()?.ok_or_else(|| self.database.busy(CHANGING))?;
        // SQLite ignores checkpointed frames too, which matters after the file was overwritten.
        let first = if before.salt == header.salt { before.backfilled.min(header.frames) } else { 0 };
        let page_count = self.overlay(header.salt, first..header.frames, writer, progress)?;
        (self.position.commits, self.position.verified) = (header.commits, first);
        if self.has_foreign_changes()? {
            return Err(self.database.busy(CHANGING));
        }
        writer.commit_comparison(page_count.map_or(file_pages, Ok)?, true)
    }

    /// Writes frames over the file's pages. Returns the database's page count, if there are any.
    fn overlay(
        &mut self,
        salt: Salt,
        Range { start, end }: Range<u32>,
        writer: &mut Recorder,
        progress: Progress<'_>,
    ) -> Result<Option<u32>> {
        self.position = Position { salt, frames: start.saturating_sub(1), ..Position::default() };
        if start > 0 {
            self.read_frames(start)?;
        }
        let (mut page_count, page_size) = (None, self.page_size as u64);
        while self.position.frames < end {
            let frames = self.read_frames(end)?;
            frames.iter().try_for_each(|frame| writer.write_if_changed(frame.page_no(), frame.page()))?;
            page_count = frames.iter().next_back().and_then(|frame| frame.commit_size());
            progress(u64::from(self.position.frames) * page_size, u64::from(end) * page_size)?;
        }
        Ok(page_count)
    }

    /// Queues new frames. With `examines_files`, also detects changes that bypass the WAL.
    pub fn poll(&mut self, queue: &mut FrameQueue, examines_files: bool) -> Result<Poll> {
        if self.unconfirmed.is_some() {
            let is_unchanged = self.database.file.stat()? == self.examined.0 && self.is_in_place();
            if !self.try_join()? {
                return Ok(if is_unchanged { Poll::Current } else { Poll::Gap });
            }
            // Without a checkpoint, the WAL still has all commits since the comparison.
            let Some(header) = self.locked_header()? else { return Ok(Poll::Gap) };
            let is_same_wal = self.position.frames > 0 && self.position.salt == header.salt;
            if !is_same_wal && self.database.file.stat()? != self.examined.0 {
                return Ok(Poll::Gap);
            }
            self.examined.1 = Some(backfill_of(&header)).filter(|_| header.backfilled == 0);
        }
        let is_changed = match self.index().hold() {
            _ if !examines_files => false,
            Hold::Checkpoints => !self.is_in_place(),
            _ => self.has_foreign_changes()?,
        };
        if is_changed {
            return Ok(Poll::Gap);
        }
        let Some(header) = self.index().header()? else { return Ok(Poll::Gap) };
        let hold = self.index().hold();
        let blocks_nothing = header.is_torn || header.backfilled == header.frames || hold != Hold::Checkpoints;
        if hold == Hold::Checkpoints {
            // No checkpoint can write the file while this lock is held.
            if self.database.file.stat()? != self.examined.0 {
                return Ok(Poll::Gap);
            }
            self.examined.1 = Some(backfill_of(&header));
        }
        if self.position.is_at(&header) && !matches!(hold, Hold::Restart(_)) && blocks_nothing {
            return Ok(Poll::Current);
        }
        let Some(header) = self.locked_header()? else { return Ok(Poll::Gap) };
        if !self.continues(&header, hold)? {
            return Ok(Poll::Gap);
        }
        self.position.count_checkpoint(&header);
        while self.position.frames < header.frames {
            if queue.is_full() {
                self.release_beyond(&header, LAGGING_WAL_LIMIT)?;
                return Ok(Poll::Deferred);
            }
            queue.push(self.read_frames(header.frames)?);
        }
        self.position.commits = header.commits;
        self.allow_restart(&header, if queue.is_empty() { MAX_CHECKPOINT_WAIT } else { Duration::ZERO })
    }

    /// Returns true if the WAL continues at the position, which a restart resets. `hold` is the
    /// lock that was held since the last poll.
    fn continues(&mut self, header: &IndexHeader, hold: Hold) -> Result<bool> {
        let Position { salt, frames, last_frame, commits, .. } = self.position;
        if frames > 0 && salt == header.salt {
            let Some(wal) = self.open_wal()? else { return Ok(false) };
            return Ok(frames <= header.frames && wal.frame_header(frames - 1)? == last_frame);
        }
        self.position = Position { salt: header.salt, ..Position::default() };
        Ok(match hold {
            Hold::Checkpoints => true,
            Hold::Restart(_) => frames == 0,
            Hold::Nothing => {
                let found = self.open_wal()?.map(|wal| wal.count_commits(header.frames)).transpose()?;
                found == Some(header.commits.wrapping_sub(commits))
            }
        })
    }

    /// Releases the read lock until the next poll, and returns true, if the WAL exceeds `limit`.
    fn release_beyond(&mut self, header: &IndexHeader, limit: WalLimit) -> Result<bool> {
        let is_too_long = header.frames > limit.frames && self.position.checkpoints > limit.checkpoints;
        Ok(is_too_long && self.index().exchange(Hold::Nothing, |_| Ok(true))?.is_some())
    }

    /// Lets the WAL restart if it is fully checkpointed, after waiting up to `timeout` for a running
    /// checkpoint. All frames of `header` must have been read.
    fn allow_restart(&mut self, header: &IndexHeader, timeout: Duration) -> Result<Poll> {
        if self.release_beyond(header, WAL_LIMIT)? {
            return Ok(Poll::Current);
        }
        let (position, start) = (self.position, Instant::now());
        let is_checkpointing = position.frames > 0 && header.attempted.max(header.backfilled) == position.frames;
        if !is_checkpointing && !header.is_torn {
            return Ok(Poll::Current);
        }
        // After the exchange, a restart may overwrite this frame.
        let is_verified = header.is_torn || position.verified == position.frames;
        let last = if is_verified { None } else { Some(self.frames(position.frames - 1, position.frames)?) };
        let WalReader { database, index: Some(index), examined, .. } = self else { return Ok(Poll::Current) };
        let mut is_checkpointed = false;
        // The recovery after a torn header needs all of the read locks 1 to 4 in old releases.
        let mut is_safe = |index: &WalIndex| {
            let now = index.header()?.filter(|now| position.is_at(now));
            is_checkpointed = now.is_some_and(|now| now.backfilled == now.frames);
            let is_safe = is_checkpointed || now.is_some_and(|now| now.is_torn);
            if is_safe {
                *examined = (database.file.stat()?, None);
            }
            Ok(is_safe)
        };
        while index.exchange(Hold::Checkpoints, &mut is_safe)?.is_none() && start.elapsed() < timeout {
            if start.elapsed() > SPIN_TIME {
                thread::sleep(CHECKPOINT_POLL_INTERVAL);
            }
        }
        match last.iter().flat_map(Frames::iter).next() {
            Some(frame) if is_checkpointed && !self.is_in_file(frame)? => Ok(Poll::Gap),
            _ => Ok(Poll::Current),
        }
    }

    /// Prevents a restart, and then reads the index's header. Returns `None` if it is invalid.
    fn locked_header(&mut self) -> Result<Option<IndexHeader>> {
        let start = Instant::now();
        while let Some(header) = self.index().header()? {
            if self.index().prevent_restart(&header)? {
                return self.index().header();
            } else if start.elapsed() > Duration::from_secs(1) {
                return Err(self.database.busy("a process keeps its WAL locked"));
            }
            thread::sleep(CHECKPOINT_POLL_INTERVAL);
        }
        Ok(None)
    }

    /// Joins the users of the index if it is known to be valid. Until then, checkpoints are blocked.
    fn try_join(&mut self) -> Result<bool> {
        let Some(initial) = self.unconfirmed else { return Ok(true) };
        if self.index.is_none() {
            self.index = AppFile::open(self.database.sibling("-shm"))?.map(WalIndex::new);
        }
        let Some(index) = &mut self.index else { return Ok(false) };
        index.exchange(Hold::Checkpoints, |_| Ok(true))?;
        if index.try_join(initial)? {
            self.unconfirmed = None;
        }
        Ok(self.unconfirmed.is_none())
    }

    fn index(&mut self) -> &mut WalIndex {
        self.index.as_mut().expect("the index has been joined")
    }

    fn open_wal(&mut self) -> Result<Option<&WalFile>> {
        if self.wal.is_none() {
            let file = AppFile::open(self.database.sibling("-wal"))?;
            self.wal = file.map(|file| WalFile { file, page_size: self.page_size });
        }
        Ok(self.wal.as_ref())
    }

    /// Reads one chunk of the frames from `first` up to `end`.
    fn frames(&mut self, first: u32, end: u32) -> Result<Frames> {
        let frames = self.open_wal()?.map(|wal| wal.read(first, end)).transpose()?;
        frames.ok_or_else(|| self.database.busy("its WAL has been deleted while it is in use"))
    }

    fn read_frames(&mut self, end: u32) -> Result<Frames> {
        let frames = self.frames(self.position.frames, end)?;
        self.position.advance(&frames);
        Ok(frames)
    }

    fn has_foreign_changes(&mut self) -> Result<bool> {
        Ok(!self.is_in_place() || self.is_rewritten()? || self.is_checkpoint_undone()?)
    }

    fn is_in_file(&self, frame: Frame<'_>) -> Result<bool> {
        let mut page = vec![0; self.page_size];
        self.database.file.read(&mut page, u64::from(frame.page_no().0 - 1) * self.page_size as u64)?;
        Ok(page == frame.page())
    }

    /// Returns true if the file lacks the page that a new checkpoint has copied last. The change
    /// time cannot reveal an overwrite that follows a checkpoint closely.
    fn is_checkpoint_undone(&mut self) -> Result<bool> {
        let Position { salt, verified, .. } = self.position;
        let header = self.index().header()?.filter(|header| header.salt == salt && header.backfilled > verified);
        let (Some(header), Hold::Restart(_)) = (header, self.index().hold()) else { return Ok(false) };
        let mut next = header.backfilled;
        self.position.verified = next;
        let last = self.frames(next - 1, next)?;
        let last = last.iter().next().expect("a chunk has a frame");
        if self.is_in_file(last)? {
            return Ok(false);
        }
        // A checkpoint skips or replaces a page that has a later frame.
        let end = self.index().header()?.map_or(0, |header| header.frames);
        while next < end {
            let later = self.frames(next, end)?;
            if later.iter().any(|frame| frame.page_no() == last.page_no() || frame.truncates(last.page_no())) {
                return Ok(false);
            }
            next += later.len();
        }
        Ok(true)
    }

    fn is_in_place(&self) -> bool {
        let others = self.wal.iter().map(|wal| &wal.file).chain(self.index.iter().map(|index| &index.file));
        others.chain([&self.database.file]).all(AppFile::is_in_place)
    }

    /// Returns true if the database file has changed since the last call, without a checkpoint.
    fn is_rewritten(&mut self) -> Result<bool> {
        let backfill = |index: &WalIndex| -> Result<Option<Backfill>> {
            let header = if index.is_checkpoint_running()? { None } else { index.header()? };
            Ok(header.as_ref().map(backfill_of))
        };
        let (before, stat, after) = (backfill(self.index())?, self.database.file.stat()?, backfill(self.index())?);
        let (old_stat, old_backfill) =
            std::mem::replace(&mut self.examined, (stat, before.filter(|_| before == after)));
        Ok(old_backfill.is_some() && old_backfill == self.examined.1 && old_stat != stat)
    }
}
