//! The changes of one database's files, in the order in which they happened.
//!
//! The kernel reports no events on some file systems, for writes through a mapping or a hard link,
//! and beyond its limits. The files' metadata is therefore compared too, and a change without an
//! event is replaced by the events that prove least.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use maniac_disk::os::Os;
use maniac_disk::{Disk, Stat};

use crate::files::app_file::{AppFile, FileRole};
use crate::files::watcher::{Event, Subscription};
use crate::scheduler::Waker;

/// Two writes within this time may leave the same change time.
pub(crate) const CLOCK_TICK: Duration = Duration::from_millis(20);
/// Replaces `CLOCK_TICK` on a file system that records whole seconds.
const COARSE_CLOCK_TICK: Duration = Duration::from_secs(2);
const NS_PER_SECOND: i128 = 1_000_000_000;
const NS_PER_MS: i128 = 1_000_000;

type ByRole<T> = [T; FileRole::ALL.len()];

/// Returns the time after which another write will certainly change the file's change time.
pub(crate) fn time_to_next_tick(stat: &Stat, now_ms: i64) -> Duration {
    // A time without a fraction suggests a file system that records whole seconds.
    let tick = if stat.changed_ns % NS_PER_SECOND == 0 {
        COARSE_CLOCK_TICK
    } else {
        CLOCK_TICK
    };
    let changed_ms = (stat.changed_ns / NS_PER_MS) as i64;
    tick.saturating_sub(Duration::from_millis(now_ms.abs_diff(changed_ms)))
}

/// Whether the kernel reports the changes of the files.
#[derive(Clone, Copy, PartialEq)]
enum Reporting {
    /// No file has changed yet.
    Untested,
    /// The kernel has reported the newest change.
    Works,
    /// It has missed the newest change, or cannot watch the files.
    Failed,
}

/// Queues the events of one database's files, from the kernel or from comparing their metadata.
pub(crate) struct FileEvents {
    paths: ByRole<PathBuf>,
    status_file: PathBuf,
    waker: Waker,
    /// The subscription, and the identity of the directory that it watches.
    subscription: Option<(Subscription, (u64, u64))>,
    queue: VecDeque<Event>,
    stats: ByRole<Option<Stat>>,
    /// The time before `stats` was read, in milliseconds since the Unix epoch.
    verified_ms: i64,
    /// The files that have had an event since `stats` was read.
    touched: ByRole<bool>,
    reporting: Reporting,
    ends_with_write: bool,
    last_change: Instant,
    /// The time of the last event of the database itself, which is usually a checkpoint.
    last_database_change: Option<Instant>,
}

impl FileEvents {
    pub(crate) fn new(database: &Path, status_file: &Path, waker: Waker) -> FileEvents {
        FileEvents {
            paths: FileRole::ALL.map(|role| role.path(database)),
            status_file: status_file.to_owned(),
            waker,
            subscription: None,
            queue: VecDeque::new(),
            stats: ByRole::default(),
            verified_ms: 0,
            touched: ByRole::default(),
            reporting: Reporting::Untested,
            ends_with_write: false,
            last_change: Instant::now(),
            last_database_change: None,
        }
    }

    pub(crate) fn database(&self) -> &Path {
        &self.paths[FileRole::Database as usize]
    }

    /// Returns the metadata of the database at the last restart or verification.
    pub(crate) fn database_stat(&self) -> Option<Stat> {
        self.stats[FileRole::Database as usize]
    }

    /// Like [`FileEvents::database_stat`], but only if each later write changes the metadata.
    pub(crate) fn stable_database_stat(&self) -> Option<Stat> {
        self.database_stat()
            .filter(|stat| time_to_next_tick(stat, self.verified_ms).is_zero())
    }

    fn directory(&self) -> &Path {
        self.database().parent().unwrap_or(self.database())
    }

