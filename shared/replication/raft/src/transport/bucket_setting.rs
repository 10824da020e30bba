//! Replicates the bucket of a cluster to all nodes, so that every leader continues the uploads.
//!
//! The setting is a last-writer-wins register. The leader polls all members and each follower polls
//! the leader; the setting with the higher serial number wins. It is not a log entry, because a
//! backup or a restored store must not inherit it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use maniac_store::{RemoteSetting, Store};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::task::spawn_blocking;

use super::Raft;
use super::peer::Peers;
use super::proto::BucketSetting;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl From<RemoteSetting> for BucketSetting {
    fn from(setting: RemoteSetting) -> BucketSetting {
        BucketSetting {
            serial: setting.serial,
            url: setting.url,
            options: setting.options,
        }
    }
}

/// Polls other nodes until this one stops. A failed poll is retried in the next round.
pub(crate) async fn replicate_bucket_setting(raft: Raft, store: Arc<Store>, peers: Peers) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let metrics = raft.metrics().borrow_watched().clone();
        let local_id = peers.sender;
        let leader = metrics.current_leader;
        let is_polled =
            |id: u64| id != local_id && (leader == Some(local_id) || leader == Some(id));
        let polled: Vec<_> = metrics
            .membership_config
            .nodes()
            .filter(|(id, _)| is_polled(**id))
            .filter_map(|(id, record)| peers.member(*id, record).ok())
            .collect();

        let polls = polled.iter().map(|peer| peer.bucket_setting(POLL_INTERVAL));
        let settings = join_all(polls).await.into_iter().flatten();
        let newest = settings
            .map(|setting| RemoteSetting {
                serial: setting.serial,
                url: setting.url,
                options: setting.options,
            })
            .max();

        let store = store.clone();
        // Without an answer, the default setting changes nothing, but the call still starts this
        // node's uploads.
        let adopted =
            spawn_blocking(move || maniac_remote::adopt(&store, &newest.unwrap_or_default())).await;
        if let Ok(Err(error)) = adopted {
            // The error's message could quote the bucket's URL or options, so log only its kind.
            tracing::warn!(kind = ?error.kind(), "cannot apply the cluster's bucket setting; retrying");
        }
    }
}
