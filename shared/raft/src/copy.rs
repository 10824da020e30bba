//! A copy of a cluster's store on a machine that is none of its nodes, for those who only read.
//!
//! ```text
//!   any node ──Feed──> the process that has the copy's lock ──> log, HEAD ──> all who have the copy open
//! ```
//!
//! Only what is committed comes, so that nothing is ever taken back: when its node is lost, the copy goes on at another one
//! from the version that it has.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use maniac_base::{BranchId, Version};
use maniac_log::{EntryCopy, LogPoint, Losses, ReplicaState, StoreId};
use maniac_store::{Cluster, Incoming, KeyChoice, Lease, OpenOptions, Store, StoreError, TaskLock};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tonic::transport::ClientTlsConfig;
use tonic::{Code, Status};

use crate::config::refused;
use crate::location::Location;
use crate::net::{Identified, News, Peer, Since, doubt, identify};
use crate::threads::{Threads, wait};

/// How long nodes may say nothing to one who waits.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long a node has for an answer.
const ANSWER: Duration = Duration::from_secs(2);
/// So long without news, it is asked whether it still hears of the leader.
const QUIET: Duration = Duration::from_secs(1);
/// Between two attempts.
const PAUSE: Duration = Duration::from_millis(50);
/// From one note of what the copy has to the next: its log may be shortened up to there.
const NOTED: u64 = 1024;

/// Opens the copy of a cluster's store, which follows the cluster as long as this process has it open, and has everything that
/// was committed before the call.
pub fn open_copy(location: &Location) -> Result<Arc<Store>, StoreError> {
    let threads = Threads::begin(2).map_err(refused)?;
    let nodes = Arc::new(Nodes {
        addresses: location.addresses.clone(),
        tls: location.tls()?,
        open: Mutex::default(),
        next: AtomicUsize::new(0),
        heard: Mutex::new((Instant::now(), None)),
    });
    let asked = nodes.clone();
    let node = wait(threads.handle(), async move { asked.any().await })?.map_err(|status| {
        let (addresses, doubt) = (location.addresses.join(", "), doubt(nodes.tls.as_ref()));
        refused(format!("no node of the cluster answers at {addresses}, {doubt}: {}", status.message()))
    })?;
    let id = node.store;
    let path = location.cache()?.join(format!("{:032x}.maniac", id.0));
    let options = OpenOptions { create: true, id: Some(id), ..OpenOptions::default() };
    let store = Store::open_with(&path, options, &KeyChoice::None)?;
    if !store.log().is_replica() {
        store.log().save_replica_state(&ReplicaState { joins: true, ..ReplicaState::default() })?;
    }
    store.commit_through(|| {
        drop(threads.handle().spawn(keep(Arc::downgrade(&store), nodes.clone())));
        Box::new(Copy { threads, nodes })
    });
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
        _: &mut dyn FnMut(Version),
    ) -> Result<Version, StoreError> {
        Err(refused(format!("{} is a copy of a cluster's store: write on one of its nodes", store.path().display())))
    }

    fn timeout(&self, _: &Store) -> Duration {
        PATIENCE
    }

    fn lease(&self, _: &Arc<Store>, _: BranchId, _: Duration) -> Result<Option<Lease>, StoreError> {
        Ok(Some(Box::new(())))
    }

    fn leads(&self, _: &Store) -> bool {
        false
    }

    fn read_within(&self, store: &Arc<Store>, _: Duration) -> Result<(), StoreError> {
        let nodes = self.nodes.clone();
        let (began, had) = (Instant::now(), store.head());
        let head = wait(self.threads.handle(), async move { nodes.leader_head(began + PATIENCE).await })?;
        let head = head.map_err(|status| refused(format!("no node knows what is committed: {}", status.message())))?;
        if had > head {
            let path = store.path().display();
            return Err(refused(format!(
                "the copy {path} is ahead of the cluster, as after a restore: remove the copy"
            )));
        }
        while !store.wait_until(Some(PAUSE), || store.head() >= head)? {
            let (heard, failure) = self.nodes.heard.lock().clone();
            let is_final = failure.as_ref().is_some_and(|status| status.code() == Code::FailedPrecondition);
            if is_final || heard.max(began).elapsed() > PATIENCE {
                let reason = failure.as_ref().map_or("the nodes are silent", Status::message);
                let (path, head) = (store.path().display(), store.head());
                return Err(refused(format!("the copy {path} stays at version {head}: {reason}")));
            }
        }
        Ok(())
    }

    fn stand_by(&self, _: &Arc<Store>) -> Result<(), StoreError> {
        Err(refused("this store is a copy, and no node of its cluster"))
    }
}

