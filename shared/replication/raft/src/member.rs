//! Assembles, restarts and stops the cluster nodes that this process runs.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::TryFutureExt;
use maniac_base::{BranchId, Version};
use maniac_disk::os::ProcessLocal;
use maniac_disk::threads;
use maniac_log::{Durability, EntryCopy};
use maniac_store::{Acknowledged, Lease, OnWritten, Store, StoreError, TaskLock};
use openraft::SnapshotPolicy;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tonic::Status;
use tonic::transport::Server;

use crate::admin::Admin;
use crate::admission::register;
use crate::config::{Config, cluster_error, misconfigured};
use crate::election::{log_state_changes, seek_reelection};
use crate::fitness::{Failure, FitnessCheck};
use crate::health::Health;
use crate::health_checks::{check_fitness, check_lag};
use crate::leader::proposals::LEADERSHIP_LOST;
use crate::membership::MemberRecord;
use crate::node::{Node, base_config};
use crate::node_file::{NodeFile, check_in_place};
use crate::preference::yield_to_preferred;
use crate::progress::ProgressReceiver;
use crate::purge::run_maintenance;
use crate::runtime::{new_runtime, wait};
use crate::storage::appender::Outcome;
use crate::storage::log_store::LogStore;
use crate::storage::state_machine::{StateMachine, referenced_version};
use crate::storage::worker::WorkerThread;
use crate::transport::socket;
use crate::transport::{
    BatchPacer, ChangeRequest, CommitError, Confirmation, Leasing, Listener, Network, Peers,
    Proposer, Raft, Reachability, Service, replicate_bucket_setting, unavailable,
};

/// The node's runtime has one thread: a commit passes through a dozen tasks, and waking another
/// thread costs more than any of them.
const THREADS: usize = 1;
const HEARTBEAT_MS: u64 = 100;
/// How long a stopping node waits for its blocking tasks.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before a failed node is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);
const STANDBY_INTERVAL: Duration = Duration::from_millis(100);

/// The way in which a node gets its cluster.
pub(crate) enum Startup {
    Existing,
    /// The node has it, and restarts after this failure.
    Failed(Failure),
    /// The node founds a cluster with these voters.
    Found(BTreeMap<u64, MemberRecord>),
    /// The node waits for the leader of the cluster with this id.
    Join(u32),
}

/// A cluster node that is running in this process.
///
/// It owns the node's runtime and holds the store's node lock, so at most one exists per store
/// across all processes. Its methods block the calling thread.
pub(crate) struct Member {
    pub admin: Arc<Admin>,
    pub proposer: Arc<Proposer>,
    fitness: Arc<FitnessCheck>,
    runtime: Mutex<Option<Runtime>>,
    _lock: TaskLock,
}

/// The nodes that this process runs.
static RUNNING: ProcessLocal<Mutex<Vec<Arc<Member>>>> = ProcessLocal::new(Mutex::default);

/// The stores whose nodes this process was asked to run, and cannot run now. Its lock is taken
/// before that of `RUNNING`.
static STANDBYS: ProcessLocal<Mutex<Vec<Standby>>> = ProcessLocal::new(Mutex::default);

struct Standby {
    store: Weak<Store>,
    /// The reason why the node has failed in this process, unless another one runs it now.
    failure: Option<String>,
}

/// Returns the reason why this process cannot run the node. It is kept in memory, because a full
/// disk could not record it.
pub(crate) fn failure(store: &Store) -> Option<String> {
    STANDBYS
        .lock()
        .iter()
        .find(|standby| std::ptr::eq(standby.store.as_ptr(), store))?
        .failure
        .clone()
}

/// Returns the store's node if this process runs it.
pub(crate) fn running(store: &Store) -> Option<Arc<Member>> {
    RUNNING
        .lock()
        .iter()
        .find(|member| std::ptr::eq(&*member.proposer.store, store))
        .cloned()
}

/// Returns true if this process runs the store's node, or stands by to run it.
pub fn is_started(store: &Store) -> bool {
    STANDBYS
        .lock()
        .iter()
        .any(|standby| std::ptr::eq(standby.store.as_ptr(), store))
        || running(store).is_some()
}

/// Applies a change that another process has requested. That of another node is not forwarded
/// again.
fn apply_change(
    store: &Store,
    change: &ChangeRequest,
    may_forward: bool,
) -> Result<(), StoreError> {
    let admin = running(store)
        .ok_or_else(|| cluster_error("the node is stopping"))?
        .admin
        .clone();
    let is_running = || running(store).is_some_and(|member| Arc::ptr_eq(&member.admin, &admin));
    if may_forward {
        admin.submit(change, &is_running)
    } else {
        admin.apply(change, &is_running)
    }
}

