//! Byte-addressed reads of a paged database.

use maniac_base::{PageError, PageNo, PageSource};

/// Returns the size of the database in bytes.
pub fn length(pages: &dyn PageSource) -> u64 {
    pages.page_size() as u64 * u64::from(pages.page_count())
}

/// Fills `out` from byte `offset`. Returns false for a short read, whose remainder is zero-filled.
///
/// # Errors
/// Fails if a page is unavailable or corrupt.
pub fn read(pages: &dyn PageSource, out: &mut [u8], offset: u64) -> Result<bool, PageError> {
    let size = pages.page_size();
    let count = pages.page_count();
    let mut done = 0;
    while done < out.len() {
        let at = offset + done as u64;
        // An empty database has no page size, so every offset is beyond its end.
        let page = if size == 0 {
            u64::MAX
        } else {
            at / size as u64 + 1
        };
        if page > u64::from(count) {
            out[done..].fill(0);
            return Ok(false);
        }
        let start = (at % size as u64) as usize;
        let chunk = (out.len() - done).min(size - start);
        pages.read(PageNo(page as u32), start, &mut out[done..done + chunk])?;
        done += chunk;
    }
    Ok(true)
}
