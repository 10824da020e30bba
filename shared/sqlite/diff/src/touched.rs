//! Tracks the dirty pages of a transaction and their ancestors.

use maniac_base::PageNo;
use rustc_hash::{FxHashMap, FxHashSet};

use crate::page_map::{PageMap, Parent};

/// A page is touched if it is dirty or an ancestor of a dirty page in the old snapshot. A subtree
/// without a touched page is identical in both snapshots.
#[derive(Debug, Default)]
pub(crate) struct Touched {
    dirty: FxHashSet<PageNo>,
    /// Dirty b-tree pages and their ancestors.
    seen: FxHashSet<PageNo>,
    /// The touched children of a page, in no order.
    children: FxHashMap<PageNo, Vec<PageNo>>,
    roots: FxHashSet<PageNo>,
}

impl Touched {
    pub(crate) fn new(map: &PageMap, dirty: &[PageNo]) -> Touched {
        let mut touched = Touched::default();
        for &page in dirty {
            touched.add(map, page);
        }
        touched
    }

    /// Marks a page as dirty and its ancestors as touched.
    pub(crate) fn add(&mut self, map: &PageMap, page: PageNo) {
        self.dirty.insert(page);
        let mut page = page;
        while let Some(parent) = map.parent(page) {
            if !self.seen.insert(page) {
                // An earlier call has already marked this page and its ancestors.
                return;
            }
            match parent {
                Parent::Root => {
                    self.roots.insert(page);
                    return;
                }
                Parent::Page(parent) => {
                    self.children.entry(parent).or_default().push(page);
                    page = parent;
                }
            }
        }
    }

    pub(crate) fn is_dirty(&self, page: PageNo) -> bool {
        self.dirty.contains(&page)
    }

    pub(crate) fn is_touched(&self, page: PageNo) -> bool {
        self.seen.contains(&page)
    }

    pub(crate) fn dirty(&self) -> impl Iterator<Item = PageNo> + '_ {
        self.dirty.iter().copied()
    }

    pub(crate) fn children(&self, page: PageNo) -> &[PageNo] {
        self.children.get(&page).map_or(&[], Vec::as_slice)
    }

    /// Returns the roots of the old snapshot's b-trees that contain a dirty page.
    pub(crate) fn roots(&self) -> &FxHashSet<PageNo> {
        &self.roots
    }
}
