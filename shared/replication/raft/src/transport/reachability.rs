//! Detects links that fail in one direction (docs/design/cluster.md#one-way-partitions).
//!
//! Raft uses only the connections that the leader opens, but a follower writes through one of its
//! own. Each node therefore asks every other node for its view of the cluster once a second.
//!
//! That request is a *probe*, and its answer is a *view*: the list of members as that node sees
//! them.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;

use super::peer::Peers;
use super::proto::MemberState;
use super::{KEEPALIVE_INTERVAL, PEER_TIMEOUT};

/// The members as each node that has answered sees them, by that node's id.
type Views = BTreeMap<u64, Vec<MemberState>>;

/// The results of a node's last round of probes.
#[derive(Default)]
pub(crate) struct Reachability {
    /// A link that has been silent for this long has failed.
    max_silence: Duration,
    /// The error of each failed probe.
    unreachable: Mutex<BTreeMap<u64, String>>,
    /// The answer to each other probe.
    views: Mutex<Views>,
    /// The start of the first of the consecutive rounds in which this follower could not write.
    cut_off_at: Mutex<Option<Instant>>,
    /// The number of consecutive rounds in which this leader has heard from no majority.
    rounds_isolated: AtomicU64,
    /// The slowest answer in each of the last two rounds.
    round_trips: Mutex<[Duration; 2]>,
}

impl Reachability {
    pub(crate) fn new(max_election_timeout: Duration) -> Reachability {
        let max_silence = max_election_timeout.max(KEEPALIVE_INTERVAL + PEER_TIMEOUT);
        Reachability {
            max_silence,
            ..Reachability::default()
        }
    }

    /// Returns the round-trip time to the farthest node that answers.
    pub(crate) fn round_trip(&self) -> Duration {
        // Take the faster of the last two rounds, so that one slow answer does not count.
        self.round_trips
            .lock()
            .into_iter()
            .min()
            .unwrap_or_default()
    }

    /// Returns what a node has said about itself, if it has answered the last probe.
    pub(crate) fn report_of(&self, node: u64) -> Option<MemberState> {
        own_row(self.views.lock().get(&node)?).cloned()
    }

    /// Returns true if node `from` has reported that it cannot reach node `to`.
    pub(crate) fn is_link_down(&self, from: u64, to: u64) -> bool {
        let views = self.views.lock();
        let mut view = views.get(&from).into_iter().flatten();
        view.any(|node| node.id == to && node.is_unreachable)
    }

    pub(crate) fn is_unreachable(&self, node: u64) -> bool {
        self.unreachable.lock().contains_key(&node)
    }

    pub(crate) fn probe_error(&self, node: u64) -> Option<String> {
        self.unreachable.lock().get(&node).cloned()
    }

    /// Returns true if this leader must stop sending. Its heartbeats may still arrive, and would
    /// prevent an election. One round proves nothing, because it may predate the leadership.
    pub(crate) fn is_isolated(&self) -> bool {
        self.rounds_isolated.load(Relaxed) > 1
    }

