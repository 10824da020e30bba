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
use crate::transport::{ChangeKind, ChangeRequest, PEER_TIMEOUT, Peers, identify};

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
/// that is needed, and may name no leader, so it asks all members, also those that the node at
/// `join` knows.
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
        if let Some(join) = &admin.config.join {
            match addresses_known_at(&proposer.peers, join).await {
                Ok(known) => addresses.extend(known),
                Err(status) => tracing::debug!(join, reason = status.message(), "no answer"),
            }
            // That node's log may not have its own new address yet.
            addresses.insert(join.clone());
        }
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

/// Returns the addresses of all members, as the node at `address` knows them. Only the leader
/// accepts a change from another node, and it may have moved since this node last ran.
async fn addresses_known_at(peers: &Peers, address: &str) -> Result<Vec<String>, Status> {
    let member = identify(address, peers.tls.as_ref()).await?;
    let nodes = peers.at(member.node, address)?.nodes(PEER_TIMEOUT).await?;
    Ok(nodes.into_iter().map(|node| node.address).collect())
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
