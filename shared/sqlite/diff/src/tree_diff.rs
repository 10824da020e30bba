//! Finds the pages of one b-tree whose rows must be compared.
//!
//! The new tree is walked first, along touched pages only. The old tree is walked next, to find the
//! pages that it has lost. Two facts make this complete at a cost proportional to the change:
//!
//! - A clean page has the same children in both snapshots, so only its touched children matter.
//! - A clean subtree is unchanged if the new tree references it, even from another parent.
//!   Otherwise it was deleted: SQLite frees pages without writing them.
//!
//! All leaves of a b-tree have the same depth, so the siblings of a leaf are not read here. `Cells`
//! checks later that they are leaves.
//!
//! It follows the [`Touched`] pages, and the [`PageMap`] of the old snapshot, which may be
//! incomplete.

use std::ops::Range;

use maniac_base::PageNo;
use maniac_sqlite_format::{Database, FormatError, TreePage};
use rustc_hash::FxHashSet;

use crate::DiffError;
use crate::page_map::{MAX_DEPTH, MapChanges, PageMap, Parent};
use crate::touched::Touched;

/// A run of rows: all cells of a leaf, or one cell of an interior page of an index or a WITHOUT
/// ROWID table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Segment {
    pub page: PageNo,
    /// The index of the interior cell, or `None` for a whole leaf.
    pub cell: Option<u16>,
}

impl Segment {
    fn leaf(page: PageNo) -> Segment {
        Segment { page, cell: None }
    }

    /// Returns the indexes of the segment's cells, on a page with `cell_count` cells.
    pub(crate) fn cells(self, cell_count: usize) -> Range<usize> {
        match self.cell.map(usize::from) {
            Some(cell) => cell..(cell + 1).min(cell_count),
            None => 0..cell_count,
        }
    }
}

/// The rows that may differ, in key order for each snapshot. All other rows are unchanged.
#[derive(Debug, Default)]
pub(crate) struct TreeDiff {
    pub old: Vec<Segment>,
    pub new: Vec<Segment>,
}

/// Compares b-trees between two snapshots.
pub(crate) struct TreeDiffer<'a, 's> {
    pub map: &'a PageMap,
    pub touched: &'a Touched,
    pub old: Option<&'a Database<'s>>,
    pub new: Option<&'a Database<'s>>,
    /// Every page counts as dirty: the whole tree is compared.
    pub all: bool,
}

/// The state of comparing one b-tree.
struct Walk<'a, 's, 'd> {
    differ: &'a TreeDiffer<'a, 's>,
    old_root: Option<PageNo>,
    /// Pages that visited pages of the newer tree refer to.
    referenced: FxHashSet<PageNo>,
    result: TreeDiff,
    map_changes: &'d mut MapChanges,
    visits: u64,
    /// True if the walk needed the children of a page that the map has not expanded.
    is_beyond_map: bool,
}

impl<'s> TreeDiffer<'_, 's> {
    /// Compares the old and new versions of a b-tree, and adds the page map changes to
    /// `map_changes`. A root is `None` if the tree does not exist in that snapshot.
    pub(crate) fn run(
        &self,
        old_root: Option<PageNo>,
        new_root: Option<PageNo>,
        map_changes: &mut MapChanges,
    ) -> Result<TreeDiff, DiffError> {
        let mut walk = Walk {
            differ: self,
            old_root,
            referenced: FxHashSet::default(),
            result: TreeDiff::default(),
            map_changes,
            visits: 0,
            is_beyond_map: false,
        };
        if let (Some(root), Some(db)) = (new_root, self.new) {
            // The root is fresh if it was not a page of the old tree.
            let fresh = old_root.is_none() || self.map.root_of(root) != old_root;
            if fresh || self.map.parent(root) != Some(Parent::Root) {
                walk.map_changes.set.push((root, Parent::Root));
            }
            // The root is at depth 0, the tree's kind is not known yet, and it has no sibling.
            walk.newer(db, root, fresh, 0, None, false)
                .map_err(DiffError::New)?;
        }
        if let (Some(root), Some(db)) = (old_root, self.old) {
            walk.visits = 0;
            let retained = old_root == new_root || walk.referenced.contains(&root);
            // The root is at depth 0, and has no sibling.
            walk.older(db, root, retained, 0, false)
                .map_err(DiffError::Old)?;
        }
        if walk.is_beyond_map {
            // The caller must map more pages, and try again.
            Err(DiffError::BeyondPart)
        } else {
            Ok(walk.result)
        }
    }

    fn is_dirty(&self, page: PageNo) -> bool {
        self.all || self.touched.is_dirty(page)
    }
}

impl<'s> Walk<'_, 's, '_> {
    /// Counts a visit, and fails if the walk is deeper or longer than any valid tree allows.
    fn visit(&mut self, db: &Database<'_>, page: PageNo, depth: usize) -> Result<(), FormatError> {
        self.visits += 1;
        if depth >= MAX_DEPTH || self.visits > u64::from(db.page_count()) {
            return Err(FormatError::malformed(
                page,
                0,
                "the b-tree contains a cycle",
            ));
        }
        Ok(())
    }

