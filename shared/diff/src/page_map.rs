//! Maps each b-tree page to its parent, and thereby to its b-tree.

use maniac_base::PageNo;
use maniac_sqlite_format::{Database, FormatError, tree_pages};

/// Marks a page outside all b-trees: an overflow, free or pointer map page.
const NONE: u32 = 0;
/// Marks a root page.
const ROOT: u32 = u32::MAX;
/// SQLite's limit on the depth of a b-tree.
const MAX_DEPTH: usize = 20;

/// The parent of each page, indexed by page number.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PageMap {
    parents: Vec<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Parent {
    Root,
    Page(PageNo),
}

/// The changes that a transaction makes to a `PageMap`.
#[derive(Clone, Debug, Default)]
pub(crate) struct MapDelta {
    /// Pages that left their b-tree. They are removed before `set` is applied.
    pub removed: Vec<PageNo>,
    pub set: Vec<(PageNo, Parent)>,
}

impl PageMap {
    /// Maps the b-trees with the given roots by reading their interior pages.
    pub fn build(db: &Database<'_>, roots: impl Iterator<Item = PageNo>) -> Result<PageMap, FormatError> {
        let mut map = PageMap::empty(db);
        for root in roots {
            map.add(db, root).map_err(|(error, _)| error)?;
        }
        Ok(map)
    }

    pub fn empty(db: &Database<'_>) -> PageMap {
        PageMap { parents: vec![NONE; db.page_count() as usize + 1] }
    }

    /// Adds the pages of a b-tree. After an error the map contains some of them. If the tree
    /// overlaps another one, the error includes that tree's root.
    pub fn add(&mut self, db: &Database<'_>, root: PageNo) -> Result<(), (FormatError, Option<PageNo>)> {
        let mut overlaps = None;
        let added = tree_pages(db, root, |page, parent| {
            // Root page numbers come from `sqlite_schema` and cannot be trusted.
            let beyond = || FormatError::malformed(parent, 0, "a tree's page lies beyond the end of the database");
            let other = self.root_of(page);
            let slot = self.parents.get_mut(page.0 as usize).ok_or_else(beyond)?;
            if *slot != NONE {
                overlaps = other.filter(|other| *other != root);
                return Err(FormatError::malformed(parent, 0, "two pages refer to the same page"));
            }
            *slot = if page == root { ROOT } else { parent.0 };
            Ok(())
        });
        added.map_err(|error| (error, overlaps))
    }

    pub fn page_count(&self) -> u32 {
        self.parents.len().saturating_sub(1) as u32
    }

    pub fn parent(&self, page: PageNo) -> Option<Parent> {
        match self.parents.get(page.0 as usize) {
            None | Some(&NONE) => None,
            Some(&ROOT) => Some(Parent::Root),
            Some(&parent) => Some(Parent::Page(PageNo(parent))),
        }
    }

    /// Returns the root of the b-tree that contains `page`.
    pub fn root_of(&self, page: PageNo) -> Option<PageNo> {
        let mut page = page;
        for _ in 0..MAX_DEPTH {
            match self.parent(page)? {
                Parent::Root => return Some(page),
                Parent::Page(parent) => page = parent,
            }
        }
        None
    }

    pub fn apply(&mut self, delta: MapDelta, page_count: u32) {
        self.parents.resize(page_count as usize + 1, NONE);
        for page in delta.removed {
            if let Some(slot) = self.parents.get_mut(page.0 as usize) {
                *slot = NONE;
            }
        }
        for (page, parent) in delta.set {
            if let Some(slot) = self.parents.get_mut(page.0 as usize) {
                *slot = match parent {
                    Parent::Root => ROOT,
                    Parent::Page(parent) => parent.0,
                };
            }
        }
    }
}
