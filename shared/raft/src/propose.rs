//! An entry on its way into the log, at the node that leads.
//!
//! ```text
//!   usually           Intake ──> log         then Raft is asked for as many blank entries
//!   or else, alone    Raft ──> Intake ──> log
//! ```
//!
//! The second way is for long entries, for changes of membership, and for the first entry after
//! one of those or after an election. That one proves that the node leads, and opens the first way.

use std::collections::BTreeMap;
use std::iter::repeat_n;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::mpsc;
use futures_util::StreamExt;
use maniac_base::Version;
use maniac_log::{Durability, EntryCopy};
use openraft::async_runtime::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::entry::RaftPayload;
use openraft::error::ClientWriteError;
use openraft::impls::OneshotResponder;
use openraft::{ChangeMembers, Instant, Raft};
use tokio::sync::{Mutex, MutexGuard};

use crate::intake::{Fate, Lead, Listener};
use crate::machine::Machine;
use crate::members::Members;
use crate::node::Node;
use crate::point::point;
use crate::types::{Payload, Types};

/// How long an entry waits for the writers who queue behind it, or for the round in front of it,
/// before it goes to the disk and to other nodes.
const LINGER: Duration = Duration::from_millis(3);
/// Until Raft is asked again for what it has refused.
const PAUSE: Duration = Duration::from_millis(20);

pub const UNKNOWN: &str = "the node that had it has lost the lead, or has stopped";

pub struct Proposals<R: AsyncRuntime> {
    node: Arc<Node>,
    raft: Raft<Types<R>, Machine<R>>,
    alone: Mutex<()>,
}

impl<R: AsyncRuntime> Proposals<R> {
    /// Begins tasks of the runtime, too. From now on Raft is asked for entries through this alone.
    pub fn new(node: Arc<Node>, raft: Raft<Types<R>, Machine<R>>) -> Arc<Proposals<R>> {
        drop(R::spawn(submit(node.clone(), raft.clone())));
        let proposals = Arc::new(Proposals { node, raft, alone: Mutex::default() });
        drop(R::spawn(proposals.clone().finish_changes()));
        proposals
    }

