//! A read replica: a local copy of a cluster's store that does not take part in Raft.
//!
//! ```text
//!   any node ──Feed──> the process with the replica's lock ──> log, HEAD ──> all readers
//! ```
//!
//! A replica receives only committed entries, so it never rolls back. If its node fails, it resumes
//! from its current version at another node.
//!
//! The replica is *stalled* if it neither advances nor is known to be up to date.

use std::any::Any;
use std::cmp::Ordering;
use std::collections::HashSet;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use futures_util::TryStreamExt;
use maniac_base::{BranchId, Version};
use maniac_disk::os::Os;
use maniac_log::{Durability, EntryCopy, LogPoint, ReplicaState, StoreId, TruncationCount};
use maniac_store::{
    Acknowledged, Cluster, IncomingCheckpoint, KeyChoice, Lease, OnWritten, Store, StoreError,
    TaskLock,
};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use crate::config::cluster_error;
use crate::location::ClusterUrl;
use crate::runtime::{BackgroundRuntime, wait};
use crate::storage::state_machine::referenced_version;
use crate::transport::tls::{Tls, tls_hint};
use crate::transport::{Confirmation, FeedMessage, FollowRequest, Peer, identify, unavailable};

/// How long a reader tolerates a replica that makes no progress.
const TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// After this long without data, the replica checks whether it is still up to date.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The replica saves its position at least once per this many versions, so its log can be pruned.
const SAVE_INTERVAL: u64 = 1024;
/// The status when an entry refers to a version older than the replica's first checkpoint. The
/// replica must then fetch a newer checkpoint.
const MISSING_HISTORY: Code = Code::OutOfRange;

const AHEAD: &str = "it is ahead of the cluster, as after a restore: delete the read replica";
const SILENT: &str = "no node is sending data";

/// The checkpoint of a node at which a new read replica starts.
#[derive(Clone, Copy, PartialEq)]
pub enum ReplicaStart {
    /// The newest checkpoint, so the replica may lack the older history.
    Recent,
    /// The oldest checkpoint, so the replica has all versions that the cluster retains.
    Oldest,
}

/// Opens or creates the read replica of a cluster, and waits until it has everything committed
/// before the call. The replica follows the cluster for as long as the store is open.
///
/// Each `start` has a replica of its own. Once that of [`ReplicaStart::Oldest`] exists, it serves
/// all callers.
///
/// # Errors
/// `Cluster` if no node responds or the replica cannot catch up. Also fails if the TLS files or the
/// local store cannot be opened.
pub fn open_read_replica(
    location: &ClusterUrl,
    key: &KeyChoice,
    start: ReplicaStart,
) -> Result<Arc<Store>, StoreError> {
    // The argument is the number of threads.
    let runtime = BackgroundRuntime::start(2)?;
    let tls = location.tls()?;
    let tls_hint = tls_hint(tls.as_deref());
    let endpoints: Vec<Endpoint> = location
        .addresses
        .iter()
        .map(|address| Endpoint {
            address: address.clone(),
            tls: tls.clone(),
        })
        .collect();
    let nodes = Arc::new(Upstreams {
        endpoints: Mutex::new(endpoints.clone()),
        cluster: OnceLock::new(),
        current: Mutex::default(),
        next: AtomicUsize::new(0),
        last_contact: Mutex::new(Contact::now()),
        stalled: Mutex::default(),
    });

    // Any node can identify the cluster, which determines the replica's path.
    let upstreams = nodes.clone();
    let node =
        wait(runtime.handle(), async move { upstreams.connect().await })?.map_err(|status| {
            let addresses = location.addresses.join(", ");
            cluster_error(format!(
                "no node of the cluster answers at {addresses}, {tls_hint}: {}",
                status.message()
            ))
        })?;

    // A cluster created from a backup has the same store id, so the name includes the cluster id.
    let (id, cluster) = node.ids;
    // A replica is private, so users who share the directory each have their own.
    let user = maniac_disk::os::process_access().user;
    let path = location
        .cache(&Os)?
        .join(format!("{:032x}-{cluster:08x}-{user}.maniac", id.0));
    let history_path = path.with_extension("history.maniac");
    let with_history = start == ReplicaStart::Oldest || Store::is_at(&history_path);
    let path = if with_history { history_path } else { path };
    let store = Store::open_copy(&path, id, node.key_file.as_deref(), key)?;
    // Saving this state marks a new store as a replica, which has no standalone commits.
    let state = store.log().replica().state()?.unwrap_or_default();
    if !store.is_replica() || state.cluster != cluster {
        store.log().replica().save_state(&ReplicaState {
            joins: true,
            cluster,
            ..state
        })?;
    }

    // Start the background tasks, unless this process has the replica open already.
    let replica: &dyn Any = store.cluster_or_init(|| {
        drop(runtime.handle().spawn(replicate(
            Arc::downgrade(&store),
            nodes.clone(),
            with_history,
        )));
        drop(
            runtime
                .handle()
                .spawn(monitor(Arc::downgrade(&store), nodes.clone())),
        );
        Box::new(ReadReplica { runtime, nodes })
    });
    if let Some(ReadReplica { nodes, .. }) = replica.downcast_ref() {
        // The replica may already be open with addresses that no longer work, so add the new ones.
        let mut registered = nodes.endpoints.lock();
        registered.retain(|endpoint| !location.addresses.contains(&endpoint.address));
        registered.extend(endpoints);
    }

    // With an age of zero, this waits for everything that is committed now.
    store.replication_target().read_within(Duration::ZERO)?;
    Ok(store)
}

