//! Remembers which pages SQLite has accessed, so that a capture need not search the database.
//!
//! No page points to its parent. But SQLite reaches a page that it changes from the root of its
//! b-tree, and an overflow page from its cell, so these paths are among the pages that it has read
//! or written. Each hint is verified against the snapshot. A wrong or missing one only costs time.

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
    /// Records a page that SQLite has read. It reads page 1 only into an empty cache.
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
        let Some(start) = page.first_chunk::<4>().filter(|_| no != PageNo(1)) else {
            return;
        };
        let Some(kind) = PageKind::from_byte(start[0]) else {
            return insert_bounded(&mut self.previous, PageNo(u32::from_be_bytes(*start)), no);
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
        while self.interior.iter().try_fold(false, |grew, page| {
            map.expand(db, *page).map(|is_new| grew | is_new)
        })? {
            has_grown = true;
        }
        Ok(has_grown)
    }

    /// Returns the b-tree page that owns an overflow page in `db`, and the pages of that chain.
    pub(crate) fn find_owner(
        &mut self,
        map: &PageMap,
        db: &Database<'_>,
        page: PageNo,
    ) -> Result<Option<(PageNo, Vec<PageNo>)>, FormatError> {
        // Stale links can lead beyond the first page, or into a cycle.
        let mut heads = FxHashSet::default();
        let path = std::iter::successors(Some(page), |page| self.previous.get(page).copied());
        let owners = path
            .take_while(|page| heads.insert(*page))
            .filter_map(|head| self.owners.get(&head).copied());
        let mut known: Vec<PageNo> = owners.collect();
        while let Some(owner) = known.pop().or_else(|| self.unsearched.pop_back()) {
            if map.parent(owner).is_none() {
                continue;
            }
            let cells = db.tree_page(owner, owner, 0)?;
            let mut found = None;
            if cells.kind().is_table() && !cells.kind().is_leaf() {
                continue;
            }
            for index in 0..cells.cell_count() {
                let cell = cells.cell(index)?;
                let Some(head) = cell.overflow else { continue };
                insert_bounded(&mut self.owners, head, owner);
                if found.is_none() && heads.contains(&head) {
                    found = Some(chain(db, &cell)?).filter(|chain| chain.contains(&page));
                }
            }
            if let Some(chain) = found {
                return Ok(Some((owner, chain)));
            }
        }
        Ok(None)
    }
}

fn insert_bounded(map: &mut FxHashMap<PageNo, PageNo>, key: PageNo, value: PageNo) {
    if map.len() == MAX_PAGES {
        map.clear();
    }
    map.insert(key, value);
}
