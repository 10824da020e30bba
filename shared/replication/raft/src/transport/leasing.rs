//! Acquires write leases for this node's writers, and grants them as the leader.
//!
//! Between transactions, a node keeps its lease in the [`LeaseCache`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::BranchId;
use maniac_store::Lease;
use tonic::Status;

use super::commit_error::{NO_LEADER, NO_QUORUM};
use super::peer::timed_out;
use super::proposer::Proposer;
use super::{KEEPALIVE_INTERVAL, PEER_TIMEOUT};
use crate::health::MAX_WRITER_LAG;
use crate::leader::lease::{LeaseGrant, Leases};
use crate::leader::lease_cache::{LeaseCache, time_slice};

/// A request stays in the leader's queue for at least this many time slices. The sleeps of a busy
/// handler are shorter, and each new request starts at the end of the queue.
const SLICES_IN_QUEUE: u32 = 3;
const LAGGING: &str = "this node is catching up with the leader";

pub(crate) struct Leasing {
    proposer: Arc<Proposer>,
    /// The leases that this node grants while it leads.
    leases: Leases,
    cache: Arc<LeaseCache>,
}

impl Leasing {
    pub(crate) fn new(proposer: Arc<Proposer>) -> Leasing {
        Leasing {
            proposer,
            leases: Leases::default(),
            cache: Arc::default(),
        }
    }

    /// Acquires a lease without waiting: one that this node has kept, or a free one on the leader.
    pub(crate) fn try_acquire(&self, branch: BranchId) -> Option<Lease> {
        let leads = self.proposer.leads();
        if leads {
            // A leader that has removed itself stays in office briefly, but must not write.
            let is_member = self.proposer.check_member().is_ok();
            if !is_member || !self.proposer.proposals.has_quorum() {
                return None;
            }
        }
        if let Some(lease) = self.cache.get(branch, self.proposer.term()) {
            return Some(lease);
        }
        if !leads {
            // A follower must ask the leader, which means waiting.
            return None;
        }
        self.leases.try_take(branch, self.proposer.id)
    }

    /// Acquires a lease, and waits for the entries of its earlier holders. Returns `None` if
    /// another node keeps it for too long.
    pub(crate) async fn acquire(
        &self,
        branch: BranchId,
        busy_timeout: Duration,
    ) -> Result<Option<Lease>, Status> {
        self.proposer.check_member()?;
        if let Some(lease) = self.try_acquire(branch) {
            return Ok(Some(lease));
        }

        let Proposer {
            id,
            store,
            health,
            reachability,
            ..
        } = &*self.proposer;
        let term = self.proposer.term();
        let slice = time_slice(reachability.round_trip());
        let timeout = busy_timeout.max(slice * SLICES_IN_QUEUE);
        let (leader, address) = self
            .proposer
            .leader()
            .ok_or_else(|| Status::unavailable(NO_LEADER))?;
        let granted = if leader == *id {
            self.grant(branch, leader, timeout).await?
        } else {
            // A node that lags would keep the lease from the others while it catches up.
            if health.is_lagging(term) {
                return Err(Status::unavailable(LAGGING));
            }
            let peer = self.proposer.peers.at(leader, &address)?;
            let request = peer.lease(branch, Some(*id), timeout);
            // If the leader seems to be down, do not wait longer than SQLite's busy handler allows.
            let limit = if self.proposer.is_in_contact_with(leader) {
                Duration::MAX
            } else {
                busy_timeout
            };
            let response = async {
                tokio::time::timeout(limit, request)
                    .await
                    .map_err(timed_out)?
            };
            self.proposer
                .while_leads(leader, &address, response)
                .await?
        };
        let Some(grant) = granted else {
            return Ok(None);
        };

        // The writer must build on the earlier holders' entries, so wait until they have arrived.
        let deadline = Instant::now() + MAX_WRITER_LAG;
        if !self.proposer.receives(grant.written, deadline).await {
            health.record_lag(term, grant.written);
            return Err(Status::unavailable(LAGGING));
        }
        Ok(Some(self.cache.insert(
            store.clone(),
            (branch, term),
            grant,
            slice,
        )))
    }

    /// Makes the next writer ask the leader again, after a commit has failed.
    pub(crate) fn evict(&self, branch: BranchId) {
        self.cache.evict(branch);
    }

    /// Grants a lease to `node`. Fails unless this node leads.
    pub(crate) async fn grant(
        &self,
        branch: BranchId,
        node: u64,
        timeout: Duration,
    ) -> Result<Option<LeaseGrant>, Status> {
        if !self.proposer.leads() {
            return Err(Status::unavailable(NO_LEADER));
        }
        if !self.proposer.proposals.has_quorum() {
            return Err(Status::unavailable(NO_QUORUM));
        }
        if self.proposer.has_lost_contact_with(node) {
            return Err(Status::unavailable(
                "the leader cannot reach this node: check its address and its firewall",
            ));
        }

        let granted = self
            .leases
            .take(&self.proposer.store, branch, node, timeout)
            .await;
        // The leadership may have ended during the wait.
        if !self.proposer.leads() {
            return Err(Status::unavailable(NO_LEADER));
        }
        Ok(granted)
    }

    /// Returns when a node can no longer use or release its lease. A report of a failed link may
    /// predate the grant, so it counts only after a new probe.
    pub(crate) async fn holder_lost(&self, node: u64) {
        let granted_at = Instant::now();
        let is_cut_off = || {
            granted_at.elapsed() > KEEPALIVE_INTERVAL + PEER_TIMEOUT
                && self
                    .proposer
                    .reachability
                    .is_link_down(node, self.proposer.id)
        };
        loop {
            tokio::time::sleep(KEEPALIVE_INTERVAL).await;
            if self.proposer.has_lost_contact_with(node) || is_cut_off() {
                return;
            }
        }
    }

    /// Lets the open transactions of all nodes finish, and admits no others while the result is
    /// held.
    pub(crate) async fn drain(&self) -> Lease {
        let slice = time_slice(self.proposer.reachability.round_trip());
        self.leases
            .drain(MAX_WRITER_LAG + slice * SLICES_IN_QUEUE)
            .await
    }
}
