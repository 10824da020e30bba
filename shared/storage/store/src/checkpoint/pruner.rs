//! Removes the log segments, checkpoints and packs that are no longer needed.
//!
//! ```text
//!   log          1 2 3 | 4 5 6 | 7 8 9 | 10 11 12        checkpoints at 3, 6, 9 and 11
//!                        └ base         └ now            kept: what was current from version 7 on
//! ```
//!
//! Files before the [base](PruningPlan::base) are removed; current readers keep them open. Most
//! checkpoints between the base and the newest are removed too, because the log covers them. A
//! store that is younger than its retention has no base and keeps its whole log. If the history
//! exceeds its size limits, a newer checkpoint becomes the base.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::Version;
use maniac_log::{CLOCK_TOLERANCE_MS, Log, TARGET_BYTES, segment_path};

use crate::checkpoint::references::referenced_by;
use crate::checkpoint::usage::DiskUsage;
use crate::clock_file::ClockFile;
use crate::early_pruning::PruningCause;
use crate::epoch::pack_directory;
use crate::epoch_set::EpochSet;
use crate::error::StoreError;
use crate::limits::Limits;
use crate::manifests::catalog;
use crate::manifests::manifest::Manifest;
use crate::retention::{Retention, STEPS};
use crate::size_limits::SizeLimits;
use crate::tail_reader::TailReader;
use crate::time_search::confirmed_time;
use crate::upload_state::{NeededLog, UploadState};

/// Checkpoints are kept this long, because another program may be copying the directory.
const GRACE_PERIOD_MS: i64 = 60_000;

/// Older checkpoints are not thinned out early while their packs are smaller than this.
const TOLERATED_PACK_BYTES: u64 = 4 << 20;
/// The most versions and segments between two kept checkpoints. They bound the memory and the file
/// descriptors that opening an old version takes, however well the log compresses.
const MAX_GAP_VERSIONS: u64 = 250_000;
const MAX_GAP_SEGMENTS: usize = 64;

/// Selects how much a pruning leaves for concurrent users of the files.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pruning {
    /// Keeps the checkpoints of the grace period, unless the history is too large.
    Automatic,
    /// Keeps them only while they are small.
    Thorough,
    /// Has no grace period.
    Complete,
}

/// The checkpoints to keep, before references to older versions are considered.
pub(crate) struct PruningPlan {
    /// The index of the *base*, if there is one: the newest checkpoint from which all retained
    /// versions can be read.
    base: Option<usize>,
    /// The checkpoints to keep after the base.
    intermediate: BTreeSet<Version>,
    /// True if the first checkpoint stays although there is no base.
    keeps_first: bool,
    /// The newest checkpoint that the retention alone would make the base.
    last_expired: Option<Version>,
    /// The stricter size limit, which is the cause of any later base.
    size_limit: PruningCause,
}

/// Returns how much too early a clock that is briefly ahead may expire versions.
fn clock_margin_ms(retention: Retention) -> i64 {
    const HOUR_MS: u64 = 3_600_000;
    retention.step_ms(CLOCK_TOLERANCE_MS as u64).min(HOUR_MS) as i64
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ObsoleteFile {
    /// Relative to the store's directory.
    pub file: PathBuf,
    pub bytes: u64,
}

/// The checkpoints and segments to keep.
pub(crate) struct RetainedSet<'a> {
    checkpoints: Vec<&'a Manifest>,
    /// The first segment to keep.
    segment: Version,
}

/// Decides which checkpoints, packs and log segments are obsolete, and removes them.
pub struct Pruner<'a> {
    log: &'a Arc<Log>,
    epochs: &'a EpochSet,
    limits: Limits,
    /// The bytes to keep free in addition to `min_free`.
    headroom: u64,
}

impl<'a> Pruner<'a> {
    pub(crate) fn new(epochs: &'a EpochSet, limits: Limits) -> Self {
        Pruner {
            log: epochs.log(),
            epochs,
            limits,
            headroom: 0,
        }
    }

