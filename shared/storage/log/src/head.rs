//! `HEAD`: the shared memory in which the processes of a store track the end of the log.
//!
//! The file is only a cache. It is rebuilt from the log after a reboot, in a copied directory, and
//! if it is missing.
//!
//! # Memory ordering
//!
//! Every access to a word of `HEAD` is `SeqCst`, here and in the append lock and the write queue.
//! All processes thus see one order of these accesses, on Arm as on x86-64, and each protocol only
//! has to be right for all interleavings. The bytes of the log are not atomic. They are ordered
//! against the words as follows:
//!
//! - An entry is written before `written` is stored, and is read after `written` or `visible` is
//!   loaded. The store releases the bytes, and the load acquires them.
//! - The next writer acquires them through the append lock.
//! - A truncation is a sequence lock. The writer increments `truncations` and then overwrites the
//!   entries; a reader reads entries and then loads `truncations` again. `SeqCst` does not order
//!   plain accesses in these two directions, so `cut` and `truncations` each have a fence.
//!
//! No wake-up is lost: a waiter registers, loads its futex and then tests its condition, whereas
//! a notifier changes the condition, increments the futex and then looks for waiters.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::{Acquire, Release, SeqCst};
use std::sync::atomic::{AtomicU32, AtomicU64, fence};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use maniac_base::{LittleEndian, StoreId, Version};
use maniac_disk::{
    CUTS, Disk, HEAD_BYTES, HOLDERS, HeadWords, HolderSlot, Open, WAITER_SLOTS, WaiterSlot, Words,
};

use crate::error::LogError;
use crate::inode_claims::{InodeClaims, SharedFile};
use crate::open_mode::OpenMode;

const MAGIC: u64 = u64::from_le_bytes(*b"MANIHEAD");
/// The version of the layout and of its protocol.
const FORMAT: u64 = 12;
/// The same layout for a cluster's log. Its number keeps builds without cluster support out.
const REPLICA_FORMAT: u64 = 13;
/// The length of the leading words, which have the same meaning in every format.
const COMMON_BYTES: usize = 112;
/// Bits of the word `appending`.
const APPENDING: u32 = 1;
const REKEYING: u32 = 2;
const UNCONFIRMED: u32 = 4;
const RECOVERED: u32 = 8;
/// The number of waiters to wake that means all of them.
const ALL_WAITERS: u32 = i32::MAX as u32;
/// The longest sleep of a read-only process, which nobody wakes.
const READ_ONLY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Indexes of the leading 64-bit words, for code that reads the file without mapping it.
mod word {
    use std::ops::Range;

    pub(super) const MAGIC: usize = 0;
    pub(super) const FORMAT: usize = 1;
    pub(super) const STORE: Range<usize> = 2..4;
    pub(super) const BOOT: Range<usize> = 4..6;
    pub(super) const INODE: usize = 6;
    pub(super) const VISIBLE: usize = 7;
    pub(super) const WRITTEN: usize = 8;
    pub(super) const SEGMENT: usize = 9;
    pub(super) const POSITION: usize = 10;
    pub(super) const DURABLE: usize = 11;
    /// The flags are in the low half of this word.
    pub(super) const APPENDING: usize = 12;
}

/// The position after the last complete entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogEnd {
    /// The version of that entry.
    pub version: Version,
    /// First version of the segment that the next entry goes into, unless it is full.
    pub segment: Version,
    /// Offset in that segment.
    pub position: u64,
}

/// The contents of a `HEAD` that is no longer valid.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StaleHead {
    /// The newest version that is known to have been durable.
    pub durable: Version,
    /// The newest version that readers saw. It may lag, because `HEAD` is rarely synced.
    pub visible: Version,
    /// True if the store is a copy, whose log may be older than its `HEAD`.
    pub copied: bool,
    /// The recorded end of the log.
    pub end: LogEnd,
    /// See `Head::is_unconfirmed`.
    pub unconfirmed: bool,
}

/// The prefix of a cluster's log that is known to be committed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Committed {
    pub version: Version,
    /// See `Head::is_unconfirmed`.
    pub unconfirmed: bool,
}

