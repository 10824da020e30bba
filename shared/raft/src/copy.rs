//! A copy of a cluster's store on a machine that is none of its nodes, for those who only read.
//!
//! ```text
//!   any node ──Feed──> the process that has the copy's lock ──> log, HEAD ──> all who have the copy open
//! ```
//!
//! Only what is committed comes, so that nothing is ever taken back: when its node is lost, the copy goes on at another one
//! from the version that it has.

use std::any::Any;
use std::cmp::Ordering;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use futures_util::TryStreamExt;
use maniac_base::{BranchId, Version};
use maniac_log::{Durability, EntryCopy, LogPoint, Losses, ReplicaState, StoreId};
use maniac_store::{Acknowledged, Cluster, Incoming, KeyChoice, Lease, OnWritten, Store, StoreError, TaskLock};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tonic::transport::ClientTlsConfig;
use tonic::{Code, Status};

use crate::config::refused;
use crate::location::Location;
use crate::machine::referred_by;
use crate::net::{Identified, News, Peer, Since, identify};
use crate::threads::{Threads, wait};
use crate::tls::doubt;

/// How long nodes may say nothing to one who waits.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long a node has for an answer.
const ANSWER: Duration = Duration::from_secs(2);
/// So long without news, it is asked whether it still hears of the leader.
const QUIET: Duration = Duration::from_secs(1);
/// Between two attempts.
const PAUSE: Duration = Duration::from_millis(50);
/// Most versions from one note of what the copy has to the next: its log may be shortened up to there.
const NOTED: u64 = 1024;
/// An entry refers to a version from before the copy's first checkpoint. Only a newer checkpoint brings that.
const LACKS: Code = Code::OutOfRange;

const AHEAD: &str = "it is ahead of the cluster, as after a restore: remove the copy";
const SILENT: &str = "the nodes are silent";

/// Opens the copy of a cluster's store, which follows the cluster as long as this process has it open, and has everything that
/// was committed before the call.
pub fn open_copy(location: &Location, key: &KeyChoice) -> Result<Arc<Store>, StoreError> {
    let threads = Threads::begin(2).map_err(refused)?;
    let tls = location.tls()?;
    let (doubt, tls) = (doubt(tls.as_ref()), tls.map(|tls| tls.client));
    let ways: Vec<Way> = location.addresses.iter().map(|address| (address.clone(), tls.clone())).collect();
    let nodes = Arc::new(Nodes {
        ways: Mutex::new(ways.clone()),
        cluster: OnceLock::new(),
        open: Mutex::default(),
        next: AtomicUsize::new(0),
        heard: Mutex::new((Instant::now(), None)),
        stalled: Mutex::default(),
    });
    let asked = nodes.clone();
    let node = wait(threads.handle(), async move { asked.any().await })?.map_err(|status| {
        let addresses = location.addresses.join(", ");
        refused(format!("no node of the cluster answers at {addresses}, {doubt}: {}", status.message()))
    })?;
    // A cluster that was started from a backup of another one has the same store, and another history.
    let (id, cluster) = node.of;
    let path = location.cache()?.join(format!("{:032x}-{cluster:08x}.maniac", id.0));
    let store = Store::open_copy(&path, id, node.key_file.as_deref(), key)?;
    if !store.log().is_replica() {
        store.log().save_replica_state(&ReplicaState { joins: true, ..ReplicaState::default() })?;
    }
    let follower: &dyn Any = store.commit_through(|| {
        drop(threads.handle().spawn(keep(Arc::downgrade(&store), nodes.clone())));
        drop(threads.handle().spawn(watch(Arc::downgrade(&store), nodes.clone())));
        Box::new(Copy { threads, nodes })
    });
    if let Some(Copy { nodes, .. }) = follower.downcast_ref() {
        // Those of an earlier call may be gone.
        let mut known = nodes.ways.lock();
        known.retain(|(address, _)| !location.addresses.contains(address));
        known.extend(ways);
    }
    store.read_within(Duration::ZERO)?;
    Ok(store)
}

struct Copy {
    threads: Threads,
    nodes: Arc<Nodes>,
}

