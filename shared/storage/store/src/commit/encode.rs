//! Turns transactions into log entries, storing each page as an image or a difference.
//!
//! A page that is stored as a difference must be assembled from its earlier frames when it is read.

use std::borrow::Cow;
use std::sync::Arc;

use maniac_base::{BranchId, PageNo, PageSource, Term, Version};
use maniac_log::{EntryKind, Form, LogError, NewEntry, ReusedIds, Stored, TransactionNote};
use smallvec::SmallVec;

use crate::commit::request::AppendRequest;
use crate::commit::transaction::{LARGE_TRANSACTION_PAGES, Transaction};
use crate::commit::write_lock::WriteLock;
use crate::conflict;
use crate::epoch_set::EpochSet;
use crate::error::StoreError;
use crate::index::Index;
use crate::manifests::catalog;
use crate::tail_reader::TailSummary;

/// Larger transactions do not cache their page images, which would evict other pages.
const MAX_CACHED_IMAGES: usize = 16;

/// The row-level changes that are stored with a transaction.
#[derive(Default)]
pub struct Payload {
    /// The session changeset of the changed `sqlite_schema` rows.
    pub schema: Vec<u8>,
    /// The session changeset of the changed rows. If `derived` is set, it is empty or holds row
    /// references instead.
    pub changeset: Vec<u8>,
    /// True if the changesets are omitted, and readers must derive them from the pages.
    pub derived: bool,
    /// The branch and version that this transaction merges, if any.
    pub merged: Option<(BranchId, Version)>,
    /// True if the branch takes all pages of `merged`, without a copy. The changed pages are
    /// written over those, and the changesets must be derived.
    pub fast_forward: bool,
    /// See [`TransactionNote::is_resync`].
    pub is_resync: bool,
    /// See [`TransactionNote::restored`].
    pub restored: Option<Version>,
    /// The rows that the transaction has replaced by new ones, as far as that is known.
    pub reused_ids: ReusedIds,
}

/// A transaction that is ready to commit.
pub struct Commit<'a> {
    /// The written pages.
    pub transaction: &'a Transaction,
    /// The branch's write lock, which must be held.
    pub lock: &'a WriteLock,
    /// The result of [`Transaction::changed`].
    pub changed: &'a [PageNo],
    /// The row-level changes.
    pub payload: &'a Payload,
}

/// Where the body of a transaction's entry is written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyPlacement {
    /// A large body is written ahead to a segment of its own.
    OwnFileIfLarge,
    /// The body is written with its head. An atomic group needs this, to stay in one segment.
    WithHead,
}

/// A transaction with the stored form of each changed page.
pub(crate) struct EncodedTransaction<'a> {
    transaction: &'a Transaction,
    payload: &'a Payload,
    pages: SmallVec<[(PageNo, Stored); 4]>,
    /// The checkpoint that holds all pages instead.
    checkpoint: Option<Version>,
}

impl<'a> EncodedTransaction<'a> {
    /// Chooses the form of each page. `checkpoint` is that of a bulk transaction, whose entry then
    /// has no pages.
    pub(crate) fn new(commit: &Commit<'a>, checkpoint: Option<Version>) -> EncodedTransaction<'a> {
        assert!(
            commit.lock.is_held(),
            "a commit without the branch's write lock"
        );
        let Commit {
            transaction,
            changed,
            payload,
            ..
        } = *commit;
        let stored = |page: &PageNo| match transaction.difference(*page) {
            Some(difference) => Stored::new(Form::Difference, difference.len()),
            None => Stored::new(Form::Image, transaction.page_size()),
        };
        let changed = if checkpoint.is_some() { &[] } else { changed };
        let pages = changed.iter().map(|page| (*page, stored(page))).collect();
        EncodedTransaction {
            transaction,
            payload,
            pages,
            checkpoint,
        }
    }

    /// Returns the bytes to store for a page: its difference if it has one, or else its image.
    fn bytes(&self, page: PageNo) -> Result<Cow<'_, [u8]>, LogError> {
        match self.transaction.difference(page) {
            Some(difference) => Ok(Cow::Borrowed(difference)),
            None => self
                .transaction
                .page(page)
                .map_err(|error| self.transaction.read_error(&error)),
        }
    }

