//! An open store: one per directory and process, shared by all its connections.

use std::any::Any;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lru::LruCache;
use maniac_base::{BranchId, StoreId, Version};
use maniac_log::{Durability, EntryCopy, Log, LogError, Losses};
use parking_lot::{Mutex, RwLock};
use rustc_hash::FxBuildHasher;

use crate::epoch::Epoch;
use crate::error::StoreError;
use crate::manifests::catalog;
use crate::manifests::manifest::Manifest;

/// When checkpoints are made, and what they do with the log. Tests have smaller ones.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// A checkpoint is due when the log has so many entries behind the last one, or so many bytes: an opener reads them
    /// all.
    pub entries: u64,
    pub bytes: u64,
    /// It is also due when those entries span an eighth of the retention, and at least so many milliseconds.
    pub age_ms: u64,
    /// A segment that has so many bytes ends at a checkpoint, so that it can go when nothing needs it.
    pub segment: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { entries: 4096, bytes: 64 << 20, age_ms: 60_000, segment: 1 << 20 }
    }
}

pub struct Store {
    pub(crate) log: Arc<Log>,
    /// Where the newest versions are.
    pub(crate) now: RwLock<Arc<Epoch>>,
    /// Earlier epochs that were read last, by the version that they begin behind.
    pub(crate) past: Mutex<LruCache<Version, Arc<Epoch>, FxBuildHasher>>,
    /// The version at which a newer checkpoint was last looked for.
    pub(crate) looked: AtomicU64,
    /// The last clock reading that was found to be behind, which saves searching at each commit.
    pub(crate) slow_clock_ms: std::sync::atomic::AtomicI64,
    pub(crate) limits: Limits,
    pub(crate) tending: Tending,
    /// A thread of this process seals files anew, or has failed to.
    pub(crate) resealing: AtomicBool,
    pub(crate) cluster: OnceLock<Box<dyn Cluster>>,
    /// The held version that this process has last waited for in vain, and what had been lost then.
    pub(crate) overdue: Mutex<Option<(Version, Losses)>>,
}

/// Checkpoints that come by themselves; see `tend`.
#[derive(Default)]
pub(crate) struct Tending {
    /// A thread of this process is at it.
    pub running: AtomicBool,
    /// When the next one may begin, by the monotonic clock in nanoseconds.
    pub next: AtomicU64,
    /// If the last one has failed: when, by the same clock, and why.
    pub failure: Mutex<Option<(u64, String)>>,
}

/// A node's turn to write on a branch, until it is dropped.
pub type Lease = Box<dyn Send>;

/// Hears of a version that a proposed entry has in this node's log, and says whether it is going to count as that.
pub type OnWritten<'a> = &'a mut dyn FnMut(Version) -> bool;

/// When a cluster lets a writer go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acknowledged {
    /// The entry is committed, and this store shows it. If it was proposed more than once, the version is that of any of them.
    Committed(Version),
    /// It is going to count and is as durable as was asked for, but may not be committed yet.
    Held(Version),
}

/// What brings entries into the log of a cluster.
pub trait Cluster: Any + Send + Sync {
    /// Returns when the entry is committed. It may return before: with `Durability::Normal` when a majority has written it, and
    /// with `Durability::Off` when the leader has.
    ///
    /// An entry that has a term is for the leader of that term, since its base is not committed yet. Should there be another
    /// leader, it waits for what becomes of the base. `losses`: what had been lost when that was there.
    ///
    /// `written` is called when the entry has a version in this node's log, which may be given to another one later.
    fn commit(
        &self,
        store: &Arc<Store>,
        entry: &EntryCopy,
        losses: Losses,
        durability: Durability,
        written: OnWritten<'_>,
    ) -> Result<Acknowledged, StoreError>;

    /// How long to wait for a majority.
    fn timeout(&self, store: &Store) -> Duration;

    /// Keeps the writers of other nodes from a branch, and waits a moment until this node's log has what they wrote. Nothing
    /// if one of them has not done within `patience`.
    ///
    /// Safety does not depend on it: a transaction that builds on less than the head is refused.
    ///
    /// Without a leader it fails with `NoLeader`: after as long as a commit would wait, or after
    /// `patience` if the caller asks `again` after a refusal.
    fn lease(
        &self,
        store: &Arc<Store>,
        branch: BranchId,
        patience: Duration,
        again: bool,
    ) -> Result<Option<Lease>, StoreError>;

    /// Whether this process runs the node that leads, as far as it knows.
    fn leads(&self, store: &Store) -> bool;

    /// Returns when this store shows everything that was committed up to `age` ago, on whatever node.
    fn read_within(&self, store: &Arc<Store>, age: Duration) -> Result<(), StoreError>;

    /// Fails if this store is a copy that has been cut off from the cluster for a while. Waits for nothing.
    fn check_contact(&self, _: &Store) -> Result<(), StoreError> {
        Ok(())
    }

    /// Has this process run the store's node when the one that does so ends.
    fn stand_by(&self, store: &Arc<Store>) -> Result<(), StoreError>;
}

impl Store {
    pub fn path(&self) -> &Path {
        self.log.path()
    }

    /// The log below the store, for whoever copies it to other nodes.
    pub fn log(&self) -> &Arc<Log> {
        &self.log
    }

    /// Whether the store that is open is still the one at its path: it may have been deleted, moved or replaced, and then its
    /// files live on for those who have them open, and nobody else.
    pub fn is_in_place(&self) -> bool {
        self.log.is_in_place()
    }

