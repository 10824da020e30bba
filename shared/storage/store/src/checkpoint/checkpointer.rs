//! Writes the pages of all branches to packs, so that opening the store reads only the later log.
//!
//! ```text
//!   log ──pages that changed since the last one──> chunks/*.pack ──then──> catalog/*.manifest
//! ```
//!
//! A checkpoint takes effect when its [manifest](crate::manifests::manifest::Manifest) is renamed
//! into place. The next checkpoint removes the files that an interrupted one has left.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, Kind, PageNo, PageSource, Version};
use maniac_chunk::{BulkPages, Packs, Root, Writer, pack_path};
use maniac_log::{ClosedSegment, Log, LogEnd, segment_path};

use crate::checkpoint::compaction::{Compaction, compact};
use crate::checkpoint::dictionary::{PackSetup, with_dictionary};
use crate::checkpoint::pack_numbers::{create_directories, next_pack};
use crate::checkpoint::policy::{Backlog, SegmentEnd, SegmentFacts, Trigger, common_page_size};
use crate::checkpoint::pruner::{Pruner, Pruning};
use crate::checkpoint::trees::{StoredTrees, Update, unless_pruned};
use crate::checkpoint::usage::DiskUsage;
use crate::compression_scheduler::{Request, compress};
use crate::epoch::{Epoch, pack_directory};
use crate::epoch_set::EpochSet;
use crate::error::StoreError;
use crate::files::remove_file;
use crate::followed_file::effective_compression;
use crate::free_space::maintenance_budget;
use crate::index::{BranchState, Index, Point};
use crate::lock::{CheckpointLock, reload_keys, with_checkpoint_lock};
use crate::manifests::catalog;
use crate::manifests::manifest::{BranchRecord, Manifest, ManifestFiles, Pin, packs_of};
use crate::manifests::repair::restore_catalog;
use crate::retention::{Retention, STEPS};
use crate::snapshot::Snapshot;
use crate::store::Store;

/// A checkpoint writes one pack each for a dictionary, changed pages and compaction.
const MAX_NEW_PACKS: u32 = 3;
/// How long a connection that closes waits for a checkpoint under way.
const TIMEOUT: Duration = Duration::from_secs(1);
/// A connection that closes begins to compress no further segment after this time.
const CLOSING_COMPRESSION_TIME: Duration = Duration::from_secs(2);

/// The interval between attempts to take the checkpoint lock.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The outcome of an attempt to write a checkpoint without waiting for the checkpoint lock.
enum CheckpointAttempt {
    LockBusy,
    /// The attempt got the lock. Contains the checkpoint, if one was written.
    Finished(Option<Checkpoint>),
}

/// The result of a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The newest version that it contains.
    pub version: Version,
    /// Bytes that it has written.
    pub bytes: u64,
}

/// The pages of a bulk transaction, which a checkpoint stores as one more tree.
pub(crate) struct BulkTree<'a> {
    /// The branch whose head the transaction changes.
    pub branch: BranchId,
    pub pages: &'a BulkPages,
    /// The database after the transaction, and its changed pages that `pages` lacks.
    pub transaction: &'a dyn PageSource,
    pub buffered: &'a [PageNo],
}

impl BulkTree<'_> {
    /// Moves the transaction's packs into the directory of `packs`, and returns the union.
    fn move_into(&self, log: &Log, packs: &Packs) -> Result<Packs, StoreError> {
        let bulk_packs = self.pages.packs();
        let dir = packs.directory();
        for number in bulk_packs.sorted_numbers() {
            let path = pack_path(dir, number);
            log.disk()
                .rename(&pack_path(bulk_packs.directory(), number), &path)
                .map_err(StoreError::io(&path, "rename a pack to"))?;
        }
        log.disk()
            .sync_directory(dir)
            .map_err(StoreError::io(dir, "fsync"))?;
        Ok(packs.and(bulk_packs))
    }

    /// Writes the transaction's tree as an update of `base`, the tree of its branch: first the
    /// pages that are in its packs, and then those that it has buffered.
    fn write(&self, base: &Root, writer: &mut Writer) -> Result<Root, StoreError> {
        let root = self
            .pages
            .write_tree(base, self.transaction.page_count(), writer)?;
        let to_store_error = |error| {
            StoreError::io(self.pages.packs().directory(), "read a page for")(
                std::io::Error::other(error),
            )
        };
        writer.update(&root, root.pages, self.buffered, &mut |no| {
            self.transaction.page(no).map_err(to_store_error)
        })
    }
}