/// The number of truncations at some point in time.
///
/// A *truncation* removes entries that are not visible yet, after a failed fsync or a change of
/// leader. Their versions are reused, so this count is needed to identify such an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TruncationCount(u64);

/// The mapped `HEAD` file, in which all processes share the end of the log.
///
/// An entry is *written* when it is complete in its file, *durable* after an fsync, and *visible*
/// once readers may see it. To *publish* an entry is to make it visible. The entries that are
/// written and not yet visible are the *tail*; they wait for an fsync or a quorum.
///
/// `visible <= written` and `durable <= written` always hold. A version becomes visible only once
/// all `Durability::Full` entries up to it are durable. Only the holder of the append lock changes
/// the end of the log.
pub struct Head {
    disk: Arc<dyn Disk>,
    words: Box<dyn Words>,
    /// Supersedes private `words` once a writer has created a valid file.
    shared: OnceLock<Box<dyn Words>>,
    /// True if `words` is private memory of this process.
    private: bool,
    writable: bool,
}

impl Head {
    fn new(disk: &Arc<dyn Disk>, words: Box<dyn Words>, mode: OpenMode) -> Head {
        Head {
            disk: disk.clone(),
            words,
            shared: OnceLock::new(),
            private: false,
            writable: mode.is_writable(),
        }
    }

