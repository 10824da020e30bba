//! B-tree cells.

use maniac_base::PageNo;

/// One row of a table, or one entry of an index.
#[derive(Clone, Copy, Debug)]
pub struct Cell<'p> {
    /// The page that contains the cell.
    pub page: PageNo,
    /// The cell's byte offset in the page, for error messages.
    pub offset: usize,
    /// The rowid, or 0 in an index b-tree.
    pub rowid: i64,
    /// The size of the whole payload in bytes.
    pub len: usize,
    /// The part of the payload stored on this page: all of it, unless `overflow` is set.
    pub local: &'p [u8],
    /// The byte offset of `local` in the page.
    pub local_at: usize,
    /// The first page of the overflow chain.
    pub overflow: Option<PageNo>,
}
