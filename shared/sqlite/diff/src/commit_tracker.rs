//! Captures commits at a cost that does not depend on the size of the database.
//!
//! A capture fails with [`DiffError::BeyondPart`] if the [`PageMap`] lacks a page that it needs.
//! More pages are mapped then.

use maniac_base::{PageNo, PageSource};
use maniac_sqlite_format::{Database, FormatError, PageKind, Selection};
use rustc_hash::FxHashSet;

use crate::capture::{Options, same_geometry, same_schema_page};
use crate::error::DiffError;
use crate::overflow::explain_by_freelist;
use crate::page_hints::PageHints;
use crate::page_map::PageMap;
use crate::references::RowReferences;
use crate::tracker::{Captured, Tracker, TrackerUpdate};

/// A [`Tracker`] for a writer. It starts with the roots of the b-trees, and maps further pages when
/// a commit needs them: first along the paths of the [`PageHints`], and otherwise all of them.
#[derive(Debug)]
pub struct CommitTracker(Tracker);

impl CommitTracker {
    /// Creates a tracker at a snapshot, which may be empty. It reads the schema and the roots of
    /// the tables.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is malformed, or a table definition is invalid.
    pub fn new(source: &dyn PageSource) -> Result<CommitTracker, DiffError> {
        // `Selection::Changeset` selects the columns of SQLite's changesets: all but generated
        // ones.
        Tracker::with_map(source, Selection::Changeset, PageMap::of_roots).map(CommitTracker)
    }

    /// Captures like [`Tracker::capture`], but does not read large values. If the schema is
    /// unchanged and a changed row has overflow pages, it returns references to all changed rows,
    /// and the changeset is empty. The result does not depend on `hints`.
    ///
    /// # Errors
    /// See [`Tracker::capture`]. The tracker must be discarded after an error.
    pub fn capture(
        &mut self,
        old: &dyn PageSource,
        new: &dyn PageSource,
        dirty: &[PageNo],
        hints: &mut PageHints,
    ) -> Result<(Captured, Option<RowReferences>), DiffError> {
        // The header is `None` while the database is empty.
        let db = self.0.header.map(|header| Database::known(old, header));
        if let Some(db) = &db {
            self.map_dirty_pages(db, dirty, hints)
                .map_err(DiffError::Old)?;
        }

        // Capture, and map more pages as long as the capture needs some that are not mapped.
        loop {
            let mut references = RowReferences::default();
            let options = Options {
                references: Some(&mut references),
                hints: Some(hints),
                ..Options::default()
            };
            let result = self.0.capture_for(old, new, dirty, options);
            if matches!(result, Err(DiffError::BeyondPart))
                && let Some(db) = &db
                && !self.0.map.is_complete()
            {
                let has_grown = hints.expand(&mut self.0.map, db).map_err(DiffError::Old)?;
                if !has_grown {
                    self.map_all_pages(db).map_err(DiffError::Old)?;
                }
                continue;
            }

            let mut captured = result?;
            if !references.has_overflow() {
                return Ok((captured, None));
            }
            captured.changeset = Vec::new();
            return Ok((captured, Some(references)));
        }
    }

    /// Ensures that each dirty page is in the map, or provably belonged to no b-tree.
    fn map_dirty_pages(
        &mut self,
        db: &Database<'_>,
        dirty: &[PageNo],
        hints: &PageHints,
    ) -> Result<(), FormatError> {
        let map = &mut self.0.map;
        let is_unmapped =
            |map: &PageMap, page: PageNo| page.0 <= map.page_count() && map.parent(page).is_none();
        if map.is_complete() || !dirty.iter().any(|page| is_unmapped(map, *page)) {
            return Ok(());
        }
        hints.expand(map, db)?;
        let mut unexplained = FxHashSet::default();
        for &page in dirty {
            // Pointer maps and the lock page hold no content. Of the other pages, only those whose
            // first byte is a b-tree page type can belong to a b-tree.
            let may_have_content =
                is_unmapped(map, page) && !db.is_ptrmap(page) && page != db.lock_page();
            if may_have_content && PageKind::from_byte(db.page(page, page, 0)?[0]).is_some() {
                unexplained.insert(page);
            }
        }
        // A free page keeps its content, so it may look like a b-tree page. SQLite allocates from
        // the start of the freelist, so the search there usually ends early.
        explain_by_freelist(db, &mut unexplained, |_| true)?;
        if unexplained.is_empty() {
            Ok(())
        } else {
            self.map_all_pages(db)
        }
    }

    fn map_all_pages(&mut self, db: &Database<'_>) -> Result<(), FormatError> {
        self.0.map = PageMap::build(db, self.0.schema())?;
        Ok(())
    }

    /// Moves the tracker to the new snapshot of its last capture.
    pub fn advance(&mut self, update: TrackerUpdate) {
        self.0.advance(update);
    }

    /// Moves the tracker from `old` over the commits of other writers to `new`. It reads no rows,
    /// and only forgets the pages below those that are `dirty`.
    ///
    /// # Errors
    /// See [`CommitTracker::new`]. The tracker must be discarded after an error.
    pub fn catch_up(
        &mut self,
        old: &dyn PageSource,
        new: &dyn PageSource,
        dirty: &[PageNo],
    ) -> Result<(), DiffError> {
        let tracker = &mut self.0;
        // Page 1 is always dirty because of its header, so `same_schema_page` compares the rest of
        // it.
        let is_in_schema = |page: &PageNo| {
            page.0 > 1
                && (tracker.map.root_of(*page) == Some(PageNo(1))
                    || tracker.schema_chains.owner(*page).is_some())
        };
        if let Some(old) = tracker.header.map(|header| Database::known(old, header))
            && let Some(new) = Database::open(new).map_err(DiffError::New)?
            && same_geometry(&old, &new)
            && !dirty.iter().any(is_in_schema)
            && same_schema_page(&old, &new)?
        {
            tracker.header = Some(*new.header());
            // The other writers' overflow chains are unknown, so their map is rebuilt when needed.
            tracker.overflow = None;
            return tracker
                .map
                .invalidate(&old, dirty, new.page_count())
                .map_err(DiffError::Old);
        }
        // The database was or is empty, or its schema, page layout or text encoding has changed.
        // Start again.
        *self = CommitTracker::new(new)?;
        Ok(())
    }

    /// Checks the invariant of [`Tracker::agrees_with`] for the pages that are mapped.
    ///
    /// # Errors
    /// See [`CommitTracker::new`].
    pub fn agrees_with(&self, source: &dyn PageSource) -> Result<bool, DiffError> {
        self.0.agrees_with(source)
    }
}