/// Runs the node as soon as no other process does, unless it is stopped or the store is closed.
pub(crate) fn stand_by(
    store: &Arc<Store>,
    config: &Config,
    failure: Option<Failure>,
) -> Result<(), StoreError> {
    let weak_store = Arc::downgrade(store);
    let config = config.clone();
    let mut has_failed = failure.is_some();
    STANDBYS.lock().push(Standby {
        store: weak_store.clone(),
        failure: failure.as_ref().map(|failure| failure.error.clone()),
    });

    let poll = move || {
        loop {
            std::thread::sleep(if has_failed {
                RESTART_DELAY
            } else {
                STANDBY_INTERVAL
            });
            let mut standbys = STANDBYS.lock();
            let Some(index) = standbys
                .iter()
                .position(|standby| standby.store.ptr_eq(&weak_store))
            else {
                // `stop` has removed this standby.
                return;
            };
            match weak_store
                .upgrade()
                .map(|store| try_take_over(&store, &config, failure.clone()))
            {
                // The store was closed, or this process runs the node now.
                None | Some(Ok(true)) => {
                    standbys.remove(index);
                    return;
                }
                // Another process runs the node, or it was stopped.
                Some(Ok(false)) => standbys[index].failure = None,
                Some(Err(error)) => standbys[index].failure = Some(error.to_string()),
            }
            has_failed = standbys[index].failure.is_some();
        }
    };
    threads::spawn("maniac-standby", poll).map_err(cluster_error)?;
    Ok(())
}

/// Runs the node if it should run and no other process holds its lock. Returns true if it did.
fn try_take_over(
    store: &Arc<Store>,
    config: &Config,
    failure: Option<Failure>,
) -> Result<bool, StoreError> {
    let should_run = || NodeFile::current(store).is_ok();
    if !should_run() {
        return Ok(false);
    }
    let Some(lock) = store.cluster_node().try_lock()? else {
        return Ok(false);
    };
    // The node may have been stopped just before the lock was released, so check again.
    if !should_run() {
        return Ok(false);
    }
    check_in_place(store)?;
    let origin = failure.map_or(Startup::Existing, Startup::Failed);
    run(store, config, lock, origin)?;
    Ok(true)
}

/// Returns openraft's settings for a node.
fn raft_settings(
    store: &Store,
    config: &Config,
    is_fit: bool,
) -> Result<openraft::Config, StoreError> {
    let settings = openraft::Config {
        cluster_name: format!("{:032x}", store.id().0),
        heartbeat_interval: HEARTBEAT_MS,
        election_timeout_min: config.election_ms(),
        election_timeout_max: 2 * config.election_ms(),
        // `check_fitness` changes this later.
        enable_elect: is_fit,
        // `run_maintenance` triggers snapshots and purges instead.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // An older copy that was started while the leader was unreachable is brought up to date.
        allow_log_reversion: Some(true),
        ..base_config()
    };
    settings.validate().map_err(cluster_error)
}

