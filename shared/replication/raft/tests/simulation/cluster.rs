//! A simulated cluster with fault injection.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use maniac_base::{BranchId, PageNo, PageSource, Version};
use maniac_disk::sim::{Chances, Sim, World};
use maniac_raft::{
    Job, LogStore, MemberRecord, Node, Proposals, StateMachine, Worker, base_config,
    seek_reelection,
};
use maniac_store::{Commit, Durability, Limits, OpenOptions, Store, StoreError};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, Config as Settings, ServerState, SnapshotPolicy};

use super::client::{Client, Prepared, begin};
use super::ledger::{Ledger, Reported};
use super::network::{Links, Network, Raft, Running};
use super::runtime::{self, below, sleep, spawn_on};

const PATH: &str = "/s.maniac";

struct Host {
    world: Arc<World>,
    /// The host's process is running.
    up: bool,
    running: Arc<Mutex<Option<Running>>>,
    /// The last visible version that the ledger has checked.
    compared: Version,
}

pub(crate) struct Cluster {
    hosts: Vec<Host>,
    links: Arc<Mutex<Links>>,
    /// Nodes that have stopped because of a disk failure.
    failed: Arc<Mutex<BTreeSet<usize>>>,
    ledger: Arc<Mutex<Ledger>>,
    settings: Arc<Settings>,
    /// The id of the latest transaction.
    last_id: u64,
    /// The first node starts with existing data, and the others are added to it.
    grows: bool,
    /// Only processes crash, not machines or disks, so unsynced writes on a quorum survive.
    process_crashes_only: bool,
}

/// A disk worker that runs its jobs in order, after a random delay.
struct DelayedWorker {
    jobs: Arc<Mutex<VecDeque<Job>>>,
    host: usize,
}

impl Worker for DelayedWorker {
    fn submit(&self, job: Job) {
        self.jobs.lock().unwrap().push_back(job);
        let jobs = self.jobs.clone();
        // Now and then an fsync takes long.
        let delay = Duration::from_micros(if below(100) == 0 {
            below(200_000)
        } else {
            below(1_000)
        });
        drop(spawn_on(Some(self.host), async move {
            sleep(delay).await;
            let job = jobs
                .lock()
                .unwrap()
                .pop_front()
                .expect("each job has a task");
            job();
        }));
    }
}

fn open(world: &Arc<World>) -> Result<Arc<Store>, StoreError> {
    // Small segments allow parts of the log to be purged.
    let limits = Limits {
        segment_bytes: 2_000,
        ..Limits::default()
    };
    Store::open_on(
        Sim::process(world, 0),
        Path::new(PATH),
        OpenOptions {
            create: true,
            limits,
            ..OpenOptions::default()
        },
    )
}

impl Cluster {
    pub(crate) fn new(seed: u64, nodes: usize) -> Cluster {
        let host = |n: usize| {
            // Use the same seed on every host, so that all stores get the same id.
            let world = World::new(seed);
            drop(open(&world).unwrap());
            for _ in 0..1_000 * n {
                _ = world.below(2);
            }
            Host {
                world,
                up: false,
                running: Arc::default(),
                compared: Version(0),
            }
        };
        let snapshots = if seed.is_multiple_of(2) {
            SnapshotPolicy::LogsSinceLast(10 + below(50))
        } else {
            SnapshotPolicy::Never
        };
        let settings = Settings {
            heartbeat_interval: 100,
            election_timeout_min: 400,
            election_timeout_max: 800,
            snapshot_policy: snapshots,
            max_in_snapshot_log_to_keep: below(20),
            purge_batch_size: 1,
            ..base_config()
        };
        let mut cluster = Cluster {
            hosts: (0..nodes).map(host).collect(),
            links: Arc::default(),
            failed: Arc::default(),
            ledger: Arc::default(),
            settings: Arc::new(settings.validate().unwrap()),
            last_id: 0,
            // `Raft::initialize` cannot recover if a single node is killed partway through.
            grows: nodes == 1 || seed.is_multiple_of(3),
            process_crashes_only: seed % 7 < 2,
        };
        if cluster.grows {
            cluster.write_standalone();
        }
        for n in 0..nodes {
            cluster.start(n);
        }
        if cluster.grows {
            cluster.grow();
        }
        cluster.run(Duration::from_secs(2));
        cluster
    }

