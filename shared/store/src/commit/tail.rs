//! What is written but not visible yet: the commits that wait for the disk, or in a cluster for a majority.
//!
//! ```text
//!   entries   1 2 3 4 5 | 6 7 8          5 is visible: readers and the index end there
//!             └ index ┘   └ tail ┘       8 is written: the next writer of a branch builds on that
//! ```
//!
//! A writer builds on its branch's newest entry as soon as that is written, so that commits of one branch share fsyncs
//! as those of several do. It is told of its own commit only when its own entry, and with it every entry in front of
//! it, is on disk. Readers don't look here. If the disk fails, the tail is cut off (see `sync`), and whoever built on
//! it is told. In a cluster another leader may have other entries; see `cluster`.

use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, Version};
use maniac_log::{EntryKind, LogError, LogPoint, Losses};
use rustc_hash::FxHashMap;

use crate::admit;
use crate::epoch::Epoch;
use crate::error::StoreError;
use crate::index::BranchState;
use crate::snapshot::Snapshot;
use crate::snapshot::ahead::Ahead;
use crate::store::Store;
use crate::tail_cache::TailEntry;

/// What a commit has to know of the tail.
#[derive(Default)]
pub(crate) struct Tail {
    /// The newest transaction of each branch that has one there.
    heads: FxHashMap<BranchId, LogPoint>,
    /// Branches are created, dropped or renamed there.
    pub changes_branches: bool,
    /// That of its newest entry.
    pub time_ms: Option<i64>,
    /// 0 when no transaction is there.
    pub page_size: u32,
}

impl Tail {
    pub fn head(&self, branch: BranchId) -> Option<LogPoint> {
        self.heads.get(&branch).copied()
    }
}

/// The newest version of a branch at each stage of its way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stages {
    pub branch: String,
    /// In this store's log.
    pub written: Version,
    /// On this machine's disk.
    pub durable: Version,
    /// Visible: in a cluster, committed by a majority and applied here.
    pub committed: Version,
    /// Nothing if the branch is younger than the newest checkpoint.
    pub checkpointed: Option<Version>,
}

/// An entry behind the index of an epoch.
pub(crate) struct Unseen<'a> {
    pub entry: Arc<TailEntry>,
    pub epoch: &'a Epoch,
    /// It is a transaction that has an effect.
    pub commits: bool,
    /// It is about branches, of which the index then knows too little.
    pub changes_branches: bool,
}

/// What a visitor has found in the tail, the epoch that this is in, and the version that its index ended with.
pub(crate) struct Visited<T> {
    pub found: T,
    pub epoch: Arc<Epoch>,
    pub end: Version,
}

/// What the tail has of one branch.
#[derive(Default)]
struct OfBranch {
    entries: Vec<Arc<TailEntry>>,
    changes_branches: bool,
}

