//! From transactions to entries: how their pages are stored, and whether they still may commit.

use std::borrow::Cow;
use std::sync::Arc;

use maniac_base::{BranchId, PageNo, PageSource, Term, Version};
use maniac_log::{Draft, Durability, EntryCopy, EntryKind, Form, LogError, Losses, Stored, TransactionNote};
use smallvec::SmallVec;

use crate::admit;
use crate::commit::append::{Addition, Appended};
use crate::commit::tail::Tail;
use crate::commit::transaction::{LARGE, Transaction, WriteLock};
use crate::error::StoreError;
use crate::index::Index;
use crate::snapshot::Snapshot;
use crate::store::Store;

/// Pages of a transaction that pushes no others out of the cache of assembled ones.
const FEW: usize = 16;

/// What capture adds to a transaction.
#[derive(Default)]
pub struct Payload {
    pub schema: Vec<u8>,
    pub changeset: Vec<u8>,
    /// The changesets are left out, for whoever reads the entry to derive.
    pub derived: bool,
    /// The branch, and its version, whose changes the transaction brings into this branch.
    pub merged: Option<(BranchId, Version)>,
}

/// A transaction that is ready to become a version.
pub struct Commit<'a> {
    pub transaction: &'a Transaction,
    /// The branch's lock, taken.
    pub lock: &'a WriteLock,
    /// What `Transaction::changed` gave.
    pub changed: &'a [PageNo],
    pub payload: &'a Payload,
}

impl Store {
    /// Appends transactions on different branches of this store, all or none. Gives the version of each, in order, once
    /// they are as durable as asked for. In a cluster they need not be visible by then: see `WriteLock::take_unconfirmed`.
    ///
    /// `appended` is told the versions as soon as they are in the log, before they count: whoever waits to write on one of
    /// the branches may build on them from then on. If the disk then fails, they are gone, and so is the branch's lock.
    pub fn commit(
        self: &Arc<Self>,
        commits: &[Commit<'_>],
        durability: Durability,
        appended: &mut dyn FnMut(&[Version], Losses),
    ) -> Result<Vec<Version>, StoreError> {
        let size = |commit: &Commit<'_>| commit.transaction.page_size() as u32;
        if let Some(other) = commits.iter().find(|commit| size(commit) != size(&commits[0])) {
            return Err(StoreError::PageSize { store: size(&commits[0]), asked: size(other) });
        }
        let stored: SmallVec<[Ready<'_>; 1]> = commits.iter().map(Ready::new).collect();
        let additions = stored.iter().map(|stored| stored.addition(commits.len() == 1)).collect::<Result<_, _>>()?;
        let versions =
            |first: Version| (0..commits.len() as u64).map(|n| Version(first.0 + n)).collect::<SmallVec<[_; 1]>>();
        let outcome = self.append(durability, additions, &mut |first, losses| {
            appended(&versions(first), losses);
            // Without a wait for the disk, or for other nodes, there is nothing to be had from it.
            if durability == Durability::Full || self.log.is_replica() {
                for ((commit, stored), version) in commits.iter().zip(&stored).zip(versions(first)) {
                    let prepare = |next: &Snapshot| next.keep_assembled((version, losses), stored.assembled());
                    commit.lock.hand_on_early(commit.transaction.base(), prepare);
                }
            }
        });
        commits.iter().for_each(|commit| commit.lock.commit_is_over());
        let Appended { first, held } = outcome?;
        let versions = versions(first);
        commits.iter().for_each(|commit| commit.lock.unconfirmed.set(held));
        // What is only held has no place in the index yet.
        if held.is_none() {
            stored.iter().zip(&versions).for_each(|(stored, version)| stored.keep_assembled(*version));
        }
        Ok(versions.into_vec())
    }
}

impl Store {
    /// A transaction as it goes to a cluster, unless its branch has moved on. Whether it counts is known when it is
    /// committed: see `has_counted`.
    pub fn proposal(self: &Arc<Self>, commit: &Commit<'_>) -> Result<EntryCopy, StoreError> {
        self.copy_for_cluster(Ready::new(commit).addition(false)?)
    }
}

/// A transaction whose pages have found their form.
struct Ready<'a> {
    transaction: &'a Transaction,
    payload: &'a Payload,
    pages: SmallVec<[(PageNo, Stored); 4]>,
}

impl<'a> Ready<'a> {
    fn new(commit: &Commit<'a>) -> Ready<'a> {
        assert!(commit.lock.is_held(), "a commit without the branch's write lock");
        let Commit { transaction, changed, payload, .. } = *commit;
        let stored = |page: &PageNo| match transaction.difference(*page) {
            Some(difference) => Stored::new(Form::Difference, difference.len()),
            None => Stored::new(Form::Image, transaction.page_size()),
        };
        let pages = changed.iter().map(|page| (*page, stored(page))).collect();
        Ready { transaction, payload, pages }
    }

    fn bytes(&self, page: PageNo) -> Result<Cow<'_, [u8]>, LogError> {
        match self.transaction.difference(page) {
            Some(difference) => Ok(Cow::Borrowed(difference)),
            None => self.transaction.page(page).map_err(|error| self.transaction.broken(&error)),
        }
    }

