//! Bounds-checked access to the pages of a database.

use std::borrow::Cow;

use maniac_base::{PageNo, PageSource};

use crate::header::OFFSET_PAGE_SIZE;
use crate::{FormatError, Header, TreePage};

/// The byte where SQLite keeps its file locks; the page that holds it is never used.
const LOCK_BYTE: u64 = 0x4000_0000;

/// A page source together with its parsed header.
#[derive(Clone, Copy)]
pub struct Database<'s> {
    source: &'s dyn PageSource,
    header: Header,
}

impl<'s> Database<'s> {
    /// Reads the header. Returns `None` for an empty database.
    ///
    /// # Errors
    /// Fails if page 1 cannot be read or its header is invalid.
    pub fn open(source: &'s dyn PageSource) -> Result<Option<Database<'s>>, FormatError> {
        if source.page_count() == 0 {
            return Ok(None);
        }
        let header = Header::read(&source.page(PageNo(1))?)?;
        if header.page_size != source.page_size() {
            return Err(FormatError::malformed(
                PageNo(1),
                OFFSET_PAGE_SIZE,
                "the page size in the header differs from the stored page size",
            ));
        }
        Ok(Some(Database { source, header }))
    }

    /// Creates a database from a header that was parsed earlier.
    pub fn known(source: &'s dyn PageSource, header: Header) -> Database<'s> {
        Database { source, header }
    }

    /// Returns the parsed header.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the underlying page source.
    pub fn source(&self) -> &'s dyn PageSource {
        self.source
    }

    /// Returns the number of pages.
    pub fn page_count(&self) -> u32 {
        self.source.page_count()
    }

    /// Reads page `no`. `from` and `offset` locate the reference to it, for error messages.
    ///
    /// # Errors
    /// Fails if the page is out of range, cannot be read, or has the wrong size.
    pub fn page(
        &self,
        no: PageNo,
        from: PageNo,
        offset: usize,
    ) -> Result<Cow<'s, [u8]>, FormatError> {
        if no.0 == 0 || no.0 > self.page_count() {
            return Err(FormatError::malformed(
                from,
                offset,
                "refers to a page outside the database",
            ));
        }
        let page = self.source.page(no)?;
        if page.len() != self.header.page_size {
            return Err(FormatError::malformed(
                no,
                0,
                "the page's size differs from the database's page size",
            ));
        }
        Ok(page)
    }

    /// Reads and parses a b-tree page. The arguments are those of [`Database::page`].
    ///
    /// # Errors
    /// Fails if a page cannot be read or is malformed.
    pub fn tree_page(
        &self,
        no: PageNo,
        from: PageNo,
        offset: usize,
    ) -> Result<TreePage<'s>, FormatError> {
        TreePage::parse(no, self.page(no, from, offset)?, self.header.usable)
    }

    /// Returns the number of the lock-byte page, which SQLite never uses. It starts at 1 GiB.
    pub fn lock_page(&self) -> PageNo {
        PageNo((LOCK_BYTE / self.header.page_size as u64) as u32 + 1)
    }
}
