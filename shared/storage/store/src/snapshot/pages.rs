//! Reads the pages of a snapshot from the [tail](maniac_log::Head), the log or a checkpoint.
//!
//! A page is looked up first in the [overlay](crate::snapshot::overlay::TailOverlay), then in the
//! epoch's index, and finally in the `Backing` from before the epoch.

use std::borrow::Cow;
use std::sync::Arc;

use maniac_base::{Kind, PageError, PageErrorKind, PageNo, PageSource, Version};
use maniac_log::{LogError, TruncationCount};

use super::{Backing, HEADER_BYTES, Snapshot};
use crate::epoch::Epoch;
use crate::error::StoreError;
use crate::index::{FrameId, FrameLocation, Index};
use crate::snapshot::page_difference;

impl PageSource for Snapshot {
    fn page_size(&self) -> usize {
        self.page_size as usize
    }

    fn page_count(&self) -> u32 {
        self.page_count
    }

    fn page(&self, no: PageNo) -> Result<Cow<'_, [u8]>, PageError> {
        Ok(match self.stored_page(no)? {
            StoredPage::Mapped(page) => Cow::Borrowed(page),
            page => Cow::Owned(page.into_vec(self.page_size)),
        })
    }

    fn read(&self, no: PageNo, from: usize, out: &mut [u8]) -> Result<(), PageError> {
        let read = self.read_part(no, from, out);
        // A concurrent truncation invalidates the result, and takes precedence over its error.
        self.check_overlay(no)?;
        read
    }
}

impl Snapshot {
    /// Reads `out.len()` bytes of a page from the offset `from`.
    fn read_part(&self, no: PageNo, from: usize, out: &mut [u8]) -> Result<(), PageError> {
        if out.len() == self.page_size as usize {
            return self.read_whole(no, out);
        }
        let end = from + out.len();
        if no.0 != 1 || end > HEADER_BYTES {
            self.stored_page(no)?.copy(from, out);
            return Ok(());
        }
        // The read lies within the database header, which is cached.
        let header = match self.header.get() {
            Some(header) => header,
            None => {
                let mut header = [0; HEADER_BYTES];
                self.stored_page(no)?.copy(0, &mut header);
                self.header.get_or_init(|| header)
            }
        };
        out.copy_from_slice(&header[from..end]);
        Ok(())
    }
}

/// A page, in the form that needs the least copying.
pub(crate) enum StoredPage<'a> {
    /// In the mapped log.
    Mapped(&'a [u8]),
    /// Assembled from differences, or cached.
    Assembled(Arc<[u8]>),
    /// Decrypted or decompressed.
    Opened(Vec<u8>),
    /// Never written: zeroes.
    Hole,
}

impl<'a> From<Cow<'a, [u8]>> for StoredPage<'a> {
    fn from(page: Cow<'a, [u8]>) -> StoredPage<'a> {
        match page {
            Cow::Borrowed(page) => StoredPage::Mapped(page),
            Cow::Owned(page) => StoredPage::Opened(page),
        }
    }
}

impl StoredPage<'_> {
    /// Returns the bytes, or `None` for a hole.
    pub(crate) fn bytes(&self) -> Option<&[u8]> {
        match self {
            StoredPage::Mapped(page) => Some(page),
            StoredPage::Assembled(page) => Some(page),
            StoredPage::Opened(page) => Some(page),
            StoredPage::Hole => None,
        }
    }

    fn copy(&self, from: usize, out: &mut [u8]) {
        match self.bytes() {
            Some(page) => out.copy_from_slice(&page[from..from + out.len()]),
            None => out.fill(0),
        }
    }

    fn into_vec(self, page_size: u32) -> Vec<u8> {
        match self {
            StoredPage::Opened(page) => page,
            StoredPage::Mapped(page) => page.to_vec(),
            StoredPage::Assembled(page) => page.to_vec(),
            StoredPage::Hole => vec![0; page_size as usize],
        }
    }
}

/// A full image is stored after this many differences, which bounds the cost of a read.
const MAX_DIFFERENCES: usize = 16;

impl Snapshot {
    fn frame(&self, index: &Index, no: PageNo) -> Option<FrameId> {
        index.find(&self.page_lineage[..self.depth], no)
    }

    /// Finds the newest frame of a page. It releases the index lock, which `load_page` takes again.
    fn locate(&self, no: PageNo) -> Option<(FrameId, FrameLocation)> {
        let index = self.epoch.index.read();
        self.frame(&index, no)
            .map(|frame| (frame, index.location(frame)))
    }