    /// Describes the log entry. A cluster sets its term and its identity later.
    fn new_entry(&self) -> NewEntry<'_> {
        let base = self.transaction.base();
        NewEntry {
            kind: EntryKind::Transaction,
            term: Term(0),
            branch: base.branch(),
            base: base.version(),
            page_size: self.transaction.page_size() as u32,
            page_count: self.transaction.page_count(),
            pages: &self.pages,
            stored: Box::new(|page| self.bytes(page)),
            schema: &self.payload.schema,
            changeset: &self.payload.changeset,
            derived: self.payload.derived,
            // A bulk transaction is a fast-forward to its checkpoint's bulk tree.
            fast_forward: self.payload.fast_forward || self.checkpoint.is_some(),
            note: Cow::Owned(
                TransactionNote {
                    merged: self.payload.merged,
                    is_resync: self.payload.is_resync,
                    restored: self.payload.restored,
                    reused_ids: self.payload.reused_ids.clone(),
                    checkpoint: self.checkpoint,
                    identity: None,
                }
                .encode(),
            ),
        }
    }

    /// Builds the append request.
    pub(crate) fn request(&self, body: BodyPlacement) -> Result<AppendRequest<'_>, StoreError> {
        let store = self.transaction.base().store();
        let is_large = body == BodyPlacement::OwnFileIfLarge
            && self.pages.len() > LARGE_TRANSACTION_PAGES
            && !store.is_replica();
        // Write a large entry to a file of its own now, so that the append lock is held only
        // briefly.
        let prepared = if is_large {
            store.log().prepare(&self.new_entry())?
        } else {
            None
        };
        let branch = self.transaction.base().branch();
        // A base in the tail can still be truncated. The count lets the append detect that.
        let base_truncations = self
            .transaction
            .base()
            .truncations()
            .map(|truncations| (self.transaction.base().version(), truncations));
        Ok(AppendRequest {
            branch,
            is_control: false,
            prepared,
            truncations: base_truncations,
            build: Box::new(|index, tail| {
                self.check(index, tail)?;
                Ok(self.new_entry())
            }),
        })
    }

    /// Checks that the base is still the head of the branch, and that the page size matches.
    fn check(&self, index: &Index, tail: &TailSummary) -> Result<(), StoreError> {
        let base = self.transaction.base();
        let state = base.store().epochs().known_branch(index, base.branch())?;
        let head = tail
            .head(base.branch())
            .map_or(state.head(), |head| head.version);
        conflict::check(&state.name, base.version(), head)?;
        let asked = self.transaction.page_size() as u32;
        // The page size is 0 until the store's first transaction, which may still be in the tail.
        let store_page_size = if index.page_size() == 0 {
            tail.page_size
        } else {
            index.page_size()
        };
        if store_page_size != 0 && store_page_size != asked {
            return Err(StoreError::PageSize {
                store: store_page_size,
                asked,
            });
        }
        if self.payload.fast_forward
            && let Some(source) = self.payload.merged
        {
            check_stored(base.store().epochs(), index, source)?;
        }
        Ok(())
    }

    /// Returns the pages that are worth caching, because reading them back is expensive.
    pub(crate) fn assembled(&self) -> impl Iterator<Item = (PageNo, Arc<[u8]>)> {
        // An image is read directly from the mapped log, unless it must be decrypted.
        let keeps_images =
            self.transaction.base().store().is_encrypted() && self.pages.len() <= MAX_CACHED_IMAGES;
        let pages = self
            .pages
            .iter()
            .filter(move |(_, stored)| keeps_images || !stored.is_image());
        // `shared` returns `None` for a page that is not in memory.
        pages.filter_map(|(page, _)| Some((*page, self.transaction.shared(*page)?)))
    }

    /// Caches the committed pages, which the next transaction is likely to read.
    pub(crate) fn cache_assembled(&self, version: Version) {
        let base = self.transaction.base();
        let epoch = base.store().epochs().current();
        let index = epoch.index.read();
        let lineage = index.lineage(base.branch(), version);
        let mut assembled = epoch.assembled.lock();
        for (page, image) in self.assembled() {
            // The first step of the lineage is the branch itself, which has the frames of this
            // commit.
            if let Some(newest) = index.find(&lineage[..1], page) {
                // Evict the previous image: it is rarely read, and its memory is warm for reuse.
                if let Some(older) = index.older(newest) {
                    assembled.pop(&index.location(older));
                }
                assembled.put(index.location(newest), image);
            }
        }
    }
}

/// Checks that the source of a fast-forward still exists. Pruning takes the append lock too.
fn check_stored(
    epochs: &EpochSet,
    index: &Index,
    (branch, at): (BranchId, Version),
) -> Result<(), StoreError> {
    epochs.known_branch(index, branch)?;
    let log = epochs.log();
    let checkpoints = catalog::versions(log)?;
    let is_pruned = match checkpoints.first() {
        // This process has not switched to the remaining checkpoints, which pin only heads and
        // tags.
        Some(oldest) if *oldest > index.start() => {
            let is_tagged = index
                .tags()
                .any(|tag| (tag.branch, tag.version) == (branch, at));
            // The version is still there if it is the branch's state in the oldest checkpoint.
            at < *oldest && !is_tagged && index.version_at(branch, *oldest) > at
        }
        _ => epochs
            .pruned_dependency(index, &checkpoints, branch, at)?
            .is_some(),
    };
    // A log that starts at version 0 is complete, so the source can be read from it.
    if is_pruned && log.start()? > Version(0) {
        Err(epochs.pruned_error(format!("version {at}"), checkpoints[0]))
    } else {
        Ok(())
    }
}
