//! Nodes that start, stop, write and agree.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use maniac_base::{BranchId, Kind, PageErrorKind, PageNo, PageSource, Term, Version};
use maniac_disk::sim::{Chances, Sim, World};
use maniac_log::EntryCopy;
use maniac_raft::{Address, Job, LogStore, Machine, Node, Worker, propose, safe_settings};
use maniac_store::{
    Base, Commit, Durability, Limits, Losses, OpenOptions, Payload, Store, StoreError, Transaction, WriteLock,
};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Config as Settings, ServerState, SnapshotPolicy};

use crate::ledger::{Ledger, Told};
use crate::network::{Links, Network, Raft};
use crate::runtime::{self, below, sleep, spawn_on};

const PATH: &str = "/s.maniac";
const PAGES: u64 = 6;
/// Each transaction writes its number there.
const CHAIN: PageNo = PageNo(7);

/// What a machine runs.
struct Running {
    store: Arc<Store>,
    raft: Raft,
}

struct Host {
    world: Arc<World>,
    /// Its process has begun, and not ended.
    up: bool,
    running: Arc<Mutex<Option<Running>>>,
    /// How far what it shows has been compared.
    compared: Version,
}

pub struct Cluster {
    hosts: Vec<Host>,
    links: Arc<Mutex<Links>>,
    /// Nodes that can't go on, because their disk failed.
    failed: Arc<Mutex<BTreeSet<usize>>>,
    ledger: Arc<Mutex<Ledger>>,
    settings: Arc<Settings>,
    last: u64,
    /// The first node had a history before there was a cluster, and the others come to it.
    grows: bool,
}

/// Does a node's writing to the disk a while later, one job after the other.
#[derive(Default)]
struct Later(Arc<Mutex<VecDeque<Job>>>, usize);

impl Worker for Later {
    fn begin(&self, job: Job) {
        self.0.lock().unwrap().push_back(job);
        let jobs = self.0.clone();
        // Now and then an fsync takes long.
        let takes = Duration::from_micros(if below(100) == 0 { below(200_000) } else { below(1_000) });
        drop(spawn_on(Some(self.1), async move {
            sleep(takes).await;
            let job = jobs.lock().unwrap().pop_front().expect("each job has a task");
            job();
        }));
    }
}

fn open(world: &Arc<World>) -> Result<Arc<Store>, StoreError> {
    // So that some of the log can go.
    let limits = Limits { segment: 2_000, ..Limits::default() };
    Store::open_on(
        Sim::process(world, 0),
        Path::new(PATH),
        OpenOptions { create: true, limits, ..OpenOptions::default() },
    )
}

impl Cluster {
    pub fn new(seed: u64, nodes: usize) -> Cluster {
        let host = |n: usize| {
            // The same numbers first, so that all copies of the store have one identity.
            let world = World::new(seed);
            drop(open(&world).unwrap());
            (0..1_000 * n).for_each(|_| _ = world.below(2));
            Host { world, up: false, running: Arc::default(), compared: Version(0) }
        };
        let snapshots =
            if seed.is_multiple_of(2) { SnapshotPolicy::LogsSinceLast(10 + below(50)) } else { SnapshotPolicy::Never };
        let settings = Settings {
            heartbeat_interval: 100,
            election_timeout_min: 400,
            election_timeout_max: 800,
            snapshot_policy: snapshots,
            max_in_snapshot_log_to_keep: below(20),
            purge_batch_size: 1,
            ..safe_settings()
        };
        let mut cluster = Cluster {
            hosts: (0..nodes).map(host).collect(),
            links: Arc::default(),
            failed: Arc::default(),
            ledger: Arc::default(),
            settings: Arc::new(settings.validate().unwrap()),
            last: 0,
            // openraft's way to begin is no use to one node that is killed on the way.
            grows: nodes == 1 || seed.is_multiple_of(3),
        };
        if cluster.grows {
            cluster.write_before();
        }
        (0..nodes).for_each(|n| cluster.start(n));
        if cluster.grows {
            cluster.grow();
        }
        cluster.run(Duration::from_secs(2));
        cluster
    }

