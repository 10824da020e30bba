//! Repairs the catalog. A [manifest](crate::manifests::manifest::Manifest) is restored from its
//! copy next to the packs. A corrupt checkpoint is rebuilt from an older one and the log after it.

use std::sync::Arc;

use maniac_base::{PageSource, Version};
use maniac_log::Log;
use rustc_hash::FxHashSet;

use crate::checkpoint::checkpointer::Checkpointer;
use crate::checkpoint::policy::Trigger;
use crate::checkpoint::pruner::{Pruner, Pruning};
use crate::epoch::{Epoch, open_packs};
use crate::epoch_set::EpochSet;
use crate::error::StoreError;
use crate::fsck::Fsck;
use crate::lock::with_checkpoint_lock;
use crate::manifests::catalog;
use crate::manifests::manifest::Manifest;
use crate::manifests::repair::{repair_manifests, restore_catalog};
use crate::settings::Settings;
use crate::snapshot::Snapshot;
use crate::store::Store;

/// Rebuilds lost or corrupt checkpoints from their copies and from the log.
pub struct Rebuilder<'a> {
    store: &'a Arc<Store>,
    log: &'a Arc<Log>,
    epochs: &'a EpochSet,
}

impl<'a> Rebuilder<'a> {
    pub(crate) fn new(store: &'a Arc<Store>) -> Self {
        Rebuilder {
            store,
            log: store.log(),
            epochs: store.epochs(),
        }
    }

    /// Repairs manifests and checkpoints, and returns the number repaired. The log itself cannot be
    /// repaired. Readers and writers are not blocked.
    ///
    /// # Errors
    /// `Unrecoverable` if corruption remains, and `Log` if a write fails. Completed repairs are
    /// kept.
    pub fn rebuild(&self) -> Result<usize, StoreError> {
        with_checkpoint_lock(self.log, || self.rebuild_locked())
    }

    fn rebuild_locked(&self) -> Result<usize, StoreError> {
        // Restore the missing manifests, and replace unreadable ones by their intact counterparts.
        let mut repaired = restore_catalog(self.log)? + repair_manifests(self.log)?;

        // Replace the corrupt checkpoints, unless some pages would be lost with them.
        let corrupt = self.corrupt_checkpoints()?;
        let mut obstacle = None;
        if !corrupt.is_empty() {
            match self.check_readable_without(&corrupt) {
                Ok(()) => {
                    self.replace_checkpoints(&corrupt)?;
                    repaired += corrupt.len();
                }
                Err(error) => obstacle = Some(error),
            }
        }

        // Report the corruption that remains.
        let issues = Fsck::new(self.store).check_locked(self.store.head())?;
        let Some(first) = issues.first() else {
            return Ok(repaired);
        };
        let obstacle = obstacle.map_or(String::new(), |error| {
            format!("; its checkpoint holds the only copy of some pages: {error}")
        });
        let first = format!("{}: {}{obstacle}", first.file.display(), first.reason);
        Err(StoreError::Unrecoverable {
            path: self.store.path().to_owned(),
            issues: issues.len(),
            first,
        })
    }

    /// Removes the corrupt checkpoints, and writes a new one of the head.
    fn replace_checkpoints(&self, corrupt: &[Version]) -> Result<(), StoreError> {
        for version in corrupt {
            catalog::remove(&**self.log.disk(), self.store.path(), *version)?;
        }
        tracing::warn!(store = %self.log.path().display(), versions = ?corrupt, "removed corrupt checkpoints");
        self.epochs.discard_checkpoints(corrupt)?;
        // Other processes switch only to a newer checkpoint, which needs a new version.
        Settings::new(self.store).append_noop()?;
        Checkpointer::new(self.store).run_locked(Trigger::Request)?;
        Pruner::new(self.epochs, self.store.limits()).prune(Pruning::Automatic)?;
        Ok(())
    }

    /// Returns the corrupt checkpoints that follow an intact checkpoint or a complete log.
    fn corrupt_checkpoints(&self) -> Result<Vec<Version>, StoreError> {
        // The addresses that have been checked, so that pages which checkpoints share are read
        // once.
        let mut verified = FxHashSet::default();
        let mut corrupt = Vec::new();
        // A checkpoint can be rebuilt if the log is complete, or an intact checkpoint precedes it.
        let mut has_replacement = self.log.start()? == Version(0);
        for version in catalog::versions(self.log)? {
            let mut is_intact = false;
            let mut has_bulk_tree = false;
            // `readable` turns a corrupt or missing file into `None`.
            if let Some(manifest) = StoreError::readable(Manifest::read(self.log, version))? {
                has_bulk_tree = manifest.bulk_root.is_some();
                if let Some(packs) = StoreError::readable(open_packs(self.log, &manifest))? {
                    is_intact = true;
                    for root in manifest.roots() {
                        packs.check(root, &mut verified, &mut |_, _| is_intact = false);
                    }
                    packs.release();
                }
            }
            if is_intact {
                has_replacement = true;
                continue;
            }
            // Check shared chunks again, because the next checkpoint may use the corrupt one.
            verified.clear();
            // The log cannot replace a bulk tree, nor any checkpoint that builds on it.
            has_replacement &= !has_bulk_tree;
            if has_replacement {
                corrupt.push(version);
            }
        }
        Ok(corrupt)
    }

    /// Checks that all branches and pinned versions are readable without the corrupt checkpoints. A
    /// checkpoint with one corrupt page may hold the only copy of another.
    fn check_readable_without(&self, corrupt: &[Version]) -> Result<(), StoreError> {
        // Cached epochs may hold files open that have been removed, so discard them.
        self.epochs.clear_past();
        let head = self.store.head();
        let all = catalog::versions(self.log)?;
        let epoch = match all.into_iter().rfind(|version| !corrupt.contains(version)) {
            Some(intact) => Epoch::from_checkpoint(self.log, &Manifest::read(self.log, intact)?)?,
            None => Epoch::from_log_start(self.log)?,
        };
        let epoch = Arc::new(epoch);
        epoch.read_to(head)?;

        // Collect the heads, and the pins of the corrupt checkpoints that are still referenced.
        let pins = corrupt
            .iter()
            .filter_map(|version| Manifest::read(self.log, *version).ok())
            .flat_map(|manifest| manifest.pins);
        let pins: FxHashSet<_> = pins.map(|pin| (pin.branch, pin.at)).collect();
        let needed: Vec<_> = {
            let index = epoch.index.read();
            let older = index
                .tags()
                .map(|tag| (tag.branch, tag.version))
                .chain(index.ancestors());
            index
                .branches()
                .map(|(id, _)| (id, head))
                .chain(older.filter(|at| pins.contains(at)))
                .collect()
        };

        for (branch, at) in needed {
            // Check this separately, because a snapshot could use a pin of a corrupt checkpoint.
            let before = epoch.index.read().earlier_dependency(branch, at);
            // If the version precedes the epoch and the oldest checkpoint has no equal of it, its
            // own epoch must still exist. `containing` fails otherwise.
            if let Some((branch, at)) = before
                && self
                    .epochs
                    .equivalent_checkpoint(&[(branch, Version(u64::MAX))], at)?
                    .is_none()
            {
                self.epochs.containing(&epoch, at)?;
            }
            let snapshot = Snapshot::from_epoch(self.store, &epoch, branch, at)?;
            // Read the pages that the log has written, because they may build on missing data.
            for no in snapshot
                .touched()
                .into_iter()
                .filter(|no| no.0 <= snapshot.page_count())
            {
                snapshot
                    .page(no)
                    .map_err(|error| snapshot.read_error(&error))?;
            }
        }
        Ok(())
    }
}
