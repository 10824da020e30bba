//! Prepares an empty store to join an existing cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::Version;
use maniac_store::{Store, StoreError};
use tonic::Status;

use crate::config::{Config, cluster_error, misconfigured};
use crate::runtime::{BackgroundRuntime, wait};
use crate::transport::tls::tls_hint;
use crate::transport::{Identified, MemberState, identify};

const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Gives an empty store the store id and the keys of the cluster that `config` joins. Returns the
/// reopened store, or `None` if the caller can keep using `store`.
///
/// # Errors
/// `Cluster` if the cluster does not respond, `BadNode` if the node id is taken. Also fails if the
/// store is not empty.
pub fn prepare_to_join(store: &Arc<Store>, config: &Config) -> Result<Option<Arc<Store>>, StoreError> {
    let Some(join) = &config.join else { return Ok(None) };
    if store.is_replica() {
        // Another process may have replaced the store since this one opened it.
        let was_replaced = store.last_written() == Version(0) && !store.is_in_place();
        return was_replaced.then(|| store.reopen()).transpose();
    }
    let (nodes, found) = query_cluster(store, config, join)?;
    // Under a reused id, the node would lack the vote and the entries that a quorum relies on.
    if nodes.iter().any(|node| node.id == config.id) {
        let id = config.id;
        return Err(misconfigured(format!(
            "the cluster has a node {id} already: an empty store needs a new id, and maniac_cluster_remove({id}) removes the old node"
        )));
    }
    if found.store == store.id() && store.last_written() == Version(0) {
        return Ok(None);
    }
    store.replication_target().take_identity(found.store, found.key_file.as_deref()).map(Some)
}

/// Returns the cluster's members and the identity of the node at `address`.
pub fn query_cluster(
    store: &Store,
    config: &Config,
    address: &str,
) -> Result<(Vec<MemberState>, Identified), StoreError> {
    let (runtime, tls) = (BackgroundRuntime::start(1).map_err(cluster_error)?, config.tls(&**store.disk())?);
    let (join, tls_hint, within) = (address.to_owned(), tls_hint(tls.as_ref()), config.timeout());
    let found = wait(runtime.handle(), async move {
        let found = identify(&join, tls.as_ref().map(|tls| &tls.client)).await?;
        let deadline = Instant::now() + within;
        loop {
            let nodes = found.peer.nodes(within).await?;
            // A node that has just created its cluster does not list itself yet.
            if nodes.iter().any(|node| node.is_here) || Instant::now() > deadline {
                return Ok::<_, Status>((nodes, found));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    });
    let (nodes, found) = found?
        .map_err(|status| cluster_error(format!("{address} does not answer, {tls_hint}: {}", status.message())))?;
    // A node outside the cluster cannot know which ids are taken.
    if !nodes.iter().any(|node| node.is_here) {
        return Err(misconfigured(format!(
            "the node at {address} is not a member of a cluster: join through a node that is"
        )));
    }
    Ok((nodes, found))
}