    /// Opens `HEAD`, or returns `None` if it is missing or invalid. A file that another process has
    /// `in_use` belongs to this boot, even if the boot id cannot be read.
    pub(crate) fn open(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        store: StoreId,
        mode: OpenMode,
        in_use: bool,
    ) -> Result<Option<Head>, LogError> {
        let path = head_path(dir);
        let file = match disk.open(&path, mode.for_file()) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(LogError::io(&path, "open")(error)),
        };
        let stat = file.stat().map_err(LogError::io(&path, "stat"))?;
        // A file of another size is incomplete, or was written by another build.
        if stat.length != HEAD_BYTES as u64 {
            return Ok(None);
        }
        let map = file
            .words(mode.is_writable())
            .map_err(LogError::io(&path, "map"))?;
        let head = Head::new(disk, map, mode);
        let (_, inode) = stat.identity;
        let is_valid =
            head.belongs_to(store, inode) && (in_use || is_this_boot(&**disk, &head.boot()));
        Ok(is_valid.then_some(head))
    }

    /// Returns true if the words have this build's format, and name the given store and inode.
    pub(crate) fn belongs_to(&self, store: StoreId, inode: u64) -> bool {
        let words = self.words();
        let id = store.halves();
        let is = |word: &AtomicU64, value: u64| word.load(SeqCst) == value;
        is(&words.magic, MAGIC)
            && (is(&words.format, FORMAT) || is(&words.format, REPLICA_FORMAT))
            && (0..2).all(|n| is(&words.store[n], id[n]))
            && is(&words.inode, inode)
    }

    /// Replaces `HEAD` by one that ends at `end`. The caller excludes concurrent recovery. A
    /// cluster's log passes `committed`.
    pub(crate) fn create(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        store: StoreId,
        end: LogEnd,
        committed: Option<Committed>,
    ) -> Result<Head, LogError> {
        let path = head_path(dir);
        let temporary = dir.join("HEAD.new");
        // Refuse a file system on which locks or shared mappings do not work.
        disk.check_file_system(&temporary)
            .map_err(LogError::io(dir, "test its locks and mappings"))?;
        let file = disk
            .open(&temporary, Open::Replace)
            .map_err(LogError::io(&temporary, "create"))?;
        file.write_all_at(&[0; HEAD_BYTES], 0)
            .map_err(LogError::io(&temporary, "create"))?;
        let (_, inode) = file
            .stat()
            .map_err(LogError::io(&temporary, "stat"))?
            .identity;
        let mode = OpenMode::ReadWrite;
        let map = file
            .words(mode.is_writable())
            .map_err(LogError::io(&temporary, "map"))?;
        fill(map.get(), disk.boot(), store, inode, end, committed);
        disk.rename(&temporary, &path)
            .map_err(LogError::io(&path, "rename into place"))?;
        Ok(Head::new(disk, map, mode))
    }

    /// Syncs the file. This is needed only in backups, and after lowering the durable version.
    pub(crate) fn sync(&self, dir: &Path) -> Result<(), LogError> {
        let path = head_path(dir);
        self.disk
            .open(&path, Open::Write)
            .and_then(|file| file.sync_all())
            .map_err(LogError::io(&path, "fsync"))
    }

    /// Creates a head in private memory, for a read-only store without a valid file.
    pub(crate) fn private(
        disk: &Arc<dyn Disk>,
        store: StoreId,
        end: LogEnd,
        committed: Option<Committed>,
    ) -> Head {
        let words = HeadWords::default();
        // Private memory has no inode (0).
        fill(&words, disk.boot(), store, 0, end, committed);
        Head {
            private: true,
            ..Head::new(disk, Box::new(words), OpenMode::ReadOnly)
        }
    }

    /// Switches from private memory to the shared file, if a writer has created one.
    pub(crate) fn attach_shared(
        &self,
        dir: &Path,
        store: StoreId,
        claims: &InodeClaims,
    ) -> Result<(), LogError> {
        // There is nothing to do if the file was mapped from the start, or is attached already.
        if !self.private || self.shared.get().is_some() {
            return Ok(());
        }
        let in_use = claims.is_in_use(SharedFile::Head)?;
        // A file that is behind the private head would take readers back in time.
        if let Some(shared) = Head::open(&self.disk, dir, store, OpenMode::ReadOnly, in_use)?
            && shared.visible() >= self.visible()
        {
            shared.claim(claims)?;
            // Another thread may have attached the file first, and then its mapping stays.
            let _ = self.shared.set(shared.words);
        }
        Ok(())
    }

    /// Prevents other processes from opening the store with another `HEAD` than this one.
    pub(crate) fn claim(&self, claims: &InodeClaims) -> Result<(), LogError> {
        claims.claim(SharedFile::Head, self.inode())
    }

    /// Returns the id of the boot in which the file was created.
    pub(crate) fn boot(&self) -> [u64; 2] {
        self.words().boot.each_ref().map(|word| word.load(SeqCst))
    }

    pub(crate) fn inode(&self) -> u64 {
        self.words().inode.load(SeqCst)
    }

    fn words(&self) -> &HeadWords {
        self.shared.get().unwrap_or(&self.words).get()
    }

    fn writable_words(&self) -> &HeadWords {
        assert!(self.writable, "a read-only HEAD is not written to");
        self.words()
    }

    /// Returns the newest version that readers may see.
    pub fn visible(&self) -> Version {
        Version(self.words().visible.load(SeqCst))
    }

    /// Returns the newest version that is completely written. It may still be truncated.
    pub fn written(&self) -> Version {
        Version(self.words().written.load(SeqCst))
    }

    /// Returns the newest version that is known to be synced.
    pub fn durable(&self) -> Version {
        Version(self.words().durable.load(SeqCst))
    }

    /// Returns the end of the log. The fields are mutually consistent only under the append lock.
    pub fn end(&self) -> LogEnd {
        let words = self.words();
        LogEnd {
            version: Version(words.written.load(SeqCst)),
            segment: Version(words.segment.load(SeqCst)),
            position: words.position.load(SeqCst),
        }
    }

    /// Returns true if an append is unfinished. Under the append lock, this means that it was
    /// interrupted.
    pub fn append_was_cut_short(&self) -> bool {
        self.words().appending.load(SeqCst) & APPENDING != 0
    }

    pub(crate) fn begin_append(&self) {
        self.writable_words().appending.fetch_or(APPENDING, SeqCst);
    }

    /// Returns true if `KEY` may have a newer data key than the active segment.
    pub(crate) fn is_rekeying(&self) -> bool {
        self.words().appending.load(SeqCst) & REKEYING != 0
    }

    /// The caller holds the append lock.
    pub(crate) fn begin_rekey(&self) {
        self.writable_words().appending.fetch_or(REKEYING, SeqCst);
    }

    /// The caller holds the append lock.
    pub(crate) fn end_rekey(&self) {
        self.writable_words().appending.fetch_and(!REKEYING, SeqCst);
    }

    /// Returns true if the log is a copy of a node's log that has not run as a node since, and its
    /// entries after the visible version may have been acknowledged.
    pub fn is_unconfirmed(&self) -> bool {
        self.words().appending.load(SeqCst) & UNCONFIRMED != 0
    }

    /// Records that the cluster decides again which entries are committed.
    pub fn confirm(&self) {
        if self.is_unconfirmed() {
            self.writable_words()
                .appending
                .fetch_and(!UNCONFIRMED, SeqCst);
        }
    }

    /// Returns true if nothing was appended since a standalone log was recovered.
    pub(crate) fn is_recovered(&self) -> bool {
        self.words().appending.load(SeqCst) & RECOVERED != 0
    }

    /// Makes the next entry the first one after a recovery, although the head was not rebuilt.
    pub fn mark_recovered(&self) {
        self.writable_words().appending.fetch_or(RECOVERED, SeqCst);
    }

    /// The caller holds the append lock.
    pub(crate) fn clear_recovered(&self) {
        self.writable_words()
            .appending
            .fetch_and(!RECOVERED, SeqCst);
    }

    /// Records that the log is written up to `end`, and that no append is in progress.
    pub(crate) fn end_append(&self, end: LogEnd) {
        let words = self.writable_words();
        words.segment.store(end.segment.0, SeqCst);
        words.position.store(end.position, SeqCst);
        words.written.store(end.version.0, SeqCst);
        words.appending.fetch_and(!APPENDING, SeqCst);
    }

    /// Records that all entries up to `version` are synced.
    pub(crate) fn set_durable(&self, version: Version) {
        assert!(
            version <= self.written(),
            "durable {version} beyond written {}",
            self.written()
        );
        self.writable_words().durable.fetch_max(version.0, SeqCst);
    }

    /// Returns the current truncation count.
    pub fn truncations(&self) -> TruncationCount {
        // A reader that has seen an overwritten byte must also see the new count.
        fence(Acquire);
        TruncationCount(self.words().truncations.load(SeqCst))
    }

    /// Returns true if `version`, observed at the count `truncations`, has since been truncated.
    /// Also returns true if there have been too many truncations to know.
    pub fn is_lost(&self, version: Version, truncations: TruncationCount) -> bool {
        let now = self.truncations();
        if now == truncations {
            return false;
        }
        // Only the last `CUTS` truncations are recorded, each with the newest version that it kept.
        if now.0 - truncations.0 > CUTS as u64 {
            return true;
        }
        let has_removed_version =
            |n: u64| self.words().cuts[n as usize % CUTS].load(SeqCst) < version.0;
        (truncations.0..now.0).any(has_removed_version)
    }

    /// Moves the end of the log to `end`, and records a truncation. Unless the end moves back, all
    /// versions that are not visible count as lost. The caller holds the append lock, and has
    /// called `begin_append`.
    pub(crate) fn cut(&self, end: LogEnd) {
        assert!(
            end.version >= self.visible(),
            "cut at {} what is visible, {}",
            end.version,
            self.visible()
        );
        let words = self.writable_words();
        let truncations = words.truncations.load(SeqCst);
        let kept = if end.version < self.written() {
            end.version
        } else {
            self.visible()
        };
        words.cuts[truncations as usize % CUTS].store(kept.0, SeqCst);
        words.truncations.store(truncations + 1, SeqCst);
        // No byte may be overwritten before the new count is visible.
        fence(Release);
        // No version in `HEAD` may exceed the new end.
        words.full.fetch_min(end.version.0, SeqCst);
        words.durable.fetch_min(end.version.0, SeqCst);
        words.segment.store(end.segment.0, SeqCst);
        words.position.store(end.position, SeqCst);
        words.written.store(end.version.0, SeqCst);
    }

    /// Returns the newest version that was written with `Durability::Full`.
    pub(crate) fn full(&self) -> Version {
        Version(self.words().full.load(SeqCst))
    }

    pub(crate) fn set_full(&self, version: Version) {
        self.writable_words().full.store(version.0, SeqCst);
    }

    /// Returns the newest version that this machine acknowledged before the cluster committed it.
    /// It is kept in the word `full`, which a cluster's log does not otherwise use.
    pub fn acknowledged(&self) -> Version {
        self.full()
    }

    /// Raises [`Head::acknowledged`] to `version`.
    pub fn set_acknowledged(&self, version: Version) {
        self.writable_words().full.fetch_max(version.0, SeqCst);
    }

    /// Returns the slots of the write queue.
    pub fn slots(&self) -> &[WaiterSlot; WAITER_SLOTS] {
        &self.words().slots.0
    }

    /// Returns slot `n` of the write queue.
    pub fn slot(&self, n: usize) -> &WaiterSlot {
        &self.words().slots.0[n]
    }

    /// Returns the slots that describe the holders of write locks.
    pub fn holders(&self) -> &[HolderSlot; HOLDERS] {
        &self.words().holders
    }

    /// Returns true if a leader with a quorum has recently confirmed this node's visible version.
    pub fn is_current(&self) -> bool {
        self.disk.monotonic_ns() < self.words().current_until.load(SeqCst)
    }

    /// Makes [`Head::is_current`] true until a time of the monotonic clock, in nanoseconds, and
    /// wakes the readers that wait for that.
    pub fn set_current_until(&self, deadline_ns: u64) {
        let was_current = self.is_current();
        self.writable_words()
            .current_until
            .store(deadline_ns, SeqCst);
        // Readers wait only while the node is not current.
        if !was_current {
            self.notify();
        }
    }

    /// Makes [`Head::is_current`] false. An outage that has begun earlier continues.
    pub fn revoke_confirmation(&self) {
        let now_ns = self.disk.monotonic_ns();
        self.writable_words()
            .current_until
            .fetch_min(now_ns, SeqCst);
    }

    /// Makes [`Head::is_current`] false, and restarts the time that [`Head::outage`] returns.
    pub fn begin_outage(&self) {
        self.set_current_until(self.disk.monotonic_ns());
    }

    /// Returns for how long the node has not been current. If it has not run since this file was
    /// created, as after a boot, the first call of a process that may write begins that time.
    pub fn outage(&self) -> Duration {
        let now_ns = self.disk.monotonic_ns();
        let word = &self.words().current_until;
        if self.writable {
            // This fails if the time is set already.
            let _ = word.compare_exchange(0, now_ns, SeqCst, SeqCst);
        }
        match word.load(SeqCst) {
            0 => Duration::ZERO,
            since_ns => Duration::from_nanos(now_ns.saturating_sub(since_ns)),
        }
    }

    /// Returns true if the log belongs to a cluster.
    pub fn is_replica(&self) -> bool {
        self.words().format.load(SeqCst) == REPLICA_FORMAT
    }

    pub(crate) fn set_replica(&self) {
        self.writable_words().format.store(REPLICA_FORMAT, SeqCst);
    }

    pub(crate) fn append_lock(&self) -> &AtomicU32 {
        &self.writable_words().append_lock
    }

    /// Returns the number of queued writers, over all branches.
    pub fn queued(&self) -> u32 {
        self.words().queued.load(SeqCst)
    }

    /// Adds `change` to the number of queued writers.
    pub fn count_queued(&self, change: i32) {
        self.writable_words()
            .queued
            .fetch_add(change as u32, SeqCst);
    }

    /// Returns a new ticket. Tickets increase across all processes.
    pub fn next_ticket(&self) -> u64 {
        self.writable_words().tickets.fetch_add(1, SeqCst) + 1
    }

    /// Sleeps while the slot's state is `state`. May return early.
    pub fn sleep_in(&self, slot: &WaiterSlot, state: u32, timeout: Duration) {
        self.disk.wait(&slot.state, state, timeout);
    }

    /// Wakes the writer that sleeps in `slot`.
    pub fn wake(&self, slot: &WaiterSlot) {
        self.disk.wake(&slot.state, 1);
    }

    /// Returns how many fsyncs have begun under the sync lock.
    pub(crate) fn syncs(&self) -> u32 {
        self.words().syncs.load(SeqCst)
    }

    /// Records the start of an fsync that covers all entries up to `version`.
    pub(crate) fn begin_sync(&self, version: Version) {
        let words = self.writable_words();
        words.syncing.store(version.0, SeqCst);
        words.syncs.fetch_add(1, SeqCst);
    }

    /// Sleeps until another process has synced `version`, or wakes this one to start the next
    /// fsync.
    pub(crate) fn wait_for_sync(
        &self,
        version: Version,
        timeout: Duration,
        done: impl Fn() -> bool,
    ) {
        let words = self.writable_words();
        words.sync_waiters.fetch_add(1, SeqCst);
        let syncs = words.syncs.load(SeqCst) as usize;
        // Successive fsyncs alternate between two futexes. Wait on that of the running fsync if it
        // covers the version, and otherwise on that of the next one.
        let is_covered = words.syncing.load(SeqCst) >= version.0;
        let awaited_sync = if is_covered { syncs } else { syncs + 1 };
        let word = &words.synced[awaited_sync % 2];
        let value = word.load(SeqCst);
        // If another fsync has begun meanwhile, the two futexes have swapped roles, so do not
        // sleep.
        if words.syncs.load(SeqCst) as usize == syncs && !done() {
            self.disk.wait(word, value, timeout);
        }
        words.sync_waiters.fetch_sub(1, SeqCst);
    }

    /// Wakes all waiters that the finished fsync covers, and one other to start the next fsync.
    pub(crate) fn notify_synced(&self) {
        let words = self.writable_words();
        let syncs = words.syncs.load(SeqCst) as usize;
        for (word, count) in [
            (&words.synced[syncs % 2], ALL_WAITERS),
            (&words.synced[(syncs + 1) % 2], 1),
        ] {
            word.fetch_add(1, SeqCst);
            if words.sync_waiters.load(SeqCst) > 0 {
                self.disk.wake(word, count);
            }
        }
    }

    /// Returns true if an fsync has failed. No later one is trusted until the entries are
    /// rewritten.
    pub(crate) fn sync_has_failed(&self) -> bool {
        self.words().unsynced.load(SeqCst) != 0
    }

    pub(crate) fn set_sync_failed(&self, failed: bool) {
        self.writable_words().unsynced.store(failed.into(), SeqCst);
    }

    /// Makes all entries up to `version` visible, and wakes the waiters.
    pub(crate) fn publish(&self, version: Version) {
        assert!(
            version <= self.written(),
            "visible {version} beyond written {}",
            self.written()
        );
        self.writable_words().visible.fetch_max(version.0, SeqCst);
        self.notify();
    }

    /// Wakes all threads in [`Head::wait`], in every process.
    pub fn notify(&self) {
        // A read-only process cannot change the futex.
        if !self.writable {
            return;
        }
        let words = self.writable_words();
        words.wakeups.fetch_add(1, SeqCst);
        if words.waiters.load(SeqCst) > 0 {
            self.disk.wake(&words.wakeups, ALL_WAITERS);
        }
    }

    /// Returns true if a thread of any process is in [`Head::wait`], which then returns early. The
    /// kernel is asked, because a process that is killed while it waits stays in `waiters`.
    pub fn has_waiter(&self) -> bool {
        self.disk.wake(&self.words().wakeups, 1)
    }

    /// Sleeps until notified or until `timeout`, unless `done` is already true. May return early.
    pub fn wait(&self, timeout: Duration, done: impl Fn() -> bool) {
        let words = self.words();
        if self.writable {
            words.waiters.fetch_add(1, SeqCst);
        }
        let wakeups = words.wakeups.load(SeqCst);
        if !done() {
            // A read-only process cannot register as a waiter, so it polls.
            let timeout = if self.writable {
                timeout
            } else {
                timeout.min(READ_ONLY_POLL_INTERVAL)
            };
            self.disk.wait(&words.wakeups, wakeups, timeout);
        }
        if self.writable {
            words.waiters.fetch_sub(1, SeqCst);
        }
    }
}

