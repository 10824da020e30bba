//! The pages of a snapshot: where each lies, and how it is put together.

use std::borrow::Cow;
use std::sync::Arc;

use maniac_base::{Kind, PageError, PageErrorKind, PageNo, PageSource, Version};
use maniac_log::{LogError, Losses};

use super::{BEGINNING, Behind, Snapshot};
use crate::epoch::Epoch;
use crate::error::StoreError;
use crate::index::{FrameId, Index, Location};
use crate::snapshot::delta;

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
        // Where the page was replaced meanwhile, that is the error.
        self.check_ahead(no)?;
        read
    }
}

impl Snapshot {
    fn read_part(&self, no: PageNo, from: usize, out: &mut [u8]) -> Result<(), PageError> {
        if out.len() == self.page_size as usize {
            return self.read_whole(no, out);
        }
        let end = from + out.len();
        if no.0 != 1 || end > BEGINNING {
            self.stored_page(no)?.copy(from, out);
            return Ok(());
        }
        let beginning = match self.beginning.get() {
            Some(beginning) => beginning,
            None => {
                let mut beginning = [0; BEGINNING];
                self.stored_page(no)?.copy(0, &mut beginning);
                self.beginning.get_or_init(|| beginning)
            }
        };
        out.copy_from_slice(&beginning[from..end]);
        Ok(())
    }
}

/// A page as the store has it at hand.
pub(crate) enum StoredPage<'a> {
    /// In the mapped log.
    Mapped(&'a [u8]),
    /// Put together from differences.
    Assembled(Arc<[u8]>),
    /// Opened or decompressed.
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
    /// The bytes, unless they are all zero.
    pub fn bytes(&self) -> Option<&[u8]> {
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
            page => page.bytes().map_or_else(|| vec![0; page_size as usize], <[u8]>::to_vec),
        }
    }
}

/// A page is stored as a whole after so many differences, which bounds the work of reading it.
const MOST_DIFFERENCES: usize = 16;

impl Snapshot {
    fn frame(&self, index: &Index, no: PageNo) -> Option<FrameId> {
        index.find(&self.lineage[..self.depth], no)
    }

    /// Puts a page where it is wanted. What has to be opened or decompressed is so in that place.
    fn read_whole(&self, no: PageNo, out: &mut [u8]) -> Result<(), PageError> {
        if self.ahead.is_none() && no.0 != 0 && no.0 <= self.page_count {
            let found = {
                let index = self.epoch.index.read();
                self.frame(&index, no).map(|frame| index.location(frame))
            };
            match (found, &self.origin) {
                (Some(newest), _) if newest.stored.is_image() => {
                    let segment = self.epoch.stretch.segment(newest.segment);
                    let read = segment.read_image(newest.entry, &newest.frame(no), out);
                    return read.map_err(|error| self.page_error(no, &error.into()));
                }
                (None, Behind::Checkpoint(root)) => {
                    let packs = self.epoch.packs.as_ref().expect("a checkpoint has packs");
                    let read = packs.read(root, no, out).map_err(|error| self.page_error(no, &error.into()))?;
                    if !read {
                        out.fill(0);
                    }
                    return Ok(());
                }
                _ => (),
            }
        }
        self.stored_page(no).map(|page| page.copy(0, out))
    }

