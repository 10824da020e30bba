//! A store that is a node of a cluster: its entries go to the cluster's leader, and come back with the log.
//!
//! ```text
//!   append ──copy──> Cluster ──> leader ──> every node's log ──committed──> visible here ──> found again by its identity
//! ```
//!
//! A transaction builds on its branch's head, and only one can. So it may be proposed again when an answer is lost: it
//! counts once or not at all, and what follows its base in the log tells which.
//!
//! The base need not be committed yet. Then the entry names the term in which that was written, and only the leader of that
//! term may take it, whose log has the base: both are committed, or neither. Another leader may have something else there.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, Kind, Term, Version};
use maniac_log::{Draft, Durability, EntryCopy, EntryKind, LogError, Losses, StoreId, TransactionNote, open_key_file};
use maniac_seal::KeyChoice;

use crate::admit;
use crate::commit::append::{Addition, Appended};
use crate::commit::id::{CommitId, Held};
use crate::commit::tail::Tail;
use crate::commit::write_queue::is_awaited;
use crate::error::StoreError;
use crate::lock::{Task, TaskLock};
use crate::manifests::catalog;
use crate::moment::Moment;
use crate::open::OpenOptions;
use crate::retention::Retention;
use crate::store::{Acknowledged, Cluster, Store};

/// What has become of the base of a transaction that only one leader could take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Base {
    /// It may be committed, or not.
    Open,
    /// Any leader has it.
    Committed,
    /// This node has another entry in its place, or none.
    Gone,
}

impl Store {
    /// `losses`: what had been lost when the base was there.
    pub fn base_of(&self, proposed: &EntryCopy, losses: Losses) -> Base {
        let base = proposed.header().base;
        // In this order: a version that is gone may become visible as another entry.
        let is_visible = self.head() >= base;
        match () {
            () if self.is_lost(base, losses) => Base::Gone,
            () if is_visible => Base::Committed,
            () => Base::Open,
        }
    }

    /// The right to be the process that runs the node, as long as it is there; nothing if another one has it.
    pub fn lock_node(&self) -> Result<Option<TaskLock>, StoreError> {
        Ok(TaskLock::take(&**self.log.disk(), self.path(), Task::Node)?)
    }

    /// Has what this process commits go to the store's cluster, if it is or becomes the node of one. Gives what was set
    /// first.
    pub fn commit_through(&self, cluster: impl FnOnce() -> Box<dyn Cluster>) -> &dyn Cluster {
        &**self.cluster.get_or_init(cluster)
    }

    /// Whether this process runs the node that leads the store's cluster.
    pub fn leads(&self) -> bool {
        self.cluster.get().is_some_and(|cluster| cluster.leads(self))
    }

    /// Whether writers of this machine wait for their turn on a branch.
    pub fn has_queue(&self, branch: BranchId) -> bool {
        is_awaited(self, branch)
    }

    /// Called by a reader who begins, and has to see everything that was committed up to `age` ago. On one machine everybody
    /// does. So does a process that only reads a node's files.
    pub fn read_within(self: &Arc<Self>, age: Duration) -> Result<(), StoreError> {
        match self.cluster.get() {
            Some(cluster) if self.log.is_replica() => cluster.read_within(self, age),
            _ => Ok(()),
        }
    }

    /// Fails if this is a copy of a cluster's store that has not heard for a while what is committed.
    pub fn check_contact(&self) -> Result<(), StoreError> {
        self.cluster.get().map_or(Ok(()), |cluster| cluster.check_contact(self))
    }

    /// Takes in what others have committed, and has a checkpoint made if one is due.
    pub fn keep_up(self: &Arc<Self>) -> Result<(), StoreError> {
        self.refresh()?;
        self.auto_checkpoint();
        Ok(())
    }

    /// Has this process run the node when the one that does so ends.
    pub fn stand_by(self: &Arc<Self>) -> Result<(), StoreError> {
        if !self.log.is_replica() {
            let reason = format!("{} is no node of a cluster: see maniac_cluster_start", self.path().display());
            return Err(StoreError::Cluster { reason });
        }
        self.cluster()?.stand_by(self)
    }

