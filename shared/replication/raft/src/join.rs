//! Finds the cluster that the setting `join` names.
//!
//! The setting is the address of any member, which is asked for the list of all members.

use std::time::{Duration, Instant};

use maniac_store::StoreError;
use tonic::Status;

use crate::config::{Config, cluster_error, misconfigured};
use crate::runtime::{BackgroundRuntime, wait};
use crate::transport::tls::tls_hint;
use crate::transport::{Identified, identify};

const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Returns the identity of the member at `address`.
///
/// # Errors
/// `Cluster` if it does not respond, and `BadNode` if this node's id is taken.
pub(crate) fn query_cluster(config: &Config, address: &str) -> Result<Identified, StoreError> {
    let runtime = BackgroundRuntime::start(1)?;
    let tls = config.tls()?;
    let join = address.to_owned();
    let tls_hint = tls_hint(tls.as_deref());
    let timeout = config.timeout();
    let response = wait(runtime.handle(), async move {
        let member = identify(&join, tls.as_ref()).await?;
        let deadline = Instant::now() + timeout;
        loop {
            let nodes = member.peer.nodes(timeout).await?;
            // A node that has just created its cluster does not list itself yet, so ask again.
            if nodes.iter().any(|node| node.is_here) || Instant::now() > deadline {
                return Ok::<_, Status>((nodes, member));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    })?;
    let (nodes, member) = response.map_err(|status| {
        cluster_error(format!(
            "{address} does not answer, {tls_hint}: {}",
            status.message()
        ))
    })?;

    // A node outside the cluster cannot know which ids are taken.
    if !nodes.iter().any(|node| node.is_here) {
        return Err(misconfigured(format!(
            "the node at {address} is not a member of a cluster: join through a node that is"
        )));
    }
    // Under a reused id, the node would lack the vote and the entries that a quorum relies on.
    if nodes.iter().any(|node| node.id == config.id) {
        let id = config.id;
        return Err(misconfigured(format!(
            "the cluster has a node {id} already: an empty store needs a new id, and maniac_cluster_remove({id}) removes the old node"
        )));
    }
    Ok(member)
}