    /// Reads a full page, decrypting or decompressing directly into `out` where possible.
    fn read_whole(&self, no: PageNo, out: &mut [u8]) -> Result<(), PageError> {
        // Two cases need no intermediate buffer: a full image in the log, and a checkpoint's page.
        if self.overlay.is_none() && self.draft.is_none() && no.0 != 0 && no.0 <= self.page_count {
            match (self.locate(no), &self.origin) {
                (Some((_, newest)), _) if newest.stored.is_image() => {
                    let segment = self.epoch.log_reader.segment(newest.segment);
                    let read = segment.read_image(newest.entry, &newest.frame(no), out);
                    return read.map_err(|error| self.page_error(no, &error.into()));
                }
                (None, Backing::Checkpoint(root)) => {
                    let packs = self.epoch.packs.as_ref().expect("a checkpoint has packs");
                    let is_stored = packs
                        .read(root, no, out)
                        .map_err(|error| self.page_error(no, &error.into()))?;
                    // The page was never written.
                    if !is_stored {
                        out.fill(0);
                    }
                    return Ok(());
                }
                _ => (),
            }
        }
        self.stored_page(no)?.copy(0, out);
        Ok(())
    }

    /// Returns a page from the draft (an uncommitted, edited copy), the overlay or the visible
    /// data.
    fn stored_page(&self, no: PageNo) -> Result<StoredPage<'_>, PageError> {
        if let Some(draft) = &self.draft {
            return Ok(draft.page(no)?.into());
        }
        if let Some(page) = self.overlay_page(no)? {
            return Ok(page);
        }
        self.load_page(no, self.locate(no))
    }

    /// Returns a page, and whether its next version may be stored as a difference. The branch may
    /// have advanced since the snapshot, because the write lock does not exclude other nodes.
    /// A `verified` copy of the page saves reading it.
    pub(crate) fn stored_before(
        &self,
        no: PageNo,
        verified: Option<Arc<[u8]>>,
    ) -> Result<(StoredPage<'_>, bool), PageError> {
        if let Some(page) = self.overlay_page(no)? {
            return Ok((page, self.overlay_differences(no) < MAX_DIFFERENCES));
        }
        let index = self.epoch.index.read();
        let frame = self.frame(&index, no);
        // A difference must follow the branch's own newest frame of the page.
        let allows_difference = frame.is_some_and(|frame| {
            index.find_own(self.branch, no) == Some(frame)
                && index.differences(frame) < MAX_DIFFERENCES
        });
        let newest = frame.map(|frame| (frame, index.location(frame)));
        drop(index);

        let page = match verified {
            Some(page) => StoredPage::Assembled(page),
            None => self.load_page(no, newest)?,
        };
        Ok((page, allows_difference))
    }

    /// Returns a page if a commit in the overlay wrote it.
    fn overlay_page(&self, no: PageNo) -> Result<Option<StoredPage<'_>>, PageError> {
        let Some(overlay) = &self.overlay else {
            return Ok(None);
        };
        self.check_overlay(no)?;
        // The caller's fallback reports a page that is out of range.
        if no.0 == 0 || no.0 > self.page_count {
            return Ok(None);
        }
        let Some((entry, newest)) = overlay.chain(no).next() else {
            return Ok(None);
        };
        if let Some(page) = entry.assembled.lock().get(&no) {
            return Ok(Some(StoredPage::Assembled(page.clone())));
        }
        if newest.stored.is_image() {
            return Ok(Some(self.stored(&overlay.epoch, no, &newest)?.into()));
        }

        // Apply the differences to the overlay's last full image, or else to the visible page.
        let chain = || overlay.chain(no).map(|(_, location)| location);
        let differences: Vec<FrameLocation> = chain()
            .take_while(|location| !location.stored.is_image())
            .collect();
        let mut image = match chain().nth(differences.len()) {
            Some(image) => self.stored(&overlay.epoch, no, &image)?.into_owned(),
            None => self
                .load_page(no, self.locate(no))?
                .into_vec(self.page_size),
        };
        self.apply(&overlay.epoch, no, &differences, &mut image)?;
        let image: Arc<[u8]> = image.into();
        entry.assembled.lock().insert(no, image.clone());
        Ok(Some(StoredPage::Assembled(image)))
    }

    /// Caches the pages of a commit for the next writer, if it is this snapshot's newest entry.
    /// `truncations` is the count from before the commit was written.
    pub(crate) fn cache_assembled(
        &self,
        (version, truncations): (Version, TruncationCount),
        pages: impl Iterator<Item = (PageNo, Arc<[u8]>)>,
    ) {
        // Use the current count: a new leader may have replaced the entry since the snapshot's
        // count.
        if let Some(overlay) = &self.overlay
            && self.version == version
            && self.store.truncations() == truncations
            && let Some(entry) = overlay.entries.last()
        {
            entry.assembled.lock().extend(pages);
        }
    }

    /// Fails if the entries of the overlay have been truncated, which can happen at any time.
    fn check_overlay(&self, page: PageNo) -> Result<(), PageError> {
        let Some(overlay) = &self.overlay else {
            return Ok(());
        };
        if !self.store.is_lost(self.version, overlay.truncations) {
            return Ok(());
        }
        let error = self.store.lost(self.version);
        // `Stale` means that a new leader has replaced the entries. Otherwise an fsync has failed.
        let kind = if error.kind() == Kind::Stale {
            PageErrorKind::Gone
        } else {
            PageErrorKind::Io
        };
        Err(PageError {
            page,
            kind,
            reason: error.to_string(),
        })
    }

    /// Counts the differences since the last full image of a page, including the overlay's.
    fn overlay_differences(&self, no: PageNo) -> usize {
        let mut differences = 0;
        if let Some(overlay) = &self.overlay {
            for (_, location) in overlay.chain(no) {
                if location.stored.is_image() {
                    return differences;
                }
                differences += 1;
            }
        }
        let index = self.epoch.index.read();
        let indexed = self
            .frame(&index, no)
            .map_or(0, |frame| index.differences(frame));
        differences + indexed
    }

    fn page_error(&self, page: PageNo, error: &StoreError) -> PageError {
        let kind = if matches!(error, StoreError::Log(LogError::Io { .. })) {
            PageErrorKind::Io
        } else {
            PageErrorKind::Corrupt
        };
        PageError {
            page,
            kind,
            reason: error.to_string(),
        }
    }

    /// Returns the decrypted bytes of one frame.
    fn stored<'e>(
        &self,
        epoch: &'e Epoch,
        no: PageNo,
        location: &FrameLocation,
    ) -> Result<Cow<'e, [u8]>, PageError> {
        let stored = epoch
            .log_reader
            .segment(location.segment)
            .stored(location.entry, &location.frame(no));
        stored.map_err(|error| self.page_error(no, &error.into()))
    }

    /// Applies differences, which are given newest first, to a page.
    fn apply(
        &self,
        epoch: &Epoch,
        no: PageNo,
        differences: &[FrameLocation],
        page: &mut [u8],
    ) -> Result<(), PageError> {
        for location in differences.iter().rev() {
            let difference = self.stored(epoch, no, location)?;
            if let Err(defect) = page_difference::apply(&difference, page) {
                let path = epoch.log_reader.segment(location.segment).path();
                let error = defect.at(path, location.entry + location.frame(no).offset);
                return Err(self.page_error(no, &error.into()));
            }
        }
        Ok(())
    }

    /// Reads a page, given its newest frame in the index if it has one.
    fn load_page(
        &self,
        no: PageNo,
        located: Option<(FrameId, FrameLocation)>,
    ) -> Result<StoredPage<'_>, PageError> {
        if no.0 == 0 || no.0 > self.page_count {
            return Err(PageError::out_of_range(no, self.page_count));
        }
        let Some((frame, newest)) = located else {
            return self.backing_page(no);
        };
        self.assemble(no, frame, newest)
    }

    /// Returns a page as it was before the epoch's first entry.
    fn backing_page(&self, no: PageNo) -> Result<StoredPage<'_>, PageError> {
        match &self.origin {
            Backing::Nothing => {
                let index = self.epoch.index.read();
                // The start of the log is missing, so the page is lost instead of never written.
                if index.lacks_base() {
                    let reason = format!(
                        "it was written before version {}, where the log begins",
                        index.start().next()
                    );
                    return Err(PageError {
                        page: no,
                        kind: PageErrorKind::Io,
                        reason,
                    });
                }
                Ok(StoredPage::Hole)
            }
            Backing::Checkpoint(root) => {
                let packs = self.epoch.packs.as_ref().expect("a checkpoint has packs");
                let page = packs
                    .page(root, no)
                    .map_err(|error| self.page_error(no, &error.into()))?;
                Ok(page.map_or(StoredPage::Hole, StoredPage::from))
            }
            // Pages that were truncated from the database read as zeroes.
            Backing::Before(before) if no.0 > before.page_count => Ok(StoredPage::Hole),
            Backing::Before(before) => before.stored_page(no),
        }
    }

    /// Returns the page whose newest frame is `frame`.
    fn assemble(
        &self,
        no: PageNo,
        frame: FrameId,
        newest: FrameLocation,
    ) -> Result<StoredPage<'_>, PageError> {
        // A plain image is read from the mapped log, so only other pages can be in the cache.
        if (newest.stored.is_encrypted() || !newest.stored.is_image())
            && let Some(page) = self.epoch.assembled.lock().get(&newest)
        {
            return Ok(StoredPage::Assembled(page.clone()));
        }
        if newest.stored.is_image() {
            return Ok(self.stored(&self.epoch, no, &newest)?.into());
        }
        let chain = self.epoch.index.read().chain(frame);
        // The differences apply to the oldest frame if that is a full image, and otherwise to the
        // page from before the epoch.
        let (mut page, differences) = match chain.split_last() {
            Some((image, differences)) if image.stored.is_image() => (
                self.stored(&self.epoch, no, image)?.into_owned(),
                differences,
            ),
            _ => (self.backing_page(no)?.into_vec(self.page_size), &chain[..]),
        };
        self.apply(&self.epoch, no, differences, &mut page)?;
        let page: Arc<[u8]> = page.into();
        self.epoch.assembled.lock().put(newest, page.clone());
        Ok(StoredPage::Assembled(page))
    }
}
