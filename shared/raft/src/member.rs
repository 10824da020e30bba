//! The node of a cluster that this process runs: from `start` to `stop`.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant};

use maniac_base::{BranchId, Version};
use maniac_log::{Durability, EntryCopy};
use maniac_store::{Acknowledged, OnWritten, Store, StoreError, TaskLock};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::runtime::{Handle, Runtime};
use tonic::Status;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use crate::config::{Config, misconfigured, refused};
use crate::election::stand_again;
use crate::intake::Fate;
use crate::log_store::LogStore;
use crate::machine::{Machine, referred_by};
use crate::members::Address;
use crate::net::{
    Granted, Identified, MemberState, NOBODY_LEADS, Network, PING, Pace, Peers, Proposer, Raft, SILENCE, Service,
    Undecided, identify, replicate_bucket_setting, unavailable,
};
use crate::node::{Node, safe_settings};
use crate::progress::Progress;
use crate::propose::UNKNOWN;
use crate::purge::tend;
use crate::rollback_check::check_not_rolled_back;
use crate::settings::Settings;
use crate::socket;
use crate::threads::{Threads, threads, wait};
use crate::tls::doubt;
use crate::worker::WorkerThread;
use crate::written::Written;

/// Threads that talk to other nodes. A commit passes through a dozen tasks, and waking another thread costs more than any of them.
const THREADS: usize = 1;
/// How often a leader makes itself heard.
const HEARTBEAT_MS: u64 = 100;
/// How long what is under way when the node is stopped has to end.
const FAREWELL: Duration = Duration::from_secs(2);
/// From the failure of a node to the next attempt to run it.
const RECOVERY: Duration = Duration::from_secs(1);
/// Between two looks at something that is about to change.
const PAUSE: Duration = Duration::from_millis(20);
/// How long changing the cluster's nodes may take: a new one gets all that there is first.
const CHANGE: Duration = Duration::from_secs(600);

/// Whether the caller still waits.
pub type GoOn<'a> = &'a dyn Fn() -> bool;

pub struct Member {
    id: u64,
    address: String,
    store: Arc<Store>,
    raft: Raft,
    proposer: Proposer,
    written: Arc<Written>,
    timeout: Duration,
    handle: Handle,
    runtime: Mutex<Option<Runtime>>,
    _lock: TaskLock,
}

/// Those of this process.
static RUNNING: LazyLock<Mutex<Vec<Arc<Member>>>> = LazyLock::new(Mutex::default);

/// The node that this process runs of a store.
pub fn running(store: &Store) -> Option<Arc<Member>> {
    RUNNING.lock().iter().find(|member| std::ptr::eq(&*member.store, store)).cloned()
}

/// Gives an empty store the identity and the keys of the cluster that a configuration joins, and opens it anew. Nothing if there
/// is no need.
pub fn ready_to_join(store: &Store, config: &Config) -> Result<Option<Arc<Store>>, StoreError> {
    let Some(join) = &config.join else { return Ok(None) };
    if store.log().is_replica() {
        // Another process may have done it since this one opened the store.
        let was_replaced = store.log().head().written() == Version(0) && !store.is_in_place();
        return was_replaced.then(|| store.reopen()).transpose();
    }
    let (nodes, found) = ask_cluster(config, join)?;
    // It would have forgotten its vote, and entries that a majority counts on.
    if nodes.iter().any(|node| node.id == config.id) {
        let id = config.id;
        return Err(misconfigured(format!(
            "the cluster has a node {id} already: an empty store needs a new id, and maniac_cluster_remove({id}) takes the old one out"
        )));
    }
    if found.store == store.id() && store.log().head().written() == Version(0) {
        return Ok(None);
    }
    store.take_identity(found.store, found.key_file.as_deref()).map(Some)
}

