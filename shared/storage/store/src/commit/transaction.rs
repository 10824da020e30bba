//! Buffers the pages of an open transaction.
//!
//! Pages that exceed the memory limit go to packs, so that the commit need not write them again.
//! Those that cannot go there go to a [`SpillFile`].

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{PageError, PageErrorKind, PageNo, PageSource};
use maniac_chunk::Dictionary;
use maniac_log::LogError;
use parking_lot::RwLock;

use crate::checkpoint::dictionary::MAX_SAMPLE_BYTES;
use crate::commit::bulk::{BulkCheckpoint, BulkWrite};
use crate::error::StoreError;
use crate::snapshot::page_difference::Comparison;
use crate::snapshot::{Snapshot, StoredPage, page_difference};
use crate::spill::SpillFile;

/// The most bytes of pages that a [`Transaction::in_background`] keeps in memory.
pub(crate) const BACKGROUND_BYTES: u64 = 16 << 20;
/// If a backup or another task holds the checkpoint lock for longer, a commit goes through the log.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// A transaction with more pages is stored as full images in its own segment, and its changesets
/// should be derived later instead of stored.
pub(crate) const LARGE_TRANSACTION_PAGES: usize = 4096;

/// A page is stored as a difference if that is at most the page size divided by this.
const DIFFERENCE_DIVISOR: usize = 4;

/// The place of a written page that is not in packs.
enum PageSlot {
    Memory(Arc<[u8]>),
    /// The n-th page of the spill file.
    Spilled(u64),
}

thread_local! {
    /// Page buffers for the next transaction to reuse while they are still in the CPU cache.
    static SPARE: RefCell<Vec<Arc<[u8]>>> = const { RefCell::new(Vec::new()) };
}

const MAX_SPARE: usize = 16;

/// Copies a page into a spare buffer if one fits, or else into a new one.
fn shared_page(bytes: &[u8]) -> Arc<[u8]> {
    let spare = SPARE
        .try_with(|spare| spare.borrow_mut().pop())
        .ok()
        .flatten();
    if let Some(mut page) = spare.filter(|page| page.len() == bytes.len())
        && let Some(memory) = Arc::get_mut(&mut page)
    {
        memory.copy_from_slice(bytes);
        return page;
    }
    bytes.into()
}

impl Drop for Transaction {
    fn drop(&mut self) {
        // In the child of a fork, the files are the parent's. Leak the packs instead of removing
        // them.
        if self.bulk.is_some() && self.base.store().check_process().is_err() {
            std::mem::forget(self.bulk.take());
        }

        // Keep unshared page buffers for the next transaction.
        let written = std::mem::take(&mut self.pages)
            .into_values()
            .filter_map(|slot| match slot {
                PageSlot::Memory(page) => Some(page),
                PageSlot::Spilled(_) => None,
            });
        let read = self.verified.0.drain(..).map(|(_, page)| page);
        let compared = self
            .compared
            .drain(..)
            .filter_map(|compared| compared.before);
        for mut page in compared.chain(read).chain(written) {
            if Arc::get_mut(&mut page).is_some() {
                // This fails only while the thread exits, when the buffer is not needed.
                let _ = SPARE.try_with(|spare| {
                    let mut spare = spare.borrow_mut();
                    if spare.len() < MAX_SPARE {
                        spare.push(page);
                    }
                });
            }
        }
    }
}

/// Copies of the first pages that a writer has read, which its commit need not verify again.
#[derive(Default)]
pub struct VerifiedPages(Vec<(PageNo, Arc<[u8]>)>);

impl VerifiedPages {
    /// More copies would leave the processor's cache, and cost more than their checksums.
    const MAX: usize = 16;

    /// Keeps a whole page, which must have been read from the base of the transaction.
    pub fn keep(&mut self, no: PageNo, page: &[u8]) {
        if self.0.len() < Self::MAX {
            self.0.push((no, shared_page(page)));
        }
    }

    fn take(&mut self, no: PageNo) -> Option<Arc<[u8]>> {
        let index = self.0.iter().position(|(page, _)| *page == no)?;
        Some(self.0.swap_remove(index).1)
    }
}

/// The comparison of a page with its base. Large transactions do not keep these.
struct Compared {
    page: PageNo,
    /// The old image, if reading it again would cost more than this copy.
    before: Option<Arc<[u8]>>,
    /// The difference from the old image, if the page is to be stored in that form.
    difference: Option<Vec<u8>>,
}

