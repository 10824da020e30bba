//! Selects the stored page trees with which a new one shares its pages.
//!
//! ```text
//!   main   checkpoint ──> fork point ──> tag ──> head      each tree is an update of the one
//!   dev                       └──> head                    before it, so write the oldest first
//! ```
//!
//! Any stored tree is described by a [`Pin`] here, even that of a head.

use std::collections::BTreeMap;
use std::sync::Arc;

use maniac_base::{PageNo, PageSource, Version};
use maniac_chunk::{Root, Writer};

use crate::epoch::Epoch;
use crate::error::StoreError;
use crate::index::{Index, Point};
use crate::manifests::manifest::Pin;
use crate::snapshot::Snapshot;

/// A manifest does not say which merges were fast-forwards, so this many recent ones are tried.
const MAX_SOURCES: usize = 4;

/// A plan for writing a tree as an update of a stored one.
pub(crate) struct Update {
    pub base: Root,
    /// The pages that may differ from `base`, in ascending order.
    pub changed: Vec<PageNo>,
    /// Other trees that may have these pages.
    pub similar: Vec<Root>,
}

impl Update {
    /// Compares every page of `snapshot` with the `similar` trees, of which the first is the base.
    pub(crate) fn of_all_pages(snapshot: &Snapshot, similar: Vec<Root>) -> Update {
        let base = similar.first().copied().unwrap_or(Root::EMPTY);
        Update {
            base,
            changed: (1..=snapshot.page_count()).map(PageNo).collect(),
            similar,
        }
    }

    /// Writes the changed pages of `snapshot`, and returns the root of the new tree.
    pub(crate) fn write(
        &self,
        snapshot: &Snapshot,
        writer: &mut Writer,
    ) -> Result<Root, StoreError> {
        let mut read = |no: PageNo| {
            snapshot
                .page(no)
                .map_err(|error| snapshot.read_error(&error).into())
        };
        writer.update_sharing(
            &self.base,
            &self.similar,
            snapshot.page_count(),
            &self.changed,
            &mut read,
        )
    }
}

/// The trees in a set of packs, by the commit that they show.
#[derive(Default)]
pub(crate) struct StoredTrees {
    trees: BTreeMap<Point, Pin>,
    /// The tree that was inserted last, which is the relative of last resort.
    last: Option<Pin>,
}

impl StoredTrees {
    pub(crate) fn new(index: &Index, trees: impl Iterator<Item = Pin>) -> StoredTrees {
        let mut stored = StoredTrees::default();
        for tree in trees {
            stored.insert(index, tree);
        }
        stored
    }

    /// Registers a tree, unless it is empty or its commit already has one.
    pub(crate) fn insert(&mut self, index: &Index, tree: Pin) {
        if tree.root.pages > 0 {
            let commit = index.owner((tree.branch, tree.version));
            let stored = self.trees.entry(commit).or_insert(tree);
            self.last = Some(*stored);
        }
    }

    pub(crate) fn get(&self, index: &Index, commit: Point) -> Option<Root> {
        self.trees.get(&index.owner(commit)).map(|tree| tree.root)
    }

    /// Returns the *relatives* of `point`: the trees that are likely to have its pages, such as
    /// those of its branch's earlier versions. The most likely one comes first.
    pub(crate) fn relatives(&self, index: &Index, point: Point) -> Vec<Pin> {
        let (branch, at) = index.owner(point);
        // The sources of the branch's recent merges may have supplied its pages.
        let merges = index
            .branch_or_dropped(branch)
            .map_or(&[][..], |state| state.merges_up_to(at));
        let sources = merges
            .iter()
            .rev()
            .take(MAX_SOURCES)
            .map(|&(_, source, of)| (source, of));
        let points = [point].into_iter().chain(sources);
        points
            .flat_map(|at| [self.before(index, at), self.after(index, at)])
            .flatten()
            .chain(self.last)
            .collect()
    }

    /// Returns the newest tree from which commits lead to the pages of `point`.
    fn before(&self, index: &Index, (branch, at): Point) -> Option<Pin> {
        index
            .page_lineage(branch, at)
            .into_iter()
            .find_map(|(branch, limit)| {
                // A fast-forward has replaced all pages, so the branch's earlier trees do not lead
                // here.
                let since = index.last_fast_forward(branch, limit).unwrap_or_default();
                self.trees
                    .range((branch, since)..=(branch, limit))
                    .next_back()
                    .map(|(_, tree)| *tree)
            })
    }

    /// Returns the oldest tree at or after `point`, on the nearest branch of its lineage that has
    /// one.
    fn after(&self, index: &Index, (branch, at): Point) -> Option<Pin> {
        index
            .page_lineage(branch, at)
            .into_iter()
            .find_map(|(branch, limit)| {
                self.trees
                    .range((branch, limit)..=(branch, Version(u64::MAX)))
                    .next()
                    .map(|(_, tree)| *tree)
            })
    }

    /// Plans the tree of a snapshot of `epoch`. `origin` is the snapshot's tree in the epoch's
    /// checkpoint, if the new tree may refer to that.
    pub(crate) fn plan(
        &self,
        epoch: &Arc<Epoch>,
        snapshot: &Snapshot,
        origin: Option<Root>,
    ) -> Result<Update, StoreError> {
        let relatives = {
            let index = epoch.index.read();
            let point = (snapshot.branch(), snapshot.version());
            // This very commit is stored already.
            if let Some(base) = self.get(&index, point) {
                return Ok(Update {
                    base,
                    changed: Vec::new(),
                    similar: Vec::new(),
                });
            }
            if let Some(base) = origin
                && self.before(&index, point).is_none()
            {
                // No stored tree leads to these pages: they descend from a bulk tree. Update that.
                drop(index);
                return Ok(Update {
                    base,
                    changed: snapshot.touched(),
                    similar: Vec::new(),
                });
            }
            self.relatives(&index, point)
        };
        let similar = relatives.iter().map(|tree| tree.root).collect();
        // If the nearest relative can still be opened as the same snapshot, the index knows which
        // pages differ, and the others need not be read.
        if let Some(base) = relatives.first()
            && let Some(base_snapshot) = unless_pruned(Snapshot::from_epoch(
                snapshot.store(),
                epoch,
                base.branch,
                base.at,
            ))?
            && (base_snapshot.version(), base_snapshot.page_count())
                == (base.version, base.root.pages)
        {
            return Ok(Update {
                base: base.root,
                changed: base_snapshot.differing_pages(snapshot)?,
                similar,
            });
        }
        // A page that was lost with the start of the log fails here, instead of becoming zeroes.
        Ok(Update::of_all_pages(snapshot, similar))
    }
}

/// Returns `None` for a version that is no longer stored.
pub(crate) fn unless_pruned(
    snapshot: Result<Snapshot, StoreError>,
) -> Result<Option<Snapshot>, StoreError> {
    match snapshot {
        Err(StoreError::HistoryPruned { .. } | StoreError::BeforeHistory { .. }) => Ok(None),
        snapshot => snapshot.map(Some),
    }
}
