//! Explicit garbage collection.
//!
//! Pruning after an ordinary checkpoint tolerates some waste in packs and keeps the checkpoints of
//! the last minute. An explicit collection removes those too.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{Kind, Version};
use maniac_log::{HEADER, Log};

use crate::checkpoint::checkpointer::Checkpointer;
use crate::checkpoint::compaction::{PackUsage, packs_to_rewrite};
use crate::checkpoint::policy::Trigger;
use crate::checkpoint::pruner::{ObsoleteFile, Pruner, Pruning};
use crate::epoch_set::EpochSet;
use crate::error::StoreError;
use crate::followed_file::effective_compression;
use crate::lock::with_checkpoint_lock;
use crate::manifests::manifest::Manifest;
use crate::retention::Retention;
use crate::settings::Settings;
use crate::store::Store;
use crate::upload_state::UploadState;

/// The files that a garbage collection has removed or would remove.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Garbage {
    /// Paths relative to the store's directory.
    pub files: Vec<PathBuf>,
    /// Their total size in bytes.
    pub bytes: u64,
}

impl From<Vec<ObsoleteFile>> for Garbage {
    fn from(obsolete: Vec<ObsoleteFile>) -> Garbage {
        let bytes = obsolete.iter().map(|obsolete| obsolete.bytes).sum();
        Garbage {
            files: obsolete.into_iter().map(|obsolete| obsolete.file).collect(),
            bytes,
        }
    }
}

/// Reclaims all disk space that retention, branches and tags do not need.
pub struct GarbageCollector<'a> {
    store: &'a Arc<Store>,
    log: &'a Arc<Log>,
    epochs: &'a EpochSet,
    pruner: Pruner<'a>,
}

impl<'a> GarbageCollector<'a> {
    pub(crate) fn new(store: &'a Arc<Store>) -> Self {
        GarbageCollector {
            store,
            log: store.log(),
            epochs: store.epochs(),
            pruner: Pruner::new(store.epochs(), store.limits()),
        }
    }

    /// Writes a checkpoint, compacts sparse packs and removes all obsolete files. Readers and
    /// writers are not blocked. The history of a followed file is also compressed.
    ///
    /// # Errors
    /// `Log` if the store is read-only or a file operation fails. Some files may have been removed.
    pub fn collect(&self) -> Result<Garbage, StoreError> {
        let garbage = with_checkpoint_lock(self.log, || self.collect_locked())?;
        Checkpointer::new(self.store).compress_if_followed(Duration::MAX);
        Ok(garbage)
    }

    /// Writes a checkpoint and prunes. The caller must hold the checkpoint lock.
    fn collect_locked(&self) -> Result<Garbage, StoreError> {
        // That directory only caches files for uploads.
        UploadState::new(self.log).clear_rebase_directory();
        let mut removed = Vec::new();
        if let Err(error) = self.full_checkpoint() {
            // Prune and retry only if the disk is full. After other failures, the old files may be
            // needed to repair a corrupt checkpoint.
            if error.kind() == Kind::Full {
                match self.pruner.prune(Pruning::Complete) {
                    Ok(files) => removed = files,
                    Err(error) => tracing::warn!(%error, "cannot free space for a checkpoint"),
                }
            }
            // Nothing was freed, so a second attempt would fail in the same way.
            if removed.is_empty() {
                return Err(error);
            }
            self.full_checkpoint()?;
        }
        removed.extend(self.pruner.prune(Pruning::Complete)?);
        Ok(removed.into())
    }

