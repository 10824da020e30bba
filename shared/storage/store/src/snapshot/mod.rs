//! Takes and compares snapshots.
//!
//! A page is looked up first in the [overlay](crate::snapshot::overlay::TailOverlay), if the
//! snapshot is a writer's. Next come the frames in the epoch's index, along the
//! [page lineage](crate::index::Index::page_lineage). The remaining pages come from a checkpoint's
//! tree, or from a snapshot in an earlier epoch.

mod ancestry;
mod draft;
mod draft_pages;
pub(crate) mod overlay;
pub(crate) mod page_difference;
mod pages;

use std::ops::Deref;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use maniac_base::{BranchId, PageError, PageErrorKind, PageNo, Version};
use maniac_chunk::{Packs, Root};
use maniac_log::{LogError, TruncationCount};

use crate::archive::Reach;
use crate::epoch::Epoch;
use crate::error::{StoreError, before_history};
use crate::index::{Lineage, Origin};
use crate::snapshot::draft_pages::DraftPages;
use crate::snapshot::overlay::TailOverlay;
use crate::store::Store;

pub use ancestry::MergeBases;
pub(crate) use pages::StoredPage;

/// An immutable view of a branch at a version. It blocks no writer, and is cheap to clone.
#[derive(Clone)]
pub struct Snapshot(Arc<SnapshotState>);

#[derive(Clone)]
pub struct SnapshotState {
    store: Arc<Store>,
    epoch: Arc<Epoch>,
    branch: BranchId,
    version: Version,
    page_size: u32,
    page_count: u32,
    lineage: Lineage,
    page_lineage: Lineage,
    /// The number of steps of `page_lineage` that a lookup searches before it uses `origin`.
    depth: usize,
    origin: Backing,
    /// The commits that are written but not visible yet. Only a writer's snapshot has them.
    overlay: Option<Arc<TailOverlay>>,
    /// If present, the source of all pages.
    draft: Option<Arc<Draft>>,
    /// The cached database header, which SQLite reads at the start of every transaction.
    header: OnceLock<[u8; HEADER_BYTES]>,
}

impl Deref for Snapshot {
    type Target = SnapshotState;

    fn deref(&self) -> &SnapshotState {
        &self.0
    }
}

/// An edited copy of a snapshot that is never committed. It holds the pages in which the copy
/// differs, takes no lock, and leaves no file. A clone copies no page, and sees no later edit.
#[derive(Clone)]
pub struct Draft {
    base: Snapshot,
    pages: DraftPages,
    page_count: u32,
}

/// The length of SQLite's database header.
const HEADER_BYTES: usize = 100;

/// The source of the pages for which the epoch's index has no frame.
#[derive(Clone)]
enum Backing {
    Nothing,
    /// A page tree in the epoch's checkpoint.
    Checkpoint(Root),
    /// A snapshot in an earlier epoch.
    Before(Snapshot),
}

impl Snapshot {
    /// Takes a snapshot from the local history.
    pub(crate) fn at_version(
        store: &Arc<Store>,
        branch: BranchId,
        at: Version,
    ) -> Result<Snapshot, StoreError> {
        Snapshot::within(store, branch, at, Reach::Local)
    }

    /// Takes a snapshot, and reads the bucket for it if `reach` allows that.
    pub(crate) fn within(
        store: &Arc<Store>,
        branch: BranchId,
        at: Version,
        reach: Reach,
    ) -> Result<Snapshot, StoreError> {
        // If the version is pruned during the call, try again: a newer checkpoint may have kept it.
        store.epochs().retry_if_pruned(|| {
            let head = store.epochs().refresh()?;
            let epoch = store.epochs().current();
            {
                let index = epoch.index.read();
                let state = store.epochs().known_branch(&index, branch)?;
                if at > head {
                    return Err(StoreError::Future {
                        asked: format!("version {at}"),
                        branch: state.name.clone(),
                        head,
                    });
                }
            }
            Snapshot::from_lineage(store, &epoch, branch, &[(branch, at)], reach)
        })
    }

    /// Returns the store's newest version, and a snapshot of the branch as of it.
    pub(crate) fn newest(
        store: &Arc<Store>,
        branch: BranchId,
    ) -> Result<(Version, Snapshot), StoreError> {
        store.epochs().retry_if_pruned(|| {
            store.epochs().refresh()?;
            let epoch = store.epochs().current();
            let head = {
                let index = epoch.index.read();
                store.epochs().known_branch(&index, branch)?;
                index.last()
            };
            Ok((head, Snapshot::from_epoch(store, &epoch, branch, head)?))
        })
    }