/// A tree that a checkpoint stores besides those of the branches and their pins.
#[derive(Clone, Copy)]
enum ExtraTree<'a> {
    None,
    Bulk(&'a BulkTree<'a>),
    /// A version that the local history lacks, which the checkpoint pins.
    Archived(&'a Snapshot),
}

impl<'a> ExtraTree<'a> {
    fn bulk(self) -> Option<&'a BulkTree<'a>> {
        match self {
            ExtraTree::Bulk(bulk) => Some(bulk),
            ExtraTree::None | ExtraTree::Archived(_) => None,
        }
    }
}

/// A checkpoint that is possible, and of which nothing is written yet.
struct Plan {
    version: Version,
    /// A private epoch that ends at `version`. The shared one keeps advancing.
    epoch: Arc<Epoch>,
    /// The place in the log at which `epoch` has stopped reading.
    read_up_to: LogEnd,
    page_size: u32,
    segment_end: SegmentEnd,
}

/// The trees of a checkpoint, once they are written.
struct WrittenTrees {
    /// The manifest, before compaction.
    manifest: Manifest,
    /// The packs that `manifest` lists.
    packs: Packs,
    /// The size of the new pack.
    bytes: u64,
}

/// Writes checkpoints, on request or automatically.
///
/// A *checkpoint* is a copy of all branches at one version, from which the log continues. Its pages
/// are in [packs](maniac_chunk::Pack), and a manifest describes it.
///
/// The checkpoint lock allows one checkpoint at a time across all processes. Readers and writers
/// continue while it runs.
pub struct Checkpointer<'a> {
    store: &'a Arc<Store>,
    log: &'a Arc<Log>,
    epochs: &'a EpochSet,
}

impl<'a> Checkpointer<'a> {
    pub(crate) fn new(store: &'a Arc<Store>) -> Self {
        Checkpointer {
            store,
            log: store.log(),
            epochs: store.epochs(),
        }
    }

    /// Writes a checkpoint of the head and prunes obsolete files. Returns `None` if there is
    /// nothing to checkpoint or the checkpoint lock is busy.
    ///
    /// # Errors
    /// `Log` if the store is read-only or a file operation fails. If only the pruning failed, the
    /// checkpoint exists.
    pub fn run(&self) -> Result<Option<Checkpoint>, StoreError> {
        match self.try_run(Trigger::Request)? {
            CheckpointAttempt::Finished(checkpoint) => Ok(checkpoint),
            CheckpointAttempt::LockBusy => Ok(None),
        }
    }

    /// Like [`Checkpointer::run`], but waits for the lock while `should_continue` returns true.
    ///
    /// # Errors
    /// As for [`Checkpointer::run`].
    pub fn run_blocking(
        &self,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<Option<Checkpoint>, StoreError> {
        loop {
            if let CheckpointAttempt::Finished(checkpoint) = self.try_run(Trigger::Request)? {
                return Ok(checkpoint);
            }
            if !should_continue() {
                return Ok(None);
            }
            self.log.disk().sleep(POLL_INTERVAL);
        }
    }

    /// Compresses the log before the newest checkpoint without waiting for the background thread,
    /// and removes the checkpoints that this makes obsolete. Stops early if `should_continue`
    /// returns false.
    ///
    /// # Errors
    /// `Log` if the store is read-only, a segment is corrupt or a file operation fails. All
    /// segments stay readable.
    pub fn compress_history(&self, should_continue: &dyn Fn() -> bool) -> Result<(), StoreError> {
        let Some(newest) =
            with_checkpoint_lock(self.log, || Ok(Manifest::read_all(self.log)?.pop()))?
        else {
            // Without a checkpoint, no part of the log is old enough to compress.
            return Ok(());
        };
        let compressor = self.log.compressor();
        for segment in compressor.pending(newest.segment)? {
            if !should_continue() {
                break;
            }
            compress(&compressor, segment, should_continue)?;
        }
        with_checkpoint_lock(self.log, || {
            self.pruner().prune(Pruning::Thorough)?;
            Ok(())
        })
    }

    fn pruner(&self) -> Pruner<'a> {
        Pruner::new(self.epochs, self.store.limits())
    }

    /// Makes a checkpoint due at the close if opening the store has read a long log.
    pub(crate) fn record_opening(&self) {
        let epoch = self.epochs.current();
        let index = epoch.index.read();
        if self.backlog(&index).slows_opening(self.store.limits()) {
            self.store
                .checkpoint_scheduler()
                .set_due_at_close(index.last());
        }
    }

