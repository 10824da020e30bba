//! Lets a new node of a cluster with `members` ask to become a voter.
//!
//! The setting `members` has the addresses of all nodes. A store is marked as *joining* from its
//! first start until it is admitted.

use std::sync::Arc;
use std::time::Duration;

use maniac_store::Store;
use tonic::Status;

use crate::config::Config;
use crate::transport::{ChangeKind, ChangeRequest, Peers, identify};

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Asks the members in turn, until the leader has admitted this node. A node asks only once in its
/// life, so one that an operator removes stays removed.
pub(crate) async fn seek_admission(store: Arc<Store>, config: Config, peers: Peers) {
    for address in config.members.values().cycle() {
        if !store.log().replica().is_joining() {
            return;
        }
        match ask(&config, &peers, address).await {
            Ok(()) => break,
            Err(status) => tracing::info!(address, reason = status.message(), "not admitted yet"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    if let Err(error) = store.log().replica().end_join() {
        tracing::warn!(%error, "cannot record the admission");
    }
}

async fn ask(config: &Config, peers: &Peers, address: &str) -> Result<(), Status> {
    let request = ChangeRequest {
        kind: ChangeKind::Admit.into(),
        node: config.id,
        address: config.address(),
    };
    let member = identify(address, peers.tls.as_ref()).await?;
    peers.at(member.node, address)?.change(request).await
}
