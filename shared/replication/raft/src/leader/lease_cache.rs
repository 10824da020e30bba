//! Keeps a write lease on a node between its transactions, because passing it costs a round trip.
//!
//! The node releases the lease as soon as its writers are idle, or if its time slice has ended and
//! another node waits. See docs/design/cluster.md#write-leases.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;
use maniac_base::BranchId;
use maniac_store::{Lease, Store};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use super::lease::LeaseGrant;

const ROUND_TRIPS_PER_SLICE: u32 = 4;
const MIN_SLICE: Duration = Duration::from_millis(10);
const MAX_SLICE: Duration = Duration::from_millis(800);
/// A lease is idle after this fraction of a slice without a writer.
const IDLE_DIVISOR: u32 = 16;

#[derive(Default)]
pub(crate) struct LeaseCache(Mutex<HashMap<BranchId, CachedLease>>);

struct CachedLease {
    /// The term of the leader that granted the lease.
    term: u64,
    /// Counts the transactions. Each current writer holds a receiver.
    uses: watch::Sender<u64>,
}

/// Returns the *time slice*: how long a node may keep a lease while another one waits.
pub(crate) fn time_slice(round_trip: Duration) -> Duration {
    (round_trip * ROUND_TRIPS_PER_SLICE).clamp(MIN_SLICE, MAX_SLICE)
}

impl LeaseCache {
    /// Returns the lease if this node has kept it from the leader of `term`.
    pub(crate) fn get(&self, branch: BranchId, term: u64) -> Option<Lease> {
        let leases = self.0.lock();
        let CachedLease { uses, .. } = leases.get(&branch).filter(|cached| cached.term == term)?;
        uses.send_modify(|count| *count += 1);
        // The lease stays in use until the writer drops this receiver.
        Some(Box::new(uses.subscribe()))
    }

    /// Gives the lease to no further writer, so that it becomes idle.
    pub(crate) fn evict(&self, branch: BranchId) {
        self.0.lock().remove(&branch);
    }

    /// Keeps a new lease, and returns it for its first writer.
    pub(crate) fn insert(
        self: &Arc<Self>,
        store: Arc<Store>,
        (branch, term): (BranchId, u64),
        grant: LeaseGrant,
        slice: Duration,
    ) -> Lease {
        let cache = self.clone();
        let (uses, first_use) = watch::channel(0);
        self.0.lock().insert(
            branch,
            CachedLease {
                term,
                uses: uses.clone(),
            },
        );

        drop(tokio::spawn(async move {
            let LeaseGrant {
                lease, contended, ..
            } = grant;
            let preempted = async {
                sleep(slice).await;
                contended.await;
            };
            select(
                pin!(preempted),
                pin!(idle(&store, &uses, slice / IDLE_DIVISOR)),
            )
            .await;

            // Admit no further writer, and release the lease when the current ones have finished.
            cache
                .0
                .lock()
                .retain(|_, cached| !cached.uses.same_channel(&uses));
            uses.closed().await;
            drop(lease);
        }));
        Box::new(first_use)
    }
}

/// Returns once no writer has used the lease for `pause`. Writers that wait for a quorum are not
/// idle, because they are likely to write again.
async fn idle(store: &Store, uses: &watch::Sender<u64>, pause: Duration) {
    loop {
        let count = *uses.borrow();
        // This returns when the last writer has dropped its receiver.
        uses.closed().await;
        let written = store.last_written();
        // Wait for the writers' entries to commit, for at most `IDLE_DIVISOR` pauses.
        for _ in 0..IDLE_DIVISOR {
            if store.head() >= written {
                break;
            }
            sleep(pause).await;
        }
        sleep(pause).await;
        // No writer has taken the lease during the wait.
        if *uses.borrow() == count {
            return;
        }
    }
}