    /// Takes a snapshot through `epoch`, which must have been read at least up to `at`.
    pub(crate) fn from_epoch(
        store: &Arc<Store>,
        epoch: &Arc<Epoch>,
        branch: BranchId,
        at: Version,
    ) -> Result<Snapshot, StoreError> {
        Snapshot::from_lineage(store, epoch, branch, &[(branch, at)], Reach::Local)
    }

    /// Takes a snapshot of the first branch of `lineage` that exists in `epoch`. The branches
    /// before it were created later, so they have the same content.
    pub(crate) fn from_lineage(
        store: &Arc<Store>,
        epoch: &Arc<Epoch>,
        branch: BranchId,
        lineage: &[(BranchId, Version)],
        reach: Reach,
    ) -> Result<Snapshot, StoreError> {
        // Find where the pages are, and the newest commit that this epoch has.
        let index = epoch.index.read();
        let existing = lineage
            .iter()
            .find(|(branch, _)| *branch < index.next_branch());
        let (existing, at) = *existing.expect("main is there from the start");
        // Fail if the branch was dropped so long ago that its record is gone.
        store.epochs().check_remembered(&index, (existing, at))?;
        let page_lineage = index.page_lineage(existing, at);
        // `depth` is the number of steps of the page lineage that a lookup must search.
        let (depth, origin) = index.origin(&page_lineage);
        let newest = index.newest_commit(&page_lineage[..depth]);
        let version = newest.unwrap_or_else(|| index.version_at(existing, at));
        // The start of the log is missing, and no checkpoint replaces it.
        if version <= index.start() && index.lacks_base() {
            let state = index
                .branch_or_dropped(existing)
                .expect("the branch is known");
            let first = format!(
                "{}, and catalog/ has no checkpoint that can be read",
                index.start().next()
            );
            return Err(before_history(&state.name, format!("version {at}"), first));
        }
        let indexed_head = newest.map(|version| {
            let page_count = index.entry(version).map_or(0, |entry| entry.page_count);
            (version, page_count)
        });
        let lineage = index.lineage(existing, at);
        let page_size = index.page_size();
        drop(index);

        // Open the source of the older pages. It also supplies the version and the page count if
        // the epoch has no commit of the lineage.
        let (origin_head, origin) = match origin {
            Origin::Nothing(version) => ((version, 0), Backing::Nothing),
            Origin::Checkpoint(version, root) => ((version, root.pages), Backing::Checkpoint(root)),
            Origin::Before => {
                let before =
                    Snapshot::before_epoch(store, epoch, &page_lineage[depth - 1..], reach)?;
                ((before.version, before.page_count), Backing::Before(before))
            }
        };
        let (version, page_count) = indexed_head.unwrap_or(origin_head);
        Ok(Snapshot(Arc::new(SnapshotState {
            store: store.clone(),
            epoch: epoch.clone(),
            branch,
            version,
            page_size,
            page_count,
            lineage,
            page_lineage,
            depth,
            origin,
            overlay: None,
            draft: None,
            header: OnceLock::new(),
        })))
    }

    /// Takes a snapshot of the rest of a page lineage, whose first step precedes `epoch`.
    fn before_epoch(
        store: &Arc<Store>,
        epoch: &Arc<Epoch>,
        rest: &[(BranchId, Version)],
        reach: Reach,
    ) -> Result<Snapshot, StoreError> {
        let mut rest = Lineage::from_slice(rest);
        let (branch, at) = rest[0];
        // The newest checkpoint pins fork points, even if their log has been pruned, so try that
        // first.
        let current = store.epochs().current();
        let is_pinned = current.index.read().pin(branch, at).is_some();
        let (earlier, at) = if is_pinned {
            (current, at)
        } else {
            // This may return the oldest checkpoint's version instead, if the branch is the same
            // there.
            store.epochs().with_branch(epoch, (branch, at), reach)?
        };
        rest[0] = (branch, at);
        Snapshot::from_lineage(store, &earlier, branch, &rest, reach)
    }

    /// Returns the store of the snapshot.
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Returns the branch of the snapshot.
    pub fn branch(&self) -> BranchId {
        self.branch
    }

    /// Returns the version of the newest transaction in the snapshot.
    pub fn version(&self) -> Version {
        self.version
    }

