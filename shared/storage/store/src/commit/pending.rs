//! Commits that were acknowledged before the cluster committed them, as `synchronous` NORMAL and
//! OFF allow. A local read that starts after such a commit must see it, and therefore waits for it.
//!
//! The log's truncation count is part of a commit's identity, because a new leader can remove an
//! uncommitted entry and reuse its version.

use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;
use maniac_log::{Log, TruncationCount};
use parking_lot::Mutex;

use crate::error::StoreError;
use crate::lock::{Task, TaskLock};
use crate::wait::wait_until;

/// The timeout for a process that does not know the node's settings.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The time allowed for the node to restart.
const RESTART: Duration = Duration::from_secs(1);

/// Lets readers wait for commits that were acknowledged before they became visible.
pub(crate) struct PendingCommits {
    log: Arc<Log>,
    /// The last pending commit whose wait timed out, and the log's truncation count at that time.
    overdue: Mutex<Option<(Version, TruncationCount)>>,
}

impl PendingCommits {
    pub(crate) fn new(log: Arc<Log>) -> PendingCommits {
        PendingCommits {
            log,
            overdue: Mutex::default(),
        }
    }

    /// Returns the newest acknowledged version that is not visible yet. Without a cluster, this
    /// costs one atomic load.
    pub(crate) fn newest(&self) -> Option<Version> {
        let head = self.log.head();
        if !head.is_replica() {
            return None;
        }
        // A truncation may have removed acknowledged entries, so count only those still in the log.
        let pending = head.acknowledged().min(head.written());
        (pending > head.visible()).then_some(pending)
    }

    /// Waits until all pending commits are visible or lost. After a timeout, this process does not
    /// wait for the same commits again. `timeout` supplies the cluster's commit timeout, if it is
    /// known.
    pub(crate) fn wait(
        &self,
        timeout: impl FnOnce() -> Option<Duration>,
    ) -> Result<(), StoreError> {
        let Some(pending) = self.newest() else {
            return Ok(());
        };
        let awaited = Some((pending, self.log.truncations()));
        if *self.overdue.lock() == awaited {
            return Ok(());
        }
        // The commits that survive a truncation are still pending, so keep waiting for those.
        let is_over = || self.log.visible() >= pending || self.newest().is_none();
        let timeout = timeout().unwrap_or(TIMEOUT);
        if wait_until(&self.log, Some(timeout.min(RESTART)), is_over)? {
            return Ok(());
        }

        // Only a running node can make the commits visible, so wait longer only if there is one.
        let is_node_running =
            TaskLock::is_taken(&**self.log.disk(), self.log.path(), Task::Node).unwrap_or(true);
        let is_resolved = is_node_running
            && wait_until(&self.log, Some(timeout.saturating_sub(RESTART)), is_over)?;
        if !is_resolved {
            tracing::warn!(version = %pending, "timed out waiting for an acknowledged commit to become visible");
            *self.overdue.lock() = awaited;
        }
        Ok(())
    }
}
