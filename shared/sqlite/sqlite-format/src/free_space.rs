//! Looks for the remains of deleted content in the parts of a database that hold no records.
//!
//! SQLite reuses that space without clearing it, unless `secure_delete` is on. Even then, a page
//! that it has rebalanced may keep copies of cells between its cell pointers and its cells.

use maniac_base::PageNo;

use crate::header::HEADER_LEN;
use crate::page::{PAGE_NO_LEN, page_no_at};
use crate::{Database, FormatError, PageKind, tree_pages};

/// The offsets of two fields in the header of a b-tree page.
const OFFSET_FIRST_FREEBLOCK: usize = 1;
const OFFSET_CONTENT_START: usize = 5;
/// A freeblock starts with the offset of the next one, and with its own size.
const FREEBLOCK_HEADER_LEN: usize = 4;
/// A freelist trunk page starts with the number of the next one, and with its count of leaves.
const TRUNK_HEADER_LEN: usize = 8;

/// What the free space of a database holds, from the least to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Remains {
    /// Only zeroes.
    Nothing,
    /// Bytes in the places where VACUUM itself leaves copies of records that exist.
    AsAfterVacuum,
    /// Bytes that VACUUM would remove.
    Deleted,
}

/// Reads the freelist and the b-trees with these `roots`, apart from the one of `sqlite_schema`.
///
/// # Errors
/// Fails if a page cannot be read or is malformed.
pub fn remains(
    db: &Database<'_>,
    roots: impl Iterator<Item = PageNo>,
) -> Result<Remains, FormatError> {
    if !is_freelist_clear(db)? {
        return Ok(Remains::Deleted);
    }
    let mut remains = Remains::Nothing;
    for root in roots {
        tree_pages(db, root, |no, parent| {
            if remains < Remains::Deleted {
                remains = remains.max(in_tree_page(db, no, parent)?);
            }
            Ok(())
        })?;
    }
    Ok(remains)
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

fn is_freelist_clear(db: &Database<'_>) -> Result<bool, FormatError> {
    let usable = db.header().usable;
    let mut trunk = PageNo(db.header().freelist_trunk);
    // The count ends a list that has a cycle.
    for _ in 0..db.header().freelist_count {
        if trunk.0 == 0 {
            break;
        }
        let page = db.page(trunk, PageNo(1), 0)?;
        let leaves = page_no_at(&page, PAGE_NO_LEN).0 as usize;
        let mut numbers = (TRUNK_HEADER_LEN..usable - PAGE_NO_LEN + 1).step_by(PAGE_NO_LEN);
        for offset in numbers.by_ref().take(leaves) {
            if !is_zero(&db.page(page_no_at(&page, offset), trunk, offset)?[..usable]) {
                return Ok(false);
            }
        }
        // The numbers of leaves that have been reused stay after the list.
        if numbers.any(|offset| page_no_at(&page, offset).0 > db.page_count()) {
            return Ok(false);
        }
        trunk = page_no_at(&page, 0);
    }
    Ok(true)
}

fn in_tree_page(db: &Database<'_>, no: PageNo, parent: PageNo) -> Result<Remains, FormatError> {
    let usable = db.header().usable;
    let bytes = db.page(no, parent, 0)?;
    let page = crate::TreePage::parse(no, bytes.as_ref().into(), usable)?;
    let word = |at: usize| usize::from(u16::from_be_bytes([bytes[at], bytes[at + 1]]));
    let header = if no.0 == 1 { HEADER_LEN } else { 0 };
    let malformed = |offset| FormatError::malformed(no, offset, "free space lies outside its page");

    // The 0 stands for 65536.
    let content_start = match word(header + OFFSET_CONTENT_START) {
        0 => usable,
        offset => offset,
    };
    let gap = bytes[..usable].get(page.pointers_end()..content_start);
    let gap = gap.ok_or_else(|| malformed(header + OFFSET_CONTENT_START))?;
    // The array of cell pointers leaves its former entries behind when it shrinks.
    let is_pointer =
        |pair: &&[u8; 2]| (1..usable).contains(&usize::from(u16::from_be_bytes(**pair)));
    let pointers = gap.as_chunks().0.iter().take_while(is_pointer).count();
    let mut is_clear = is_zero(&gap[2 * pointers..]);

    let mut freeblock = word(header + OFFSET_FIRST_FREEBLOCK);
    while is_clear && freeblock != 0 {
        if freeblock + FREEBLOCK_HEADER_LEN > usable {
            return Err(malformed(header + OFFSET_FIRST_FREEBLOCK));
        }
        let next = word(freeblock);
        let end = freeblock + word(freeblock + 2);
        let content = bytes.get(freeblock + FREEBLOCK_HEADER_LEN..end);
        // The freeblocks are in ascending order, so the loop ends.
        if next != 0 && next < end {
            return Err(malformed(freeblock));
        }
        is_clear = is_zero(content.ok_or_else(|| malformed(freeblock))?);
        freeblock = next;
    }

    // VACUUM fills each leaf of a table once. It moves cells out of all other kinds of page.
    Ok(match page.kind() {
        _ if is_clear => Remains::Nothing,
        PageKind::LeafTable => Remains::Deleted,
        _ => Remains::AsAfterVacuum,
    })
}
