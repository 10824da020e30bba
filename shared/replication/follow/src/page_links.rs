//! Validates one page of a database, and lists the pages to which it refers.
//!
//! No SQL is parsed: only the root page is taken from a row of `sqlite_schema`.
//!
//! The calls `page(no, no, 0)` and `tree_page(no, no, 0)` read the page `no`. Their last two
//! arguments are the page and the offset that an error names as the source of the reference.

use maniac_base::PageNo;
use maniac_sqlite_format::{
    Cell, Database, FieldReader, FormatError, PageKind, TreePage, full_payload,
};

/// The position of `rootpage` in a row of `sqlite_schema`.
const ROOT_PAGE_FIELD: usize = 3;
/// The size of a page number, with which each overflow page begins.
const PAGE_NUMBER_BYTES: usize = 4;

/// The content that a reference expects of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PageRole {
    Schema,
    /// The root of a table or an index.
    Root,
    Table,
    Index,
    /// An overflow page, with the number of pages that follow it in its chain.
    Overflow(u32),
    FreeTrunk,
    FreeLeaf,
}

/// A reference to a page.
pub(crate) type Link = (PageNo, PageRole);

/// Returns the references of a page, after validating it.
pub(crate) fn checked_links(db: &Database<'_>, link: Link) -> Result<Vec<Link>, FormatError> {
    read(db, link, check_record)
}

/// Returns the references of a page that has been validated before.
pub(crate) fn links(db: &Database<'_>, link: Link) -> Result<Vec<Link>, FormatError> {
    read(db, link, |_| Ok(()))
}

/// Lists the references of a page in its role. `check` validates each record without overflow.
fn read(
    db: &Database<'_>,
    (no, role): Link,
    check: impl Fn(&[u8]) -> Result<(), &'static str>,
) -> Result<Vec<Link>, FormatError> {
    match role {
        PageRole::FreeLeaf | PageRole::Overflow(0) => Ok(Vec::new()),
        PageRole::Overflow(rest) => {
            let page = db.page(no, no, 0)?;
            let next = page_number(&page.as_chunks().0[0]);
            Ok(vec![(next, PageRole::Overflow(rest - 1))])
        }
        PageRole::FreeTrunk => trunk_links(db, no),
        PageRole::Schema | PageRole::Root | PageRole::Table | PageRole::Index => {
            let mut links = tree_links(db, &db.tree_page(no, no, 0)?, role, check)?;
            // Page 1 also has the database header, which refers to the freelist.
            let first_trunk = db.header().freelist_trunk;
            if no.0 == 1 && first_trunk != 0 {
                links.push((PageNo(first_trunk), PageRole::FreeTrunk));
            }
            Ok(links)
        }
    }
}

fn page_number(word: &[u8; PAGE_NUMBER_BYTES]) -> PageNo {
    PageNo(u32::from_be_bytes(*word))
}

/// Lists the references of a freelist trunk page. Its words are the next trunk page or 0, the
/// number of leaves, and then the leaves.
fn trunk_links(db: &Database<'_>, no: PageNo) -> Result<Vec<Link>, FormatError> {
    let page = db.page(no, no, 0)?;
    let words = page[..db.header().usable].as_chunks().0;
    let next_trunk = page_number(&words[0]);
    let leaf_count = u32::from_be_bytes(words[1]) as usize;
    let Some(leaves) = words[2..].get(..leaf_count) else {
        // The error names the offset of the number of leaves, 4.
        return Err(FormatError::malformed(
            no,
            4,
            "a freelist page has too many entries",
        ));
    };

    let mut links = Vec::with_capacity(leaf_count + 1);
    links.extend(
        leaves
            .iter()
            .map(|leaf| (page_number(leaf), PageRole::FreeLeaf)),
    );
    if next_trunk.0 != 0 {
        links.push((next_trunk, PageRole::FreeTrunk));
    }
    Ok(links)
}

/// Lists a b-tree page's children, its overflow chains and, in the schema, the root pages.
fn tree_links(
    db: &Database<'_>,
    page: &TreePage<'_>,
    role: PageRole,
    check: impl Fn(&[u8]) -> Result<(), &'static str>,
) -> Result<Vec<Link>, FormatError> {
    let child_role = match (role, page.kind().is_table()) {
        (PageRole::Schema, true) => PageRole::Schema,
        (PageRole::Root | PageRole::Table, true) => PageRole::Table,
        (PageRole::Root | PageRole::Index, false) => PageRole::Index,
        _ => {
            return Err(FormatError::malformed(
                page.no(),
                0,
                "the page belongs to another kind of b-tree",
            ));
        }
    };
    let mut links = page
        .children()
        .map(|child| Ok((child?, child_role)))
        .collect::<Result<Vec<_>, FormatError>>()?;
    // The cells of an interior table page have no payload, so they refer to nothing else.
    if page.kind() == PageKind::InteriorTable {
        return Ok(links);
    }

    let mut last_rowid = None;
    for index in 0..page.cell_count() {
        let cell = page.cell(index)?;
        let malformed = |what| FormatError::malformed(cell.page, cell.offset, what);
        if page.kind().is_table() && last_rowid.replace(cell.rowid) >= Some(cell.rowid) {
            return Err(malformed("the rowids are out of order"));
        }
        match cell.overflow {
            // The number is that of the pages which follow `first` in its chain.
            Some(first) => links.push((first, PageRole::Overflow(overflow_pages(db, &cell) - 1))),
            None => check(cell.local).map_err(malformed)?,
        }
        if role == PageRole::Schema
            && let Some(root) = root_page(&full_payload(db, &cell)?).map_err(malformed)?
        {
            links.push((root, PageRole::Root));
        }
    }
    Ok(links)
}

/// Returns the number of overflow pages that hold the rest of a cell's payload.
fn overflow_pages(db: &Database<'_>, cell: &Cell<'_>) -> u32 {
    (cell.len - cell.local.len()).div_ceil(db.header().usable - PAGE_NUMBER_BYTES) as u32
}

/// Checks that each field of a record can be read.
fn check_record(payload: &[u8]) -> Result<(), &'static str> {
    let mut fields = FieldReader::new(payload)?;
    while fields.next_field()?.is_some() {}
    Ok(())
}

/// Returns the root page in a row of `sqlite_schema`. Views and triggers have none.
fn root_page(payload: &[u8]) -> Result<Option<PageNo>, &'static str> {
    let mut fields = FieldReader::new(payload)?;
    for _ in 0..ROOT_PAGE_FIELD {
        fields.next_field()?;
    }
    let root = fields
        .next_field()?
        .and_then(|(serial, bytes)| u32::try_from(serial.integer(bytes)?).ok());
    Ok(root.filter(|root| *root != 0).map(PageNo))
}