    /// Returns false if the process has since switched to another checkpoint. The snapshot may then
    /// keep removed files open.
    pub fn is_in_current_epoch(&self) -> bool {
        Arc::ptr_eq(&self.epoch, &self.store.epochs().borrow_current())
    }

    /// Extends the snapshot with commits from the tail.
    pub(crate) fn with(
        self,
        version: Version,
        page_count: u32,
        page_size: u32,
        overlay: TailOverlay,
    ) -> Snapshot {
        let visible = Arc::unwrap_or_clone(self.0);
        let overlay = Some(Arc::new(overlay));
        let header = OnceLock::new();
        Snapshot(Arc::new(SnapshotState {
            version,
            page_count,
            page_size,
            overlay,
            header,
            ..visible
        }))
    }

    /// Returns the truncation count when the snapshot was taken, if it includes commits that were
    /// not visible then.
    pub fn truncations(&self) -> Option<TruncationCount> {
        self.overlay.as_ref().map(|overlay| overlay.truncations)
    }

    /// Returns the number of commits in the snapshot that were not visible when it was taken.
    pub(crate) fn overlay_commits(&self) -> usize {
        self.overlay
            .as_ref()
            .map_or(0, |overlay| overlay.entries.len())
    }

    /// Records that the snapshot's newest commit was acknowledged before it became visible.
    pub fn acknowledge(&self) {
        if let Some(overlay) = &self.overlay {
            overlay.is_acknowledged.store(true, Relaxed);
        }
    }

    /// Returns true if [`Snapshot::acknowledge`] has recorded such a commit.
    pub fn is_acknowledged(&self) -> bool {
        self.overlay
            .as_ref()
            .is_some_and(|overlay| overlay.is_acknowledged.load(Relaxed))
    }

