//! Starts, stops and administers the cluster nodes that this process runs.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant};

use futures_util::TryFutureExt;
use maniac_base::{BranchId, Version};
use maniac_disk::threads;
use maniac_log::{Durability, EntryCopy};
use maniac_store::{Acknowledged, OnWritten, Store, StoreError, TaskLock};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::runtime::{Handle, Runtime};
use tonic::Status;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use crate::config::{Config, cluster_error, misconfigured};
use crate::election::{log_state_changes, seek_reelection};
use crate::join::query_cluster;
use crate::leader::appender::Outcome;
use crate::leader::lease::LeaseGrant;
use crate::leader::proposals::LEADERSHIP_LOST;
use crate::leader::watchers::WriteWatchers;
use crate::membership::Address;
use crate::node::{Node, base_config};
use crate::node_file::NodeFile;
use crate::progress::Progress;
use crate::rollback_check::check_not_rolled_back;
use crate::runtime::{new_runtime, wait};
use crate::storage::log_store::LogStore;
use crate::storage::purge::run_maintenance;
use crate::storage::state_machine::{StateMachine, referenced_version};
use crate::storage::worker::WorkerThread;
use crate::transport::socket;
use crate::transport::{
    BatchPacer, ChangeKind, ChangeRequest, CommitError, KEEPALIVE_INTERVAL, MemberState, NO_LEADER, Network,
    PEER_TIMEOUT, Peers, Proposer, Raft, Reachability, Service, replicate_bucket_setting, unavailable,
};

/// The node's runtime has one thread: a commit passes through a dozen tasks, and waking another
/// thread costs more than any of them.
const THREADS: usize = 1;
const HEARTBEAT_MS: u64 = 100;
/// How long a stopping node waits for its blocking tasks.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before a failed node is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time limit of a membership change. It is long because a new node must copy the whole store.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns false once the caller has cancelled the operation.
pub type ShouldContinue<'a> = &'a dyn Fn() -> bool;

/// A cluster node that is running in this process.
///
/// It owns the node's runtime and holds the store's node lock, so at most one exists per store
/// across all processes. Its methods block the calling thread.
pub struct Member {
    id: u64,
    address: String,
    store: Arc<Store>,
    raft: Raft,
    proposer: Proposer,
    watchers: Arc<WriteWatchers>,
    timeout: Duration,
    handle: Handle,
    runtime: Mutex<Option<Runtime>>,
    _lock: TaskLock,
}

/// The nodes that this process runs.
static RUNNING: LazyLock<Mutex<Vec<Arc<Member>>>> = LazyLock::new(Mutex::default);

/// Returns the store's node if this process runs it.
pub fn running(store: &Store) -> Option<Arc<Member>> {
    RUNNING.lock().iter().find(|member| std::ptr::eq(&*member.store, store)).cloned()
}

