//! What goes when nothing needs it any more: entries of the log, and checkpoints with their packs.
//!
//! ```text
//!   log          1 2 3 | 4 5 6 | 7 8 9 | 10 11 12        checkpoints at 3, 6, 9 and 11
//!                        └ base         └ now            kept: what was current from version 7 on
//! ```
//!
//! The base is the newest checkpoint that has everything that is kept behind it. What is in front of it goes, also while
//! others read it: they have it open. Between the base and the newest one, most checkpoints are needless, since the log
//! has it all. A store that is younger than its retention has no base: all of its log stays.

use std::collections::BTreeSet;
use std::path::PathBuf;

use maniac_base::Version;

use maniac_log::{CLOCK_TOLERANCE_MS, TARGET_BYTES, segment_path};

use crate::checkpoint::references::referred_by;
use crate::clock_file::ClockFile;
use crate::epoch::pack_directory;
use crate::error::StoreError;
use crate::manifests::catalog;
use crate::manifests::manifest::Manifest;
use crate::retention::{Retention, STEPS};
use crate::store::Store;
use crate::timeline::confirmed_time;

/// Checkpoints stay so long, since somebody may be copying the directory.
pub(crate) const COPIED_MS: i64 = 60_000;

/// A clock that is briefly ahead expires versions at most this much too early.
fn clock_margin_ms(retention: Retention) -> i64 {
    const HOUR_MS: u64 = 3_600_000;
    retention.step_ms(CLOCK_TOLERANCE_MS as u64).min(HOUR_MS) as i64
}

/// A file that nothing needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Needless {
    /// In the store's directory.
    pub file: PathBuf,
    pub bytes: u64,
}

/// What stays.
pub(crate) struct Kept<'a> {
    checkpoints: Vec<&'a Manifest>,
    /// The first segment that does.
    segment: Version,
}

impl Store {
    /// Removes what nothing needs, and gives the packs and segments among that. Checkpoints younger than `copied_ms` stay.
    /// Whoever calls holds the lock for making checkpoints.
    pub(crate) fn prune(&self, copied_ms: i64) -> Result<Vec<Needless>, StoreError> {
        let checkpoints = self.checkpoints()?;
        if checkpoints.is_empty() {
            return Ok(Vec::new());
        }
        let (retained, landmarks) = (self.base(&checkpoints, copied_ms)?, self.landmarks(&checkpoints, copied_ms)?);
        if let Some(base) = retained
            .filter(|base| *base > 0 || self.log.start().is_ok_and(|start| start.next() < checkpoints[0].segment))
        {
            // The base and the newest checkpoint are about to become the only source of their pages.
            for checkpoint in BTreeSet::from([base, checkpoints.len() - 1]).into_iter().map(|n| &checkpoints[n]) {
                checkpoint.packs(&self.log).check_complete(checkpoint.roots())?;
                self.log.stretch_at(checkpoint.segment, checkpoint.offset)?;
            }
        }
        // Whoever gives a branch or a tag to an older version does so with the same lock, and looks whether that is there.
        let kept = self.log.while_nobody_appends(|| {
            let kept = self.kept(&checkpoints, retained, &landmarks)?;
            self.remove_checkpoints(&checkpoints, &kept.checkpoints)?;
            Ok::<_, StoreError>(kept)
        })?;
        self.record_clock()?;
        self.remove_needless(&kept)
    }

    /// Records the clock of an idle store, which has no commits that could confirm a later reading.
    fn record_clock(&self) -> Result<(), StoreError> {
        let (now_ms, last_ms, before) = (self.now_ms(), self.last_time_ms(), ClockFile::read(&self.log));
        let (recent, mut clock) = (now_ms - clock_margin_ms(self.retention()?)..=now_ms, before);
        if last_ms < *recent.start() && !recent.contains(&clock.reading_ms) {
            clock.reading_ms = now_ms;
        }
        if last_ms <= now_ms {
            clock.backdated_until_ms = clock.backdated_until_ms.min(now_ms);
        }
        if clock != before {
            clock.write(&self.log);
        }
        Ok(())
    }

    /// Removes what the newest checkpoints can do without, whatever is retained: of a store that only follows another one,
    /// which has it all.
    pub fn keep_newest(&self, checkpoints: usize) -> Result<(), StoreError> {
        let all = self.checkpoints()?;
        let kept: Vec<&Manifest> = all[all.len().saturating_sub(checkpoints)..].iter().collect();
        if kept.is_empty() {
            return Ok(());
        }
        self.remove_checkpoints(&all, &kept)?;
        self.remove_needless(&Kept { segment: kept[0].segment, checkpoints: kept }).map(drop)
    }

