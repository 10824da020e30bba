//! Routes a process's commits to the process that runs the store's node, which may be itself.
//!
//! ```text
//!   commit ── runs here? ──> Member ───────────────────────────────> leader
//!                 └─ else ─> Peer ──Unix socket──> Member there ───> leader
//! ```
//!
//! The [`NodeFile`] has the socket of the running node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::{BranchId, Term, Version};
use maniac_log::{Durability, EntryCopy, TruncationCount};
use maniac_store::{
    Acknowledged, BaseState, Cluster, Lease, LockHolder, NodeName, OnWritten, Store, StoreError,
    Task, TaskLock,
};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tonic::{Code, Status};

use crate::admin::{ShouldContinue, await_change};
use crate::config::{TIMEOUT, cluster_error, misconfigured};
use crate::fitness::lack_of_space;
use crate::member::{failure, running};
use crate::node_file::{NodeFile, check_in_place};
use crate::progress::ProgressReceiver;
use crate::runtime::{BackgroundRuntime, wait};
use crate::transport::{
    ChangeKind, ChangeRequest, CommitError, Confirmation, MemberState, Peer, Stage, transfer_time,
    unavailable,
};

const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long `wait_until_current` sleeps before it checks that the node still exists.
const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout of a request whose answer only serves an error message.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_millis(300);
/// The nodes exchange their lock holders once in this time, so asking more often is useless.
const HOLDERS_MAX_AGE: Duration = Duration::from_secs(1);

/// Routes this process's commits through Raft whenever the store is a cluster node.
pub fn attach(store: &Store) {
    store.cluster_or_init(|| Box::new(Client::default()));
}

/// Returns the cluster's members as the store's node sees them, or an empty list if no process runs
/// the node.
///
/// # Errors
/// `Cluster` if the process that runs the node does not respond in time, if the node waits for its
/// cluster, or if it has failed, was refused, or has no space to start.
pub fn nodes(store: &Store) -> Result<Vec<MemberState>, StoreError> {
    let nodes = ask_for_nodes(store)?;
    if nodes.is_empty()
        && is_node(store)
        && let Some(reason) = lack_of_space(store)
    {
        return Err(cluster_error(reason));
    }
    Ok(with_names(store, nodes))
}

/// Returns the processes that hold write locks, on this machine and on all nodes that answer. The
/// locks of other nodes are up to two seconds old.
///
/// # Errors
/// As for [`nodes`].
pub fn lock_holders(store: &Store) -> Result<Vec<LockHolder>, StoreError> {
    let nodes = if is_node(store) {
        nodes(store)?
    } else {
        Vec::new()
    };
    if nodes.is_empty() {
        // No node runs, so only the locks on this machine are known.
        return store.lock_holders();
    }
    Ok(holders_on(nodes))
}

fn holders_on(nodes: Vec<MemberState>) -> Vec<LockHolder> {
    let mut holders = Vec::new();
    for node in nodes {
        for lock in node.write_locks {
            holders.push(LockHolder {
                branch: BranchId(lock.branch),
                process: lock.process,
                held_for: Duration::from_millis(lock.held_ms),
                node: Some(NodeName {
                    id: node.id,
                    name: node.name.clone(),
                }),
            });
        }
    }
    holders
}

/// Returns the number of the node that has a name in the setting `members`. If no member has that
/// name, it may be a number.
///
/// # Errors
/// `BadNode` if no node of the cluster has that name, and otherwise as for [`nodes`].
pub fn node_named(store: &Store, name: &str) -> Result<u64, StoreError> {
    let nodes = nodes(store)?;
    if nodes.is_empty() {
        return Err(not_running(store));
    }
    if let Some(node) = nodes.iter().find(|node| node.name.as_deref() == Some(name)) {
        return Ok(node.id);
    }
    if let Ok(id) = name.parse() {
        return Ok(id);
    }
    let names: Vec<String> = nodes
        .into_iter()
        .map(|node| node.name.unwrap_or(node.id.to_string()))
        .collect();
    Err(misconfigured(format!(
        "the cluster has no member named {name:?}; its members are: {}",
        names.join(", ")
    )))
}

/// Returns true if any process runs the store's node, or is starting it.
fn is_running_anywhere(store: &Store) -> bool {
    TaskLock::is_taken(&**store.disk(), store.path(), Task::Node).unwrap_or(false)
}

