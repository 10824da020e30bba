//! What a process commits goes to the one that runs the node of its store: itself, or another on the same machine.
//!
//! ```text
//!   commit ── runs here? ──> Member ───────────────────────────────> leader
//!                 └─ else ─> Peer ──Unix socket──> Member there ───> leader
//! ```
//!
//! A process that has committed so stands by from then on: when the other one ends, it runs the node.

use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use maniac_base::{BranchId, Term, Version};
use maniac_log::{Durability, EntryCopy, Losses};
use maniac_store::{Acknowledged, Base, Cluster, Lease, OnWritten, Store, StoreError};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tonic::Status;

use crate::config::refused;
use crate::member::{running, take_over};
use crate::net::{Granted, MemberState, Peer, Stage, Undecided, time_for, unavailable};
use crate::progress::{Progress, ProgressSender};
use crate::settings::Settings;
use crate::threads::{Threads, wait};

/// How often a process that stands by looks whether it can run the node, while nobody does.
const LOOK: Duration = Duration::from_millis(100);
/// Between two attempts.
const PAUSE: Duration = Duration::from_millis(20);
/// How long a writer waits for what other nodes have written.
const SOON: Duration = Duration::from_secs(1);

/// Lets what is committed in this process go to the node's, if the store is a cluster's, or becomes one.
pub fn attach(store: &Store) {
    store.commit_through(|| Box::new(Client::default()));
}

/// The nodes of a store's cluster as its own node sees them, whichever process runs that; none if no process does.
pub fn nodes(store: &Store) -> Result<Vec<MemberState>, StoreError> {
    if let Some(member) = running(store) {
        return Ok(member.nodes());
    }
    let Ok(Settings { socket, config, .. }) = Settings::current(store) else { return Ok(Vec::new()) };
    let (threads, id) = (Threads::begin(1).map_err(refused)?, store.id());
    let ask = async move {
        let Ok(peer) = Peer::on_socket(&socket, id, config.id).await else { return Ok(Vec::new()) };
        peer.nodes(config.timeout()).await
    };
    wait(threads.handle(), ask)?
        .map_err(|status| refused(format!("the process that runs the node: {}", status.message())))
}

#[derive(Default)]
struct Client {
    standby: Mutex<Option<Standby>>,
    /// Everything that was committed by then is shown here.
    fresh: Mutex<Option<Instant>>,
}

/// How long the cluster has to decide.
fn timeout(store: &Store) -> Duration {
    running(store).map_or_else(|| Settings::timeout(store), |member| member.timeout())
}

/// The process that runs the node, if it is another one, or why nobody does.
type Found = Result<Peer, String>;

struct Standby {
    threads: Threads,
    found: watch::Receiver<Found>,
}