    /// Estimates what [`GarbageCollector::collect`] would remove. It assumes that the next
    /// checkpoint replaces the packs that are sparse in the newest one.
    ///
    /// # Errors
    /// `Log` if the store is read-only or a file cannot be read.
    pub fn dry_run(&self) -> Result<Garbage, StoreError> {
        with_checkpoint_lock(self.log, || {
            let head = self.epochs.refresh()?;
            let mut checkpoints = Manifest::read_all(self.log)?;
            let sparse = self.newest_sparse()?.unwrap_or_default();
            let is_outdated = checkpoints
                .last()
                .is_none_or(|newest| newest.version < head);
            // A real collection writes a checkpoint if the head has none, if packs are sparse, or
            // if the newest one keeps an unneeded segment alive. Plan as if that checkpoint
            // existed.
            if is_outdated || !sparse.is_empty() || self.pins_obsolete_segment()? {
                let next = self.next_checkpoint(head, checkpoints.last(), &sparse);
                checkpoints.retain(|checkpoint| checkpoint.version < head);
                checkpoints.push(next);
            }

            let plan = self.pruner.plan(&checkpoints, Pruning::Complete)?;
            let (kept, end) = self.log.with_appends_blocked(|| {
                let kept = self.pruner.retained_set(&checkpoints, &plan)?;
                Ok::<_, StoreError>((kept, self.log.head().end()))
            })?;
            let mut segments = self.log.list()?;
            // Add the segment that a real checkpoint would start, so that the active one counts as
            // removable.
            if end.position > HEADER {
                segments.push(end.version.next());
            }
            Ok(self.pruner.obsolete_files(&kept, &segments)?.into())
        })
    }

    /// Writes a checkpoint that compacts sparse packs, even if there are no new commits.
    fn full_checkpoint(&self) -> Result<(), StoreError> {
        let checkpoint = Checkpointer::new(self.store).run_locked(Trigger::GarbageCollection)?;
        if checkpoint.is_none()
            && (self.newest_sparse()?.is_some() || self.pins_obsolete_segment()?)
        {
            // A version has at most one checkpoint, which is immutable, so add a version.
            Settings::new(self.store).append_noop()?;
            Checkpointer::new(self.store).run_locked(Trigger::GarbageCollection)?;
        }
        Ok(())
    }

    /// Returns an approximate manifest for a checkpoint that would be written now.
    fn next_checkpoint(
        &self,
        version: Version,
        newest: Option<&Manifest>,
        sparse: &[u32],
    ) -> Manifest {
        let epoch = self.epochs.current();
        let index = epoch.index.read();
        let packs = newest.iter().flat_map(|newest| &newest.packs).copied();
        let packs = packs.filter(|pack| !sparse.contains(pack)).collect();
        let settings = index.manifest_without_pages(effective_compression(self.log, &index));
        Manifest {
            version,
            segment: version.next(),
            packs,
            ..settings
        }
    }

    /// Returns true if no history is retained, but the newest checkpoint is in the middle of a
    /// segment and keeps it alive. Always false in a cluster, where a new version would need a
    /// quorum.
    fn pins_obsolete_segment(&self) -> Result<bool, StoreError> {
        let keeps_nothing = !self.log.is_replica()
            && matches!(
                self.epochs.retention()?,
                Retention::Versions(0) | Retention::Time(0)
            );
        // A segment that starts at or before the checkpoint's version has entries that the
        // checkpoint covers.
        Ok(keeps_nothing
            && Manifest::read_all(self.log)?
                .last()
                .is_some_and(|newest| newest.segment <= newest.version))
    }

    /// Returns the sparse packs of the newest checkpoint: those that are mostly unused, or must be
    /// rewritten. Returns `None` if there is no checkpoint, or compacting them would gain too
    /// little.
    fn newest_sparse(&self) -> Result<Option<Vec<u32>>, StoreError> {
        let Some(newest) = Manifest::read_all(self.log)?.pop() else {
            return Ok(None);
        };
        let packs = newest.packs(self.log);
        let dictionary_pack = packs.newest_dictionary()?.map(|(number, _)| number);
        let usage = PackUsage::count(
            &newest,
            &packs,
            packs_to_rewrite(&newest, &packs)?,
            dictionary_pack,
        )?;
        if !usage.is_worth_compacting() {
            return Ok(None);
        }
        Ok(Some(usage.sparse().map(|(pack, _)| pack).collect()))
    }
}
