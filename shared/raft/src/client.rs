//! Routes a process's commits to the process that runs the store's node, which may be itself.
//!
//! ```text
//!   commit ── runs here? ──> Member ───────────────────────────────> leader
//!                 └─ else ─> Peer ──Unix socket──> Member there ───> leader
//! ```
//!
//! A process that has committed through another one becomes a standby: it takes over the node when
//! the other process exits.

use std::io;
use std::sync::{Arc, Weak, mpsc};
use std::time::{Duration, Instant};

use maniac_base::{BranchId, Term, Version};
use maniac_log::{Durability, EntryCopy, TruncationCount};
use maniac_store::{Acknowledged, BaseState, Cluster, Lease, OnWritten, Store, StoreError};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tonic::{Code, Status};

use crate::config::{cluster_error, misconfigured};
use crate::leader::lease::LeaseGrant;
use crate::member::{ShouldContinue, running, take_over};
use crate::node_file::NodeFile;
use crate::progress::{Progress, ProgressSender};
use crate::runtime::{BackgroundRuntime, wait};
use crate::transport::{ChangeKind, ChangeRequest, CommitError, MemberState, Peer, Stage, transfer_time, unavailable};

/// How often a standby tries to take over the node while it cannot connect to it.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The minimum time that a new lease holder waits for the previous holder's entries to arrive.
const MIN_CATCH_UP_WAIT: Duration = Duration::from_secs(1);

/// Routes this process's commits through Raft whenever the store is a cluster node.
pub fn attach(store: &Store) {
    store.cluster_or_init(|| Box::new(Client::default()));
}

/// Returns the cluster's members as the store's node sees them, or an empty list if no process runs
/// the node.
///
/// # Errors
/// `Cluster` if the process that runs the node does not respond in time.
pub fn nodes(store: &Store) -> Result<Vec<MemberState>, StoreError> {
    if let Some(member) = running(store) {
        return Ok(member.nodes());
    }
    let Ok(NodeFile { socket, config, .. }) = NodeFile::current(store) else { return Ok(Vec::new()) };
    let (runtime, id) = (BackgroundRuntime::start(1).map_err(cluster_error)?, store.id());
    let ask = async move {
        let Ok(peer) = Peer::on_socket(&socket, id, config.id).await else { return Ok(Vec::new()) };
        peer.nodes(config.timeout()).await
    };
    wait(runtime.handle(), ask)?
        .map_err(|status| cluster_error(format!("the process that runs the node: {}", status.message())))
}

/// Returns true if the store is a node of a cluster, whether or not a process runs it.
pub fn is_node(store: &Store) -> bool {
    store.is_replica() && NodeFile::id(store).is_some()
}

/// Changes the cluster's membership or leader, through the process that runs the store's node.
/// `address` is that of a node to add.
///
/// # Errors
/// `BadNode` if the change is invalid. `Cluster` if no process runs the node, the node is not the
/// leader, or the change fails. After a cancellation or a timeout, it may still take effect.
pub fn change(
    store: &Store,
    (kind, node, address): (ChangeKind, u64, &str),
    should_continue: ShouldContinue<'_>,
) -> Result<(), StoreError> {
    let change = ChangeRequest { kind: kind.into(), node, address: address.to_owned() };
    if let Some(member) = running(store) {
        return member.apply(&change, should_continue);
    }
    let stopped = || cluster_error(format!("no process runs {} as a node of a cluster", store.path().display()));
    let NodeFile { socket, config, .. } = NodeFile::current(store).map_err(|_| stopped())?;
    let (runtime, id) = (BackgroundRuntime::start(1).map_err(cluster_error)?, store.id());
    let peer = wait(runtime.handle(), async move { Peer::on_socket(&socket, id, config.id).await })?;
    let (peer, (sender, outcome)) = (peer.map_err(|_| stopped())?, mpsc::channel());
    drop(runtime.handle().spawn(async move { sender.send(peer.change(change).await) }));
    while should_continue() {
        match outcome.recv_timeout(POLL_INTERVAL) {
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => break,
            Ok(Ok(())) => return Ok(()),
            Ok(Err(status)) if status.code() == Code::InvalidArgument => return Err(misconfigured(status.message())),
            Ok(Err(status)) => return Err(cluster_error(status.message())),
        }
    }
    Err(cluster_error("the wait was interrupted, and the change may still take effect: see maniac_cluster"))
}

#[derive(Default)]
struct Client {
    standby: Mutex<Option<Standby>>,
    /// Everything committed before this time is known to be visible locally.
    fresh_as_of: Mutex<Option<Instant>>,
}

/// Returns the commit timeout.
fn timeout(store: &Store) -> Duration {
    running(store).map_or_else(|| NodeFile::timeout(store), |member| member.timeout())
}

/// A connection to the process that runs the node, or the reason why there is none.
type NodeConnection = Result<Peer, String>;