/// Assembles the node on a new runtime.
pub(crate) fn run(
    store: &Arc<Store>,
    config: &Config,
    lock: TaskLock,
    origin: Startup,
) -> Result<(), StoreError> {
    let tls = config.tls()?;
    let runtime = new_runtime(THREADS)?;
    let id = config.id;
    let listen = config.listen;

    // A killed node leaves its last confirmation behind, and the cluster may have moved on since.
    // Revoke it, so that readers wait for a new one.
    store.log().head().revoke_confirmation();
    // Bind first, so that the store does not become a node if the address is in use.
    let port = wait(runtime.handle(), Listener::bind(listen, tls.clone()))??;

    // Open the store as a node, and record its cluster.
    let worker = Arc::new(WorkerThread::new().map_err(cluster_error)?);
    let node = Node::open(store.clone(), worker.clone()).map_err(cluster_error)?;
    // Under another id, the store would impersonate a node whose vote and entries it lacks.
    if let Some(stored_id) = NodeFile::id(store)
        && stored_id != id
        && !node.is_new()
    {
        return Err(misconfigured(format!(
            "this store is node {stored_id}, not {id}: start it with \"id\": {stored_id}"
        )));
    }
    let mut failure = None;
    match &origin {
        Startup::Existing => (),
        Startup::Failed(last) => failure = Some(last.clone()),
        Startup::Found(voters) => node.bootstrap(voters.clone()).map_err(cluster_error)?,
        Startup::Join(cluster) => node.join(*cluster).map_err(cluster_error)?,
    }

    // Start Raft and the two gRPC servers on the node's runtime.
    let fitness = Arc::new(FitnessCheck::new(
        store.clone(),
        worker,
        tls.clone(),
        config,
        failure,
    ));
    let unfitness = fitness.unfitness();
    let settings = Arc::new(raft_settings(store, config, unfitness.is_none())?);
    let health = Health::new(store.clone(), config, unfitness);
    let peers = Peers::new(store.id(), node.state().cluster, config, tls);
    let pace = Arc::new(BatchPacer::default());
    let reachability = Arc::new(Reachability::new(Duration::from_millis(
        settings.election_timeout_max,
    )));
    let network = Network {
        reachability: reachability.clone(),
        node: node.clone(),
        peers: peers.clone(),
        pace: pace.clone(),
    };
    let start_raft = async move {
        let log = LogStore::new(node.clone())?;
        let machine = StateMachine::new(node.clone());
        let (listener, socket) = socket::listen(&**node.log().disk(), node.store.path())?;
        let raft = Raft::new(id, settings, network, log, machine)
            .await
            .map_err(io::Error::other)?;
        // A restarted leader campaigns at once, instead of waiting for the election timeout.
        seek_reelection(&node, &raft)
            .await
            .map_err(io::Error::other)?;
        drop(tokio::spawn(replicate_bucket_setting(
            raft.clone(),
            node.store.clone(),
            peers.clone(),
        )));
        let proposer = Arc::new(Proposer::new(
            health,
            node,
            raft.clone(),
            peers,
            reachability,
        ));
        let leasing = Arc::new(Leasing::new(proposer.clone()));
        let service = Service::new(proposer.clone(), leasing.clone(), pace, apply_change);

        // Other nodes join as soon as this one answers, so the cluster must exist by then.
        if let Startup::Found(voters) = origin
            && !raft.is_initialized().await.map_err(io::Error::other)?
        {
            raft.initialize(voters).await.map_err(io::Error::other)?;
        }

        let log_failure =
            |error: &tonic::transport::Error| tracing::error!(%error, "gRPC server failed");
        drop(tokio::spawn(port.serve(service.clone())));
        let local =
            Server::builder().serve_with_incoming(service.local(), socket::incoming(listener));
        drop(tokio::spawn(local.inspect_err(log_failure)));
        Ok::<_, io::Error>((raft, proposer, leasing, socket))
    };
    let (raft, proposer, leasing, socket) = wait(runtime.handle(), start_raft)?
        .map_err(|error| cluster_error(format!("{listen}: {error}")))?;
    NodeFile::new(store, config.clone(), socket)?.write(store)?;

    // Start the background tasks, and register the node in this process.
    let handle = runtime.handle().clone();
    let admin = Arc::new(Admin {
        config: config.clone(),
        proposer: proposer.clone(),
        leasing,
        handle: handle.clone(),
    });
    drop(runtime.spawn(check_lag(proposer.clone(), config.read_bound())));
    drop(runtime.spawn(check_fitness(admin.clone(), fitness.clone())));
    drop(runtime.spawn(register(admin.clone())));
    if !config.is_preferred() {
        drop(runtime.spawn(yield_to_preferred(admin.clone())));
    }
    let member = Arc::new(Member {
        admin,
        proposer: proposer.clone(),
        fitness,
        runtime: Mutex::new(Some(runtime)),
        _lock: lock,
    });
    RUNNING.lock().push(member.clone());
    tracing::info!(node = id, %listen, store = %store.path().display(), "node started");
    drop(handle.spawn(run_maintenance(
        raft.clone(),
        proposer.node.clone(),
        config.catch_up_bytes(),
    )));
    let admin = member.admin.clone();
    let transfer = move |to| {
        let admin = admin.clone();
        drop(tokio::task::spawn_blocking(move || admin.try_transfer(to)));
    };
    drop(handle.spawn(proposer.probe_links(transfer)));
    drop(handle.spawn(restart_on_failure(raft, Arc::downgrade(&member))));
    Ok(())
}

/// Transfers the leadership if the store's node has it, and stops the node. Returns false if this
/// process does not run it. Unless a restart is expected, later commits fail without waiting, and
/// no standby takes over.
///
/// # Errors
/// Fails if the node file cannot be written. The node then keeps running.
pub fn stop(store: &Store, expects_restart: bool) -> Result<bool, StoreError> {
    STANDBYS
        .lock()
        .retain(|standby| !std::ptr::eq(standby.store.as_ptr(), store));
    let Some(member) = running(store) else {
        return Ok(false);
    };
    if !expects_restart {
        NodeFile::stop(store)?;
    }
    member.proposer.health.report.lock().is_stopping = true;
    member.admin.resign();
    Ok(member.shut_down())
}