    /// Makes the pruner free `headroom` more bytes, for a write that is about to happen.
    pub(crate) fn with_headroom(self, headroom: u64) -> Self {
        Pruner { headroom, ..self }
    }

    /// Removes obsolete checkpoints, and returns the other files that were removed with them.
    /// The caller must hold the checkpoint lock.
    pub(crate) fn prune(&self, pruning: Pruning) -> Result<Vec<ObsoleteFile>, StoreError> {
        let checkpoints = Manifest::read_all(self.log)?;
        if checkpoints.is_empty() {
            return Ok(Vec::new());
        }
        let plan = self.plan(&checkpoints, pruning)?;
        let has_log_before_first = self
            .log
            .start()
            .is_ok_and(|start| start.next() < checkpoints[0].segment);
        // Something is removed only if a checkpoint or a segment precedes the base.
        if let Some(base) = plan.base
            && (base > 0 || has_log_before_first)
        {
            // The base and the newest checkpoint are about to become the only source of their
            // pages, so check that they are complete and that their logs can be opened.
            for n in BTreeSet::from([base, checkpoints.len() - 1]) {
                let checkpoint = &checkpoints[n];
                checkpoint
                    .packs(self.log)
                    .check_complete(checkpoint.roots())?;
                self.log.reader_at(checkpoint.segment, checkpoint.offset)?;
            }
        }

        // Remove the manifests under the append lock: creating a branch or tag checks under the
        // same lock that its version still exists.
        let (removed_copies, kept) = self.log.with_appends_blocked(|| {
            let kept = self.retained_set(&checkpoints, &plan)?;
            let removed_copies = self.remove_checkpoints(&checkpoints, &kept.checkpoints)?;
            Ok::<_, StoreError>((removed_copies, kept))
        })?;
        // An idle store has no commits whose times could confirm a later reading of the clock.
        self.record_clock()?;
        let removed_files = self.remove_obsolete(&kept)?;

        // Record a size limit that has moved the start of the history. That needs space, so it
        // comes after the removal.
        if let Some(base) = kept.checkpoints.first()
            && kept.segment > Version(0)
            && (base.version > checkpoints[0].version || has_log_before_first)
            && Some(base.version) > plan.last_expired
        {
            plan.size_limit.write(self.log, base.version);
        }
        Ok([removed_copies, removed_files].concat())
    }

    /// Makes the checkpoint at `first` the base, regardless of retention. Returns false, and
    /// removes nothing, if a recent entry needs an older one. The caller must hold the checkpoint
    /// lock.
    pub(crate) fn prune_before(&self, first: Version) -> Result<bool, StoreError> {
        let all = Manifest::read_all(self.log)?;
        let kept = Vec::from_iter(
            all.iter()
                .skip_while(|checkpoint| checkpoint.version != first),
        );
        let is_removed = self.log.with_appends_blocked(|| {
            let has_checkpoint = !kept.is_empty();
            if !has_checkpoint
                || self
                    .oldest_referenced()?
                    .is_some_and(|oldest| oldest < first)
            {
                return Ok(false);
            }
            self.remove_checkpoints(&all, &kept)?;
            Ok::<_, StoreError>(true)
        })?;
        if is_removed {
            self.remove_obsolete(&RetainedSet {
                segment: kept[0].segment,
                checkpoints: kept,
            })?;
        }
        Ok(is_removed)
    }

