//! Lets a node ask the leader to admit it, or to record its new address or its name.
//!
//! A store with the setting `members` is marked as *joining* from its first start until it is
//! admitted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tonic::{Code, Status};

use crate::admin::Admin;
use crate::membership::MemberRecord;
use crate::transport::{ChangeKind, ChangeRequest, Peers, identify};

const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A node that has not moved is in no hurry, and may ask throughout a long outage.
const SLOW_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Runs until the log has this node as its settings describe it, or the node has been removed.
pub(crate) async fn register(admin: Arc<Admin>) {
    seek_admission(&admin).await;
    if let Some(wanted) = &admin.proposer.health.wanted_record {
        seek_update(&admin, wanted).await;
    }
}

/// Asks the members in turn, until the leader has admitted this node. A node asks only once in its
/// life, so one that an operator removes stays removed.
async fn seek_admission(admin: &Admin) {
    let log = admin.proposer.store.log();
    for address in admin.config.members.values().cycle() {
        if !log.replica().is_joining() {
            return;
        }
        let request = request(admin, ChangeKind::Admit);
        match ask(&admin.proposer.peers, address, request).await {
            Ok(()) => break,
            Err(status) => tracing::info!(address, reason = status.message(), "not admitted yet"),
        }
        sleep(RETRY_DELAY).await;
    }
    if let Err(error) = log.replica().end_join() {
        tracing::warn!(%error, "cannot record the admission");
    }
}

/// Asks until the leader confirms the record. This node's own log may be too old to show whether
/// that is needed, and may name no leader, so it asks all members, and the address in `join`.
async fn seek_update(admin: &Admin, wanted: &MemberRecord) {
    let proposer = &admin.proposer;
    loop {
        let is_recorded = proposer.record_of(proposer.id).as_ref() == Some(wanted);
        sleep(if is_recorded {
            SLOW_RETRY_DELAY
        } else {
            RETRY_DELAY
        })
        .await;

        let others = proposer.nodes().into_iter().filter(|node| !node.is_here);
        let mut addresses = BTreeSet::from_iter(others.map(|node| node.address));
        addresses.insert(wanted.address.clone());
        addresses.extend(admin.config.join.clone());
        for address in addresses {
            let request = request(admin, ChangeKind::Update);
            match ask(&proposer.peers, &address, request).await {
                Ok(()) => return,
                // The leader has removed this node.
                Err(status) if status.code() == Code::PermissionDenied => return,
                Err(status) => {
                    tracing::debug!(address, reason = status.message(), "not updated yet")
                }
            }
        }
    }
}

fn request(admin: &Admin, kind: ChangeKind) -> ChangeRequest {
    ChangeRequest {
        kind: kind.into(),
        node: admin.config.id,
        address: admin.config.address(),
        name: admin.config.name.clone(),
    }
}

async fn ask(peers: &Peers, address: &str, request: ChangeRequest) -> Result<(), Status> {
    let member = identify(address, peers.tls.as_ref()).await?;
    peers.at(member.node, address)?.change(request).await
}