    /// Removes the packs that no kept checkpoint has, and the log in front of the first one.
    fn remove_needless(&self, kept: &Kept<'_>) -> Result<Vec<Needless>, StoreError> {
        let disk = self.log.disk();
        let copies = catalog::list_copies(&**disk, self.path())?;
        for checkpoint in kept.checkpoints.iter().filter(|kept| !copies.contains(&kept.version)) {
            catalog::copy(&**disk, self.path(), checkpoint.version)?;
        }
        let needless = self.needless(kept, &self.log.list()?)?;
        if !needless.is_empty() {
            // Manifests that were removed must not come back without their packs, nor new ones go after their log.
            let dir = catalog::directory(self.path());
            disk.sync_directory(&dir).map_err(StoreError::io(&dir, "fsync"))?;
        }
        for Needless { file, .. } in needless.iter().filter(|needless| needless.file.starts_with("chunks")) {
            let path = self.path().join(file);
            disk.remove(&path).map_err(StoreError::io(&path, "remove"))?;
        }
        if self.log.start()?.next() < kept.segment {
            self.log.purge(kept.segment)?;
        }
        Ok(needless)
    }

    /// The packs and copies of manifests that no kept checkpoint has, and the segments in front of the first one.
    pub(crate) fn needless(&self, kept: &Kept<'_>, segments: &[Version]) -> Result<Vec<Needless>, StoreError> {
        let (disk, dir) = (self.log.disk(), pack_directory(&self.log));
        let Kept { checkpoints: kept, segment } = kept;
        let packs: BTreeSet<u32> = kept.iter().flat_map(|kept| kept.packs.iter().copied()).collect();
        let is_needless = |name: &str| match name.rsplit_once('.') {
            Some((number, "pack")) => u32::from_str_radix(number, 16).is_ok_and(|number| !packs.contains(&number)),
            Some((version, "manifest")) => {
                u64::from_str_radix(version, 16).is_ok_and(|at| kept.iter().all(|kept| kept.version.0 != at))
            }
            _ => false,
        };
        let names = catalog::names_in(&**disk, &dir)?;
        let mut paths: Vec<PathBuf> =
            names.iter().filter(|name| name.to_str().is_some_and(is_needless)).map(|name| dir.join(name)).collect();
        paths.sort_unstable();
        let before = segments.windows(2).take_while(|pair| pair[1] <= *segment);
        paths.extend(before.map(|pair| segment_path(self.path(), pair[0])));
        let needless = paths.into_iter().map(|path| {
            let bytes = disk.stat(&path).map_err(StoreError::io(&path, "look at"))?.length;
            Ok(Needless { file: path.strip_prefix(self.path()).expect("it is in the store").to_owned(), bytes })
        });
        needless.collect()
    }

