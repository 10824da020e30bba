//! Maps each b-tree page to its parent, and thereby to its b-tree.
//!
//! A comparison of two snapshots uses the map to find the tables to which changed pages belong.

use maniac_base::PageNo;
use maniac_sqlite_format::{Database, FormatError, Schema, tree_pages};
use rustc_hash::FxHashSet;

/// Marks a page outside all b-trees: an overflow, free or pointer map page.
const NONE: u32 = 0;
/// Marks a root page.
const ROOT: u32 = u32::MAX;
/// SQLite's limit on the depth of a b-tree.
pub(crate) const MAX_DEPTH: usize = 20;

/// The parent of each page, indexed by page number.
///
/// The map has the roots, all pages of `sqlite_schema`, and the children of each expanded page.
/// Unless it is complete, a page without a parent may still belong to a b-tree.
#[derive(Clone, Debug, Default)]
pub(crate) struct PageMap {
    parents: Vec<u32>,
    expanded: FxHashSet<PageNo>,
    is_incomplete: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Parent {
    Root,
    Page(PageNo),
}

/// The changes that a transaction makes to a `PageMap`.
#[derive(Clone, Debug, Default)]
pub(crate) struct MapChanges {
    /// Pages that left their b-tree. They are removed before `set` is applied.
    pub removed: Vec<PageNo>,
    /// Pages that have joined a b-tree or have another parent.
    pub set: Vec<(PageNo, Parent)>,
}

impl PageMap {
    /// Maps all b-trees of a schema by reading their interior pages.
    pub(crate) fn build(db: &Database<'_>, schema: &Schema) -> Result<PageMap, FormatError> {
        let mut map = PageMap::empty(db);
        for root in std::iter::once(PageNo(1)).chain(schema.roots()) {
            map.add(db, root).map_err(|(error, _)| error)?;
        }
        Ok(map)
    }

    /// Maps `sqlite_schema`, and only the roots of the other b-trees.
    pub(crate) fn of_roots(db: &Database<'_>, schema: &Schema) -> Result<PageMap, FormatError> {
        let mut map = PageMap {
            is_incomplete: true,
            ..PageMap::empty(db)
        };
        map.add(db, PageNo(1)).map_err(|(error, _)| error)?;
        for root in schema.roots() {
            map.insert(root, root)?;
        }
        Ok(map)
    }

    pub(crate) fn empty(db: &Database<'_>) -> PageMap {
        PageMap {
            // Page numbers start at 1, so slot 0 is unused.
            parents: vec![NONE; db.page_count() as usize + 1],
            ..PageMap::default()
        }
    }

    /// Adds the pages of a b-tree. After an error the map contains some of them. If the tree
    /// overlaps another one, the error includes that tree's root.
    pub(crate) fn add(
        &mut self,
        db: &Database<'_>,
        root: PageNo,
    ) -> Result<(), (FormatError, Option<PageNo>)> {
        let mut overlaps = None;
        let mut last_parent = None;
        let added = tree_pages(db, root, |page, parent| {
            // Siblings arrive together, so record their parent only once.
            if last_parent != Some(parent) {
                last_parent = Some(parent);
                self.expanded.insert(parent);
            }
            let inserted = self.insert(page, parent);
            if inserted.is_err() {
                // The page already has a parent. Find out whether that is in another b-tree.
                overlaps = self.root_of(page).filter(|other| *other != root);
            }
            inserted
        });
        added.map_err(|error| (error, overlaps))
    }

    /// Adds a page, whose number cannot be trusted. A root is its own parent.
    #[inline]
    fn insert(&mut self, page: PageNo, parent: PageNo) -> Result<(), FormatError> {
        let beyond = || {
            FormatError::malformed(
                parent,
                0,
                "a tree's page lies beyond the end of the database",
            )
        };
        let slot = self.parents.get_mut(page.0 as usize).ok_or_else(beyond)?;
        if *slot != NONE {
            return Err(FormatError::malformed(
                parent,
                0,
                "two pages refer to the same page",
            ));
        }
        *slot = if page == parent { ROOT } else { parent.0 };
        Ok(())
    }

