//! Purges Raft's log once neither the store's retention nor a lagging follower needs the entries.
//!
//! ```text
//!   log   1 2 3 4 5 6 7 8 9 10 11 12
//!                 │       └ retained from here
//!                 └ the slowest follower; if it lags too far, it gets a snapshot instead
//! ```

use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;
use maniac_log::segment_path;
use maniac_store::{Store, StoreError};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant, LogIdOptionExt};
use tokio::task::spawn_blocking;

use crate::node::Node;
use crate::transport::{PEER_TIMEOUT, Raft};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Refreshes the store, builds snapshots and purges the log until the node stops. At most
/// `catch_up_bytes` of additional log are kept for lagging followers.
pub(crate) async fn run_maintenance(raft: Raft, node: Arc<Node>, catch_up_bytes: u64) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let metrics = raft.metrics().borrow_watched().clone();
        // `next_index` is the index plus one, which is the entry's version.
        let purged = Version(metrics.purged.next_index());
        let store = node.store.clone();

        // Find out how much of the log each member still needs.
        let mut others = Vec::new();
        let mut needs_snapshot = false;
        // Only a leader has these metrics. `matched` is the last entry that a member has.
        for (id, matched) in metrics.replication.iter().flatten() {
            let last_heartbeat = metrics
                .heartbeat
                .as_ref()
                .and_then(|heartbeats| heartbeats.get(id)?.as_ref());
            let replicated = Version(matched.next_index());
            needs_snapshot |= replicated < purged;
            // A live follower that is receiving a snapshot will need the entries after it, so count
            // it as having reached the purge point.
            let is_live = last_heartbeat.is_some_and(|heard| heard.elapsed() < PEER_TIMEOUT);
            others.push(if is_live {
                replicated.max(purged)
            } else {
                replicated
            });
        }

        let find_purgeable = move || {
            purgeable(&store, purged, &others, catch_up_bytes)
                .inspect_err(|error| tracing::warn!(%error, "log maintenance failed; retrying"))
        };
        let Ok(Ok(purgeable)) = spawn_blocking(find_purgeable).await else {
            continue;
        };

        // A snapshot is outdated if a later entry may refer to history that it lacks.
        let triggered = if needs_snapshot && node.is_outdated(metrics.snapshot.next_index()) {
            raft.trigger().snapshot().await
        } else if purgeable <= purged {
            Ok(())
        } else if metrics.snapshot.next_index() <= purged.0 {
            // openraft never purges past its snapshot, so build a newer one first.
            raft.trigger().snapshot().await
        } else {
            // Raft takes an index, which is the version minus one.
            raft.trigger().purge_log(purgeable.0 - 1).await
        };
        // A trigger fails only if Raft has stopped.
        if triggered.is_err() {
            return;
        }
    }
}

/// Returns the last version that can be purged, given the versions that the members have reached.
fn purgeable(
    store: &Arc<Store>,
    purged: Version,
    others: &[Version],
    catch_up_bytes: u64,
) -> Result<Version, StoreError> {
    // `catch_up` indexes the newly committed entries.
    store.replication_target().catch_up()?;
    let purgeable = store.pruner().purgeable_version()?;
    if purgeable <= purged {
        return Ok(purgeable);
    }

    // Go back through the segments until they exceed what may be kept for lagging followers.
    let mut bytes = 0;
    let mut oldest_retained = purgeable;
    for first in store
        .log()
        .list()?
        .into_iter()
        .rev()
        .filter(|first| *first <= purgeable)
    {
        bytes += store
            .disk()
            .stat(&segment_path(store.path(), first))
            .map_or(0, |stat| stat.length);
        if bytes > catch_up_bytes {
            break;
        }
        oldest_retained = Version(first.0 - 1);
    }

    // Keep the entries for the followers within that range. The others get a snapshot.
    Ok(others
        .iter()
        .copied()
        .filter(|replicated| *replicated >= oldest_retained.max(purged))
        .fold(purgeable, Version::min))
}
