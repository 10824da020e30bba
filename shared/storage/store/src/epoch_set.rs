//! Keeps the current [epoch](crate::epoch::Epoch) up to date, and finds the epoch for a version or
//! a time.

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
use crate::early_pruning::PruningCause;
use crate::epoch::{Epoch, newest_checkpoint, retry_during_pruning};
use crate::error::StoreError;
use crate::index::{BranchState, Index};
use crate::manifests::catalog;
use crate::manifests::manifest::Manifest;
use crate::retention::Retention;
use crate::time_search::TimeSearch;
use crate::version_ref::{TEMPORARY_PREFIX, VersionRef, time_text};

/// An error message names at most this many branches.
const MAX_LISTED_BRANCHES: usize = 50;
const CACHED_EPOCHS: NonZeroUsize = NonZeroUsize::new(8).expect("not zero");

/// A cache of snapshots. A snapshot keeps the files of its checkpoint open, even deleted ones.
pub trait SnapshotHolder: Send + Sync {
    /// Drops the cached snapshots that predate the newest checkpoint. Any thread may call it.
    fn release_outdated(&self);
}

/// The in-memory view of a log: the current [`Epoch`], which follows the newest checkpoint that
/// this process knows, and a cache of earlier ones.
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
            let current = self.current.read();
            if current.index.read().last() >= target {
                return Ok(target);
            }
            let epoch = current.clone();
            drop(current);
            match epoch.read_to(target) {
                // Another process has pruned entries that this process has not read, so continue
                // from a newer checkpoint.
                Err(error @ StoreError::Log(LogError::Purged { .. })) => {
                    self.switch_if_outdated()?;
                    if self.current().index.read().last() < self.log.start()? {
                        // The log was reset without a checkpoint, because it had no pages.
                        self.switch_to_newest()?;
                    }
                    // Fail only if the epoch is unchanged. Another thread may have switched to one
                    // that has not read as far, which the loop then advances.
                    if Arc::ptr_eq(&epoch, &self.current()) && epoch.index.read().last() < target {
                        return Err(error);
                    }
                }
                // A bulk transaction has its pages in a checkpoint that another process has
                // written.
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

        // Check once for each `poll_interval` entries and for each segment, in only one thread.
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
        let Some(newest) = catalog::versions(&self.log)?.last().copied() else {
            return Ok(());
        };
        let start = self.current.read().index.read().start();
        if newest > start && newest <= self.log.visible() {
            self.switch_to_newest()?;
        }
        Ok(())
    }

    /// Switches to the newest checkpoint, and retries if that is pruned meanwhile.
    pub(crate) fn switch_to_newest(&self) -> Result<(), StoreError> {
        loop {
            let visible = self.log.visible();
            match retry_during_pruning(&self.log, || self.switch_to(Epoch::newest(&self.log)?)) {
                // A replica has a checkpoint before its log reaches that version, so try again.
                Err(StoreError::MissingCheckpoint { checkpoint, .. }) if checkpoint > visible => (),
                switched => return switched,
            }
        }
    }

    /// Makes `epoch` the current epoch if it starts later. Existing snapshots are not affected.
    pub(crate) fn switch_to(&self, epoch: Epoch) -> Result<(), StoreError> {
        epoch.read_to(self.log.visible())?;
        let mut current = self.current.write();
        let (start, last) = {
            let index = current.index.read();
            (index.start(), index.last())
        };
        // Another thread may have switched to a newer checkpoint already. Keep that one.
        if epoch.index.read().start() <= start {
            return Ok(());
        }

        // Catch up with the old epoch, so that no reader goes back in time.
        epoch.read_to(last)?;
        let old = std::mem::replace(&mut *current, Arc::new(epoch));
        let shares_packs = match (&old.packs, &current.packs) {
            (Some(old_packs), Some(new_packs)) => old_packs
                .numbers()
                .any(|number| new_packs.numbers().any(|new| new == number)),
            _ => false,
        };
        drop(current);
        // An erasure replaces all packs, and its versions must not stay readable from a cache.
        if !shares_packs {
            self.clear_past();
        }
        // Close the files that only cached snapshots of earlier epochs keep open.
        self.release_outdated();
        Ok(())
    }

    /// Registers a cache whose snapshots are released at each switch to a newer checkpoint.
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
            for after in &pruned {
                past.pop(after);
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
        match self.containing(epoch, version) {
            Ok(epoch) => Ok(epoch),
            Err(error) => self.archived(reach, VersionRef::Version(version), error),
        }
    }

    /// Returns an epoch before `later` that has a branch as of `at`, and the version to read in it.
    /// The oldest checkpoint can replace a pruned version if the branch had no commit in between.
    pub(crate) fn with_branch(
        &self,
        later: &Arc<Epoch>,
        (branch, at): (BranchId, Version),
        reach: Reach,
    ) -> Result<(Arc<Epoch>, Version), StoreError> {
        let (oldest_local, error) = match self.containing(later, at) {
            Err(error @ StoreError::HistoryPruned { oldest, .. }) => (oldest, error),
            epoch => return Ok((epoch?, at)),
        };
        // An archived epoch ends before the local checkpoints, so search from the current one then.
        let is_local = later.index.read().start() >= oldest_local || reach == Reach::Local;
        let later = &if is_local {
            later.clone()
        } else {
            self.current()
        };
        // `u64::MAX` puts no limit on the branch's commits.
        if let Some(oldest) = self.equivalent_checkpoint(&[(branch, Version(u64::MAX))], at)? {
            return Ok((self.containing(later, oldest)?, oldest));
        }
        match self.archived(reach, VersionRef::Version(at), error) {
            Err(error @ StoreError::HistoryPruned { oldest, .. }) if oldest < oldest_local => {
                // The bucket starts after `at` too, but its oldest checkpoint may still serve.
                let epoch = self.reaching(later, oldest, reach)?;
                let head = epoch
                    .index
                    .read()
                    .branch(branch)
                    .and_then(BranchState::checkpoint_head);
                // The branch had no commit between `at` and that checkpoint, so both are equal.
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
        // The current epoch is replaced only if it may start at one of those checkpoints.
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
            let result = run();
            if !matches!(result, Err(StoreError::HistoryPruned { .. })) {
                return result;
            }
            self.switch_if_outdated()?;
            if self.current.read().index.read().start() == start {
                return result;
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
        let contains = |index: &Index| index.start() <= version && version < index.last();
        // The version alone selects the checkpoint, so the filter accepts all.
        self.past_epoch(epoch, &contains, version, &|_| true, &|| {
            format!("version {version}")
        })
    }

    /// Returns the epoch, `epoch` or an earlier one, that starts last before a time.
    fn at_time(&self, epoch: &Arc<Epoch>, time_ms: i64) -> Result<Arc<Epoch>, StoreError> {
        // An epoch without a checkpoint starts with the log, and so before any time.
        let begins_by = |index: &Index| {
            index
                .checkpoint_ms()
                .is_none_or(|checkpoint| checkpoint <= time_ms)
        };
        if begins_by(&epoch.index.read()) {
            return Ok(epoch.clone());
        }
        let contains = |index: &Index| begins_by(index) && time_ms < index.last_time_ms();
        // The time alone selects the checkpoint, so there is no limit on its version.
        self.past_epoch(
            epoch,
            &contains,
            Version(u64::MAX),
            &|manifest| manifest.time_ms <= time_ms,
            &|| format!("the state at {}", time_text(time_ms)),
        )
    }

    /// Returns an epoch before `later`: a cached one that satisfies `contains`, or else that of the
    /// newest checkpoint up to `max` that `fits`.
    fn past_epoch(
        &self,
        later: &Epoch,
        contains: &dyn Fn(&Index) -> bool,
        max: Version,
        fits: &dyn Fn(&Manifest) -> bool,
        asked: &dyn Fn() -> String,
    ) -> Result<Arc<Epoch>, StoreError> {
        // Hold the lock while reading, so that two threads do not read the same epoch.
        let mut past = self.past.lock();
        let cached_start = past
            .iter()
            .find(|(_, epoch)| contains(&epoch.index.read()))
            .map(|(start, _)| *start);
        if let Some(epoch) = cached_start.and_then(|start| past.get(&start)) {
            return Ok(epoch.clone());
        }

        // `later` may start at a checkpoint to which this process has not switched yet, so use the
        // later of the two starts.
        let current_start = self.current.read().index.read().start();
        let newest_start = current_start.max(later.index.read().start());
        let max = max.min(Version(newest_start.0.saturating_sub(1)));
        let epoch = Arc::new(retry_during_pruning(&self.log, || {
            self.read_past(max, fits, newest_start, asked)
        })?);
        let start = epoch.index.read().start();
        past.put(start, epoch.clone());
        Ok(epoch)
    }

    /// Reads the epoch of the newest checkpoint up to `max` that `fits`. It ends at the next
    /// checkpoint, or at `newest_start`. `asked` describes the request for an error message.
    fn read_past(
        &self,
        max: Version,
        fits: &dyn Fn(&Manifest) -> bool,
        newest_start: Version,
        asked: &dyn Fn() -> String,
    ) -> Result<Epoch, StoreError> {
        let (epoch, end) = match newest_checkpoint(&self.log, max, fits)? {
            Some(checkpoint) => checkpoint,
            None => {
                // No checkpoint is old enough, so the log must be read from its start, if that
                // still exists.
                let first = catalog::versions(&self.log)?.first().copied();
                if let Some(oldest) = first
                    && self.log.start().is_ok_and(|start| start > Version(0))
                {
                    return Err(self.pruned_error(asked(), oldest));
                }
                (Epoch::from_log_start(&self.log)?, first)
            }
        };
        let read = epoch.read_to(end.unwrap_or(newest_start).min(newest_start));
        // Checkpoints are pruned before their log, which a cluster's node may keep for long. Report
        // a bulk transaction whose checkpoint is gone as pruned instead of as corrupt.
        let lacks_checkpoint =
            matches!(read, Err(StoreError::MissingCheckpoint { .. })) && epoch.packs.is_none();
        // The installation of a checkpoint ends the old log before it removes its segments.
        let lacks_entries = matches!(read, Err(StoreError::Log(LogError::Purged { .. })));
        if (lacks_checkpoint || lacks_entries)
            && let Some(oldest) = end
        {
            return Err(self.pruned_error(asked(), oldest));
        }
        read?;
        Ok(epoch)
    }

    /// Searches `epoch` and the earlier ones for the last commit at or before a time.
    pub(crate) fn search_time(
        &self,
        epoch: &Arc<Epoch>,
        time_ms: i64,
        reach: Reach,
    ) -> Result<TimeSearch, StoreError> {
        let first = match self.at_time(epoch, time_ms) {
            Ok(first) => first,
            Err(error) => self.archived(reach, VersionRef::Time(time_ms), error)?,
        };
        let start = first.index.read().start();
        let search = self.search_from(first, epoch, time_ms, reach)?;
        // The commit at the checkpoint may have stepped back, which only its predecessor shows.
        // Search again from the previous epoch, if that can be read.
        if search.found() == start
            && let Some(previous) = start.0.checked_sub(1)
            && let Ok(earlier) = self.containing(epoch, Version(previous))
        {
            return self.search_from(earlier, epoch, time_ms, reach);
        }
        Ok(search)
    }

    /// Visits the commits from the start of `current` until the search is complete, at most to the
    /// end of `epoch`.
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
            // Stop at the newest epoch. Otherwise continue with the one that has the next entry.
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
        lineage: &[(BranchId, Version)],
        at: Version,
    ) -> Result<Option<Version>, StoreError> {
        retry_during_pruning(&self.log, || {
            let Some(oldest) = catalog::versions(&self.log)?.first().copied() else {
                return Ok(None);
            };
            let branches = Manifest::read(&self.log, oldest)?.branches;
            // The nearest branch that is live in the checkpoint has the lineage's last commit
            // before it.
            let last_commit = lineage.iter().find_map(|(branch, limit)| {
                let record = branches.get(branch).filter(|record| !record.dropped)?;
                Some(record.head.min(*limit))
            });
            let is_equivalent = last_commit.is_some_and(|last| last <= at && at < oldest);
            Ok(is_equivalent.then_some(oldest))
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
        // `None` means that the index and its own checkpoint have all of the snapshot.
        let Some((ancestor, needed)) = index.earlier_dependency(branch, at) else {
            return Ok(None);
        };
        // An earlier checkpoint exists from which the version can be read.
        if checkpoints.first().is_some_and(|first| *first <= needed) {
            return Ok(None);
        }
        match self.equivalent_checkpoint(&[(ancestor, Version(u64::MAX))], needed)? {
            Some(_) => Ok(None),
            None => Ok(Some(needed)),
        }
    }

    /// Builds a `HistoryPruned` error, or returns the error of reading the checkpoint `oldest`.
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
                    cause: PruningCause::read(&self.log, oldest),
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
        if let Some(state) = index.branch(id) {
            return Ok(state);
        }
        let name = match index.branch_or_dropped(id) {
            Some(state) => state.name.clone(),
            None if index.is_forgotten(id) => format!("#{id}"),
            None => return Err(self.no_such_branch(index, &format!("#{id}"))),
        };
        Err(StoreError::BranchDropped {
            path: self.log.path().to_owned(),
            name,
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
            cause: PruningCause::Retention,
        })
    }

    /// Builds a `NoSuchBranch` error that lists the existing branches.
    pub(crate) fn no_such_branch(&self, index: &Index, name: &str) -> StoreError {
        if name.starts_with(TEMPORARY_PREFIX) {
            return StoreError::NoTemporaryBranch {
                path: self.log.path().to_owned(),
                name: name.to_owned(),
            };
        }
        let mut names = index.branches().map(|(_, state)| state.name.as_str());
        let mut listed = Vec::from_iter(names.by_ref().take(MAX_LISTED_BRANCHES));
        if names.next().is_some() {
            listed.push("and more");
        }
        StoreError::NoSuchBranch {
            path: self.log.path().to_owned(),
            name: name.to_owned(),
            known: listed.join(", "),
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
