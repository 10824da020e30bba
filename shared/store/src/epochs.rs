//! Which epoch has what somebody asks for: the present one, or one before it.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use maniac_base::{BranchId, Version};
use maniac_log::CLOCK_TOLERANCE_MS;

use crate::clock_file::ClockFile;
use crate::epoch::{Epoch, newest_checkpoint, while_files_go};
use crate::error::StoreError;
use crate::index::Index;
use crate::manifests::catalog;
use crate::manifests::manifest::Manifest;
use crate::moment::time_text;
use crate::store::Store;
use crate::timeline::{TimeSearch, may_step_back};

/// The start of 2026. An earlier reading comes from a clock that was reset.
const MIN_PLAUSIBLE_MS: i64 = 1_767_225_600_000;

impl Store {
    /// The epoch that goes on behind a version: `epoch` or an earlier one.
    pub(crate) fn epoch_with(&self, epoch: &Arc<Epoch>, version: Version) -> Result<Arc<Epoch>, StoreError> {
        if epoch.index.read().start() <= version {
            return Ok(epoch.clone());
        }
        let has = |index: &Index| index.start() <= version && version < index.last();
        self.past_epoch(epoch, &has, version, &|_| true, &|| format!("version {version}"))
    }

    /// Reads checkpoints again that could not be read, and may have been mended since.
    pub fn look_anew(&self) -> Result<(), StoreError> {
        self.past.lock().clear();
        self.begin_behind_newest()
    }

    /// Searches `epoch` and the earlier ones for the last commit at or before a time.
    pub(crate) fn search_time(&self, epoch: &Arc<Epoch>, time_ms: i64) -> Result<TimeSearch, StoreError> {
        let first = self.epoch_at(epoch, time_ms)?;
        let start = first.index.read().start();
        let search = self.search_from(first, epoch, time_ms);
        // The commit at the checkpoint may have stepped back, which only its predecessor shows.
        let earlier = start.0.checked_sub(1).filter(|_| search.as_ref().is_ok_and(|search| search.found() == start));
        earlier
            .and_then(|version| self.epoch_with(epoch, Version(version)).ok())
            .map_or(search, |earlier| self.search_from(earlier, epoch, time_ms))
    }

