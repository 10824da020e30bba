//! A branch at a version: what a reader sees, whatever is written meanwhile.

pub mod ahead;
pub mod delta;
mod pages;

use std::ops::Deref;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use maniac_base::{BranchId, PageError, PageErrorKind, PageNo, Version};
use maniac_chunk::{Packs, Root};
use maniac_log::{LogError, Losses};

use crate::epoch::Epoch;
use crate::error::{StoreError, before_history};
use crate::index::{Lineage, Origin};
use crate::snapshot::ahead::Ahead;
use crate::store::Store;

pub(crate) use pages::StoredPage;

/// Copies share what they know, and are small: a transaction has one through all its steps.
#[derive(Clone)]
pub struct Snapshot(Arc<Shown>);

#[derive(Clone)]
pub struct Shown {
    store: Arc<Store>,
    epoch: Arc<Epoch>,
    branch: BranchId,
    version: Version,
    page_size: u32,
    page_count: u32,
    lineage: Lineage,
    /// So many branches of the lineage are looked through, and then the origin.
    depth: usize,
    origin: Behind,
    /// What the branch has beyond that, written and not visible yet; only a writer's snapshot has it.
    ahead: Option<Arc<Ahead>>,
    /// The beginning of page 1, once it was read: SQLite looks there whenever it begins to read.
    beginning: OnceLock<[u8; BEGINNING]>,
}

impl Deref for Snapshot {
    type Target = Shown;

    fn deref(&self) -> &Shown {
        &self.0
    }
}

/// Bytes of a database's header.
const BEGINNING: usize = 100;

/// What lies behind the pages that an epoch's index knows of.
#[derive(Clone)]
enum Behind {
    Nothing,
    /// The epoch's checkpoint has it.
    Checkpoint(Root),
    Before(Snapshot),
}

impl Store {
    /// The branch as it was at `at`. The snapshot's own version is that of the newest transaction it shows.
    pub fn snapshot(self: &Arc<Self>, branch: BranchId, at: Version) -> Result<Snapshot, StoreError> {
        self.at_present(|| {
            let head = self.refresh()?;
            let epoch = self.now();
            {
                let index = epoch.index.read();
                let state = self.known_branch(&index, branch)?;
                if at > head {
                    return Err(StoreError::Future {
                        asked: format!("version {at}"),
                        branch: state.name.clone(),
                        head,
                    });
                }
            }
            self.snapshot_in(&epoch, branch, at)
        })
    }

    /// The branch as it is now, and the store's version that this is so for. Asked for by its number, that version may be
    /// forgotten a moment later.
    pub fn newest_snapshot(self: &Arc<Self>, branch: BranchId) -> Result<(Version, Snapshot), StoreError> {
        self.at_present(|| {
            self.refresh()?;
            let epoch = self.now();
            let head = {
                let index = epoch.index.read();
                self.known_branch(&index, branch)?;
                index.last()
            };
            Ok((head, self.snapshot_in(&epoch, branch, head)?))
        })
    }

    /// The branch as it was at `at`, as an epoch knows it: the one that has this version, or a later one.
    pub(crate) fn snapshot_in(
        self: &Arc<Self>,
        epoch: &Arc<Epoch>,
        branch: BranchId,
        at: Version,
    ) -> Result<Snapshot, StoreError> {
        self.snapshot_of(epoch, branch, &[(branch, at)])
    }

    /// The first branch of a lineage that an epoch knows: the ones in front of it were made later, and show the same.
    fn snapshot_of(
        self: &Arc<Self>,
        epoch: &Arc<Epoch>,
        branch: BranchId,
        lineage: &[(BranchId, Version)],
    ) -> Result<Snapshot, StoreError> {
        let (lineage, depth, origin, newest, page_size) = {
            let index = epoch.index.read();
            let known = lineage.iter().find(|(branch, _)| *branch < index.next_branch());
            let (known, at) = *known.expect("main is there from the start");
            let lineage = index.lineage(known, at);
            let (depth, origin) = index.origin(&lineage);
            let newest = index.newest_commit(&lineage[..depth]);
            let newest = newest.map(|version| (version, index.entry(version).map_or(0, |entry| entry.page_count)));
            let first = newest.map_or_else(|| index.version_at(known, at), |(version, _)| version);
            if first <= index.start() && index.is_cut() {
                let state = index.branch_ever(known).expect("the branch is known");
                let first = format!("{}, and catalog/ has no checkpoint that can be read", index.start().next());
                return Err(before_history(&state.name, format!("version {at}"), first));
            }
            (lineage, depth, origin, newest, index.page_size())
        };
        let (shown, origin) = match origin {
            Origin::Nothing(version) => ((version, 0), Behind::Nothing),
            Origin::Checkpoint(version, root) => ((version, root.pages), Behind::Checkpoint(root)),
            Origin::Before => {
                let mut rest = Lineage::from_slice(&lineage[depth - 1..]);
                let (branch, at) = rest[0];
                // The newest checkpoint has what branches were made from, also where the log has it no more.
                let now = self.now();
                let is_pinned = now.index.read().pin(branch, at).is_some();
                let earlier = if is_pinned { Ok(now) } else { self.epoch_with(epoch, at) };
                let earlier = match earlier {
                    Err(StoreError::Forgotten { .. })
                        if let Some(oldest) = self.oldest_like(&[(branch, Version(u64::MAX))], at)? =>
                    {
                        rest[0].1 = oldest;
                        self.epoch_with(epoch, oldest)?
                    }
                    earlier => earlier?,
                };
                let before = self.snapshot_of(&earlier, branch, &rest)?;
                ((before.version, before.page_count), Behind::Before(before))
            }
        };
        let (version, page_count) = newest.unwrap_or(shown);
        Ok(Snapshot(Arc::new(Shown {
            store: self.clone(),
            epoch: epoch.clone(),
            branch,
            version,
            page_size,
            page_count,
            lineage,
            depth,
            origin,
            ahead: None,
            beginning: OnceLock::new(),
        })))
    }
}