    fn stored_page(&self, no: PageNo) -> Result<StoredPage<'_>, PageError> {
        if let Some(page) = self.stored_ahead(no)? {
            return Ok(page);
        }
        // The lock must not be held while the page is put together, which takes it again.
        let found = {
            let index = self.epoch.index.read();
            self.frame(&index, no).map(|frame| (frame, index.location(frame)))
        };
        self.put_together(no, found)
    }

    /// The page, and whether its successor may be stored as a difference to it. The branch may have gone on since the snapshot:
    /// a write lock does not keep other nodes of a cluster out.
    pub(crate) fn stored_before(&self, no: PageNo) -> Result<(StoredPage<'_>, bool), PageError> {
        if let Some(page) = self.stored_ahead(no)? {
            return Ok((page, self.differences_ahead(no) < MOST_DIFFERENCES));
        }
        let (found, own) = {
            let index = self.epoch.index.read();
            let found = self.frame(&index, no);
            let own = found.filter(|frame| index.find_own(self.branch, no) == Some(*frame));
            let found = found.map(|frame| (frame, index.location(frame)));
            (found, own.is_some_and(|frame| index.differences(frame) < MOST_DIFFERENCES))
        };
        Ok((self.put_together(no, found)?, own))
    }

    /// The page, if it was written and is not visible yet.
    fn stored_ahead(&self, no: PageNo) -> Result<Option<StoredPage<'_>>, PageError> {
        let Some(ahead) = &self.ahead else { return Ok(None) };
        self.check_ahead(no)?;
        let newest = ahead.pieces(no).next().filter(|_| no.0 != 0 && no.0 <= self.page_count);
        let Some((entry, newest)) = newest else { return Ok(None) };
        if let Some(page) = entry.assembled.lock().get(&no) {
            return Ok(Some(StoredPage::Assembled(page.clone())));
        }
        if newest.stored.is_image() {
            return Ok(Some(self.stored(&ahead.epoch, no, &newest)?.into()));
        }
        let pieces = || ahead.pieces(no).map(|(_, piece)| piece);
        let differences: Vec<Location> = pieces().take_while(|piece| !piece.stored.is_image()).collect();
        let mut image = match pieces().nth(differences.len()) {
            Some(image) => self.stored(&ahead.epoch, no, &image)?.into_owned(),
            None => {
                let found = {
                    let index = self.epoch.index.read();
                    self.frame(&index, no).map(|frame| (frame, index.location(frame)))
                };
                self.put_together(no, found)?.into_vec(self.page_size)
            }
        };
        self.apply(&ahead.epoch, no, &differences, &mut image)?;
        let image: Arc<[u8]> = image.into();
        entry.assembled.lock().insert(no, image.clone());
        Ok(Some(StoredPage::Assembled(image)))
    }

    /// Spares the next writer the work of putting these pages together, if this shows the entry that has written them.
    /// `losses`: what had been lost before it got its version.
    pub(crate) fn keep_assembled(
        &self,
        (version, losses): (Version, Losses),
        pages: impl Iterator<Item = (PageNo, Arc<[u8]>)>,
    ) {
        // Not the snapshot's own count, which is older than its entries: another leader's may have come in between.
        let ahead = self.ahead.as_ref().filter(|_| self.version == version && self.store.losses() == losses);
        if let Some(entry) = ahead.and_then(|ahead| ahead.entries.last()) {
            entry.assembled.lock().extend(pages);
        }
    }

    /// Whether what was written ahead is there still, which may be gone at any time, and other entries in its place.
    fn check_ahead(&self, page: PageNo) -> Result<(), PageError> {
        match &self.ahead {
            Some(ahead) if self.store.is_lost(self.version, ahead.losses) => {
                let error = self.store.lost(self.version);
                let kind = if error.kind() == Kind::Stale { PageErrorKind::Gone } else { PageErrorKind::Io };
                Err(PageError { page, kind, reason: error.to_string() })
            }
            _ => Ok(()),
        }
    }

    /// How many differences a page that was written ahead builds on.
    fn differences_ahead(&self, no: PageNo) -> usize {
        let mut differences = 0;
        for (_, piece) in self.ahead.iter().flat_map(|ahead| ahead.pieces(no)) {
            if piece.stored.is_image() {
                return differences;
            }
            differences += 1;
        }
        let index = self.epoch.index.read();
        differences + self.frame(&index, no).map_or(0, |frame| index.differences(frame))
    }

    fn page_error(&self, page: PageNo, error: &StoreError) -> PageError {
        let kind = if matches!(error, StoreError::Log(LogError::Io { .. })) {
            PageErrorKind::Io
        } else {
            PageErrorKind::Corrupt
        };
        PageError { page, kind, reason: error.to_string() }
    }

    /// The bytes that are stored of a page in one place, opened.
    fn stored<'e>(&self, epoch: &'e Epoch, no: PageNo, location: &Location) -> Result<Cow<'e, [u8]>, PageError> {
        let stored = epoch.stretch.segment(location.segment).stored(location.entry, &location.frame(no));
        stored.map_err(|error| self.page_error(no, &error.into()))
    }

    /// Turns a page into what the differences lead to, which are given from new to old.
    fn apply(&self, epoch: &Epoch, no: PageNo, differences: &[Location], page: &mut [u8]) -> Result<(), PageError> {
        differences.iter().rev().try_for_each(|location| {
            delta::apply(&self.stored(epoch, no, location)?, page).map_err(|defect| {
                let path = epoch.stretch.segment(location.segment).path();
                self.page_error(no, &defect.at(path, location.entry + location.frame(no).offset).into())
            })
        })
    }

    fn put_together(&self, no: PageNo, found: Option<(FrameId, Location)>) -> Result<StoredPage<'_>, PageError> {
        if no.0 == 0 || no.0 > self.page_count {
            return Err(PageError::out_of_range(no, self.page_count));
        }
        let Some((frame, newest)) = found else { return self.behind(no) };
        self.assemble(no, frame, newest)
    }

    /// The page as it lies behind the epoch's index.
    fn behind(&self, no: PageNo) -> Result<StoredPage<'_>, PageError> {
        match &self.origin {
            Behind::Nothing => {
                let index = self.epoch.index.read();
                if index.is_cut() {
                    let reason =
                        format!("it was written before version {}, where the log begins", index.start().next());
                    return Err(PageError { page: no, kind: PageErrorKind::Io, reason });
                }
                Ok(StoredPage::Hole)
            }
            Behind::Checkpoint(root) => {
                let packs = self.epoch.packs.as_ref().expect("a checkpoint has packs");
                let page = packs.page(root, no).map_err(|error| self.page_error(no, &error.into()))?;
                Ok(page.map_or(StoredPage::Hole, StoredPage::from))
            }
            // What the database had shrunk by, it has no more.
            Behind::Before(before) if no.0 > before.page_count => Ok(StoredPage::Hole),
            Behind::Before(before) => before.stored_page(no),
        }
    }

    /// The page that ends with a frame.
    fn assemble(&self, no: PageNo, frame: FrameId, newest: Location) -> Result<StoredPage<'_>, PageError> {
        if (newest.stored.is_sealed() || !newest.stored.is_image())
            && let Some(page) = self.epoch.assembled.lock().get(&newest)
        {
            return Ok(StoredPage::Assembled(page.clone()));
        }
        if newest.stored.is_image() {
            return Ok(self.stored(&self.epoch, no, &newest)?.into());
        }
        let pieces = self.epoch.index.read().pieces(frame);
        let (mut page, differences) = match pieces.split_last() {
            Some((image, differences)) if image.stored.is_image() => {
                (self.stored(&self.epoch, no, image)?.into_owned(), differences)
            }
            _ => (self.behind(no)?.into_vec(self.page_size), &pieces[..]),
        };
        self.apply(&self.epoch, no, differences, &mut page)?;
        let page: Arc<[u8]> = page.into();
        self.epoch.assembled.lock().put(newest, page.clone());
        Ok(StoredPage::Assembled(page))
    }
}