struct ReadReplica {
    runtime: BackgroundRuntime,
    nodes: Arc<Upstreams>,
}

impl Cluster for ReadReplica {
    fn commit(
        &self,
        store: &Arc<Store>,
        _: &EntryCopy,
        _: TruncationCount,
        _: Durability,
        _: OnWritten<'_>,
    ) -> Result<Acknowledged, StoreError> {
        Err(cluster_error(format!(
            "{} is a read replica: write to one of the cluster's nodes",
            store.path().display()
        )))
    }

    fn timeout(&self, _: &Store) -> Duration {
        TIMEOUT
    }

    fn lease(
        &self,
        _: &Arc<Store>,
        _: BranchId,
        _: Duration,
        _: Duration,
    ) -> Result<Option<Lease>, StoreError> {
        // `commit` refuses every write, so the lease is a dummy.
        Ok(Some(Box::new(())))
    }

    fn leads(&self, _: &Store) -> bool {
        false
    }

    fn read_within(&self, store: &Arc<Store>, _: Duration) -> Result<(), StoreError> {
        let nodes = self.nodes.clone();
        let started = Instant::now();
        let local_head = store.head();
        let head = wait(self.runtime.handle(), async move {
            nodes.leader_head(started + TIMEOUT).await
        })?;
        let head = head.map_err(|status| cluster_error(no_leader_reason(&status)))?;
        if local_head > head {
            return Err(stalled_error(store, AHEAD));
        }

        while !store.wait_until(Some(RETRY_DELAY), || store.head() >= head)? {
            let Contact {
                at: last_contact,
                failure,
            } = self.nodes.last_contact.lock().clone();
            // A feed has this code for a diverged history or another key, which no retry fixes.
            let is_final = failure
                .as_ref()
                .is_some_and(|status| status.code() == Code::FailedPrecondition);
            if is_final || last_contact.max(started).elapsed() > TIMEOUT {
                return Err(stalled_error(
                    store,
                    failure.as_ref().map_or(SILENT, Status::message),
                ));
            }
        }
        *self.nodes.stalled.lock() = None;
        Ok(())
    }

    fn check_contact(&self, store: &Store) -> Result<(), StoreError> {
        match &*self.nodes.stalled.lock() {
            Some((since, reason)) if since.elapsed() > TIMEOUT => Err(stalled_error(store, reason)),
            _ => Ok(()),
        }
    }
}