    fn draft(&self) -> Draft<'_> {
        let base = self.transaction.base();
        Draft {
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
            note: Cow::Owned(TransactionNote { merged: self.payload.merged, identity: None }.encode()),
        }
    }

    /// `alone`: the transaction is not a member of a group, which has to stay in one segment.
    fn addition(&self, alone: bool) -> Result<Addition<'_>, StoreError> {
        let store = self.transaction.base().store();
        let large = alone && self.pages.len() > LARGE && !store.log.is_replica();
        let prepared = if large { store.log.prepare(&self.draft())? } else { None };
        let branch = self.transaction.base().branch();
        let base_losses = self.transaction.base().losses().map(|losses| (self.transaction.base().version(), losses));
        Ok(Addition {
            branch,
            about_branches: false,
            prepared,
            losses: base_losses,
            draft: Box::new(|index, tail| self.check(index, tail).map(|()| self.draft())),
        })
    }

    /// Whether the transaction still builds on its branch's head.
    fn check(&self, index: &Index, tail: &Tail) -> Result<(), StoreError> {
        let base = self.transaction.base();
        let state = base.store().known_branch(index, base.branch())?;
        let head = tail.head(base.branch()).map_or(state.head(), |head| head.version);
        admit::propose(&state.name, base.version(), head)?;
        let asked = self.transaction.page_size() as u32;
        let have = if index.page_size() == 0 { tail.page_size } else { index.page_size() };
        if have != 0 && have != asked {
            return Err(StoreError::PageSize { store: have, asked });
        }
        Ok(())
    }

    /// The pages that it takes work to read back.
    fn assembled(&self) -> impl Iterator<Item = (PageNo, Arc<[u8]>)> {
        // A whole page is read where it lies, unless it has to be decrypted.
        let keeps_images = self.transaction.base().store().is_encrypted() && self.pages.len() <= FEW;
        let pages = self.pages.iter().filter(move |(_, stored)| keeps_images || !stored.is_image());
        pages.filter_map(|(page, _)| Some((*page, self.transaction.shared(*page)?)))
    }

    /// The next transaction is likely to build on the pages of this one.
    fn keep_assembled(&self, version: Version) {
        let base = self.transaction.base();
        let epoch = base.store().now();
        let index = epoch.index.read();
        let lineage = index.lineage(base.branch(), version);
        let mut assembled = epoch.assembled.lock();
        for (page, image) in self.assembled() {
            if let Some(newest) = index.find(&lineage[..1], page) {
                // Few ask for the page before, and its memory is still in the processor's caches.
                index.older(newest).and_then(|older| assembled.pop(&index.location(older)));
                assembled.put(index.location(newest), image);
            }
        }
    }
}