    fn cluster(&self) -> Result<&dyn Cluster, StoreError> {
        let none = || LogError::Replica { path: self.path().to_owned() };
        Ok(&**self.cluster.get().ok_or_else(none)?)
    }

    /// The newest version that the log could do without, if no other node asked for it.
    pub fn needless_log(&self) -> Result<Version, StoreError> {
        // Those in front of the base have gone.
        let Some(first) = catalog::list(&**self.log.disk(), self.path())?.first().copied() else {
            return Ok(Version(0));
        };
        let first = [self.manifest(first)?];
        Ok(self.base(&first, 0)?.map_or(Version(0), |_| Version(first[0].segment.0.saturating_sub(1))))
    }

    /// Makes a store that nothing was ever written to a copy of another one, of this identity and with this file `KEY`. Gives
    /// it opened anew, which everybody has to do who has it open.
    pub fn take_identity(&self, id: StoreId, key_file: Option<&[u8]>) -> Result<Arc<Store>, StoreError> {
        let path = self.path();
        let given = self.key_choice().find().map_err(|reason| StoreError::BadKey { path: path.to_owned(), reason })?;
        let refused = |reason: &str| StoreError::BadNode { reason: format!("{} {reason}", path.display()) };
        if self.is_encrypted() && given.is_none() {
            return Err(refused("is encrypted, and its key has been withdrawn: give it again before you join"));
        }
        let keys = match (key_file, &given) {
            (None, None) => None,
            (Some(file), Some(given)) => match open_key_file(path, file, Some(given)) {
                Err(LogError::WrongKey { from, given, wanted, .. }) => {
                    return Err(refused(&format!(
                        "can't join: the cluster's store has key {wanted}, and {from} gave key {given}. Join with a new store \
                         that has the cluster's key"
                    )));
                }
                keys => Some((file, keys?)),
            },
            (Some(_), None) => {
                return Err(refused(
                    "is plain, and the cluster's store is encrypted: join with a new one that has its key",
                ));
            }
            (None, Some(_)) => {
                return Err(refused("is encrypted, and the cluster's store is not: join with a new one without a key"));
            }
        };
        // Not even a copy of the cluster's store: who knows what was written to it since.
        if !self.log.replace_by_copy(id, keys)? {
            return Err(refused("holds something already: join with a new store"));
        }
        self.reopen()
    }

    /// The store that is in this one's place now, opened with the same key.
    pub fn reopen(&self) -> Result<Arc<Store>, StoreError> {
        Store::open_with(self.path(), OpenOptions::default(), &self.key_choice())
    }

    fn key_choice(&self) -> KeyChoice {
        self.log.keys().map_or(KeyChoice::None, |keys| keys.choice().clone())
    }