impl Cluster for Client {
    fn commit(
        &self,
        store: &Arc<Store>,
        entry: &EntryCopy,
        losses: Losses,
        mut durability: Durability,
        written: OnWritten<'_>,
    ) -> Result<Acknowledged, StoreError> {
        let until = Instant::now() + timeout(store) + time_for(entry.bytes().len());
        let left = || until.saturating_duration_since(Instant::now());
        let (mut entry, mut is_open) = (entry.clone(), false);
        let version = loop {
            let committed = match running(store) {
                Some(member) => member.commit(&entry, durability, left(), written),
                None => self.commit_elsewhere(store, &entry, durability, left(), written),
            };
            match committed {
                Ok(Acknowledged::Committed(version)) => break version,
                Ok(held) => return Ok(held),
                Err(undecided) => {
                    // Whoever got it first may have passed it on before it ended.
                    (is_open, durability) = (is_open || undecided.is_open, Durability::Full);
                    if undecided.is_final || left() < 2 * PAUSE {
                        return Err(Undecided { is_open, ..undecided }.into());
                    }
                }
            }
            if entry.header().term > Term(0) {
                match store.base_of(&entry, losses) {
                    Base::Open => (),
                    Base::Committed => entry = entry.in_term(Term(0))?,
                    Base::Gone if !is_open => return Err(store.lost(entry.header().base).into()),
                    // Another node may have both still, and lead. Then they are in front of what this shows.
                    Base::Gone => match self.leader_head(store, left()) {
                        Ok(head) => break head,
                        Err(error) if left() < PAUSE => {
                            return Err(StoreError::Undecided { reason: error.to_string() });
                        }
                        Err(_) => (),
                    },
                }
            }
            std::thread::sleep(PAUSE);
        };
        if !store.wait_until(Some(left().max(PAUSE)), || store.head() >= version)? {
            let reason = format!("the cluster has decided by version {version}, which this node has not got yet");
            return Err(StoreError::Undecided { reason });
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
        patience: Duration,
        again: bool,
    ) -> Result<Option<Lease>, StoreError> {
        let began = Instant::now();
        let granted = loop {
            let granted = match running(store) {
                Some(member) => member.lease(branch, patience),
                None => self.lease_elsewhere(store, branch, patience),
            };
            let status = match granted {
                Ok(granted) => break granted,
                Err(status) => status,
            };
            if running(store).is_none() {
                Settings::current(store)?;
            }
            // Without a turn, the writers of several nodes would all begin with the same version after an election.
            let left = if again { patience } else { timeout(store) }.saturating_sub(began.elapsed());
            match Undecided::from(status) {
                Undecided { is_final: true, reason, .. } => return Err(Undecided::not_taken(reason).into()),
                _ if !left.is_zero() => std::thread::sleep(left.min(PAUSE)),
                Undecided { reason, .. } => return Err(StoreError::NoLeader { reason }),
            }
        };
        let Some(Granted { lease, written }) = granted else { return Ok(None) };
        // The last writer's entry is on its way here. The commit will tell if this is not enough.
        let patience = patience.min(timeout(store)).max(SOON);
        store.wait_until(Some(patience), || store.log().head().written() >= written)?;
        Ok(Some(lease))
    }

    fn leads(&self, store: &Store) -> bool {
        running(store).is_some_and(|member| member.leads())
    }

    fn read_within(&self, store: &Arc<Store>, age: Duration) -> Result<(), StoreError> {
        if self.fresh.lock().is_some_and(|fresh| fresh.elapsed() < age) {
            return Ok(());
        }
        let timeout = timeout(store);
        let until = Instant::now() + timeout;
        let left = || until.saturating_duration_since(Instant::now());
        loop {
            let asked = Instant::now();
            let shown = self.leader_head(store, left()).and_then(|head| {
                let is_shown = store.wait_until(Some(left()), || store.head() >= head)?;
                if is_shown { Ok(()) } else { Err(refused(format!("this node has not got version {head} yet"))) }
            });
            match shown {
                Ok(()) => {
                    *self.fresh.lock() = Some(asked);
                    return Ok(());
                }
                Err(error) if left() < PAUSE => {
                    return Err(refused(format!(
                        "this node can't tell within {} ms what is committed ({error}): PRAGMA maniac_read = 'local' reads \
                         what it has",
                        timeout.as_millis()
                    )));
                }
                Err(_) => std::thread::sleep(PAUSE),
            }
        }
    }

    fn stand_by(&self, store: &Arc<Store>) -> Result<(), StoreError> {
        if running(store).is_none() {
            Settings::current(store)?;
            self.standby(store).map_err(refused)?;
        }
        Ok(())
    }
}

impl Client {
    /// Has another process see to it.
    fn commit_elsewhere(
        &self,
        store: &Arc<Store>,
        entry: &EntryCopy,
        durability: Durability,
        within: Duration,
        written: OnWritten<'_>,
    ) -> Result<Acknowledged, Undecided> {
        let (threads, mut found) = self.standby(store).map_err(Undecided::not_taken)?;
        let entry = entry.clone();
        let commit = |teller: ProgressSender| async move {
            let until = Instant::now() + within;
            let has_ended =
                tokio::time::timeout(within, found.wait_for(Result::is_ok)).await.is_ok_and(|found| found.is_err());
            if has_ended {
                return Err(Undecided::not_taken("this process has just begun to run the node"));
            }
            let peer = found.borrow().clone().map_err(Undecided::not_taken)?;
            let within = until.saturating_duration_since(Instant::now());
            let tell =
                |stage, version| if stage == Stage::Held { teller.held(version) } else { teller.written(version) };
            peer.commit(&entry, durability, within, tell).await
        };
        let (teller, progress) = Progress::new();
        let decided = commit(teller.clone());
        drop(threads.spawn(async move { teller.decided(decided.await) }));
        progress.follow(Duration::MAX, written)
    }