    /// Finishes each change of membership that an earlier leader has left half done, until Raft has
    /// stopped. Until then the cluster needs a majority of the old voters, and one of the new.
    async fn finish_changes(self: Arc<Self>) {
        let mut metrics = self.raft.server_metrics();
        loop {
            let is_joint = is_joint(metrics.borrow_watched().membership_config.membership());
            if is_joint && self.raft.is_leader() {
                drop(self.pause().await);
            }
            // An attempt may fail, and no news comes when it would not.
            let changed = match is_joint {
                true => R::timeout(PAUSE, metrics.changed()).await.unwrap_or(Ok(())),
                false => metrics.changed().await,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Writes an entry on the caller's thread, if this node leads and can do that now.
    pub fn write(&self, entry: &EntryCopy, durability: Durability, tell: Listener) -> bool {
        // A leader that may have lost its majority lets Raft refuse the entry, which settles its fate.
        self.is_heard(self.raft.config().election_timeout_min) && self.node.intake.write(entry, durability, tell)
    }

    /// Whether Raft would take an entry, if this node leads.
    pub fn has_majority(&self) -> bool {
        self.is_heard(self.raft.config().election_timeout_max)
    }

    fn is_heard(&self, within_ms: u64) -> bool {
        let (metrics, lately) = (self.raft.metrics(), Duration::from_millis(within_ms));
        let metrics = metrics.borrow_watched();
        metrics.last_quorum_acked.is_some_and(|heard| heard.elapsed() < lately)
            || metrics.membership_config.voter_ids().all(|voter| voter == metrics.id)
    }

    /// Has an entry committed if this node leads, and has led since the term of the entry, if it has
    /// one. Otherwise nothing is done. After an error it may be committed all the same. A
    /// transaction has no effect if its branch had moved on by then.
    ///
    /// `held` may be called before, when the entry is as durable as was asked for.
    pub async fn propose(
        &self,
        entry: EntryCopy,
        durability: Durability,
        held: impl Fn(Version),
    ) -> Result<Option<Version>, String> {
        let (sender, mut fates) = mpsc::unbounded();
        let write = || {
            let sender = sender.clone();
            self.write(&entry, durability, Box::new(move |fate| drop(sender.unbounded_send(fate))))
        };
        if !write() {
            let _alone = self.alone.lock().await;
            if !write() {
                return if self.close().await { self.propose_alone(entry).await } else { Ok(None) };
            }
        }
        loop {
            match fates.next().await {
                Some(Fate::Held(version)) => held(version),
                Some(Fate::Committed(version)) => return Ok(Some(version)),
                Some(Fate::Withdrawn) => return Ok(None),
                Some(Fate::Unknown) | None => return Err(UNKNOWN.into()),
            }
        }
    }

    /// The right to change the membership or to hand over the lead. Entries wait meanwhile. Nothing
    /// if Raft takes no entries.
    pub async fn pause(&self) -> Option<MutexGuard<'_, ()>> {
        let alone = self.alone.lock().await;
        let members = self.raft.metrics().borrow_watched().membership_config.clone();
        // One that has taken itself out leads on for a moment, in which openraft bears no further change.
        let has_this = |members: &Members| members.get_node(self.raft.node_id()).is_some();
        if !has_this(members.membership()) || !self.close().await {
            return None;
        }
        if !is_joint(members.membership()) {
            return Some(alone);
        }
        // That may take this one out.
        let finished = self.raft.change_membership(ChangeMembers::AddVoterIds([].into()), false).await;
        has_this(&finished.ok()?.membership?).then_some(alone)
    }

    /// Says whether Raft has taken all that was written ahead of it.
    async fn close(&self) -> bool {
        loop {
            match self.node.intake.close() {
                Some(has_all) => return has_all,
                None => R::sleep(LINGER).await,
            }
        }
    }

    async fn propose_alone(&self, entry: EntryCopy) -> Result<Option<Version>, String> {
        let (responder, outcome) = OneshotResponder::new_pair();
        let term = entry.header().term.0;
        let write = self.raft.write(entry).responder(responder);
        let write = if term > 0 { write.with_leader(term) } else { write };
        write.await.map_err(|error| error.to_string())?;
        let written = match outcome.await {
            Ok(Ok(written)) => point::<R>(&written.log_id),
            Ok(Err(ClientWriteError::ForwardToLeader(_))) => return Ok(None),
            Ok(Err(error)) => return Err(error.to_string()),
            Err(_) => return Err("the node has stopped".into()),
        };
        let voters = self.raft.metrics().borrow_watched().membership_config.membership().get_joint_config().clone();
        let id = *self.raft.node_id();
        // One that has taken itself out is about to hand over the lead, without a pause.
        if voters.iter().any(|voters| voters.contains(&id)) {
            self.node.intake.open(written.term, Lead { id, voters, receipts: BTreeMap::new() });
        }
        Ok(Some(written.version))
    }
}

/// Whether a change of the voters is half done.
fn is_joint(members: &Members) -> bool {
    members.get_joint_config().len() > 1
}

/// Asks Raft for the entries that were written ahead of it, until it has stopped.
async fn submit<R: AsyncRuntime>(node: Arc<Node>, raft: Raft<Types<R>, Machine<R>>) {
    loop {
        node.intake.bell.notified().await;
        if !node.intake.is_urgent() {
            // The bell rings again when enough have gathered.
            let _ = R::timeout(LINGER, node.intake.bell.notified()).await;
        }
        let count = node.intake.ask();
        if count == 0 {
            continue;
        }
        let Ok(mut outcomes) = raft.client_write_many(repeat_n(Payload::blank().0, count)).await else { return };
        let node = node.clone();
        drop(R::spawn(async move {
            if let Some(Ok(Err(ClientWriteError::ForwardToLeader(_)))) = outcomes.next().await {
                node.intake.refused();
                R::sleep(PAUSE).await;
                node.intake.bell.notify_one();
            }
        }));
    }
}
