//! Finds the version that a file at rest equals, without recording the file or changing it.
//!
//! A power loss can take the end of an application's WAL, although the store has those commits.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use maniac_base::{BranchId, PageNo, PageSource, Version};
use maniac_connection::ConnectionError;
use maniac_store::{Snapshot, Store, StoreError};

use crate::audit::{free_pages, is_being_written};
use crate::error::Result;
use crate::files::app_file::{AppFile, FileRole};
use crate::files::database::{DatabaseFile, DatabaseHeader};
use crate::wal::log_file::{End, WalFile};

/// The search goes back by at most this many versions.
const MAX_VERSIONS: usize = 1_000_000;
/// The store keeps counters of its own in the header of page 1, which has this length.
const HEADER_BYTES: usize = 100;
/// The bytes of `user_version` in that header, which a commit may change alone.
const USER_VERSION: std::ops::Range<usize> = 60..64;

/// Returns the newest local version of `main` that has the content to which SQLite would recover
/// `file`. Returns `None` if there is none, or if a process is using the file.
///
/// # Errors
/// `Io`, `Store` or `Refused` if the file or the store cannot be read.
pub fn equal_version(store: &Arc<Store>, file: &Path) -> Result<Option<Version>> {
    let Some(file) = RecoveredFile::open(file)? else {
        return Ok(None);
    };
    let (_, head) = store.newest_snapshot(BranchId::MAIN)?;
    // A page that differs from one version is the most likely to differ from the one before it.
    let mut suspects = Vec::new();
    for number in (1..=head.version().0).rev().take(MAX_VERSIONS) {
        let snapshot = match store.local_snapshot(BranchId::MAIN, Version(number)) {
            Err(StoreError::HistoryPruned { .. }) => break,
            snapshot => snapshot?,
        };
        if snapshot.page_count() != file.page_count || snapshot.page_size() != file.format.page_size
        {
            continue;
        }
        let free = free_pages(&snapshot)?;
        let pages = suspects.iter().rev().copied().chain(1..=file.page_count);
        match file.first_difference(&snapshot, pages.filter(|no| !free.contains(no)))? {
            Some(no) if suspects.contains(&no) => {}
            Some(no) => suspects.push(no),
            None => return Ok(Some(snapshot.version())),
        }
    }
    Ok(None)
}

/// A database file, with the committed frames of its WAL.
struct RecoveredFile {
    database: DatabaseFile,
    format: DatabaseHeader,
    page_count: u32,
    wal_pages: BTreeMap<u32, Vec<u8>>,
}

impl RecoveredFile {
    /// Returns `None` if the file is empty, is locked, or needs a rollback.
    fn open(path: &Path) -> Result<Option<RecoveredFile>> {
        let database = DatabaseFile::open(path)?;
        let Some(format) = database.header()? else {
            return Ok(None);
        };
        if database.lock()?.is_some() || is_being_written(&database, &format)? {
            return Ok(None);
        }
        let mut page_count = match format.page_count {
            Some(page_count) => page_count,
            None => database.stored_pages(format.page_size)?,
        };

        let mut wal_pages = BTreeMap::new();
        if let Some(file) = AppFile::open(path, FileRole::Wal)? {
            let page_size = format.page_size;
            let wal = WalFile { file, page_size };
            let end = wal.recover(End::default())?.end;
            let mut next = 0;
            while next < end.frames {
                let Some(frames) = wal.read(next, end)? else {
                    return Ok(None);
                };
                for frame in frames.iter() {
                    wal_pages.insert(frame.page_no().0, frame.page().to_vec());
                    page_count = frame.commit_size().unwrap_or(page_count);
                }
                next += frames.len();
            }
        }
        Ok(Some(RecoveredFile {
            database,
            format,
            page_count,
            wal_pages,
        }))
    }

    fn first_difference(
        &self,
        snapshot: &Snapshot,
        pages: impl Iterator<Item = u32>,
    ) -> Result<Option<u32>> {
        for no in pages {
            let page = self.page(no)?;
            let stored = snapshot.page(PageNo(no)).map_err(ConnectionError::from)?;
            let start = if no == 1 { HEADER_BYTES } else { 0 };
            let content = start..self.format.usable_size;
            if page[content.clone()] != stored[content]
                || page[USER_VERSION] != stored[USER_VERSION]
            {
                return Ok(Some(no));
            }
        }
        Ok(None)
    }

    fn page(&self, no: u32) -> Result<Vec<u8>> {
        if let Some(page) = self.wal_pages.get(&no) {
            return Ok(page.clone());
        }
        // SQLite reads zeroes beyond the end of the file.
        let mut page = vec![0; self.format.page_size];
        self.database.file.read(&mut page, self.format.offset(no))?;
        Ok(page)
    }
}