impl Cluster for Copy {
    fn commit(
        &self,
        store: &Arc<Store>,
        _: &EntryCopy,
        _: Losses,
        _: Durability,
        _: OnWritten<'_>,
    ) -> Result<Acknowledged, StoreError> {
        Err(refused(format!("{} is a copy of a cluster's store: write on one of its nodes", store.path().display())))
    }

    fn timeout(&self, _: &Store) -> Duration {
        PATIENCE
    }

    fn lease(&self, _: &Arc<Store>, _: BranchId, _: Duration, _: bool) -> Result<Option<Lease>, StoreError> {
        Ok(Some(Box::new(())))
    }

    fn leads(&self, _: &Store) -> bool {
        false
    }

    fn read_within(&self, store: &Arc<Store>, _: Duration) -> Result<(), StoreError> {
        let nodes = self.nodes.clone();
        let (began, had) = (Instant::now(), store.head());
        let head = wait(self.threads.handle(), async move { nodes.leader_head(began + PATIENCE).await })?;
        let head = head.map_err(|status| refused(unknown(&status)))?;
        if had > head {
            return Err(stays(store, AHEAD));
        }
        while !store.wait_until(Some(PAUSE), || store.head() >= head)? {
            let (heard, failure) = self.nodes.heard.lock().clone();
            let is_final = failure.as_ref().is_some_and(|status| status.code() == Code::FailedPrecondition);
            if is_final || heard.max(began).elapsed() > PATIENCE {
                return Err(stays(store, failure.as_ref().map_or(SILENT, Status::message)));
            }
        }
        *self.nodes.stalled.lock() = None;
        Ok(())
    }

    fn check_contact(&self, store: &Store) -> Result<(), StoreError> {
        match &*self.nodes.stalled.lock() {
            Some((since, reason)) if since.elapsed() > PATIENCE => Err(stays(store, reason)),
            _ => Ok(()),
        }
    }

    fn stand_by(&self, _: &Arc<Store>) -> Result<(), StoreError> {
        Err(refused("this store is a copy, and no node of its cluster"))
    }
}

fn stays(store: &Store, reason: &str) -> StoreError {
    refused(format!("the copy {} stays at version {}: {reason}", store.path().display(), store.head()))
}

fn unknown(failure: &Status) -> String {
    format!("no node knows what is committed: {}", failure.message())
}

/// A node's address, and how it is spoken to.
type Way = (String, Option<ClientTlsConfig>);

struct Nodes {
    ways: Mutex<Vec<Way>>,
    /// What the first node that answered is of.
    cluster: OnceLock<(StoreId, u32)>,
    /// The one that answers.
    open: Mutex<Option<Node>>,
    /// The address that comes next.
    next: AtomicUsize,
    /// When something came, and what has failed since.
    heard: Mutex<(Instant, Option<Status>)>,
    /// Since when the copy has stood still without being known to have everything, and why.
    stalled: Mutex<Option<(Instant, String)>>,
}

#[derive(Clone)]
struct Node {
    address: String,
    /// Its store, and its cluster's number.
    of: (StoreId, u32),
    key_file: Option<Vec<u8>>,
    peer: Peer,
}

impl Nodes {
    /// A node that answers.
    async fn any(&self) -> Result<Node, Status> {
        if let Some(node) = self.open.lock().clone() {
            return Ok(node);
        }
        let mut failure = Status::unavailable("no addresses");
        let ways = self.ways.lock().clone();
        for _ in &ways {
            let (address, tls) = &ways[self.next.fetch_add(1, Relaxed) % ways.len()];
            match identify(address, tls.as_ref()).await {
                Ok(Identified { store, cluster, .. })
                    if *self.cluster.get_or_init(|| (store, cluster)) != (store, cluster) =>
                {
                    failure = Status::unavailable(format!(
                        "{address} is a node of another cluster now, as after a restore: detach the mirrors, and attach them again"
                    ));
                }
                Ok(Identified { store, cluster, key_file, peer }) => {
                    let node = Node { address: address.clone(), of: (store, cluster), key_file, peer };
                    *self.open.lock() = Some(node.clone());
                    return Ok(node);
                }
                Err(status) => failure = status,
            }
        }
        Err(failure)
    }