    fn start(&mut self, n: usize) {
        let (members, host) = (self.hosts.len(), &mut self.hosts[n]);
        assert!(!std::mem::replace(&mut host.up, true));
        let chances = Chances {
            kill: [0, 0, 100, 1_000][below(4) as usize],
            stop: [0, 100, 500][below(3) as usize],
            sync_fails: [0, 0, 10_000][below(3) as usize],
            clock_jumps: [0, 5_000][below(2) as usize],
            ..Chances::default()
        };
        host.world.begin(chances);
        let (world, running) = (host.world.clone(), host.running.clone());
        let (links, settings, grows) = (self.links.clone(), self.settings.clone(), self.grows);
        let failed = self.failed.clone();
        drop(spawn_on(Some(n), async move {
            let begin = async {
                let store = open(&world).map_err(io::Error::other)?;
                let node = Node::open(store.clone(), Arc::new(Later(Arc::default(), n)))?;
                if grows && n == 0 {
                    node.found(0, address(0).1)?;
                }
                let (log, machine) = (LogStore::new(node.clone())?, Machine::new(node));
                let network = Network { links: links.clone(), from: n as u64 };
                let raft = Raft::new(n as u64, settings, network, log, machine).await.map_err(io::Error::other)?;
                Ok::<_, io::Error>(Running { store, raft })
            };
            let begun = match begin.await {
                Ok(begun) => begun,
                Err(error) => {
                    // The disk has failed. Whoever runs a node starts it again.
                    assert!(error.to_string().contains("the disk failed"), "{error}");
                    failed.lock().unwrap().insert(n);
                    return;
                }
            };
            let raft = begun.raft.clone();
            links.lock().unwrap().nodes.insert(n as u64, raft.clone());
            *running.lock().unwrap() = Some(begun);
            if !grows && !raft.is_initialized().await.unwrap_or(true) {
                // Another may have been first.
                let _ = raft.initialize((0..members as u64).map(address).collect::<BTreeMap<_, _>>()).await;
            }
        }));
    }

    /// Commits something on the first node as long as it is none.
    fn write_before(&mut self) {
        let store = open(&self.hosts[0].world).unwrap();
        let mut ledger = self.ledger.lock().unwrap();
        for id in 1..=1 + below(10) {
            let (mut lock, Written { pages, changed, payload }) = begin(&store, id).unwrap().unwrap();
            let commit = Commit { transaction: &pages, lock: &lock, changed: &changed, payload: &payload };
            let versions = store.commit(&[commit], Durability::Full, &mut |_, _| ()).unwrap();
            lock.release();
            ledger.transactions.insert(id, Told::Committed { version: versions[0], once: true });
            self.last = id;
        }
    }

    /// Has the leader take in all nodes, however often it takes.
    fn grow(&self) {
        let (links, all) = (self.links.clone(), self.hosts.len() as u64);
        drop(spawn_on(None, async move {
            loop {
                sleep(Duration::from_millis(500)).await;
                let nodes: Vec<Raft> = links.lock().unwrap().nodes.values().cloned().collect();
                let Some(leader) = nodes.into_iter().find(Raft::is_leader) else { continue };
                let add = async move {
                    for n in 0..all {
                        let (id, address) = address(n);
                        leader.add_learner(id, address, false).await.ok()?;
                    }
                    leader.change_membership((0..all).collect::<BTreeSet<_>>(), false).await.ok()
                };
                // It may stop, or wait for ever for a majority.
                if let Ok(Some(_)) = runtime::timeout(Duration::from_secs(10), add).await {
                    break;
                }
            }
        }));
    }

    /// Ends a machine's process, or the machine.
    fn end(&mut self, n: usize, stop: bool) {
        let host = &mut self.hosts[n];
        host.up = false;
        let had = (self.links.lock().unwrap().nodes.remove(&(n as u64)), host.running.lock().unwrap().take());
        host.world.end(stop, (had, runtime::tasks_of(n)));
        // What was not committed by then it may show again.
        host.compared = Version(0);
    }

    /// Lets time pass.
    pub fn run(&mut self, duration: Duration) {
        let end = runtime::now() + duration;
        while runtime::now() < end {
            let mut killed: Vec<bool> = vec![false; self.hosts.len()];
            let hosts = &self.hosts;
            runtime::run_for(Duration::from_millis(10), &mut |n, step| {
                if hosts[n].up && !killed[n] {
                    killed[n] = hosts[n].world.enter(step).is_none();
                }
            });
            let failed = std::mem::take(&mut *self.failed.lock().unwrap());
            (0..killed.len()).filter(|n| killed[*n] || failed.contains(n)).for_each(|n| self.end(n, false));
            self.look();
        }
    }

    /// Compares what the nodes say now.
    fn look(&mut self) {
        let mut ledger = self.ledger.lock().unwrap();
        for (n, host) in self.hosts.iter_mut().enumerate() {
            let running = host.running.lock().unwrap();
            let Some(Running { store, raft }) = running.as_ref() else { continue };
            let metrics = raft.metrics().borrow_watched().clone();
            if metrics.running_state.is_err() {
                // It has failed for good, and has to be started again.
                self.failed.lock().unwrap().insert(n);
                continue;
            }
            if metrics.state == ServerState::Leader {
                ledger.led(metrics.current_term, n as u64);
            }
            if store.head() > host.compared {
                host.compared = host.world.calmly(|| ledger.shows(n, store, host.compared));
            }
        }
    }

