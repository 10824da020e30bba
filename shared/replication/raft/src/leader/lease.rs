//! Write leases, which let one node at a time write to a branch. They are granted in FIFO order.
//!
//! Leases exist only in the leader's memory. They merely avoid commit conflicts, so losing them in
//! an election is safe. See docs/design/cluster.md#write-leases.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use maniac_base::{BranchId, Version};
use maniac_store::{Lease, Store};
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, watch};

pub(crate) struct LeaseGrant {
    pub lease: Lease,
    /// The end of the leader's log at the grant, which includes the earlier holders' entries.
    pub written: Version,
    /// Completes when another node has asked for the lease, or the lease is lost.
    pub contended: BoxFuture<'static, ()>,
}

#[derive(Default)]
pub(crate) struct Leases(Mutex<HashMap<BranchId, Queue>>);

#[derive(Clone, Default)]
struct Queue {
    lock: Arc<tokio::sync::Mutex<()>>,
    /// The node that was granted the lease last.
    holder: Arc<Mutex<Option<u64>>>,
    /// Signalled by each request.
    requests: watch::Sender<()>,
    /// Each waiting request holds a receiver.
    waiters: watch::Sender<()>,
}

impl Queue {
    /// Asks the holder to release the lease, and waits for it. Returns `None` after the timeout.
    async fn wait(&self, timeout: Duration) -> Option<OwnedMutexGuard<()>> {
        let _waiter = self.waiters.subscribe();
        self.requests.send_replace(());
        tokio::time::timeout(timeout, self.lock.clone().lock_owned())
            .await
            .ok()
    }
}

impl Leases {
    fn queue(&self, branch: BranchId) -> Queue {
        let mut queues = self.0.lock();
        // Holders and waiters have a reference to the lock. Remove the queues that have none,
        // because their branches may have been dropped.
        queues.retain(|id, queue| *id == branch || Arc::strong_count(&queue.lock) > 1);
        queues.entry(branch).or_default().clone()
    }

    /// Returns `None` if the lease is held.
    pub(crate) fn try_take(&self, branch: BranchId, node: u64) -> Option<Lease> {
        let Queue { lock, holder, .. } = self.queue(branch);
        let guard = lock.try_lock_owned().ok()?;
        *holder.lock() = Some(node);
        Some(Box::new(guard))
    }

    /// Waits for the lease. Returns `None` if another node still holds it after the timeout.
    pub(crate) async fn take(
        &self,
        store: &Store,
        branch: BranchId,
        node: u64,
        timeout: Duration,
    ) -> Option<LeaseGrant> {
        let queue = self.queue(branch);
        let guard = queue.wait(timeout).await;
        let mut holder = queue.holder.lock();
        // A node has one writer per branch. If the holder asks again, its previous writer has
        // exited and only that writer's connection is still open.
        if guard.is_none() && *holder != Some(node) {
            return None;
        }
        *holder = Some(node);

        let mut requests = queue.requests.subscribe();
        // The lease is contended from the start if others wait, or the old guard still exists.
        if queue.waiters.receiver_count() > 0 || guard.is_none() {
            requests.mark_changed();
        }
        let contended = Box::pin(async move { requests.changed().await.unwrap_or_default() });
        Some(LeaseGrant {
            lease: Box::new(guard),
            written: store.last_written(),
            contended,
        })
    }

    /// Takes all leases that become free within `timeout`.
    pub(crate) async fn drain(&self, timeout: Duration) -> Lease {
        let queues: Vec<_> = self.0.lock().values().cloned().collect();
        let take = |queue: Queue| async move {
            let guard = queue.wait(timeout).await;
            if guard.is_some() {
                *queue.holder.lock() = None;
            }
            guard
        };
        Box::new(join_all(queues.into_iter().map(take)).await)
    }
}
