//! A checkpoint once more, on top of an older one that another copy of the store has made.
//!
//! ```text
//!   theirs, at version 40    packs 1 2 5                 ours, at version 90    packs 1 3 4, with other bytes
//!   rebased, at version 90   packs 1 2 5 of theirs, and 6 with the pages that have changed since 40
//! ```
//!
//! It is for whoever has their packs already, and is not one of this store's checkpoints. See docs/design/063.

use std::path::PathBuf;
use std::sync::Arc;

use maniac_base::{BranchId, PageNo, PageSource, Version};
use maniac_chunk::{Root, Writer};
use maniac_disk::Disk;

use crate::checkpoint::write::{check_pack_number, put_to_rest};
use crate::epoch::Epoch;
use crate::error::StoreError;
use crate::manifests::manifest::{BranchAt, Manifest};
use crate::snapshot::Snapshot;
use crate::store::Store;

/// Pages between two looks whether to go on.
const PIECE: usize = 1 << 14;

/// Does what `put_to_rest` does.
type Put<'a> = dyn FnMut(&Snapshot, &Root, &[PageNo]) -> Result<Root, StoreError> + 'a;

impl Store {
    /// Where checkpoints are rebased. It is a cache, and has a manifest and packs as a store has them.
    pub fn rebase_directory(&self) -> PathBuf {
        self.path().join("rebase")
    }

    /// Removes that directory. Whoever is rebasing meanwhile fails, and begins anew.
    pub fn clear_rebase_directory(&self) {
        let (disk, directory) = (self.log.disk(), self.rebase_directory());
        if disk.stat(&directory).is_ok() {
            // What stays harms nothing, and goes the next time.
            drop(disk.remove_directory(&directory));
        }
    }

    /// Rebases the checkpoint at `version` onto the one at `onto`, which is in that directory on `disk`. The new files are
    /// written beside its own. Gives the numbers of all packs that it has.
    pub fn rebase_checkpoint(
        self: &Arc<Self>,
        version: Version,
        onto: Version,
        disk: &Arc<dyn Disk>,
        go_on: &dyn Fn() -> bool,
    ) -> Result<Vec<u32>, StoreError> {
        let directory = &self.rebase_directory();
        let theirs = Manifest::read_original(&**disk, directory, self.id(), onto, self.log.data_keys())?;
        let mut manifest = self.manifest(version)?;
        let epoch = Arc::new(Epoch::behind(&self.log, &manifest)?);
        let packs = theirs.packs_in(disk, directory, self.id(), self.log.shared_keys());
        let number = theirs.packs.iter().copied().fold(theirs.last_pack, u32::max).saturating_add(1);
        check_pack_number(number, packs.directory())?;
        let (packs, dictionary, number) = self.with_dictionary(&epoch, version, &packs, number)?;
        let own = manifest.packs(&self.log);
        let own_bytes = own.numbers().map(|number| own.length(number)).sum::<Result<u64, _>>()?;
        let mut writer = Writer::begin(&packs, number, manifest.compression, dictionary)?;
        self.rebase_roots(&epoch, &mut manifest, &theirs, &mut |snapshot, old, changed| {
            // In pieces, so that nobody waits long who has asked to stop.
            let mut pieces = changed.chunks(PIECE);
            let mut root = put_to_rest(snapshot, old, pieces.next().unwrap_or_default(), &mut writer)?;
            for piece in pieces {
                if !go_on() {
                    return Err(StoreError::Interrupted { what: "the upload" });
                }
                root = put_to_rest(snapshot, &root, piece, &mut writer)?;
            }
            Ok(root)
        })?;
        let written = (!writer.is_empty()).then(|| writer.finish()).transpose()?;
        let packs = packs.with(packs.numbers().chain(written.map(|_| number)).collect::<Vec<u32>>());
        (manifest.packs, manifest.last_pack) = (packs.sorted_numbers(), number);
        // Their packs are looked through where the database has shrunk, and not where it has only grown.
        manifest.live_bytes = manifest.live_bytes.max(theirs.live_bytes).min(own_bytes);
        self.compact(&mut manifest, &packs, number + 1, dictionary, false)?;
        manifest.write(&**disk, directory, self.id(), self.log.data_keys())?;
        Ok(manifest.packs)
    }

    /// Gives each branch and pin of `ours`, with which the epoch begins, a tree that builds on those of `theirs`.
    fn rebase_roots(
        self: &Arc<Self>,
        epoch: &Arc<Epoch>,
        ours: &mut Manifest,
        theirs: &Manifest,
        put: &mut Put<'_>,
    ) -> Result<(), StoreError> {
        let version = ours.version;
        // What they don't have differs least from a branch that is rebased already.
        let beside = |branches: &[BranchAt], near: BranchId, snapshot: &Snapshot| {
            let near = if branches[near.0 as usize].dropped { BranchId::MAIN } else { near };
            let changed = self.snapshot_in(epoch, near, version)?.differing_pages(snapshot)?;
            Ok::<_, StoreError>((branches[near.0 as usize].root, changed))
        };
        for n in 0..ours.branches.len() {
            if ours.branches[n].dropped {
                continue;
            }
            let snapshot = self.snapshot_in(epoch, BranchId(n as u32), version)?;
            let (old, changed) = match theirs.branches.get(n) {
                Some(was) => (was.root, self.changed_since(epoch, &snapshot, theirs.version, was)?),
                None => beside(&ours.branches, ours.branches[n].parent.unwrap_or(BranchId::MAIN), &snapshot)?,
            };
            ours.branches[n].root = put(&snapshot, &old, &changed)?;
        }
        for pin in &mut ours.pins {
            pin.root = match theirs.pins.iter().find(|was| (was.branch, was.at) == (pin.branch, pin.at)) {
                Some(was) => was.root,
                None => {
                    let snapshot = self.snapshot_in(epoch, pin.branch, pin.at)?;
                    let (old, changed) = beside(&ours.branches, pin.branch, &snapshot)?;
                    put(&snapshot, &old, &changed)?
                }
            };
        }
        Ok(())
    }

    /// The pages of a branch that may differ from what it `was` at a version: all of them, if this store does not have that.
    fn changed_since(
        self: &Arc<Self>,
        epoch: &Arc<Epoch>,
        snapshot: &Snapshot,
        since: Version,
        was: &BranchAt,
    ) -> Result<Vec<PageNo>, StoreError> {
        match self.snapshot_in(epoch, snapshot.branch(), since) {
            Ok(then) if (then.version(), then.page_count()) == (was.head, was.root.pages) => {
                then.differing_pages(snapshot)
            }
            Ok(_) | Err(StoreError::Forgotten { .. } | StoreError::BeforeHistory { .. }) => {
                Ok((1..=snapshot.page_count()).map(PageNo).collect())
            }
            Err(error) => Err(error),
        }
    }
}