/// Polls `is_done` until it returns true or the deadline passes. Returns its last result.
fn poll_until(deadline: Instant, is_done: impl Fn() -> bool) -> bool {
    loop {
        if is_done() {
            return true;
        }
        if Instant::now() > deadline {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns true if the node has responded to the leader after `since`.
fn has_responded(node: &MemberState, since: Instant) -> bool {
    node.is_here || node.silent_ms.is_some_and(|ms| u128::from(ms) < since.elapsed().as_millis())
}

/// Applies a change that another process has requested.
fn apply_change(store: &Store, change: &ChangeRequest) -> Result<(), StoreError> {
    running(store).ok_or_else(|| cluster_error("the node is stopping"))?.apply(change, &|| running(store).is_some())
}

/// Transfers the leadership on a blocking thread of the current runtime.
fn transfer_in_background(store: Arc<Store>, to: u64) {
    let change = ChangeRequest { kind: ChangeKind::TransferLeader.into(), node: to, address: String::new() };
    drop(tokio::task::spawn_blocking(move || {
        apply_change(&store, &change).inspect_err(|error| tracing::warn!(%error, "the transfer is not confirmed"))
    }));
}

/// Creates a cluster whose only node is this store, and runs the node like [`start`].
///
/// # Errors
/// `BadNode` if the store is a node already, or the configuration has `join`.
pub fn create(store: &Arc<Store>, config: &Config) -> Result<(), StoreError> {
    if config.join.is_some() {
        return Err(misconfigured("a new cluster has no node to \"join\": use maniac_cluster_start to join one"));
    }
    if let Some(file) = store.followed_file().path()? {
        let file = file.display();
        return Err(misconfigured(format!("a cluster cannot follow {file}: call maniac_follow(NULL) first")));
    }
    if store.is_replica() {
        let path = store.path().display();
        return Err(misconfigured(format!("{path} is a node already: run it with maniac_cluster_start")));
    }
    run_or_stand_by(store, config)
}

/// Runs a store as a cluster node until [`stop`] is called or the process exits. If another process
/// already runs the node, only checks that its configuration is the same.
///
/// # Errors
/// `BadNode` if the store is not a node and the configuration has no `join`. `Cluster` if the
/// address is in use, or the node is running with a different configuration.
pub fn start(store: &Arc<Store>, config: &Config) -> Result<(), StoreError> {
    if config.join.is_none() && !store.is_replica() {
        return Err(misconfigured(format!(
            "{} is not a node of a cluster. To create a new cluster, call maniac_cluster_create. To replace a node \
             whose disk was lost, start an empty store with a new \"id\" and \"join\"",
            store.path().display()
        )));
    }
    run_or_stand_by(store, config)
}

fn run_or_stand_by(store: &Arc<Store>, config: &Config) -> Result<(), StoreError> {
    store.check_process()?;
    check_in_place(store)?;
    let deadline = Instant::now() + config.timeout();
    loop {
        if let Some(lock) = store.cluster_node().try_lock()? {
            if NodeFile::id(store) == Some(config.id) {
                check_not_rolled_back(store, config)?;
            }
            return run(store, config, lock);
        }
        // A process that has just taken the lock has not written the node file yet.
        let settings = NodeFile::current(store).ok();
        match settings {
            Some(settings) if settings.config.is_same_node(config) => return Ok(()),
            _ if Instant::now() < deadline => std::thread::sleep(POLL_INTERVAL),
            Some(NodeFile { config, .. }) => {
                let other = config.to_json()?;
                return Err(cluster_error(format!("a process runs this node already, with other settings: {other}")));
            }
            None => return Err(cluster_error("another process is about to start or to stop this node: try again")),
        }
    }
}

/// Takes over the node if no process runs it. Returns the node file if another process does. Fails
/// if the node was stopped explicitly.
pub fn take_over(store: &Arc<Store>) -> Result<Option<NodeFile>, StoreError> {
    check_in_place(store)?;
    let settings = NodeFile::current(store)?;
    let Some(lock) = store.cluster_node().try_lock()? else { return Ok(Some(settings)) };
    // Read the file again: the node may have been stopped just before the lock was released.
    run(store, &NodeFile::current(store)?.config, lock).map(|()| None)
}

fn check_in_place(store: &Store) -> Result<(), StoreError> {
    match store.is_in_place() {
        true => Ok(()),
        false => Err(cluster_error("this store has been replaced by another one: open it again")),
    }
}

fn run(store: &Arc<Store>, config: &Config, lock: TaskLock) -> Result<(), StoreError> {
    let (tls, runtime) = (config.tls(&**store.disk())?, new_runtime(THREADS).map_err(cluster_error)?);
    let client = tls.as_ref().map(|tls| tls.client.clone());
    let (id, address, creates) = (config.id, Address(config.address()), config.join.is_none());
    // History from before the cluster reaches other nodes as a checkpoint, which requires pages.
    if creates && !store.is_replica() && store.refresh()? > Version(0) && store.page_size() == 0 {
        return Err(misconfigured(
            "this store has branches or settings, but no table: create a table before you create the cluster"
                .to_owned(),
        ));
    }
    if creates && !store.is_replica() {
        // Packs are sent unchanged and each node drops old keys independently, so all packs must
        // use the current key.
        store.key_rotation().reencrypt()?;
    }
    // Bind first, so that the store does not become a node if the address is in use.
    let listen = config.listen;
    let incoming = wait(runtime.handle(), async move { TcpIncoming::bind(listen) })?;
    let incoming = incoming.map_err(|error| cluster_error(format!("{listen}: {error}")))?.with_nodelay(Some(true));
    let node =
        Node::open(store.clone(), Arc::new(WorkerThread::new().map_err(cluster_error)?)).map_err(cluster_error)?;
    // Under another id, the store would impersonate a node whose vote and entries it lacks.
    if let Some(own) = NodeFile::id(store).filter(|own| *own != id && !node.is_new()) {
        return Err(misconfigured(format!("this store is node {own}, not {id}: start it with \"id\": {own}")));
    }
    match &config.join {
        None => node.bootstrap(id, address.clone()).map_err(cluster_error)?,
        Some(join) if node.is_new() => {
            node.join(query_cluster(store, config, join)?.1.cluster).map_err(cluster_error)?
        }
        Some(_) => (),
    }
    let peers = Peers { store: store.id(), cluster: node.state().cluster, sender: id, tls: client };
    let settings = openraft::Config {
        cluster_name: format!("{:032x}", store.id().0),
        heartbeat_interval: HEARTBEAT_MS,
        election_timeout_min: config.election_ms(),
        election_timeout_max: 2 * config.election_ms(),
        // `run_maintenance` triggers snapshots and purges instead.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // An older copy that was started while the leader was unreachable is brought up to date.
        allow_log_reversion: Some(true),
        ..base_config()
    };
    let settings = Arc::new(settings.validate().map_err(cluster_error)?);
    let (watchers, maintained) = (node.appender.watchers.clone(), node.clone());
    let pace = Arc::new(BatchPacer::default());
    let reachability = Arc::new(Reachability::new(Duration::from_millis(settings.election_timeout_max)));
    let network =
        Network { reachability: reachability.clone(), node: node.clone(), peers: peers.clone(), pace: pace.clone() };
    let begin = async move {
        let (log, machine) = (LogStore::new(node.clone())?, StateMachine::new(node.clone()));
        let (listener, socket) = socket::listen(&**node.log().disk(), node.store.path())?;
        let raft = Raft::new(id, settings, network, log, machine).await.map_err(io::Error::other)?;
        seek_reelection(&node, &raft).await.map_err(io::Error::other)?;
        drop(tokio::spawn(replicate_bucket_setting(raft.clone(), node.store.clone(), peers.clone())));
        let proposer = Proposer::new(id, node.clone(), raft.clone(), peers, reachability);
        let service = Service::new(id, node, raft.clone(), proposer.clone(), pace, apply_change);
        let mut server = Server::builder()
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(PEER_TIMEOUT));
        if let Some(tls) = tls {
            server = server.tls_config(tls.server).map_err(io::Error::other)?;
        }
        let log_failure = |error: &tonic::transport::Error| tracing::error!(%error, "gRPC server failed");
        drop(tokio::spawn(server.serve_with_incoming(service.clone(), incoming).inspect_err(log_failure)));
        let local = Server::builder().serve_with_incoming(service.local(), socket::incoming(listener));
        drop(tokio::spawn(local.inspect_err(log_failure)));
        if creates && !raft.is_initialized().await.map_err(io::Error::other)? {
            raft.initialize(BTreeMap::from([(id, address)])).await.map_err(io::Error::other)?;
        }
        Ok::<_, io::Error>((raft, proposer, socket))
    };
    let begun = wait(runtime.handle(), begin)?.map_err(|error| cluster_error(format!("{listen}: {error}")));
    let (raft, proposer, socket) = begun?;
    NodeFile::new(store, config.clone(), socket)?.write(store)?;
    let member = Arc::new(Member {
        id,
        address: config.address(),
        store: store.clone(),
        raft,
        proposer,
        watchers,
        timeout: config.timeout(),
        handle: runtime.handle().clone(),
        runtime: Mutex::new(Some(runtime)),
        _lock: lock,
    });
    RUNNING.lock().push(member.clone());
    tracing::info!(node = id, %listen, store = %store.path().display(), "node started");
    drop(member.handle.spawn(run_maintenance(member.raft.clone(), maintained, config.catch_up_bytes())));
    let store = store.clone();
    drop(member.handle.spawn(member.proposer.clone().probe_links(move |to| transfer_in_background(store.clone(), to))));
    drop(member.handle.spawn(restart_on_failure(member.raft.clone(), Arc::downgrade(&member))));
    Ok(())
}

/// Stops the store's node and prevents standby processes from taking over. Returns false if this
/// process does not run the node.
///
/// # Errors
/// Fails if the node file cannot be written. The node then keeps running.
pub fn stop(store: &Store) -> Result<bool, StoreError> {
    let Some(member) = running(store) else { return Ok(false) };
    NodeFile::stop(store)?;
    Ok(member.shut_down())
}

/// Waits until Raft fails, for example on a full disk, then shuts the node down and tries to
/// restart it.
async fn restart_on_failure(raft: Raft, member: Weak<Member>) {
    log_state_changes(&raft).await;
    let error = raft.metrics().borrow_watched().running_state.clone().err();
    // Use a separate thread, because the node's runtime is about to shut down.
    let restart = move || {
        let Some(member) = member.upgrade() else { return };
        let store = member.store.clone();
        if member.shut_down() {
            tracing::error!(node = member.id, error = error.map(tracing::field::display), "node failed; restarting");
            drop(member);
            std::thread::sleep(RESTART_DELAY);
            if let Err(error) = store.replication_target().stand_by() {
                tracing::warn!(%error, "cannot restart the node");
            }
        }
    };
    if let Err(error) = threads::spawn("maniac-raft-heal", restart) {
        tracing::warn!(%error, "cannot spawn the thread that restarts the node");
    }
}

impl Member {
    /// Shuts the node down. Returns false if that has already happened.
    fn shut_down(self: &Arc<Self>) -> bool {
        if RUNNING.lock().extract_if(.., |other| Arc::ptr_eq(other, self)).next().is_none() {
            return false;
        }
        let raft = self.raft.clone();
        let clean = wait(&self.handle, async move { raft.shutdown().await.is_ok() }).unwrap_or(false);
        tracing::info!(node = self.id, clean, "node stopped");
        if let Some(runtime) = self.runtime.lock().take() {
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        }
        true
    }

    /// Returns how long a commit waits for a quorum.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Commits an entry through the leader, possibly proposing it several times. See
    /// `Cluster::commit`.
    pub(crate) fn commit(
        &self,
        entry: &EntryCopy,
        durability: Durability,
        within: Duration,
        written: OnWritten<'_>,
    ) -> Result<Acknowledged, CommitError> {
        let (reporter, progress) = Progress::new();
        let (watcher, listener) = (reporter.clone(), reporter.clone());
        let registration = self.watchers.register(entry, move |version| watcher.written(version));
        let notify = Box::new(move |outcome| match outcome {
            Outcome::Acknowledged(version) => listener.acknowledged(version),
            Outcome::Committed(version) => listener.decided(Ok(version)),
            Outcome::Withdrawn => listener.decided(Err(CommitError::rejected("another node leads the cluster now"))),
            Outcome::InDoubt => listener.decided(Err(CommitError::in_doubt(LEADERSHIP_LOST))),
        });
        // A new branch or tag takes the slow path, which checks that every node has its version.
        // That path must drop `notify`, so that the wait ends if its task does.
        let notify = referenced_version(entry).is_none().then_some(notify);
        if notify.is_some_and(|notify| self.proposer.proposals().write(entry, durability, notify)) {
            return progress.follow(within, written);
        }
        let (proposer, entry) = (self.proposer.clone(), entry.clone());
        drop(self.handle.spawn(async move {
            let _registration = registration;
            reporter
                .decided(proposer.commit(entry, durability, within, |version| reporter.acknowledged(version)).await);
        }));
        progress.follow(Duration::MAX, written)
    }

    /// Returns true if this node believes that it is the leader.
    pub fn leads(&self) -> bool {
        self.proposer.leads()
    }

    /// Acquires a branch's write lease. Returns `None` if another node holds it for too long.
    pub(crate) fn lease(&self, branch: BranchId, timeout: Duration) -> Result<Option<LeaseGrant>, Status> {
        if let Some(granted) = self.proposer.try_lease(branch) {
            return Ok(Some(granted));
        }
        let proposer = self.proposer.clone();
        wait(&self.handle, async move { proposer.lease(branch, None, timeout).await }).map_err(unavailable)?
    }

    /// Returns the leader's committed version, confirmed by a quorum.
    pub(crate) fn leader_head(&self, within: Duration) -> Result<Version, StoreError> {
        let proposer = self.proposer.clone();
        let ask = async move { tokio::time::timeout(within, proposer.leader_head(true)).await };
        let response = wait(&self.handle, ask)?.map_err(|_| cluster_error("the request timed out"))?;
        response.map(|head| Version(head.version)).map_err(|status| cluster_error(status.message()))
    }

    fn leader(&self) -> Option<u64> {
        self.raft.metrics().borrow_watched().current_leader
    }

    fn check_leads(&self) -> Result<(), StoreError> {
        // A node that has just started is about to be elected.
        poll_until(Instant::now() + self.timeout, || self.leader().is_some());
        match self.leader() {
            Some(leader) if leader == self.id => Ok(()),
            Some(leader) => Err(cluster_error(format!("node {leader} leads the cluster: run this on that node"))),
            None => Err(cluster_error(NO_LEADER)),
        }
    }

    /// Returns the voters as they will be after any membership change in progress.
    fn voters(&self) -> BTreeSet<u64> {
        let members = self.raft.metrics().borrow_watched().membership_config.clone();
        members.get_joint_config().last().cloned().unwrap_or_default()
    }

    /// Fails unless a majority of `voters` responds. A new membership takes effect as soon as it is
    /// appended, so without that majority the cluster would be stuck.
    fn check_quorum(&self, voters: &BTreeSet<u64>) -> Result<(), StoreError> {
        self.check_leads()?;
        let started = Instant::now();
        let silent = || {
            let nodes = self.nodes().into_iter().filter(|node| voters.contains(&node.id));
            nodes.filter(|node| !has_responded(node, started)).map(|node| node.id.to_string()).collect::<Vec<_>>()
        };
        if voters.is_empty()
            || poll_until(started + self.timeout.max(PEER_TIMEOUT), || silent().len() * 2 < voters.len())
        {
            return Ok(());
        }
        let silent = silent().join(", ");
        Err(cluster_error(format!(
            "no majority would be left, since node {silent} does not answer: start or remove that node first"
        )))
    }

    /// Runs an administrative change on the leader while proposals are paused.
    fn change<T, E>(
        &self,
        should_continue: ShouldContinue<'_>,
        change: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> Result<(), StoreError>
    where
        E: std::fmt::Display,
    {
        self.check_leads()?;
        let (sender, outcome) = mpsc::channel();
        let proposer = self.proposer.clone();
        let change = async move {
            let _paused = proposer.proposals().pause().await.ok_or_else(|| cluster_error(NO_LEADER))?;
            change.await.map(drop).map_err(cluster_error)
        };
        drop(self.handle.spawn(async move { sender.send(change.await).is_ok() }));
        let deadline = Instant::now() + MEMBERSHIP_TIMEOUT;
        loop {
            match outcome.recv_timeout(POLL_INTERVAL) {
                Ok(done) => return done,
                Err(RecvTimeoutError::Disconnected) => return Err(cluster_error("the node has stopped")),
                Err(RecvTimeoutError::Timeout) if should_continue() && Instant::now() < deadline => (),
                Err(RecvTimeoutError::Timeout) => {
                    return Err(cluster_error(
                        "no majority has confirmed the change yet: check maniac_cluster for the outcome",
                    ));
                }
            }
        }
    }

    /// Changes the membership or the leader.
    pub(crate) fn apply(&self, change: &ChangeRequest, should_continue: ShouldContinue<'_>) -> Result<(), StoreError> {
        let ChangeRequest { node, address, .. } = change;
        match ChangeKind::try_from(change.kind).map_err(|_| misconfigured("the node does not know this change"))? {
            ChangeKind::AddVoter => self.add(*node, address, false, should_continue),
            ChangeKind::AddLearner => self.add(*node, address, true, should_continue),
            ChangeKind::Promote => self.promote(*node, should_continue),
            ChangeKind::Remove => self.remove(*node, should_continue),
            ChangeKind::TransferLeader => self.transfer_leader(*node, should_continue),
        }
    }

    /// Adds a running node as a learner and waits for it to catch up. Then promotes it to a voter,
    /// unless `learner` is set.
    ///
    /// # Errors
    /// `BadNode` if the id has another address. `Cluster` if this node is not the leader, the new
    /// node is unreachable, or the wait is cancelled or times out; it may then remain a learner.
    pub fn add(
        &self,
        id: u64,
        address: &str,
        learner: bool,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), StoreError> {
        let (raft, proposer) = (self.raft.clone(), self.proposer.clone());
        let (address, head) = (Address(address.to_owned()), self.store.head());
        if let Some(known) = self.nodes().iter().find(|node| node.id == id && node.address != address.0) {
            let registered = &known.address;
            return Err(misconfigured(format!("node {id} is at {registered}: to move it, remove it and add it again")));
        }
        self.check_leads()?;
        let at = address.0.clone();
        let probed = wait(&self.handle, async move { proposer.probe(id, &at).await })?;
        probed.map_err(|status| {
            cluster_error(format!("node {id} can't be reached at {}: {}", address.0, status.message()))
        })?;
        self.update_own_address(should_continue)?;
        self.change(should_continue, async move { raft.add_learner(id, address, false).await })?;
        let has_caught_up = || !self.nodes().iter().any(|node| node.id == id && node.version < Some(head.0));
        poll_until(Instant::now() + MEMBERSHIP_TIMEOUT, || has_caught_up() || !should_continue() || !self.leads());
        if !has_caught_up() {
            return Err(cluster_error(format!("node {id} has not caught up yet; promote it when it has")));
        }
        if learner { Ok(()) } else { self.promote(id, should_continue) }
    }

    /// Updates this node's address in the membership if it is the only member. A single node can be
    /// restarted at another address without that being noticed.
    fn update_own_address(&self, should_continue: ShouldContinue<'_>) -> Result<(), StoreError> {
        if self.nodes().iter().any(|node| !node.is_here || node.address == self.address) {
            return Ok(());
        }
        let (raft, moved) = (self.raft.clone(), BTreeMap::from([(self.id, Address(self.address.clone()))]));
        self.change(should_continue, async move { raft.change_membership(ChangeMembers::SetNodes(moved), true).await })
    }

    /// Promotes a learner to a voter.
    ///
    /// # Errors
    /// `Cluster` if this node is not the leader or the new voters have no reachable majority. After
    /// a cancellation or a timeout, the change may still take effect.
    pub fn promote(&self, id: u64, should_continue: ShouldContinue<'_>) -> Result<(), StoreError> {
        if self.nodes().iter().any(|node| node.id == id) {
            self.check_quorum(&self.voters().into_iter().chain([id]).collect())?;
        }
        let raft = self.raft.clone();
        self.change(should_continue, async move {
            raft.change_membership(ChangeMembers::AddVoterIds([id].into()), true).await
        })
    }

    /// Removes a voter or a learner from the cluster.
    ///
    /// # Errors
    /// `BadNode` if there is no such node; otherwise as for [`Member::promote`].
    pub fn remove(&self, id: u64, should_continue: ShouldContinue<'_>) -> Result<(), StoreError> {
        let (raft, mut voters) = (self.raft.clone(), self.voters());
        if !self.nodes().iter().any(|node| node.id == id) {
            return Err(misconfigured(format!("the cluster has no node {id}: see maniac_cluster")));
        }
        let change = match voters.remove(&id) {
            true => self.check_quorum(&voters).map(|()| ChangeMembers::RemoveVoters([id].into()))?,
            false => ChangeMembers::RemoveNodes([id].into()),
        };
        self.change(should_continue, async move { raft.change_membership(change, false).await })
    }

    /// Transfers leadership to node `to` and waits until it is elected.
    ///
    /// # Errors
    /// `BadNode` if it is not a voter. `Cluster` if this node is not the leader, or the other is
    /// unreachable, lagging or not elected in time. In the last case it may still be elected.
    pub fn transfer_leader(&self, to: u64, should_continue: ShouldContinue<'_>) -> Result<(), StoreError> {
        if !self.voters().contains(&to) {
            return Err(misconfigured(format!("node {to} is not a voter: see maniac_cluster")));
        }
        // After a transfer to itself, openraft would refuse entries until another node is elected.
        if to == self.id {
            return self.change(should_continue, async { Ok::<_, StoreError>(()) });
        }
        self.check_leads()?;
        let (raft, started, head) = (self.raft.clone(), Instant::now(), Some(self.store.head().0));
        let is_ready = |node: &MemberState| node.id == to && has_responded(node, started) && node.version >= head;
        if !poll_until(started + self.timeout.max(PEER_TIMEOUT), || self.nodes().iter().any(is_ready)) {
            return Err(cluster_error(format!("node {to} does not answer, or is far behind: see maniac_cluster")));
        }
        tracing::info!(node = self.id, to, "transferring leadership");
        self.change(should_continue, async move { raft.trigger().transfer_leader(to).await })?;
        match poll_until(Instant::now() + self.timeout, || self.leader() == Some(to)) {
            true => Ok(()),
            false => {
                Err(cluster_error(format!("node {to} has not been elected yet: check maniac_cluster for the outcome")))
            }
        }
    }

    /// Returns the cluster's members, ordered by id.
    pub fn nodes(&self) -> Vec<MemberState> {
        self.proposer.nodes()
    }
}
