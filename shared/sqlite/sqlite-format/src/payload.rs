//! Reads payloads that spill to overflow pages. Each overflow page starts with the number of the
//! next one, or 0 for the last.

use std::borrow::Cow;

use maniac_base::PageNo;

use crate::page::{PAGE_NO_LEN, page_no_at};
use crate::{Cell, Database, FormatError};

/// Returns a cell's whole payload. It is borrowed unless the cell has overflow pages.
///
/// # Errors
/// Fails if a page cannot be read or is malformed.
pub fn full_payload<'p>(db: &Database<'_>, cell: &Cell<'p>) -> Result<Cow<'p, [u8]>, FormatError> {
    if cell.overflow.is_none() {
        return Ok(Cow::Borrowed(cell.local));
    }
    let mut payload = Vec::new();
    append_payload(db, cell, &mut payload)?;
    Ok(Cow::Owned(payload))
}

/// Appends the whole payload of a cell to `out`.
pub(crate) fn append_payload(
    db: &Database<'_>,
    cell: &Cell<'_>,
    out: &mut Vec<u8>,
) -> Result<(), FormatError> {
    out.extend_from_slice(cell.local);
    let mut missing = cell.len - cell.local.len();
    for_each_page(db, cell, |_, bytes| {
        let part = missing.min(bytes.len());
        out.extend_from_slice(&bytes[..part]);
        missing -= part;
        Ok(())
    })
}

/// Returns the pages of a cell's overflow chain, in order.
///
/// # Errors
/// Fails if a page cannot be read or is malformed.
pub fn chain(db: &Database<'_>, cell: &Cell<'_>) -> Result<Vec<PageNo>, FormatError> {
    let mut pages = Vec::new();
    for_each_page(db, cell, |no, _| {
        pages.push(no);
        Ok(())
    })?;
    Ok(pages)
}

/// Calls `visit` with the number and content of each overflow page. The payload length bounds the
/// loop and is checked against the database size, so a cyclic chain terminates.
fn for_each_page(
    db: &Database<'_>,
    cell: &Cell<'_>,
    mut visit: impl FnMut(PageNo, &[u8]) -> Result<(), FormatError>,
) -> Result<(), FormatError> {
    let Some(mut next) = cell.overflow else {
        return Ok(());
    };
    let usable = db.header().usable;
    let pages = (cell.len - cell.local.len()).div_ceil(usable - PAGE_NO_LEN);
    if pages > db.page_count() as usize {
        return Err(FormatError::malformed(
            cell.page,
            cell.offset,
            "a payload is larger than the database",
        ));
    }
    // The page and the offset that refer to `next`, for error messages.
    let mut from_page = cell.page;
    let mut from_offset = cell.offset;
    for _ in 0..pages {
        let page = db.page(next, from_page, from_offset)?;
        visit(next, &page[PAGE_NO_LEN..usable])?;
        from_page = next;
        from_offset = 0;
        next = page_no_at(&page, 0);
    }
    Ok(())
}
