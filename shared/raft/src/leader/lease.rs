//! Write leases, which let one node at a time write to a branch. They are granted in FIFO order.
//!
//! Leases exist only in the leader's memory. They merely avoid commit conflicts, so losing them in
//! an election is safe. See docs/design/057-turns-between-nodes.md.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, Version};
use maniac_store::Lease;
use parking_lot::Mutex;

pub struct LeaseGrant {
    pub lease: Lease,
    /// The end of the leader's log at the grant, which includes the earlier holders' entries.
    pub written: Version,
}

#[derive(Default)]
pub struct Leases(Mutex<HashMap<BranchId, Queue>>);

#[derive(Clone, Default)]
struct Queue {
    lock: Arc<tokio::sync::Mutex<()>>,
    /// The node that was granted the lease last.
    holder: Arc<Mutex<Option<u64>>>,
}

impl Leases {
    fn queue(&self, branch: BranchId) -> Queue {
        self.0.lock().entry(branch).or_default().clone()
    }

    /// Returns `None` if the lease is held.
    pub fn try_take(&self, branch: BranchId, node: u64) -> Option<Lease> {
        let Queue { lock, holder } = self.queue(branch);
        let taken = lock.try_lock_owned().ok()?;
        *holder.lock() = Some(node);
        Some(Box::new(taken))
    }

    /// Waits for the lease. Returns `None` if another node still holds it after the timeout.
    pub async fn take(&self, branch: BranchId, node: u64, timeout: Duration) -> Option<Lease> {
        let Queue { lock, holder } = self.queue(branch);
        let taken = tokio::time::timeout(timeout, lock.lock_owned()).await.ok();
        let mut holder = holder.lock();
        // A node has one writer per branch. If the holder asks again, its previous writer has
        // exited and only that writer's connection is still open.
        if taken.is_none() && *holder != Some(node) {
            return None;
        }
        *holder = Some(node);
        Some(Box::new(taken))
    }
}