/// Uncommitted page writes on top of a snapshot, the transaction's *base*. Dropping the transaction
/// discards them.
///
/// The first pages stay in memory, and further ones go to packs. A page that is written again moves
/// from there to a spill file, in which it can be overwritten. A page is in only one of the three.
pub struct Transaction {
    base: Snapshot,
    page_size: u32,
    page_count: u32,
    pages: BTreeMap<PageNo, PageSlot>,
    /// The results of `changed` for the pages that exist in the base, sorted by page.
    compared: Vec<Compared>,
    verified: VerifiedPages,
    /// The bytes of pages that may still be kept in memory.
    free_memory: u64,
    lock_timeout: Duration,
    /// Each page in the packs differs from the base.
    bulk: Option<Box<RwLock<BulkWrite>>>,
    spill: Option<SpillFile>,
    spilled: u64,
}

impl Transaction {
    /// Starts a transaction on `base`. In an empty store, the first write sets the page size.
    pub fn new(base: Snapshot) -> Transaction {
        let page_size = base.page_size() as u32;
        let page_count = base.page_count();
        Transaction {
            free_memory: base.store().limits().transaction_bytes,
            base,
            page_size,
            page_count,
            pages: BTreeMap::new(),
            compared: Vec::new(),
            verified: VerifiedPages::default(),
            lock_timeout: LOCK_TIMEOUT,
            bulk: None,
            spill: None,
            spilled: 0,
        }
    }

    /// Starts a transaction whose writer has already read pages of `base`.
    pub fn after_reading(base: Snapshot, verified: VerifiedPages) -> Transaction {
        let mut transaction = Transaction::new(base);
        transaction.verified = verified;
        transaction
    }

    /// Starts a transaction for which no application waits. It uses less memory, and waits for the
    /// checkpoint lock instead of storing its pages twice.
    pub fn in_background(base: Snapshot) -> Transaction {
        let mut transaction = Transaction::new(base);
        transaction.free_memory = transaction.free_memory.min(BACKGROUND_BYTES);
        transaction.lock_timeout = Duration::MAX;
        transaction
    }

    /// Returns the snapshot on which the transaction started.
    pub fn base(&self) -> &Snapshot {
        &self.base
    }