    /// Appends an entry where the cluster's leader does. Gives the version of a transaction that counts.
    pub(crate) fn append_in_cluster(
        self: &Arc<Self>,
        durability: Durability,
        mut additions: Vec<Addition<'_>>,
        appended: &mut dyn FnMut(Version, Losses),
    ) -> Result<Appended, StoreError> {
        let cluster = self.cluster()?;
        let (Some(addition), true) = (additions.pop(), additions.is_empty()) else {
            let reason = "a transaction over several branches can't be committed in a cluster".into();
            return Err(StoreError::Cluster { reason });
        };
        let losses = self.log.losses();
        let entry = self.copy_for_cluster(addition)?;
        let Some(id) = CommitId::of(&entry) else {
            let (Acknowledged::Committed(version) | Acknowledged::Held(version)) =
                cluster.commit(self, &entry, losses, Durability::Full, &mut |_| false)?;
            return self.refresh().map(|_| Appended { first: version, held: None });
        };
        let mut told = None;
        let committed = cluster.commit(self, &entry, losses, durability, &mut |version| {
            // If it can't be told yet, it will be when the entry is committed.
            if told.is_none() && self.will_count(version).unwrap_or(false) {
                told = Some(version);
                appended(version, losses);
            }
            told == Some(version) && !self.is_lost(version, losses)
        });
        if let Ok(Acknowledged::Held(version)) = committed {
            self.log.head().set_held(version);
            self.auto_checkpoint();
            return Ok(Appended { first: version, held: Some(Held { id, losses }) });
        }
        let found = committed.and_then(|_| {
            let (store, asked) = (self.refresh().map_or(0, |_| self.page_size()), entry.header().page_size);
            if store != 0 && store != asked {
                return Err(StoreError::PageSize { store, asked });
            }
            let found = self.find_again(id, entry.header().term, losses);
            let found = match (found, told) {
                (Err(StoreError::Forgotten { .. }), Some(told)) if self.has_become(told, id.branch, losses) => Ok(told),
                (found, _) => found,
            };
            found.map_err(|error| match error.kind() {
                Kind::Stale | Kind::Undecided => error,
                // It may count all the same.
                _ => StoreError::Undecided { reason: error.to_string() },
            })
        });
        let version = found.map_err(|error| match error {
            StoreError::Undecided { reason } => id.undecided(&reason),
            error => error,
        })?;
        if told.is_none() {
            appended(version, losses);
        }
        self.auto_checkpoint();
        Ok(Appended { first: version, held: None })
    }

    /// Returns when a version that is written is committed. It waits no longer than a commit does.
    pub(crate) fn wait_for_majority(
        &self,
        patience: Duration,
        version: Version,
        losses: Losses,
    ) -> Result<(), StoreError> {
        let timeout = self.cluster()?.timeout(self).min(patience);
        let is_known = || self.head() >= version || self.is_lost(version, losses);
        let is_known = self.wait_until(Some(timeout), is_known)?;
        match is_known {
            _ if self.is_lost(version, losses) => Err(self.lost(version).into()),
            true => Ok(()),
            false => {
                let reason =
                    format!("no majority of the nodes has version {version} yet, which this connection has read");
                Err(StoreError::Cluster { reason })
            }
        }
    }

    /// An entry as it goes to a cluster, if it still may. Its term is that of its base if that is not committed yet.
    pub(crate) fn copy_for_cluster(self: &Arc<Self>, addition: Addition<'_>) -> Result<EntryCopy, StoreError> {
        self.refresh()?;
        let tail = if addition.about_branches { Tail::default() } else { self.tail()? };
        if let Some((version, losses)) = addition.losses
            && self.is_lost(version, losses)
        {
            return Err(self.lost(version).into());
        }
        let epoch = self.now();
        let draft = (addition.draft)(&epoch.index.read(), &tail)?;
        let term = tail.head(draft.branch).map_or(Term(0), |head| head.term);
        let note = match draft.kind {
            EntryKind::Transaction => {
                let identity =
                    self.log.disk().random().map_err(StoreError::io(self.path(), "find a random number for"))?;
                let note = [&draft.note[..], &identity.to_le_bytes()].concat();
                Cow::Owned(note)
            }
            _ => draft.note.clone(),
        };
        Ok(Draft { note, term, ..draft }.copy(self.commit_time(self.last_time_ms()))?)
    }

    /// The version that a transaction has become which the cluster has decided on, or why it has not. It was proposed for the
    /// leader of `term`, when `losses` had been lost.
    fn find_again(self: &Arc<Self>, id: CommitId, term: Term, losses: Losses) -> Result<Version, StoreError> {
        // Before the search, so that what it says holds for all that was searched.
        let is_lost = self.is_lost(id.base, losses);
        let is_over = is_lost && self.term_of(self.refresh()?)? > Some(term);
        match self.committed_as(id)? {
            Some(version) => Ok(version),
            // Behind an entry of a later term there is none of that leader's.
            None if is_over => Err(self.lost(id.base).into()),
            None if is_lost => Err(StoreError::Undecided { reason: "the leader that had it is gone".into() }),
            None => {
                let branch = self.branch_by_id(id.branch)?;
                admit::propose(&branch.name, id.base, branch.head)?;
                Err(StoreError::Cluster { reason: "a transaction that was committed is not in the log".into() })
            }
        }
    }