impl Store {
    /// Visits the entries behind the index, from old to new. The visitor notes what it finds, and says whether to go on.
    pub(crate) fn visit_tail<T: Default>(
        &self,
        visit: impl Fn(&mut T, &Unseen<'_>) -> Result<bool, StoreError>,
    ) -> Result<Visited<T>, StoreError> {
        loop {
            let (epoch, mut found) = (self.now(), T::default());
            match self.visit_behind(&epoch, &mut |unseen| visit(&mut found, unseen)) {
                // This process has not looked for a while: a checkpoint has taken the place of those entries.
                Err(error @ StoreError::Log(LogError::Purged { .. })) => {
                    self.refresh()?;
                    if Arc::ptr_eq(&epoch, &self.now()) {
                        return Err(error);
                    }
                }
                end => return Ok(Visited { found, end: end?, epoch }),
            }
        }
    }

    /// Gives the version that the epoch's index ends with.
    fn visit_behind(
        &self,
        epoch: &Epoch,
        visit: &mut dyn FnMut(&Unseen<'_>) -> Result<bool, StoreError>,
    ) -> Result<Version, StoreError> {
        // The lock keeps the cursor where the index ends.
        let (place, mut cache) = (epoch.cursor.lock(), epoch.tail.lock());
        let losses = cache.check(&self.log);
        let written = self.log.head().written();
        let (end, mut page_size) = {
            let index = epoch.index.read();
            (index.last(), index.page_size())
        };
        let (mut cursor, mut last) = (*place, end);
        let mut heads: FxHashMap<BranchId, Version> = FxHashMap::default();
        while last < written {
            let entry = match cache.next(&epoch.stretch, last, cursor) {
                // What is being cut off is none any more.
                Err(_) if self.log.losses() != losses => break,
                entry => entry?,
            };
            let header = &entry.header;
            let known = || epoch.index.read().branch(header.branch).map(BranchState::head);
            let commits = header.kind == Some(EntryKind::Transaction)
                && [0, header.page_size].contains(&page_size)
                && heads
                    .get(&header.branch)
                    .copied()
                    .or_else(known)
                    .is_none_or(|head| admit::counts(header.base, head));
            if commits {
                heads.insert(header.branch, header.version);
                page_size = header.page_size;
            }
            let changes_nothing = [EntryKind::Transaction, EntryKind::Membership, EntryKind::Blank];
            let changes_branches = header.kind.is_some_and(|kind| !changes_nothing.contains(&kind));
            (cursor, last) = (entry.end(), header.version);
            if !visit(&Unseen { entry, epoch, commits, changes_branches })? {
                break;
            }
        }
        Ok(end)
    }

    /// Without the append lock, more may follow at once.
    pub(crate) fn tail(&self) -> Result<Tail, StoreError> {
        let visited = self.visit_tail(|tail: &mut Tail, unseen| {
            let header = &unseen.entry.header;
            tail.time_ms = Some(header.time_ms);
            tail.changes_branches |= unseen.changes_branches;
            if unseen.commits {
                tail.heads.insert(header.branch, LogPoint { term: header.term, version: header.version });
                tail.page_size = header.page_size;
            }
            Ok(true)
        })?;
        Ok(visited.found)
    }

    /// How far the commits of each branch have come.
    pub fn stages(&self) -> Result<Vec<Stages>, StoreError> {
        self.refresh()?;
        self.begin_behind_newest()?;
        let durable = self.log.head().durable();
        let Visited { found: unseen, epoch, end: visible } =
            self.visit_tail(|unseen: &mut Vec<_>, Unseen { entry, commits, .. }| {
                unseen.extend(commits.then_some((entry.header.branch, entry.header.version)));
                Ok(true)
            })?;
        let index = epoch.index.read();
        let stages = index.branches().map(|(id, state)| {
            let newest = |most: Version| {
                let ahead = unseen.iter().rfind(|(branch, version)| *branch == id && *version <= most);
                ahead.map_or_else(|| index.version_at(id, most.min(visible)), |(_, version)| *version)
            };
            Stages {
                branch: state.name.clone(),
                written: newest(Version(u64::MAX)),
                durable: newest(durable),
                committed: newest(visible),
                checkpointed: state.shown_before(),
            }
        });
        Ok(stages.collect())
    }

    /// Whether entries of the tail bear on this branch. Those of other branches are commits under way, and none of its
    /// business.
    pub(crate) fn tail_touches(&self, branch: BranchId) -> Result<bool, StoreError> {
        let visited = self.visit_tail(|touches: &mut bool, unseen| {
            *touches = unseen.entry.header.branch == branch || unseen.changes_branches;
            Ok(!*touches)
        })?;
        Ok(visited.found)
    }

    /// The branch's head, if a transaction on this snapshot would have no effect any more. The caller holds the branch's write
    /// lock.
    pub fn overtaken(&self, base: &Snapshot) -> Result<Option<Version>, StoreError> {
        let head = self.written_head(base.branch())?;
        Ok((!admit::counts(base.version(), head)).then_some(head))
    }

    /// The branch's newest version that is written, visible or not. The caller holds the branch's write lock.
    fn written_head(&self, branch: BranchId) -> Result<Version, StoreError> {
        // The tail first: what leaves it meanwhile is in the index afterwards.
        let has_tail = self.log.head().written() > self.log.head().visible();
        let written = has_tail.then(|| self.refresh().and_then(|_| self.tail())).transpose()?;
        let head = self.branch_head(branch)?;
        Ok(written.and_then(|tail| tail.head(branch)).map_or(head, |written| written.version))
    }

    /// The branch as the next transaction on it finds it: with what is written and not visible yet. The caller holds the
    /// branch's write lock.
    pub fn snapshot_to_write(self: &Arc<Self>, branch: BranchId) -> Result<Snapshot, StoreError> {
        self.at_present(|| self.snapshot_with_tail(branch))
    }

    fn snapshot_with_tail(self: &Arc<Self>, branch: BranchId) -> Result<Snapshot, StoreError> {
        let losses = self.log.losses();
        let visible = self.refresh()?;
        if self.log.head().written() == visible {
            return self.snapshot(branch, visible);
        }
        let Visited { found, epoch, end: base } = self.visit_tail(|found: &mut OfBranch, unseen| {
            found.changes_branches |= unseen.changes_branches;
            if unseen.commits && unseen.entry.header.branch == branch {
                found.entries.push(unseen.entry.clone());
            }
            Ok(!found.changes_branches)
        })?;
        let OfBranch { entries, changes_branches } = found;
        if changes_branches {
            self.publish_up_to(self.log.head().written(), losses)?;
            return Ok(self.newest_snapshot(branch)?.1);
        }
        self.known_branch(&epoch.index.read(), branch)?;
        let snapshot = self.snapshot_in(&epoch, branch, base)?;
        let Some(newest) = entries.last().map(|entry| entry.header) else { return Ok(snapshot) };
        let ahead = Ahead { epoch, entries, losses, is_acknowledged: false.into() };
        Ok(snapshot.with(newest.version, newest.page_count, newest.page_size, ahead))
    }

    /// Whether a version that is written has an effect once it is visible.
    pub(crate) fn will_count(&self, version: Version) -> Result<bool, StoreError> {
        let visited = self.visit_tail(|counts: &mut bool, unseen| {
            let is_it = unseen.entry.header.version == version;
            *counts = is_it && unseen.commits;
            Ok(!is_it)
        })?;
        Ok(visited.found)
    }

    pub(crate) fn publish_up_to(&self, version: Version, losses: Losses) -> Result<(), StoreError> {
        self.publish_within(Duration::MAX, version, losses)
    }

    /// Makes everything up to `version` durable and visible, unless it is lost: what a writer built on and then gave up
    /// must not vanish from its sight. In a cluster, waits for that, at most for `patience`.
    pub fn publish_within(&self, patience: Duration, version: Version, losses: Losses) -> Result<(), StoreError> {
        if self.log.is_replica() {
            self.wait_for_majority(patience, version, losses)?;
        }
        self.log.publish_up_to(version, losses)?;
        self.refresh()?;
        Ok(())
    }
}