/// Returns true if `boot` is the id of this boot. Zero stands for an unknown id, and never matches.
fn is_this_boot(disk: &dyn Disk, boot: &[u64]) -> bool {
    boot != [0, 0] && boot == disk.boot()
}

/// Initializes the words of a new head. `committed` is given for a cluster's log, whose later
/// entries stay invisible. The magic comes last, because it makes the words valid.
fn fill(
    words: &HeadWords,
    boot: [u64; 2],
    store: StoreId,
    inode: u64,
    end: LogEnd,
    committed: Option<Committed>,
) {
    let id = store.halves();
    for n in 0..2 {
        words.store[n].store(id[n], SeqCst);
        words.boot[n].store(boot[n], SeqCst);
    }
    let format = if committed.is_some() {
        REPLICA_FORMAT
    } else {
        FORMAT
    };
    words.format.store(format, SeqCst);
    words.inode.store(inode, SeqCst);
    words.segment.store(end.segment.0, SeqCst);
    words.position.store(end.position, SeqCst);
    words.written.store(end.version.0, SeqCst);
    words.durable.store(end.version.0, SeqCst);
    let visible = committed.map_or(end.version, |committed| committed.version.min(end.version));
    words.visible.store(visible.0, SeqCst);
    // In a copy of a node, the invisible entries may have been acknowledged to clients.
    if visible < end.version && committed.is_some_and(|committed| committed.unconfirmed) {
        words.appending.store(UNCONFIRMED, SeqCst);
    }
    // A reboot counts as a recovery too, because a restored disk image looks like one.
    if committed.is_none() && end.version > Version(0) {
        words.appending.store(RECOVERED, SeqCst);
    }
    words.magic.store(MAGIC, SeqCst);
}

