//! Detects a node whose directory was replaced by an older copy of itself.
//!
//! Such a node has lost entries that a quorum relies on. The *node file* `NODE` has the settings
//! with which the store last ran, and the reason if it was refused.

use std::time::Duration;

use futures_util::future::join_all;
use maniac_log::ReplicaState;
use maniac_store::{Store, StoreError};

use crate::config::{Config, misconfigured};
use crate::membership;
use crate::node_file::NodeFile;
use crate::runtime::{BackgroundRuntime, wait};
use crate::transport::Peers;

/// A member that is silent for this long is not waited for.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Asks the other members how far this node's log went, before the node takes part in Raft.
///
/// # Errors
/// `BadNode` if a leader has had entries acknowledged by this node that its log lacks. The refusal
/// is saved, because the next leader lacks the evidence.
pub(crate) fn check_not_rolled_back(store: &Store, config: &Config) -> Result<(), StoreError> {
    if let Some(reason) = NodeFile::refusal(store) {
        return Err(misconfigured(reason));
    }
    if NodeFile::id(store) != Some(config.id) {
        // The store has never run under this id, so it has acknowledged nothing under it.
        return Ok(());
    }
    let Some(ReplicaState {
        membership: Some((_, members)),
        vote: Some(vote),
        cluster,
        ..
    }) = store.log().replica().state()?
    else {
        // A node that has not voted or has no membership has taken no part in a cluster yet.
        return Ok(());
    };

    // Ask all other members at once.
    let id = config.id;
    let written = store.last_written();
    let peers = Peers::new(store.id(), cluster, id, config.tls()?);
    let Some(members) = membership::decode(&members) else {
        return Ok(());
    };
    let others: Vec<_> = members
        .nodes()
        .filter(|(other, _)| **other != id)
        .map(|(other, address)| (*other, address.0.clone()))
        .collect();
    let requests = others.into_iter().map(move |(other, address)| {
        let peers = peers.clone();
        async move { peers.at(other, &address)?.nodes(TIMEOUT).await }
    });
    // A temporary runtime with one thread suffices for these requests.
    let responses = wait(BackgroundRuntime::start(1)?.handle(), join_all(requests))?;

    let mut reported_nodes = Vec::new();
    for response in responses {
        match response {
            Ok(nodes) => reported_nodes.extend(nodes),
            Err(status) => tracing::debug!(
                error = status.message(),
                "rollback check skips an unreachable member"
            ),
        }
    }

    // A later leader may have replaced what this node acknowledged in an earlier term, so ignore
    // reports from before the term of its vote.
    let missing_version = reported_nodes
        .iter()
        .filter(|node| node.id == id && node.term >= vote.term.0)
        .filter_map(|node| node.version)
        .find(|version| *version > written.0);
    let Some(version) = missing_version else {
        return Ok(());
    };

    let advice = if config.members.is_empty() {
        format!("Start an empty store with a new \"id\" and \"join\", and remove node {id}")
    } else {
        "Delete it and restart the service, which then joins as a new node".into()
    };
    let reason = format!(
        "{} is an older copy of node {id}: its log ends at version {written}, but the node has acknowledged \
         version {version}. {advice}",
        store.path().display()
    );
    NodeFile::refuse(store, config, &reason)?;
    Err(misconfigured(reason))
}
