//! Admits writes that leave `min_free` on the disk, and prunes history to make them fit.
//! See docs/design/capture.md#free-space-and-corruption.

use std::sync::Arc;
use std::time::Duration;

use maniac_base::{Kind, PageSource};
use maniac_disk::os::ProcessLocal;
use maniac_log::Log;
use parking_lot::Mutex;

use crate::checkpoint::checkpointer::Checkpointer;
use crate::checkpoint::pack_numbers::next_pack;
use crate::checkpoint::policy::Trigger;
use crate::checkpoint::pruner::{Pruner, Pruning};
use crate::checkpoint::usage::DiskUsage;
use crate::commit::encode::Payload;
use crate::commit::transaction::{BACKGROUND_BYTES, Transaction};
use crate::error::StoreError;
use crate::free_space::FreeSpace;
use crate::lock::CheckpointLock;
use crate::manifests::manifest::Manifest;
use crate::settings::Settings;
use crate::store::Store;

/// An upper bound for the headers, checksums and references of one stored page.
const PAGE_OVERHEAD_BYTES: u64 = 64;
/// A write of this size is announced to the other stores of the process.
const LARGE_BYTES: u64 = 1 << 20;
/// How long a write waits for a running checkpoint, which may free the space that it needs.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// The space that a large write needs on a device.
#[derive(Clone, Copy, PartialEq)]
struct DeviceClaim {
    device: u64,
    bytes: u64,
}

/// The large writes that are in progress in this process.
static CLAIMS: ProcessLocal<Mutex<Vec<DeviceClaim>>> = ProcessLocal::new(Mutex::default);

/// Keeps other stores of this process from counting on the space of an admitted write, until it is
/// dropped.
pub struct SpaceClaim(Option<DeviceClaim>);

impl Drop for SpaceClaim {
    fn drop(&mut self) {
        let Some(claim) = self.0 else { return };
        let mut claims = CLAIMS.lock();
        if let Some(index) = claims.iter().position(|other| *other == claim) {
            claims.swap_remove(index);
        }
    }
}

/// Enforces `min_free`, the free space that a store leaves on its file system, for a writer that
/// must leave the last space to another program.
pub struct SpaceGuard<'a> {
    store: &'a Arc<Store>,
    log: &'a Arc<Log>,
}

impl<'a> SpaceGuard<'a> {
    pub(crate) fn new(store: &'a Arc<Store>) -> Self {
        SpaceGuard {
            store,
            log: store.log(),
        }
    }

    /// Checks that `bytes` of new pages fit, even if they cannot be compressed. A small copy passes
    /// through the log.
    ///
    /// # Errors
    /// As for [`SpaceGuard::admit`].
    pub fn check_copy(&self, bytes: u64) -> Result<(), StoreError> {
        self.admit(bytes + bytes.min(BACKGROUND_BYTES))?;
        Ok(())
    }

    /// Admits the log entry of a transaction and the next checkpoint. If only its changeset does
    /// not fit, the payload is changed so that readers derive it.
    ///
    /// # Errors
    /// As for [`SpaceGuard::admit`].
    pub fn admit_commit(
        &self,
        transaction: &Transaction,
        payload: &mut Payload,
    ) -> Result<SpaceClaim, StoreError> {
        let pages = transaction.buffered_pages();
        // The next checkpoint writes the pages that the log has gained, but no page twice.
        let logged = self
            .store
            .epochs()
            .borrow_current()
            .index
            .read()
            .page_images();
        let checkpointed = (logged + pages).min(transaction.page_count() as usize);
        let page_bytes = transaction.page_size() as u64 + PAGE_OVERHEAD_BYTES;
        let admit = |changeset_bytes: usize| {
            self.admit_with(
                pages as u64 * page_bytes + changeset_bytes as u64,
                checkpointed as u64 * page_bytes,
            )
        };
        match admit(payload.changeset.len()) {
            Err(StoreError::LowSpace { .. }) if !payload.changeset.is_empty() => {
                payload.schema = Vec::new();
                payload.changeset = Vec::new();
                payload.derived = true;
                admit(0)
            }
            admitted => admitted,
        }
    }

    /// Admits a write of `bytes`, and prunes history if that makes it fit.
    ///
    /// # Errors
    /// `LowSpace` if less than `min_free` would remain, and `Log` if a file operation fails.
    pub fn admit(&self, bytes: u64) -> Result<SpaceClaim, StoreError> {
        self.admit_with(bytes, 0)
    }