fn head_path(dir: &Path) -> PathBuf {
    dir.join("HEAD")
}

/// Reads the words of `HEAD` without validating them, and its inode.
fn read_words(disk: &dyn Disk, dir: &Path) -> Option<(Vec<u64>, u64)> {
    let file = disk.open(&head_path(dir), Open::Read).ok()?;
    let stat = file.stat().ok()?;
    let mut bytes = vec![0; stat.length.min(HEAD_BYTES as u64) as usize];
    file.read_exact_at(&mut bytes, 0).ok()?;
    let words = bytes.chunks_exact(8).map(|word| word.u64_at(0));
    Some((words.collect(), stat.identity.1))
}

/// The words of `HEAD` that identify a store and its visible version. Every commit changes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeadFingerprint([u8; 64]);

impl HeadFingerprint {
    /// Reads the fingerprint without opening the store. Returns `None` if `HEAD` cannot be read.
    pub fn read(disk: &dyn Disk, dir: &Path) -> Option<HeadFingerprint> {
        let mut bytes = [0; 64];
        let file = disk.open(&head_path(dir), Open::Read).ok()?;
        file.read_exact_at(&mut bytes, 0).ok()?;
        Some(HeadFingerprint(bytes))
    }
}

/// Returns true if `HEAD` was created since the last boot, and is not a copy.
pub(crate) fn is_of_this_boot(disk: &dyn Disk, dir: &Path) -> bool {
    let Some((words, inode)) = read_words(disk, dir) else {
        return false;
    };
    words.len() > word::INODE
        && is_this_boot(disk, &words[word::BOOT])
        && words[word::INODE] == inode
}

