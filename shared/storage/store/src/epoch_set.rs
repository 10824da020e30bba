//! Keeps the current epoch up to date, and finds the epoch for a version or a time.

use std::num::NonZeroUsize;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use lru::LruCache;
use maniac_base::{BranchId, Version};
use maniac_log::{Log, LogError};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use rustc_hash::FxBuildHasher;

use crate::archive::{Archive, Reach};
use crate::epoch::{Epoch, newest_checkpoint, retry_during_pruning};
use crate::error::StoreError;
use crate::index::{BranchState, Index};
use crate::manifests::catalog;
use crate::manifests::manifest::Manifest;
use crate::retention::Retention;
use crate::time_search::TimeSearch;
use crate::version_ref::{VersionRef, time_text};

/// An error message names at most this many branches.
const MAX_LISTED_BRANCHES: usize = 50;
const CACHED_EPOCHS: NonZeroUsize = NonZeroUsize::new(8).expect("not zero");

/// A cache of snapshots. A snapshot keeps the files of its checkpoint open, even deleted ones.
pub trait SnapshotHolder: Send + Sync {
    /// Drops the cached snapshots that predate the newest checkpoint. Any thread may call it.
    fn release_outdated(&self);
}

/// The in-memory view of a log: the current epoch, and a cache of earlier ones.
///
/// The current epoch is only replaced by one that has read at least as far, so a process never goes
/// back in time. Snapshots keep the epoch in which they were taken.
///
/// Lock order: `past` before `current`, and `current` before the locks of an [`Epoch`].
pub(crate) struct EpochSet {
    log: Arc<Log>,
    current: RwLock<Arc<Epoch>>,
    /// Recently used earlier epochs, by the version after which they start.
    past: Mutex<LruCache<Version, Arc<Epoch>, FxBuildHasher>>,
    pub archive: Archive,
    /// The number of entries between two checks for another process's checkpoint.
    poll_interval: u64,
    /// The version at the last such check.
    last_polled: AtomicU64,
    holders: Mutex<Vec<Weak<dyn SnapshotHolder>>>,
}

impl EpochSet {
    /// Starts at the newest readable checkpoint. `refresh` reads the entries after it.
    pub(crate) fn open(log: Arc<Log>, poll_interval: u64) -> Result<EpochSet, StoreError> {
        Ok(EpochSet {
            current: RwLock::new(Arc::new(Epoch::newest(&log)?)),
            past: Mutex::new(LruCache::with_hasher(CACHED_EPOCHS, FxBuildHasher)),
            log,
            archive: Archive::default(),
            poll_interval,
            last_polled: AtomicU64::new(0),
            holders: Mutex::default(),
        })
    }

    pub(crate) fn log(&self) -> &Arc<Log> {
        &self.log
    }

