//! What the index knows of a branch.

use maniac_base::{BranchId, Version};
use maniac_chunk::Root;

use super::frames::Heads;
use crate::manifests::manifest::BranchAt;

pub struct BranchState {
    pub name: String,
    pub parent: Option<BranchId>,
    pub fork: Version,
    pub created_ms: i64,
    pub dropped: bool,
    /// What it was at the checkpoint that the index starts with, if it was there.
    pub(super) at_checkpoint: Option<AtCheckpoint>,
    /// Versions of the transactions on this branch since, in order.
    pub(super) commits: Vec<Version>,
    /// The transactions among them that merged another branch, and what of it.
    pub(super) merges: Vec<(Version, BranchId, Version)>,
    pub(super) heads: Heads,
}

/// A branch at a checkpoint.
pub(super) struct AtCheckpoint {
    /// The version that it showed.
    pub(super) head: Version,
    commits: u64,
    pub(super) root: Root,
}

impl BranchState {
    pub(super) fn new(name: String, parent: Option<BranchId>, fork: Version, created_ms: i64) -> BranchState {
        BranchState {
            name,
            parent,
            fork,
            created_ms,
            dropped: false,
            at_checkpoint: None,
            commits: Vec::new(),
            merges: Vec::new(),
            heads: Heads::default(),
        }
    }

    pub(super) fn at_checkpoint(branch: &BranchAt) -> BranchState {
        let BranchAt { name, parent, fork, created_ms, dropped, head, commits, merges, root } = branch.clone();
        let at_checkpoint = Some(AtCheckpoint { head, commits, root });
        BranchState { dropped, at_checkpoint, merges, ..BranchState::new(name, parent, fork, created_ms) }
    }

    /// The newest version of this branch.
    pub fn head(&self) -> Version {
        let before = self.at_checkpoint.as_ref().map_or(self.fork, |at| at.head);
        self.commits.last().copied().unwrap_or(before)
    }

    /// What it showed at the checkpoint that the index starts with, if it was there.
    pub fn shown_before(&self) -> Option<Version> {
        self.at_checkpoint.as_ref().map(|at| at.head)
    }

    /// Its pages at the checkpoint that the index starts with, if it was there.
    pub fn root(&self) -> Option<Root> {
        self.at_checkpoint.as_ref().map(|at| at.root)
    }

    /// How many transactions were committed on it.
    pub fn commit_count(&self) -> u64 {
        self.at_checkpoint.as_ref().map_or(0, |at| at.commits) + self.commits.len() as u64
    }

    /// The transactions that merged another branch, and what of it.
    pub fn merges(&self) -> &[(Version, BranchId, Version)] {
        &self.merges
    }

    /// The branch's newest transaction at or below `at`, if it has one of its own there.
    pub(super) fn commit_at(&self, at: Version) -> Option<Version> {
        if let Some(newest) = self.commits.last().filter(|newest| **newest <= at) {
            return Some(*newest);
        }
        let n = self.commits.partition_point(|version| *version <= at);
        n.checked_sub(1).map(|n| self.commits[n])
    }

    /// The transaction that followed a version.
    pub fn commit_after(&self, version: Version) -> Option<Version> {
        self.commits.get(self.commits.partition_point(|commit| *commit <= version)).copied()
    }
}