/// The nodes of the cluster that is to be joined, and what the one at an address says of itself.
fn ask_cluster(config: &Config, address: &str) -> Result<(Vec<MemberState>, Identified), StoreError> {
    let (threads, tls) = (Threads::begin(1).map_err(refused)?, config.tls()?);
    let (join, doubt, within) = (address.to_owned(), doubt(tls.as_ref()), config.timeout());
    let found = wait(threads.handle(), async move {
        let found = identify(&join, tls.as_ref().map(|tls| &tls.client)).await?;
        let until = Instant::now() + within;
        loop {
            let nodes = found.peer.nodes(within).await?;
            // One that has just founded a cluster is about to know it.
            if nodes.iter().any(|node| node.is_here) || Instant::now() > until {
                return Ok::<_, Status>((nodes, found));
            }
            tokio::time::sleep(PAUSE).await;
        }
    });
    let (nodes, found) =
        found?.map_err(|status| refused(format!("{address} does not answer, {doubt}: {}", status.message())))?;
    // It doesn't know which ids are taken.
    if !nodes.iter().any(|node| node.is_here) {
        return Err(misconfigured(format!("the node at {address} is no member of a cluster: join one that is")));
    }
    Ok((nodes, found))
}

/// Looks again and again, and says whether it has come to that in time.
fn comes_to(until: Instant, is_done: impl Fn() -> bool) -> bool {
    loop {
        if is_done() {
            return true;
        }
        if Instant::now() > until {
            return false;
        }
        std::thread::sleep(PAUSE);
    }
}

/// Whether the leader has heard of a node since a moment.
fn has_answered(node: &MemberState, since: Instant) -> bool {
    node.is_here || node.silent_ms.is_some_and(|ms| u128::from(ms) < since.elapsed().as_millis())
}

/// Founds a cluster whose only node is this store, and runs the node as `start` does.
///
/// # Errors
/// `BadNode` if the store is a node already, or the configuration has `join`.
pub fn create(store: &Arc<Store>, config: &Config) -> Result<(), StoreError> {
    if config.join.is_some() {
        return Err(misconfigured("a new cluster has no node to \"join\": use maniac_cluster_start to join one"));
    }
    if store.log().is_replica() {
        let path = store.path().display();
        return Err(misconfigured(format!("{path} is a node already: run it with maniac_cluster_start")));
    }
    run_or_stand_by(store, config)
}

/// Runs a store as a node of a cluster, until `stop` or the end of this process. If another process does that, this one
/// only looks that it does so with the same settings.
///
/// # Errors
/// `BadNode` if the store is no node and the configuration has no `join`.
pub fn start(store: &Arc<Store>, config: &Config) -> Result<(), StoreError> {
    if config.join.is_none() && !store.log().is_replica() {
        return Err(misconfigured(format!(
            "{} is not a node of a cluster. To found a new cluster, call maniac_cluster_create. To replace a node \
             whose disk was lost, start an empty store with a new \"id\" and \"join\"",
            store.path().display()
        )));
    }
    run_or_stand_by(store, config)
}

fn run_or_stand_by(store: &Arc<Store>, config: &Config) -> Result<(), StoreError> {
    store.check_process()?;
    check_in_place(store)?;
    let until = Instant::now() + config.timeout();
    loop {
        if let Some(lock) = store.lock_node()? {
            if Settings::id(store) == Some(config.id) {
                check_not_rolled_back(store, config)?;
            }
            return run(store, config, lock);
        }
        // One that has just begun has yet to say how.
        let settings = Settings::current(store).ok();
        match settings {
            Some(settings) if settings.config.is_same_node(config) => return Ok(()),
            _ if Instant::now() < until => std::thread::sleep(PAUSE),
            Some(Settings { config, .. }) => {
                let other = config.to_json()?;
                return Err(refused(format!("a process runs this node already, with other settings: {other}")));
            }
            None => return Err(refused("another process is about to start or to stop this node")),
        }
    }
}

/// Runs the node on if no process does, unless it was stopped. Gives how another process runs it if one does.
pub fn take_over(store: &Arc<Store>) -> Result<Option<Settings>, StoreError> {
    check_in_place(store)?;
    let settings = Settings::current(store)?;
    let Some(lock) = store.lock_node()? else { return Ok(Some(settings)) };
    // It may have been stopped before the lock was free.
    run(store, &Settings::current(store)?.config, lock).map(|()| None)
}