    /// Returns for how long this follower has lacked two-way contact with a leader that has a
    /// quorum.
    pub(crate) fn cut_off_for(&self) -> Duration {
        self.cut_off_at
            .lock()
            .map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Returns true if a member of the leader's view answers its heartbeats.
    pub(crate) fn is_live(&self, node: &MemberState) -> bool {
        node.is_here
            || node
                .silent_ms
                .is_some_and(|ms| Duration::from_millis(ms) < self.max_silence)
    }

    /// Probes the other `members` until the node stops. Calls `transfer` with a successor if this
    /// node leads, and most voters have been unable to connect to it for a while.
    pub(crate) async fn probe(
        &self,
        peers: &Peers,
        members: impl Fn() -> Vec<MemberState>,
        transfer: impl Fn(u64),
    ) {
        let mut rounds_unreachable = 0;
        loop {
            tokio::time::sleep(KEEPALIVE_INTERVAL).await;
            let started = Instant::now();
            let views = self.probe_round(peers, members(), started).await;
            let local_view = members();
            let leads = is_view_of_leader(&local_view);

            // A leader counts the rounds in which it hears from no majority.
            let is_heard = |node: &MemberState| self.is_live(node) || views.contains_key(&node.id);
            if leads && !is_majority(&local_view, is_heard) {
                self.rounds_isolated.fetch_add(1, Relaxed);
            } else {
                self.rounds_isolated.store(0, Relaxed);
            }

            // A follower records since when no leader has served it.
            let is_served = leads || views.values().any(|view| self.serves(view, peers.sender));
            if is_served {
                *self.cut_off_at.lock() = None;
            } else {
                self.cut_off_at.lock().get_or_insert(started);
            }

            // A leader that was frozen first receives outdated views, so transfer the leadership
            // only after several rounds in a row have found a successor.
            if leads && let Some(to) = successor(peers.sender, &local_view, &views) {
                rounds_unreachable += 1;
                if KEEPALIVE_INTERVAL * rounds_unreachable >= self.max_silence {
                    tracing::warn!(
                        to,
                        "most nodes cannot connect to this leader; transferring leadership"
                    );
                    transfer(to);
                    rounds_unreachable = 0;
                }
            } else {
                rounds_unreachable = 0;
            }
        }
    }

    /// Probes each other member once, records the state of the links, and returns the answers.
    async fn probe_round(
        &self,
        peers: &Peers,
        members: Vec<MemberState>,
        started: Instant,
    ) -> Views {
        let others = members.into_iter().filter(|node| !node.is_here);
        let probes = others.map(|MemberState { id, address, .. }| async move {
            let view = async { peers.at(id, &address)?.probe().await }.await;
            let answer = view.map(|view| (started.elapsed(), view));
            (id, address, answer)
        });

        let mut slowest = Duration::ZERO;
        let mut views = Views::new();
        let mut unreachable = BTreeMap::new();
        for (node, address, answer) in join_all(probes).await {
            match answer {
                Ok((round_trip, view)) => {
                    slowest = slowest.max(round_trip);
                    views.insert(node, view);
                }
                Err(status) => {
                    if !self.is_unreachable(node) {
                        tracing::warn!(
                            node,
                            address,
                            error = status.message(),
                            "cannot reach a node"
                        );
                    }
                    let reason = format!(
                        "node {node} cannot be reached at {address}: {}",
                        status.message()
                    );
                    unreachable.insert(node, reason);
                    peers.addresses.try_other_address(node);
                }
            }
        }

        *self.unreachable.lock() = unreachable;
        *self.views.lock() = views.clone();
        let [_, previous] = *self.round_trips.lock();
        *self.round_trips.lock() = [previous, slowest];
        views
    }

    /// Returns true if the view is that of a leader which hears from a quorum and from `follower`.
    fn serves(&self, view: &[MemberState], follower: u64) -> bool {
        is_view_of_leader(view)
            && is_majority(view, |node| self.is_live(node))
            && view
                .iter()
                .any(|node| node.id == follower && self.is_live(node))
    }
}

/// Returns the row in which the node that has sent a view describes itself.
pub(crate) fn own_row(view: &[MemberState]) -> Option<&MemberState> {
    view.iter().find(|node| node.is_here)
}

fn is_view_of_leader(view: &[MemberState]) -> bool {
    own_row(view).is_some_and(|node| node.role == "leader")
}

fn voters(view: &[MemberState]) -> impl Iterator<Item = &MemberState> {
    view.iter().filter(|node| node.role != "learner")
}

fn is_majority(view: &[MemberState], counts: impl Fn(&MemberState) -> bool) -> bool {
    2 * voters(view).filter(|node| counts(node)).count() > voters(view).count()
}

/// If the leader lacks two-way links with a majority, returns a fit voter that has them.
fn successor(leader: u64, leader_view: &[MemberState], views: &Views) -> Option<u64> {
    // The leader's own links are known from its probes, and those of others from their views.
    let reaches = |from: u64, to: u64| {
        if from == leader {
            to == leader || views.contains_key(&to)
        } else {
            views.get(&from).is_some_and(|view| {
                view.iter()
                    .any(|node| node.id == to && !node.is_unreachable)
            })
        }
    };
    let has_majority = |id: u64| {
        is_majority(leader_view, |node| {
            reaches(id, node.id) && reaches(node.id, id)
        })
    };
    if has_majority(leader) {
        return None;
    }
    let is_fit = |id: u64| {
        let report = views.get(&id).and_then(|view| own_row(view));
        report.is_some_and(|node| node.unfitness.is_none())
    };
    // Only a node that itself reports a failed link to the leader is chosen.
    let candidates = voters(leader_view)
        .filter(|node| !reaches(node.id, leader) && has_majority(node.id) && is_fit(node.id));
    candidates
        .max_by_key(|node| node.version)
        .map(|node| node.id)
}