    /// Walks the new tree and returns true if page `no` is a leaf. `fresh` means that the page was
    /// not in this tree before, and `has_leaf_sibling` that the page must be a leaf too.
    /// `is_table` is the kind of b-tree that the page must belong to, once that is known.
    fn newer(
        &mut self,
        db: &Database<'s>,
        no: PageNo,
        fresh: bool,
        depth: usize,
        is_table: Option<bool>,
        has_leaf_sibling: bool,
    ) -> Result<bool, FormatError> {
        self.visit(db, no, depth)?;
        let mut children_are_leaves = false;
        if !fresh && !self.differ.is_dirty(no) {
            // This clean page was only reached as an ancestor, so its children were in the tree
            // too.
            for child in self.touched_children(db, no)? {
                children_are_leaves =
                    self.newer(db, child, false, depth + 1, is_table, children_are_leaves)?;
            }
            return Ok(false);
        }
        if has_leaf_sibling {
            self.result.new.push(Segment::leaf(no));
            return Ok(true);
        }
        // The last two arguments only give the location that an error reports.
        let page = db.tree_page(no, no, 0)?;
        let table = page.kind().is_table();
        if is_table.is_some_and(|expected| expected != table) {
            return Err(FormatError::malformed(
                no,
                0,
                "a b-tree mixes pages of tables and indexes",
            ));
        }
        if page.kind().is_leaf() {
            self.result.new.push(Segment::leaf(no));
            return Ok(true);
        }
        for i in 0..page.child_count() {
            let child = page.child(i)?;
            if !self.referenced.insert(child) {
                return Err(FormatError::malformed(
                    no,
                    0,
                    "two pages refer to the same page",
                ));
            }
            let parent = self.differ.map.parent(child);
            let has_same_parent = parent == Some(Parent::Page(no));
            // The child was in the old tree if it still hangs from the same page of that tree, or
            // if the page map leads from it to the old root.
            let was_in_tree = (has_same_parent && !fresh)
                || (parent.is_some()
                    && self.differ.map.root_of(child) == self.old_root
                    && self.old_root.is_some());
            if !was_in_tree || !has_same_parent {
                self.map_changes.set.push((child, Parent::Page(no)));
            }
            // Any other child is an unchanged subtree.
            if !was_in_tree || self.differ.is_dirty(child) || self.differ.touched.is_touched(child)
            {
                children_are_leaves = self.newer(
                    db,
                    child,
                    !was_in_tree,
                    depth + 1,
                    Some(table),
                    children_are_leaves,
                )?;
            }
            // An index also has rows on its interior pages, between their children.
            if !table && i < page.cell_count() {
                self.result.new.push(Segment {
                    page: no,
                    cell: Some(i as u16),
                });
            }
        }
        Ok(false)
    }

    /// Walks the old tree, after the new one, and returns true if page `no` is a leaf. `retained`
    /// means that the page is in both trees.
    fn older(
        &mut self,
        db: &Database<'s>,
        no: PageNo,
        retained: bool,
        depth: usize,
        has_leaf_sibling: bool,
    ) -> Result<bool, FormatError> {
        self.visit(db, no, depth)?;
        let mut children_are_leaves = false;
        if retained && !self.differ.is_dirty(no) {
            // The children of a clean page are retained with it.
            for child in self.touched_children(db, no)? {
                children_are_leaves =
                    self.older(db, child, true, depth + 1, children_are_leaves)?;
            }
            return Ok(false);
        }
        if !retained {
            self.map_changes.removed.push(no);
        }
        if has_leaf_sibling {
            self.result.old.push(Segment::leaf(no));
            return Ok(true);
        }
        let page = db.tree_page(no, no, 0)?;
        if page.kind().is_leaf() {
            self.result.old.push(Segment::leaf(no));
            return Ok(true);
        }
        // Without its children in the map, it is unknown which of them are touched.
        if !self.differ.map.is_expanded(no) {
            self.is_beyond_map = true;
            return Ok(false);
        }
        for i in 0..page.child_count() {
            let child = page.child(i)?;
            let retained = self.referenced.contains(&child);
            if !retained || self.differ.all || self.differ.touched.is_touched(child) {
                children_are_leaves =
                    self.older(db, child, retained, depth + 1, children_are_leaves)?;
            }
            // An index also has rows on its interior pages, between their children.
            if !page.kind().is_table() && i < page.cell_count() {
                self.result.old.push(Segment {
                    page: no,
                    cell: Some(i as u16),
                });
            }
        }
        Ok(false)
    }

    /// Returns the touched children of a clean page, in key order.
    fn touched_children(&self, db: &Database<'s>, no: PageNo) -> Result<Vec<PageNo>, FormatError> {
        let touched = self.differ.touched.children(no);
        if touched.len() < 2 {
            // Fewer than two children need no ordering, so the page is not read.
            return Ok(touched.to_vec());
        }
        let page: TreePage<'_> = db.tree_page(no, no, 0)?;
        let mut ordered = Vec::with_capacity(touched.len());
        for child in page.children() {
            let child = child?;
            if self.differ.touched.is_touched(child) {
                ordered.push(child);
            }
        }
        Ok(ordered)
    }
}
