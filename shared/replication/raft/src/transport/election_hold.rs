//! Postpones elections while the leader replicates a large entry.
//!
//! Raft neither sends nor answers heartbeats while it appends. If that takes longer than the
//! election timeout, every leader would be deposed before it could commit the entry. The leader
//! therefore signals outside of Raft that it is alive, and the nodes refuse votes meanwhile, which
//! is always safe.

use std::time::Instant;

use futures_util::future::join_all;
use parking_lot::Mutex;

use super::peer::Peer;
use super::{KEEPALIVE_INTERVAL, PEER_TIMEOUT};

/// Smaller entries are appended well within the election timeout.
pub(crate) const LARGE_ENTRY: usize = 16 << 20;

/// The time of the leader's last signal.
#[derive(Default)]
pub(crate) struct ElectionHold(Mutex<Option<Instant>>);

impl ElectionHold {
    pub(crate) fn renew(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    pub(crate) fn is_active(&self) -> bool {
        self.0
            .lock()
            .is_some_and(|signal| signal.elapsed() < PEER_TIMEOUT)
    }

    /// Renews the hold on this node and its peers, once.
    pub(crate) async fn signal(&self, peers: &[Peer]) {
        let period = KEEPALIVE_INTERVAL / 2;
        let started = tokio::time::Instant::now();
        self.renew();
        join_all(peers.iter().map(|peer| peer.hold_elections(period))).await;
        tokio::time::sleep_until(started + period).await;
    }
}
