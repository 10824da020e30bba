//! Writes a snapshot to a plain SQLite file, page by page, without reading its schema.
//!
//! The owner, mode and journal mode of a followed file are kept in reserved bytes of page 1, and
//! the export restores them. So is the journal mode of an imported file.

use std::path::Path;

use maniac_base::{BranchId, PageNo, PageSource};
use maniac_disk::Access;
use maniac_disk::os::{NewFile, blocked_bits, limit_by_directories};
use maniac_store::{Snapshot, StoreError};

use crate::error::ConnectionError;
use crate::file_attributes::RecordedAccess;
use crate::{file_attributes, page_checksum, page_one};

/// The size of one write.
const CHUNK_BYTES: usize = 1 << 20;
/// The store's mapped pages are dropped from memory after this many bytes.
const RELEASE_BYTES: u64 = 64 << 20;

/// Writes a new file, and returns its size in bytes. The file appears complete and durable, with
/// the journal mode and page checksums of the followed or imported file. It has the mode and owner
/// of the followed file, and without one is private to the store's owner.
///
/// `should_continue` receives the written and the total bytes. Returning false cancels.
///
/// # Errors
/// `Page` if a page cannot be read. `Store` if `path` exists or cannot be written, or if the export
/// is cancelled.
pub fn export(
    snapshot: &Snapshot,
    path: &Path,
    should_continue: &mut dyn FnMut(u64, u64) -> bool,
) -> Result<u64, ConnectionError> {
    let target = NewFile::begin(path).map_err(StoreError::io(path, "create"))?;
    let total = u64::from(snapshot.page_count()) * snapshot.page_size() as u64;
    let mut chunk = Vec::new();
    let mut written = 0;
    let mut has_checksums = false;
    for no in 1..=snapshot.page_count() {
        let start = chunk.len();
        chunk.resize(start + snapshot.page_size(), 0);
        let page = &mut chunk[start..];
        snapshot.read(PageNo(no), 0, page)?;

        // Turn the store's header into that of a plain file.
        // An encrypted or damaged header is copied as it is.
        if no == 1 && page_one::is_plain(page) {
            has_checksums = page_checksum::length(page) > 0;
            if file_attributes::has_wal(page) {
                page[page_one::FORMAT_VERSIONS].fill(page_one::WAL_FORMAT);
            }
            page[file_attributes::BYTES].fill(0);
        }
        if has_checksums {
            // The file uses SQLite's cksumvfs, and the checksums in the store's pages may be
            // outdated.
            page_checksum::update(page);
        }

        if chunk.len() >= CHUNK_BYTES || no == snapshot.page_count() {
            target
                .file()
                .write_bulk_at(&chunk, written)
                .map_err(StoreError::io(path, "write"))?;
            written += chunk.len() as u64;
            chunk.clear();
            if !should_continue(written, total) {
                return Err(StoreError::Interrupted { what: "the export" }.into());
            }
            if written.is_multiple_of(RELEASE_BYTES) {
                // Drop the pages that were read from this process's resident memory.
                snapshot.release();
            }
        }
    }
    target
        .finish(access_for(snapshot, path)?)
        .map_err(StoreError::io(path, "finish"))?;
    Ok(total)
}

/// Returns the owner and the mode for an exported file. The newest access counts for all versions,
/// because a file may have become private.
fn access_for(snapshot: &Snapshot, path: &Path) -> Result<Access, ConnectionError> {
    let store = snapshot.store();
    let (_, main) = store.newest_snapshot(BranchId::MAIN)?;
    let Some(RecordedAccess { access, blocked }) = recorded_access(&main) else {
        // No followed file has recorded its access, so only the store's owner may read the export.
        return Ok(store.permissions().access()?.private());
    };
    // The file still exists, so its current directories show who can reach it.
    if let Some(file) = store.followed_file().path()?
        && store.disk().stat(&file).is_ok()
    {
        return Ok(limit_by_directories(access, &file, path));
    }
    // The mode must exclude the users whom only the original directories have excluded.
    let no_longer_blocked = blocked & !blocked_bits(access, path);
    Ok(Access {
        mode: access.mode & !no_longer_blocked,
        ..access
    })
}

/// Returns the access of the followed file, if the snapshot's header has it.
fn recorded_access(snapshot: &Snapshot) -> Option<RecordedAccess> {
    if snapshot.page_count() == 0 {
        return None;
    }
    // Ignore a failed read: an intact version can be exported even if the newest one is corrupt.
    let page = snapshot.page(PageNo(1)).ok()?;
    if !page_one::is_plain(&page) {
        return None;
    }
    file_attributes::access(&page)
}