fn not_running(store: &Store) -> StoreError {
    cluster_error(format!(
        "no process runs {} as a node of a cluster",
        store.path().display()
    ))
}

/// Names the nodes whose names the log has not recorded, by their addresses in `members`.
fn with_names(store: &Store, mut nodes: Vec<MemberState>) -> Vec<MemberState> {
    if let Some(config) = NodeFile::config(store) {
        for node in nodes.iter_mut().filter(|node| node.name.is_none()) {
            node.name = config.name_at(&node.address);
        }
    }
    nodes
}

fn ask_for_nodes(store: &Store) -> Result<Vec<MemberState>, StoreError> {
    if let Some(member) = running(store) {
        return Ok(member.proposer.nodes_with_locks());
    }
    if let Some(reason) = failure(store) {
        return Err(cluster_error(format!(
            "the node has failed, and keeps restarting: {reason}"
        )));
    }
    NodeFile::check_startable(store)?;
    let Ok(NodeFile { socket, config, .. }) = NodeFile::current(store) else {
        // No process runs the node.
        return Ok(Vec::new());
    };
    let runtime = BackgroundRuntime::start(1)?;
    let id = store.id();
    let ask = async move {
        match Peer::on_socket(&socket, id, config.id).await {
            Ok(peer) => peer.nodes(config.timeout()).await,
            Err(status) if status.code() == Code::PermissionDenied => Err(status),
            // Nothing listens on the socket, so the node's process has ended.
            Err(_) => Ok(Vec::new()),
        }
    };
    wait(runtime.handle(), ask)?.map_err(|status| {
        cluster_error(format!(
            "the process that runs the node: {}",
            status.message()
        ))
    })
}

/// Returns true if the store is a node of a cluster, whether or not a process runs it.
pub fn is_node(store: &Store) -> bool {
    store.is_replica() && (NodeFile::id(store).is_some() || store.log().replica().is_joining())
}

/// Changes the cluster's membership or leader, through the process that runs the store's node.
/// `address` is that of a node to add.
///
/// # Errors
/// `BadNode` if the change is invalid. `Cluster` if no process runs the node, there is no
/// leader, or the change fails. After a cancellation or a timeout, it may still take effect.
pub fn change(
    store: &Store,
    (kind, node, address): (ChangeKind, u64, &str),
    should_continue: ShouldContinue<'_>,
) -> Result<(), StoreError> {
    let change = ChangeRequest {
        kind: kind.into(),
        node,
        address: address.to_owned(),
        name: None,
    };
    if let Some(member) = running(store) {
        return member.admin.submit(&change, should_continue);
    }
    let stopped = || not_running(store);
    let NodeFile { socket, config, .. } = NodeFile::current(store).map_err(|_| stopped())?;
    let runtime = BackgroundRuntime::start(1)?;
    let id = store.id();
    let peer = wait(runtime.handle(), async move {
        Peer::on_socket(&socket, id, config.id).await
    })?;
    let peer = peer.map_err(|_| stopped())?;
    await_change(runtime.handle(), should_continue, async move {
        peer.change(change).await
    })
}

#[derive(Default)]
struct Client {
    socket: Mutex<Socket>,
    /// Everything committed before this time is known to be visible locally.
    fresh_as_of: Mutex<Option<Instant>>,
    remote_holders: Mutex<Option<RemoteHolders>>,
}

/// The holders of write locks on other nodes, as this process last saw them.
struct RemoteHolders {
    asked_at: Instant,
    holders: Vec<LockHolder>,
}

/// Returns the commit timeout.
fn timeout(store: &Store) -> Duration {
    match running(store) {
        Some(member) => member.admin.config.timeout(),
        None => NodeFile::timeout(store),
    }
}

#[derive(Default)]
struct Socket {
    runtime: Option<BackgroundRuntime>,
    /// The connection to the process that runs the node, and a task that ends with it.
    connection: Option<(Peer, JoinHandle<()>)>,
}