struct Standby {
    runtime: BackgroundRuntime,
    connection: watch::Receiver<NodeConnection>,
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
        let left = || deadline.saturating_duration_since(Instant::now());
        let (mut entry, mut is_in_doubt) = (entry.clone(), false);
        let version = loop {
            let committed = match running(store) {
                Some(member) => member.commit(&entry, durability, left(), written),
                None => self.commit_over_socket(store, &entry, durability, left(), written),
            };
            match committed {
                Ok(Acknowledged::Committed(version)) => break version,
                Ok(early) => return Ok(early),
                Err(failure) => {
                    // Once an attempt is in doubt, the commit stays in doubt even if later attempts
                    // are rejected.
                    (is_in_doubt, durability) = (is_in_doubt || failure.is_in_doubt, Durability::Full);
                    if failure.is_final || left() < 2 * RETRY_DELAY {
                        tracing::warn!(is_in_doubt, reason = failure.reason, "commit failed");
                        return Err(CommitError { is_in_doubt, ..failure }.into());
                    }
                    tracing::debug!(is_in_doubt, reason = failure.reason, "retrying commit");
                }
            }
            if entry.header().term > Term(0) {
                match store.cluster_node().base_state(&entry, truncations) {
                    BaseState::InDoubt => (),
                    BaseState::Committed => entry = entry.in_term(Term(0))?,
                    BaseState::Lost if !is_in_doubt => return Err(store.lost(entry.header().base).into()),
                    // Another node may still have the entry and its base, and become leader. If it
                    // commits them, they are at or before its head.
                    BaseState::Lost => match self.leader_head(store, left()) {
                        Ok(head) => break head,
                        Err(error) if left() < RETRY_DELAY => {
                            return Err(StoreError::InDoubt { reason: error.to_string() });
                        }
                        Err(error) => tracing::debug!(%error, "cannot resolve an in-doubt commit; retrying"),
                    },
                }
            }
            std::thread::sleep(RETRY_DELAY);
        };
        if !store.wait_until(Some(left().max(RETRY_DELAY)), || store.head() >= version)? {
            let reason =
                format!("the outcome is decided as of version {version}, which this node has not received yet");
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
        let granted = loop {
            let granted = match running(store) {
                Some(member) => member.lease(branch, busy_timeout),
                None => self.lease_over_socket(store, branch, busy_timeout),
            };
            let status = match granted {
                Ok(granted) => break granted,
                Err(status) => status,
            };
            tracing::debug!(%branch, error = status.message(), "cannot acquire the write lease");
            if running(store).is_none() {
                NodeFile::current(store)?;
            }
            // Wait for a leader. Without leases, writers on several nodes would all start from the
            // same version after an election and conflict.
            let left = timeout(store).saturating_sub(waited).max(busy_timeout).saturating_sub(started.elapsed());
            match CommitError::from(status) {
                CommitError { is_final: true, reason, .. } => return Err(CommitError::rejected(reason).into()),
                _ if !left.is_zero() => std::thread::sleep(left.min(RETRY_DELAY)),
                CommitError { reason, .. } => return Err(StoreError::NoLeader { reason }),
            }
        };
        let Some(LeaseGrant { lease, written }) = granted else { return Ok(None) };
        // Wait for the previous holder's entry. If it arrives too late, the commit conflicts.
        let busy_timeout = busy_timeout.min(timeout(store)).max(MIN_CATCH_UP_WAIT);
        store.wait_until(Some(busy_timeout), || store.last_written() >= written)?;
        Ok(Some(lease))
    }

    fn leads(&self, store: &Store) -> bool {
        running(store).is_some_and(|member| member.leads())
    }

    fn read_within(&self, store: &Arc<Store>, age: Duration) -> Result<(), StoreError> {
        if self.fresh_as_of.lock().is_some_and(|fresh_as_of| fresh_as_of.elapsed() < age) {
            return Ok(());
        }
        let timeout = timeout(store);
        let deadline = Instant::now() + timeout;
        let left = || deadline.saturating_duration_since(Instant::now());
        loop {
            let requested_at = Instant::now();
            let caught_up = self.leader_head(store, left()).and_then(|head| {
                let is_visible = store.wait_until(Some(left()), || store.head() >= head)?;
                if is_visible {
                    Ok(())
                } else {
                    Err(cluster_error(format!("this node has not received version {head} yet")))
                }
            });
            match caught_up {
                Ok(()) => {
                    *self.fresh_as_of.lock() = Some(requested_at);
                    return Ok(());
                }
                Err(error) if left() < RETRY_DELAY => {
                    return Err(cluster_error(format!(
                        "this node cannot confirm the latest commit within {} ms ({error}): set \
                         PRAGMA maniac_read = 'local' to allow stale reads",
                        timeout.as_millis()
                    )));
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot confirm the latest commit; retrying");
                    std::thread::sleep(RETRY_DELAY);
                }
            }
        }
    }

