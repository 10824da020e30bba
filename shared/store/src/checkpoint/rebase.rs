//! Rewrites a local checkpoint on top of an older checkpoint from another node.
//!
//! ```text
//!   theirs, at version 40    packs 1 2 5
//!   ours, at version 90      packs 1 3 4, with other contents
//!   rebased, at version 90   their packs 1 2 5, and 6 with the pages changed since 40
//! ```
//!
//! The result is uploaded to a bucket that already has the other node's packs. It does not become a
//! checkpoint of this store. See docs/design/063.

use std::sync::Arc;

use maniac_base::{BranchId, PageNo, PageSource, Version};
use maniac_chunk::{Root, Writer};
use maniac_disk::Disk;
use maniac_log::Log;

use crate::checkpoint::checkpointer::write_pages;
use crate::checkpoint::compaction::compact;
use crate::checkpoint::dictionary::with_dictionary;
use crate::checkpoint::pack_numbers::check_pack_number;
use crate::epoch::Epoch;
use crate::error::StoreError;
use crate::manifests::manifest::{BranchRecord, Manifest};
use crate::replication::upload_state::UploadState;
use crate::snapshot::Snapshot;
use crate::store::Store;

/// The number of pages between two checks for cancellation.
const PIECE: usize = 1 << 14;

/// Does what `write_pages` does.
type Put<'a> = dyn FnMut(&Snapshot, &Root, &[PageNo]) -> Result<Root, StoreError> + 'a;

/// Rewrites a checkpoint so that it reuses the packs that another node has uploaded.
pub struct Rebaser<'a> {
    store: &'a Arc<Store>,
    log: &'a Arc<Log>,
}

impl<'a> Rebaser<'a> {
    pub(crate) fn new(store: &'a Arc<Store>) -> Self {
        Rebaser { store, log: store.log() }
    }

    /// Rebases the local checkpoint `version` onto the checkpoint `onto`, which must be in
    /// [`UploadState::rebase_directory`] on `disk`. Writes the new files to that directory, and
    /// returns the numbers of all packs of the result.
    ///
    /// # Errors
    /// `Interrupted` if `should_continue` returns false, and `Log` if a file operation fails.
    pub fn rebase(
        &self,
        version: Version,
        onto: Version,
        disk: &Arc<dyn Disk>,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<Vec<u32>, StoreError> {
        let directory = &UploadState::new(self.log).rebase_directory();
        let theirs = Manifest::read_original(&**disk, directory, self.store.id(), onto, self.log.data_keys())?;
        let mut manifest = Manifest::read(self.log, version)?;
        let epoch = Arc::new(Epoch::from_checkpoint(self.log, &manifest)?);
        let packs = theirs.packs_in(disk, directory, self.store.id(), self.log.shared_keys());
        let number = theirs.packs.iter().copied().fold(theirs.last_pack, u32::max).saturating_add(1);
        check_pack_number(number, packs.directory())?;
        let (packs, dictionary, number) = with_dictionary(self.store, &epoch, version, &packs, number)?;
        let own = manifest.packs(self.log);
        let own_bytes = own.numbers().map(|number| own.length(number)).sum::<Result<u64, _>>()?;
        let mut writer = Writer::begin(&packs, number, manifest.compression, dictionary)?;
        self.rebase_roots(&epoch, &mut manifest, &theirs, &mut |snapshot, old, changed| {
            // Work in pieces, so that cancellation is prompt.
            let mut pieces = changed.chunks(PIECE);
            let mut root = write_pages(snapshot, old, pieces.next().unwrap_or_default(), &mut writer)?;
            for piece in pieces {
                if !should_continue() {
                    return Err(StoreError::Interrupted { what: "the upload" });
                }
                root = write_pages(snapshot, &root, piece, &mut writer)?;
            }
            Ok(root)
        })?;
        let written = (!writer.is_empty()).then(|| writer.finish()).transpose()?;
        let packs = packs.with(packs.numbers().chain(written.map(|_| number)).collect::<Vec<u32>>());
        (manifest.packs, manifest.last_pack) = (packs.sorted_numbers(), number);
        // This estimate triggers compaction if the database has shrunk, but not if it only grew.
        manifest.live_bytes = manifest.live_bytes.max(theirs.live_bytes).min(own_bytes);
        compact(&mut manifest, &packs, number + 1, dictionary, false, u64::MAX)?;
        manifest.write(&**disk, directory, self.store.id(), self.log.data_keys())?;
        Ok(manifest.packs)
    }

    /// Rebuilds the tree of each branch and pin of `ours` on those of `theirs`. `epoch` must start
    /// at `ours`.
    fn rebase_roots(
        &self,
        epoch: &Arc<Epoch>,
        ours: &mut Manifest,
        theirs: &Manifest,
        put: &mut Put<'_>,
    ) -> Result<(), StoreError> {
        let version = ours.version;
        // A branch or pin that `theirs` lacks shares pages with a branch that is already rebased.
        let beside = |branches: &[BranchRecord], near: BranchId, snapshot: &Snapshot| {
            let near = if branches[near.0 as usize].dropped { BranchId::MAIN } else { near };
            let changed = Snapshot::from_epoch(self.store, epoch, near, version)?.differing_pages(snapshot)?;
            Ok::<_, StoreError>((branches[near.0 as usize].root, changed))
        };
        for n in 0..ours.branches.len() {
            if ours.branches[n].dropped {
                continue;
            }
            let snapshot = Snapshot::from_epoch(self.store, epoch, BranchId(n as u32), version)?;
            let (old, changed) = match theirs.branches.get(n) {
                Some(was) => (was.root, self.changed_since(epoch, &snapshot, theirs.version, was)?),
                None => beside(&ours.branches, ours.branches[n].parent.unwrap_or(BranchId::MAIN), &snapshot)?,
            };
            ours.branches[n].root = put(&snapshot, &old, &changed)?;
        }
        if ours.bulk_root.is_some() {
            return Err(StoreError::Cluster { reason: "a checkpoint with a bulk tree cannot be rebased".into() });
        }
        for pin in &mut ours.pins {
            pin.root = match theirs.pins.iter().find(|was| (was.branch, was.at) == (pin.branch, pin.at)) {
                Some(was) => was.root,
                None => {
                    let snapshot = Snapshot::from_epoch(self.store, epoch, pin.branch, pin.at)?;
                    let (old, changed) = beside(&ours.branches, pin.branch, &snapshot)?;
                    put(&snapshot, &old, &changed)?
                }
            };
        }
        Ok(())
    }

    /// Returns the pages that may have changed since a version, or all if that is not stored here.
    fn changed_since(
        &self,
        epoch: &Arc<Epoch>,
        snapshot: &Snapshot,
        since: Version,
        was: &BranchRecord,
    ) -> Result<Vec<PageNo>, StoreError> {
        match Snapshot::from_epoch(self.store, epoch, snapshot.branch(), since) {
            Ok(then) if (then.version(), then.page_count()) == (was.head, was.root.pages) => {
                then.differing_pages(snapshot)
            }
            Ok(_) | Err(StoreError::HistoryPruned { .. } | StoreError::BeforeHistory { .. }) => {
                Ok((1..=snapshot.page_count()).map(PageNo).collect())
            }
            Err(error) => Err(error),
        }
    }
}