    /// Whether a version that was going to count has done so, without the log that would show it: it is visible, it was not
    /// replaced, and its branch was not dropped in front of it.
    fn has_become(&self, version: Version, branch: BranchId, losses: Losses) -> bool {
        // In this order: a version that is gone may become visible as another entry.
        let is_there = self.refresh().is_ok_and(|head| head >= version) && !self.is_lost(version, losses);
        is_there && self.now().index.read().branch(branch).is_some()
    }

    /// The term of a visible version, if it is behind the newest checkpoint.
    pub fn term_of(&self, version: Version) -> Result<Option<Term>, StoreError> {
        let epoch = self.now();
        let index = epoch.index.read();
        let entry = index.entry(version).map(|at| epoch.stretch.segment(at.segment).entry(at.offset));
        Ok(entry.transpose()?.map(|entry| entry.header.term))
    }

    /// The version that a proposed transaction has become, if it is the one that followed its base here.
    pub fn committed_as(self: &Arc<Self>, id: CommitId) -> Result<Option<Version>, StoreError> {
        let CommitId { branch, base, identity } = id;
        self.refresh()?;
        let now = self.now();
        // A branch may have rested while checkpoints were made, and what is in front of them be gone.
        let mut from = {
            let index = now.index.read();
            let has_moved_on = self.known_branch(&index, branch)?.shown_before().is_some_and(|shown| shown > base);
            if has_moved_on { base } else { base.max(index.start()) }
        };
        loop {
            let epoch = self.epoch_with(&now, from)?;
            let index = epoch.index.read();
            // The branch may have been made behind this epoch, from a version in it.
            if let Some(next) = index.branch_ever(branch).and_then(|state| state.commit_after(base)) {
                let at = index.entry(next).expect("the index has its commits");
                let found = epoch.stretch.segment(at.segment).entry(at.offset)?;
                let note = found.note().map_err(|defect| defect.at(self.path(), at.offset))?;
                let is_it = TransactionNote::decode(&note).is_some_and(|note| note.identity == Some(identity));
                return Ok(is_it.then_some(next));
            }
            if Arc::ptr_eq(&epoch, &now) {
                return Ok(None);
            }
            from = index.last();
        }
    }

    /// Whether the retention has a branch at a version, so that no node has removed it.
    pub fn retains(self: &Arc<Self>, branch: BranchId, at: Version) -> Result<bool, StoreError> {
        let since_ms = match self.retention()? {
            Retention::Versions(versions) => return Ok(at.0 >= self.head().0.saturating_sub(versions)),
            Retention::Time(ms) => self.log.disk().now_ms().saturating_sub_unsigned(ms),
        };
        match self.resolve(branch, Moment::Time(since_ms)) {
            Err(StoreError::BeforeHistory { .. } | StoreError::Forgotten { .. }) => Ok(true),
            oldest => Ok(oldest? <= at),
        }
    }

    /// Whether a branch at a version is on this node's disk, and not only in what this process has open.
    pub fn has_version(self: &Arc<Self>, branch: BranchId, at: Version) -> Result<bool, StoreError> {
        if at > self.log.head().written() {
            return Ok(false);
        }
        self.refresh()?;
        self.begin_behind_newest()?;
        let checkpoints = catalog::list(&**self.log.disk(), self.path())?;
        let epoch = self.now();
        let index = epoch.index.read();
        let is_new = branch >= index.next_branch();
        Ok(is_new || self.log.start()? == Version(0) || self.gone_of(&index, &checkpoints, branch, at)?.is_none())
    }

    /// Whether a visible version has an effect: it was built on what was its branch's head then.
    pub fn has_counted(self: &Arc<Self>, version: Version) -> Result<bool, StoreError> {
        self.refresh()?;
        let epoch = self.epoch_with(&self.now(), Version(version.0.saturating_sub(1)))?;
        let index = epoch.index.read();
        Ok(index.entry(version).is_some_and(|entry| entry.counts))
    }
}