    /// Tries another one from now on.
    fn leave(&self, node: &Node) {
        self.open.lock().take_if(|open| open.address == node.address);
    }

    /// How far the leader is, confirmed by a majority.
    async fn leader_head(&self, until: Instant) -> Result<Version, Status> {
        loop {
            let failure = match self.any().await {
                Ok(node) => match node.peer.leader_head(true, ANSWER).await {
                    Ok(head) => return Ok(Version(head.version)),
                    Err(status) => {
                        self.leave(&node);
                        status
                    }
                },
                Err(status) => status,
            };
            if Instant::now() > until {
                return Err(failure);
            }
            sleep(PAUSE).await;
        }
    }
}

/// Tells a copy that stands still because nothing is committed from one that is cut off, whichever process writes to it.
async fn watch(store: Weak<Store>, nodes: Arc<Nodes>) {
    let mut seen = None;
    loop {
        sleep(QUIET).await;
        let open = store.clone();
        let Ok(Some(progress)) = spawn_blocking(move || open.upgrade().map(|store| progress(&store))).await else {
            return;
        };
        let asked = Instant::now();
        let reason = match seen.replace(progress) == Some(progress) {
            false => None,
            true => match nodes.leader_head(asked).await.map(|head| progress.0.cmp(&head)) {
                Ok(Ordering::Equal) => None,
                Ok(Ordering::Less) => Some(nodes.heard.lock().1.as_ref().map_or(SILENT, Status::message).to_owned()),
                Ok(Ordering::Greater) => Some(AHEAD.to_owned()),
                Err(status) => Some(unknown(&status)),
            },
        };
        let mut stalled = nodes.stalled.lock();
        *stalled = reason.map(|reason| (stalled.as_ref().map_or(asked, |(since, _)| *since), reason));
    }
}

/// The copy's version, and the bytes that have come of a checkpoint.
fn progress(store: &Store) -> (Version, u64) {
    (store.head(), store.incoming_bytes())
}

/// Brings what is committed into the copy, unless another process does, until it is closed here.
async fn keep(store: Weak<Store>, nodes: Arc<Nodes>) {
    let mut seen = None;
    loop {
        let open = store.clone();
        let begin = move || open.upgrade().map(|store| (Writer::begin(&store), progress(&store)));
        let Ok(Some((writer, progress))) = spawn_blocking(begin).await else { return };
        let failure = match writer {
            // The lock goes with each failure: another process may know a node that answers.
            Ok(Some((writer, _lock))) => follow(&store, &nodes, writer).await.err(),
            Ok(None) => {
                if seen.replace(progress) != Some(progress) {
                    *nodes.heard.lock() = (Instant::now(), None);
                }
                let silent = "another process writes to it, and brings nothing: end that one, or give another cache=";
                nodes.heard.lock().1.get_or_insert_with(|| Status::unavailable(silent));
                None
            }
            Err(error) => Some(unavailable(error)),
        };
        if failure.is_some() {
            nodes.heard.lock().1 = failure;
        }
        sleep(PAUSE).await;
    }
}

async fn follow(store: &Weak<Store>, nodes: &Nodes, writer: Writer) -> Result<(), Status> {
    let (node, noted) = (nodes.any().await?, writer.noted);
    let mut followed = follow_one(store, nodes, &node.peer, writer).await;
    if followed.as_ref().is_err_and(|status| status.code() == LACKS) {
        let anew = Writer { since: Since { version: 0, time_ms: 0 }, incoming: None, noted };
        followed = follow_one(store, nodes, &node.peer, anew).await;
    }
    nodes.leave(&node);
    followed
}

