//! The fields of SQLite's database header that a commit depends on.
//!
//! | offset | bytes | big-endian |
//! |---|---|---|
//! | 16 | 2 | bytes of a page; 1 for 65,536 |
//! | 24 | 4 | change counter |
//! | 28 | 4 | pages in the database |
//! | 32 | 4, 4 | the first freelist trunk; free pages |
//! | 40 | 4 | schema cookie |
//! | 44 | 28 | settings, such as the encoding, the user version and the application id |
//! | 72 | 16 | reserved by SQLite; the label of a tracking branch, or `file_attributes` |
//! | 92 | 4 | the change counter for which the page count is valid |

use std::ops::Range;

use maniac_base::{PageNo, PageSource};
use maniac_sqlite_format::{Header, Schema, TreePage};
use maniac_store::{StoreError, Transaction};

use crate::error::ConnectionError;

/// The offset of the change counter.
pub(crate) const CHANGE_COUNTER: usize = 24;
/// SQLite reads this many bytes from the change counter on when it takes a SHARED lock.
const CACHE_CHECK_BYTES: usize = 16;
const PAGE_COUNT: usize = 28;
const FREELIST_TRUNK: usize = 32;
const FREE_PAGES: usize = 36;
const SCHEMA_COOKIE: usize = 40;
pub(crate) const LABEL: Range<usize> = 72..88;
const VALID_FOR: usize = 92;

pub(crate) fn u32_at(page: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(page[at..at + 4].try_into().expect("four bytes"))
}

/// Makes SQLite discard its page cache, if `read` from `offset` is the read by which it validates
/// that cache against the change counter. Returns false, and changes nothing, for any other read.
pub(crate) fn fail_cache_check(read: &mut [u8], offset: u64) -> bool {
    let is_cache_check = offset == CHANGE_COUNTER as u64 && read.len() == CACHE_CHECK_BYTES;
    if is_cache_check {
        read[0] ^= 0x80;
    }
    is_cache_check
}

/// Returns true if the header can be parsed, and so may be edited. SQLCipher encrypts page 1 above
/// the VFS, optionally after a plain prefix, and a change of any encrypted byte destroys the page.
pub(crate) fn is_plain(page: &[u8]) -> bool {
    // The root of `sqlite_schema` follows the header. Its cell pointers must fit in the page.
    let parse = |header: Header| TreePage::parse(PageNo(1), page.into(), header.usable);
    Header::read(page)
        .and_then(parse)
        .is_ok_and(|root| root.kind().is_table())
}

/// Checks that a database is empty, or has a header that can be parsed.
///
/// # Errors
/// `OpaqueHeader`, or an error of reading page 1.
pub fn check_is_plain(pages: &dyn PageSource) -> Result<(), ConnectionError> {
    if pages.page_count() > 0 {
        editable(pages)?;
    }
    Ok(())
}

/// Returns a copy of page 1 that may be edited.
pub(crate) fn editable(pages: &dyn PageSource) -> Result<Vec<u8>, ConnectionError> {
    let page = pages.page(PageNo(1))?.into_owned();
    if !is_plain(&page) {
        return Err(ConnectionError::OpaqueHeader);
    }
    Ok(page)
}

/// Returns the schema cookie, or `None` if page 1 is missing or unreadable.
pub(crate) fn schema_cookie(pages: &dyn PageSource) -> Option<[u8; 4]> {
    read_field(pages, SCHEMA_COOKIE)
}

/// Returns the header fields from the schema cookie through the application id, or `None` if page 1
/// is missing or unreadable.
pub(crate) fn settings(pages: &dyn PageSource) -> Option<[u8; 32]> {
    read_field(pages, SCHEMA_COOKIE)
}

fn read_field<const LENGTH: usize>(pages: &dyn PageSource, offset: usize) -> Option<[u8; LENGTH]> {
    if pages.page_count() == 0 {
        return None;
    }
    let mut field = [0; LENGTH];
    pages.read(PageNo(1), offset, &mut field).ok()?;
    Some(field)
}

/// Rejects a page 1 whose header declares another page size than its length. VACUUM and the backup
/// API change the page size in this way: they write new pages in units of the old size.
pub(crate) fn check_page_size(page: &[u8]) -> Result<(), StoreError> {
    let asked = match page.strip_prefix(b"SQLite format 3\0") {
        // The two bytes after the magic string hold the page size, where 1 stands for 65,536.
        Some([0, 1, ..]) => 1 << 16,
        Some([high, low, ..]) => u32::from(u16::from_be_bytes([*high, *low])),
        // The header is encrypted or damaged, so it declares no size.
        _ => return Ok(()),
    };
    let store = page.len() as u32;
    if asked == store {
        Ok(())
    } else {
        Err(StoreError::PageSize { store, asked })
    }
}