    /// Starts a background checkpoint if one is due.
    pub(crate) fn schedule_if_due(&self) {
        if self.is_due() {
            self.schedule();
        }
    }

    /// Starts a background checkpoint if the disk is full, because its pruning may free space.
    pub(crate) fn schedule_after(&self, error: &StoreError) {
        if error.kind() == Kind::Full && self.free_bytes() < self.store.limits().bytes {
            self.schedule();
        }
    }

    fn schedule(&self) {
        let scheduler = self.store.checkpoint_scheduler();
        scheduler.spawn(self.log.disk(), self.store, |store| {
            Checkpointer::new(store).run_automatic()
        });
    }

    /// Returns the free bytes of the file system, or the maximum if they are unknown.
    fn free_bytes(&self) -> u64 {
        match self.log.disk().space(self.log.path()) {
            Ok(space) if space.total > 0 => space.free,
            _ => u64::MAX,
        }
    }

    /// Writes a checkpoint if the caller holds the process's last reference to the store, and a
    /// checkpoint is due or would free an unneeded log. Short-lived processes would otherwise never
    /// complete one.
    pub fn run_before_close(&self) {
        // The background thread also holds a reference, except while it sleeps.
        let background_references = usize::from(self.store.checkpoint_scheduler().is_running());
        // `check_process` fails in a forked child, which must not write its parent's store.
        if self.other_references() > background_references
            || self.store.check_process().is_err()
            || !self.is_due_at_close()
        {
            return;
        }

        self.wait_for_background_checkpoint();
        if self.other_references() == 0 && self.is_due_at_close() && self.can_append() {
            self.run_automatic();
            // If a checkpoint is still due, the checkpoint lock may be busy. Skip the compression
            // then, because it would wait for that lock.
            if !self.is_due_at_close() {
                self.compress_if_followed(CLOSING_COMPRESSION_TIME);
            }
        }
    }

    /// Counts the references to the store besides the caller's own.
    fn other_references(&self) -> usize {
        Arc::strong_count(self.store) - 1
    }

    fn is_due_at_close(&self) -> bool {
        self.is_due() || self.opened_slowly() || self.is_log_obsolete()
    }

    /// Returns true if no checkpoint has reached the version that `record_opening` has set.
    fn opened_slowly(&self) -> bool {
        let start = self.epochs.borrow_current().index.read().start();
        start < self.store.checkpoint_scheduler().due_at_close() && self.store.is_writable()
    }

    /// Gives a running background checkpoint a moment to finish and drop its reference.
    fn wait_for_background_checkpoint(&self) {
        let disk = self.log.disk();
        let deadline_ns = disk.monotonic_ns() + TIMEOUT.as_nanos() as u64;
        while self.other_references() > 0 && disk.monotonic_ns() < deadline_ns {
            disk.sleep(Duration::from_millis(1));
        }
    }

    /// Returns false if another process keeps the append lock. It may be suspended in a commit,
    /// and a checkpoint would then wait for it without a limit.
    fn can_append(&self) -> bool {
        // Take the lock and do nothing under it.
        let attempt = self
            .log
            .try_with_append_lock(|_| Ok::<_, StoreError>(true), || Ok(()));
        let is_busy = matches!(attempt, Ok(None));
        !is_busy
    }

    /// Compresses the closed segments of a followed file's store, because no command lives long
    /// enough for the background thread. Begins no segment after `time_limit`. The caller must not
    /// hold the checkpoint lock. A failure is logged, and leaves all segments readable.
    pub(crate) fn compress_if_followed(&self, time_limit: Duration) {
        let disk = self.log.disk();
        let compressor = self.log.compressor();
        let length = |segment: &ClosedSegment| {
            disk.stat(&segment_path(self.log.path(), segment.first))
                .map_or(0, |stat| stat.length)
        };
        let run = || -> Result<(), StoreError> {
            if self.store.followed_file().path()?.is_none() {
                return Ok(());
            }
            let Some(newest) = Manifest::read_all(self.log)?.pop() else {
                return Ok(());
            };
            let pending = compressor.pending(newest.segment)?;
            let start_ns = disk.monotonic_ns();
            // Less than one segment's worth of log is not worth the delay.
            if pending.iter().map(length).sum::<u64>() < self.store.limits().segment_bytes {
                return Ok(());
            }
            for segment in pending {
                let is_late = Duration::from_nanos(disk.monotonic_ns() - start_ns) > time_limit;
                // The compressed copy needs disk space while the original still exists.
                if is_late || length(&segment) > self.budget()? {
                    break;
                }
                compress(&compressor, segment, &|| true)?;
            }
            Ok(())
        };
        if let Err(error) = run() {
            tracing::warn!(%error, "cannot compress the history");
        }
    }

