//! Detects rows whose overflow pages changed while their leaf did not.
//!
//! SQLite overwrites a row of the same size in place. If only the row's end differs, the leaf
//! stays clean. Every dirty page that belonged to no b-tree must therefore be accounted for. In the
//! new snapshot it is one of these:
//!
//! - A b-tree page, a pointer map, a free page or a page past the old end: nothing to do.
//! - An overflow page of a cell on a dirty page: that cell is compared anyway.
//! - An overflow page of a cell on a clean page: the clean page must be treated as dirty.
//!
//! The last case requires finding the owner. A commit finds it among the `PageHints`, and an
//! auto-vacuum database records it in its pointer maps. Otherwise all tables are scanned when the
//! case first occurs, and the resulting `OverflowMap` is maintained from then on.

use maniac_base::PageNo;
use maniac_sqlite_format::{Cell, Database, FormatError, PtrmapKind, chain};
use rustc_hash::{FxHashMap, FxHashSet};

use crate::segments::Cells;
use crate::tree_diff::Segment;

/// The offset in the database header of the number of the first freelist trunk.
const FREELIST_TRUNK_OFFSET: usize = 32;
/// In an auto-vacuum database, page 1 has the header and page 2 is the first pointer map.
const FIRST_MAPPED_PAGE: u32 = 3;

/// Maps overflow pages to the b-tree pages that own them. Entries of freed chains are not removed,
/// so a result is only a hint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OverflowMap {
    /// A page of a chain -> the chain's first page.
    heads: FxHashMap<PageNo, PageNo>,
    /// The first page of a chain -> the b-tree page with its cell.
    owners: FxHashMap<PageNo, PageNo>,
}

impl OverflowMap {
    /// Returns the b-tree page whose cell has `page` in its chain.
    pub(crate) fn owner(&self, page: PageNo) -> Option<PageNo> {
        self.owners.get(self.heads.get(&page)?).copied()
    }

    /// Records the chain of a cell, if it has one.
    pub(crate) fn add(&mut self, db: &Database<'_>, cell: &Cell<'_>) -> Result<(), FormatError> {
        let Some(head) = cell.overflow else {
            return Ok(());
        };
        for page in chain(db, cell)? {
            self.heads.insert(page, head);
        }
        self.owners.insert(head, cell.page);
        Ok(())
    }

    pub(crate) fn merge(&mut self, newer: OverflowMap) {
        self.heads.extend(newer.heads);
        self.owners.extend(newer.owners);
    }

    /// Returns true if this map contains every entry of `exact`.
    pub(crate) fn covers(&self, exact: &OverflowMap) -> bool {
        exact
            .heads
            .iter()
            .all(|(page, head)| self.heads.get(page) == Some(head))
            && exact
                .owners
                .iter()
                .all(|(head, owner)| self.owners.get(head) == Some(owner))
    }
}

/// Which overflow chains of the newer snapshot may differ from the older one's.
#[derive(Debug, Default)]
pub(crate) struct Chains {
    /// Every chain counts as changed.
    pub all: bool,
    /// The pages that the transaction may have written.
    pub dirty: FxHashSet<PageNo>,
    /// Dirty pages that may be in the chain of a cell whose first overflow page isn't dirty.
    pub unexplained: FxHashSet<PageNo>,
    /// No possible overflow page is dirty, so an unchanged cell implies an unchanged row.
    pub untouched: bool,
}

/// Selects overflow chains by the state of their first page.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChainHead {
    Dirty,
    Clean,
}

impl Chains {
    /// Returns true if the overflow chain of an unchanged cell may contain a dirty page.
    pub(crate) fn may_differ(
        &self,
        db: &Database<'_>,
        cell: &Cell<'_>,
    ) -> Result<bool, FormatError> {
        let Some(head) = cell.overflow else {
            return Ok(false);
        };
        if self.all || self.dirty.contains(&head) {
            return Ok(true);
        }
        if self.unexplained.is_empty() {
            return Ok(false);
        }
        Ok(chain(db, cell)?
            .iter()
            .any(|page| self.unexplained.contains(page)))
    }

    /// Removes from `left` the overflow pages of the cells in `segments`. It follows only the
    /// chains whose first page is in the state `heads`.
    pub(crate) fn explain_by_cells(
        &self,
        db: &Database<'_>,
        segments: &[Segment],
        heads: ChainHead,
        left: &mut FxHashSet<PageNo>,
    ) -> Result<(), FormatError> {
        let mut cells = Cells::new(Some(db), segments)?;
        while !left.is_empty() {
            let Some(cell) = cells.current()? else { break };
            if let Some(head) = cell.overflow
                && self.dirty.contains(&head) == (heads == ChainHead::Dirty)
            {
                for page in chain(db, &cell)? {
                    left.remove(&page);
                }
            }
            cells.advance()?;
        }
        Ok(())
    }
}

/// Removes the freelist's pages from `left`. Each trunk page holds the number of the next trunk, a
/// count, and that many page numbers. The search ends at the first trunk that is not wanted.
pub(crate) fn explain_by_freelist(
    db: &Database<'_>,
    left: &mut FxHashSet<PageNo>,
    is_wanted: impl Fn(PageNo) -> bool,
) -> Result<(), FormatError> {
    let header = db.header();
    let mut next = PageNo(header.freelist_trunk);
    // The page and the offset that refer to `next`, for error messages.
    let mut from = (PageNo(1), FREELIST_TRUNK_OFFSET);
    let mut trunks = 0;
    // Page number 0 ends the list.
    while next.0 != 0 && !left.is_empty() && is_wanted(next) {
        trunks += 1;
        if trunks > header.freelist_count {
            return Err(FormatError::malformed(
                from.0,
                from.1,
                "the freelist is longer than the header says",
            ));
        }
        let page = db.page(next, from.0, from.1)?;
        let word = |i: usize| {
            u32::from_be_bytes([
                page[4 * i],
                page[4 * i + 1],
                page[4 * i + 2],
                page[4 * i + 3],
            ])
        };
        left.remove(&next);
        let count = word(1) as usize;
        // The first two words of a trunk are the link and the count.
        if count > header.usable / 4 - 2 {
            return Err(FormatError::malformed(
                next,
                4,
                "more free pages than the page has room for",
            ));
        }
        for i in 0..count {
            left.remove(&PageNo(word(2 + i)));
        }
        from = (next, 0);
        next = PageNo(word(0));
    }
    Ok(())
}

/// Follows the pointer maps to the b-tree page that owns an overflow page.
/// Returns `None` if the page is no overflow page.
pub(crate) fn owner_by_ptrmap(
    db: &Database<'_>,
    page: PageNo,
) -> Result<Option<PageNo>, FormatError> {
    let mut page = page;
    // No chain is longer than the database, so more steps would mean a cycle.
    for _ in 0..db.page_count() {
        match db.ptrmap_entry(page)? {
            (PtrmapKind::OverflowHead, owner) => return Ok(Some(owner)),
            (PtrmapKind::OverflowNext, before) => {
                if before.0 < FIRST_MAPPED_PAGE
                    || before.0 > db.page_count()
                    || db.is_ptrmap(before)
                    || before == db.lock_page()
                {
                    return Err(FormatError::malformed(
                        page,
                        0,
                        "its pointer map entry names no overflow page",
                    ));
                }
                page = before;
            }
            _ => return Ok(None),
        }
    }
    Err(FormatError::malformed(
        page,
        0,
        "the pointer maps contain a cycle",
    ))
}