    /// Records the clock of an idle store, which has no commits that could confirm a later reading.
    fn record_clock(&self) -> Result<(), StoreError> {
        let now_ms = self.log.disk().now_ms();
        let last_ms = self.epochs.last_time_ms();
        let before = ClockFile::read(self.log);
        let recent = now_ms - clock_margin_ms(self.epochs.retention()?)..=now_ms;
        let mut clock = before;
        // Neither a commit nor an earlier reading is recent, so record this one.
        if last_ms < *recent.start() && !recent.contains(&clock.reading_ms) {
            clock.reading_ms = now_ms;
        }
        // The clock has caught up, so the commits that it dated too early have happened by now.
        if last_ms <= now_ms {
            clock.backdated_until_ms = clock.backdated_until_ms.min(now_ms);
        }
        if clock != before {
            clock.write(self.log);
        }
        Ok(())
    }

    /// Keeps only the given number of newest checkpoints and the log after them, regardless of
    /// retention. This is for replicas whose source has the full history.
    ///
    /// # Errors
    /// `Log` if a file operation fails. Some files may have been removed.
    pub fn keep_newest(&self, checkpoints: usize) -> Result<(), StoreError> {
        let all = Manifest::read_all(self.log)?;
        let kept: Vec<&Manifest> = all[all.len().saturating_sub(checkpoints)..]
            .iter()
            .collect();
        if kept.is_empty() {
            return Ok(());
        }
        self.remove_checkpoints(&all, &kept)?;
        self.remove_obsolete(&RetainedSet {
            segment: kept[0].segment,
            checkpoints: kept,
        })?;
        Ok(())
    }

