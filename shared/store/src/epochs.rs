//! Which epoch has what somebody asks for: the present one, or one before it.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use maniac_base::{BranchId, Version};
use maniac_log::CLOCK_TOLERANCE_MS;

use crate::epoch::{Epoch, newest_checkpoint, while_files_go};
use crate::error::StoreError;
use crate::index::Index;
use crate::manifests::catalog;
use crate::manifests::manifest::Manifest;
use crate::moment::time_text;
use crate::store::Store;
use crate::timeline::TimeSearch;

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
        let mut current = self.epoch_at(epoch, time_ms)?;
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
        let is_plausible = (self.created_ms()..last_ms.saturating_sub(CLOCK_TOLERANCE_MS)).contains(&now_ms);
        if !is_plausible || now_ms.abs_diff(self.slow_clock_ms.load(Relaxed)) < CLOCK_TOLERANCE_MS as u64 {
            return now_ms.max(last_ms);
        }
        let steps_back = match self.search_time(&self.now(), now_ms) {
            Ok(search) => search.may_step_back(now_ms, last_ms),
            // Every retained commit is later than the clock.
            Err(StoreError::Forgotten { oldest, .. }) => self.manifest(oldest).is_ok_and(|oldest| {
                let mut search = TimeSearch::new(now_ms, (Version(0), now_ms));
                search.visit(oldest.version, oldest.time_ms);
                search.may_step_back(now_ms, last_ms)
            }),
            Err(_) => false,
        };
        if steps_back {
            return now_ms;
        }
        self.slow_clock_ms.store(now_ms, Relaxed);
        last_ms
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