    fn search_from(&self, mut current: Arc<Epoch>, epoch: &Arc<Epoch>, time_ms: i64) -> Result<TimeSearch, StoreError> {
        let start = {
            let index = current.index.read();
            (index.start(), index.checkpoint_ms().unwrap_or(time_ms))
        };
        let (mut search, mut last) = (TimeSearch::new(time_ms, start), start.0);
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
            current = self.epoch_with(epoch, last)?;
        }
    }

    /// Returns the time for a commit that follows one at `last_ms`. That is the clock's time, unless
    /// the clock is behind. The caller must not hold the lock of an index.
    pub fn commit_time(&self, last_ms: i64) -> i64 {
        let now_ms = self.now_ms();
        if now_ms >= last_ms.saturating_sub(CLOCK_TOLERANCE_MS)
            || now_ms.abs_diff(self.slow_clock_ms.load(Relaxed)) < CLOCK_TOLERANCE_MS as u64
        {
            return now_ms.max(last_ms);
        }
        match self.was_clock_ahead(now_ms, last_ms) {
            Ok(Some(true)) => return now_ms,
            Ok(None) => {}
            Ok(Some(false)) | Err(_) => self.slow_clock_ms.store(now_ms, Relaxed),
        }
        let clock = ClockFile::read(&self.log);
        if clock.backdated_until_ms != i64::MAX && (!self.log.is_replica() || self.leads()) {
            ClockFile { backdated: self.head().next(), backdated_until_ms: i64::MAX, ..clock }.write(&self.log);
        }
        last_ms.max(clock.reading_ms)
    }

    /// Decides whether the commits after `now_ms` came from a clock that was ahead. Returns `None` if
    /// that needs more readings than this one.
    fn was_clock_ahead(&self, now_ms: i64, last_ms: i64) -> Result<Option<bool>, StoreError> {
        const HOUR_MS: i64 = 3_600_000;
        let (epoch, is_before_creation) = (self.now(), now_ms < self.created_ms());
        if is_before_creation
            && (now_ms < MIN_PLAUSIBLE_MS || last_ms - self.created_ms() > HOUR_MS || self.log.is_replica())
        {
            return Ok(Some(false));
        }
        let first_ms = match self.search_time(&epoch, now_ms) {
            Err(StoreError::Forgotten { oldest, .. }) => self.manifest(oldest)?.time_ms,
            search => search?.next_ms().unwrap_or(last_ms),
        };
        if !may_step_back(now_ms, first_ms, last_ms) {
            return Ok(Some(false));
        }
        // Commits that were raised to the last time stand for earlier readings that agree with this one.
        let earlier = Version(self.head().0.saturating_sub(3));
        let is_confirmed = || {
            self.epoch_with(&epoch, earlier).is_ok_and(|epoch| {
                epoch.index.read().entry(earlier.next()).is_some_and(|entry| entry.time_ms == last_ms)
            })
        };
        Ok((first_ms == last_ms && !is_before_creation || self.head().0 >= 3 && is_confirmed()).then_some(true))
    }

    /// Returns the epoch, `epoch` or an earlier one, that starts last before a time.
    fn epoch_at(&self, epoch: &Arc<Epoch>, time_ms: i64) -> Result<Arc<Epoch>, StoreError> {
        let begins_by = |index: &Index| index.checkpoint_ms().is_none_or(|checkpoint| checkpoint <= time_ms);
        if begins_by(&epoch.index.read()) {
            return Ok(epoch.clone());
        }
        let has = |index: &Index| begins_by(index) && time_ms < index.last_time_ms();
        self.past_epoch(epoch, &has, Version(u64::MAX), &|manifest| manifest.time_ms <= time_ms, &|| {
            format!("what was at {}", time_text(time_ms))
        })
    }

    /// An epoch in front of another: one that is in memory and `has` what is looked for, or else the one behind the
    /// newest checkpoint that `fits`.
    fn past_epoch(
        &self,
        later: &Epoch,
        has: &dyn Fn(&Index) -> bool,
        most: Version,
        fits: &dyn Fn(&Manifest) -> bool,
        asked: &dyn Fn() -> String,
    ) -> Result<Arc<Epoch>, StoreError> {
        // Who comes second waits for what the first one reads.
        let mut past = self.past.lock();
        let known = past.iter().find(|(_, epoch)| has(&epoch.index.read())).map(|(start, _)| *start);
        if let Some(epoch) = known.and_then(|start| past.get(&start)) {
            return Ok(epoch.clone());
        }
        let begins_now = self.now.read().index.read().start();
        // That may be behind another process's checkpoint, which this one has not gone on from yet.
        let begins_now = begins_now.max(later.index.read().start());
        let most = most.min(Version(begins_now.0.saturating_sub(1)));
        let epoch = Arc::new(while_files_go(&self.log, || self.read_past(most, fits, begins_now, asked))?);
        let start = epoch.index.read().start();
        past.put(start, epoch.clone());
        Ok(epoch)
    }

    /// Does something with the present epoch, and again with that behind a newer checkpoint if it asks for what is gone: what
    /// had to be looked up in front of one checkpoint the next one may have.
    pub(crate) fn at_present<T>(&self, run: impl Fn() -> Result<T, StoreError>) -> Result<T, StoreError> {
        loop {
            let start = self.now.read().index.read().start();
            let done = run();
            if !matches!(done, Err(StoreError::Forgotten { .. })) {
                return done;
            }
            self.begin_behind_newest()?;
            if self.now.read().index.read().start() == start {
                return done;
            }
        }
    }

    /// The oldest checkpoint, if a line shows the same there as at `at`, which is gone: nothing of it was committed in between.
    pub(crate) fn oldest_like(&self, line: &[(BranchId, Version)], at: Version) -> Result<Option<Version>, StoreError> {
        while_files_go(&self.log, || {
            let Some(oldest) = catalog::list(&**self.log.disk(), self.path())?.first().copied() else {
                return Ok(None);
            };
            let branches = self.manifest(oldest)?.branches;
            let shown = line.iter().find_map(|(branch, limit)| {
                let then = branches.get(branch.0 as usize).filter(|then| !then.dropped)?;
                Some(then.head.min(*limit))
            });
            Ok(shown.filter(|shown| *shown <= at && at < oldest).map(|_| oldest))
        })
    }

    /// What nothing has kept.
    pub(crate) fn forgotten(&self, asked: String, oldest: Version) -> StoreError {
        match self.manifest(oldest) {
            Ok(Manifest { time_ms, .. }) => {
                let (path, since) = (self.path().to_owned(), time_text(time_ms));
                StoreError::Forgotten { path, asked, oldest, since }
            }
            Err(error) => error,
        }
    }

    fn read_past(
        &self,
        most: Version,
        fits: &dyn Fn(&Manifest) -> bool,
        begins_now: Version,
        asked: &dyn Fn() -> String,
    ) -> Result<Epoch, StoreError> {
        let (epoch, end) = match newest_checkpoint(&self.log, most, fits)? {
            Some(found) => found,
            None => {
                let first = catalog::list(&**self.log.disk(), self.path())?.first().copied();
                if let Some(oldest) = first.filter(|_| self.log.start().is_ok_and(|start| start > Version(0))) {
                    return Err(self.forgotten(asked(), oldest));
                }
                (Epoch::of_whole_log(&self.log)?, first)
            }
        };
        epoch.read_to(end.unwrap_or(begins_now).min(begins_now))?;
        Ok(epoch)
    }
}