    /// Returns the pages of the base, reusing the images that [`Transaction::changed`] has read.
    pub fn before(&self) -> Before<'_> {
        Before(self)
    }

    /// Writes a page, and extends the database if needed.
    ///
    /// # Errors
    /// `PageSize` if `bytes` has the wrong length, and `Log` if spilling to disk fails.
    pub fn write(&mut self, no: PageNo, bytes: &[u8]) -> Result<(), StoreError> {
        if self.page_size == 0 {
            self.page_size = bytes.len() as u32;
        }
        if bytes.len() != self.page_size as usize {
            return Err(StoreError::PageSize {
                store: self.page_size,
                asked: bytes.len() as u32,
            });
        }
        self.page_count = self.page_count.max(no.0);
        // The comparison is stale now, so discard it.
        self.compared.clear();
        match self.pages.get_mut(&no) {
            Some(PageSlot::Memory(page)) => match Arc::get_mut(page) {
                // Overwrite the buffer in place, unless a cache shares it.
                Some(page) => page.copy_from_slice(bytes),
                None => *page = bytes.into(),
            },
            Some(PageSlot::Spilled(n)) => {
                let at = *n * u64::from(self.page_size);
                self.spill_file()?
                    .write(bytes, at)
                    .map_err(StoreError::io(self.path(), "spill pages in"))?;
            }
            None if self.free_memory > 0 => {
                self.free_memory = self.free_memory.saturating_sub(bytes.len() as u64);
                self.pages.insert(no, PageSlot::Memory(shared_page(bytes)));
            }
            None => {
                if self.write_to_packs(no, bytes)? {
                    return Ok(());
                }
                let n = self.spilled;
                let at = n * u64::from(self.page_size);
                self.spill_file()?
                    .write(bytes, at)
                    .map_err(StoreError::io(self.path(), "spill pages in"))?;
                self.spilled += 1;
                self.pages.insert(no, PageSlot::Spilled(n));
                // The page may have an older copy in the packs, which no longer counts.
                if let Some(bulk) = &mut self.bulk {
                    bulk.get_mut().pages.remove(no);
                }
            }
        }
        Ok(())
    }

    /// Writes a page to the packs, which are started on first use. Returns false if the page must
    /// be spilled instead.
    fn write_to_packs(&mut self, no: PageNo, bytes: &[u8]) -> Result<bool, StoreError> {
        // Packs are immutable, so a page that is written again must be spilled.
        if self.is_in_packs(no) {
            return Ok(false);
        }
        if no.0 <= self.base.page_count() {
            let before = self
                .base
                .page(no)
                .map_err(|error| self.read_error(&error))?;
            // The packs hold only pages that differ from the base, so drop this write.
            if before == bytes {
                return Ok(true);
            }
        }

        // A spill file without packs means that an earlier attempt to start them has failed.
        if self.bulk.is_none() && self.spill.is_none() {
            let bulk =
                BulkWrite::begin(self.base.store(), self.page_size, self.lock_timeout, || {
                    self.train()
                })?;
            self.bulk = bulk.map(|bulk| Box::new(RwLock::new(bulk)));
        }
        // There are no packs in a cluster, or if the checkpoint lock stayed busy.
        let Some(bulk) = &mut self.bulk else {
            return Ok(false);
        };
        let pages = &mut bulk.get_mut().pages;
        // An earlier attempt to commit has closed the packs.
        if pages.is_finished() {
            return Ok(false);
        }
        pages.write(no, bytes)?;
        Ok(true)
    }

    /// Trains a dictionary on the pages in memory.
    fn train(&self) -> Option<Dictionary> {
        // Take evenly spaced pages, up to `MAX_SAMPLE_BYTES` in total.
        let step = 1 + self.pages.len() * self.page_size as usize / MAX_SAMPLE_BYTES;
        let samples: Vec<_> = self
            .pages
            .keys()
            .step_by(step)
            .filter_map(|no| self.shared(*no))
            .collect();
        Dictionary::train(&samples.concat(), self.page_size as usize, self.page_count)
    }

    fn is_in_packs(&self, no: PageNo) -> bool {
        self.bulk
            .as_ref()
            .is_some_and(|bulk| bulk.read().pages.contains(no))
    }

    fn has_packed_pages(&self) -> bool {
        self.bulk
            .as_ref()
            .is_some_and(|bulk| bulk.read().pages.numbers().next().is_some())
    }

    /// Adds the pages in packs to a sorted list of the others.
    fn with_packed_pages(&self, mut pages: Vec<PageNo>) -> Vec<PageNo> {
        if let Some(bulk) = &self.bulk {
            pages.extend(bulk.read().pages.numbers());
            pages.sort_unstable();
        }
        pages
    }

    /// Writes all pages into a checkpoint, if some are in packs. Only the first call can do that.
    /// `None` means that the commit must go through the log.
    pub(crate) fn checkpoint(&self) -> Result<Option<BulkCheckpoint>, StoreError> {
        let Some(bulk) = &self.bulk else {
            return Ok(None);
        };
        if !self.has_packed_pages() || bulk.read().pages.is_finished() {
            return Ok(None);
        }
        bulk.write().pages.finish()?;
        let buffered: Vec<PageNo> = self.pages.keys().copied().collect();
        bulk.read().checkpoint(
            self.base.store(),
            self.base.branch(),
            (self, &buffered),
            self.lock_timeout,
        )
    }

    /// Returns the pages that may differ from the base, in order.
    pub fn written(&self) -> Vec<PageNo> {
        self.with_packed_pages(self.pages.keys().copied().collect())
    }

    /// Returns the number of pages that a commit must still write.
    pub(crate) fn buffered_pages(&self) -> usize {
        self.pages.len()
    }

    /// Returns the bytes of the transaction's files.
    pub fn spilled_bytes(&self) -> u64 {
        let packed = self
            .bulk
            .as_ref()
            .map_or(0, |bulk| bulk.read().pages.bytes());
        self.spilled * u64::from(self.page_size) + packed
    }

    /// Makes the database end after `pages` pages.
    pub fn truncate(&mut self, pages: u32) {
        self.page_count = pages;
        self.pages.retain(|no, _| no.0 <= pages);
        if let Some(bulk) = &mut self.bulk {
            bulk.get_mut().pages.truncate(pages);
        }
    }

    fn path(&self) -> &std::path::Path {
        self.base.store().path()
    }

    fn spill_file(&mut self) -> Result<&SpillFile, StoreError> {
        if self.spill.is_none() {
            let store = self.base.store();
            let file = SpillFile::create_on(&**store.disk(), self.path(), store.is_encrypted());
            self.spill = Some(file.map_err(StoreError::io(self.path(), "create a file in"))?);
        }
        Ok(self.spill.as_ref().expect("just opened"))
    }

    /// Returns the pages that differ from the base, in order. Writes that restored the old content
    /// are discarded: SQLite makes such writes when it rolls back after a cache spill.
    ///
    /// It also computes the differences to store. They are valid because the transaction takes
    /// effect only if its base is the head of the branch.
    ///
    /// # Errors
    /// `Log` if a page cannot be read.
    pub fn changed(&mut self) -> Result<Vec<PageNo>, StoreError> {
        // Write zeroes to the new pages that SQLite has skipped, so that no old image reappears.
        self.fill_gaps()?;
        let mut changed = Vec::with_capacity(self.pages.len());
        let mut same = Vec::new();
        let mut compared = Vec::with_capacity(self.pages.len().min(LARGE_TRANSACTION_PAGES));
        // Compute no differences for a large transaction, since they would be held in memory.
        let is_small = self.bulk.is_none() && self.pages.len() <= LARGE_TRANSACTION_PAGES;
        for no in self.pages.keys().copied() {
            // A new page has nothing to be compared with.
            if no.0 > self.base.page_count() {
                changed.push(no);
                continue;
            }
            // A difference is allowed only if it follows the branch's own recent copy of the page
            // in the log.
            // `verified` may have a copy from when SQLite read the page, which saves verifying it.
            let (before, allows_difference) = self
                .base
                .stored_before(no, self.verified.take(no))
                .map_err(|error| self.read_error(&error))?;
            let now = self.page(no).map_err(|error| self.read_error(&error))?;
            // With a limit of 0, the comparison only reports whether the page has changed.
            let limit = if is_small && allows_difference {
                now.len() / DIFFERENCE_DIVISOR
            } else {
                0
            };
            // `None` is a page that was never written, and reads as zeroes. `Far` means that the
            // page is stored as a full image.
            let comparison = match before.bytes() {
                Some(page) => page_difference::compare(page, &now, limit),
                None if now.iter().all(|byte| *byte == 0) => Comparison::Same,
                None => Comparison::Far,
            };
            match comparison {
                Comparison::Same => same.push(no),
                _ => changed.push(no),
            }
            if is_small {
                // Keep the old image for `before`. Mapped images would have to be copied, so only
                // the first few are kept.
                let before = match before {
                    StoredPage::Assembled(page) => Some(page),
                    // The page was decrypted or decompressed, so it is a copy already.
                    StoredPage::Opened(page) => Some(page.into()),
                    StoredPage::Mapped(page) if compared.len() < VerifiedPages::MAX => {
                        Some(shared_page(page))
                    }
                    StoredPage::Mapped(_) | StoredPage::Hole => None,
                };
                let difference = if let Comparison::Difference(bytes) = comparison {
                    Some(bytes)
                } else {
                    None
                };
                compared.push(Compared {
                    page: no,
                    before,
                    difference,
                });
            }
        }
        self.compared = compared;
        for no in &same {
            self.pages.remove(no);
        }
        Ok(self.with_packed_pages(changed))
    }

    /// Writes zeroes to new pages that SQLite skipped because it freed them again. If the database
    /// was once larger, the log may have an old image of such a page while a checkpoint has none,
    /// and readers would disagree about its content.
    fn fill_gaps(&mut self) -> Result<(), StoreError> {
        for no in (self.base.page_count()..self.page_count).map(|before| PageNo(before + 1)) {
            if !self.pages.contains_key(&no) && !self.is_in_packs(no) {
                self.write(no, &vec![0; self.page_size as usize])?;
            }
        }
        Ok(())
    }

    /// Returns true if the transaction equals its base. Unlike `changed`, it discards no writes.
    ///
    /// # Errors
    /// `Log` if a page cannot be read.
    pub fn is_undone(&self) -> Result<bool, StoreError> {
        let page = |source: &dyn PageSource, no| {
            source
                .page(no)
                .map(Cow::into_owned)
                .map_err(|error| self.read_error(&error))
        };
        for no in self.pages.keys().copied() {
            // A page beyond the end of the base is always a change.
            if no.0 > self.base.page_count() || page(self, no)? != page(&self.base, no)? {
                return Ok(false);
            }
        }
        Ok(!self.has_packed_pages() && self.page_count == self.base.page_count())
    }

    /// Returns the difference to store, or `None` for a full image. Call `changed` first.
    pub(crate) fn difference(&self, no: PageNo) -> Option<&[u8]> {
        self.compared(no)?.difference.as_deref()
    }

    fn compared(&self, no: PageNo) -> Option<&Compared> {
        let n = self
            .compared
            .binary_search_by_key(&no, |compared| compared.page)
            .ok()?;
        Some(&self.compared[n])
    }

    /// Returns true if the transaction changes nothing. Call [`Transaction::changed`] first.
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
            && !self.has_packed_pages()
            && self.page_count == self.base.page_count()
    }

    /// Returns true if so many pages changed that the changesets should be derived, not stored.
    pub fn is_large(changed: &[PageNo]) -> bool {
        changed.len() > LARGE_TRANSACTION_PAGES
    }

    /// Returns a written page without copying it, unless it was spilled.
    pub(crate) fn shared(&self, no: PageNo) -> Option<Arc<[u8]>> {
        match self.pages.get(&no) {
            Some(PageSlot::Memory(page)) => Some(page.clone()),
            _ => None,
        }
    }

    pub(crate) fn read_error(&self, error: &PageError) -> LogError {
        self.base.read_error(error)
    }
}