fn check_in_place(store: &Store) -> Result<(), StoreError> {
    match store.is_in_place() {
        true => Ok(()),
        false => Err(refused("another store has taken the place of this one: open it again")),
    }
}

fn run(store: &Arc<Store>, config: &Config, lock: TaskLock) -> Result<(), StoreError> {
    let (tls, runtime) = (config.tls()?, threads(THREADS).map_err(refused)?);
    let client = tls.as_ref().map(|tls| tls.client.clone());
    let (id, address, founds) = (config.id, Address(config.address()), config.join.is_none());
    // What was before the cluster comes to other nodes as a checkpoint, and there is none without pages.
    if founds && !store.log().is_replica() && store.refresh()? > Version(0) && store.page_size() == 0 {
        return Err(misconfigured("this store has branches or settings, but no table: create one first".to_owned()));
    }
    if founds && !store.log().is_replica() {
        // Nodes send each other packs as they are, and each forgets old keys by itself.
        store.reseal()?;
    }
    // First, so that a store stays as it is where the address is taken.
    let listen = config.listen;
    let incoming = wait(runtime.handle(), async move { TcpIncoming::bind(listen) })?;
    let incoming = incoming.map_err(|error| refused(format!("{listen}: {error}")))?.with_nodelay(Some(true));
    let node = Node::open(store.clone(), Arc::new(WorkerThread::new().map_err(refused)?)).map_err(refused)?;
    // It would speak for that node, without its vote and its entries.
    if let Some(own) = Settings::id(store).filter(|own| *own != id && !node.is_new()) {
        return Err(misconfigured(format!("this store is node {own}, not {id}: start it with \"id\": {own}")));
    }
    match &config.join {
        None => node.found(id, address.clone()).map_err(refused)?,
        Some(join) if node.is_new() => node.join(ask_cluster(config, join)?.1.cluster).map_err(refused)?,
        Some(_) => (),
    }
    let peers = Peers { store: store.id(), cluster: node.state().cluster, sender: id, tls: client };
    let settings = openraft::Config {
        cluster_name: format!("{:032x}", store.id().0),
        heartbeat_interval: HEARTBEAT_MS,
        election_timeout_min: config.election_ms(),
        election_timeout_max: 2 * config.election_ms(),
        // See `purge`.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // An older copy that was started while the leader was unreachable is brought up to date.
        allow_log_reversion: Some(true),
        ..safe_settings()
    };
    let settings = Arc::new(settings.validate().map_err(refused)?);
    let (written, tended) = (node.intake.written.clone(), node.clone());
    let pace = Arc::new(Pace::default());
    let (network, directory) =
        (Network { node: node.clone(), peers: peers.clone(), pace: pace.clone() }, store.path().to_owned());
    let begin = async move {
        let (log, machine) = (LogStore::new(node.clone())?, Machine::new(node.clone()));
        let (listener, socket) = socket::listen(&directory)?;
        let raft = Raft::new(id, settings, network, log, machine).await.map_err(io::Error::other)?;
        stand_again(&node, &raft).await.map_err(io::Error::other)?;
        drop(tokio::spawn(replicate_bucket_setting(raft.clone(), node.store.clone(), peers.clone())));
        let proposer = Proposer::new(id, node.clone(), raft.clone(), peers);
        let service = Service::new(id, node, raft.clone(), proposer.clone(), pace);
        let mut server = Server::builder().http2_keepalive_interval(Some(PING)).http2_keepalive_timeout(Some(SILENCE));
        if let Some(tls) = tls {
            server = server.tls_config(tls.server).map_err(io::Error::other)?;
        }
        drop(tokio::spawn(server.serve_with_incoming(service.clone(), incoming)));
        drop(tokio::spawn(Server::builder().serve_with_incoming(service, socket::incoming(listener))));
        if founds && !raft.is_initialized().await.map_err(io::Error::other)? {
            raft.initialize(BTreeMap::from([(id, address)])).await.map_err(io::Error::other)?;
        }
        Ok::<_, io::Error>((raft, proposer, socket))
    };
    let begun = wait(runtime.handle(), begin)?.map_err(|error| refused(format!("{listen}: {error}")));
    let (raft, proposer, socket) = begun?;
    Settings::new(store, config.clone(), socket)?.write(store)?;
    let member = Arc::new(Member {
        id,
        address: config.address(),
        store: store.clone(),
        raft,
        proposer,
        written,
        timeout: config.timeout(),
        handle: runtime.handle().clone(),
        runtime: Mutex::new(Some(runtime)),
        _lock: lock,
    });
    RUNNING.lock().push(member.clone());
    drop(member.handle.spawn(tend(member.raft.clone(), tended, config.catch_up_bytes())));
    drop(member.handle.spawn(heal(member.raft.clone(), Arc::downgrade(&member))));
    Ok(())
}

