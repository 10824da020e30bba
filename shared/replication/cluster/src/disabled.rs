//! Stands in for the items of `maniac-raft` that the hosts use. That crate documents them.
//!
//! It is compiled in a build without the Cargo feature `raft`.

use std::sync::Arc;

use maniac_store::{KeyChoice, LockHolder, Store, StoreError};

type Result<T> = std::result::Result<T, StoreError>;

fn refuse<T>(what: &str) -> Result<T> {
    let reason = format!(
        "{what} needs the Cargo feature `raft`, which this build of Maniac lacks: use a default build"
    );
    Err(StoreError::BadNode { reason })
}

pub enum ChangeKind {
    AddVoter,
    AddLearner,
    Remove,
    Promote,
    TransferLeader,
}

#[derive(Clone, Copy)]
pub enum ReplicaStart {
    Recent,
    Oldest,
}

pub struct Config;

impl Config {
    /// # Errors
    /// Always `BadNode`.
    pub fn check_files(&self) -> Result<()> {
        refuse("running a node")
    }

    /// # Errors
    /// Always `BadNode`.
    pub fn parse(_: &str) -> Result<Config> {
        refuse("running a node")
    }
}

pub struct ClusterUrl;

impl ClusterUrl {
    /// # Errors
    /// `BadNode` for a `maniac://` URL.
    pub fn parse(text: &str) -> Result<Option<ClusterUrl>> {
        if maniac_base::SourceKind::of(text) == maniac_base::SourceKind::Cluster {
            refuse("a maniac:// URL")
        } else {
            Ok(None)
        }
    }
}

pub struct MemberState {
    pub id: u64,
    pub name: Option<String>,
    pub address: String,
    pub role: String,
    pub is_here: bool,
    pub term: u64,
    pub version: Option<u64>,
    pub silent_ms: Option<u64>,
    pub problem: Option<String>,
    pub certificate_expiry: Option<u64>,
}

pub fn is_node(store: &Store) -> bool {
    store.is_replica() && store.disk().stat(&store.path().join("NODE")).is_ok()
}

/// Refuses readers of a node too, because they could not confirm that they see the latest commit.
///
/// # Errors
/// `BadNode` if the store is a node of a cluster.
pub fn check_supported(store: &Store) -> Result<()> {
    if is_node(store) {
        refuse(&format!(
            "{} is a node of a cluster, and",
            store.path().display()
        ))
    } else {
        Ok(())
    }
}

/// Without a cluster attached, a node's store refuses every commit.
pub fn attach(_: &Store) {}

/// # Errors
/// `BadNode` if the store is a node of a cluster.
pub fn nodes(store: &Store) -> Result<Vec<MemberState>> {
    check_supported(store)?;
    Ok(Vec::new())
}

/// # Errors
/// As for [`Store::lock_holders`].
pub fn lock_holders(store: &Store) -> Result<Vec<LockHolder>> {
    store.lock_holders()
}

/// # Errors
/// Always `BadNode`.
pub fn node_named(_: &Store, _: &str) -> Result<u64> {
    refuse("changing a cluster")
}

/// # Errors
/// Always `BadNode`.
pub fn create(_: &Arc<Store>, _: &Config) -> Result<u64> {
    refuse("running a node")
}

/// # Errors
/// Always `BadNode`.
pub fn start(_: &Store, _: &Config, _: &dyn Fn() -> bool) -> Result<u64> {
    refuse("running a node")
}

pub fn is_started(_: &Store) -> bool {
    false
}

/// # Errors
/// Always `BadNode`.
pub fn stop(_: &Store, _: bool) -> Result<bool> {
    refuse("stopping a node")
}

/// # Errors
/// Always `BadNode`.
pub fn change(_: &Store, _: (ChangeKind, u64, &str), _: &dyn Fn() -> bool) -> Result<()> {
    refuse("changing a cluster")
}

/// # Errors
/// Always `BadNode`.
pub fn open_read_replica(_: &ClusterUrl, _: &KeyChoice, _: ReplicaStart) -> Result<Arc<Store>> {
    refuse("a read replica")
}
