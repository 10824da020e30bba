//! Iterates over the cells in a list of b-tree segments.
//!
//! The comparison of two b-trees yields the [`Segment`]s whose rows may differ.

use maniac_sqlite_format::{Cell, Database, FormatError, TreePage};

use crate::cell_list::CellId;
use crate::tree_diff::Segment;
use crate::trim::same_cells;

/// A cursor over cells in key order.
pub(crate) struct Cells<'s, 'g> {
    db: Option<Database<'s>>,
    segments: std::slice::Iter<'g, Segment>,
    page: Option<TreePage<'s>>,
    /// Whether this is a table b-tree, according to the first page read.
    is_table: Option<bool>,
    /// The index of the current cell on `page`.
    cell: usize,
    /// The index after the last cell to visit in the current segment.
    end: usize,
}

impl<'s, 'g> Cells<'s, 'g> {
    /// Starts on the first cell. Without a database there are no segments.
    pub(crate) fn new(
        db: Option<&Database<'s>>,
        segments: &'g [Segment],
    ) -> Result<Cells<'s, 'g>, FormatError> {
        let mut cells = Cells {
            db: db.copied(),
            segments: segments.iter(),
            page: None,
            is_table: None,
            cell: 0,
            end: 0,
        };
        cells.load()?;
        Ok(cells)
    }

    /// Moves to the next non-empty segment if the current one is exhausted.
    fn load(&mut self) -> Result<(), FormatError> {
        while self.cell >= self.end {
            let (Some(segment), Some(db)) = (self.segments.next(), &self.db) else {
                self.page = None;
                return Ok(());
            };
            // Each cell of an interior page is a separate segment, so the page may already be
            // loaded.
            if self
                .page
                .as_ref()
                .is_none_or(|page| page.no() != segment.page)
            {
                // The last two arguments only give the location that an error reports.
                let page = db.tree_page(segment.page, segment.page, 0)?;
                // A segment without a cell stands for a leaf. The comparison of the b-trees assumes
                // that for the siblings of a leaf, so it is checked here.
                if segment.cell.is_none() && !page.kind().is_leaf() {
                    return Err(FormatError::malformed(
                        page.no(),
                        0,
                        "a b-tree has leaves at several depths",
                    ));
                }
                let is_table = *self.is_table.get_or_insert(page.kind().is_table());
                if is_table != page.kind().is_table() {
                    return Err(FormatError::malformed(
                        page.no(),
                        0,
                        "a b-tree mixes pages of tables and indexes",
                    ));
                }
                self.page = Some(page);
            }
            let count = self.page.as_ref().map_or(0, TreePage::cell_count);
            let cells = segment.cells(count);
            self.cell = cells.start;
            self.end = cells.end;
        }
        Ok(())
    }

    /// Returns the current cell, or `None` at the end.
    #[inline]
    pub(crate) fn current(&self) -> Result<Option<Cell<'_>>, FormatError> {
        match &self.page {
            Some(page) => Ok(Some(page.cell(self.cell)?)),
            None => Ok(None),
        }
    }

    /// Identifies the current cell. The result is meaningless at the end.
    #[inline]
    pub(crate) fn id(&self) -> CellId {
        CellId {
            page: self.page.as_ref().map_or(0, |page| page.no().0),
            index: self.cell as u16,
        }
    }

    #[inline]
    pub(crate) fn advance(&mut self) -> Result<(), FormatError> {
        self.cell += 1;
        if self.cell < self.end {
            Ok(())
        } else {
            self.load()
        }
    }

    /// Skips the unchanged leading and trailing cells, if both cursors are at the start of the same
    /// leaf. `other` is the cursor of the new snapshot.
    pub(crate) fn skip_same(&mut self, other: &mut Cells<'_, '_>) -> Result<(), FormatError> {
        let (Some(old_page), Some(new_page)) = (&self.page, &other.page) else {
            return Ok(());
        };
        let at_start = |cells: &Cells<'_, '_>, page: &TreePage<'_>| {
            cells.cell == 0 && cells.end == page.cell_count()
        };
        if old_page.no() != new_page.no()
            || !old_page.kind().is_leaf()
            || !at_start(self, old_page)
            || !at_start(other, new_page)
        {
            return Ok(());
        }
        // The two pages are known to be equal from this offset on.
        let changed_end = other.db.as_ref().map_or(new_page.bytes().len(), |db| {
            db.source().changed_bytes(new_page.no()).end
        });
        let (front, back) = same_cells(old_page, new_page, changed_end);
        self.trim(front, back)?;
        other.trim(front, back)
    }

    /// Skips `front` cells at the start of the current segment, and `back` cells at its end.
    fn trim(&mut self, front: usize, back: usize) -> Result<(), FormatError> {
        self.cell += front;
        self.end -= back;
        self.load()
    }
}