    /// Returns true if an automatic checkpoint should start now.
    fn is_due(&self) -> bool {
        let epoch = self.epochs.borrow_current();
        let index = epoch.index.read();
        let backlog = self.backlog(&index);
        let scheduler = self.store.checkpoint_scheduler();
        let is_short_of_space = || scheduler.is_short_of_space(backlog.bytes, || self.free_bytes());
        backlog.needs_checkpoint(self.store.limits(), is_short_of_space)
            && self.store.is_writable()
            && !scheduler.failed_recently(&**self.log.disk())
    }

    fn backlog(&self, index: &Index) -> Backlog {
        let limits = self.store.limits();
        let (entries, bytes) = index.length();
        let max_history_bytes = index.size_limits().max_bytes_for(index.live_bytes());
        Backlog {
            entries,
            bytes,
            fast_forwards: index.fast_forward_count(),
            has_replaced_tree: index.has_replaced_tree(),
            spans_retention_step: index.spans_step(limits.age_ms),
            size_step: (max_history_bytes / STEPS).max(limits.segment_bytes),
        }
    }

    /// Returns true if no history is retained and the log is large relative to the packs.
    fn is_log_obsolete(&self) -> bool {
        let (retention, min_bytes) = {
            let epoch = self.epochs.borrow_current();
            let index = epoch.index.read();
            let min_bytes = self
                .store
                .limits()
                .segment_bytes
                .max(index.live_bytes() / 4);
            (index.retention(), min_bytes)
        };
        // The size includes entries before the newest checkpoint whose segment is still in use.
        matches!(retention, Retention::Versions(0) | Retention::Time(0))
            && self.store.is_writable()
            && self.log.size().is_ok_and(|(_, bytes)| bytes >= min_bytes)
    }

    /// Writes a checkpoint for which no caller waits, and records its outcome for the status.
    fn run_automatic(&self) {
        // A failure loses no data, because the log still has all of it, so it is only recorded.
        let failure = self.try_run(Trigger::Automatic).err();
        if let Some(error) = &failure {
            // On a cluster's node, this leaves a marker file if the error reports corruption.
            self.store.corruption_marker().record(error.kind(), error);
        }
        self.store
            .checkpoint_scheduler()
            .record_outcome(&**self.log.disk(), failure);
    }

    /// Schedules the background compression of the log before the newest checkpoint.
    fn schedule_compression(&self) -> Result<(), StoreError> {
        let checkpoints = Manifest::read_all(self.log)?;
        let Some(newest) = checkpoints.last() else {
            return Ok(());
        };
        let usage = DiskUsage::read(self.log, &checkpoints)?;
        // There is something to compress only if a segment precedes the newest checkpoint's.
        if usage
            .segments()
            .first()
            .is_some_and(|(first, _)| *first < newest.segment)
        {
            // Hurry once the history has used half of the space that its limits allow.
            let is_urgent = usage.history_bytes() > usage.allowance(newest.size_limits) / 2;
            self.store.compression_scheduler().schedule(
                self.log,
                Request {
                    end: newest.segment,
                    is_urgent,
                    limits: newest.size_limits,
                },
            );
        }
        Ok(())
    }

    /// Writes a checkpoint and prunes, unless the checkpoint lock is busy.
    fn try_run(&self, trigger: Trigger) -> Result<CheckpointAttempt, StoreError> {
        self.store.check_process()?;
        if !self.store.is_writable() {
            return Err(maniac_log::LogError::ReadOnly {
                path: self.log.path().to_owned(),
            }
            .into());
        }
        let Some(_lock) = CheckpointLock::take(self.log, Duration::ZERO)? else {
            return Ok(CheckpointAttempt::LockBusy);
        };
        let outcome = self.write_and_prune(trigger);
        // Schedule the compression even after a failure, but return the checkpoint's error first.
        let scheduled = if trigger == Trigger::Automatic {
            self.schedule_compression()
        } else {
            Ok(())
        };
        let checkpoint = outcome?;
        scheduled?;
        Ok(CheckpointAttempt::Finished(checkpoint))
    }

