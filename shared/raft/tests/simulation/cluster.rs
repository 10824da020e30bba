//! Nodes that start, stop, write and agree.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use maniac_base::{BranchId, PageNo, PageSource, Version};
use maniac_disk::sim::{Chances, Sim, World};
use maniac_raft::{Address, Job, LogStore, Machine, Node, Proposals, Worker, safe_settings, stand_again};
use maniac_store::{Commit, Durability, Limits, OpenOptions, Store, StoreError};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, Config as Settings, ServerState, SnapshotPolicy};

use super::client::{Client, Written, begin};
use super::ledger::{Ledger, Told};
use super::network::{Links, Network, Raft, Running};
use super::runtime::{self, below, sleep, spawn_on};

const PATH: &str = "/s.maniac";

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
    /// Only processes die: no machine stops, and no disk fails. So what a majority has written is safe.
    is_gentle: bool,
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
            is_gentle: seed % 7 < 2,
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
        let mut chances = Chances {
            kill: [0, 0, 100, 1_000][below(4) as usize],
            stop: [0, 100, 500][below(3) as usize],
            sync_fails: [0, 0, 10_000][below(3) as usize],
            clock_jumps: [0, 5_000][below(2) as usize],
            ..Chances::default()
        };
        if self.is_gentle {
            (chances.stop, chances.sync_fails) = (0, 0);
        }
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
                let (log, machine) = (LogStore::new(node.clone())?, Machine::new(node.clone()));
                let network = Network { links: links.clone(), from: n as u64 };
                let raft = Raft::new(n as u64, settings, network, log, machine).await.map_err(io::Error::other)?;
                // It fails if the node has stopped already, which is seen later.
                drop(stand_again(&node, &raft).await);
                let proposals = Proposals::new(node.clone(), raft.clone());
                Ok::<_, io::Error>(Running { store, node, raft, proposals })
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
            links.lock().unwrap().nodes.insert(n as u64, begun.clone());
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
        let (links, all) = (self.links.clone(), (0..self.hosts.len() as u64).collect::<BTreeSet<_>>());
        drop(spawn_on(None, async move {
            loop {
                sleep(Duration::from_millis(500)).await;
                let all = all.clone();
                let add = move |leader: Raft| async move {
                    if leader.metrics().borrow_watched().membership_config.get_joint_config()
                        == std::slice::from_ref(&all)
                    {
                        return Some(());
                    }
                    for (id, address) in all.iter().copied().map(address) {
                        leader.add_learner(id, address, false).await.ok()?;
                    }
                    leader.change_membership(all, false).await.ok().map(drop)
                };
                if change(&links, add).await.is_some() {
                    break;
                }
            }
        }));
    }

    /// Has the leader take out a node, which may be itself. It may stay as a learner.
    fn shrink(&self, n: u64) {
        let (links, stays) = (self.links.clone(), below(2) == 0);
        let remove = move |leader: Raft| async move {
            leader.change_membership(ChangeMembers::RemoveVoters([n].into()), stays).await.ok().map(drop)
        };
        drop(spawn_on(None, async move { change(&links, remove).await }));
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
            let Some(Running { store, raft, .. }) = running.as_ref() else { continue };
            let metrics = raft.metrics().borrow_watched().clone();
            if let Err(error) = &metrics.running_state {
                assert!(!self.is_gentle, "node {n} has failed though its disk has not: {error}");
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
        match below(15) {
            0 if self.hosts[n].up => self.end(n, false),
            1 if self.hosts[n].up => self.end(n, !self.is_gentle),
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
            7 if below(2) == 0 => self.shrink(other),
            7 => self.grow(),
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
        let Some(running) = self.hosts[n].running.lock().unwrap().clone() else { return };
        self.last += 1;
        let weaker = if self.is_gentle { Durability::Normal } else { Durability::Off };
        let durability = if below(2) == 0 { weaker } else { Durability::Full };
        let (links, ledger) = (self.links.clone(), self.ledger.clone());
        let client = Client { id: self.last, from: n as u64, durability, running, links, ledger };
        let wait = Duration::from_micros(below(500_000));
        drop(spawn_on(Some(n), async move {
            sleep(wait).await;
            client.write().await;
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

    fn has_settled_leader(&self) -> bool {
        let is_settled = |raft: &Raft| raft.metrics().borrow_watched().membership_config.get_joint_config().len() == 1;
        let links = self.links.lock().unwrap();
        links.nodes.values().any(|running| running.raft.is_leader() && is_settled(&running.raft))
    }

    /// Waits until all nodes show the same, and looks whether that is right. Gives a number that tells one run from another.
    pub fn agree(&mut self) -> u64 {
        let end = runtime::now() + Duration::from_secs(60);
        while !self.has_settled_leader() {
            self.run(Duration::from_millis(100));
            (0..self.hosts.len()).for_each(|n| self.revive(n));
            assert!(runtime::now() < end, "nobody leads, or a change of the voters stays half done");
        }
        let before = self.ledger.lock().unwrap().committed();
        let shown = loop {
            self.grow();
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

/// Has a node that leads change the cluster. Nothing if that fails, or takes long: it may wait for ever for a majority.
async fn change<F>(links: &Mutex<Links>, change: impl FnOnce(Raft) -> F + Send + 'static) -> Option<()>
where
    F: Future<Output = Option<()>> + Send,
{
    let nodes = links.lock().unwrap().nodes.clone();
    let leaders = nodes.into_iter().filter(|(_, running)| running.raft.is_leader());
    let (id, leader) = leaders.max_by_key(|(_, running)| running.raft.metrics().borrow_watched().current_term)?;
    let change = async move {
        let _paused = leader.proposals.pause().await?;
        change(leader.raft.clone()).await
    };
    spawn_on(Some(id as usize), runtime::timeout(Duration::from_secs(10), change)).await.ok()?.ok()?
}