    pub fn id(&self) -> StoreId {
        self.log.id()
    }

    pub fn is_writable(&self) -> bool {
        self.log.is_writable()
    }

    /// When its log began, and now: milliseconds since 1970-01-01 UTC.
    pub fn created_ms(&self) -> i64 {
        self.log.created_ms()
    }

    pub fn now_ms(&self) -> i64 {
        self.log.disk().now_ms()
    }

    /// The newest version that readers may see, in any process. One atomic load.
    pub fn head(&self) -> Version {
        self.log.visible()
    }

    /// The epoch that the newest versions are in.
    pub(crate) fn now(&self) -> Arc<Epoch> {
        self.now.read().clone()
    }

    /// All checkpoints, from old to new.
    pub(crate) fn checkpoints(&self) -> Result<Vec<Manifest>, StoreError> {
        catalog::list(&**self.log.disk(), self.path())?.into_iter().map(|version| self.manifest(version)).collect()
    }

    /// The checkpoint of a version.
    pub(crate) fn manifest(&self, version: Version) -> Result<Manifest, StoreError> {
        Manifest::read(&self.log, version)
    }

    /// The newest visible version of a branch.
    pub fn branch_head(&self, branch: BranchId) -> Result<Version, StoreError> {
        self.refresh()?;
        let epoch = self.now();
        let index = epoch.index.read();
        let state = self.known_branch(&index, branch)?;
        Ok(state.head())
    }

    /// When the newest entry was made; milliseconds since 1970-01-01 UTC.
    pub fn last_time_ms(&self) -> i64 {
        self.now.read().index.read().last_time_ms()
    }

    /// How often written entries have been lost so far: the disk failed, or another node has taken the lead.
    pub fn losses(&self) -> Losses {
        self.log.losses()
    }

    /// Whether a version that was written when `losses` were counted is gone.
    pub fn is_lost(&self, version: Version, losses: Losses) -> bool {
        self.log.head().is_lost(version, losses)
    }

    /// What it means that a version is gone that somebody has built on.
    pub fn lost(&self, version: Version) -> LogError {
        let path = self.path().to_owned();
        if self.log.is_replica() { LogError::Replaced { path, version } } else { LogError::Lost { path, version } }
    }

    /// Bytes in a page; 0 before the first transaction.
    pub fn page_size(&self) -> u32 {
        self.now.read().index.read().page_size()
    }

    pub fn is_encrypted(&self) -> bool {
        self.log.keys().is_some()
    }

    /// Refuses to go on in a child of the process that opened the store.
    pub fn check_process(&self) -> Result<(), StoreError> {
        Ok(self.log.check_process()?)
    }

    /// Takes in what other processes appended, up to the head, which is returned.
    pub fn refresh(&self) -> Result<Version, StoreError> {
        let target = self.head();
        loop {
            let now = self.now.read();
            if now.index.read().last() >= target {
                return Ok(target);
            }
            let epoch = now.clone();
            drop(now);
            match epoch.read_to(target) {
                // It was long ago that this process looked.
                Err(error @ StoreError::Log(LogError::Purged { .. })) => {
                    self.begin_behind_newest()?;
                    if self.now().index.read().last() < self.log.start()? {
                        // There was nothing to make a checkpoint of.
                        self.begin_anew_with_newest()?;
                    }
                    // Another thread may have begun anew first, and not have read as far.
                    if Arc::ptr_eq(&epoch, &self.now()) && epoch.index.read().last() < target {
                        return Err(error);
                    }
                }
                read => read?,
            }
            // Somebody may have gone on behind a checkpoint meanwhile: it is that index that has to have the head.
            self.look_for_checkpoint(&epoch)?;
        }
    }

    /// An index that has become long, or has come to another segment, is left for that behind a newer checkpoint, which
    /// another process may have made. Until then it keeps all its segments open, and their room on the disk.
    fn look_for_checkpoint(&self, epoch: &Epoch) -> Result<(), StoreError> {
        let (start, (entries, _)) = {
            let index = epoch.index.read();
            (index.start(), index.length())
        };
        let look = self.limits.entries;
        let next = (start.0 + entries / look * look).max(self.log.head().end().segment.0.saturating_sub(1));
        if next > start.0 && self.looked.load(Relaxed) < next && self.looked.fetch_max(next, Relaxed) < next {
            self.begin_behind_newest()?;
        }
        Ok(())
    }

    /// Waits until the head is beyond `after`, at most for `timeout`, and returns the head. Sleeps until a writer, of
    /// whatever process, or `interrupt` wakes it.
    pub fn wait(&self, after: Version, timeout: Option<Duration>) -> Result<Version, StoreError> {
        self.wait_until(timeout, || self.head() > after)?;
        Ok(self.head())
    }

    /// Waits until `done` holds, which is asked again each time the store changes or `interrupt` is called.
    pub fn wait_until(&self, timeout: Option<Duration>, done: impl Fn() -> bool) -> Result<bool, StoreError> {
        self.check_process()?;
        let start = self.log.disk().monotonic_ns();
        while !done() {
            let passed = Duration::from_nanos(self.log.disk().monotonic_ns() - start);
            let left = timeout.map_or(Duration::MAX, |timeout| timeout.saturating_sub(passed));
            if left.is_zero() {
                return Ok(false);
            }
            self.log.head().wait(left, &done);
        }
        Ok(true)
    }

    /// Wakes every waiter, in every process, to look at its condition again.
    pub fn interrupt(&self) {
        self.log.head().ring();
    }
}
