//! Edits a copy of a snapshot without committing anything.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use maniac_base::{PageError, PageErrorKind, PageNo, PageSource};

use super::draft_pages::DraftPages;
use super::{Draft, Snapshot, SnapshotState};
use crate::error::StoreError;

impl Draft {
    /// Starts a copy of a snapshot, which may be a draft itself.
    pub fn new(base: &Snapshot) -> Draft {
        Draft {
            base: base.clone(),
            pages: DraftPages::new(&base.store, base.page_size()),
            page_count: base.page_count,
        }
    }

    /// Returns a clone whose later pages go to a spill file of its own, which is freed with it.
    pub(crate) fn fork(&self) -> Draft {
        Draft {
            base: self.base.clone(),
            pages: self.pages.fork(&self.base.store),
            page_count: self.page_count,
        }
    }

    /// Returns the size of the spill file that this draft shares with its clones.
    pub(crate) fn spilled_bytes(&self) -> u64 {
        self.pages.spilled_bytes()
    }

    /// Returns the snapshot that was copied.
    pub fn base(&self) -> &Snapshot {
        &self.base
    }

    /// Writes the page at byte `offset`, and extends the database if needed.
    ///
    /// # Errors
    /// `PageSize` if `bytes` has the wrong length, and `Log` if spilling to disk fails.
    pub fn write(&mut self, bytes: &[u8], offset: u64) -> Result<(), StoreError> {
        let store = &self.base.store;
        // The first write to an empty store chooses the page size.
        if self.page_size() == 0 {
            self.pages = DraftPages::new(store, bytes.len());
        }
        if bytes.len() != self.page_size() {
            return Err(StoreError::PageSize {
                store: self.page_size() as u32,
                asked: bytes.len() as u32,
            });
        }
        // Page numbers start at 1.
        let no = PageNo((offset / bytes.len() as u64) as u32 + 1);
        if let Err(error) = self.pages.insert(no, bytes) {
            return Err(StoreError::io(&store.spill_directory(), "spill pages in")(
                error,
            ));
        }
        self.page_count = self.page_count.max(no.0);
        Ok(())
    }

    /// Makes the database end after `size` bytes.
    pub fn truncate(&mut self, size: u64) {
        // The page size of an empty store is 0, which must not become a divisor.
        self.page_count = size.div_ceil(self.page_size().max(1) as u64) as u32;
    }

    /// Returns a snapshot with these pages. It has the branch and the version of the original, but
    /// the log does not describe its content, and no transaction may start on it.
    pub fn finish(self) -> Snapshot {
        let base = (*self.base.0).clone();
        Snapshot(Arc::new(SnapshotState {
            page_size: self.page_size() as u32,
            page_count: self.page_count,
            draft: Some(Arc::new(self)),
            // The cached database header is the original's, so start without one.
            header: OnceLock::new(),
            ..base
        }))
    }
}

impl PageSource for Draft {
    fn page_size(&self) -> usize {
        self.pages.page_size()
    }

    fn page_count(&self) -> u32 {
        self.page_count
    }

    fn page(&self, no: PageNo) -> Result<Cow<'_, [u8]>, PageError> {
        if no.0 > self.page_count {
            return Err(PageError::out_of_range(no, self.page_count));
        }
        let edited = self.pages.get(no).map_err(|error| PageError {
            page: no,
            kind: PageErrorKind::Io,
            reason: error.to_string(),
        })?;
        match edited {
            Some(page) => Ok(page),
            // A new page that has not been written reads as zeroes.
            None if no.0 > self.base.page_count => Ok(Cow::Owned(vec![0; self.page_size()])),
            None => self.base.page(no),
        }
    }
}

impl Snapshot {
    /// Returns true if the snapshot comes from [`Draft::finish`].
    pub fn is_draft(&self) -> bool {
        self.draft.is_some()
    }

    /// Returns the stored snapshot from which a draft was made, or else this snapshot.
    pub fn original(&self) -> &Snapshot {
        self.drafts().last().map_or(self, |draft| &draft.base)
    }

    /// Returns the pages that may differ from the original.
    pub(super) fn draft_pages(&self) -> impl Iterator<Item = PageNo> {
        self.drafts().flat_map(|draft| {
            draft
                .pages
                .numbers()
                .chain((draft.base.page_count + 1..=draft.page_count).map(PageNo))
        })
    }

    /// Returns this snapshot's draft, and then those on which it was built.
    fn drafts(&self) -> impl Iterator<Item = &Draft> {
        std::iter::successors(self.draft.as_deref(), |draft| draft.base.draft.as_deref())
    }
}