    /// Has another process ask for it.
    fn lease_elsewhere(
        &self,
        store: &Arc<Store>,
        branch: BranchId,
        patience: Duration,
    ) -> Result<Option<Granted>, Status> {
        let (threads, mut found) = self.standby(store).map_err(unavailable)?;
        let ask = async move {
            // The first time, that process has yet to be found.
            drop(tokio::time::timeout(patience.clamp(LOOK, SOON), found.wait_for(Result::is_ok)).await);
            let peer = found.borrow().clone().map_err(Status::unavailable)?;
            peer.lease(branch, None, patience).await
        };
        wait(&threads, ask).map_err(unavailable)?
    }

    /// How far the leader is, confirmed by a majority.
    fn leader_head(&self, store: &Arc<Store>, within: Duration) -> Result<Version, StoreError> {
        if let Some(member) = running(store) {
            return member.leader_head(within);
        }
        let (threads, found) = self.standby(store).map_err(refused)?;
        let peer = found.borrow().clone().map_err(refused)?;
        let answer = wait(&threads, async move { peer.leader_head(true, within).await })?;
        answer.map(|head| Version(head.version)).map_err(|status| refused(status.message()))
    }

    fn standby(&self, store: &Arc<Store>) -> io::Result<(Handle, watch::Receiver<Found>)> {
        let mut standby = self.standby.lock();
        // It ends when this process runs the node.
        let is_there = |standby: &&Standby| standby.found.has_changed().is_ok();
        if let Some(Standby { threads, found }) = standby.as_ref().filter(is_there) {
            return Ok((threads.handle().clone(), found.clone()));
        }
        let (sender, found) = watch::channel(Err("no process runs this node".into()));
        let threads = Threads::begin(1)?;
        let handle = threads.handle().clone();
        drop(handle.spawn(stand_by(Arc::downgrade(store), sender)));
        *standby = Some(Standby { threads, found: found.clone() });
        Ok((handle, found))
    }
}

/// Keeps in touch with the process that runs the node, until this one does, or the store is closed.
async fn stand_by(store: Weak<Store>, found: watch::Sender<Found>) {
    loop {
        let store = store.clone();
        let look = move || {
            let store = store.upgrade()?;
            let settings = if running(&store).is_some() { Ok(None) } else { take_over(&store) };
            settings.map(|settings| Some((settings?, store.id()))).transpose()
        };
        let connected = match spawn_blocking(look).await {
            Ok(Some(Ok((Settings { socket, config, .. }, id)))) => Peer::on_socket(&socket, id, config.id).await,
            Ok(Some(Err(error))) => Err(Status::unavailable(error.to_string())),
            _ => return,
        };
        let said = found.send(connected.clone().map_err(|status| status.message().to_owned()));
        match connected {
            _ if said.is_err() => return,
            Ok(peer) => {
                peer.attend().await;
                // Nobody may want to know any more; that shows at the next look.
                let _ = found.send(Err("the process that ran this node has ended".into()));
            }
            Err(_) => tokio::time::sleep(LOOK).await,
        }
    }
}