fn stalled_error(store: &Store, reason: &str) -> StoreError {
    cluster_error(format!(
        "the read replica {} is stalled at version {}: {reason}",
        store.path().display(),
        store.head()
    ))
}

fn no_leader_reason(failure: &Status) -> String {
    format!(
        "no node can confirm the latest commit: {}",
        failure.message()
    )
}

/// A node's address and the TLS configuration for it.
#[derive(Clone)]
struct Endpoint {
    address: String,
    tls: Option<Arc<Tls>>,
}

/// The replica's last sign of progress.
#[derive(Clone)]
struct Contact {
    at: Instant,
    /// The latest failure since then.
    failure: Option<Status>,
}

impl Contact {
    fn now() -> Contact {
        Contact {
            at: Instant::now(),
            failure: None,
        }
    }
}

/// The nodes that a replica can follow, and the health of its connection.
struct Upstreams {
    endpoints: Mutex<Vec<Endpoint>>,
    /// The store id and cluster id of the first node that responded.
    cluster: OnceLock<(StoreId, u32)>,
    /// The node in use.
    current: Mutex<Option<Upstream>>,
    /// The round-robin index into `endpoints`.
    next: AtomicUsize,
    last_contact: Mutex<Contact>,
    /// Since when the replica has been neither advancing nor known to be up to date, and why.
    stalled: Mutex<Option<(Instant, String)>>,
}

#[derive(Clone)]
struct Upstream {
    address: String,
    /// The store id and the cluster id.
    ids: (StoreId, u32),
    key_file: Option<Vec<u8>>,
    peer: Peer,
    /// The node had the committed entries after `log_start`, up to `version`, when it answered.
    log_start: Version,
    version: Version,
}

impl Upstreams {
    /// Returns the node in use, or tries each endpoint once to find one.
    async fn connect(&self) -> Result<Upstream, Status> {
        if let Some(node) = self.current.lock().clone() {
            return Ok(node);
        }
        let mut failure = Status::unavailable("no addresses");
        let endpoints = self.endpoints.lock().clone();
        for _ in &endpoints {
            let index = self.next.fetch_add(1, Relaxed) % endpoints.len();
            match self.identify(&endpoints[index]).await {
                Ok(node) => {
                    *self.current.lock() = Some(node.clone());
                    return Ok(node);
                }
                Err(status) => failure = status,
            }
        }
        Err(failure)
    }

    /// Returns the node that retains most of the commits after the version `last`.
    ///
    /// Nodes differ in this. One that has joined late lacks the commits from before that.
    async fn connect_for_history(&self, last: Version) -> Result<Upstream, Status> {
        let mut best = self.connect().await?;
        let endpoints = self.endpoints.lock().clone();
        for endpoint in &endpoints {
            if best.log_start <= last {
                break;
            }
            if let Ok(node) = self.identify(endpoint).await
                && node.log_start < best.log_start
                && node.version > last
            {
                best = node;
            }
        }
        Ok(best)
    }

    /// Connects to the node at an endpoint, unless it belongs to another cluster.
    async fn identify(&self, Endpoint { address, tls }: &Endpoint) -> Result<Upstream, Status> {
        let node = identify(address, tls.as_ref()).await?;
        let ids = (node.store, node.cluster);
        // The first node that answers determines the cluster, and all others must match it.
        if *self.cluster.get_or_init(|| ids) != ids {
            return Err(Status::unavailable(format!(
                "{address} is a node of another cluster now, as after a restore: detach the mirrors, and attach them again"
            )));
        }
        Ok(Upstream {
            address: address.clone(),
            ids,
            key_file: node.key_file,
            peer: node.peer,
            log_start: node.log_start,
            version: node.version,
        })
    }

    /// Stops using `node`, so that the next request goes to another one.
    fn disconnect(&self, node: &Upstream) {
        self.current
            .lock()
            .take_if(|current| current.address == node.address);
    }