    /// Writes a checkpoint and prunes. The caller must hold the checkpoint lock.
    fn write_and_prune(&self, trigger: Trigger) -> Result<Option<Checkpoint>, StoreError> {
        match self.run_locked(trigger) {
            Ok(checkpoint) => {
                self.pruner().prune(Pruning::Automatic)?;
                Ok(checkpoint)
            }
            Err(error) if error.kind() == Kind::Full => {
                // Pruning may free the space that the next attempt needs.
                self.pruner().prune(Pruning::Thorough)?;
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the bytes of disk space that maintenance may use.
    fn budget(&self) -> Result<u64, StoreError> {
        let limits = self.epochs.borrow_current().index.read().size_limits();
        maintenance_budget(self.log, limits)
    }

    /// Estimates the uncompressed size of the pages that the next checkpoint writes.
    pub(crate) fn pending_bytes(&self) -> Result<u64, StoreError> {
        let (_, main) = Snapshot::newest(self.store, BranchId::MAIN)?;
        let logged = self.epochs.borrow_current().index.read().page_images();
        // A page that the log has several times is written once, so cap the count at the database.
        Ok((logged.min(main.page_count() as usize) * main.page_size()) as u64)
    }

    /// Writes a checkpoint. The caller must hold the checkpoint lock.
    pub(crate) fn run_locked(&self, trigger: Trigger) -> Result<Option<Checkpoint>, StoreError> {
        self.write(trigger, ExtraTree::None)
    }

    /// Like [`Checkpointer::run_locked`], but adds a bulk tree, and compacts nothing.
    pub(crate) fn run_with(&self, bulk: &BulkTree<'_>) -> Result<Option<Checkpoint>, StoreError> {
        self.write(Trigger::Request, ExtraTree::Bulk(bulk))
    }

    /// Like [`Checkpointer::run_locked`], but adds a version that the local history lacks.
    pub(crate) fn run_pinning(
        &self,
        archived: &Snapshot,
    ) -> Result<Option<Checkpoint>, StoreError> {
        self.write(Trigger::Request, ExtraTree::Archived(archived))
    }

    /// Writes a checkpoint of the head. Returns `None` if the head already has a checkpoint, if the
    /// disk budget is too small, or if this version cannot be checkpointed.
    fn write(
        &self,
        trigger: Trigger,
        extra: ExtraTree<'_>,
    ) -> Result<Option<Checkpoint>, StoreError> {
        let bulk = extra.bulk();
        let version = self.catch_up()?;
        let has_checkpoint = version == self.epochs.current().index.read().start();
        if has_checkpoint || self.exceeds_budget(trigger)? {
            return Ok(None);
        }
        let Some(plan) = self.plan(version, trigger, bulk)? else {
            return Ok(None);
        };
        let continuation = self.close_log(&plan)?;

        create_directories(self.log)?;
        let number = next_pack(self.log, plan.epoch.index.read().last_pack())?;
        let mut unreferenced = self.guard_new_packs(number, bulk);
        let setup = self.prepare_packs(&plan, number, bulk)?;
        let mut written = self.write_pack(&plan, &setup, extra, continuation)?;
        let copied = match bulk {
            // A commit waits for the checkpoint of a bulk transaction, so that is not compacted.
            Some(_) => 0,
            None => self.compact_packs(&mut written, &setup, trigger)?,
        };

        // Keep the packs from here on: the manifest may exist even if writing it fails.
        unreferenced.numbers.clear();
        self.install(&written.manifest)?;
        let bytes = written.bytes;
        tracing::info!(store = %self.log.path().display(), %version, bytes, compacted_bytes = copied, "checkpoint finished");
        Ok(Some(Checkpoint {
            version,
            bytes: bytes + copied,
        }))
    }

    /// Picks up what other processes have done, and returns the head.
    fn catch_up(&self) -> Result<Version, StoreError> {
        // Pick up a key rotation, and restore lost manifests from their copies.
        reload_keys(self.log)?;
        restore_catalog(self.log)?;
        // Another process may have written a checkpoint meanwhile, so start from the newest one.
        self.epochs.switch_if_outdated()?;
        self.epochs.refresh()
    }

    /// Returns true if the checkpoint needs more disk space than maintenance may use. Only an
    /// automatic one observes that budget, and so leaves room for a followed file's application.
    fn exceeds_budget(&self, trigger: Trigger) -> Result<bool, StoreError> {
        if trigger != Trigger::Automatic {
            return Ok(false);
        }
        let budget = self.budget()?;
        Ok(budget < u64::MAX && self.pending_bytes()? > budget)
    }

    /// Reads the log up to `version`, and plans its checkpoint if one is possible.
    fn plan(
        &self,
        version: Version,
        trigger: Trigger,
        bulk: Option<&BulkTree<'_>>,
    ) -> Result<Option<Plan>, StoreError> {
        let epoch = Arc::new(Epoch::newest(self.log)?);
        epoch.read_to(version)?;
        let cursor = *epoch.cursor.lock();
        let segment = epoch.log_reader.segment(cursor.segment);
        let read_up_to = LogEnd {
            version,
            segment: segment.first,
            position: cursor.offset,
        };

        let index = epoch.index.read();
        let facts = SegmentFacts {
            trigger,
            has_bulk_tree: bulk.is_some(),
            retention: index.retention(),
            backlog: self.backlog(&index),
            segment_created_ms: segment.created_ms,
            last_commit_ms: index.last_time_ms(),
        };
        let segment_end = facts.decide(self.store.limits(), || self.free_bytes());
        let logged_page_size = Some(index.page_size()).filter(|size| *size > 0);
        let bulk_page_size = bulk.map(|bulk| bulk.transaction.page_size() as u32);
        let has_unknown = index.has_unknown();
        drop(index);

        let Some(page_size) = common_page_size(logged_page_size, bulk_page_size) else {
            return Ok(None);
        };
        // A checkpoint must neither lose the effect of a newer build's entry, nor separate the
        // entries of a commit over several branches.
        if has_unknown || epoch.is_inside_group(version)? {
            return Ok(None);
        }
        Ok(Some(Plan {
            version,
            epoch,
            read_up_to,
            page_size,
            segment_end,
        }))
    }

    /// Syncs the log that the checkpoint covers, and returns the place at which the log continues.
    fn close_log(&self, plan: &Plan) -> Result<LogEnd, StoreError> {
        // The checkpoint must not contain a version that a crash could still remove from the log.
        self.log.durable_to(plan.version, self.log.truncations())?;
        // End the segment, so that the log before the checkpoint can be removed as whole files.
        let end = self.log.end_segment(plan.segment_end.min_bytes())?;
        // If nothing was appended meanwhile, the log continues at its end, possibly in a new
        // segment.
        if end.version == plan.version {
            Ok(end)
        } else {
            Ok(plan.read_up_to)
        }
    }

    /// Returns a guard for the packs from `number` on, and for those of `bulk`.
    fn guard_new_packs(&self, number: u32, bulk: Option<&BulkTree<'_>>) -> UnreferencedPacks<'a> {
        let moved = bulk
            .into_iter()
            .flat_map(|bulk| bulk.pages.packs().numbers());
        UnreferencedPacks {
            log: self.log,
            numbers: moved.chain(number..number + MAX_NEW_PACKS).collect(),
        }
    }

    /// Collects the packs that the new trees may refer to: the previous checkpoint's, those of
    /// `bulk`, and that of a new dictionary.
    fn prepare_packs(
        &self,
        plan: &Plan,
        number: u32,
        bulk: Option<&BulkTree<'_>>,
    ) -> Result<PackSetup, StoreError> {
        // The first checkpoint has no earlier packs to build on.
        let no_packs = packs_of(self.log, plan.page_size, []);
        let packs = plan.epoch.packs.as_ref().unwrap_or(&no_packs);
        let with_bulk = match bulk {
            Some(bulk) => Some(bulk.move_into(self.log, packs)?),
            None => None,
        };
        let packs = with_bulk.as_ref().unwrap_or(packs);
        with_dictionary(self.store, &plan.epoch, plan.version, packs, number)
    }

    /// Writes all trees into one new pack, and builds their manifest.
    fn write_pack(
        &self,
        plan: &Plan,
        setup: &PackSetup,
        extra: ExtraTree<'_>,
        continuation: LogEnd,
    ) -> Result<WrittenTrees, StoreError> {
        let epoch = &plan.epoch;
        let compression = effective_compression(self.log, &epoch.index.read());
        let mut writer = Writer::begin(
            &setup.packs,
            setup.number,
            compression,
            setup.dictionary_pack,
        )?;
        let mut manifest = self.manifest_with_trees(epoch, &mut writer)?;
        let mut bulk_root = None;
        match extra {
            ExtraTree::None => {}
            ExtraTree::Bulk(bulk) => {
                let base = &manifest.branches[&bulk.branch].root;
                bulk_root = Some(bulk.write(base, &mut writer)?);
            }
            ExtraTree::Archived(snapshot) => {
                let pin = write_archived(epoch, &manifest, snapshot, &mut writer)?;
                manifest.pins.push(pin);
            }
        }
        self.forget_expired_branches(epoch, &mut manifest)?;
        let bytes = if writer.is_empty() {
            0
        } else {
            writer.finish()?
        };

        let new_pack = (bytes > 0).then_some(setup.number);
        let packs = setup.packs.with(setup.packs.numbers().chain(new_pack));
        let manifest = Manifest {
            segment: continuation.segment,
            offset: continuation.position,
            page_size: plan.page_size,
            bulk_root,
            compression,
            packs: packs.sorted_numbers(),
            last_pack: setup.number,
            ..manifest
        };
        Ok(WrittenTrees {
            manifest,
            packs,
            bytes,
        })
    }

    /// Removes the records of branches that were dropped before the retained history begins.
    fn forget_expired_branches(
        &self,
        epoch: &Epoch,
        manifest: &mut Manifest,
    ) -> Result<(), StoreError> {
        if manifest.branches.values().any(|branch| branch.dropped)
            && let Some(oldest) = self.start_of_history()?
        {
            epoch.index.read().forget_expired(manifest, &oldest);
        }
        Ok(())
    }

    /// Replaces the packs that have become sparse, and returns the bytes that this has copied.
    fn compact_packs(
        &self,
        written: &mut WrittenTrees,
        setup: &PackSetup,
        trigger: Trigger,
    ) -> Result<u64, StoreError> {
        let compaction = match trigger {
            Trigger::GarbageCollection => Compaction::Full,
            Trigger::Automatic | Trigger::Request => Compaction::Ordinary,
        };
        compact(
            &mut written.manifest,
            &written.packs,
            setup.number + 1,
            setup.dictionary_pack,
            compaction,
            self.budget()?,
        )
    }

    /// Makes the checkpoint take effect, on the disk and then in this process.
    fn install(&self, manifest: &Manifest) -> Result<(), StoreError> {
        ManifestFiles::of(self.log).write(manifest)?;
        self.epochs
            .switch_to(Epoch::from_checkpoint(self.log, manifest)?)?;
        Ok(())
    }

    /// Returns the checkpoint before which the log has been pruned. Returns `None` if the log is
    /// complete, or that checkpoint is unreadable.
    fn start_of_history(&self) -> Result<Option<Manifest>, StoreError> {
        let is_pruned = self.log.start()? > Version(0);
        let oldest = catalog::versions(self.log)?.first().copied();
        let Some(oldest) = oldest else {
            return Ok(None);
        };
        if !is_pruned {
            return Ok(None);
        }
        Ok(Manifest::read(self.log, oldest).ok())
    }

    /// Writes the trees at the end of a private epoch, and returns their manifest without its
    /// packs.
    pub(crate) fn manifest_with_trees(
        &self,
        epoch: &Arc<Epoch>,
        writer: &mut Writer,
    ) -> Result<Manifest, StoreError> {
        let cursor = *epoch.cursor.lock();
        // Pin the tagged versions, and the fork points and merge bases that a merge may need.
        let pinned: BTreeSet<Point> = {
            let index = epoch.index.read();
            index
                .tags()
                .map(|tag| (tag.branch, tag.version))
                .chain(index.ancestors())
                .collect()
        };
        let trees = self.write_trees(epoch, &pinned, writer)?;
        let pins = pinned
            .iter()
            .filter_map(|point| trees.get(point))
            .copied()
            .collect();
        let index = epoch.index.read();
        let branches = index.branches_and_dropped().map(|(id, state)| {
            // A dropped branch keeps its record, but not its pages.
            if state.dropped {
                return (id, at_checkpoint(state, state.head(), Root::EMPTY));
            }
            let tree = trees[&(id, state.head())];
            (id, at_checkpoint(state, tree.version, tree.root))
        });
        let segment = epoch.log_reader.segment(cursor.segment).first;
        let settings = index.manifest_without_pages(effective_compression(self.log, &index));
        Ok(Manifest {
            segment,
            offset: cursor.offset,
            branches: branches.collect(),
            pins,
            ..settings
        })
    }

    /// Returns the trees of all heads and of the `pinned` versions, and writes those that the
    /// epoch's checkpoint lacks. Omits a version that was pruned before anything referenced it.
    fn write_trees(
        &self,
        epoch: &Arc<Epoch>,
        pinned: &BTreeSet<Point>,
        writer: &mut Writer,
    ) -> Result<BTreeMap<Point, Pin>, StoreError> {
        let index = epoch.index.read();
        let heads = BTreeSet::from_iter(index.branches().map(|(id, state)| (id, state.head())));
        let mut trees = BTreeMap::from_iter(
            index
                .checkpoint_trees()
                .map(|tree| ((tree.branch, tree.at), tree)),
        );
        let mut stored = StoredTrees::new(&index, trees.values().copied());
        let missing = missing_trees(&index, heads.union(pinned), &trees);
        drop(index);

        for (at, branch) in missing {
            let snapshot = Snapshot::from_epoch(self.store, epoch, branch, at);
            // A head must be readable, whereas an older version may be gone.
            let snapshot = if heads.contains(&(branch, at)) {
                Some(snapshot?)
            } else {
                unless_pruned(snapshot)?
            };
            let Some(snapshot) = snapshot else { continue };
            // Write only the pages that differ from the most similar stored tree.
            let root = stored
                .plan(epoch, &snapshot, snapshot.checkpoint_root())?
                .write(&snapshot, writer)?;
            let tree = Pin {
                branch,
                at,
                version: snapshot.version(),
                root,
            };
            stored.insert(&epoch.index.read(), tree);
            trees.insert((branch, at), tree);
        }
        Ok(trees)
    }
}

/// Returns the trees that must be written so that `trees` has all of `wanted`. The set orders them
/// by version, oldest first.
fn missing_trees<'p>(
    index: &Index,
    wanted: impl Iterator<Item = &'p Point>,
    trees: &BTreeMap<Point, Pin>,
) -> BTreeSet<(Version, BranchId)> {
    let mut missing = BTreeSet::new();
    for &(branch, at) in wanted.filter(|point| !trees.contains_key(point)) {
        // The second step of the lineage is the version whose pages this one took. Write that tree
        // too, because other branches may have taken the same pages.
        let lineage = index.page_lineage(branch, at);
        let (steps_after_checkpoint, _) = index.origin(&lineage);
        let steps = lineage[..steps_after_checkpoint].iter().take(2);
        missing.extend(
            steps
                .filter(|step| !trees.contains_key(step))
                .map(|&(branch, at)| (at, branch)),
        );
    }
    missing
}

/// Writes the tree of a version that the local history lacks. It shares pages with its relatives
/// in `manifest`.
fn write_archived(
    epoch: &Epoch,
    manifest: &Manifest,
    snapshot: &Snapshot,
    writer: &mut Writer,
) -> Result<Pin, StoreError> {
    let branch = snapshot.branch();
    let at = snapshot.version();
    let relatives = {
        let index = epoch.index.read();
        StoredTrees::new(&index, manifest.trees()).relatives(&index, (branch, at))
    };
    let update = Update::of_all_pages(snapshot, relatives.iter().map(|tree| tree.root).collect());
    Ok(Pin {
        branch,
        at,
        version: at,
        root: update.write(snapshot, writer)?,
    })
}

/// Removes the new packs of a failed checkpoint, so that retries do not accumulate them.
pub(crate) struct UnreferencedPacks<'s> {
    pub log: &'s Log,
    pub numbers: Vec<u32>,
}

impl Drop for UnreferencedPacks<'_> {
    fn drop(&mut self) {
        let disk = self.log.disk();
        let dir = pack_directory(self.log);
        for number in self.numbers.drain(..) {
            // The next successful checkpoint prunes any that remain.
            if let Err(error) = remove_file(&**disk, &pack_path(&dir, number)) {
                tracing::warn!(pack = number, %error, "cannot remove a pack of a failed checkpoint");
            }
        }
    }
}

/// Returns the manifest's record of a branch whose newest commit is `head`, with the tree `root`.
fn at_checkpoint(state: &BranchState, head: Version, root: Root) -> BranchRecord {
    BranchRecord {
        name: state.name.clone(),
        parent: state.parent,
        fork: state.fork,
        created_ms: state.created_ms,
        dropped: state.dropped,
        head,
        commits: state.commit_count(),
        merges: state.merges().to_vec(),
        root,
    }
}