    fn start(&mut self, n: usize) {
        let members = self.hosts.len();
        let host = &mut self.hosts[n];
        assert!(!host.up);
        host.up = true;

        let mut chances = Chances {
            kill: [0, 0, 100, 1_000][below(4) as usize],
            stop: [0, 100, 500][below(3) as usize],
            sync_fails: [0, 0, 10_000][below(3) as usize],
            clock_jumps: [0, 5_000][below(2) as usize],
            ..Chances::default()
        };
        if self.process_crashes_only {
            chances.stop = 0;
            chances.sync_fails = 0;
        }
        host.world.begin(chances);

        let world = host.world.clone();
        let running = host.running.clone();
        let links = self.links.clone();
        let settings = self.settings.clone();
        let grows = self.grows;
        let failed = self.failed.clone();
        drop(spawn_on(Some(n), async move {
            let begin = async {
                let store = open(&world).map_err(io::Error::other)?;
                let worker = DelayedWorker {
                    jobs: Arc::default(),
                    host: n,
                };
                let node = Node::open(store.clone(), Arc::new(worker))?;
                if grows && n == 0 {
                    node.bootstrap([address(0)].into())?;
                }
                let log = LogStore::new(node.clone())?;
                let machine = StateMachine::new(node.clone());
                let network = Network {
                    links: links.clone(),
                    from: n as u64,
                };
                let raft = Raft::new(n as u64, settings, network, log, machine)
                    .await
                    .map_err(io::Error::other)?;
                // It fails if the node has stopped already, which is seen later.
                drop(seek_reelection(&node, &raft).await);
                let proposals = Proposals::new(node.clone(), raft.clone());
                Ok::<_, io::Error>(Running {
                    store,
                    node,
                    raft,
                    proposals,
                })
            };
            let begun = match begin.await {
                Ok(begun) => begun,
                Err(error) => {
                    // The disk has failed. The simulation restarts the node later.
                    assert!(error.to_string().contains("the disk failed"), "{error}");
                    failed.lock().unwrap().insert(n);
                    return;
                }
            };
            let raft = begun.raft.clone();
            links.lock().unwrap().nodes.insert(n as u64, begun.clone());
            *running.lock().unwrap() = Some(begun);
            if !grows && !raft.is_initialized().await.unwrap_or(true) {
                // Another node may have initialized the cluster first.
                let _ = raft
                    .initialize((0..members as u64).map(address).collect::<BTreeMap<_, _>>())
                    .await;
            }
        }));
    }

    /// Commits to the first store before it becomes a cluster node.
    fn write_standalone(&mut self) {
        let store = open(&self.hosts[0].world).unwrap();
        let mut ledger = self.ledger.lock().unwrap();
        for id in 1..=1 + below(10) {
            let (
                mut lock,
                Prepared {
                    pages,
                    changed,
                    payload,
                },
            ) = begin(&store, id).unwrap().unwrap();
            let commit = Commit {
                transaction: &pages,
                lock: &lock,
                changed: &changed,
                payload: &payload,
            };
            let versions = store
                .commit(&[commit], Durability::Full, &mut |_, _| ())
                .unwrap();
            lock.release();
            ledger.transactions.insert(
                id,
                Reported::Committed {
                    version: versions[0],
                    once: true,
                },
            );
            self.last_id = id;
        }
    }

