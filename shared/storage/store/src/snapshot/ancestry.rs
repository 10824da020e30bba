//! Relates snapshots through forks and merges.

use std::collections::BTreeMap;

use maniac_base::{BranchId, Version};

use super::Snapshot;
use crate::error::StoreError;
use crate::index::{MergedBranch, Parents};

/// The common ancestors of two snapshots that no other common ancestor includes.
#[derive(Clone)]
pub struct MergeBases {
    /// The newest stored base, or the fork point if all bases are pruned.
    pub newest: Snapshot,
    /// The other stored bases. They exist if both sides have merged the same independent branches.
    pub others: Vec<Snapshot>,
    /// The versions of the bases that are no longer stored.
    pub pruned: Vec<Version>,
    /// True if the other snapshot has no commits of its own that this one lacks. Otherwise a merge
    /// must be recorded even if those commits cancel out, so that they are not merged again.
    pub is_up_to_date: bool,
}

impl Snapshot {
    /// Returns the merge bases: the newest snapshots whose changes both include, by fork or by
    /// merge.
    ///
    /// # Errors
    /// `HistoryPruned` if neither a base nor the fork point is stored.
    pub fn merge_bases(&self, other: &Snapshot) -> Result<MergeBases, StoreError> {
        self.merge_bases_with(std::slice::from_ref(other))
    }

    /// Returns the merge bases of this snapshot and a merge of `merged`, which must not be empty.
    ///
    /// # Errors
    /// As for [`Snapshot::merge_bases`].
    pub fn merge_bases_with(&self, merged: &[Snapshot]) -> Result<MergeBases, StoreError> {
        self.store.epochs().retry_if_pruned(|| {
            let epoch = self.store.epochs().current();
            let ours = self.point();
            let theirs = Vec::from_iter(merged.iter().map(Snapshot::point));
            // Fail if a branch was dropped so long ago that its forks and merges are no longer
            // recorded.
            for point in theirs.iter().chain([&ours]) {
                self.store
                    .epochs()
                    .check_remembered(&epoch.index.read(), *point)?;
            }
            let points = epoch.index.read().merge_bases(ours, &theirs);
            // This is true if `merged` has no commits of its own that this snapshot lacks.
            let is_up_to_date = theirs
                .iter()
                .all(|point| epoch.index.read().is_up_to_date(ours, *point));

            // Open the bases. If all are pruned, fall back to the fork point.
            let mut others = Vec::new();
            let mut pruned = Vec::new();
            for point in points {
                match self.ancestor(point)? {
                    Some(base) => others.push(base),
                    None => pruned.push(point.1),
                }
            }
            let newest = if others.is_empty() {
                Snapshot::from_epoch(
                    &self.store,
                    &epoch,
                    self.branch,
                    self.fork_point(&merged[0]),
                )?
            } else {
                others.remove(0)
            };
            Ok(MergeBases {
                newest,
                others,
                pruned,
                is_up_to_date,
            })
        })
    }

    /// Returns an earlier version of any branch, even a dropped one, or `None` if it is pruned.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn ancestor(
        &self,
        (branch, version): (BranchId, Version),
    ) -> Result<Option<Snapshot>, StoreError> {
        self.store.epochs().retry_if_pruned(|| {
            let epoch = self.store.epochs().current();
            // A checkpoint keeps no pages of a dropped branch, unless a merge may need them as a
            // base.
            let is_discarded = epoch.index.read().is_discarded((branch, version));
            if is_discarded {
                return Ok(None);
            }
            match Snapshot::from_epoch(&self.store, &epoch, branch, version) {
                Ok(snapshot) => Ok(Some(snapshot)),
                Err(StoreError::HistoryPruned { .. }) => Ok(None),
                Err(error) => Err(error),
            }
        })
    }

    /// Returns the snapshot that this one's commit has merged. Returns `None` if that commit is no
    /// merge, or if its source is pruned.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn merged(&self) -> Result<Option<Snapshot>, StoreError> {
        let epoch = self.store.epochs().current();
        let source = epoch.index.read().merged_by(&self.lineage, self.version);
        match source {
            Some(point) => self.ancestor(point),
            None => Ok(None),
        }
    }

    /// Returns the graph of all paths from `ancestor` to this snapshot, which are its first and its
    /// last node. The graph is empty if there is no path.
    pub fn paths_from(&self, ancestor: &Snapshot) -> BTreeMap<(Version, BranchId), Parents> {
        self.store
            .epochs()
            .current()
            .index
            .read()
            .paths(ancestor.point(), self.point())
    }

    /// Returns true if any path from `ancestor` to this snapshot has a merge.
    pub fn has_merge_since(&self, ancestor: &Snapshot) -> bool {
        self.paths_from(ancestor)
            .values()
            .any(|parents| matches!(parents, Parents::Merge(_)))
    }

    /// Returns true if this snapshot includes the changes of `other`, by forks or by merges.
    pub fn includes(&self, other: &Snapshot) -> bool {
        self.store
            .epochs()
            .current()
            .index
            .read()
            .includes(self.point(), other.point())
    }

    /// Returns the newest version of `main` that this snapshot includes, by forks or by merges.
    pub fn newest_of_main(&self) -> Version {
        let epoch = self.store.epochs().current();
        epoch.index.read().newest_of_main(self.point())
    }

    fn point(&self) -> (BranchId, Version) {
        (self.branch, self.version)
    }

    /// Returns the commit that merged `ancestor` into this lineage, unless it is in the lineage
    /// itself.
    pub fn merge_of(&self, ancestor: &Snapshot) -> Option<Version> {
        self.store
            .epochs()
            .current()
            .index
            .read()
            .merge_of(&self.lineage, (ancestor.branch(), ancestor.version))
    }

    /// Returns the merged branches, even dropped ones, whose names are `wanted`.
    pub fn merged_branches(&self, wanted: &dyn Fn(&str) -> bool) -> Vec<MergedBranch> {
        self.store
            .epochs()
            .current()
            .index
            .read()
            .merged_branches(&self.lineage, wanted)
    }

    /// Returns the version at which the two lineages forked, ignoring later merges.
    pub fn fork_point(&self, other: &Snapshot) -> Version {
        let limit = |id| {
            other
                .lineage
                .iter()
                .find(|(branch, _)| *branch == id)
                .map(|(_, at)| *at)
        };
        // The nearest branch that both lineages have is shared up to the lower of their two limits.
        let fork = self
            .lineage
            .iter()
            .find_map(|&(branch, at)| Some(at.min(limit(branch)?)));
        fork.unwrap_or(Version(0))
    }
}