    fn stand_by(&self, store: &Arc<Store>) -> Result<(), StoreError> {
        if running(store).is_none() {
            NodeFile::current(store)?;
            self.standby(store).map_err(cluster_error)?;
        }
        Ok(())
    }
}

impl Client {
    /// Commits through the process that runs the node.
    fn commit_over_socket(
        &self,
        store: &Arc<Store>,
        entry: &EntryCopy,
        durability: Durability,
        within: Duration,
        written: OnWritten<'_>,
    ) -> Result<Acknowledged, CommitError> {
        let (runtime, mut connection) = self.standby(store).map_err(CommitError::rejected)?;
        let entry = entry.clone();
        let commit = |reporter: ProgressSender| async move {
            let deadline = Instant::now() + within;
            let has_ended = tokio::time::timeout(within, connection.wait_for(Result::is_ok))
                .await
                .is_ok_and(|connection| connection.is_err());
            if has_ended {
                return Err(CommitError::rejected("this process has just taken over the node"));
            }
            let peer = connection.borrow().clone().map_err(CommitError::rejected)?;
            let within = deadline.saturating_duration_since(Instant::now());
            let notify = |stage, version| {
                if stage == Stage::Acknowledged { reporter.acknowledged(version) } else { reporter.written(version) }
            };
            peer.commit(&entry, durability, within, notify).await
        };
        let (reporter, progress) = Progress::new();
        let decided = commit(reporter.clone());
        drop(runtime.spawn(async move { reporter.decided(decided.await) }));
        progress.follow(Duration::MAX, written)
    }

    /// Requests a lease through the process that runs the node.
    fn lease_over_socket(
        &self,
        store: &Arc<Store>,
        branch: BranchId,
        busy_timeout: Duration,
    ) -> Result<Option<LeaseGrant>, Status> {
        let (runtime, mut connection) = self.standby(store).map_err(unavailable)?;
        let ask = async move {
            // On the first call, the standby task has not connected yet.
            drop(
                tokio::time::timeout(
                    busy_timeout.clamp(POLL_INTERVAL, MIN_CATCH_UP_WAIT),
                    connection.wait_for(Result::is_ok),
                )
                .await,
            );
            let peer = connection.borrow().clone().map_err(Status::unavailable)?;
            peer.lease(branch, None, busy_timeout).await
        };
        wait(&runtime, ask).map_err(unavailable)?
    }

    /// Returns the leader's committed version, confirmed by a quorum.
    fn leader_head(&self, store: &Arc<Store>, within: Duration) -> Result<Version, StoreError> {
        if let Some(member) = running(store) {
            return member.leader_head(within);
        }
        let (runtime, connection) = self.standby(store).map_err(cluster_error)?;
        let peer = connection.borrow().clone().map_err(cluster_error)?;
        let response = wait(&runtime, async move { peer.leader_head(true, within).await })?;
        response.map(|head| Version(head.version)).map_err(|status| cluster_error(status.message()))
    }

    fn standby(&self, store: &Arc<Store>) -> io::Result<(Handle, watch::Receiver<NodeConnection>)> {
        let mut standby = self.standby.lock();
        // The standby task ends, closing the channel, when this process takes over the node.
        let is_running = |standby: &&Standby| standby.connection.has_changed().is_ok();
        if let Some(Standby { runtime, connection }) = standby.as_ref().filter(is_running) {
            return Ok((runtime.handle().clone(), connection.clone()));
        }
        let (sender, connection) = watch::channel(Err("no process runs this node".into()));
        let runtime = BackgroundRuntime::start(1)?;
        let handle = runtime.handle().clone();
        drop(handle.spawn(stand_by(Arc::downgrade(store), sender)));
        *standby = Some(Standby { runtime, connection: connection.clone() });
        Ok((handle, connection))
    }
}

/// Stays connected to the process that runs the node, until this process takes over or closes the
/// store.
async fn stand_by(store: Weak<Store>, connection: watch::Sender<NodeConnection>) {
    loop {
        let store = store.clone();
        let try_take_over = move || {
            let store = store.upgrade()?;
            let settings = if running(&store).is_some() { Ok(None) } else { take_over(&store) };
            settings.map(|settings| Some((settings?, store.id()))).transpose()
        };
        let connected = match spawn_blocking(try_take_over).await {
            Ok(Some(Ok((NodeFile { socket, config, .. }, id)))) => Peer::on_socket(&socket, id, config.id).await,
            Ok(Some(Err(error))) => Err(Status::unavailable(error.to_string())),
            _ => return,
        };
        let sent = connection.send(connected.clone().map_err(|status| status.message().to_owned()));
        match connected {
            _ if sent.is_err() => return,
            Ok(peer) => {
                peer.wait_for_exit().await;
                tracing::info!("standby lost its connection to the node");
                // If all receivers are gone, the next iteration returns.
                let _ = connection.send(Err("the process that ran this node has ended".into()));
            }
            Err(status) => {
                tracing::debug!(error = status.message(), "standby cannot reach or take over the node");
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
}