    /// Returns the leader's committed version, confirmed by a quorum. Retries until the deadline.
    async fn leader_head(&self, deadline: Instant) -> Result<Version, Status> {
        loop {
            let failure = match self.connect().await {
                Ok(node) => match node
                    .peer
                    .leader_head(Confirmation::Quorum, REQUEST_TIMEOUT)
                    .await
                {
                    Ok(head) => return Ok(Version(head.version)),
                    Err(status) => {
                        self.disconnect(&node);
                        status
                    }
                },
                Err(status) => status,
            };
            if Instant::now() > deadline {
                return Err(failure);
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Distinguishes an idle cluster from a disconnected replica, whichever process writes the replica.
async fn monitor(store: Weak<Store>, nodes: Arc<Upstreams>) {
    let mut last_progress = None;
    let mut logged_reasons = HashSet::new();
    loop {
        sleep(IDLE_INTERVAL).await;
        let weak_store = store.clone();
        let Ok(Some(progress)) =
            spawn_blocking(move || weak_store.upgrade().map(|store| progress(&store))).await
        else {
            // The store was closed.
            return;
        };

        // A replica that has not advanced is stalled, unless it is at the leader's version.
        let asked_at = Instant::now();
        let reason = if last_progress.replace(progress) == Some(progress) {
            stall_reason(&nodes, progress.version, asked_at).await
        } else {
            None
        };

        let mut stalled = nodes.stalled.lock();
        let Some(reason) = reason else {
            logged_reasons.clear();
            *stalled = None;
            continue;
        };
        let since = stalled.as_ref().map_or(asked_at, |(since, _)| *since);
        // A commit on its way and a failover look like short stalls, so log only a stall that
        // readers notice, and each of its reasons once.
        if since.elapsed() > TIMEOUT && logged_reasons.insert(reason.clone()) {
            tracing::error!(version = %progress.version, reason, "read replica is stalled");
        }
        *stalled = Some((since, reason));
    }
}

/// Returns why a replica that stays at `version` is stalled, or `None` if it is up to date.
async fn stall_reason(nodes: &Upstreams, version: Version, deadline: Instant) -> Option<String> {
    let head = match nodes.leader_head(deadline).await {
        Ok(head) => head,
        Err(status) => return Some(no_leader_reason(&status)),
    };
    match version.cmp(&head) {
        Ordering::Equal => None,
        Ordering::Less => {
            let contact = nodes.last_contact.lock();
            Some(
                contact
                    .failure
                    .as_ref()
                    .map_or(SILENT, Status::message)
                    .to_owned(),
            )
        }
        Ordering::Greater => Some(AHEAD.to_owned()),
    }
}

/// How far a replica has come. Any change shows that some process is updating it.
#[derive(Clone, Copy, PartialEq)]
struct ReplicaProgress {
    version: Version,
    /// The bytes received of an incoming checkpoint.
    received_bytes: u64,
}

fn progress(store: &Arc<Store>) -> ReplicaProgress {
    ReplicaProgress {
        version: store.head(),
        received_bytes: store.replication_target().received_bytes(),
    }
}

/// Writes committed entries to the replica whenever no other process does, until the store closes.
async fn replicate(store: Weak<Store>, nodes: Arc<Upstreams>, with_history: bool) {
    let mut last_progress = None;
    loop {
        let weak_store = store.clone();
        let begin = move || {
            let store = weak_store.upgrade()?;
            Some((ReplicaWriter::begin(&store, with_history), progress(&store)))
        };
        let Ok(Some((writer, progress))) = spawn_blocking(begin).await else {
            // The store was closed.
            return;
        };
        let failure = match writer {
            // Release the lock after each failure: another process may know a working node.
            Ok(Some((writer, _lock))) => follow(&store, &nodes, writer).await.err(),
            // Another process writes the replica, so watch whether it makes progress.
            Ok(None) => {
                if last_progress.replace(progress) != Some(progress) {
                    *nodes.last_contact.lock() = Contact::now();
                }
                let silent = "the process that updates it makes no progress: stop that process, or use another cache_dir";
                nodes
                    .last_contact
                    .lock()
                    .failure
                    .get_or_insert_with(|| Status::unavailable(silent));
                None
            }
            Err(error) => Some(unavailable(error)),
        };
        if let Some(status) = &failure {
            tracing::debug!(
                error = status.message(),
                "read replica cannot follow the cluster; retrying"
            );
            nodes.last_contact.lock().failure = failure;
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Follows one node until its feed fails. If the replica lacks history that an entry refers to, it
/// starts again from a new checkpoint.
async fn follow(
    store: &Weak<Store>,
    nodes: &Upstreams,
    writer: ReplicaWriter,
) -> Result<(), Status> {
    let node = if writer.since.with_history {
        nodes
            .connect_for_history(Version(writer.since.version))
            .await?
    } else {
        nodes.connect().await?
    };
    let saved = writer.saved;
    tracing::debug!(
        address = node.address,
        version = writer.since.version,
        "read replica follows a node"
    );
    let mut followed = follow_one(store, nodes, &node.peer, writer).await;
    if followed
        .as_ref()
        .is_err_and(|status| status.code() == MISSING_HISTORY)
    {
        let from_scratch = ReplicaWriter {
            // A request for version 0 makes the node send a checkpoint.
            since: FollowRequest::default(),
            incoming: None,
            saved,
        };
        followed = follow_one(store, nodes, &node.peer, from_scratch).await;
    }
    nodes.disconnect(&node);
    followed
}

/// Applies one node's feed until it fails.
async fn follow_one(
    store: &Weak<Store>,
    nodes: &Upstreams,
    peer: &Peer,
    mut writer: ReplicaWriter,
) -> Result<(), Status> {
    let mut feed = peer.follow(writer.since).await?;
    let mut committed_before = 0;
    let mut has_received = false;
    loop {
        let Ok(next) = timeout(IDLE_INTERVAL, feed.try_next()).await else {
            // A partitioned node sends nothing and cannot reach the leader. A removed node can
            // still reach the leader, but its version stops advancing.
            let head = peer
                .leader_head(Confirmation::LeaderLease, REQUEST_TIMEOUT)
                .await?
                .version;
            let members = peer.nodes(REQUEST_TIMEOUT).await?;
            let node_version = members
                .into_iter()
                .find(|node| node.is_here)
                .and_then(|node| node.version);
            // The node still lacks what the leader had committed at the previous check.
            if node_version.unwrap_or(0) < committed_before {
                return Err(Status::unavailable(
                    "the node is not receiving committed entries",
                ));
            }
            committed_before = head;
            if writer.since.version == 0 && !has_received {
                // The node writes and verifies a checkpoint first, which takes long in a large
                // store. Count that wait as progress.
                *nodes.last_contact.lock() = Contact::now();
            }
            continue;
        };
        let message = next?.ok_or_else(|| Status::unavailable("the node has stopped"))?;

        // Apply the message on a blocking thread, which hands the writer back.
        let weak_store = store.clone();
        let mut applying = spawn_blocking(move || {
            let store = weak_store.upgrade()?;
            match writer.apply(&store, message) {
                Ok(()) => Some(Ok(writer)),
                Err(status) => Some(Err(status)),
            }
        });
        writer = loop {
            match timeout(IDLE_INTERVAL, &mut applying).await {
                Ok(Ok(Some(applied))) => break applied?,
                // The store was closed, or the task did not finish.
                Ok(_) => return Ok(()),
                // Applying takes long, which must not count as a stall.
                Err(_) => *nodes.last_contact.lock() = Contact::now(),
            }
        };
        has_received = true;
        *nodes.last_contact.lock() = Contact::now();
    }
}

/// Writes to the replica. Its user must hold the store's node lock.
struct ReplicaWriter {
    /// The position from which to follow.
    since: FollowRequest,
    incoming: Option<IncomingCheckpoint>,
    /// The version last saved in the replica's state file.
    saved: Version,
}

impl ReplicaWriter {
    /// Takes the node lock. Returns `None` if another process holds it.
    fn begin(
        store: &Arc<Store>,
        with_history: bool,
    ) -> Result<Option<(ReplicaWriter, TaskLock)>, StoreError> {
        let Some(lock) = store.cluster_node().try_lock()? else {
            return Ok(None);
        };
        store.replication_target().finish_interrupted_install()?;
        let log = store.log();
        // Entries that a crashed process wrote but did not publish are committed too. Take the
        // append lock to repair a torn tail, and then publish them.
        log.with_appends_blocked(|| Ok::<_, StoreError>(()))?;
        log.replica().publish_committed(log.head().written());
        let version = store.refresh()?;
        let time_ms = if version > Version(0) {
            store.last_time_ms()
        } else {
            0
        };
        let since = FollowRequest {
            version: version.0,
            time_ms,
            with_history,
        };
        // `save_position` records the position as the purge point.
        let saved = log
            .replica()
            .state()?
            .and_then(|state| state.purged)
            .map_or(Version(0), |purged| purged.version);
        let writer = ReplicaWriter {
            since,
            incoming: None,
            saved,
        };
        Ok(Some((writer, lock)))
    }

    /// Applies one message of the feed: a piece of a checkpoint, its end, or committed entries.
    fn apply(&mut self, store: &Arc<Store>, message: FeedMessage) -> Result<(), Status> {
        let mut message = message.decrypted_with(store.log().keys())?;
        if let Some(piece) = message.piece.take() {
            let incoming = match &mut self.incoming {
                Some(incoming) => incoming,
                none => none.insert(
                    store
                        .replication_target()
                        .begin_receive()
                        .map_err(unavailable)?,
                ),
            };
            incoming
                .write(piece.pack, &piece.bytes)
                .map_err(unavailable)?;
        }

        if let Some(last) = message.checkpoint()? {
            if last.version < store.head() {
                return Err(Status::unavailable("the node lags behind the read replica"));
            }
            match self.incoming.take() {
                Some(incoming) => {
                    let image = incoming.finish().map_err(unavailable)?;
                    store
                        .replication_target()
                        .install(&image)
                        .map_err(unavailable)?;
                }
                // No piece has arrived, because the store has no pages.
                None => store
                    .log()
                    .replica()
                    .reset_after(last.version)
                    .map_err(unavailable)?,
            }
            self.save_position(store, last)?;
            tracing::info!(version = %last.version, "read replica installed a checkpoint");
        }

        let (before, entries) = message.into_entries()?;
        let Some((term, _)) = entries.last() else {
            return Ok(());
        };
        // A new branch or tag may refer to a version from before the replica's first checkpoint.
        // Refuse such entries, so that the caller fetches a newer checkpoint.
        for (branch, at) in entries
            .iter()
            .filter_map(|(_, entry)| referenced_version(entry))
        {
            if at <= before && !store.refs().has_version(branch, at).map_err(unavailable)? {
                return Err(Status::new(
                    MISSING_HISTORY,
                    format!("the read replica does not have version {at}"),
                ));
            }
        }

        // The 0 stands for the time of the previous commit. The copies have their own times.
        let written = store
            .log()
            .replica()
            .append_copies(before, &entries, 0)
            .map_err(unavailable)?;
        store.log().replica().publish_committed(written.end.version);
        store.replication_target().catch_up().map_err(unavailable)?;

        let is_save_due = written.end.version.0 >= self.saved.0 + SAVE_INTERVAL;
        let has_new_segment = written.end.segment > self.saved.next();
        if is_save_due || has_new_segment {
            let last = LogPoint {
                term: *term,
                version: written.end.version,
            };
            self.save_position(store, last)?;
        }
        Ok(())
    }

    /// Marks the log as purged up to `last`. A replica serves no other node, so only the store's
    /// retention keeps entries.
    fn save_position(&mut self, store: &Store, last: LogPoint) -> Result<(), Status> {
        let saved = store.log().replica().state().map_err(unavailable)?;
        let state = ReplicaState {
            purged: Some(last),
            ..saved.unwrap_or_default()
        };
        store
            .log()
            .replica()
            .save_state(&state)
            .map_err(unavailable)?;
        self.saved = last.version;
        Ok(())
    }
}
