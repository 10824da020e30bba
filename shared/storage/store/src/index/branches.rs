//! The state of a branch in the index.
//!
//! An index covers the log after one checkpoint.

use maniac_base::{BranchId, Version};
use maniac_chunk::Root;

use super::frames::NewestFrames;
use crate::manifests::manifest::BranchRecord;

/// A branch at a version.
pub(crate) type Point = (BranchId, Version);

/// A branch as an index knows it: its state at the checkpoint, and its commits since.
pub(crate) struct BranchState {
    pub name: String,
    pub parent: Option<BranchId>,
    /// The parent's version from which the branch starts.
    pub fork: Version,
    pub created_ms: i64,
    pub dropped: bool,
    /// Its state at the index's checkpoint, if it existed then.
    pub(super) at_checkpoint: Option<AtCheckpoint>,
    /// Versions of the transactions on this branch since, in order.
    pub(super) commits: Vec<Version>,
    /// The version of each merge commit, with the branch and version that it merged.
    pub(super) merges: Vec<(Version, BranchId, Version)>,
    /// The commits since the index's checkpoint that have replaced all pages by those of a source.
    pub(super) fast_forwards: Vec<(Version, FastForward)>,
    /// The newest copy in the log of each page that the branch has written since the checkpoint.
    pub(super) newest_frames: NewestFrames,
}

/// The pages that a fast-forward takes. A *fast-forward* is a commit that takes all pages of
/// another version or of a checkpoint, without copying them.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum FastForward {
    Merged(BranchId, Version),
    /// The bulk tree of the index's checkpoint.
    Bulk(Root),
}

pub(super) struct AtCheckpoint {
    pub(super) head: Version,
    commits: u64,
    pub(super) root: Root,
}

impl BranchState {
    pub(super) fn new(
        name: String,
        parent: Option<BranchId>,
        fork: Version,
        created_ms: i64,
    ) -> BranchState {
        BranchState {
            name,
            parent,
            fork,
            created_ms,
            dropped: false,
            at_checkpoint: None,
            commits: Vec::new(),
            merges: Vec::new(),
            fast_forwards: Vec::new(),
            newest_frames: NewestFrames::default(),
        }
    }

    /// Returns the state of a branch as a manifest records it, without later commits.
    pub(super) fn at_checkpoint(branch: &BranchRecord) -> BranchState {
        let BranchRecord {
            name,
            parent,
            fork,
            created_ms,
            dropped,
            head,
            commits,
            merges,
            root,
        } = branch.clone();
        let at_checkpoint = Some(AtCheckpoint {
            head,
            commits,
            root,
        });
        BranchState {
            dropped,
            at_checkpoint,
            merges,
            ..BranchState::new(name, parent, fork, created_ms)
        }
    }

    /// Returns the placeholder for a forgotten branch: dropped, nameless and without pages.
    pub(super) fn forgotten() -> BranchState {
        let at_checkpoint = Some(AtCheckpoint {
            head: Version(0),
            commits: 0,
            root: Root::EMPTY,
        });
        BranchState {
            dropped: true,
            at_checkpoint,
            ..BranchState::new(String::new(), None, Version(0), 0)
        }
    }

    pub(crate) fn fork_point(&self) -> Option<Point> {
        Some((self.parent?, self.fork))
    }

    /// Returns the newest commit: from the index, else from the checkpoint, else the fork point.
    pub(crate) fn head(&self) -> Version {
        let before = self
            .at_checkpoint
            .as_ref()
            .map_or(self.fork, |checkpoint| checkpoint.head);
        self.commits.last().copied().unwrap_or(before)
    }

    /// Returns the head at the index's checkpoint, if the branch existed then.
    pub(crate) fn checkpoint_head(&self) -> Option<Version> {
        self.at_checkpoint
            .as_ref()
            .map(|checkpoint| checkpoint.head)
    }

    /// Returns the page tree at the index's checkpoint, if the branch existed then.
    pub(crate) fn root(&self) -> Option<Root> {
        self.at_checkpoint
            .as_ref()
            .map(|checkpoint| checkpoint.root)
    }

    pub(crate) fn commit_count(&self) -> u64 {
        self.at_checkpoint
            .as_ref()
            .map_or(0, |checkpoint| checkpoint.commits)
            + self.commits.len() as u64
    }

    /// Returns the version of each merge commit, with the branch and version that it merged.
    pub(crate) fn merges(&self) -> &[(Version, BranchId, Version)] {
        &self.merges
    }

    /// Returns the merges at or before `at`.
    pub(crate) fn merges_up_to(&self, at: Version) -> &[(Version, BranchId, Version)] {
        &self.merges[..self.merges.partition_point(|(version, ..)| *version <= at)]
    }

    /// Returns the number of fast-forwards since the index's checkpoint.
    pub(crate) fn fast_forward_count(&self) -> usize {
        self.fast_forwards.len()
    }

    /// Returns the newest indexed fast-forward at or before `at`, with its source.
    pub(super) fn fast_forward_at(&self, at: Version) -> Option<(Version, FastForward)> {
        self.fast_forwards
            .iter()
            .rfind(|(version, ..)| *version <= at)
            .copied()
    }

    /// Returns the branch's own newest indexed commit at or before `at`.
    pub(super) fn commit_at(&self, at: Version) -> Option<Version> {
        // Most reads are of the head, so try the newest commit before searching.
        if let Some(newest) = self.commits.last().filter(|newest| **newest <= at) {
            return Some(*newest);
        }
        let n = self.commits.partition_point(|version| *version <= at);
        n.checked_sub(1).map(|n| self.commits[n])
    }

    /// Returns the branch's first indexed commit after `version`.
    pub(crate) fn commit_after(&self, version: Version) -> Option<Version> {
        self.commits
            .get(self.commits.partition_point(|commit| *commit <= version))
            .copied()
    }
}