/// Waits until Raft fails, for example on a full disk, then shuts the node down and tries to
/// restart it.
async fn restart_on_failure(raft: Raft, member: Weak<Member>) {
    log_state_changes(&raft).await;
    let running_state = raft.metrics().borrow_watched().running_state.clone();
    let error = match running_state {
        Ok(()) => "it has stopped".to_owned(),
        Err(error) => error.to_string(),
    };

    // Use a separate thread, because the node's runtime is about to shut down.
    let restart = move || {
        let Some(member) = member.upgrade() else {
            return;
        };
        let store = member.proposer.store.clone();
        let config = member.admin.config.clone();
        if member.shut_down() {
            tracing::error!(node = config.id, error, "node failed; restarting");
            let bytes = member.proposer.node.appender.failed_bytes();
            let failure = member.fitness.record_failure(error, bytes);
            drop(member);
            if let Err(error) = stand_by(&store, &config, Some(failure)) {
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
        let registered = RUNNING
            .lock()
            .extract_if(.., |other| Arc::ptr_eq(other, self))
            .next()
            .is_some();
        if !registered {
            return false;
        }

        let raft = self.proposer.raft.clone();
        let clean = wait(
            &self.admin.handle,
            async move { raft.shutdown().await.is_ok() },
        )
        .unwrap_or(false);
        tracing::info!(node = self.admin.config.id, clean, "node stopped");
        if let Some(runtime) = self.runtime.lock().take() {
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        }
        // Revoke the confirmation, so that no reader takes the stopped node for current.
        self.proposer.store.log().head().revoke_confirmation();
        true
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
        let (reporter, progress) = ProgressReceiver::new();
        let watcher = reporter.clone();
        let listener = reporter.clone();
        let registration = self
            .proposer
            .node
            .appender
            .watchers
            .register(entry, move |version| watcher.written(version));
        let notify = Box::new(move |outcome| match outcome {
            Outcome::Acknowledged(version) => listener.acknowledged(version),
            Outcome::Committed(version) => listener.decided(Ok(version)),
            Outcome::Withdrawn => listener.decided(Err(CommitError::rejected(
                "another node leads the cluster now",
            ))),
            Outcome::InDoubt => listener.decided(Err(CommitError::in_doubt(LEADERSHIP_LOST))),
        });
        if referenced_version(entry).is_some() {
            // A new branch or tag takes the slow path, which checks that every node has its
            // version. Drop the sender in `notify`, so that the wait ends if that path's task does.
            drop(notify);
        } else if self.proposer.proposals.write(entry, durability, notify) {
            // This node leads, and the entry is in its log already.
            return progress.follow(within, written);
        }

        // Otherwise a task commits the entry through the leader, with retries.
        let proposer = self.proposer.clone();
        let leasing = self.admin.leasing.clone();
        let entry = entry.clone();
        drop(self.admin.handle.spawn(async move {
            let _registration = registration;
            let branch = entry.header().branch;
            let outcome = proposer
                .commit(entry, durability, within, |version| {
                    reporter.acknowledged(version)
                })
                .await;
            reporter.decided(outcome.inspect_err(|_| leasing.evict(branch)));
        }));
        // The task has its own timeout, so this wait needs none.
        progress.follow(Duration::MAX, written)
    }

    /// Acquires a branch's write lease. Returns `None` if another node holds it for too long.
    pub(crate) fn lease(
        &self,
        branch: BranchId,
        timeout: Duration,
    ) -> Result<Option<Lease>, Status> {
        if let Some(lease) = self.admin.leasing.try_acquire(branch) {
            return Ok(Some(lease));
        }
        let leasing = self.admin.leasing.clone();
        wait(&self.admin.handle, async move {
            leasing.acquire(branch, timeout).await
        })
        .map_err(unavailable)?
    }

    /// Returns the leader's committed version, confirmed by a quorum.
    pub(crate) fn leader_head(&self, within: Duration) -> Result<Version, StoreError> {
        let proposer = self.proposer.clone();
        let ask = async move {
            tokio::time::timeout(within, proposer.leader_head(Confirmation::Quorum)).await
        };
        let response =
            wait(&self.admin.handle, ask)?.map_err(|_| cluster_error("the request timed out"))?;
        response
            .map(|head| Version(head.version))
            .map_err(|status| cluster_error(status.message()))
    }
}
