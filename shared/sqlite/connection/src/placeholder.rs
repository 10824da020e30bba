//! What a node that is behind shows of a database that has no table yet.
//!
//! Such a node lets SQLite load the schema, and stops the backup API by failing its read of page 2.
//! Without a table there is no such page, so the backup would succeed, and would replace its target
//! with an empty database. The placeholder adds a free page for the backup to fail at.

use std::borrow::Cow;

use maniac_base::{PageError, PageNo, PageSource};

use crate::error::ConnectionError;
use crate::page_one;

/// A database of two pages, of which the second one is free.
pub(crate) struct Placeholder {
    first_page: Vec<u8>,
}

impl Placeholder {
    /// Returns the placeholder for `pages`, or `None` if they need none or have an opaque header.
    pub(crate) fn of(pages: &dyn PageSource) -> Result<Option<Placeholder>, ConnectionError> {
        let mut first_page = match pages.page_count() {
            0 => page_one::of_empty_database(),
            1 => pages.page(PageNo(1))?.into_owned(),
            _ => return Ok(None),
        };
        if !page_one::is_plain(&first_page) {
            return Ok(None);
        }
        page_one::add_free_page(&mut first_page);
        Ok(Some(Placeholder { first_page }))
    }
}

impl PageSource for Placeholder {
    fn page_size(&self) -> usize {
        self.first_page.len()
    }

    fn page_count(&self) -> u32 {
        2
    }

    fn page(&self, no: PageNo) -> Result<Cow<'_, [u8]>, PageError> {
        if no == PageNo(1) {
            Ok(Cow::Borrowed(&self.first_page))
        } else {
            // Zeroes are a freelist trunk without leaves.
            Ok(Cow::Owned(vec![0; self.page_size()]))
        }
    }
}
