//! Makes a store a node of a cluster, and starts it. No other call makes a process run a node.
//!
//! If another process has the node lock, this one stands by.

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::Version;
use maniac_store::{Store, StoreError, TaskLock};

use crate::admin::ShouldContinue;
use crate::bootstrap::{Decision, discover};
use crate::client::attach;
use crate::config::{Config, cluster_error, misconfigured};
use crate::copy_check::check_not_a_copy;
use crate::join::query_cluster;
use crate::member::{Startup, is_started, run, stand_by};
use crate::node_file::{NodeFile, check_in_place};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The ids of nodes with `members` are random, so that none is reused.
const RANDOM_IDS: std::ops::Range<u64> = 1_000_000_000..1 << 32;

/// Creates a cluster whose only node is this store, and runs the node like [`start`].
///
/// # Errors
/// `BadNode` if the store is a node already, or the configuration has `join` or `members`.
pub fn create(store: &Arc<Store>, config: &Config) -> Result<u64, StoreError> {
    if config.join.is_some() || !config.members.is_empty() {
        return Err(misconfigured(
            "a new cluster has no node to \"join\", and no \"members\": use maniac_cluster_start",
        ));
    }
    if store.log().replica().state()?.is_some() {
        let path = store.path().display();
        return Err(misconfigured(format!(
            "{path} is a node already: run it with maniac_cluster_start"
        )));
    }
    run_or_stand_by(store, config, &|| true)
}

/// Runs a store as a cluster node until [`stop`](crate::stop) is called or the process exits, and
/// returns the node's id. If another process runs the node, this one stands by.
///
/// An empty store refuses standalone commits from now on, even after an error. Joining a cluster
/// replaces it: see [`Store::replacement`].
///
/// # Errors
/// `BadNode` if the store is not a node and the configuration has neither `join` nor `members`.
/// `AwaitingMembers` if it can neither found nor join its cluster yet. `Cluster` if the address is
/// in use, or the node is running with a different configuration.
pub fn start(
    store: &Arc<Store>,
    config: &Config,
    should_continue: ShouldContinue<'_>,
) -> Result<u64, StoreError> {
    if store.log().replica().state()?.is_none() {
        if config.join.is_none() && config.members.is_empty() {
            return Err(misconfigured(format!(
                "{} is not a node of a cluster. To create a new cluster, call maniac_cluster_create. To replace a node \
                 whose disk was lost, start an empty store with a new \"id\" and \"join\"",
                store.path().display()
            )));
        }
        // The node does not know who may read the cluster's other stores.
        if store.last_written() == Version(0) {
            store.permissions().make_private()?;
        }
        // From now on the empty store refuses standalone commits.
        store.log().replica().begin_join()?;
    }
    run_or_stand_by(store, config, should_continue)
}

/// Runs the node if no other process holds its lock, and otherwise stands by to take it over.
fn run_or_stand_by(
    store: &Arc<Store>,
    config: &Config,
    should_continue: ShouldContinue<'_>,
) -> Result<u64, StoreError> {
    // This fails in a forked child of the process that opened the store.
    store.check_process()?;
    let deadline = Instant::now() + config.timeout();
    loop {
        let lock = store.cluster_node().try_lock()?;
        // A process that has just taken the lock has not written the node file yet.
        let settings = NodeFile::current(store).ok();
        // If the empty store has joined a cluster since it was opened, another one has replaced it.
        let replacement = if lock.is_some() || settings.is_some() {
            store.replacement()?
        } else {
            None
        };
        let store = replacement.unwrap_or_else(|| store.clone());
        let config = with_id(&store, config)?;
        match (lock, settings) {
            (Some(lock), _) => {
                enter(store, &config, lock, should_continue)?;
                return Ok(config.id);
            }
            // Another process runs the node with the same settings.
            (None, Some(settings)) if settings.config.is_same_node(&config) => {
                check_in_place(&store)?;
                if !is_started(&store) {
                    // `None` says that the node has not failed in this process.
                    stand_by(&store, &config, None)?;
                }
                return Ok(config.id);
            }
            // The other process may be starting or stopping, so look again.
            _ if Instant::now() < deadline => std::thread::sleep(POLL_INTERVAL),
            (None, Some(NodeFile { config, .. })) => {
                let other = config.to_json()?;
                return Err(cluster_error(format!(
                    "a process runs this node already, with other settings: {other}"
                )));
            }
            (None, None) => {
                return Err(cluster_error(
                    "another process is about to start or to stop this node: try again",
                ));
            }
        }
    }
}

