//! Rewrites a local checkpoint on top of an older checkpoint from another node.
//!
//! ```text
//!   theirs, at version 40    packs 1 2 5
//!   ours, at version 90      packs 1 3 4, with other contents
//!   rebased, at version 90   their packs 1 2 5, and 6 with the pages changed since 40
//! ```
//!
//! The result is uploaded to a bucket that already has the other node's packs. It does not become a
//! checkpoint of this store. See docs/design/buckets.md#a-new-leader.

use std::sync::Arc;

use maniac_base::Version;
use maniac_chunk::{Root, Writer};
use maniac_disk::Disk;
use maniac_log::Log;

use crate::checkpoint::compaction::{Compaction, compact};
use crate::checkpoint::dictionary::{PackSetup, with_dictionary};
use crate::checkpoint::pack_numbers::check_pack_number;
use crate::checkpoint::trees::{StoredTrees, Update};
use crate::epoch::Epoch;
use crate::error::StoreError;
use crate::manifests::manifest::{Manifest, ManifestFiles, Pin};
use crate::snapshot::Snapshot;
use crate::store::Store;
use crate::upload_state::UploadState;

/// The number of pages between two checks for cancellation.
const BATCH_PAGES: usize = 1 << 14;

/// Rewrites a checkpoint so that it reuses the packs that another node has uploaded.
pub struct Rebaser<'a> {
    store: &'a Arc<Store>,
    log: &'a Arc<Log>,
}

impl<'a> Rebaser<'a> {
    pub(crate) fn new(store: &'a Arc<Store>) -> Self {
        Rebaser {
            store,
            log: store.log(),
        }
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
        let files = ManifestFiles {
            disk: &**disk,
            store: directory,
            ..ManifestFiles::of(self.log)
        };
        let theirs = files.read_original(onto)?;
        let mut manifest = Manifest::read(self.log, version)?;
        let epoch = Arc::new(Epoch::from_checkpoint(self.log, &manifest)?);

        // Number the new packs after theirs.
        let packs = theirs.packs_in(disk, directory, self.store.id(), self.log.shared_keys());
        let number = theirs
            .packs
            .iter()
            .copied()
            .fold(theirs.last_pack, u32::max)
            .saturating_add(1);
        check_pack_number(number, packs.directory())?;
        let PackSetup {
            packs,
            dictionary_pack,
            number,
        } = with_dictionary(self.store, &epoch, version, &packs, number)?;
        let local_packs = manifest.packs(self.log);
        let local_bytes = local_packs
            .numbers()
            .map(|number| local_packs.length(number))
            .sum::<Result<u64, _>>()?;
        let mut writer = Writer::begin(&packs, number, manifest.compression, dictionary_pack)?;
        // A bulk tree holds a large transaction's pages. Clusters never write one.
        if manifest.bulk_root.is_some() {
            return Err(StoreError::Cluster {
                reason: "a checkpoint with a bulk tree cannot be rebased".into(),
            });
        }

        // Write each local tree as an update of their trees.
        let mut stored = StoredTrees::new(&epoch.index.read(), theirs.trees());
        for (tree, root) in manifest.trees_by_age() {
            let snapshot = Snapshot::from_epoch(self.store, &epoch, tree.branch, tree.at)?;
            // `None` keeps the plan from building on our own trees, whose packs the bucket lacks.
            *root = write_in_batches(
                stored.plan(&epoch, &snapshot, None)?,
                &snapshot,
                &mut writer,
                should_continue,
            )?;
            stored.insert(
                &epoch.index.read(),
                Pin {
                    root: *root,
                    ..tree
                },
            );
        }

        let new_pack = if writer.is_empty() {
            None
        } else {
            writer.finish()?;
            Some(number)
        };
        let packs = packs.with(packs.numbers().chain(new_pack));
        manifest.packs = packs.sorted_numbers();
        manifest.last_pack = number;
        // This estimate triggers compaction if the database has shrunk, but not if it only grew.
        manifest.live_bytes = manifest.live_bytes.max(theirs.live_bytes).min(local_bytes);
        compact(
            &mut manifest,
            &packs,
            number + 1,
            dictionary_pack,
            Compaction::Ordinary,
            u64::MAX,
        )?;
        files.write(&manifest)?;
        Ok(manifest.packs)
    }
}

/// Writes a tree in batches, so that cancellation is prompt.
fn write_in_batches(
    mut update: Update,
    snapshot: &Snapshot,
    writer: &mut Writer,
    should_continue: &dyn Fn() -> bool,
) -> Result<Root, StoreError> {
    let mut rest = std::mem::take(&mut update.changed).into_iter();
    loop {
        update.changed = rest.by_ref().take(BATCH_PAGES).collect();
        // Each batch is an update of the tree that the previous batch has produced.
        update.base = update.write(snapshot, writer)?;
        if rest.len() == 0 {
            return Ok(update.base);
        }
        if !should_continue() {
            return Err(StoreError::Interrupted { what: "the upload" });
        }
    }
}