    pub fn something_happens(&mut self) {
        let n = below(self.hosts.len() as u64) as usize;
        let other = below(self.hosts.len() as u64);
        match below(13) {
            0 if self.hosts[n].up => self.end(n, false),
            1 if self.hosts[n].up => self.end(n, true),
            2 => drop(self.links.lock().unwrap().cut.insert((n as u64, other))),
            3 => {
                // One is alone.
                let others = (0..self.hosts.len() as u64).filter(|other| *other != n as u64);
                let cut = others.flat_map(|other| [(n as u64, other), (other, n as u64)]);
                self.links.lock().unwrap().cut.extend(cut);
            }
            4 => self.links.lock().unwrap().cut.clear(),
            5 => self.links.lock().unwrap().lost = [0, 50, 300][below(3) as usize],
            6 => self.hand_lead(n, other),
            _ if !self.hosts[n].up => self.start(n),
            _ => {
                for _ in 0..1 + below(10) {
                    let n = below(self.hosts.len() as u64) as usize;
                    self.write(n);
                }
            }
        }
    }

    /// Has a node hand the lead to another one, if it has it and that one votes.
    fn hand_lead(&mut self, n: usize, to: u64) {
        let running = self.hosts[n].running.lock().unwrap();
        let Some(raft) = running.as_ref().map(|running| running.raft.clone()) else { return };
        if to != n as u64 && raft.voter_ids().any(|voter| voter == to) {
            drop(spawn_on(Some(n), async move { drop(raft.trigger().transfer_leader(to).await) }));
        }
    }

    /// Has a client of a node write something.
    fn write(&mut self, n: usize) {
        let running = self.hosts[n].running.lock().unwrap();
        let Some(Running { store, raft }) = running.as_ref() else { return };
        self.last += 1;
        let (id, store, raft) = (self.last, store.clone(), raft.clone());
        let (links, ledger, from) = (self.links.clone(), self.ledger.clone(), n as u64);
        let wait = Duration::from_micros(below(500_000));
        drop(spawn_on(Some(n), async move {
            sleep(wait).await;
            let losses = store.losses();
            let (mut lock, copy) = match proposal(&store, id) {
                Ok(Some(proposal)) => proposal,
                Ok(None) => return,
                // What it builds on may have gone meanwhile.
                Err(error) if error.kind() == Kind::Stale => return,
                Err(error) => panic!("{error}"),
            };
            ledger.lock().unwrap().transactions.insert(id, Told::Nothing);
            // Others build on it long before it is committed, or on what is in front of it if that comes too early.
            drop(spawn_on(Some(n), async move {
                sleep(Duration::from_micros(below(10_000))).await;
                lock.release();
            }));
            let told = commit(&links, from, &raft, &store, copy, losses).await;
            ledger.lock().unwrap().transactions.insert(id, told);
        }));
    }

    /// Nothing goes wrong any more, and all nodes run.
    pub fn heal(&mut self) {
        {
            let mut links = self.links.lock().unwrap();
            links.cut.clear();
            links.lost = 0;
        }
        (0..self.hosts.len()).for_each(|n| self.revive(n));
    }

    fn revive(&mut self, n: usize) {
        if !self.hosts[n].up {
            self.start(n);
        }
        self.hosts[n].world.calm();
    }

    /// Waits until all nodes show the same, and looks whether that is right. Gives a number that tells one run from another.
    pub fn agree(&mut self) -> u64 {
        let end = runtime::now() + Duration::from_secs(60);
        let before = self.ledger.lock().unwrap().committed();
        let shown = loop {
            (0..self.hosts.len()).for_each(|n| self.write(n));
            self.run(Duration::from_secs(1));
            (0..self.hosts.len()).for_each(|n| self.revive(n));
            let shown: Vec<_> = self.hosts.iter().map(|host| host.compared).collect();
            let committed = self.ledger.lock().unwrap().committed();
            if committed > before && shown.iter().all(|version| *version == shown[0]) {
                break shown[0];
            }
            assert!(runtime::now() < end, "the nodes don't agree: they show {shown:?}, {committed} commits");
        };
        let stores: Vec<Arc<Store>> =
            self.hosts.iter().map(|host| host.running.lock().unwrap().as_ref().unwrap().store.clone()).collect();
        self.ledger.lock().unwrap().settle();
        let pages = |store: &Arc<Store>| {
            let snapshot = store.snapshot(BranchId::MAIN, shown).unwrap();
            let page = |no| snapshot.page(PageNo(no)).unwrap().into_owned();
            (1..=snapshot.page_count()).map(page).collect::<Vec<_>>()
        };
        let first = pages(&stores[0]);
        assert!(stores.iter().all(|store| pages(store) == first), "the nodes show other pages");
        shown.0 << 32 | self.hosts.iter().map(|host| host.world.calls()).sum::<u64>()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for n in 0..self.hosts.len() {
            if self.hosts[n].up {
                self.end(n, false);
            }
        }
    }
}

