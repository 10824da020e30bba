//! The tasks that keep a node's `Health` up to date until the node stops.

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::Version;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::admin::Admin;
use crate::health::MAX_WRITER_LAG;
use crate::transport::{PEER_TIMEOUT, Proposer};

const INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Asks the leader for its version, and measures how long that takes to become visible here.
pub async fn check_lag(proposer: Arc<Proposer>) {
    let Proposer { store, health, .. } = &*proposer;
    loop {
        let asked_at = Instant::now();
        let Some(version) = leader_version(&proposer).await else {
            sleep(POLL_INTERVAL).await;
            continue;
        };
        while store.head() < version {
            if asked_at.elapsed() > MAX_WRITER_LAG || health.report.lock().current_as_of.is_none() {
                health.record_lag(proposer.term(), version);
            }
            sleep(POLL_INTERVAL).await;
        }
        // The cluster cannot tolerate the next failure before a new member votes.
        while store.log().replica().is_joining() {
            sleep(POLL_INTERVAL).await;
        }
        health.report.lock().current_as_of = Some(asked_at);
        sleep(INTERVAL.saturating_sub(asked_at.elapsed())).await;
    }
}

async fn leader_version(proposer: &Proposer) -> Option<Version> {
    if proposer.leads() {
        return Some(proposer.store.head());
    }
    let (leader, address) = proposer.leader()?;
    let view = proposer
        .peers
        .at(leader, &address)
        .ok()?
        .nodes(PEER_TIMEOUT)
        .await
        .ok()?;
    view.iter()
        .find(|node| node.is_here && node.role == "leader")?
        .version
        .map(Version)
}

/// Reports an invalid certificate, and the corruption that any process has found in the store. A
/// leader with either transfers its leadership.
pub async fn check_defects(admin: Arc<Admin>) {
    let Proposer {
        store,
        peers,
        health,
        ..
    } = &*admin.proposer;
    let (mut verified, tls) = (None, peers.tls.as_deref());
    loop {
        let corruption = store.corruption_marker().read();
        if std::mem::replace(&mut verified, corruption.clone()) != corruption
            && corruption.is_some()
        {
            let store = store.clone();
            // The error may have been transient, or the files may have been repaired since.
            drop(spawn_blocking(move || store.fsck().check()));
        }
        let advice = "Stop the node, delete its store, and let it join again";
        let corruption =
            corruption.map(|reason| format!("this node's copy is corrupt: {reason}. {advice}"));
        let defect =
            corruption.or_else(|| Some(format!("other nodes refuse {}: renew it", tls?.defect()?)));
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