    /// Returns the version up to which the log could be removed if no other node needed it.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn purgeable_version(&self) -> Result<Version, StoreError> {
        // Checkpoints before the base have been removed, so only the first can be the base.
        let Some(first) = catalog::versions(self.log)?.first().copied() else {
            return Ok(Version(0));
        };
        let first = [Manifest::read(self.log, first)?];
        // The log before the first checkpoint is useless once its start is gone, so that checkpoint
        // then counts as the base.
        let is_base = self.log.start()? > Version(0)
            || self.has_expired(&first)?
            || self.exceeds_size_limits(&first)?;
        // Log that has not been uploaded must stay.
        if is_base && self.uploaded(&first, NeededLog::NotUploaded)? > 0 {
            Ok(Version(first[0].segment.0.saturating_sub(1)))
        } else {
            Ok(Version(0))
        }
    }

    fn exceeds_size_limits(&self, checkpoints: &[Manifest]) -> Result<bool, StoreError> {
        let usage = DiskUsage::read(self.log, checkpoints)?;
        Ok(usage.history_bytes() > self.allowance(&usage))
    }

    /// Returns true if the first checkpoint is at or before the start of the retention period.
    fn has_expired(&self, first: &[Manifest; 1]) -> Result<bool, StoreError> {
        let age_ms = self.epochs.last_time_ms().abs_diff(first[0].time_ms);
        let slack_ms = 0;
        let expired = match self.epochs.retention()? {
            // Only the later checkpoints can confirm that this time has passed, so read them all.
            Retention::Time(ms @ 1..) if age_ms >= ms => {
                self.expired(&Manifest::read_all(self.log)?, slack_ms)?
            }
            _ => self.expired(first, slack_ms)?,
        };
        Ok(expired > 0)
    }

    /// Removes the packs and segments that are not in `kept`.
    fn remove_obsolete(&self, kept: &RetainedSet<'_>) -> Result<Vec<ObsoleteFile>, StoreError> {
        let disk = self.log.disk();

        // Make sure that each kept manifest has its second copy.
        let copies = catalog::list_copies(&**disk, self.log.path())?;
        for checkpoint in &kept.checkpoints {
            if !copies.contains(&checkpoint.version) {
                catalog::copy(&**disk, self.log.path(), checkpoint.version)?;
            }
        }

        let obsolete = self.obsolete_files(kept, &self.log.list()?)?;
        if !obsolete.is_empty() {
            // Sync the catalog first. After a crash, a removed manifest must not reappear without
            // its packs, and a new one must not be lost along with its log.
            let dir = catalog::directory(self.log.path());
            disk.sync_directory(&dir)
                .map_err(StoreError::io(&dir, "fsync"))?;
        }
        for ObsoleteFile { file, .. } in &obsolete {
            // The log removes its segments itself, below.
            if file.starts_with("chunks") {
                let path = self.log.path().join(file);
                disk.remove(&path)
                    .map_err(StoreError::io(&path, "remove"))?;
            }
        }
        if self.log.start()?.next() < kept.segment {
            self.log.purge(kept.segment)?;
        }
        if !obsolete.is_empty() {
            tracing::info!(store = %self.log.path().display(), files = obsolete.len(), "removed obsolete files");
        }
        Ok(obsolete)
    }

    /// Lists the packs, manifest copies and segments that are not in `kept`.
    pub(crate) fn obsolete_files(
        &self,
        kept: &RetainedSet<'_>,
        segments: &[Version],
    ) -> Result<Vec<ObsoleteFile>, StoreError> {
        let disk = self.log.disk();
        let dir = pack_directory(self.log);
        let RetainedSet {
            checkpoints: kept,
            segment,
        } = kept;
        let packs: BTreeSet<u32> = kept
            .iter()
            .flat_map(|kept| kept.packs.iter().copied())
            .collect();
        let is_obsolete = |name: &str| match name.rsplit_once('.') {
            Some((number, "pack")) => {
                u32::from_str_radix(number, 16).is_ok_and(|number| !packs.contains(&number))
            }
            Some((version, "manifest")) => u64::from_str_radix(version, 16)
                .is_ok_and(|at| kept.iter().all(|kept| kept.version.0 != at)),
            _ => false,
        };
        let names = catalog::names_in(&**disk, &dir)?;
        let mut paths: Vec<PathBuf> = names
            .iter()
            .filter(|name| name.to_str().is_some_and(is_obsolete))
            .map(|name| dir.join(name))
            .collect();
        paths.sort_unstable();
        // A segment is obsolete if its successor starts at or before the first kept segment.
        let before = segments.windows(2).take_while(|pair| pair[1] <= *segment);
        paths.extend(before.map(|pair| segment_path(self.log.path(), pair[0])));

        let mut obsolete = Vec::new();
        for path in paths {
            let stat = disk.stat(&path).map_err(StoreError::io(&path, "look at"))?;
            let file = path
                .strip_prefix(self.log.path())
                .expect("it is in the store");
            obsolete.push(ObsoleteFile {
                file: file.to_owned(),
                bytes: stat.length,
            });
        }
        Ok(obsolete)
    }

    /// Selects the files to keep. The base moves back if recent entries reference older versions.
    /// The caller must hold the append lock.
    pub(crate) fn retained_set<'e>(
        &self,
        checkpoints: &'e [Manifest],
        plan: &PruningPlan,
    ) -> Result<RetainedSet<'e>, StoreError> {
        let usable_bases = match self.oldest_referenced()? {
            Some(oldest) => checkpoints.partition_point(|checkpoint| checkpoint.version <= oldest),
            None => checkpoints.len(),
        };
        // `None` is less than any index, so there is no base if either side has none.
        let base = usable_bases.checked_sub(1).min(plan.base);
        let is_kept = |(n, checkpoint): &(usize, &Manifest)| {
            (*n == 0 && plan.keeps_first) || plan.intermediate.contains(&checkpoint.version)
        };
        let kept = checkpoints[base.unwrap_or(0)..]
            .iter()
            .enumerate()
            .filter(is_kept)
            .map(|(_, checkpoint)| checkpoint);
        Ok(RetainedSet {
            checkpoints: kept.collect(),
            segment: base.map_or(Version(0), |base| checkpoints[base].segment),
        })
    }

    /// Returns the oldest version that is referenced after the newest checkpoint, and so may not be
    /// pinned by it. The caller must hold the append lock.
    fn oldest_referenced(&self) -> Result<Option<Version>, StoreError> {
        // Switch to the newest epoch. An older one would treat the versions of its own checkpoint
        // as pinned.
        self.epochs.switch_if_outdated()?;
        self.epochs.refresh()?;
        // Collect the versions that the tail's forks, tags and merges refer to.
        let visited = TailReader::new(self.epochs).visit(|referred: &mut Vec<Version>, item| {
            let position = item.entry.position;
            let entry = item
                .epoch
                .log_reader
                .segment(position.segment)
                .entry(position.offset)?;
            let reference = referenced_by(&entry)
                .map_err(|defect| defect.at(self.log.path(), position.offset))?;
            if let Some((_, version)) = reference {
                referred.push(version);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        // Add those that visible entries refer to, and that the newest checkpoint has not pinned.
        let before_tail = visited.epoch.index.read().unpinned_references();
        Ok(visited.collected.into_iter().chain(before_tail).min())
    }

    /// Removes manifests without syncing, because writers are blocked. `remove_obsolete` syncs.
    /// Returns the removed copies.
    fn remove_checkpoints(
        &self,
        all: &[Manifest],
        kept: &[&Manifest],
    ) -> Result<Vec<ObsoleteFile>, StoreError> {
        let disk = self.log.disk();
        let store = self.log.path();
        let mut copies = Vec::new();
        for gone in all {
            if kept.iter().any(|kept| kept.version == gone.version) {
                continue;
            }
            if let Ok(stat) = disk.stat(&catalog::path_of_copy(store, gone.version)) {
                // The empty directory makes the path relative to the store.
                let file = catalog::path_of_copy(Path::new(""), gone.version);
                copies.push(ObsoleteFile {
                    file,
                    bytes: stat.length,
                });
            }
            catalog::remove(&**disk, store, gone.version)?;
        }
        Ok(copies)
    }

    /// Returns the number of checkpoints at or before the start of the retention period.
    ///
    /// A cluster node uses the time of its log instead of its clock, and keeps `slack_ms` more. It
    /// then has every version that an entry may reference, however late the entry arrives.
    fn expired(&self, checkpoints: &[Manifest], slack_ms: i64) -> Result<usize, StoreError> {
        let retention = self.epochs.retention()?;
        let is_node = self.log.is_replica();
        let now_ms = if is_node {
            self.epochs.last_time_ms() - slack_ms
        } else {
            self.log.disk().now_ms()
        };
        let clock = ClockFile::read(self.log);
        // A time that a later commit has contradicted confirms nothing, so cap each time at that of
        // the last commit.
        let recorded = checkpoints
            .iter()
            .map(|checkpoint| checkpoint.time_ms)
            .chain([self.log.created_ms()])
            .map(|time| time.min(self.epochs.last_time_ms()));
        let recorded = recorded.chain((clock.reading_ms > 0).then_some(clock.reading_ms));
        // Believe the clock only as far as an older recorded time supports it, so that a clock that
        // jumps ahead does not expire the history.
        let confirmed_ms = confirmed_time(now_ms, clock_margin_ms(retention), recorded);

        let is_expired = |index: &usize| {
            let checkpoint = &checkpoints[*index];
            match retention {
                Retention::Versions(versions) => {
                    checkpoint.version.0 <= self.log.visible().0.saturating_sub(versions)
                        && (!is_node || checkpoint.time_ms <= now_ms)
                }
                Retention::Time(0) => checkpoint.time_ms <= now_ms,
                Retention::Time(ms) => {
                    // Commits from `clock.backdated` on were made while the clock was behind, so
                    // their times are too early. Use the time by which they are known to have
                    // happened.
                    let backdated_ms = if checkpoint.version >= clock.backdated {
                        clock.backdated_until_ms
                    } else {
                        0
                    };
                    // A checkpoint whose time has stepped back may be the one that is wrong, so
                    // use the latest time at which it may have been written.
                    let previous_ms = checkpoints[index.saturating_sub(1)].time_ms;
                    let latest_ms = checkpoint.time_ms.max(previous_ms).max(backdated_ms);
                    latest_ms <= confirmed_ms.saturating_sub_unsigned(ms)
                }
            }
        };
        Ok((0..checkpoints.len())
            .rfind(is_expired)
            .map_or(0, |index| index + 1))
    }

    /// Returns the number of checkpoints before which uploads need no log.
    fn uploaded(&self, checkpoints: &[Manifest], needed: NeededLog) -> Result<usize, StoreError> {
        let limit = UploadState::new(self.log).prune_limit(needed)?;
        Ok(checkpoints.partition_point(|checkpoint| checkpoint.version <= limit))
    }

    /// Returns the largest history that satisfies the size limits and leaves the headroom.
    fn allowance(&self, usage: &DiskUsage) -> u64 {
        let limits = self.epochs.borrow_current().index.read().size_limits();
        let min_free = limits
            .min_free_bytes_of(usage.space())
            .saturating_add(self.headroom);
        usage.allowance(SizeLimits {
            min_free_bytes: Some(min_free),
            ..limits
        })
    }

    /// Selects the base and the checkpoints after it.
    pub(crate) fn plan(
        &self,
        checkpoints: &[Manifest],
        pruning: Pruning,
    ) -> Result<PruningPlan, StoreError> {
        // The grace period keeps recent checkpoints, because another program may be copying the
        // store.
        let grace_ms = if pruning == Pruning::Complete {
            0
        } else {
            GRACE_PERIOD_MS
        };
        // `expired`, `oversized` and `uploaded` each count checkpoints from the oldest one.
        let expired = self.expired(checkpoints, grace_ms)?;
        let usage = DiskUsage::read(self.log, checkpoints)?;
        let allowance = self.allowance(&usage);

        let has_large_packs = usage.old_pack_bytes() > TOLERATED_PACK_BYTES;
        // Give up the grace period if the history is too large. `Thorough` also gives it up if the
        // packs that only older checkpoints need are large.
        let keeps_recent = usage.history_bytes() <= allowance
            && !(pruning == Pruning::Thorough && has_large_packs);
        let kept_ms = if keeps_recent { grace_ms } else { 0 };
        let recent_ms = self.log.disk().now_ms() - kept_ms;
        let intermediate =
            self.intermediate_checkpoints(checkpoints, expired, recent_ms, &usage)?;
        let oversized = self.oversized(checkpoints, &intermediate, &usage, grace_ms);
        let needed = if pruning == Pruning::Complete {
            NeededLog::NotUploaded
        } else {
            NeededLog::AlsoForRebase
        };
        let uploaded = self.uploaded(checkpoints, needed)?;
        if oversized > expired {
            let store = self.log.path().display();
            let bytes = usage.history_bytes();
            let is_waiting = uploaded < oversized;
            tracing::warn!(%store, bytes, allowance, is_waiting, "the history exceeds its size limit");
        }

        // The base is the newest checkpoint that retention or size calls for, unless the log before
        // it still waits for an upload.
        let up_to_base = expired.max(oversized);
        // Without a base, the first checkpoint is needed only if the log no longer starts before
        // it.
        let keeps_first = up_to_base > 0 || !has_large_packs || self.log.start()? > Version(0);
        Ok(PruningPlan {
            base: up_to_base.min(uploaded).checked_sub(1),
            intermediate,
            keeps_first,
            last_expired: checkpoints[..expired]
                .last()
                .map(|checkpoint| checkpoint.version),
            size_limit: self.stricter_limit(&usage),
        })
    }

    /// Returns the size limit that determines the allowance.
    fn stricter_limit(&self, usage: &DiskUsage) -> PruningCause {
        let limits = self.epochs.borrow_current().index.read().size_limits();
        let max_bytes = limits.max_bytes_for(usage.database_bytes());
        if self.allowance(usage) < max_bytes {
            PruningCause::MinFree(limits.min_free_bytes_of(usage.space()))
        } else {
            PruningCause::MaxSize(max_bytes)
        }
    }

    /// Returns the number of checkpoints up to the oldest one with which the history would satisfy
    /// its size limits, or 0 if it does so without a base. A cluster node keeps `slack_ms` of log.
    fn oversized(
        &self,
        checkpoints: &[Manifest],
        intermediate: &BTreeSet<Version>,
        usage: &DiskUsage,
        slack_ms: i64,
    ) -> usize {
        let allowance = self.allowance(usage);
        let kept_after = |n: usize| {
            checkpoints[n..]
                .iter()
                .filter(|checkpoint| intermediate.contains(&checkpoint.version))
        };
        // The size without a base is that of the whole log, the first checkpoint and the
        // intermediate ones.
        let kept_without_base = checkpoints.iter().take(1).chain(kept_after(0));
        if usage.history_bytes_with(Version(0), kept_without_base) <= allowance {
            return 0;
        }
        let fits = |n: &usize| {
            let base = &checkpoints[*n];
            usage.history_bytes_with(base.segment, [base].into_iter().chain(kept_after(*n)))
                <= allowance
        };
        // If no base is small enough, keep only the newest checkpoint.
        let count = (0..checkpoints.len())
            .find(fits)
            .map_or(checkpoints.len(), |n| n + 1);
        let newest_ms = if self.log.is_replica() {
            self.epochs.last_time_ms() - slack_ms
        } else {
            i64::MAX
        };
        checkpoints[..count]
            .iter()
            .take_while(|checkpoint| checkpoint.time_ms <= newest_ms)
            .count()
    }

    /// Selects the checkpoints to keep after the base:
    ///
    /// - the newest, and those after the time `recent_ms`;
    /// - those with a bulk tree, whose pages are not in the log;
    /// - one per 64 MiB of log files, which bounds the log that opening an old version must read;
    /// - the last of each step of the retention or the size limit, which later becomes the base.
    fn intermediate_checkpoints(
        &self,
        checkpoints: &[Manifest],
        expired: usize,
        recent_ms: i64,
        usage: &DiskUsage,
    ) -> Result<BTreeSet<Version>, StoreError> {
        let retention = self.epochs.retention()?;
        // Checkpoints with the same result belong to the same step, which is an eighth of the
        // retention.
        let step = |checkpoint: &Manifest| match retention {
            Retention::Versions(versions) => checkpoint.version.0 / (versions / STEPS).max(1),
            Retention::Time(_) => checkpoint.time_ms as u64 / retention.step_ms(self.limits.age_ms),
        };
        let max_gap_bytes = TARGET_BYTES.min(self.allowance(usage) / STEPS);
        let mut intermediate = BTreeSet::new();
        let mut rest = usage.segments();
        for (n, checkpoint) in checkpoints.iter().enumerate() {
            let (since_selected, after) =
                rest.split_at(rest.partition_point(|(first, _)| *first <= checkpoint.version));
            let is_far = since_selected.len() >= MAX_GAP_SEGMENTS
                || since_selected
                    .first()
                    .is_some_and(|(first, _)| checkpoint.version.0 - first.0 >= MAX_GAP_VERSIONS)
                || since_selected.iter().map(|(_, bytes)| bytes).sum::<u64>()
                    >= max_gap_bytes.max(1);
            // Steps that end before the base do not matter. The newest checkpoint always ends a
            // step.
            let ends_step = n + 1 >= expired
                && checkpoints
                    .get(n + 1)
                    .is_none_or(|next| step(next) != step(checkpoint));
            if ends_step
                || is_far
                || checkpoint.bulk_root.is_some()
                || checkpoint.time_ms > recent_ms
            {
                intermediate.insert(checkpoint.version);
                rest = after;
            }
        }
        Ok(intermediate)
    }
}
