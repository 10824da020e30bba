//! Walks over a b-tree's pages and cells.
//!
//! Pages are read with `tree_page`, whose last two arguments only give the location that an error
//! reports. For a root, that is page 1, where the schema that names it starts.

use maniac_base::PageNo;

use crate::seek::MAX_DEPTH;
use crate::{Cell, Database, FormatError, TreePage};

/// An in-order iterator over the rows of a table b-tree or the entries of an index b-tree.
pub struct TreeWalk<'s> {
    db: Database<'s>,
    /// From the root down: each page and the next step to take on it.
    stack: Vec<(TreePage<'s>, usize)>,
    /// The number of pages read. If it exceeds the database's page count, the tree has a cycle.
    visited: u32,
}

/// The point at which a scan was suspended. See [`Rows::position`](crate::Rows::position).
pub struct WalkPosition {
    stack: Vec<(PageNo, usize)>,
    visited: u32,
}

impl<'s> TreeWalk<'s> {
    /// Starts a walk over the tree or subtree at `root`.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is malformed.
    pub fn new(db: &Database<'s>, root: PageNo) -> Result<TreeWalk<'s>, FormatError> {
        let mut walk = TreeWalk {
            db: *db,
            stack: Vec::new(),
            visited: 0,
        };
        walk.descend(root, PageNo(1), 0)?;
        Ok(walk)
    }

    /// Returns the position of the walk, without borrowing the database.
    pub(crate) fn position(&self) -> WalkPosition {
        WalkPosition {
            stack: self
                .stack
                .iter()
                .map(|(page, step)| (page.no(), *step))
                .collect(),
            visited: self.visited,
        }
    }

    /// Continues a walk of the same database.
    pub(crate) fn resume(
        db: &Database<'s>,
        position: &WalkPosition,
    ) -> Result<TreeWalk<'s>, FormatError> {
        let mut stack = Vec::new();
        for &(no, step) in &position.stack {
            stack.push((db.tree_page(no, PageNo(1), 0)?, step));
        }
        Ok(TreeWalk {
            db: *db,
            stack,
            visited: position.visited,
        })
    }

    /// Enters a page. `from` and `offset` locate the reference to it, for error messages.
    fn descend(&mut self, no: PageNo, from: PageNo, offset: usize) -> Result<(), FormatError> {
        self.visited += 1;
        if self.stack.len() >= MAX_DEPTH || self.visited > self.db.page_count() {
            return Err(FormatError::malformed(no, 0, "the b-tree contains a cycle"));
        }
        let page = self.db.tree_page(no, from, offset)?;
        if let Some((parent, _)) = self.stack.last()
            && parent.kind().is_table() != page.kind().is_table()
        {
            return Err(FormatError::malformed(
                no,
                0,
                "a b-tree mixes pages of tables and indexes",
            ));
        }
        self.stack.push((page, 0));
        Ok(())
    }

    /// Returns the next cell, or `None` at the end.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is malformed.
    #[allow(
        clippy::should_implement_trait,
        reason = "the cell borrows from the walk"
    )]
    pub fn next(&mut self) -> Result<Option<Cell<'_>>, FormatError> {
        let cell = loop {
            let Some((page, step)) = self.stack.last_mut() else {
                return Ok(None);
            };
            let at = *step;
            *step += 1;
            if page.kind().is_leaf() {
                if at < page.cell_count() {
                    break at;
                }
                self.stack.pop();
                continue;
            }
            // An interior index page alternates children and cells; a table page has only children.
            let child = if page.kind().is_table() {
                Some(at)
            } else if at.is_multiple_of(2) {
                Some(at / 2)
            } else {
                None
            };
            match child {
                Some(child) if child < page.child_count() => {
                    let no = page.child(child)?;
                    let from = page.no();
                    self.descend(no, from, 0)?;
                }
                // An odd step on an interior index page is the cell between two children.
                None if at / 2 < page.cell_count() => break at / 2,
                _ => {
                    self.stack.pop();
                }
            }
        };
        match self.stack.last() {
            Some((page, _)) => page.cell(cell).map(Some),
            None => Ok(None),
        }
    }
}

/// Calls `visit` with each page of a b-tree and its parent; the root is its own parent. All leaves
/// have the same depth, so only the interior pages and one leaf are read.
///
/// # Errors
/// Fails if a page cannot be read or is malformed. Errors from `visit` are passed on.
pub fn tree_pages(
    db: &Database<'_>,
    root: PageNo,
    mut visit: impl FnMut(PageNo, PageNo) -> Result<(), FormatError>,
) -> Result<(), FormatError> {
    visit(root, root)?;
    let height = height(db, root)?;
    // Go level by level.
    let mut interior_pages = if height > 0 { vec![root] } else { Vec::new() };
    let mut seen = 1u64;
    let page_count = db.page_count();
    for depth in 1..=height {
        let mut below = Vec::new();
        for parent in interior_pages {
            let page = db.tree_page(parent, parent, 0)?;
            if page.kind().is_leaf() {
                return Err(FormatError::malformed(
                    parent,
                    0,
                    "a b-tree has leaves at several depths",
                ));
            }
            for child in page.children() {
                let child = child?;
                if child.0 == 0 || child.0 > page_count {
                    return Err(FormatError::malformed(
                        parent,
                        0,
                        "refers to a page outside the database",
                    ));
                }
                seen += 1;
                if seen > u64::from(page_count) {
                    return Err(FormatError::malformed(
                        parent,
                        0,
                        "the b-tree contains a cycle",
                    ));
                }
                visit(child, parent)?;
                if depth < height {
                    below.push(child);
                }
            }
        }
        interior_pages = below;
    }
    Ok(())
}

/// Returns the number of interior levels.
fn height(db: &Database<'_>, root: PageNo) -> Result<usize, FormatError> {
    let mut page = db.tree_page(root, PageNo(1), 0)?;
    for height in 0..MAX_DEPTH {
        if page.kind().is_leaf() {
            return Ok(height);
        }
        page = db.tree_page(page.child(0)?, page.no(), 0)?;
    }
    Err(FormatError::malformed(root, 0, "the b-tree is too deep"))
}