impl Cluster for Client {
    fn commit(
        &self,
        store: &Arc<Store>,
        entry: &EntryCopy,
        truncations: TruncationCount,
        mut durability: Durability,
        written: OnWritten<'_>,
    ) -> Result<Acknowledged, StoreError> {
        let deadline = Instant::now() + timeout(store) + transfer_time(entry.bytes().len());
        let time_left = || deadline.saturating_duration_since(Instant::now());
        let mut entry = entry.clone();
        let mut is_in_doubt = false;
        let version = loop {
            let committed = match running(store) {
                Some(member) => member.commit(&entry, durability, time_left(), written),
                None => self.commit_over_socket(store, &entry, durability, time_left(), written),
            };
            match committed {
                Ok(Acknowledged::Committed(version)) => break version,
                // The commit is pending, which satisfies the writer's `synchronous` level.
                Ok(early) => return Ok(early),
                Err(failure) => {
                    // Once an attempt is in doubt, the commit stays in doubt even if later attempts
                    // are rejected.
                    is_in_doubt = is_in_doubt || failure.is_in_doubt;
                    // A retry is never acknowledged early, because the writer could mistake that
                    // for the acknowledgement of the previous attempt's version.
                    durability = Durability::Full;
                    if failure.is_final || time_left() < 2 * RETRY_DELAY {
                        tracing::warn!(is_in_doubt, reason = failure.reason, "commit failed");
                        return Err(CommitError {
                            is_in_doubt,
                            ..failure
                        }
                        .into());
                    }
                    tracing::debug!(is_in_doubt, reason = failure.reason, "retrying commit");
                }
            }

            // An entry is bound to a term if it builds on a pending commit. How to retry it depends
            // on what has become of that base.
            if entry.header().term > Term(0) {
                match store.cluster_node().base_state(&entry, truncations) {
                    BaseState::InDoubt => (),
                    // Every future leader has the base, so release the entry from its term.
                    BaseState::Committed => entry = entry.in_term(Term(0))?,
                    BaseState::Lost if !is_in_doubt => {
                        return Err(store.lost(entry.header().base).into());
                    }
                    // Another node may still have the entry and its base, and become leader. If it
                    // commits them, they are at or before its head.
                    BaseState::Lost => match self.leader_head(store, time_left()) {
                        Ok(head) => break head,
                        Err(error) if time_left() < RETRY_DELAY => {
                            return Err(StoreError::InDoubt {
                                reason: error.to_string(),
                            });
                        }
                        Err(error) => {
                            tracing::debug!(%error, "cannot resolve an in-doubt commit; retrying")
                        }
                    },
                }
            }
            std::thread::sleep(RETRY_DELAY);
        };

        // Return only when the commit is visible on this node.
        if !store.wait_until(Some(time_left().max(RETRY_DELAY)), || {
            store.head() >= version
        })? {
            let reason = format!(
                "the outcome is decided as of version {version}, which this node has not received yet"
            );
            return Err(StoreError::InDoubt { reason });
        }
        Ok(Acknowledged::Committed(version))
    }

    fn timeout(&self, store: &Store) -> Duration {
        timeout(store)
    }

    fn lease(
        &self,
        store: &Arc<Store>,
        branch: BranchId,
        busy_timeout: Duration,
        waited: Duration,
    ) -> Result<Option<Lease>, StoreError> {
        let started = Instant::now();
        loop {
            let granted = match running(store) {
                Some(member) => member.lease(branch, busy_timeout),
                None => self.lease_over_socket(store, branch, busy_timeout),
            };
            let status = match granted {
                Ok(granted) => return Ok(granted),
                Err(status) => status,
            };
            tracing::debug!(%branch, error = status.message(), "cannot acquire the write lease");
            if running(store).is_none() {
                // Retrying is useless if the store has been moved or no process runs its node.
                check_in_place(store)?;
                NodeFile::current(store)?;
            }
            // Wait for a leader. Without leases, writers on several nodes would all start from the
            // same version after an election and conflict.
            let time_left = timeout(store)
                .saturating_sub(waited)
                .max(busy_timeout)
                .saturating_sub(started.elapsed());
            let CommitError {
                is_final, reason, ..
            } = CommitError::from(status);
            if is_final {
                return Err(CommitError::rejected(reason).into());
            }
            if time_left.is_zero() {
                return Err(StoreError::NoLeader { reason });
            }
            std::thread::sleep(time_left.min(RETRY_DELAY));
        }
    }

    fn runs_node(&self, store: &Store) -> bool {
        running(store).is_some()
    }

    fn leads(&self, store: &Store) -> bool {
        running(store).is_some_and(|member| member.proposer.leads())
    }

