//! Stands in for the items of `maniac-raft` that the hosts use. That crate documents them.

use std::sync::Arc;

use maniac_store::{KeyChoice, LockHolder, Store, StoreError};

type Result<T> = std::result::Result<T, StoreError>;

fn refuse<T>(what: &str) -> Result<T> {
    let reason = format!(
        "{what} needs the Cargo feature `raft`, which this build of Maniac lacks: use a default build"
    );
    Err(StoreError::BadNode { reason })
}

pub(crate) enum ChangeKind {
    AddVoter,
    AddLearner,
    Remove,
    Promote,
    TransferLeader,
}

pub(crate) struct Config;

impl Config {
    pub(crate) fn check_files(&self) -> Result<()> {
        refuse("running a node")
    }

    pub(crate) fn parse(_: &str) -> Result<Config> {
        refuse("running a node")
    }
}

pub(crate) struct ClusterUrl;

impl ClusterUrl {
    pub(crate) fn parse(text: &str) -> Result<Option<ClusterUrl>> {
        if maniac_base::SourceKind::of(text) == maniac_base::SourceKind::Cluster {
            refuse("a maniac:// URL")
        } else {
            Ok(None)
        }
    }
}

pub(crate) struct MemberState {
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

pub(crate) fn is_node(store: &Store) -> bool {
    store.is_replica() && store.disk().stat(&store.path().join("NODE")).is_ok()
}

/// Refuses readers of a node too, because they could not confirm that they see the latest commit.
pub(crate) fn check_supported(store: &Store) -> Result<()> {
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
pub(crate) fn attach(_: &Store) {}

pub(crate) fn nodes(store: &Store) -> Result<Vec<MemberState>> {
    check_supported(store)?;
    Ok(Vec::new())
}

pub(crate) fn lock_holders(store: &Store) -> Result<Vec<LockHolder>> {
    store.lock_holders()
}

pub(crate) fn node_named(_: &Store, _: &str) -> Result<u64> {
    refuse("changing a cluster")
}

pub(crate) fn create(_: &Arc<Store>, _: &Config) -> Result<u64> {
    refuse("running a node")
}

pub(crate) fn start(_: &Store, _: &Config, _: &dyn Fn() -> bool) -> Result<u64> {
    refuse("running a node")
}

pub(crate) fn is_started(_: &Store) -> bool {
    false
}

pub(crate) fn stop(_: &Store, _: bool) -> Result<bool> {
    refuse("stopping a node")
}

pub(crate) fn change(_: &Store, _: (ChangeKind, u64, &str), _: &dyn Fn() -> bool) -> Result<()> {
    refuse("changing a cluster")
}

pub(crate) fn open_read_replica(_: &ClusterUrl, _: &KeyChoice, _: bool) -> Result<Arc<Store>> {
    refuse("a read replica")
}