/// Completes a configuration with `members` by the id that the store has, or by a new one.
fn with_id(store: &Store, config: &Config) -> Result<Config, StoreError> {
    let path = store.path().display();
    let last_config = NodeFile::config(store);
    let id = if config.members.is_empty() {
        config.id
    } else if let Some(last) = &last_config
        && is_same_member(last, config)
    {
        last.id
    } else if has_cluster(store)? {
        return Err(misconfigured(match last_config {
            Some(Config {
                name: Some(name), ..
            }) => {
                format!(
                    "{path} belongs to member {name}: set `name` to that. Only a member's address can change"
                )
            }
            Some(last) => format!(
                "{path} has last run without `members`, at {}: list it with that address first, and change the \
                 address afterwards",
                last.address()
            ),
            None => format!(
                "{path} has lost its file NODE, which names its member. If the other nodes are healthy, move \
                 the store away, and start again. Otherwise `maniac cluster recover` saves its data"
            ),
        }));
    } else {
        let random = store.disk().random().map_err(cluster_error)? as u64;
        RANDOM_IDS.start + random % (RANDOM_IDS.end - RANDOM_IDS.start)
    };
    Ok(Config {
        id,
        ..config.clone()
    })
}

/// Returns true if two configurations are those of one member. A node that has had no name is
/// recognized by its address.
fn is_same_member(last: &Config, new: &Config) -> bool {
    match last.name {
        Some(_) => last.name == new.name,
        None => last.address() == new.address(),
    }
}

/// Returns true if the store has founded a cluster, or has chosen one to join.
fn has_cluster(store: &Store) -> Result<bool, StoreError> {
    let Some(state) = store.log().replica().state()? else {
        return Ok(false);
    };
    // Entries up to the purge point may be from before the store became a node.
    let has_entries =
        store.last_written() > state.purged.map_or(Version(0), |purged| purged.version);
    Ok(state.joins || state.vote.is_some() || state.membership.is_some() || has_entries)
}

/// Finds the store's cluster if it has none yet, and runs the node.
fn enter(
    mut store: Arc<Store>,
    config: &Config,
    lock: TaskLock,
    should_continue: ShouldContinue<'_>,
) -> Result<(), StoreError> {
    // Fail if another directory has taken the store's path. `attach` then routes this process's
    // commits through Raft.
    check_in_place(&store)?;
    attach(&store);
    // Readers wait for this start, however long the node has been stopped.
    store.log().head().begin_outage();
    if has_cluster(&store)? {
        // The node was started to join, and no leader has added it yet.
        let is_outside = store
            .log()
            .replica()
            .state()?
            .is_some_and(|state| state.joins && state.membership.is_none());
        if is_outside && config.join.is_none() && config.members.is_empty() {
            return Err(cluster_error(
                "this node has not been added to its cluster yet: start it with \"join\" again, and call maniac_cluster_add",
            ));
        }
        check_not_a_copy(&store, config)?;
        return run(&store, config, lock, Startup::Existing);
    }

    let decision = match &config.join {
        Some(address) => Decision::Join(query_cluster(config, address)?),
        // With neither setting, this node founds a cluster alone.
        None if config.members.is_empty() => Decision::Found([(config.id, config.record())].into()),
        None => {
            NodeFile::set_waiting(&store, config, None)?;
            match discover(&store, config, should_continue) {
                Ok(decision) => decision,
                Err(error) => {
                    NodeFile::set_waiting(&store, config, Some(error.to_string()))?;
                    return Err(error);
                }
            }
        }
    };

    let origin = match decision {
        Decision::Found(voters) => {
            prepare_to_found(&store)?;
            Startup::Found(voters)
        }
        Decision::Join(member) => {
            // Replace the empty store by one with the cluster's store id and keys.
            if member.store != store.id() || store.last_written() > Version(0) {
                store = store
                    .replication_target()
                    .take_identity(member.store, member.key_file.as_deref())?;
                attach(&store);
            }
            Startup::Join(member.cluster)
        }
    };
    run(&store, config, lock, origin)
}

/// Checks that a standalone store can become the first node, and finishes its key rotation.
fn prepare_to_found(store: &Arc<Store>) -> Result<(), StoreError> {
    if store.is_replica() {
        // A store that is already marked as a node needs no preparation.
        return Ok(());
    }
    if let Some(file) = store.followed_file().path()? {
        let file = file.display();
        return Err(misconfigured(format!(
            "a cluster cannot follow {file}: call maniac_follow(NULL) first"
        )));
    }
    // History from before the cluster reaches other nodes as a checkpoint, which requires pages.
    if store.refresh()? > Version(0) && store.page_size() == 0 {
        return Err(misconfigured(
            "this store has branches or settings, but no table: create a table before you create the cluster",
        ));
    }
    // Packs are sent unchanged and each node drops old keys independently, so all packs must use
    // the current key.
    store.key_rotation().reencrypt()?;
    Ok(())
}