impl PageSource for Transaction {
    fn page_size(&self) -> usize {
        self.page_size as usize
    }

    fn page_count(&self) -> u32 {
        self.page_count
    }

    fn page(&self, no: PageNo) -> Result<Cow<'_, [u8]>, PageError> {
        let io_error = |reason| PageError {
            page: no,
            kind: PageErrorKind::Io,
            reason,
        };
        match self.pages.get(&no) {
            Some(PageSlot::Memory(page)) => Ok(Cow::Borrowed(page)),
            Some(PageSlot::Spilled(n)) => {
                let mut page = vec![0; self.page_size as usize];
                let file = self.spill.as_ref().expect("a spilled page has a file");
                file.read(&mut page, n * u64::from(self.page_size))
                    .map_err(|error| io_error(error.to_string()))?;
                Ok(Cow::Owned(page))
            }
            None if no.0 == 0 || no.0 > self.page_count => {
                Err(PageError::out_of_range(no, self.page_count))
            }
            None if let Some(bulk) = &self.bulk
                && let Some(page) = bulk
                    .read()
                    .pages
                    .page(no)
                    .map_err(|error| io_error(error.to_string()))? =>
            {
                Ok(Cow::Owned(page))
            }
            // A new page that has not been written reads as zeroes.
            None if no.0 > self.base.page_count() => {
                Ok(Cow::Owned(vec![0; self.page_size as usize]))
            }
            None => self.base.page(no),
        }
    }

    fn changed_bytes(&self, no: PageNo) -> Range<usize> {
        // `reach` is the range from the first changed byte to the last. Without a difference, any
        // byte may have changed.
        self.difference(no)
            .and_then(page_difference::reach)
            .unwrap_or(0..self.page_size as usize)
    }

    fn read(&self, no: PageNo, from: usize, out: &mut [u8]) -> Result<(), PageError> {
        if self.pages.contains_key(&no) || self.is_in_packs(no) || no.0 > self.base.page_count() {
            out.copy_from_slice(&self.page(no)?[from..from + out.len()]);
            return Ok(());
        }
        self.base.read(no, from, out)
    }
}

/// The pages of a transaction's base. See [`Transaction::before`].
pub struct Before<'a>(&'a Transaction);

impl PageSource for Before<'_> {
    fn page_size(&self) -> usize {
        self.0.base.page_size()
    }

    fn page_count(&self) -> u32 {
        self.0.base.page_count()
    }

    fn page(&self, no: PageNo) -> Result<Cow<'_, [u8]>, PageError> {
        match self
            .0
            .compared(no)
            .and_then(|compared| compared.before.as_ref())
        {
            Some(page) => Ok(Cow::Borrowed(page)),
            None => self.0.base.page(no),
        }
    }
}