/// Stops the node that this process runs of a store, and no other process runs it on. Says whether there was one.
pub fn stop(store: &Store) -> Result<bool, StoreError> {
    let Some(member) = running(store) else { return Ok(false) };
    Settings::stop(store)?;
    Ok(member.end())
}

/// Gives up a node that has failed, as where the disk is full, so that it is run on when that works again.
async fn heal(raft: Raft, member: Weak<Member>) {
    // They end when Raft does. Its other metrics would wake this task at every commit.
    let mut metrics = raft.server_metrics();
    while metrics.changed().await.is_ok() {}
    // The threads of the node end with it.
    let anew = move || {
        let Some(member) = member.upgrade() else { return };
        let store = member.store.clone();
        if member.end() {
            drop(member);
            std::thread::sleep(RECOVERY);
            // Whoever commits learns what is in the way.
            let _ = store.stand_by();
        }
    };
    drop(std::thread::Builder::new().name("maniac-raft-heal".into()).spawn(anew));
}

impl Member {
    /// Ends it in this process, if it has not ended.
    fn end(self: &Arc<Self>) -> bool {
        if RUNNING.lock().extract_if(.., |other| Arc::ptr_eq(other, self)).next().is_none() {
            return false;
        }
        let raft = self.raft.clone();
        // What fails now has stopped already.
        let _ = wait(&self.handle, async move { raft.shutdown().await.is_ok() });
        if let Some(runtime) = self.runtime.lock().take() {
            runtime.shutdown_timeout(FAREWELL);
        }
        true
    }

    /// How long a commit waits for a majority.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Has an entry committed by the cluster. It may be proposed more than once. See `Cluster::commit`.
    pub fn commit(
        &self,
        entry: &EntryCopy,
        durability: Durability,
        within: Duration,
        written: OnWritten<'_>,
    ) -> Result<Acknowledged, Undecided> {
        let (teller, progress) = Progress::new();
        let (told, listener) = (teller.clone(), teller.clone());
        let awaited = self.written.expect(entry, move |version| told.written(version));
        let tell = Box::new(move |fate| match fate {
            Fate::Held(version) => listener.held(version),
            Fate::Committed(version) => listener.decided(Ok(version)),
            Fate::Withdrawn => listener.decided(Err(Undecided::not_taken("another node leads the cluster now"))),
            Fate::Unknown => listener.decided(Err(Undecided::open(UNKNOWN))),
        });
        // What a new branch or tag refers to is checked first.
        if referred_by(entry).is_none() && self.proposer.proposals().write(entry, durability, tell) {
            return progress.follow(within, written);
        }
        let (proposer, entry) = (self.proposer.clone(), entry.clone());
        drop(self.handle.spawn(async move {
            let _awaited = awaited;
            teller.decided(proposer.commit(entry, durability, within, |version| teller.held(version)).await);
        }));
        progress.follow(Duration::MAX, written)
    }

    /// Whether this node leads, as far as it knows.
    pub fn leads(&self) -> bool {
        self.proposer.leads()
    }