impl Snapshot {
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    pub fn branch(&self) -> BranchId {
        self.branch
    }

    pub fn version(&self) -> Version {
        self.version
    }

    /// If not, it keeps files open that may have been removed.
    pub fn is_behind_newest_checkpoint(&self) -> bool {
        Arc::ptr_eq(&self.epoch, &self.store.now.read())
    }

    /// The same with what was written behind it.
    pub(crate) fn with(self, version: Version, page_count: u32, page_size: u32, ahead: Ahead) -> Snapshot {
        let shown = Arc::unwrap_or_clone(self.0);
        let (ahead, beginning) = (Some(Arc::new(ahead)), OnceLock::new());
        Snapshot(Arc::new(Shown { version, page_count, page_size, ahead, beginning, ..shown }))
    }

    /// Of a snapshot that shows more than readers see, what had been lost when it was taken.
    pub fn losses(&self) -> Option<Losses> {
        self.ahead.as_ref().map(|ahead| ahead.losses)
    }

    /// How many commits it shows that readers don't see yet.
    pub(crate) fn commits_ahead(&self) -> usize {
        self.ahead.as_ref().map_or(0, |ahead| ahead.entries.len())
    }

    /// Notes that the commit of its version has returned, though readers don't see that yet.
    pub fn acknowledge(&self) {
        self.ahead.iter().for_each(|ahead| ahead.is_acknowledged.store(true, Relaxed));
    }

    pub fn is_acknowledged(&self) -> bool {
        self.ahead.as_ref().is_some_and(|ahead| ahead.is_acknowledged.load(Relaxed))
    }

    /// The pages of `newer` that may have other bytes than here, in ascending order. Both are snapshots of one store, of
    /// any branches; no page is read, and what costs time is what was written since their lines parted.
    pub fn differing_pages(&self, newer: &Snapshot) -> Result<Vec<PageNo>, StoreError> {
        debug_assert!(Arc::ptr_eq(&self.store, &newer.store), "snapshots of one store");
        if !Arc::ptr_eq(&self.epoch, &newer.epoch) {
            // A later epoch knows where the other snapshot's is.
            let start = |snapshot: &Snapshot| snapshot.epoch.index.read().start();
            let differing = match start(self) < start(newer) {
                true => self.in_epoch(&newer.epoch).and_then(|this| this.differing_pages(newer)),
                false => newer.in_epoch(&self.epoch).and_then(|newer| self.differing_pages(&newer)),
            };
            return match differing {
                // Whoever has a snapshot keeps it, also where nobody else can have it any more.
                Err(StoreError::Forgotten { .. }) => self.all_written(newer),
                differing => differing,
            };
        }
        let mut pages = self.epoch.index.read().differing(&self.lineage, &newer.lineage);
        let ahead = [&self.ahead, &newer.ahead].into_iter().flatten();
        pages.extend(ahead.flat_map(|ahead| ahead.pages()));
        pages.extend(self.differing_origins(newer)?);
        Ok(self.in_order(pages, newer))
    }

    /// The pages that either snapshot has from the log, and those that differ in what lies at rest.
    fn all_written(&self, newer: &Snapshot) -> Result<Vec<PageNo>, StoreError> {
        let mut pages = self.touched();
        pages.extend(newer.touched());
        let ahead = [&self.ahead, &newer.ahead].into_iter().flatten();
        pages.extend(ahead.flat_map(|ahead| ahead.pages()));
        pages.extend(self.differing_origins(newer)?);
        Ok(self.in_order(pages, newer))
    }

