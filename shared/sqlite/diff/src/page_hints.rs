//! Remembers which pages SQLite has accessed, so that a capture need not search the database.
//!
//! No page points to its parent. But SQLite reaches a page that it changes from the root of its
//! b-tree, and an overflow page from its cell, so these paths are among the pages that it has read
//! or written. Each hint is verified against the snapshot. A wrong or missing one only costs time.
//!
//! The hints lead to the parent of each changed b-tree page, and to the owner of each changed
//! overflow page.

use std::collections::VecDeque;

use maniac_base::PageNo;
use maniac_sqlite_format::{Database, FormatError, PageKind, chain};
use rustc_hash::{FxHashMap, FxHashSet};

use crate::page_map::PageMap;

/// The interior pages of about 1.5 GB. After reading more, a connection can afford to map them all.
const MAX_INTERIOR_PAGES: usize = 1024;
/// The limit of each other collection. It covers a page cache of 256 MB.
const MAX_PAGES: usize = 1 << 16;

/// The pages that one connection has accessed since SQLite last discarded its page cache.
#[derive(Debug, Default)]
pub struct PageHints {
    interior: FxHashSet<PageNo>,
    /// The b-tree pages whose cells are not in `owners` yet, with the most recent one last.
    unsearched: VecDeque<PageNo>,
    /// Maps the first page of an overflow chain to the page with its cell.
    owners: FxHashMap<PageNo, PageNo>,
    /// Maps an overflow page to its predecessor.
    previous: FxHashMap<PageNo, PageNo>,
}

impl PageHints {
    /// Records a page that SQLite has read. SQLite reads page 1 only into an empty cache, so that
    /// page resets the hints.
    pub fn record_read(&mut self, no: PageNo, page: &[u8]) {
        if no == PageNo(1) {
            self.interior.clear();
            self.unsearched.clear();
            self.owners.clear();
            self.previous.clear();
        }
        self.record_write(no, page);
    }

    /// Records a page that SQLite has written.
    pub fn record_write(&mut self, no: PageNo, page: &[u8]) {
        if no == PageNo(1) {
            // Page 1 starts with the database header, and its b-tree is always mapped.
            return;
        }
        let Some(start) = page.first_chunk::<4>() else {
            return;
        };
        let Some(kind) = PageKind::from_byte(start[0]) else {
            // This may be an overflow page, which starts with the number of its successor.
            insert_bounded(&mut self.previous, PageNo(u32::from_be_bytes(*start)), no);
            return;
        };
        if !kind.is_leaf() && self.interior.len() < MAX_INTERIOR_PAGES {
            self.interior.insert(no);
        }
        if self.unsearched.back() != Some(&no) {
            if self.unsearched.len() == MAX_PAGES {
                self.unsearched.pop_front();
            }
            self.unsearched.push_back(no);
        }
    }

    /// Maps the children of the recorded interior pages. Returns true if the map has grown.
    pub(crate) fn expand(&self, map: &mut PageMap, db: &Database<'_>) -> Result<bool, FormatError> {
        let mut has_grown = false;
        // Each pass reaches at least one level further down.
        loop {
            let mut pass_has_grown = false;
            for page in &self.interior {
                pass_has_grown |= map.expand(db, *page)?;
            }
            if !pass_has_grown {
                return Ok(has_grown);
            }
            has_grown = true;
        }
    }

    /// Returns the b-tree page that owns an overflow page in `db`, and the pages of that chain.
    /// Returns `None` if the hints do not lead to it.
    pub(crate) fn find_owner(
        &mut self,
        map: &PageMap,
        db: &Database<'_>,
        page: PageNo,
    ) -> Result<Option<(PageNo, Vec<PageNo>)>, FormatError> {
        // Walk back along the chain. Stale links can lead beyond its first page, or into a cycle,
        // so each page on the way counts as a possible first page.
        let mut heads = FxHashSet::default();
        let mut candidates = Vec::new();
        for head in std::iter::successors(Some(page), |page| self.previous.get(page).copied()) {
            if !heads.insert(head) {
                break;
            }
            if let Some(owner) = self.owners.get(&head) {
                candidates.push(*owner);
            }
        }

        // Search the recorded owners first, and then the most recently accessed pages.
        while let Some(owner) = candidates.pop().or_else(|| self.unsearched.pop_back()) {
            // A page that the map does not know as a b-tree page cannot be trusted to have cells.
            if map.parent(owner).is_none() {
                continue;
            }
            let cells = db.tree_page(owner, owner, 0)?;
            // The interior pages of a table have no payloads.
            if cells.kind().is_table() && !cells.kind().is_leaf() {
                continue;
            }
            let mut matching_chain = None;
            for index in 0..cells.cell_count() {
                let cell = cells.cell(index)?;
                let Some(head) = cell.overflow else { continue };
                // Remember every chain on the page, because it has now left `unsearched`.
                insert_bounded(&mut self.owners, head, owner);
                if matching_chain.is_none() && heads.contains(&head) {
                    let pages = chain(db, &cell)?;
                    if pages.contains(&page) {
                        matching_chain = Some(pages);
                    }
                }
            }
            if let Some(chain) = matching_chain {
                return Ok(Some((owner, chain)));
            }
        }
        Ok(None)
    }
}

/// Inserts an entry, and empties the map first if it is full.
fn insert_bounded(map: &mut FxHashMap<PageNo, PageNo>, key: PageNo, value: PageNo) {
    if map.len() == MAX_PAGES {
        map.clear();
    }
    map.insert(key, value);
}