/// Truncates the database to the page count in its header. SQLite truncates only after the commit,
/// which is too late for an immutable version.
pub(crate) fn fit_to_header(transaction: &mut Transaction) -> Result<(), ConnectionError> {
    if transaction.page_count() == 0 {
        return Ok(());
    }
    let page = transaction.page(PageNo(1))?;
    // SQLite trusts the count only if the header says that it is valid for this change counter.
    let is_count_valid = u32_at(&page, CHANGE_COUNTER) == u32_at(&page, VALID_FOR);
    let page_count = u32_at(&page, PAGE_COUNT);
    drop(page);
    // In an encrypted header, these fields would be arbitrary bytes.
    if is_count_valid
        && (1..transaction.page_count()).contains(&page_count)
        && is_plain(&transaction.page(PageNo(1))?)
    {
        transaction.truncate(page_count);
    }
    Ok(())
}

/// Increments the change counter. In exclusive locking mode SQLite increments it only once, because
/// it assumes that there are no other readers. A store allows other readers.
pub(crate) fn count_change(transaction: &mut Transaction) -> Result<(), ConnectionError> {
    let counter = u32_at(&transaction.base().page(PageNo(1))?, CHANGE_COUNTER)
        .wrapping_add(1)
        .to_be_bytes();
    let mut page = editable(transaction)?;
    page[CHANGE_COUNTER..][..4].copy_from_slice(&counter);
    page[VALID_FOR..][..4].copy_from_slice(&counter);
    Ok(transaction.write(PageNo(1), &page)?)
}

/// Returns the schema cookie of page 1.
pub(crate) fn cookie_of(page: &[u8]) -> u32 {
    u32_at(page, SCHEMA_COOKIE)
}

/// Copies the fields that [`stamp`] sets, and the number of the SQLite release that wrote them.
pub(crate) fn copy_counters(from: &[u8], to: &mut [u8]) {
    for field in [
        CHANGE_COUNTER..PAGE_COUNT + 4,
        SCHEMA_COOKIE..SCHEMA_COOKIE + 4,
        VALID_FOR..VALID_FOR + 8,
    ] {
        to[field.clone()].copy_from_slice(&from[field]);
    }
}

/// Updates page 1 as SQLite does for a commit with a rollback journal: increments the change
/// counter, and sets the page count and the schema cookie.
pub(crate) fn stamp(page: &mut [u8], page_count: u32, cookie: u32) {
    let counter = u32_at(page, CHANGE_COUNTER).wrapping_add(1);
    for (at, value) in [
        (CHANGE_COUNTER, counter),
        (PAGE_COUNT, page_count),
        (SCHEMA_COOKIE, cookie),
        (VALID_FOR, counter),
    ] {
        page[at..at + 4].copy_from_slice(&value.to_be_bytes());
    }
}

/// Returns page 1 of a database without a schema, with SQLite's default page size.
pub(crate) fn of_empty_database() -> Vec<u8> {
    const PAGE_SIZE: u16 = 4096;
    const HEADER_BYTES: usize = 100;
    const TABLE_LEAF: u8 = 13;
    let [high, low] = PAGE_SIZE.to_be_bytes();

    let mut page = b"SQLite format 3\0".to_vec();
    page.extend([high, low, JOURNAL_FORMAT, JOURNAL_FORMAT]);
    // No bytes are reserved, and the three payload fractions have their only valid values.
    page.extend([0, 64, 32, 32]);
    page.resize(HEADER_BYTES, 0);
    // The root of `sqlite_schema` has no free block and no cell, so its content starts at its end.
    page.extend([TABLE_LEAF, 0, 0, 0, 0, high, low]);
    page.resize(PAGE_SIZE.into(), 0);
    page
}

/// Makes the header of a database of one page announce a second page, which is free.
pub(crate) fn add_free_page(page: &mut [u8]) {
    stamp(page, 2, cookie_of(page));
    page[FREELIST_TRUNK..][..4].copy_from_slice(&2_u32.to_be_bytes());
    page[FREE_PAGES..][..4].copy_from_slice(&1_u32.to_be_bytes());
}

/// The two bytes with the file format version, for writing and for reading.
pub(crate) const FORMAT_VERSIONS: Range<usize> = 18..20;
const JOURNAL_FORMAT: u8 = 1;
pub(crate) const WAL_FORMAT: u8 = 2;

/// Returns page 1 with its WAL flags cleared, or `None` if they are not set. A database that is
/// copied into a store may have them, but a store has no WAL file.
pub(crate) fn without_wal(page: &[u8]) -> Option<Vec<u8>> {
    if page.get(FORMAT_VERSIONS) != Some(&[WAL_FORMAT; 2]) || !is_plain(page) {
        return None;
    }
    let mut page = page.to_vec();
    page[FORMAT_VERSIONS].fill(JOURNAL_FORMAT);
    Some(page)
}

/// Returns true if both databases have the same readable `sqlite_schema`, so that they may share a
/// schema cookie.
pub(crate) fn has_same_schema(one: &dyn PageSource, other: &dyn PageSource) -> bool {
    let rows = |pages| Schema::read(pages).ok().map(|schema| schema.rows);
    rows(one).is_some_and(|one| rows(other) == Some(one))
}