fn address(n: u64) -> (u64, Address) {
    (n, Address(format!("node-{n}")))
}

/// What a client has written, and which pages of it.
struct Written {
    pages: Transaction,
    changed: Vec<PageNo>,
    /// Its number, and that of the transaction that it builds on.
    payload: Payload,
}

/// A transaction on what the store shows; nothing if another client of it is writing.
fn begin(store: &Arc<Store>, id: u64) -> Result<Option<(WriteLock, Written)>, StoreError> {
    let mut lock = store.write_lock(BranchId::MAIN)?;
    if !lock.try_acquire()? {
        return Ok(None);
    }
    let mut pages = Transaction::new(store.snapshot_to_write(BranchId::MAIN)?);
    let before = match pages.page(CHAIN) {
        Ok(page) => number(&page),
        Err(error) if error.kind == PageErrorKind::OutOfRange => 0,
        // What it would have built on is gone.
        Err(error) if error.kind == PageErrorKind::Gone => return Ok(None),
        Err(error) => panic!("{error}"),
    };
    let mut page = [0; 512];
    page[..8].copy_from_slice(&id.to_le_bytes());
    pages.write(CHAIN, &page)?;
    for _ in 0..1 + below(3) {
        let mut page = [0; 512];
        page[..8].copy_from_slice(&id.to_le_bytes());
        if id.is_multiple_of(3) {
            page[8..].fill(id as u8);
        }
        pages.write(PageNo(1 + below(PAGES) as u32), &page)?;
    }
    let changed = pages.changed()?;
    let payload = Payload { changeset: [id, before].map(u64::to_le_bytes).concat(), ..Payload::default() };
    Ok(Some((lock, Written { pages, changed, payload })))
}

fn number(page: &[u8]) -> u64 {
    u64::from_le_bytes(page[..8].try_into().unwrap())
}

/// One for the leader.
fn proposal(store: &Arc<Store>, id: u64) -> Result<Option<(WriteLock, EntryCopy)>, StoreError> {
    let Some((lock, Written { pages, changed, payload })) = begin(store, id)? else { return Ok(None) };
    let commit = Commit { transaction: &pages, lock: &lock, changed: &changed, payload: &payload };
    let copy = store.proposal(&commit)?;
    Ok(Some((lock, copy)))
}

/// Has the leader commit a transaction, if the node knows one. One that builds on what is not committed goes to another leader
/// when that is.
async fn commit(
    links: &Arc<Mutex<Links>>,
    from: u64,
    raft: &Raft,
    store: &Arc<Store>,
    mut copy: EntryCopy,
    losses: Losses,
) -> Told {
    let mut is_open = false;
    for _ in 0..100 {
        match ask_leader(links, from, raft, copy.clone()).await {
            Ok(Some(version)) => return Told::Committed { version, once: !is_open },
            Ok(None) => (),
            Err(()) => is_open = true,
        }
        if copy.header().term == Term(0) {
            break;
        }
        match store.base_of(&copy, losses) {
            Base::Gone => break,
            Base::Committed => copy = copy.in_term(Term(0)).unwrap(),
            Base::Open => sleep(Duration::from_millis(20)).await,
        }
    }
    if is_open { Told::Nothing } else { Told::Refused("no leader has taken it".into()) }
}

/// What has become of an entry; nothing if it was not taken. An error if there was no answer.
async fn ask_leader(links: &Arc<Mutex<Links>>, from: u64, raft: &Raft, copy: EntryCopy) -> Result<Option<Version>, ()> {
    let Some(leader) = raft.current_leader().await else { return Ok(None) };
    let (target, cut) = {
        let links = links.lock().unwrap();
        let cut = |way| from != leader && links.cut.contains(&way);
        (links.nodes.get(&leader).cloned(), (cut((from, leader)), cut((leader, from))))
    };
    let Some(target) = target.filter(|_| !cut.0) else { return Ok(None) };
    sleep(Duration::from_micros(below(2_000))).await;
    let outcome = spawn_on(Some(leader as usize), async move { propose(&target, copy).await }).await;
    match outcome {
        Ok(Ok(applied)) if !cut.1 => Ok(applied),
        _ => Err(()),
    }
}
