//! Whose turn it is to write on a branch, among the nodes. The leader serves them in the order of asking.
//!
//! Leases are in the leader's memory alone. They only spare writers a commit that would be refused, so none is missed when
//! another node leads. See docs/design/057-turns-between-nodes.md.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, Version};
use maniac_store::Lease;
use parking_lot::Mutex;

pub struct Granted {
    pub lease: Lease,
    /// How far the leader's log went then: it has what the writers before have proposed.
    pub written: Version,
}

#[derive(Default)]
pub struct Leases(Mutex<HashMap<BranchId, Queue>>);

#[derive(Clone, Default)]
struct Queue {
    lock: Arc<tokio::sync::Mutex<()>>,
    /// The node that got it last.
    holder: Arc<Mutex<Option<u64>>>,
}

impl Leases {
    fn queue(&self, branch: BranchId) -> Queue {
        self.0.lock().entry(branch).or_default().clone()
    }

    /// Nothing if somebody has it.
    pub fn try_take(&self, branch: BranchId, node: u64) -> Option<Lease> {
        let Queue { lock, holder } = self.queue(branch);
        let taken = lock.try_lock_owned().ok()?;
        *holder.lock() = Some(node);
        Some(Box::new(taken))
    }

    /// Nothing if another node has it for longer than `patience`.
    pub async fn take(&self, branch: BranchId, node: u64, patience: Duration) -> Option<Lease> {
        let Queue { lock, holder } = self.queue(branch);
        let taken = tokio::time::timeout(patience, lock.lock_owned()).await.ok();
        let mut holder = holder.lock();
        // A node has one writer a branch. If it asks again, the one before is gone, and its connection has yet to end.
        if taken.is_none() && *holder != Some(node) {
            return None;
        }
        *holder = Some(node);
        Some(Box::new(taken))
    }
}