    /// This node's turn to write on a branch; nothing if another one has it for longer than `patience`.
    pub(crate) fn lease(&self, branch: BranchId, patience: Duration) -> Result<Option<Granted>, Status> {
        if let Some(granted) = self.proposer.lease_at_once(branch) {
            return Ok(Some(granted));
        }
        let proposer = self.proposer.clone();
        wait(&self.handle, async move { proposer.lease(branch, None, patience).await }).map_err(unavailable)?
    }

    /// How far the leader is, confirmed by a majority.
    pub fn leader_head(&self, within: Duration) -> Result<Version, StoreError> {
        let proposer = self.proposer.clone();
        let ask = async move { tokio::time::timeout(within, proposer.leader_head(true)).await };
        let answer = wait(&self.handle, ask)?.map_err(|_| refused("no answer in time"))?;
        answer.map(|head| Version(head.version)).map_err(|status| refused(status.message()))
    }

    fn leader(&self) -> Option<u64> {
        self.raft.metrics().borrow_watched().current_leader
    }

    fn check_leads(&self) -> Result<(), StoreError> {
        // A node that has just started is about to be elected.
        comes_to(Instant::now() + self.timeout, || self.leader().is_some());
        match self.leader() {
            Some(leader) if leader == self.id => Ok(()),
            Some(leader) => Err(refused(format!("node {leader} leads the cluster: ask there"))),
            None => Err(refused(NOBODY_LEADS)),
        }
    }

    /// Those who vote once a change that is under way is over.
    fn voters(&self) -> BTreeSet<u64> {
        let members = self.raft.metrics().borrow_watched().membership_config.clone();
        members.get_joint_config().last().cloned().unwrap_or_default()
    }

    /// Refuses voters of whom no majority answers now. They would count from the moment of the change, which nothing could
    /// take back.
    fn check_majority(&self, voters: &BTreeSet<u64>) -> Result<(), StoreError> {
        self.check_leads()?;
        let asked = Instant::now();
        let silent = || {
            let nodes = self.nodes().into_iter().filter(|node| voters.contains(&node.id));
            nodes.filter(|node| !has_answered(node, asked)).map(|node| node.id.to_string()).collect::<Vec<_>>()
        };
        if voters.is_empty() || comes_to(asked + self.timeout.max(SILENCE), || silent().len() * 2 < voters.len()) {
            return Ok(());
        }
        let silent = silent().join(", ");
        Err(refused(format!(
            "no majority would be left, since node {silent} does not answer: start or remove that first"
        )))
    }

