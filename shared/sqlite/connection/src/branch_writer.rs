//! Replaces the pages of a branch without a host: fast-forwards, resets and fetched commits.
//!
//! These commits log no changeset: `derived` in their payload makes readers compute it from the
//! pages.

use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, PageNo, PageSource, Version};
use maniac_store::{Commit, Durability, Payload, Snapshot, Store, Transaction};

use crate::committer::StoreCommitter;
use crate::database::{Database, Target};
use crate::error::ConnectionError;
use crate::process::Process;
use crate::{file_attributes, page_one};

/// Bytes that are committed with a branch's pages, in a part of the header that SQLite ignores.
pub type Label = [u8; 16];

const FIRST: PageNo = PageNo(1);

/// Holds a branch's write lock for one commit.
///
/// The commit advances the branch's own change counter, and its schema cookie if the schema
/// changes, so that open connections discard their caches.
pub struct BranchWriter {
    database: Database,
    head: Snapshot,
    label: Label,
}

impl BranchWriter {
    /// Waits for the write lock in the queue of the branch's writers.
    ///
    /// # Errors
    /// `Busy` if `timeout` passes or `stop` returns true first. `Followed` if the branch follows a
    /// plain file.
    pub fn lock(
        process: &Arc<Process>,
        store: &Arc<Store>,
        branch: BranchId,
        timeout: Duration,
        stop: &dyn Fn() -> bool,
    ) -> Result<BranchWriter, ConnectionError> {
        let target = Target {
            // `at: None` opens the head of the branch instead of a fixed version.
            branch,
            at: None,
            read_only: false,
        };
        let mut database = Database::open(process, Arc::new(StoreCommitter), store.clone(), target);
        database.begin(timeout, stop)?;
        let head = store.snapshot(branch, database.version()?)?;
        Ok(BranchWriter {
            database,
            head,
            label: Label::default(),
        })
    }

    /// Returns the head of the branch.
    pub fn head(&self) -> &Snapshot {
        &self.head
    }

    /// Sets the label of the commit, which is otherwise all zeroes.
    pub fn set_label(&mut self, label: Label) {
        self.label = label;
    }

    /// Gives the branch the content of `source`, which must not be empty, and records a merge of
    /// it. The log entry has one page, whatever the size of the difference, and those that a draft
    /// has edited.
    ///
    /// # Errors
    /// Fails as [`Store::commit`] does, or if the source has been dropped or pruned.
    pub fn fast_forward(self, source: &Snapshot) -> Result<Version, ConnectionError> {
        let mut transaction = Transaction::new(self.head.clone());
        let mut written = vec![FIRST];
        transaction.write(FIRST, &self.first_page(source)?)?;
        if source.is_draft() {
            for no in source.original().differing_pages(source)? {
                if no != FIRST {
                    transaction.write(no, &source.page(no)?)?;
                    written.push(no);
                }
            }
        }
        transaction.truncate(source.page_count());
        let merged = Some((source.branch(), source.version()));
        let payload = Payload {
            derived: true,
            merged,
            fast_forward: true,
            ..Payload::default()
        };
        self.append(&transaction, &written, &payload, Durability::Full)
    }

    /// Gives the branch the content of `source`, an earlier version of it that must not be empty,
    /// by copying the pages that differ. Makes no version if there are none.
    ///
    /// # Errors
    /// Fails as [`Store::commit`] does, or if a page cannot be read.
    pub fn restore(self, source: &Snapshot) -> Result<Version, ConnectionError> {
        if has_same_pages(&self.head, source)? {
            return Ok(self.head.version());
        }
        let mut transaction = Transaction::new(self.head.clone());
        for no in self.head.differing_pages(source)? {
            transaction.write(no, &source.page(no)?)?;
        }
        transaction.truncate(source.page_count());
        let payload = Payload {
            derived: true,
            restored: Some(source.version()),
            ..Payload::default()
        };
        self.commit_with(transaction, &payload, Durability::Full)
    }

