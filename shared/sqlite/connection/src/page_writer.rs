//! Commits the pages of another database file to the main branch, without a host.
//!
//! A store's readers validate their caches by the change counter and the schema cookie. A file in
//! WAL mode does not maintain the counter, and a file that was replaced may repeat a cookie with
//! another schema. The branch therefore has its own values for both.
//!
//! The comments below call that file the *source*.

use std::path::Path;
use std::sync::Arc;

use maniac_base::{BranchId, PageNo, PageSource};
use maniac_diff::PageHints;
use maniac_disk::Access;
use maniac_disk::os::blocked_bits;
use maniac_store::{Commit, Durability, Store, Transaction, WriteLock};

use crate::capture::{Capture, Captured, Captures};
use crate::error::ConnectionError;
use crate::file_attributes::RecordedAccess;
use crate::{file_attributes, page_checksum, page_one};

/// How a version was found.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum VersionKind {
    /// The version has exactly one of the source's transactions.
    Transaction,
    /// All pages were compared, because some of the source's transactions may have been missed.
    Resync,
}

/// Holds the write lock of the main branch, and turns page images into versions.
///
/// After an error, the pending pages are undefined, and the writer must be dropped.
pub struct PageWriter {
    lock: WriteLock,
    /// Derives the row changes of each commit from its pages.
    capture: Arc<Capture>,
    transaction: Transaction,
    /// The schema cookie of the newest page 1 that was written.
    source_cookie: u32,
    /// The branch's schema cookie minus the source's.
    cookie_offset: u32,
    /// The access of the source, which each commit records.
    access: Option<RecordedAccess>,
    /// The bytes at the end of each page that are no part of its content.
    checksum_bytes: usize,
    /// True if the branch has a state of the source, and no page has been written since.
    is_committed: bool,
}

impl PageWriter {
    /// Takes the write lock.
    ///
    /// # Errors
    /// `Store` if another connection holds it, or the store is read-only.
    pub fn new(store: &Arc<Store>) -> Result<PageWriter, ConnectionError> {
        let mut lock = store.write_lock(BranchId::MAIN)?;
        lock.acquire()?;
        // No application waits for these commits, so the transaction may trade speed for memory.
        let transaction =
            Transaction::in_background(store.appender().snapshot_to_write(BranchId::MAIN)?);
        let capture = store.attachment::<Captures>().of(BranchId::MAIN);
        Ok(PageWriter {
            lock,
            capture,
            transaction,
            source_cookie: 0,
            cookie_offset: 0,
            access: None,
            checksum_bytes: 0,
            is_committed: false,
        })
    }

    /// Records the owner and the mode of the source `file`, and closes the store to the users who
    /// cannot read it. Call this before the first page, and whenever `access` may have changed.
    ///
    /// Directly after a commit, a change becomes a version of its own. Otherwise it is part of the
    /// next commit.
    ///
    /// # Errors
    /// `Store` if the store's mode cannot be changed, or as [`Store::commit`] fails.
    pub fn set_access(&mut self, file: &Path, access: Access) -> Result<(), ConnectionError> {
        let recorded = RecordedAccess {
            access,
            blocked: blocked_bits(access, file),
        };
        let previous = self.access.replace(recorded);
        if previous == Some(recorded) {
            return Ok(());
        }
        self.transaction
            .base()
            .store()
            .permissions()
            .restrict_to(file, access)?;
        if self.is_committed {
            self.commit_as(VersionKind::Transaction)?;
        }
        Ok(())
    }

    /// Replaces a page in the pending transaction.
    ///
    /// # Errors
    /// `Store` if the page has another size than the store's pages, or cannot be spilled to disk.
    pub fn write(&mut self, no: PageNo, page: &[u8]) -> Result<(), ConnectionError> {
        self.is_committed = false;
        // Only a readable header is edited.
        if no != PageNo(1) || !page_one::is_plain(page) {
            return Ok(self.transaction.write(no, page)?);
        }
        self.source_cookie = page_one::cookie_of(page);
        self.checksum_bytes = page_checksum::length(page);
        // A store has no WAL, so the mode is cleared in the header and recorded as an attribute.
        let without_wal = page_one::without_wal(page);
        let has_wal = without_wal.is_some();
        let mut page = without_wal.unwrap_or_else(|| page.to_vec());

        // Keep the branch's own counters, attributes and checksum, so that page 1 differs from the
        // previous version only if its content does.
        let base = self.transaction.base();
        if base.page_count() > 0 && base.page_size() == page.len() {
            let previous = base.page(no)?;
            page_one::copy_counters(&previous, &mut page);
            for field in [
                file_attributes::BYTES,
                page.len() - self.checksum_bytes..page.len(),
            ] {
                page[field.clone()].copy_from_slice(&previous[field]);
            }
        }
        file_attributes::set_wal(&mut page, has_wal);
        Ok(self.transaction.write(no, &page)?)
    }