    /// Changes what the leader decides on; only the leader's process can.
    fn change<T, E>(
        &self,
        go_on: GoOn<'_>,
        change: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> Result<(), StoreError>
    where
        E: std::fmt::Display,
    {
        self.check_leads()?;
        let (sender, outcome) = mpsc::channel();
        let proposer = self.proposer.clone();
        let change = async move {
            let _paused = proposer.proposals().pause().await.ok_or_else(|| refused(NOBODY_LEADS))?;
            change.await.map(drop).map_err(refused)
        };
        drop(self.handle.spawn(async move { sender.send(change.await).is_ok() }));
        let until = Instant::now() + CHANGE;
        loop {
            match outcome.recv_timeout(PAUSE) {
                Ok(done) => return done,
                Err(RecvTimeoutError::Disconnected) => return Err(refused("the node has stopped")),
                Err(RecvTimeoutError::Timeout) if go_on() && Instant::now() < until => (),
                Err(RecvTimeoutError::Timeout) => {
                    return Err(refused(
                        "no majority has confirmed the change yet: maniac_cluster shows what becomes of it",
                    ));
                }
            }
        }
    }

    /// Takes in a node that has started, and brings it everything. It votes if it is no learner, unless the caller does not
    /// `go_on` until it has everything.
    pub fn add(&self, id: u64, address: &str, learner: bool, go_on: GoOn<'_>) -> Result<(), StoreError> {
        let (raft, proposer) = (self.raft.clone(), self.proposer.clone());
        let (address, head) = (Address(address.to_owned()), self.store.head());
        if let Some(known) = self.nodes().iter().find(|node| node.id == id && node.address != address.0) {
            let there = &known.address;
            return Err(misconfigured(format!("node {id} is at {there}: to move it, remove it and add it again")));
        }
        self.check_leads()?;
        let at = address.0.clone();
        let greeted = wait(&self.handle, async move { proposer.greet(id, &at).await })?;
        greeted.map_err(|status| refused(format!("node {id} can't be reached at {address}: {}", status.message())))?;
        self.tell_address(go_on)?;
        self.change(go_on, async move { raft.add_learner(id, address, false).await })?;
        let has_all = || !self.nodes().iter().any(|node| node.id == id && node.version < Some(head.0));
        comes_to(Instant::now() + CHANGE, || has_all() || !go_on() || !self.leads());
        if !has_all() {
            return Err(refused(format!("node {id} has not got everything yet; promote it when it has")));
        }
        if learner { Ok(()) } else { self.promote(id, go_on) }
    }

    /// Corrects this node's address if it is alone: it may have moved unnoticed. Others know it by the one that it was added with.
    fn tell_address(&self, go_on: GoOn<'_>) -> Result<(), StoreError> {
        if self.nodes().iter().any(|node| !node.is_here || node.address == self.address) {
            return Ok(());
        }
        let (raft, moved) = (self.raft.clone(), BTreeMap::from([(self.id, Address(self.address.clone()))]));
        self.change(go_on, async move { raft.change_membership(ChangeMembers::SetNodes(moved), true).await })
    }

    /// Has a learner vote from now on.
    pub fn promote(&self, id: u64, go_on: GoOn<'_>) -> Result<(), StoreError> {
        if self.nodes().iter().any(|node| node.id == id) {
            self.check_majority(&self.voters().into_iter().chain([id]).collect())?;
        }
        let raft = self.raft.clone();
        self.change(go_on, async move { raft.change_membership(ChangeMembers::AddVoterIds([id].into()), true).await })
    }

    pub fn remove(&self, id: u64, go_on: GoOn<'_>) -> Result<(), StoreError> {
        let (raft, mut voters) = (self.raft.clone(), self.voters());
        if !self.nodes().iter().any(|node| node.id == id) {
            return Err(misconfigured(format!("the cluster has no node {id}: see maniac_cluster")));
        }
        let change = match voters.remove(&id) {
            true => self.check_majority(&voters).map(|()| ChangeMembers::RemoveVoters([id].into()))?,
            false => ChangeMembers::RemoveNodes([id].into()),
        };
        self.change(go_on, async move { raft.change_membership(change, false).await })
    }

    /// Has another node lead, and returns when it does.
    pub fn transfer_leader(&self, to: u64, go_on: GoOn<'_>) -> Result<(), StoreError> {
        if !self.voters().contains(&to) {
            return Err(misconfigured(format!("node {to} is none of those that vote: see maniac_cluster")));
        }
        // Once asked, openraft takes no more entries until another node leads.
        if to == self.id {
            return self.change(go_on, async { Ok::<_, StoreError>(()) });
        }
        self.check_leads()?;
        let (raft, asked, head) = (self.raft.clone(), Instant::now(), Some(self.store.head().0));
        let is_ready = |node: &MemberState| node.id == to && has_answered(node, asked) && node.version >= head;
        if !comes_to(asked + self.timeout.max(SILENCE), || self.nodes().iter().any(is_ready)) {
            return Err(refused(format!("node {to} does not answer, or is far behind: see maniac_cluster")));
        }
        self.change(go_on, async move { raft.trigger().transfer_leader(to).await })?;
        match comes_to(Instant::now() + self.timeout, || self.leader() == Some(to)) {
            true => Ok(()),
            false => Err(refused(format!("node {to} does not lead yet"))),
        }
    }

    /// The cluster's nodes, by their ids.
    pub fn nodes(&self) -> Vec<MemberState> {
        self.proposer.nodes()
    }
}