    fn wait_until_current(&self, store: &Arc<Store>) -> Result<(), StoreError> {
        let not_current = |reason, is_final| StoreError::NotCurrent {
            path: store.path().to_owned(),
            reason,
            is_final,
        };
        let config = NodeFile::config(store);
        let timeout = || match &config {
            Some(config) if is_running_anywhere(store) => config.read_timeout(),
            Some(config) => config.timeout(),
            None => TIMEOUT,
        };
        // An outage that has outlasted one wait is no restart or failover.
        let is_long_outage = store.log().head().outage() >= timeout();
        let started = Instant::now();
        // The wait is in short parts, because nothing wakes it if the node ends or is replaced.
        loop {
            check_in_place(store)?;
            // The node was refused or stopped, or the store is a copy, so waiting cannot help.
            // `check_confirmed` reports first if it is a copy that may hide commits.
            if let Some(reason) = self.final_obstacle(store) {
                store.cluster_node().check_confirmed()?;
                return Err(not_current(reason.to_string(), true));
            }
            if is_long_outage {
                break;
            }
            if store.wait_until(Some(LIVENESS_CHECK_INTERVAL), || {
                store.cluster_node().is_current()
            })? {
                return Ok(());
            }
            if started.elapsed() >= timeout() {
                break;
            }
        }

        // The wait has timed out. Ask the leader once, so that the error can give the cause.
        store.cluster_node().check_confirmed()?;
        let reason = match self.leader_head(store, DIAGNOSIS_TIMEOUT) {
            Ok(head) if store.head() >= head => return Ok(()),
            Ok(head) => format!("it has version {}, and the leader has {head}", store.head()),
            Err(error) if !is_running_anywhere(store) => {
                lack_of_space(store).unwrap_or_else(|| error.to_string())
            }
            Err(error) => format!("this node has no leader with a quorum ({error})"),
        };
        Err(not_current(reason, false))
    }

    /// Returns true if a process runs the node, or a service with `members` should start it.
    fn is_node_expected(&self, store: &Store) -> bool {
        let has_service = NodeFile::config(store).is_some_and(|config| !config.members.is_empty());
        has_service || is_running_anywhere(store)
    }

    fn lease_holder(&self, store: &Store, branch: BranchId) -> Option<LockHolder> {
        let mut cached = self.remote_holders.lock();
        cached.take_if(|cached| cached.asked_at.elapsed() > HOLDERS_MAX_AGE);
        let remote = cached.get_or_insert_with(|| RemoteHolders {
            asked_at: Instant::now(),
            holders: self.ask_for_remote_holders(store).unwrap_or_default(),
        });
        remote
            .holders
            .iter()
            .find(|holder| holder.branch == branch)
            .cloned()
    }

    fn read_within(&self, store: &Arc<Store>, age: Duration) -> Result<(), StoreError> {
        // An earlier confirmation is recent enough.
        if self
            .fresh_as_of
            .lock()
            .is_some_and(|fresh_as_of| fresh_as_of.elapsed() < age)
        {
            return Ok(());
        }
        let mut timeout = timeout(store);
        // An outage that has outlasted one wait is no restart or failover.
        let is_long_outage = store.log().head().outage() >= timeout;
        if is_long_outage {
            timeout = timeout.min(DIAGNOSIS_TIMEOUT);
        }
        let deadline = Instant::now() + timeout;
        let time_left = || deadline.saturating_duration_since(Instant::now());
        let catch_up = || {
            let head = self.leader_head(store, time_left())?;
            if store.wait_until(Some(time_left()), || store.head() >= head)? {
                Ok(())
            } else {
                Err(cluster_error(format!(
                    "this node has not received version {head} yet"
                )))
            }
        };

        loop {
            let requested_at = Instant::now();
            // Fail if another directory has taken the store's path.
            check_in_place(store)?;
            match catch_up() {
                Ok(()) => {
                    *self.fresh_as_of.lock() = Some(requested_at);
                    return Ok(());
                }
                Err(error) if is_long_outage || time_left() < RETRY_DELAY => {
                    return Err(StoreError::NotCurrent {
                        path: store.path().to_owned(),
                        reason: format!(
                            "this node cannot confirm the latest commit within {} ms ({error})",
                            timeout.as_millis()
                        ),
                        is_final: self.final_obstacle(store).is_some(),
                    });
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot confirm the latest commit; retrying");
                    std::thread::sleep(RETRY_DELAY);
                }
            }
        }
    }
}

