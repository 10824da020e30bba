//! Looks up a row by rowid, reading one page per b-tree level.
//!
//! Pages are read with `tree_page`, whose last two arguments only give the location that an error
//! reports.

use maniac_base::PageNo;

use crate::{Database, FormatError, PageKind, TreePage};

/// SQLite's limit on the depth of a b-tree.
pub(crate) const MAX_DEPTH: usize = 20;

impl<'s> Database<'s> {
    /// Returns the leaf and cell index of a row in the table b-tree at `root`, if the row exists.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is malformed.
    pub fn seek(
        &self,
        root: PageNo,
        rowid: i64,
    ) -> Result<Option<(TreePage<'s>, usize)>, FormatError> {
        let mut page = self.tree_page(root, PageNo(1), 0)?;
        for _ in 0..MAX_DEPTH {
            match page.kind() {
                PageKind::LeafTable => {
                    let index = partition(page.cell_count(), |i| Ok(page.cell(i)?.rowid < rowid))?;
                    let exists = index < page.cell_count() && page.cell(index)?.rowid == rowid;
                    return Ok(exists.then_some((page, index)));
                }
                PageKind::InteriorTable => {
                    // An interior cell's key is the largest rowid of its child.
                    let index =
                        partition(page.cell_count(), |i| Ok(page.interior_rowid(i)? < rowid))?;
                    page = self.tree_page(page.child(index)?, page.no(), 0)?;
                }
                _ => {
                    return Err(FormatError::malformed(
                        page.no(),
                        0,
                        "not a page of a table's b-tree",
                    ));
                }
            }
        }
        Err(FormatError::malformed(
            root,
            0,
            "the b-tree contains a cycle",
        ))
    }

    /// Returns the largest rowid in the table b-tree at `root`, or `None` if it is empty.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is malformed.
    pub fn last_rowid(&self, root: PageNo) -> Result<Option<i64>, FormatError> {
        let mut page = self.tree_page(root, PageNo(1), 0)?;
        for _ in 0..MAX_DEPTH {
            match page.kind() {
                PageKind::LeafTable => {
                    let Some(last) = page.cell_count().checked_sub(1) else {
                        return Ok(None);
                    };
                    return Ok(Some(page.cell(last)?.rowid));
                }
                // The right-most child follows the last cell.
                PageKind::InteriorTable => {
                    page = self.tree_page(page.child(page.cell_count())?, page.no(), 0)?
                }
                _ => {
                    return Err(FormatError::malformed(
                        page.no(),
                        0,
                        "not a page of a table's b-tree",
                    ));
                }
            }
        }
        Err(FormatError::malformed(
            root,
            0,
            "the b-tree contains a cycle",
        ))
    }
}

/// Finds the first index below `count` for which `before` is false, like `slice::partition_point`.
pub(crate) fn partition(
    count: usize,
    mut before: impl FnMut(usize) -> Result<bool, FormatError>,
) -> Result<usize, FormatError> {
    let mut low = 0;
    let mut high = count;
    while low < high {
        let middle = low + (high - low) / 2;
        if before(middle)? {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    Ok(low)
}