    /// What stays, given the newest checkpoint that has all behind it that is retained. The caller holds the append lock.
    pub(crate) fn kept<'a>(
        &self,
        checkpoints: &'a [Manifest],
        retained: Option<usize>,
        landmarks: &BTreeSet<Version>,
    ) -> Result<Kept<'a>, StoreError> {
        let referred = self.oldest_referred()?;
        let base = referred.map_or(checkpoints.len(), |oldest| checkpoints.partition_point(|at| at.version <= oldest));
        let base = base.checked_sub(1).min(retained);
        // Without a base the first one stays all the same: the log may begin behind it.
        let mut rest = checkpoints[base.unwrap_or(0)..].iter();
        let kept = rest.next().into_iter().chain(rest.filter(|at| landmarks.contains(&at.version)));
        Ok(Kept { checkpoints: kept.collect(), segment: base.map_or(Version(0), |base| checkpoints[base].segment) })
    }

    /// The oldest version that the log refers to and that no checkpoint has for it, since that came later. The caller holds
    /// the append lock.
    fn oldest_referred(&self) -> Result<Option<Version>, StoreError> {
        self.refresh()?;
        let visited = self.visit_tail(|referred: &mut Vec<Version>, unseen| {
            let place = unseen.entry.place;
            let entry = unseen.epoch.stretch.segment(place.segment).entry(place.offset)?;
            let found = referred_by(&entry).map_err(|defect| defect.at(self.path(), place.offset))?;
            referred.extend(found.map(|(_, version)| version));
            Ok(true)
        })?;
        let before = visited.epoch.index.read().referred_before();
        Ok(visited.found.into_iter().chain(before).min())
    }

    /// Writers may be waiting, so that it is left to `remove_needless` to bring this to the disk.
    fn remove_checkpoints(&self, all: &[Manifest], kept: &[&Manifest]) -> Result<(), StoreError> {
        let disk = self.log.disk();
        let is_kept = |one: &Manifest| kept.iter().any(|kept| kept.version == one.version);
        let mut gone = all.iter().filter(|checkpoint| !is_kept(checkpoint));
        gone.try_for_each(|checkpoint| catalog::remove(&**disk, self.path(), checkpoint.version))
    }

    /// How many of the checkpoints have all that is retained behind them.
    ///
    /// A node of a cluster goes by its log's time, and keeps `slack_ms` more. Then it has what an entry may refer to, however
    /// late it gets that, and whatever its clock says.
    fn expired(&self, checkpoints: &[Manifest], slack_ms: i64) -> Result<usize, StoreError> {
        let (retention, is_node) = (self.retention()?, self.log.is_replica());
        let now_ms = if is_node { self.last_time_ms() - slack_ms } else { self.log.disk().now_ms() };
        let clock = ClockFile::read(&self.log);
        // A time that a later commit has contradicted confirms nothing.
        let recorded = checkpoints
            .iter()
            .map(|at| at.time_ms)
            .chain([self.created_ms()])
            .map(|time| time.min(self.last_time_ms()));
        let recorded = recorded.chain((clock.reading_ms > 0).then_some(clock.reading_ms));
        let confirmed_ms = confirmed_time(now_ms, clock_margin_ms(retention), recorded);
        let is_expired = |index: &usize| {
            let at = &checkpoints[*index];
            match retention {
                Retention::Versions(versions) => {
                    at.version.0 <= self.head().0.saturating_sub(versions) && (!is_node || at.time_ms <= now_ms)
                }
                Retention::Time(0) => at.time_ms <= now_ms,
                // A checkpoint whose time has stepped back may be the one that is wrong.
                Retention::Time(ms) => {
                    let backdated_ms = if at.version >= clock.backdated { clock.backdated_until_ms } else { 0 };
                    at.time_ms.max(checkpoints[index.saturating_sub(1)].time_ms).max(backdated_ms)
                        <= confirmed_ms.saturating_sub_unsigned(ms)
                }
            }
        };
        Ok((0..checkpoints.len()).rfind(is_expired).map_or(0, |index| index + 1))
    }

    /// Which of the checkpoints is the newest that has all behind it that is needed.
    pub(crate) fn base(&self, checkpoints: &[Manifest], slack_ms: i64) -> Result<Option<usize>, StoreError> {
        let behind = self.expired(checkpoints, slack_ms)?;
        // Nothing goes that is to be copied elsewhere and is not there yet.
        let may_go = self.may_go(slack_ms > 0)?;
        Ok(behind.min(checkpoints.partition_point(|checkpoint| checkpoint.version <= may_go)).checked_sub(1))
    }

    /// The checkpoints that stay behind the base:
    ///
    /// - the newest, and those that are younger than `copied_ms`,
    /// - one for each 64 MiB of log, so that an older version is found without reading more of it than that,
    /// - the last one of each step of the retention, which will be the base one day.
    pub(crate) fn landmarks(&self, checkpoints: &[Manifest], copied_ms: i64) -> Result<BTreeSet<Version>, StoreError> {
        let (lately, retention) = (self.log.disk().now_ms() - copied_ms, self.retention()?);
        let step = |at: &Manifest| match retention {
            Retention::Versions(versions) => at.version.0 / (versions / STEPS).max(1),
            Retention::Time(_) => at.time_ms as u64 / retention.step_ms(self.limits.age_ms),
        };
        let expired = self.expired(checkpoints, copied_ms)?;
        let (mut landmarks, mut bytes) = (BTreeSet::new(), 0);
        let mut segments = self.log.list()?.into_iter().peekable();
        for (n, checkpoint) in checkpoints.iter().enumerate() {
            while let Some(first) = segments.next_if(|first| *first <= checkpoint.version) {
                let path = segment_path(self.path(), first);
                bytes += self.log.disk().stat(&path).map_err(StoreError::io(&path, "look at"))?.length;
            }
            let ends_step =
                n + 1 >= expired && checkpoints.get(n + 1).is_none_or(|next| step(next) != step(checkpoint));
            if ends_step || checkpoint.time_ms > lately || bytes >= TARGET_BYTES {
                landmarks.insert(checkpoint.version);
                bytes = 0;
            }
        }
        Ok(landmarks)
    }
}
