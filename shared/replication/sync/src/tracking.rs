//! The branch that holds the origin's pages. Its label is the origin's commit that it equals.

use std::sync::Arc;

use maniac_base::{BranchId, PageSource};
use maniac_connection::{Label, has_same_pages, label_of};
use maniac_store::{Snapshot, Store, StoreError};

use crate::error::Result;
use crate::format::Position;

/// The name of the tracking branch.
pub const TRACKING_BRANCH: &str = "maniac/origin";

/// The head of the tracking branch.
pub struct Tracking {
    /// The origin's content as it was last fetched or pushed.
    pub snapshot: Snapshot,
    pub(crate) position: Position,
}

/// The sides that have changed since `main` and the tracking branch last agreed.
#[derive(Clone, Copy, Debug)]
pub struct Divergence {
    /// True if fetched changes have not been merged.
    pub has_incoming: bool,
    /// True if local changes have not been pushed.
    pub has_outgoing: bool,
}

impl Tracking {
    /// Reads the head of the tracking branch, if the store has one.
    ///
    /// # Errors
    /// `Local` if the store cannot be read.
    pub fn read(store: &Arc<Store>) -> Result<Option<Tracking>> {
        let branch = match store.refs().branch(TRACKING_BRANCH) {
            Err(StoreError::NoSuchBranch { .. }) => return Ok(None),
            branch => branch?,
        };
        let (_, snapshot) = store.newest_snapshot(branch.id)?;
        // Before the first fetch or push, the position is 0.
        let label = if branch.commits == 0 {
            Label::default()
        } else {
            label_of(&snapshot)?
        };
        Ok(Some(Tracking {
            snapshot,
            position: position(label),
        }))
    }

    /// Returns the number of the origin's commits that the branch includes.
    pub fn commits(&self) -> u64 {
        self.position.sequence
    }

    /// Compares the branch with a snapshot of `main`.
    ///
    /// # Errors
    /// `Local` if the store cannot be read.
    pub fn divergence(&self, main: &Snapshot) -> Result<Divergence> {
        debug_assert_eq!(main.branch(), BranchId::MAIN);
        if self.commits() == 0 {
            return Ok(Divergence {
                has_incoming: false,
                has_outgoing: main.page_count() > 0,
            });
        }
        // The merge base is the last state on which the two branches agreed.
        let base = main.merge_bases(&self.snapshot)?.newest;
        Ok(Divergence {
            has_incoming: !has_same_pages(&base, &self.snapshot)?,
            has_outgoing: !has_same_pages(&base, main)?,
        })
    }
}

/// Returns true if two versions of the tracking branch differ by one commit, which was pushed as an
/// upgrade.
///
/// # Errors
/// `Local` if the store cannot be read.
pub fn is_upgrade(parent: &Snapshot, commit: &Snapshot) -> Result<bool> {
    let commit = position(label_of(commit)?);
    // An upgrade is marked in the commit's id, so `next` reproduces the id only for one.
    Ok(position(label_of(parent)?).next(commit.id, true) == commit)
}

/// Decodes a label, whose lower half is the sequence number and whose upper half is the id.
fn position(label: Label) -> Position {
    let label = u128::from_le_bytes(label);
    Position {
        sequence: label as u64,
        id: (label >> 64) as u64,
    }
}

pub(crate) fn label(position: Position) -> Label {
    ((u128::from(position.id) << 64) | u128::from(position.sequence)).to_le_bytes()
}