struct Nodes {
    addresses: Vec<String>,
    tls: Option<ClientTlsConfig>,
    /// The one that answers.
    open: Mutex<Option<Node>>,
    /// The address that comes next.
    next: AtomicUsize,
    /// When something came, and what has failed since.
    heard: Mutex<(Instant, Option<Status>)>,
}

#[derive(Clone)]
struct Node {
    address: String,
    store: StoreId,
    peer: Peer,
}

impl Nodes {
    /// A node that answers.
    async fn any(&self) -> Result<Node, Status> {
        if let Some(node) = self.open.lock().clone() {
            return Ok(node);
        }
        let mut failure = Status::unavailable("no addresses");
        for _ in &self.addresses {
            let address = &self.addresses[self.next.fetch_add(1, Relaxed) % self.addresses.len()];
            match identify(address, self.tls.as_ref()).await {
                Ok(Identified { store, peer, .. }) => {
                    let node = Node { address: address.clone(), store, peer };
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

/// Brings what is committed into the copy, unless another process does, until it is closed here.
async fn keep(store: Weak<Store>, nodes: Arc<Nodes>) {
    let mut lock = None;
    loop {
        let (open, held) = (store.clone(), lock.take());
        let begin = spawn_blocking(move || Some(Writer::begin(&open.upgrade()?, held))).await;
        let followed = match begin {
            Ok(Some(Ok(Some((writer, held))))) => {
                lock = Some(held);
                follow(&store, &nodes, writer).await
            }
            Ok(Some(Ok(None))) => {
                // Another process is at it.
                *nodes.heard.lock() = (Instant::now(), None);
                Ok(())
            }
            Ok(Some(Err(error))) => Err(Status::unavailable(error.to_string())),
            Ok(None) | Err(_) => return,
        };
        if let Err(status) = followed {
            nodes.heard.lock().1 = Some(status);
        }
        sleep(PAUSE).await;
    }
}

async fn follow(store: &Weak<Store>, nodes: &Nodes, writer: Writer) -> Result<(), Status> {
    let node = nodes.any().await?;
    let followed = match node.store == writer.id {
        true => follow_one(store, nodes, &node.peer, writer).await,
        false => Err(Status::failed_precondition(format!("{} has another store", node.address))),
    };
    nodes.leave(&node);
    followed
}

/// Takes what a node sends, until it fails.
async fn follow_one(store: &Weak<Store>, nodes: &Nodes, peer: &Peer, mut writer: Writer) -> Result<(), Status> {
    let mut news = peer.follow(writer.since).await?;
    let mut committed_before = 0;
    loop {
        let Ok(next) = timeout(QUIET, news.message()).await else {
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

/// Writes to the copy. It has the lock, or follows who has.
struct Writer {
    id: StoreId,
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
    fn begin(store: &Arc<Store>, held: Option<TaskLock>) -> Result<Option<(Writer, TaskLock)>, StoreError> {
        let Some(lock) = held.map_or_else(|| store.lock_node(), |held| Ok(Some(held)))? else { return Ok(None) };
        let log = store.log();
        // What a killed process had not shown yet is committed, too.
        log.while_nobody_appends(|| Ok::<_, StoreError>(()))?;
        log.publish_committed(log.head().written());
        let version = store.refresh()?;
        let time_ms = if version > Version(0) { store.last_time_ms() } else { 0 };
        let since = Since { version: version.0, time_ms };
        Ok(Some((Writer { id: store.id(), since, incoming: None, noted: version }, lock)))
    }

    fn take(&mut self, store: &Arc<Store>, mut news: News) -> Result<(), Status> {
        if let Some(piece) = news.piece.take() {
            let incoming = match &mut self.incoming {
                Some(incoming) => incoming,
                none => none.insert(store.incoming().map_err(unavailable)?),
            };
            incoming.write(piece.pack, &piece.bytes).map_err(unavailable)?;
        }
        if let Some(last) = news.checkpoint()? {
            match self.incoming.take() {
                Some(incoming) => incoming.finish().and_then(|image| store.adopt(&image)).map_err(unavailable)?,
                None => store.log().begin_behind(last.version).map_err(unavailable)?,
            }
            self.note(store, last)?;
        }
        let (before, entries) = news.open_entries()?;
        if let Some((term, _)) = entries.last() {
            let written = store.log().append_copies(before, &entries, 0).map_err(unavailable)?;
            store.log().publish_committed(written.end.version);
            store.keep_up().map_err(unavailable)?;
            if written.end.version.0 >= self.noted.0 + NOTED {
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
