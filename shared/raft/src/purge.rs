//! When Raft lets go of entries: once the store's retention has no use for them, and no node that lags has either.
//!
//! ```text
//!   log   1 2 3 4 5 6 7 8 9 10 11 12
//!                 │       └ retained from here
//!                 └ the slowest node goes on here, and gets a checkpoint instead if that is too far back
//! ```

use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;
use maniac_log::segment_path;
use maniac_store::{Store, StoreError};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant, LogIdOptionExt};
use tokio::task::spawn_blocking;

use crate::net::{Raft, SILENCE};
use crate::node::Node;

const LOOK: Duration = Duration::from_millis(500);

/// Keeps a node's store up to date with its log, and its log short, until the node stops. `most`: bytes of log that are kept for
/// nodes that lag.
pub async fn tend(raft: Raft, node: Arc<Node>, most: u64) {
    loop {
        tokio::time::sleep(LOOK).await;
        let metrics = raft.metrics().borrow_watched().clone();
        // An entry's version is the index behind it. Only the leader knows those of others.
        let purged = Version(metrics.purged.next_index());
        let (store, mut others, mut is_sent) = (node.store.clone(), Vec::new(), false);
        for (id, matched) in metrics.replication.iter().flatten() {
            let heard = metrics.heartbeat.as_ref().and_then(|heard| heard.get(id)?.as_ref());
            let has = Version(matched.next_index());
            is_sent |= has < purged;
            // One that is getting a snapshot will need what follows that.
            others.push(if heard.is_some_and(|heard| heard.elapsed() < SILENCE) { has.max(purged) } else { has });
        }
        // The log has everything, and what has failed is tried again.
        let Ok(Ok(needless)) = spawn_blocking(move || needless(&store, purged, &others, most)).await else { continue };
        let done = match () {
            () if is_sent && node.is_outdated(metrics.snapshot.next_index()) => raft.trigger().snapshot().await,
            () if needless <= purged => Ok(()),
            () if metrics.snapshot.next_index() <= purged.0 => raft.trigger().snapshot().await,
            // No further than the snapshot.
            () => raft.trigger().purge_log(needless.0 - 1).await,
        };
        if done.is_err() {
            return;
        }
    }
}

/// The newest version that may go, where other nodes have these.
fn needless(store: &Arc<Store>, purged: Version, others: &[Version], most: u64) -> Result<Version, StoreError> {
    store.keep_up()?;
    let needless = store.needless_log()?;
    if needless <= purged {
        return Ok(needless);
    }
    let (mut bytes, mut reach) = (0, needless);
    for first in store.log().list()?.into_iter().rev().filter(|first| *first <= needless) {
        bytes += store.log().disk().stat(&segment_path(store.path(), first)).map_or(0, |stat| stat.length);
        if bytes > most {
            break;
        }
        reach = Version(first.0 - 1);
    }
    Ok(others.iter().copied().filter(|has| *has >= reach.max(purged)).fold(needless, Version::min))
}
