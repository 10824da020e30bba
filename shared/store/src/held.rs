//! Commits that have returned on this machine before its cluster has committed them, as `synchronous` NORMAL and OFF allow.
//!
//! Whoever begins to read after a commit has returned must see it. So such a reader waits until it
//! is committed.

use std::time::Duration;

use maniac_base::{BranchId, Version};

use crate::error::StoreError;
use crate::lock::{Task, TaskLock};
use crate::store::Store;

/// How long a process waits that does not know the node's settings.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long another process has to take the place of the one that ran the node.
const TAKEOVER: Duration = Duration::from_secs(1);

impl Store {
    /// The newest version that has been acknowledged here, unless it is visible. One atomic load without a cluster.
    fn held(&self) -> Option<Version> {
        let head = Some(self.log.head()).filter(|head| head.is_replica())?;
        Some(head.held().min(head.written())).filter(|held| *held > head.visible())
    }

    /// Fails with `Unconfirmed` if this is a copy of a node that may hide acknowledged commits.
    pub fn check_confirmed(&self) -> Result<(), StoreError> {
        match self.log.head().is_unconfirmed() {
            true => Err(StoreError::Unconfirmed { path: self.path().to_owned(), version: self.head() }),
            false => Ok(()),
        }
    }

    /// The newest transaction of a branch up to there, unless it is visible.
    pub fn held_on(&self, branch: BranchId) -> Result<Option<Version>, StoreError> {
        let Some(held) = self.held() else { return Ok(None) };
        self.refresh()?;
        let visited = self.visit_tail(|newest: &mut Option<Version>, unseen| {
            let header = &unseen.entry.header;
            if unseen.commits && header.branch == branch {
                *newest = Some(header.version);
            }
            Ok(header.version < held)
        })?;
        Ok(visited.found)
    }

    /// Returns when all commits are visible that have returned on this machine, or are lost. Without
    /// a majority it gives up as a commit does, and this process waits no more for those.
    pub fn wait_for_held(&self) -> Result<(), StoreError> {
        let Some(held) = self.held() else { return Ok(()) };
        let awaited = Some((held, self.losses()));
        if *self.overdue.lock() == awaited {
            return Ok(());
        }
        // What is left of them after a cut is held still.
        let is_over = || self.head() >= held || self.held().is_none();
        let timeout = self.cluster.get().map_or(PATIENCE, |cluster| cluster.timeout(self));
        let is_over = self.wait_until(Some(timeout.min(TAKEOVER)), is_over)?
            || TaskLock::is_taken(&**self.log.disk(), self.path(), Task::Node).unwrap_or(true)
                && self.wait_until(Some(timeout.saturating_sub(TAKEOVER)), is_over)?;
        if !is_over {
            *self.overdue.lock() = awaited;
        }
        Ok(())
    }
}
