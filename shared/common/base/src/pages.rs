//! A database seen as numbered pages of one size.

use std::borrow::Cow;
use std::ops::Range;

use crate::{Kind, PageNo};

/// An immutable view of a database, such as a snapshot, an open transaction or a plain file.
pub trait PageSource: Send + Sync {
    /// Returns the page size in bytes: a power of two from 512 to 65536.
    fn page_size(&self) -> usize;

    /// Returns the number of pages. Page numbers start at 1.
    fn page_count(&self) -> u32;

    /// Returns a page, borrowed if possible. A page that was never written reads as zeroes.
    ///
    /// # Errors
    /// See [`PageErrorKind`].
    fn page(&self, no: PageNo) -> Result<Cow<'_, [u8]>, PageError>;

    /// Returns the byte range of a page that may differ from the base snapshot.
    fn changed_bytes(&self, no: PageNo) -> Range<usize> {
        let _ = no;
        0..self.page_size()
    }

    /// Fills `out` from offset `from` of a page. The range must lie within the page.
    ///
    /// # Errors
    /// See [`PageErrorKind`].
    fn read(&self, no: PageNo, from: usize, out: &mut [u8]) -> Result<(), PageError> {
        out.copy_from_slice(&self.page(no)?[from..from + out.len()]);
        Ok(())
    }
}

/// The cause of a [`PageError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageErrorKind {
    /// An I/O operation failed.
    Io,
    /// The stored bytes are not what was written.
    Corrupt,
    /// The number is 0 or beyond the end of the database.
    OutOfRange,
    /// The page belongs to an uncommitted version that has been discarded.
    Gone,
}

/// A failure to read a page.
#[derive(Clone, Debug, thiserror::Error)]
#[error("page {page}: {reason}")]
pub struct PageError {
    /// The requested page.
    pub page: PageNo,
    /// The cause.
    pub kind: PageErrorKind,
    /// A description for the user.
    pub reason: String,
}

impl PageError {
    /// Classifies the error.
    pub fn kind(&self) -> Kind {
        match self.kind {
            PageErrorKind::Io => Kind::Unavailable,
            PageErrorKind::Corrupt | PageErrorKind::OutOfRange => Kind::Corrupt,
            PageErrorKind::Gone => Kind::Stale,
        }
    }

    /// Returns the error for a page outside a database of `page_count` pages.
    pub fn out_of_range(page: PageNo, page_count: u32) -> Self {
        let reason = format!("the database has pages 1 to {page_count}");
        PageError {
            page,
            kind: PageErrorKind::OutOfRange,
            reason,
        }
    }
}