    /// Commits a transaction on [`BranchWriter::head`], whose pages must be a whole database.
    ///
    /// # Errors
    /// Fails as [`Store::commit`] does.
    pub fn commit(
        self,
        transaction: Transaction,
        durability: Durability,
    ) -> Result<Version, ConnectionError> {
        let payload = Payload {
            derived: true,
            ..Payload::default()
        };
        self.commit_with(transaction, &payload, durability)
    }

    /// Updates page 1 for this branch, and commits all changed pages.
    fn commit_with(
        self,
        mut transaction: Transaction,
        payload: &Payload,
        durability: Durability,
    ) -> Result<Version, ConnectionError> {
        transaction.write(FIRST, &self.first_page(&transaction)?)?;
        let changed = transaction.changed()?;
        self.append(&transaction, &changed, payload, durability)
    }

    /// Returns page 1 of `content` with the branch's counters and the label.
    fn first_page(&self, content: &dyn PageSource) -> Result<Vec<u8>, ConnectionError> {
        let mut first = page_one::editable(content)?;
        let mut cookie = page_one::cookie_of(&first);
        // An empty branch has no counters to continue, so it takes those of `content`.
        if self.head.page_count() > 0 {
            page_one::copy_counters(&self.head.page(FIRST)?, &mut first);
            // A merge takes a step of one as proof that a single statement has changed the schema,
            // so another schema advances the cookie by at least two.
            let step = if page_one::has_same_schema(content, &self.head) {
                0
            } else {
                2
            };
            let branch_cookie = page_one::cookie_of(&first);
            cookie = cookie.max(branch_cookie.wrapping_add(step));
        }
        // This increments the change counter, and sets the page count and the cookie.
        page_one::stamp(&mut first, content.page_count(), cookie);
        file_attributes::set_label(&mut first, self.label);
        Ok(first)
    }

    /// Appends the transaction to the store's log, and returns its version.
    fn append(
        &self,
        transaction: &Transaction,
        changed: &[PageNo],
        payload: &Payload,
        durability: Durability,
    ) -> Result<Version, ConnectionError> {
        let store = self.head.store();
        // The database has taken the write lock in `lock` and has not written, so it still has it.
        let lock = self
            .database
            .state
            .reserved_lock()
            .ok_or(ConnectionError::Broken)?;
        // In a cluster, a lower durability would acknowledge a commit that may yet be lost.
        let durability = if store.is_replica() {
            Durability::Full
        } else {
            durability
        };
        let commit = Commit {
            transaction,
            lock,
            changed,
            payload,
        };
        // The callback would receive the version before it is durable, which is not needed here.
        let versions = store.commit(&[commit], durability, &mut |_, _| ())?;
        Ok(versions[0])
    }
}

impl Drop for BranchWriter {
    fn drop(&mut self) {
        self.database.unlock();
    }
}

/// Returns the label of a snapshot, which is all zeroes if it has none.
///
/// # Errors
/// `Page` if page 1 cannot be read.
pub fn label_of(snapshot: &Snapshot) -> Result<Label, ConnectionError> {
    if snapshot.page_count() == 0 {
        return Ok(Label::default());
    }
    Ok(file_attributes::label(&snapshot.page(FIRST)?))
}

/// Returns true if two snapshots of a store are equal, apart from the header's counters and label.
///
/// # Errors
/// `Store` or `Page` if a page cannot be read.
pub fn has_same_pages(one: &Snapshot, other: &Snapshot) -> Result<bool, ConnectionError> {
    if one.page_count() != other.page_count() {
        return Ok(false);
    }
    for no in one.differing_pages(other)? {
        let page = one.page(no)?;
        let mut other_page = other.page(no)?;
        if no == FIRST {
            // Make the counters and the label equal, so that only the rest of the page counts.
            page_one::copy_counters(&page, other_page.to_mut());
            other_page.to_mut()[file_attributes::BYTES]
                .copy_from_slice(&page[file_attributes::BYTES]);
        }
        if page != other_page {
            return Ok(false);
        }
    }
    Ok(true)
}