impl Client {
    /// Returns the reason why no wait can make the node current: it was refused or stopped, or the
    /// store is a copy.
    fn final_obstacle(&self, store: &Store) -> Option<StoreError> {
        let obstacle = NodeFile::current(store).err()?;
        let is_refused = NodeFile::refusal(store).is_some() || store.log().replica().is_fenced();
        (is_refused || !self.is_node_expected(store)).then_some(obstacle)
    }

    /// Returns `None` if the node does not answer at once.
    fn ask_for_remote_holders(&self, store: &Store) -> Option<Vec<LockHolder>> {
        let mut nodes = match running(store) {
            Some(member) => member.proposer.nodes_with_locks(),
            None => {
                let (runtime, peer) = self.connect(store).ok()?;
                let request = async move { peer.nodes(DIAGNOSIS_TIMEOUT).await };
                let Ok(Ok(nodes)) = wait(&runtime, request) else {
                    return None;
                };
                nodes
            }
        };
        nodes.retain(|node| !node.is_here);
        Some(holders_on(with_names(store, nodes)))
    }

    /// Commits through the process that runs the node.
    fn commit_over_socket(
        &self,
        store: &Arc<Store>,
        entry: &EntryCopy,
        durability: Durability,
        within: Duration,
        written: OnWritten<'_>,
    ) -> Result<Acknowledged, CommitError> {
        let (runtime, peer) = self.connect(store).map_err(CommitError::rejected)?;
        let entry = entry.clone();
        let (reporter, progress) = ProgressReceiver::new();
        drop(runtime.spawn(async move {
            let notify = |stage, version| {
                if stage == Stage::Acknowledged {
                    reporter.acknowledged(version)
                } else {
                    reporter.written(version)
                }
            };
            reporter.decided(peer.commit(&entry, durability, within, notify).await);
        }));
        // The request has its own timeout, so this wait needs none.
        progress.follow(Duration::MAX, written)
    }

    /// Requests a lease through the process that runs the node.
    fn lease_over_socket(
        &self,
        store: &Arc<Store>,
        branch: BranchId,
        busy_timeout: Duration,
    ) -> Result<Option<Lease>, Status> {
        let (runtime, peer) = self.connect(store).map_err(unavailable)?;
        let ask = async move {
            // `None` asks on behalf of the node itself.
            let grant = peer.lease(branch, None, busy_timeout).await?;
            Ok(grant.map(|grant| grant.lease))
        };
        wait(&runtime, ask).map_err(unavailable)?
    }

    /// Returns the leader's committed version, confirmed by a quorum.
    fn leader_head(&self, store: &Arc<Store>, within: Duration) -> Result<Version, StoreError> {
        if let Some(member) = running(store) {
            return member.leader_head(within);
        }
        let (runtime, peer) = self.connect(store)?;
        let response = wait(&runtime, async move {
            peer.leader_head(Confirmation::Quorum, within).await
        })?;
        response
            .map(|head| Version(head.version))
            .map_err(|status| cluster_error(status.message()))
    }

    /// Returns a connection to the process that runs the node. After an error, nothing was sent.
    fn connect(&self, store: &Store) -> Result<(Handle, Peer), StoreError> {
        let Socket {
            runtime,
            connection,
        } = &mut *self.socket.lock();
        let runtime = match runtime {
            Some(runtime) => runtime.handle(),
            None => runtime.insert(BackgroundRuntime::start(1)?).handle(),
        };
        if let Some((peer, exit_watcher)) = connection.as_ref()
            && !exit_watcher.is_finished()
        {
            return Ok((runtime.clone(), peer.clone()));
        }

        check_in_place(store)?;
        let NodeFile { socket, config, .. } = NodeFile::current(store)?;
        let id = store.id();
        let peer = wait(runtime, async move {
            Peer::on_socket(&socket, id, config.id).await
        })?
        .map_err(|status| {
            cluster_error(format!(
                "no process runs this node ({}): start its service, or see its log",
                status.message()
            ))
        })?;
        *connection = Some((peer.clone(), runtime.spawn(peer.clone().wait_for_exit())));
        Ok((runtime.clone(), peer))
    }
}