/// Takes what a node sends, until it fails.
async fn follow_one(store: &Weak<Store>, nodes: &Nodes, peer: &Peer, mut writer: Writer) -> Result<(), Status> {
    let mut news = peer.follow(writer.since).await?;
    let mut committed_before = 0;
    loop {
        let Ok(next) = timeout(QUIET, news.try_next()).await else {
            // One that is cut off from the others has no news. Nor has one that they have taken out, which still knows who leads.
            let head = peer.leader_head(false, ANSWER).await?.version;
            let own = peer.nodes(ANSWER).await?.into_iter().find(|node| node.is_here).and_then(|node| node.version);
            if own.unwrap_or(0) < committed_before {
                return Err(Status::unavailable("the node is not receiving committed entries"));
            }
            committed_before = head;
            continue;
        };
        let next = next?.ok_or_else(|| Status::unavailable("the node has stopped"))?;
        let open = store.clone();
        let take = move || {
            let store = open.upgrade()?;
            Some(writer.take(&store, next).map(|()| writer))
        };
        match spawn_blocking(take).await {
            Ok(Some(taken)) => writer = taken?,
            _ => return Ok(()),
        }
        *nodes.heard.lock() = (Instant::now(), None);
    }
}

/// Writes to the copy, while the lock is held.
struct Writer {
    /// Where to begin.
    since: Since,
    incoming: Option<Incoming>,
    /// What the copy's state says that it has.
    noted: Version,
}

fn unavailable(error: impl Into<StoreError>) -> Status {
    Status::unavailable(error.into().to_string())
}

impl Writer {
    /// Nothing if another process writes to the copy.
    fn begin(store: &Arc<Store>) -> Result<Option<(Writer, TaskLock)>, StoreError> {
        let Some(lock) = store.lock_node()? else { return Ok(None) };
        let log = store.log();
        // What a killed process had not shown yet is committed, too.
        log.while_nobody_appends(|| Ok::<_, StoreError>(()))?;
        log.publish_committed(log.head().written());
        let version = store.refresh()?;
        let time_ms = if version > Version(0) { store.last_time_ms() } else { 0 };
        let since = Since { version: version.0, time_ms };
        let noted = log.replica_state()?.and_then(|state| state.purged).map_or(Version(0), |purged| purged.version);
        Ok(Some((Writer { since, incoming: None, noted }, lock)))
    }

    fn take(&mut self, store: &Arc<Store>, news: News) -> Result<(), Status> {
        let mut news = news.opened_with(store.log().keys())?;
        if let Some(piece) = news.piece.take() {
            let incoming = match &mut self.incoming {
                Some(incoming) => incoming,
                none => none.insert(store.incoming().map_err(unavailable)?),
            };
            incoming.write(piece.pack, &piece.bytes).map_err(unavailable)?;
        }
        if let Some(last) = news.checkpoint()? {
            if last.version < store.head() {
                return Err(Status::unavailable("the node is behind the copy"));
            }
            match self.incoming.take() {
                Some(incoming) => incoming.finish().and_then(|image| store.adopt(&image)).map_err(unavailable)?,
                None => store.log().begin_behind(last.version).map_err(unavailable)?,
            }
            self.note(store, last)?;
        }
        let (before, entries) = news.open_entries()?;
        if let Some((term, _)) = entries.last() {
            for (branch, at) in entries.iter().filter_map(|(_, entry)| referred_by(entry)) {
                if at <= before && !store.has_version(branch, at).map_err(unavailable)? {
                    return Err(Status::new(LACKS, format!("the copy does not have version {at}")));
                }
            }
            let written = store.log().append_copies(before, &entries, 0).map_err(unavailable)?;
            store.log().publish_committed(written.end.version);
            store.keep_up().map_err(unavailable)?;
            if written.end.version.0 >= self.noted.0 + NOTED || written.end.segment > self.noted.next() {
                self.note(store, LogPoint { term: *term, version: written.end.version })?;
            }
        }
        Ok(())
    }

    /// Nobody asks a copy for its entries: they may go when the store's retention lets them.
    fn note(&mut self, store: &Store, last: LogPoint) -> Result<(), Status> {
        let state = ReplicaState { purged: Some(last), joins: true, ..ReplicaState::default() };
        store.log().save_replica_state(&state).map_err(unavailable)?;
        self.noted = last.version;
        Ok(())
    }
}