    /// Admits a write of `bytes`. `later_bytes` must also fit, but a background task writes them.
    fn admit_with(&self, bytes: u64, later_bytes: u64) -> Result<SpaceClaim, StoreError> {
        let needed = bytes + later_bytes;
        let mut space = self.measure()?;
        let refuse = |FreeSpace { free, min_free }| {
            tracing::debug!(needed, free, min_free, "a write does not fit");
            Err(StoreError::LowSpace {
                path: self.log.path().to_owned(),
                min_free,
            })
        };
        if space.shortfall(needed) > 0 {
            let is_enough = self.reclaim(needed, LOCK_TIMEOUT)?;
            space = self.measure()?;
            // The writer's own snapshot keeps removed files allocated until it has committed, so
            // let it borrow from `min_free` if enough files were removed.
            let may_borrow = is_enough && bytes <= space.borrowable();
            if space.shortfall(needed) > 0 && !may_borrow {
                return refuse(space);
            }
        }
        // A small write is not worth registering.
        if bytes < LARGE_BYTES {
            return Ok(SpaceClaim(None));
        }

        // A large write must also fit beside those of other stores on the same device.
        let (device, _) = self
            .log
            .disk()
            .stat(self.log.path())
            .map_err(StoreError::io(self.log.path(), "look at"))?
            .identity;
        let mut claims = CLAIMS.lock();
        let claimed: u64 = claims
            .iter()
            .filter(|claim| claim.device == device)
            .map(|claim| claim.bytes)
            .sum();
        if claimed > 0 && space.shortfall(claimed + needed) > 0 {
            return refuse(space);
        }
        let claim = DeviceClaim {
            device,
            bytes: needed,
        };
        claims.push(claim);
        Ok(SpaceClaim(Some(claim)))
    }

    /// Prunes history if less than `min_free` is free. It needs no commit, and does not wait for a
    /// running checkpoint.
    ///
    /// # Errors
    /// `Log` if a file operation fails. Some files may have been removed.
    pub fn restore_min_free(&self) -> Result<(), StoreError> {
        if !self.log.is_replica() && self.is_short()? {
            let write_bytes = 0;
            self.reclaim(write_bytes, Duration::ZERO)?;
        }
        Ok(())
    }

    /// Returns true if less than `min_free` is free.
    ///
    /// # Errors
    /// `Log` if the free space cannot be measured.
    pub fn is_short(&self) -> Result<bool, StoreError> {
        Ok(!self.fits(0)?)
    }

    /// Returns true if `min_free` remains after a write of `bytes`, without pruning any history.
    pub(crate) fn fits(&self, bytes: u64) -> Result<bool, StoreError> {
        Ok(self.measure()?.shortfall(bytes) == 0)
    }

    fn measure(&self) -> Result<FreeSpace, StoreError> {
        let limits = self
            .store
            .epochs()
            .borrow_current()
            .index
            .read()
            .size_limits();
        FreeSpace::measure(self.log, limits)
    }

    /// Prunes history, and returns true if the store's files have shrunk enough for a write of
    /// `bytes`. Returns false if the checkpoint lock stays busy, or the disk is too full to prune.
    fn reclaim(&self, bytes: u64, timeout: Duration) -> Result<bool, StoreError> {
        let Some(_lock) = CheckpointLock::take(self.log, timeout)? else {
            return Ok(false);
        };
        match self.reclaim_locked(bytes) {
            Err(error) if error.kind() == Kind::Full => Ok(false),
            result => result,
        }
    }

    fn reclaim_locked(&self, bytes: u64) -> Result<bool, StoreError> {
        self.store.epochs().switch_if_outdated()?;
        // This removes the packs of transactions whose processes were killed.
        next_pack(self.log, 0)?;
        let usage = || DiskUsage::read(self.log, &Manifest::read_all(self.log)?);
        let space = self.measure()?;
        let before = usage()?;
        // The headroom is the space that pruning must free for this write. History is not given up
        // for a write that would not fit without it either.
        let headroom = if space.shortfall(bytes) <= before.history_bytes() {
            bytes
        } else {
            0
        };
        let total = |usage: &DiskUsage| usage.history_bytes() + usage.database_bytes();
        let is_enough = |after: &DiskUsage, bytes| {
            total(&before).saturating_sub(total(after)) >= space.shortfall(bytes)
        };
        let prune = || {
            // `Thorough` also removes recent checkpoints if their packs are large.
            Pruner::new(self.store.epochs(), self.store.limits())
                .with_headroom(headroom)
                .prune(Pruning::Thorough)?;
            // Cached indexes of older history keep removed files open, and their space in use.
            self.store.epochs().clear_past();
            usage()
        };

        // Prune, and if that is not enough, write a checkpoint so that more log can be pruned.
        let mut after = prune()?;
        if !is_enough(&after, headroom) && self.checkpoint(&after)? {
            after = prune()?;
        }
        Ok(is_enough(&after, bytes))
    }

    /// Writes a checkpoint that allows the rest of the log to be pruned. Returns false if that rest
    /// is small, or the checkpoint does not fit.
    fn checkpoint(&self, usage: &DiskUsage) -> Result<bool, StoreError> {
        let checkpointer = Checkpointer::new(self.store);
        let newest = Manifest::read_all(self.log)?.pop();
        let rest = usage.log_bytes_from(
            newest
                .as_ref()
                .map(|newest| newest.segment)
                .unwrap_or_default(),
        );
        if rest < self.store.limits().segment_bytes
            || checkpointer.pending_bytes()? > self.measure()?.borrowable()
        {
            return Ok(false);
        }
        if newest.is_some_and(|newest| newest.version == self.store.head()) {
            // A version has at most one checkpoint, and this one has not ended its segment, so add
            // a version.
            Settings::new(self.store).append_noop()?;
        }
        let checkpoint = checkpointer.run_locked(Trigger::GarbageCollection)?;
        // Clear an earlier failure, which would delay the next automatic checkpoint.
        self.store
            .checkpoint_scheduler()
            .record_outcome(&**self.log.disk(), None);
        Ok(checkpoint.is_some())
    }
}