    /// The pages among these that `newer` has, and all that it has more: this snapshot's database may have been larger before,
    /// so that nobody has written them since.
    fn in_order(&self, mut pages: Vec<PageNo>, newer: &Snapshot) -> Vec<PageNo> {
        pages.retain(|page| page.0 <= self.page_count.min(newer.page_count));
        pages.sort_unstable();
        pages.dedup();
        pages.extend((self.page_count + 1..=newer.page_count).map(PageNo));
        pages
    }

    /// The same snapshot as a later epoch knows it.
    fn in_epoch(&self, epoch: &Arc<Epoch>) -> Result<Snapshot, StoreError> {
        let (branch, at) = self.lineage[0];
        let visible = self.store.snapshot_in(epoch, branch, at)?;
        let Shown { version, page_count, page_size, ahead, .. } = (*self.0).clone();
        Ok(Snapshot(Arc::new(Shown { version, page_count, page_size, ahead, ..Arc::unwrap_or_clone(visible.0) })))
    }

    /// The pages that may differ in what lies behind the epoch's index.
    fn differing_origins(&self, newer: &Snapshot) -> Result<Vec<PageNo>, StoreError> {
        let ((mut pages, one), (more, other)) = (self.at_rest(), newer.at_rest());
        match (one, other) {
            // The node has taken another one's checkpoint in between, in whose packs the same places have other pages.
            (Some((packs, _)), Some((more, _))) if self.store.log.is_replica() && !packs.agree_with(more) => {
                pages.extend((1..=newer.page_count).map(PageNo));
            }
            (Some((_, one)), Some((_, other))) if one == other => (),
            (Some((packs, one)), Some((more, other))) => {
                pages.extend(one.differing(&other, &packs.and(more))?);
            }
            (Some((packs, root)), None) | (None, Some((packs, root))) => {
                pages.extend(Root::EMPTY.differing(&root, packs)?);
            }
            (None, None) => (),
        }
        pages.extend(more);
        Ok(pages)
    }

    /// The database at rest that the snapshot builds on, if there is one, and the pages that earlier epochs have written
    /// since.
    pub(crate) fn at_rest(&self) -> (Vec<PageNo>, Option<(&Packs, Root)>) {
        match &self.origin {
            Behind::Nothing => (Vec::new(), None),
            Behind::Checkpoint(root) => (Vec::new(), self.epoch.packs.as_ref().map(|packs| (packs, *root))),
            Behind::Before(before) => {
                let (mut pages, root) = before.at_rest();
                pages.extend(before.touched());
                (pages, root)
            }
        }
    }

    /// The pages that were written in the snapshot's epoch, on its branch or its ancestors; in no order, and some twice.
    pub(crate) fn touched(&self) -> Vec<PageNo> {
        let mut pages = self.epoch.index.read().touched(&self.lineage[..self.depth]);
        pages.sort_unstable();
        pages.dedup();
        pages
    }

    /// Gives back the memory that the mapped log and packs take in this process, also for other snapshots: what is read
    /// again comes from the system's cache. For those who read much once.
    pub fn release(&self) {
        self.epoch.stretch.release();
        if let Some(packs) = &self.epoch.packs {
            packs.release();
        }
    }

    /// The newest snapshot whose changes both have: where their branches parted, or what one merged of the other since.
    pub fn common_ancestor(&self, other: &Snapshot) -> Result<Snapshot, StoreError> {
        self.store.at_present(|| {
            let epoch = self.store.now();
            let (branch, version) = epoch.index.read().common(&self.lineage, &other.lineage);
            self.store.snapshot_in(&epoch, branch, version)
        })
    }

    /// The version of this snapshot's line that brought an ancestor into it, if the ancestor is not on that line itself.
    pub fn merge_of(&self, ancestor: &Snapshot) -> Option<Version> {
        self.store.now().index.read().merge_of(&self.lineage, (ancestor.branch(), ancestor.version))
    }

    /// The newest version up to which the lines of the two are one: where their branches parted, whatever was merged since.
    pub fn parted(&self, other: &Snapshot) -> Version {
        let limit = |id| other.lineage.iter().find(|(branch, _)| *branch == id).map(|(_, at)| *at);
        let parted = self.lineage.iter().find_map(|&(branch, at)| Some(at.min(limit(branch)?)));
        parted.unwrap_or(Version(0))
    }

    /// What it means that a page cannot be read.
    pub(crate) fn broken(&self, error: &PageError) -> LogError {
        let (path, version) = (self.store.path(), self.version);
        match error.kind {
            _ if self.losses().is_some_and(|losses| self.store.is_lost(version, losses)) => self.store.lost(version),
            PageErrorKind::Io => LogError::io(path, "read a page")(std::io::Error::other(error.to_string())),
            PageErrorKind::Gone => self.store.lost(version),
            PageErrorKind::Corrupt | PageErrorKind::OutOfRange => LogError::corrupt(path, 0, error.to_string()),
        }
    }
}