/// Returns true if a build with another protocol version created this store's `HEAD`. A copied
/// file, which records another inode than its own, does not count.
pub(crate) fn is_of_another_build(disk: &dyn Disk, dir: &Path, store: StoreId) -> bool {
    let Some((words, inode)) = read_words(disk, dir) else {
        return false;
    };
    words.len() > word::INODE
        && words[word::MAGIC] == MAGIC
        && ![FORMAT, REPLICA_FORMAT].contains(&words[word::FORMAT])
        && words[word::STORE] == store.halves()
        && words[word::INODE] == inode
}

/// Reads this store's `HEAD`, even if it is copied or from an earlier boot. Returns `None` if it is
/// missing, too short or another store's.
pub(crate) fn read_stale_head(disk: &dyn Disk, dir: &Path, store: StoreId) -> Option<StaleHead> {
    let (words, inode) = read_words(disk, dir)?;
    if words.len() * 8 < COMMON_BYTES
        || words[word::MAGIC] != MAGIC
        || words[word::STORE] != store.halves()
    {
        return None;
    }
    Some(StaleHead {
        durable: Version(words[word::DURABLE]),
        visible: Version(words[word::VISIBLE]),
        // The file records its own inode, which a copy does not have.
        copied: words[word::INODE] != inode,
        end: LogEnd {
            version: Version(words[word::WRITTEN]),
            segment: Version(words[word::SEGMENT]),
            position: words[word::POSITION],
        },
        unconfirmed: words[word::APPENDING] as u32 & UNCONFIRMED != 0,
    })
}