    /// Begins a new sequence of events, in which the existing files count as just created.
    pub(crate) fn restart(&mut self) {
        self.stop();
        self.subscribe();
        self.verified_ms = Os.now_ms();
        self.stats = self.read_stats();
        self.touched = ByRole::default();
        if let Some((subscription, _)) = &self.subscription {
            subscription.start();
        } else {
            self.queue_existing_files();
        }

        // Without the kernel's events, only the metadata reveals a write. Wait until the next write
        // is certain to change it.
        if self.reporting != Reporting::Works
            && let Some(stat) = self.database_stat()
        {
            Os.sleep(time_to_next_tick(&stat, Os.now_ms()));
        }
    }

    /// Queues a creation event for each file that exists beside the database.
    fn queue_existing_files(&mut self) {
        for role in [FileRole::Wal, FileRole::Index, FileRole::Journal] {
            let Some(stat) = self.stats[role as usize] else {
                continue;
            };
            let file = AppFile::open(self.database(), role).ok().flatten();
            // The file may have been replaced since its metadata was read, so keep the handle only
            // if its identity is the same. Only an open file keeps its inode from being reused.
            let file = file.filter(|file| {
                file.stat()
                    .is_ok_and(|opened| opened.identity == stat.identity)
            });
            self.queue
                .push_back(Event::Created(role, file.map(Box::new)));
        }
    }

    /// Watches the database's directory, unless the current watch works. On failure, it is polled.
    fn subscribe(&mut self) {
        let Ok(Stat { identity, .. }) = Os.stat(self.directory()) else {
            return;
        };
        // A new directory may have the inode of a deleted one, so missing events renew the watch
        // too.
        let is_other_directory = self
            .subscription
            .as_ref()
            .is_some_and(|(_, watched)| *watched != identity);
        if !self.is_polled() && !is_other_directory {
            return;
        }
        match Subscription::new(self.database(), &self.status_file, self.waker.clone()) {
            Ok(subscription) => self.subscription = Some((subscription, identity)),
            Err(error) => {
                // Warn only when the capture changes to polling, and not on each restart.
                if self.reporting != Reporting::Failed
                    && error.kind() != std::io::ErrorKind::Unsupported
                {
                    tracing::warn!(file = %self.database().display(), %error, "cannot watch the file with inotify");
                }
                self.subscription = None;
                self.reporting = Reporting::Failed;
            }
        }
    }

    /// Discards all events until the next restart.
    pub(crate) fn stop(&mut self) {
        self.end_batching();
        if let Some((subscription, _)) = &self.subscription {
            subscription.stop();
        }
        // Empty the watcher's inbox too.
        self.receive();
        self.queue.clear();
    }

    /// Keeps commits to the WAL from waking the capture. Returns false if a checkpoint could then
    /// go unnoticed, in which case the capture must poll as usual.
    pub(crate) fn begin_batching(&self) -> bool {
        match &self.subscription {
            Some((subscription, _)) if !self.is_polled() => subscription.begin_batching(),
            _ => false,
        }
    }

    /// Lets commits wake the capture again.
    pub(crate) fn end_batching(&self) {
        if let Some((subscription, _)) = &self.subscription {
            subscription.end_batching();
        }
    }

    /// Returns true if the database file itself has changed within `period`.
    pub(crate) fn has_database_changed_within(&self, period: Duration) -> bool {
        self.last_database_change
            .is_some_and(|time| time.elapsed() < period)
    }

    /// Returns true if changes do not wake the capture.
    pub(crate) fn is_polled(&self) -> bool {
        self.subscription.is_none() || self.reporting == Reporting::Failed
    }

    /// Returns true if the database has been written after its journal.
    pub(crate) fn ends_with_write(&self) -> bool {
        self.ends_with_write
    }

    /// Returns false until a file changes for the first time.
    pub(crate) fn has_changed(&self) -> bool {
        self.reporting != Reporting::Untested
    }

