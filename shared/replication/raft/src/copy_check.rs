//! Refuses to start a copy of a node's directory: an older one, which has lost entries that a
//! quorum relies on, or one whose original still runs and votes.

use std::time::Duration;

use futures_util::future::join_all;
use maniac_log::ReplicaState;
use maniac_store::{Store, StoreError};

use crate::config::{Config, misconfigured};
use crate::membership::{self, MemberRecord, Members};
use crate::node_file::NodeFile;
use crate::runtime::{BackgroundRuntime, wait};
use crate::transport::Peers;

/// A member that is silent for this long is not waited for.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Asks the other members how far this node's log went, before the node takes part in Raft.
///
/// # Errors
/// `BadNode` if a leader has had entries acknowledged by this node that its log lacks. The refusal
/// is saved, because the next leader lacks the evidence. Also as for [`check_move`].
pub(crate) fn check_not_a_copy(store: &Store, config: &Config) -> Result<(), StoreError> {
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

    let id = config.id;
    let written = store.last_written();
    let peers = Peers::new(store.id(), cluster, config, config.tls()?);
    let Some(members) = membership::decode(&members) else {
        return Ok(());
    };
    // A temporary runtime with one thread suffices for the requests.
    let runtime = BackgroundRuntime::start(1)?;
    check_move(store, config, &members, &peers, &runtime)?;

    // Ask all other members at once.
    let others: Vec<_> = members
        .nodes()
        .filter(|(other, _)| **other != id)
        .map(|(other, record)| (*other, record.clone()))
        .collect();
    let requests = others.into_iter().map(move |(other, record)| {
        let peers = peers.clone();
        async move { peers.member(other, &record)?.nodes(TIMEOUT).await }
    });
    let responses = wait(runtime.handle(), join_all(requests))?;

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
        "Move it away and restart the service, which then joins as a new node".into()
    };
    let reason = format!(
        "{} is an older copy of node {id}: its log ends at version {written}, but the node has acknowledged \
         version {version}. {advice}",
        store.path().display()
    );
    NodeFile::refuse(store, config, &reason)?;
    Err(misconfigured(reason))
}

/// Checks that a node may run at another address than the recorded one.
///
/// # Errors
/// `BadNode` if the node still answers there, or if it could not find the other members.
fn check_move(
    store: &Store,
    config: &Config,
    members: &Members,
    peers: &Peers,
    runtime: &BackgroundRuntime,
) -> Result<(), StoreError> {
    let path = store.path().display();
    let id = config.id;
    let Some(MemberRecord { address, .. }) = members.get_node(&id) else {
        return Ok(());
    };
    if *address == config.address() {
        return Ok(());
    }

    let peers = peers.clone();
    let recorded_address = address.clone();
    let request = async move { peers.at(id, &recorded_address)?.identity(TIMEOUT).await };
    if wait(runtime.handle(), request)?.is_ok() {
        return Err(misconfigured(format!(
            "{path} is a copy of node {id}, which still runs at {address}. To move a member, stop it, and copy \
             its store afterwards"
        )));
    }

    // An earlier release has recorded no names, so a member is known only by its address.
    let is_unknown =
        |record: &MemberRecord| record.name.is_none() && config.name_at(&record.address).is_none();
    let unknown = members
        .nodes()
        .filter(|(other, record)| **other != id && is_unknown(record));
    if !config.members.is_empty() && unknown.count() * 2 >= members.nodes().count() {
        return Err(misconfigured(format!(
            "{path} has not recorded the names of the members yet, so it cannot find them at new addresses: \
             run the cluster once with the old ones. If that is impossible, use `maniac cluster recover`"
        )));
    }
    Ok(())
}
