//! The tasks that keep a node's `Health` up to date until the node stops.
//!
//! A *default read* is one that does not ask the leader, but relies on this node's last
//! confirmation.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::admin::Admin;
use crate::health::MAX_WRITER_LAG;
use crate::transport::Proposer;

const INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Asks the leader for a version that a quorum confirms, and waits until that is visible here.
/// Default reads may then use the node until `read_bound` after the question.
pub(crate) async fn check_lag(proposer: Arc<Proposer>, read_bound: Duration) {
    let Proposer { store, health, .. } = &*proposer;
    loop {
        let asked_at = Instant::now();
        let current_until_ns = store.disk().monotonic_ns() + read_bound.as_nanos() as u64;
        let Ok(Ok(version)) = timeout(read_bound / 2, proposer.confirmed_head()).await else {
            sleep(POLL_INTERVAL).await;
            continue;
        };
        while store.head() < version {
            // While a lag is recorded, this node takes no write lease.
            if asked_at.elapsed() > MAX_WRITER_LAG || !health.report.lock().has_caught_up {
                health.record_lag(proposer.term(), version);
            }
            sleep(POLL_INTERVAL).await;
        }
        store.log().head().set_current_until(current_until_ns);

        // The cluster cannot tolerate the next failure before a new member votes, so a joining node
        // does not report itself as caught up.
        let is_joining = store.log().replica().is_joining();
        health.report.lock().has_caught_up = !is_joining;
        let interval = if is_joining { POLL_INTERVAL } else { INTERVAL };
        sleep(interval.saturating_sub(asked_at.elapsed())).await;
    }
}

/// Reports an invalid certificate, and the corruption that any process has found in the store. A
/// leader with either transfers its leadership.
pub(crate) async fn check_defects(admin: Arc<Admin>) {
    let Proposer {
        store,
        peers,
        health,
        ..
    } = &*admin.proposer;
    let mut last_corruption = None;
    let tls = peers.tls.as_deref();
    loop {
        let corruption = store.corruption_marker().read();
        let has_changed = corruption != last_corruption;
        last_corruption = corruption.clone();
        if has_changed && corruption.is_some() {
            let store = store.clone();
            // The error may have been transient, or the files may have been repaired since, so
            // check the store again.
            drop(spawn_blocking(move || store.fsck().check()));
        }

        let advice = "Stop the node and its applications, delete its store, and let it join again";
        let defect = match corruption {
            Some(reason) => Some(format!("this node's copy is corrupt: {reason}. {advice}")),
            None => tls
                .and_then(|tls| tls.defect())
                .map(|defect| format!("other nodes refuse {defect}: renew it")),
        };
        let must_resign = defect.is_some() && admin.proposer.leads();
        health.report.lock().certificate_expiry = tls.and_then(|tls| tls.current().expiry());
        health.report.lock().defect = defect;
        if must_resign {
            let admin = admin.clone();
            drop(spawn_blocking(move || admin.resign()).await);
        }
        sleep(INTERVAL).await;
    }
}