    pub(crate) fn idle_time(&self) -> Duration {
        self.last_change.elapsed()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(crate) fn pop(&mut self) -> Option<Event> {
        self.queue.pop_front()
    }

    /// Queues the events of all changes that have ended.
    pub(crate) fn refresh(&mut self) {
        if self.reporting == Reporting::Works {
            self.receive()
        } else {
            self.verify()
        }
    }

    /// Like [`FileEvents::refresh`], but does not rely on the kernel's events.
    pub(crate) fn verify(&mut self) {
        let old_ms = std::mem::replace(&mut self.verified_ms, Os.now_ms());
        let new = self.read_stats();
        let old = std::mem::replace(&mut self.stats, new);
        let touched_earlier = std::mem::take(&mut self.touched);
        self.receive();
        // A file is silent if its metadata has changed without any event.
        let is_silent = |events: &FileEvents, role: FileRole| {
            let index = role as usize;
            old[index] != new[index] && !touched_earlier[index] && !events.touched[index]
        };

        // If a file was replaced, its event may still be on its way. If it does not arrive, or the
        // file is the database itself, the sequence of events is lost.
        let identity = |stats: &ByRole<Option<Stat>>, role: FileRole| {
            stats[role as usize].map(|stat| stat.identity)
        };
        let is_replaced = |events: &FileEvents| {
            let is_suspect = |role| role == FileRole::Database || is_silent(events, role);
            FileRole::ALL
                .into_iter()
                .any(|role| identity(&old, role) != identity(&new, role) && is_suspect(role))
        };
        if is_replaced(self) {
            self.await_directory();
            self.receive();
            if is_replaced(self) {
                self.queue.push_back(Event::Lost);
            }
        }

        // The files are not examined at one instant, so any log may have been written before and
        // after the database. Queue the events in that order. A log's own change time counts only
        // without events, because opening the log as root changes that too.
        let database = is_silent(self, FileRole::Database).then_some(FileRole::Database);
        let is_written = |role: &FileRole| {
            // A log that was changed within the clock tick of the last check may have been written
            // again without a new change time.
            let was_recent =
                |stat: Stat| self.is_polled() && !time_to_next_tick(&stat, old_ms).is_zero();
            let is_changed = database.is_some()
                || is_silent(self, *role)
                || old[*role as usize].is_some_and(was_recent);
            self.reporting != Reporting::Works && new[*role as usize].is_some() && is_changed
        };
        let logs: Vec<FileRole> = [FileRole::Wal, FileRole::Journal]
            .into_iter()
            .filter(is_written)
            .collect();
        if database.is_some() || !logs.is_empty() {
            self.queue.extend(
                logs.iter()
                    .chain(&database)
                    .chain(&logs)
                    .copied()
                    .map(Event::Written),
            );
            self.reporting = Reporting::Failed;
            self.last_change = Instant::now();
        }
    }

    /// Moves the kernel's events from the watcher to the queue.
    fn receive(&mut self) {
        let Some((subscription, _)) = &self.subscription else {
            return;
        };
        let inbox = subscription.take();
        // This is `None` unless a file has changed since the last call.
        if let Some(ends_with_write) = inbox.ends_with_write {
            self.ends_with_write = ends_with_write;
            self.reporting = Reporting::Works;
            self.last_change = Instant::now();
        }
        if inbox.touched[FileRole::Database as usize] {
            self.last_database_change = Some(Instant::now());
        }
        self.touched = std::array::from_fn(|index| self.touched[index] || inbox.touched[index]);
        self.queue.extend(inbox.events);
    }

    /// Waits for creations and removals in progress. The kernel reports them under the directory's
    /// lock, for which a listing waits.
    fn await_directory(&self) {
        drop(Os.list(self.directory()));
    }

    fn read_stats(&self) -> ByRole<Option<Stat>> {
        self.paths.each_ref().map(|path| Os.stat(path).ok())
    }
}
