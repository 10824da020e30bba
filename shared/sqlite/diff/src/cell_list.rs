//! Remembers cells by their positions, and reads them again.
//!
//! A cell is SQLite's stored form of one row on a b-tree page.

use std::collections::VecDeque;

use maniac_base::PageNo;
use maniac_sqlite_format::{Cell, Database, FormatError, TreePage};

/// A page number, and the index of a cell on that page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CellId {
    pub page: u32,
    pub index: u16,
}

/// A queue of cells. Up to 16 neighbours in ascending order share eight bytes.
#[derive(Debug, Default)]
pub(crate) struct CellList(VecDeque<Run>);

#[derive(Debug)]
struct Run {
    page: u32,
    first: u16,
    /// Bit n stands for the cell `first + n`. At least one bit is set.
    cells: u16,
}

impl CellList {
    pub(crate) fn push(&mut self, CellId { page, index }: CellId) {
        // Extend the last run if the cell comes after all of its cells, and has a bit in it.
        if let Some(run) = self.0.back_mut()
            && run.page == page
            && let Some(distance) = index.checked_sub(run.first)
            && let Some(bit) = 1_u16.checked_shl(distance.into())
            && bit > run.cells
        {
            run.cells |= bit;
        } else {
            self.0.push_back(Run {
                page,
                first: index,
                cells: 1,
            });
        }
    }

    pub(crate) fn pop(&mut self) -> Option<CellId> {
        let run = self.0.front_mut()?;
        let id = CellId {
            page: run.page,
            index: run.first + run.cells.trailing_zeros() as u16,
        };
        // Clear the lowest bit that is set.
        run.cells &= run.cells - 1;
        if run.cells == 0 {
            self.0.pop_front();
        }
        Some(id)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn count(&self) -> u64 {
        self.0
            .iter()
            .map(|run| u64::from(run.cells.count_ones()))
            .sum()
    }
}

/// Reads cells by position, and caches the last page.
pub(crate) struct CellReader<'a, 's> {
    /// `None` if the database is empty.
    db: Option<&'a Database<'s>>,
    page: Option<TreePage<'s>>,
}

impl<'a, 's> CellReader<'a, 's> {
    pub(crate) fn new(db: Option<&'a Database<'s>>) -> Self {
        CellReader { db, page: None }
    }

    pub(crate) fn cell(&mut self, id: CellId) -> Result<Cell<'_>, FormatError> {
        self.page(PageNo(id.page))?.cell(id.index.into())
    }

    /// Reads the cell at a page and a byte offset. Returns `None` if no position is given.
    pub(crate) fn cell_at(
        &mut self,
        position: Option<(PageNo, usize)>,
    ) -> Result<Option<Cell<'_>>, FormatError> {
        let Some((no, offset)) = position else {
            return Ok(None);
        };
        self.page(no)?.cell_at(offset).map(Some)
    }

    /// Returns a b-tree page, which is parsed only if it is not the cached one.
    fn page(&mut self, no: PageNo) -> Result<&TreePage<'s>, FormatError> {
        let page = match self.page.take().filter(|page| page.no() == no) {
            Some(page) => page,
            // The last two arguments of `tree_page` only give the location that an error reports.
            None => self
                .db
                .ok_or_else(|| FormatError::malformed(no, 0, "the database is empty"))?
                .tree_page(no, no, 0)?,
        };
        Ok(self.page.insert(page))
    }
}
