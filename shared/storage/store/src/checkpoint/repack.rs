//! Copies checkpoints into packs that share nothing with the old ones.
//!
//! Compaction is not enough for an erasure: it keeps dense packs, and the dictionaries of the pages
//! that it copies.

use std::borrow::Cow;
use std::collections::BTreeMap;

use maniac_base::{BranchId, PageNo};
use maniac_chunk::{Compression, Packs, Root, Writer};

use crate::checkpoint::trees::StoredTrees;
use crate::error::StoreError;
use crate::index::{Index, Point};
use crate::manifests::manifest::{Manifest, Pin};

/// Rewrites checkpoints, oldest first. Each tree shares its unchanged pages with its relatives.
pub(crate) struct Repacker<'a> {
    pub old: &'a Packs,
    pub new: Packs,
    pub page_size: usize,
    pub compression: Compression,
    /// The pack of the new dictionary.
    pub dictionary_pack: Option<u32>,
    /// The trees in the new packs.
    pub copies: StoredTrees,
    /// The same trees in the old packs.
    pub originals: BTreeMap<Point, Root>,
    pub should_continue: &'a dyn Fn() -> bool,
}

impl Repacker<'_> {
    /// Writes the pack `number` if it is needed, and points `manifest` to the new packs.
    pub(crate) fn repack(
        &mut self,
        manifest: &mut Manifest,
        number: u32,
    ) -> Result<(), StoreError> {
        let mut writer = Writer::begin(&self.new, number, self.compression, self.dictionary_pack)?;
        let index = Index::from_checkpoint(manifest);
        // `tree` describes the old tree, and `root` is its slot in the manifest, which is
        // overwritten.
        for (tree, root) in manifest.trees_by_age() {
            let commit = (tree.branch, tree.version);
            // An earlier checkpoint may have had the same commit, which is then copied already.
            *root = match self.copies.get(&index, commit) {
                Some(copy) => copy,
                None => self.copy(root, &self.copies.relatives(&index, commit), &mut writer)?,
            };
            self.copies.insert(
                &index,
                Pin {
                    root: *root,
                    ..tree
                },
            );
            self.originals.insert((tree.branch, tree.at), tree.root);
        }
        // The extra tree of a large transaction belongs to no branch yet, so compare it with
        // `main`.
        if let Some(root) = &mut manifest.bulk_root {
            let relatives = self
                .copies
                .relatives(&index, (BranchId::MAIN, manifest.version));
            *root = self.copy(root, &relatives, &mut writer)?;
        }
        if !writer.is_empty() {
            writer.finish()?;
            self.new = self.new.with(self.new.numbers().chain([number]));
        }
        manifest.packs = self.new.sorted_numbers();
        // Verify that the trees refer to nothing outside the new packs.
        Ok(self.new.check_complete(manifest.roots())?)
    }

    /// Copies the tree `root` into the new packs, as an update of the first of its `relatives`.
    fn copy(
        &self,
        root: &Root,
        relatives: &[Pin],
        writer: &mut Writer,
    ) -> Result<Root, StoreError> {
        let (original_base, copied_base) = match relatives.first() {
            Some(base) => (self.originals[&(base.branch, base.at)], base.root),
            None => (Root::EMPTY, Root::EMPTY),
        };
        let similar = Vec::from_iter(relatives.iter().map(|tree| tree.root));
        // Addresses are comparable only within the old packs, so find the changed pages there. All
        // pages beyond the end of the base count as changed.
        let mut changed = original_base.differing(root, self.old)?;
        changed.retain(|page| page.0 <= original_base.pages);
        changed.extend((original_base.pages + 1..=root.pages).map(PageNo));
        writer.update_sharing(&copied_base, &similar, root.pages, &changed, &mut |no| {
            if !(self.should_continue)() {
                return Err(StoreError::Interrupted {
                    what: "the erasure",
                });
            }
            // A page that was never written has no stored copy, and reads as zeroes.
            Ok(self
                .old
                .page(root, no)?
                .unwrap_or_else(|| Cow::Owned(vec![0; self.page_size])))
        })
    }
}
