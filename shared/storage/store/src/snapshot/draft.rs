//! Edits a copy of a snapshot without committing anything.
//!
//! The pages of a [`Draft`] that exceed the memory limit go to a [`SpillFile`].

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use maniac_base::{PageError, PageErrorKind, PageNo, PageSource};

use super::{Draft, DraftPage, Snapshot, SnapshotState};
use crate::error::StoreError;
use crate::spill::SpillFile;

/// A draft keeps this many bytes of pages in memory. Further pages go to a spill file.
const MEMORY_BYTES: usize = 4 << 20;

impl Draft {
    /// Starts a copy of a snapshot, which may be a draft itself.
    pub fn new(base: &Snapshot) -> Draft {
        Draft {
            base: base.clone(),
            pages: BTreeMap::new(),
            page_count: base.page_count,
            spill: None,
        }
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
        if bytes.len() != self.page_size() {
            return Err(StoreError::PageSize {
                store: self.base.page_size,
                asked: bytes.len() as u32,
            });
        }
        // Page numbers start at 1.
        let no = PageNo((offset / bytes.len() as u64) as u32 + 1);
        let store = &self.base.store;
        self.page_count = self.page_count.max(no.0);
        // A new page beyond the memory limit goes to the end of the spill file.
        let spill_offset = (self.pages.len() * bytes.len()).checked_sub(MEMORY_BYTES);
        let new_page = || match spill_offset {
            Some(at) => DraftPage::Spilled(at as u64),
            None => DraftPage::Memory(bytes.into()),
        };
        let spill_error = || StoreError::io(store.path(), "spill pages in");
        match self.pages.entry(no).or_insert_with(new_page) {
            DraftPage::Memory(page) => page.copy_from_slice(bytes),
            DraftPage::Spilled(at) => {
                let file = match &mut self.spill {
                    Some(file) => file,
                    none => none.insert(
                        SpillFile::create(store.path(), store.is_encrypted())
                            .map_err(spill_error())?,
                    ),
                };
                file.write(bytes, *at).map_err(spill_error())?;
            }
        }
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
        let page_count = self.page_count;
        Snapshot(Arc::new(SnapshotState {
            page_count,
            draft: Some(Arc::new(self)),
            // The cached database header is the original's, so start without one.
            header: OnceLock::new(),
            ..base
        }))
    }
}

impl PageSource for Draft {
    fn page_size(&self) -> usize {
        self.base.page_size()
    }

    fn page_count(&self) -> u32 {
        self.page_count
    }

    fn page(&self, no: PageNo) -> Result<Cow<'_, [u8]>, PageError> {
        if no.0 > self.page_count {
            return Err(PageError::out_of_range(no, self.page_count));
        }
        match self.pages.get(&no) {
            Some(DraftPage::Memory(page)) => Ok(Cow::Borrowed(page)),
            Some(DraftPage::Spilled(at)) => {
                let io_error = |reason| PageError {
                    page: no,
                    kind: PageErrorKind::Io,
                    reason,
                };
                let file = self
                    .spill
                    .as_ref()
                    .ok_or_else(|| io_error("an earlier write has failed".into()))?;
                let mut page = vec![0; self.page_size()];
                file.read(&mut page, *at)
                    .map_err(|error| io_error(error.to_string()))?;
                Ok(Cow::Owned(page))
            }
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
                .keys()
                .copied()
                .chain((draft.base.page_count + 1..=draft.page_count).map(PageNo))
        })
    }

    /// Returns this snapshot's draft, and then those on which it was built.
    fn drafts(&self) -> impl Iterator<Item = &Draft> {
        std::iter::successors(self.draft.as_deref(), |draft| draft.base.draft.as_deref())
    }
}