    /// Like [`PageWriter::write`], but uses no memory for a page that is unchanged.
    ///
    /// # Errors
    /// As for `write`, and `Page` if the current page cannot be read.
    pub fn write_if_changed(&mut self, no: PageNo, page: &[u8]) -> Result<(), ConnectionError> {
        let content = &page[..page.len() - self.checksum_bytes];
        // Page 1 is always written, because `write` takes the source's cookie from it.
        let is_same = no.0 > 1
            && no.0 <= self.transaction.page_count()
            && self.transaction.page(no)?.starts_with(content);
        if is_same {
            Ok(())
        } else {
            self.write(no, page)
        }
    }

    /// Commits one transaction of the source, after which the database has `page_count` pages.
    /// Makes no version if no byte has changed. The version is durable within a second.
    ///
    /// # Errors
    /// Fails as [`Store::commit`] does.
    pub fn commit(&mut self, page_count: u32) -> Result<(), ConnectionError> {
        self.transaction.truncate(page_count);
        self.commit_as(VersionKind::Transaction)
    }

    /// Commits a comparison of all pages. A writer must begin with one. The branch's first version
    /// is never marked as a resync, whatever `kind` says.
    ///
    /// # Errors
    /// Fails as [`Store::commit`] does.
    pub fn commit_comparison(
        &mut self,
        page_count: u32,
        kind: VersionKind,
    ) -> Result<(), ConnectionError> {
        self.transaction.truncate(page_count);
        let base = self.transaction.base();
        let Some(cookie) = page_one::schema_cookie(base).map(u32::from_be_bytes) else {
            // The branch is empty, so it takes the source's cookie as it is.
            return self.commit_as(VersionKind::Transaction);
        };
        // Map the source's cookie to the branch's, plus one if the schema has changed.
        let is_same =
            self.transaction.is_undone()? || page_one::has_same_schema(base, &self.transaction);
        self.cookie_offset = cookie
            .wrapping_add(u32::from(!is_same))
            .saturating_sub(self.source_cookie);
        // The comparison has read every page, so drop the store's mapped pages from memory.
        base.release();
        self.commit_as(kind)
    }

    /// Returns the pending transaction.
    pub fn pending(&self) -> &Transaction {
        &self.transaction
    }

    /// Discards the pending pages.
    ///
    /// # Errors
    /// `Store` if the branch cannot be read.
    pub fn rollback(&mut self) -> Result<(), ConnectionError> {
        let store = self.transaction.base().store();
        let snapshot = store.appender().snapshot_to_write(BranchId::MAIN)?;
        self.transaction = Transaction::in_background(snapshot);
        Ok(())
    }

    /// Commits the pending pages unless nothing has changed, and begins the next transaction.
    fn commit_as(&mut self, kind: VersionKind) -> Result<(), ConnectionError> {
        let transaction = &mut self.transaction;
        let cookie = self.source_cookie.wrapping_add(self.cookie_offset);
        let mut first = page_one::editable(transaction)?;
        self.is_committed = true;
        // Make no version if the cookie, the file's access and all pages are as in the base.
        if page_one::cookie_of(&first) == cookie
            && file_attributes::access(&first) == self.access
            && transaction.is_undone()?
        {
            return self.rollback();
        }

        // Increment the change counter, and set the page count and the cookie, as SQLite would.
        page_one::stamp(&mut first, transaction.page_count(), cookie);
        if let Some(access) = self.access {
            file_attributes::set_access(&mut first, access);
        }
        transaction.write(PageNo(1), &first)?;
        let changed = transaction.changed()?;
        let Captured {
            mut payload,
            mut tracker_update,
        } = self
            .capture
            .decode(transaction, &changed, &mut PageHints::default(), warn)?;
        payload.is_resync = kind == VersionKind::Resync;

        // Claim the disk space for the commit, which must not fill the application's disk.
        let _claim = transaction
            .base()
            .store()
            .space_guard()
            .admit_commit(transaction, &mut payload)?;
        let commit = Commit {
            transaction,
            lock: &self.lock,
            changed: &changed,
            payload: &payload,
        };
        transaction.base().store().commit(
            &[commit],
            Durability::Normal,
            &mut |versions, truncations| {
                self.capture
                    .advance(tracker_update.take(), versions[0], truncations);
            },
        )?;
        // The pages are committed now, so this only begins a new transaction on the new head.
        self.rollback()
    }
}

impl Drop for PageWriter {
    fn drop(&mut self) {
        self.lock.release();
    }
}

/// Logs a fixed text instead of the message. That may quote a schema, which log events must not
/// contain.
fn warn(_message: &str) {
    tracing::warn!("the rows of a followed transaction cannot be read");
}