    /// Returns the pages of `newer` that may differ from this snapshot, in ascending order. Both
    /// must be of one store. No page is read, and the cost follows the writes since their fork
    /// point.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn differing_pages(&self, newer: &Snapshot) -> Result<Vec<PageNo>, StoreError> {
        debug_assert!(
            Arc::ptr_eq(&self.store, &newer.store),
            "snapshots of one store"
        );
        if self.is_draft() || newer.is_draft() {
            // Compare the stored snapshots under the drafts, and add the pages that the drafts
            // wrote.
            let mut pages = self.original().differing_pages(newer.original())?;
            pages.extend(self.draft_pages().chain(newer.draft_pages()));
            return Ok(self.in_order(pages, newer));
        }
        if !Arc::ptr_eq(&self.epoch, &newer.epoch) {
            // Compare both in the later epoch, which can reach the earlier one.
            let start = |snapshot: &Snapshot| snapshot.epoch.index.read().start();
            let differing = if start(self) < start(newer) {
                self.in_epoch(&newer.epoch)
                    .and_then(|this| this.differing_pages(newer))
            } else {
                newer
                    .in_epoch(&self.epoch)
                    .and_then(|newer| self.differing_pages(&newer))
            };
            return match differing {
                // An open snapshot stays usable after its version has been pruned. Count every
                // page that either epoch has written as differing then.
                Err(StoreError::HistoryPruned { .. }) => {
                    self.with_unindexed([self.touched(), newer.touched()].concat(), newer)
                }
                differing => differing,
            };
        }
        let pages = self
            .epoch
            .index
            .read()
            .differing(&self.page_lineage, &newer.page_lineage);
        // Add the pages that the index cannot compare: those in an overlay, or in a checkpoint.
        self.with_unindexed(pages, newer)
    }

    /// Adds the pages that either snapshot reads from the tail, or whose checkpoints differ.
    fn with_unindexed(
        &self,
        mut pages: Vec<PageNo>,
        newer: &Snapshot,
    ) -> Result<Vec<PageNo>, StoreError> {
        let overlay = [&self.overlay, &newer.overlay].into_iter().flatten();
        pages.extend(overlay.flat_map(|overlay| overlay.pages()));
        pages.extend(self.differing_origins(newer)?);
        Ok(self.in_order(pages, newer))
    }

    /// Sorts the pages and limits them to `newer`. Adds all pages beyond this snapshot's end, which
    /// may date from a time when the database was larger.
    fn in_order(&self, mut pages: Vec<PageNo>, newer: &Snapshot) -> Vec<PageNo> {
        pages.retain(|page| page.0 <= self.page_count.min(newer.page_count));
        pages.sort_unstable();
        pages.dedup();
        pages.extend((self.page_count + 1..=newer.page_count).map(PageNo));
        pages
    }

    /// Returns the same snapshot, read through a later epoch.
    fn in_epoch(&self, epoch: &Arc<Epoch>) -> Result<Snapshot, StoreError> {
        let (branch, at) = self.lineage[0];
        let visible = Snapshot::from_epoch(&self.store, epoch, branch, at)?;
        // Keep the fields that an overlay determines, and take the rest from the later epoch.
        let SnapshotState {
            version,
            page_count,
            page_size,
            overlay,
            ..
        } = (*self.0).clone();
        Ok(Snapshot(Arc::new(SnapshotState {
            version,
            page_count,
            page_size,
            overlay,
            ..Arc::unwrap_or_clone(visible.0)
        })))
    }

    /// Returns the pages that may differ in the data from before the epoch.
    fn differing_origins(&self, newer: &Snapshot) -> Result<Vec<PageNo>, StoreError> {
        let (mut pages, old_tree) = self.checkpoint_base();
        let (newer_pages, new_tree) = newer.checkpoint_base();
        match (old_tree, new_tree) {
            (Some((old_packs, old_root)), Some((new_packs, new_root))) => {
                // A checkpoint from another node or from the bucket may use the same pack numbers
                // for other packs. Addresses then mean nothing, so every page may differ.
                let is_elsewhere =
                    |packs: &Packs| packs.directory().parent() != Some(self.store.path());
                let may_be_foreign =
                    self.store.is_replica() || is_elsewhere(old_packs) || is_elsewhere(new_packs);
                if may_be_foreign && !old_packs.agree_with(new_packs) {
                    pages.extend((1..=newer.page_count).map(PageNo));
                } else if old_root != new_root {
                    pages.extend(old_root.differing(&new_root, &old_packs.and(new_packs))?);
                }
            }
            // Only one side has a tree, so all pages of that tree may differ.
            (Some((packs, root)), None) | (None, Some((packs, root))) => {
                pages.extend(Root::EMPTY.differing(&root, packs)?);
            }
            (None, None) => (),
        }
        pages.extend(newer_pages);
        Ok(pages)
    }

    /// Returns the pages that earlier epochs wrote after the snapshot's underlying checkpoint, and
    /// that checkpoint's page tree, if any.
    pub(crate) fn checkpoint_base(&self) -> (Vec<PageNo>, Option<(&Packs, Root)>) {
        match &self.origin {
            Backing::Nothing => (Vec::new(), None),
            Backing::Checkpoint(root) => (
                Vec::new(),
                self.epoch.packs.as_ref().map(|packs| (packs, *root)),
            ),
            Backing::Before(before) => {
                let (mut pages, root) = before.checkpoint_base();
                pages.extend(before.touched());
                (pages, root)
            }
        }
    }

    /// Returns the page tree in the epoch's checkpoint on which the snapshot is based, if any.
    pub(crate) fn checkpoint_root(&self) -> Option<Root> {
        if let Backing::Checkpoint(root) = self.origin {
            Some(root)
        } else {
            None
        }
    }

    /// Returns the pages that the branch or its ancestors wrote in this epoch, in ascending order.
    pub(crate) fn touched(&self) -> Vec<PageNo> {
        let mut pages = self
            .epoch
            .index
            .read()
            .touched(&self.page_lineage[..self.depth]);
        pages.sort_unstable();
        pages.dedup();
        pages
    }

    /// Releases the resident memory of the mapped log and packs, which other snapshots share. Call
    /// this after a large scan; later reads use the operating system's cache.
    pub fn release(&self) {
        self.epoch.log_reader.release();
        if let Some(packs) = &self.epoch.packs {
            packs.release();
        }
    }

    /// Converts the error of a page read. If the snapshot was truncated, reports that instead.
    pub(crate) fn read_error(&self, error: &PageError) -> LogError {
        let path = self.store.path();
        let version = self.version;
        if let Some(truncations) = self.truncations()
            && self.store.is_lost(version, truncations)
        {
            return self.store.lost(version);
        }
        match error.kind {
            PageErrorKind::Io => {
                LogError::io(path, "read a page")(std::io::Error::other(error.to_string()))
            }
            // `Gone` means that a new leader has replaced the commits of the overlay.
            PageErrorKind::Gone => self.store.lost(version),
            PageErrorKind::Corrupt | PageErrorKind::OutOfRange => {
                LogError::corrupt(path, 0, error.to_string())
            }
        }
    }
}