    /// Maps the children of a page. Returns false if the page is unmapped or already expanded.
    pub(crate) fn expand(&mut self, db: &Database<'_>, page: PageNo) -> Result<bool, FormatError> {
        if self.parent(page).is_none() || !self.expanded.insert(page) {
            return Ok(false);
        }
        // The last two arguments of `tree_page` only give the location that an error reports.
        for child in db.tree_page(page, page, 0)?.children() {
            self.insert(child?, page)?;
        }
        Ok(true)
    }

    /// Forgets the descendants that the `dirty` pages have in `old`. The other entries stay valid,
    /// because a page leaves its b-tree only through a change of one of its ancestors. The schema
    /// must be unchanged.
    pub(crate) fn invalidate(
        &mut self,
        old: &Database<'_>,
        dirty: &[PageNo],
        page_count: u32,
    ) -> Result<(), FormatError> {
        let mut stale = Vec::new();
        for page in dirty {
            // Page 1 is always dirty, but the b-tree below it is that of the unchanged schema.
            if page.0 > 1 && self.expanded.remove(page) {
                stale.push(*page);
            }
        }
        while let Some(page) = stale.pop() {
            for child in old.tree_page(page, page, 0)?.children() {
                let child = child?;
                self.remove(child);
                if self.expanded.remove(&child) {
                    stale.push(child);
                }
            }
        }
        self.is_incomplete = true;
        self.parents.resize(page_count as usize + 1, NONE);
        Ok(())
    }

    fn remove(&mut self, page: PageNo) {
        if let Some(slot) = self.parents.get_mut(page.0 as usize) {
            *slot = NONE;
        }
    }

    /// Returns true if every page of every b-tree is mapped.
    pub(crate) fn is_complete(&self) -> bool {
        !self.is_incomplete
    }

    /// Returns true if the children of an interior page are mapped.
    pub(crate) fn is_expanded(&self, page: PageNo) -> bool {
        self.is_complete() || self.expanded.contains(&page)
    }

    /// Returns true if this map has exactly the roots and the children of its expanded pages.
    pub(crate) fn agrees_with(&self, complete: &PageMap) -> bool {
        let expected = |&parent: &u32| {
            if parent == ROOT || self.expanded.contains(&PageNo(parent)) {
                parent
            } else {
                NONE
            }
        };
        self.parents
            .iter()
            .copied()
            .eq(complete.parents.iter().map(expected))
            && self
                .expanded
                .iter()
                .all(|page| self.parent(*page).is_some())
            && (self.is_incomplete || self.parents == complete.parents)
    }

    pub(crate) fn page_count(&self) -> u32 {
        self.parents.len().saturating_sub(1) as u32
    }

    /// Returns `None` for a page that is in no b-tree, or is not mapped yet.
    pub(crate) fn parent(&self, page: PageNo) -> Option<Parent> {
        match self.parents.get(page.0 as usize) {
            None | Some(&NONE) => None,
            Some(&ROOT) => Some(Parent::Root),
            Some(&parent) => Some(Parent::Page(PageNo(parent))),
        }
    }

    /// Returns the root of the b-tree that contains `page`.
    pub(crate) fn root_of(&self, page: PageNo) -> Option<PageNo> {
        let mut page = page;
        for _ in 0..MAX_DEPTH {
            match self.parent(page)? {
                Parent::Root => return Some(page),
                Parent::Page(parent) => page = parent,
            }
        }
        None
    }

    /// Applies a transaction's changes. `page_count` is the database's new size.
    pub(crate) fn apply(&mut self, map_changes: MapChanges, page_count: u32) {
        self.parents.resize(page_count as usize + 1, NONE);
        for page in map_changes.removed {
            self.remove(page);
            self.expanded.remove(&page);
        }
        for (page, parent) in map_changes.set {
            if let Some(slot) = self.parents.get_mut(page.0 as usize) {
                *slot = match parent {
                    Parent::Root => ROOT,
                    Parent::Page(parent) => {
                        self.expanded.insert(parent);
                        parent.0
                    }
                };
            }
        }
    }
}
