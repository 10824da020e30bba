//! Copies checkpoints into packs that share nothing with the old ones.
//!
//! Compaction is not enough for an erasure: it keeps dense packs, and the dictionaries of the pages
//! that it copies.

use std::borrow::Cow;

use maniac_base::PageNo;
use maniac_chunk::{Compression, Packs, Root, Writer};

use crate::error::StoreError;
use crate::manifests::manifest::Manifest;

/// Rewrites checkpoints, oldest first. Each shares its unchanged pages with the one before.
pub(crate) struct Repacker<'a> {
    pub old: &'a Packs,
    pub new: Packs,
    pub page_size: usize,
    pub compression: Compression,
    /// The pack of the new dictionary, or 0.
    pub dictionary: u32,
    /// The last tree of `main`, in the old and in the new packs.
    pub main: (Root, Root),
    pub should_continue: &'a dyn Fn() -> bool,
}

impl Repacker<'_> {
    /// Writes the pack `number` if it is needed, and points `manifest` to the new packs.
    pub fn repack(&mut self, manifest: &mut Manifest, number: u32) -> Result<(), StoreError> {
        let mut writer = Writer::begin(&self.new, number, self.compression, self.dictionary)?;
        for (n, root) in manifest.roots_mut().enumerate().filter(|(_, root)| **root != Root::EMPTY) {
            let copy = self.copy(root, &mut writer)?;
            if n == 0 {
                self.main = (*root, copy);
            }
            *root = copy;
        }
        if !writer.is_empty() {
            writer.finish()?;
            self.new = self.new.with(self.new.numbers().chain([number]));
        }
        manifest.packs = self.new.sorted_numbers();
        Ok(self.new.check_complete(manifest.roots())?)
    }

    fn copy(&self, root: &Root, writer: &mut Writer) -> Result<Root, StoreError> {
        let (before, copied) = self.main;
        let mut changed = before.differing(root, self.old)?;
        changed.retain(|page| page.0 <= before.pages);
        changed.extend((before.pages + 1..=root.pages).map(PageNo));
        writer.update(&copied, root.pages, &changed, &mut |no| {
            if !(self.should_continue)() {
                return Err(StoreError::Interrupted { what: "the erasure" });
            }
            Ok(self.old.page(root, no)?.unwrap_or_else(|| Cow::Owned(vec![0; self.page_size])))
        })
    }
}