    /// Returns the current epoch without cloning it. The guard blocks switches, so hold it briefly.
    pub(crate) fn borrow_current(&self) -> RwLockReadGuard<'_, Arc<Epoch>> {
        self.current.read()
    }

    pub(crate) fn current(&self) -> Arc<Epoch> {
        self.current.read().clone()
    }

    /// Indexes all visible entries, and returns the head.
    pub(crate) fn refresh(&self) -> Result<Version, StoreError> {
        let target = self.log.visible();
        loop {
            let now = self.current.read();
            if now.index.read().last() >= target {
                return Ok(target);
            }
            let epoch = now.clone();
            drop(now);
            match epoch.read_to(target) {
                // Another process has pruned entries that this process has not read.
                Err(error @ StoreError::Log(LogError::Purged { .. })) => {
                    self.switch_if_outdated()?;
                    if self.current().index.read().last() < self.log.start()? {
                        // The log was reset without a checkpoint, because it had no pages.
                        self.switch_to_newest()?;
                    }
                    // Another thread may have switched to an epoch that has not read as far.
                    if Arc::ptr_eq(&epoch, &self.current()) && epoch.index.read().last() < target {
                        return Err(error);
                    }
                }
                Err(error @ StoreError::MissingCheckpoint { .. }) => {
                    self.switch_to_newest()?;
                    if Arc::ptr_eq(&epoch, &self.current()) {
                        return Err(error);
                    }
                }
                read => read?,
            }
            // Loop, because the current epoch may have changed and must also reach the head.
            self.poll_for_checkpoint(&epoch)?;
        }
    }

    /// Checks for another process's checkpoint when the index has grown or the log has a new
    /// segment. Until the switch, the old epoch keeps its segments open and their disk space in
    /// use.
    fn poll_for_checkpoint(&self, epoch: &Epoch) -> Result<(), StoreError> {
        let (start, (entries, _)) = {
            let index = epoch.index.read();
            (index.start(), index.length())
        };

        let next = (start.0 + entries / self.poll_interval * self.poll_interval)
            .max(self.log.head().end().segment.0.saturating_sub(1));
        if next > start.0
            && self.last_polled.load(Relaxed) < next
            && self.last_polled.fetch_max(next, Relaxed) < next
        {
            self.switch_if_outdated()?;
        }
        Ok(())
    }

    /// Switches to the newest checkpoint if it is visible and newer than the current epoch's.
    pub(crate) fn switch_if_outdated(&self) -> Result<(), StoreError> {
        let newest = catalog::versions(&self.log)?.last().copied();
        if newest.is_some_and(|newest| {
            newest > self.current.read().index.read().start() && newest <= self.log.visible()
        }) {
            self.switch_to_newest()?;
        }
        Ok(())
    }

    /// Switches to the newest checkpoint, and retries if that is pruned meanwhile.
    pub(crate) fn switch_to_newest(&self) -> Result<(), StoreError> {
        loop {
            let visible = self.log.visible();
            match retry_during_pruning(&self.log, || self.switch_to(Epoch::newest(&self.log)?)) {
                // A replica has a checkpoint before its log reaches that version.
                Err(StoreError::MissingCheckpoint { checkpoint, .. }) if checkpoint > visible => (),
                switched => return switched,
            }
        }
    }

    /// Makes `epoch` the current epoch if it starts later. Existing snapshots are not affected.
    pub(crate) fn switch_to(&self, epoch: Epoch) -> Result<(), StoreError> {
        epoch.read_to(self.log.visible())?;
        let mut now = self.current.write();
        let (start, last) = {
            let index = now.index.read();
            (index.start(), index.last())
        };
        // Another thread may have switched to a newer checkpoint already.
        if epoch.index.read().start() > start {
            // Catch up with the old epoch, so that no reader goes back in time.
            epoch.read_to(last)?;
            let old = std::mem::replace(&mut *now, Arc::new(epoch));
            let is_repacked = old
                .packs
                .iter()
                .flat_map(|packs| packs.numbers())
                .all(|number| {
                    now.packs
                        .as_ref()
                        .is_none_or(|packs| packs.numbers().all(|new| new != number))
                });
            drop(now);
            // An erasure replaces all packs, and its versions must not stay readable from a cache.
            if is_repacked {
                self.clear_past();
            }
            self.release_outdated();
        }
        Ok(())
    }

    pub(crate) fn register_holder(&self, holder: Weak<dyn SnapshotHolder>) {
        let mut holders = self.holders.lock();
        holders.retain(|other| other.strong_count() > 0);
        holders.push(holder);
    }

    /// Closes the files that only caches of earlier epochs keep open.
    pub(crate) fn release_outdated(&self) {
        let holders: Vec<_> = self
            .holders
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .collect();
        for holder in holders {
            holder.release_outdated();
        }
        self.evict_pruned();
    }

    /// Evicts the cached epochs whose log has been pruned, because their open files occupy the
    /// disk. An epoch that a snapshot holds stays, since evicting it would close nothing.
    fn evict_pruned(&self) {
        let mut past = self.past.lock();
        // After a failure, the next checkpoint tries again.
        if !past.is_empty()
            && let Ok(start) = self.log.start()
        {
            let pruned = past
                .iter()
                .filter(|(after, epoch)| **after < start && Arc::strong_count(epoch) == 1);
            let pruned: Vec<Version> = pruned.map(|(after, _)| *after).collect();
            for after in pruned.iter() {
                drop(past.pop(after));
            }
        }
    }

    /// Answers the `error` of a local read with an epoch from the bucket, if `reach` allows that.
    pub(crate) fn archived(
        &self,
        reach: Reach,
        wanted: VersionRef,
        error: StoreError,
    ) -> Result<Arc<Epoch>, StoreError> {
        if reach == Reach::Local {
            return Err(error);
        }
        let retention = self.current().index.read().retention();
        self.archive.epoch(&self.log, retention, &wanted, error)
    }

    /// Like `containing`, but may read the bucket.
    pub(crate) fn reaching(
        &self,
        epoch: &Arc<Epoch>,
        version: Version,
        reach: Reach,
    ) -> Result<Arc<Epoch>, StoreError> {
        self.containing(epoch, version)
            .or_else(|error| self.archived(reach, VersionRef::Version(version), error))
    }

    /// Returns an epoch before `later` that has a branch as of `at`, and the version to read in it.
    /// The oldest checkpoint can replace a pruned version if the branch had no commit in between.
    pub(crate) fn with_branch(
        &self,
        later: &Arc<Epoch>,
        (branch, at): (BranchId, Version),
        reach: Reach,
    ) -> Result<(Arc<Epoch>, Version), StoreError> {
        let (local, error) = match self.containing(later, at) {
            Err(error @ StoreError::HistoryPruned { oldest, .. }) => (oldest, error),
            epoch => return Ok((epoch?, at)),
        };
        // An archived epoch ends before the local checkpoints.
        let is_local = later.index.read().start() >= local || reach == Reach::Local;
        let later = &if is_local {
            later.clone()
        } else {
            self.current()
        };
        if let Some(oldest) = self.equivalent_checkpoint(&[(branch, Version(u64::MAX))], at)? {
            return Ok((self.containing(later, oldest)?, oldest));
        }
        match self.archived(reach, VersionRef::Version(at), error) {
            Err(error @ StoreError::HistoryPruned { oldest, .. }) if oldest < local => {
                let epoch = self.reaching(later, oldest, reach)?;
                let head = epoch
                    .index
                    .read()
                    .branch(branch)
                    .and_then(BranchState::checkpoint_head);
                if head.is_some_and(|head| head <= at) {
                    Ok((epoch, oldest))
                } else {
                    Err(error)
                }
            }
            epoch => Ok((epoch?, at)),
        }
    }

    /// Stops using checkpoints that were removed as corrupt, and returns to the newest remaining
    /// one.
    pub(crate) fn discard_checkpoints(&self, corrupt: &[Version]) -> Result<(), StoreError> {
        self.past.lock().clear();
        if corrupt
            .iter()
            .any(|version| *version >= self.current().index.read().start())
        {
            let epoch = Epoch::newest(&self.log)?;
            epoch.read_to(self.log.visible())?;
            *self.current.write() = Arc::new(epoch);
        }
        Ok(())
    }

    /// Calls `run`, and retries after `HistoryPruned` if there is a newer checkpoint. That
    /// checkpoint may have pinned the missing version.
    pub(crate) fn retry_if_pruned<T>(
        &self,
        run: impl Fn() -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        loop {
            let start = self.current.read().index.read().start();
            let done = run();
            if !matches!(done, Err(StoreError::HistoryPruned { .. })) {
                return done;
            }
            self.switch_if_outdated()?;
            if self.current.read().index.read().start() == start {
                return done;
            }
        }
    }

    /// Returns `epoch` if it starts at or before `version`, and otherwise the earlier epoch that
    /// contains the entry after `version`.
    pub(crate) fn containing(
        &self,
        epoch: &Arc<Epoch>,
        version: Version,
    ) -> Result<Arc<Epoch>, StoreError> {
        if epoch.index.read().start() <= version {
            return Ok(epoch.clone());
        }
        let has = |index: &Index| index.start() <= version && version < index.last();
        self.past_epoch(epoch, &has, version, &|_| true, &|| {
            format!("version {version}")
        })
    }

    /// Returns the epoch, `epoch` or an earlier one, that starts last before a time.
    fn at_time(&self, epoch: &Arc<Epoch>, time_ms: i64) -> Result<Arc<Epoch>, StoreError> {
        let begins_by = |index: &Index| {
            index
                .checkpoint_ms()
                .is_none_or(|checkpoint| checkpoint <= time_ms)
        };
        if begins_by(&epoch.index.read()) {
            return Ok(epoch.clone());
        }
        let has = |index: &Index| begins_by(index) && time_ms < index.last_time_ms();
        self.past_epoch(
            epoch,
            &has,
            Version(u64::MAX),
            &|manifest| manifest.time_ms <= time_ms,
            &|| format!("the state at {}", time_text(time_ms)),
        )
    }

    /// Returns an epoch before `later`: a cached one that satisfies `has`, or else that of the
    /// newest checkpoint up to `max` that `fits`.
    fn past_epoch(
        &self,
        later: &Epoch,
        has: &dyn Fn(&Index) -> bool,
        max: Version,
        fits: &dyn Fn(&Manifest) -> bool,
        asked: &dyn Fn() -> String,
    ) -> Result<Arc<Epoch>, StoreError> {
        // Hold the lock while reading, so that two threads do not read the same epoch.
        let mut past = self.past.lock();
        let known = past
            .iter()
            .find(|(_, epoch)| has(&epoch.index.read()))
            .map(|(start, _)| *start);
        if let Some(epoch) = known.and_then(|start| past.get(&start)) {
            return Ok(epoch.clone());
        }
        let begins_now = self.current.read().index.read().start();
        // `later` may start at a checkpoint to which this process has not switched yet.
        let begins_now = begins_now.max(later.index.read().start());
        let max = max.min(Version(begins_now.0.saturating_sub(1)));
        let epoch = Arc::new(retry_during_pruning(&self.log, || {
            self.read_past(max, fits, begins_now, asked)
        })?);
        let start = epoch.index.read().start();
        past.put(start, epoch.clone());
        Ok(epoch)
    }

    fn read_past(
        &self,
        max: Version,
        fits: &dyn Fn(&Manifest) -> bool,
        begins_now: Version,
        asked: &dyn Fn() -> String,
    ) -> Result<Epoch, StoreError> {
        let (epoch, end) = match newest_checkpoint(&self.log, max, fits)? {
            Some(found) => found,
            None => {
                let first = catalog::versions(&self.log)?.first().copied();
                if let Some(oldest) =
                    first.filter(|_| self.log.start().is_ok_and(|start| start > Version(0)))
                {
                    return Err(self.pruned_error(asked(), oldest));
                }
                (Epoch::from_log_start(&self.log)?, first)
            }
        };
        match (
            epoch.read_to(end.unwrap_or(begins_now).min(begins_now)),
            end,
        ) {
            // Checkpoints are pruned before their log, which a cluster's node may keep for long.
            (Err(StoreError::MissingCheckpoint { .. }), Some(oldest)) if epoch.packs.is_none() => {
                Err(self.pruned_error(asked(), oldest))
            }
            (read, _) => read.map(|()| epoch),
        }
    }

    /// Searches `epoch` and the earlier ones for the last commit at or before a time.
    pub(crate) fn search_time(
        &self,
        epoch: &Arc<Epoch>,
        time_ms: i64,
        reach: Reach,
    ) -> Result<TimeSearch, StoreError> {
        let first = self
            .at_time(epoch, time_ms)
            .or_else(|error| self.archived(reach, VersionRef::Time(time_ms), error))?;
        let start = first.index.read().start();
        let search = self.search_from(first, epoch, time_ms, reach);
        // The commit at the checkpoint may have stepped back, which only its predecessor shows.
        let earlier = start
            .0
            .checked_sub(1)
            .filter(|_| search.as_ref().is_ok_and(|search| search.found() == start));
        earlier
            .and_then(|version| self.containing(epoch, Version(version)).ok())
            .map_or(search, |earlier| {
                self.search_from(earlier, epoch, time_ms, reach)
            })
    }

    fn search_from(
        &self,
        mut current: Arc<Epoch>,
        epoch: &Arc<Epoch>,
        time_ms: i64,
        reach: Reach,
    ) -> Result<TimeSearch, StoreError> {
        let start = {
            let index = current.index.read();
            (index.start(), index.checkpoint_ms().unwrap_or(time_ms))
        };
        let mut search = TimeSearch::new(time_ms, start);
        let mut last = start.0;
        loop {
            {
                let index = current.index.read();
                while let Some(entry) = index.entry(last.next()) {
                    last = last.next();
                    search.visit(last, entry.time_ms);
                }
            }
            if search.is_complete() || Arc::ptr_eq(&current, epoch) {
                return Ok(search);
            }
            current = self.reaching(epoch, last, reach)?;
        }
    }

    /// Returns the oldest checkpoint if it can replace the pruned version `at`, because the lineage
    /// had no commit between the two.
    pub(crate) fn equivalent_checkpoint(
        &self,
        line: &[(BranchId, Version)],
        at: Version,
    ) -> Result<Option<Version>, StoreError> {
        retry_during_pruning(&self.log, || {
            let Some(oldest) = catalog::versions(&self.log)?.first().copied() else {
                return Ok(None);
            };
            let branches = Manifest::read(&self.log, oldest)?.branches;
            let visible = line.iter().find_map(|(branch, limit)| {
                let then = branches.get(branch).filter(|then| !then.dropped)?;
                Some(then.head.min(*limit))
            });
            Ok(visible
                .filter(|visible| *visible <= at && at < oldest)
                .map(|_| oldest))
        })
    }

    /// Returns the pruned version that a snapshot of `branch` at `at` would need, if any.
    pub(crate) fn pruned_dependency(
        &self,
        index: &Index,
        checkpoints: &[Version],
        branch: BranchId,
        at: Version,
    ) -> Result<Option<Version>, StoreError> {
        Ok(match index.earlier_dependency(branch, at) {
            Some((of, at)) if checkpoints.first().is_none_or(|first| *first > at) => self
                .equivalent_checkpoint(&[(of, Version(u64::MAX))], at)?
                .is_none()
                .then_some(at),
            _ => None,
        })
    }

    pub(crate) fn pruned_error(&self, asked: String, oldest: Version) -> StoreError {
        match Manifest::read(&self.log, oldest) {
            Ok(Manifest { time_ms, .. }) => {
                let path = self.log.path().to_owned();
                let since = time_text(time_ms);
                StoreError::HistoryPruned {
                    path,
                    asked,
                    oldest,
                    since,
                }
            }
            Err(error) => error,
        }
    }

    /// Returns the newest visible version that is not in the middle of an atomic group of entries.
    pub(crate) fn last_complete_version(&self) -> Result<Version, StoreError> {
        let mut head = self.refresh()?;
        let epoch = self.current();
        while epoch.is_inside_group(head)? {
            head = Version(head.0 - 1);
        }
        Ok(head)
    }

    /// Returns a branch, or fails with `BranchDropped` or `NoSuchBranch`.
    pub(crate) fn known_branch<'a>(
        &self,
        index: &'a Index,
        id: BranchId,
    ) -> Result<&'a BranchState, StoreError> {
        index
            .branch(id)
            .ok_or_else(|| match index.branch_or_dropped(id) {
                Some(state) => StoreError::BranchDropped {
                    path: self.log.path().to_owned(),
                    name: state.name.clone(),
                },
                None if index.is_forgotten(id) => StoreError::BranchDropped {
                    path: self.log.path().to_owned(),
                    name: format!("#{id}"),
                },
                None => self.no_such_branch(index, &format!("#{id}")),
            })
    }

    /// Fails with `HistoryPruned` for a version of a forgotten branch.
    pub(crate) fn check_remembered(
        &self,
        index: &Index,
        (branch, at): (BranchId, Version),
    ) -> Result<(), StoreError> {
        if !index.is_forgotten(branch) {
            return Ok(());
        }
        let path = self.log.path().to_owned();
        let asked = format!("version {at} of a dropped branch");
        let since = time_text(index.checkpoint_ms().unwrap_or_default());
        Err(StoreError::HistoryPruned {
            path,
            asked,
            oldest: index.start(),
            since,
        })
    }

    pub(crate) fn no_such_branch(&self, index: &Index, name: &str) -> StoreError {
        let mut names = index.branches().map(|(_, state)| state.name.as_str());
        let mut known = Vec::from_iter(names.by_ref().take(MAX_LISTED_BRANCHES));
        known.extend(names.next().map(|_| "and more"));
        StoreError::NoSuchBranch {
            path: self.log.path().to_owned(),
            name: name.to_owned(),
            known: known.join(", "),
        }
    }

    /// Empties the cache of earlier epochs.
    pub(crate) fn clear_past(&self) {
        self.archive.clear();
        self.past.lock().clear();
    }

    pub(crate) fn last_time_ms(&self) -> i64 {
        self.current.read().index.read().last_time_ms()
    }

    pub(crate) fn retention(&self) -> Result<Retention, StoreError> {
        self.refresh()?;
        Ok(self.current().index.read().retention())
    }

    pub(crate) fn branch_name_and_head(
        &self,
        id: BranchId,
    ) -> Result<(String, Version), StoreError> {
        self.refresh()?;
        let epoch = self.current();
        let index = epoch.index.read();
        let branch = self.known_branch(&index, id)?;
        Ok((branch.name.clone(), branch.head()))
    }
}