    /// Adds all nodes as voters, retrying until that succeeds.
    fn grow(&self) {
        let links = self.links.clone();
        let all = (0..self.hosts.len() as u64).collect::<BTreeSet<_>>();
        drop(spawn_on(None, async move {
            loop {
                sleep(Duration::from_millis(500)).await;
                let all = all.clone();
                let add = move |leader: Raft| async move {
                    if leader
                        .metrics()
                        .borrow_watched()
                        .membership_config
                        .get_joint_config()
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

    /// Removes a voter, possibly the leader. It may remain as a learner.
    fn shrink(&self, n: u64) {
        let links = self.links.clone();
        let stays = below(2) == 0;
        let remove = move |leader: Raft| async move {
            leader
                .change_membership(ChangeMembers::RemoveVoters([n].into()), stays)
                .await
                .ok()
                .map(drop)
        };
        drop(spawn_on(None, async move { change(&links, remove).await }));
    }

    /// Kills a host's process, or with `stop` the whole machine.
    fn end(&mut self, n: usize, stop: bool) {
        let host = &mut self.hosts[n];
        host.up = false;
        let process_state = (
            self.links.lock().unwrap().nodes.remove(&(n as u64)),
            host.running.lock().unwrap().take(),
        );
        host.world.end(stop, (process_state, runtime::tasks_of(n)));
        // Check the whole log again after the restart.
        host.compared = Version(0);
    }

    /// Advances the simulated time.
    pub(crate) fn run(&mut self, duration: Duration) {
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
            for n in (0..killed.len()).filter(|n| killed[*n] || failed.contains(n)) {
                self.end(n, false);
            }
            self.check_nodes();
        }
    }

    /// Checks the current state of every node against the ledger.
    fn check_nodes(&mut self) {
        let mut ledger = self.ledger.lock().unwrap();
        for (n, host) in self.hosts.iter_mut().enumerate() {
            let running = host.running.lock().unwrap();
            let Some(Running { store, raft, .. }) = running.as_ref() else {
                continue;
            };
            let metrics = raft.metrics().borrow_watched().clone();
            if let Err(error) = &metrics.running_state {
                assert!(
                    !self.process_crashes_only,
                    "node {n} has failed though its disk has not: {error}"
                );
                // It has failed for good, and has to be started again.
                self.failed.lock().unwrap().insert(n);
                continue;
            }
            if metrics.state == ServerState::Leader {
                ledger.record_leader(metrics.current_term, n as u64);
            }
            if store.head() > host.compared {
                host.compared = host
                    .world
                    .calmly(|| ledger.check_visible(n, store, host.compared));
            }
        }
    }

    pub(crate) fn inject_random_event(&mut self) {
        let n = below(self.hosts.len() as u64) as usize;
        let other = below(self.hosts.len() as u64);
        match below(15) {
            0 if self.hosts[n].up => self.end(n, false),
            1 if self.hosts[n].up => self.end(n, !self.process_crashes_only),
            2 => {
                self.links.lock().unwrap().cut.insert((n as u64, other));
            }
            3 => {
                // Partition one node from all others.
                let others = (0..self.hosts.len() as u64).filter(|other| *other != n as u64);
                let cut = others.flat_map(|other| [(n as u64, other), (other, n as u64)]);
                self.links.lock().unwrap().cut.extend(cut);
            }
            4 => self.links.lock().unwrap().cut.clear(),
            5 => self.links.lock().unwrap().lost = [0, 50, 300][below(3) as usize],
            6 => self.transfer_leadership(n, other),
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

    /// Transfers leadership from node `n` to node `to`, if that is a voter.
    fn transfer_leadership(&mut self, n: usize, to: u64) {
        let running = self.hosts[n].running.lock().unwrap();
        let Some(raft) = running.as_ref().map(|running| running.raft.clone()) else {
            return;
        };
        if to != n as u64 && raft.voter_ids().any(|voter| voter == to) {
            drop(spawn_on(Some(n), async move {
                drop(raft.trigger().transfer_leader(to).await)
            }));
        }
    }

    /// Starts a client transaction on node `n`.
    fn write(&mut self, n: usize) {
        let Some(running) = self.hosts[n].running.lock().unwrap().clone() else {
            return;
        };
        self.last_id += 1;
        let weaker = if self.process_crashes_only {
            Durability::Normal
        } else {
            Durability::Off
        };
        let durability = if below(2) == 0 {
            weaker
        } else {
            Durability::Full
        };
        let links = self.links.clone();
        let ledger = self.ledger.clone();
        let client = Client {
            id: self.last_id,
            from: n as u64,
            durability,
            running,
            links,
            ledger,
        };
        let wait = Duration::from_micros(below(500_000));
        drop(spawn_on(Some(n), async move {
            sleep(wait).await;
            client.write().await;
        }));
    }

    /// Stops injecting faults and restarts all stopped nodes.
    pub(crate) fn heal(&mut self) {
        {
            let mut links = self.links.lock().unwrap();
            links.cut.clear();
            links.lost = 0;
        }
        for n in 0..self.hosts.len() {
            self.revive(n);
        }
    }

    fn revive(&mut self, n: usize) {
        if !self.hosts[n].up {
            self.start(n);
        }
        self.hosts[n].world.calm();
    }

    fn has_stable_leader(&self) -> bool {
        let is_stable = |raft: &Raft| {
            raft.metrics()
                .borrow_watched()
                .membership_config
                .get_joint_config()
                .len()
                == 1
        };
        let links = self.links.lock().unwrap();
        links
            .nodes
            .values()
            .any(|running| running.raft.is_leader() && is_stable(&running.raft))
    }

    /// Waits until all nodes converge and verifies the result. Returns a fingerprint of the run.
    pub(crate) fn converge(&mut self) -> u64 {
        let end = runtime::now() + Duration::from_secs(60);
        while !self.has_stable_leader() {
            self.run(Duration::from_millis(100));
            for n in 0..self.hosts.len() {
                self.revive(n);
            }
            assert!(
                runtime::now() < end,
                "no node leads, or a membership change stays incomplete"
            );
        }

        // Write until a new transaction has committed and all nodes show the same version.
        let before = self.ledger.lock().unwrap().committed();
        let visible = loop {
            self.grow();
            for n in 0..self.hosts.len() {
                self.write(n);
            }
            self.run(Duration::from_secs(1));
            for n in 0..self.hosts.len() {
                self.revive(n);
            }
            let visible: Vec<_> = self.hosts.iter().map(|host| host.compared).collect();
            let committed = self.ledger.lock().unwrap().committed();
            if committed > before && visible.iter().all(|version| *version == visible[0]) {
                break visible[0];
            }
            assert!(
                runtime::now() < end,
                "the nodes don't agree: they show {visible:?}, {committed} commits"
            );
        };

        // The clients were told the truth, and all nodes have the same pages.
        let stores: Vec<Arc<Store>> = self
            .hosts
            .iter()
            .map(|host| host.running.lock().unwrap().as_ref().unwrap().store.clone())
            .collect();
        self.ledger.lock().unwrap().check_outcomes();
        let pages = |store: &Arc<Store>| {
            let snapshot = store.snapshot(BranchId::MAIN, visible).unwrap();
            let page = |no| snapshot.page(PageNo(no)).unwrap().into_owned();
            (1..=snapshot.page_count()).map(page).collect::<Vec<_>>()
        };
        let first = pages(&stores[0]);
        assert!(
            stores.iter().all(|store| pages(store) == first),
            "the nodes show other pages"
        );

        let disk_calls: u64 = self.hosts.iter().map(|host| host.world.calls()).sum();
        visible.0 << 32 | disk_calls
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

fn address(n: u64) -> (u64, MemberRecord) {
    (
        n,
        MemberRecord {
            address: format!("node-{n}"),
            name: None,
        },
    )
}

/// Runs a membership change on the leader. Returns `None` if it fails or times out.
async fn change<F>(
    links: &Mutex<Links>,
    change: impl FnOnce(Raft) -> F + Send + 'static,
) -> Option<()>
where
    F: Future<Output = Option<()>> + Send,
{
    let nodes = links.lock().unwrap().nodes.clone();
    let leaders = nodes
        .into_iter()
        .filter(|(_, running)| running.raft.is_leader());
    let (id, leader) =
        leaders.max_by_key(|(_, running)| running.raft.metrics().borrow_watched().current_term)?;
    let change = async move {
        let _paused = leader.proposals.pause().await?;
        change(leader.raft.clone()).await
    };
    spawn_on(
        Some(id as usize),
        runtime::timeout(Duration::from_secs(10), change),
    )
    .await
    .ok()?
    .ok()?
}
