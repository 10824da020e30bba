//! Proposes entries to Raft on the leader.
//!
//! ```text
//!   fast path   LeaderAppender ──> log, then placeholders ──> Raft
//!   slow path   Raft ──> LeaderAppender ──> log
//! ```
//!
//! The slow path runs one operation at a time. It handles large entries, membership changes, and
//! the first entry after an election or a membership change. Committing an entry on it proves
//! leadership and opens the fast path.
//!
//! On the fast path, a writer appends its entry to the log ahead of Raft. See
//! [`LeaderAppender`](crate::LeaderAppender).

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

use crate::membership::Members;
use crate::node::Node;
use crate::storage::appender::{Leadership, Listener, Outcome};
use crate::storage::point::point;
use crate::storage::state_machine::StateMachine;
use crate::types::{Payload, TypeConfig};

/// The longest time that an entry waits for its batch to fill before it is submitted to Raft.
const LINGER: Duration = Duration::from_millis(3);
const RETRY_DELAY: Duration = Duration::from_millis(20);

pub(crate) const LEADERSHIP_LOST: &str =
    "the leader that received the entry has lost leadership or stopped";

/// The only path by which entries may be proposed to a node's Raft instance.
pub struct Proposals<R: AsyncRuntime> {
    node: Arc<Node>,
    raft: Raft<TypeConfig<R>, StateMachine<R>>,
    /// Held during an operation on the slow path.
    exclusive: Mutex<()>,
}

impl<R: AsyncRuntime> Proposals<R> {
    /// Creates the proposal path and spawns its background tasks.
    pub fn new(node: Arc<Node>, raft: Raft<TypeConfig<R>, StateMachine<R>>) -> Arc<Proposals<R>> {
        drop(R::spawn(submit(node.clone(), raft.clone())));
        let proposals = Arc::new(Proposals {
            node,
            raft,
            exclusive: Mutex::default(),
        });
        drop(R::spawn(proposals.clone().finish_joint_consensus()));
        proposals
    }

    /// Completes any membership change that an earlier leader left in joint consensus, where
    /// commits need a majority of both the old and the new voters. Runs until Raft stops.
    async fn finish_joint_consensus(self: Arc<Self>) {
        let mut metrics = self.raft.server_metrics();
        loop {
            let is_joint = is_joint(metrics.borrow_watched().membership_config.membership());
            if is_joint && self.raft.is_leader() {
                // `pause` leaves joint consensus as a side effect, so its guard is not needed.
                drop(self.pause().await);
            }
            // Poll during joint consensus, because no event signals when a retry can succeed.
            let changed = if is_joint {
                R::timeout(RETRY_DELAY, metrics.changed())
                    .await
                    .unwrap_or(Ok(()))
            } else {
                metrics.changed().await
            };
            // Raft has stopped.
            if changed.is_err() {
                return;
            }
        }
    }

    /// Appends an entry on the caller's thread. Returns false if the fast path is not available.
    pub(crate) fn write(
        &self,
        entry: &EntryCopy,
        durability: Durability,
        notify: Listener,
    ) -> bool {
        // If the quorum may be lost, let Raft reject the entry, so that it is not left in doubt.
        self.quorum_acked_within(self.raft.config().election_timeout_min)
            && self.node.appender.write(entry, durability, notify)
    }

    /// Returns true if the leader has heard from a quorum recently enough for Raft to accept
    /// entries.
    pub(crate) fn has_quorum(&self) -> bool {
        self.quorum_acked_within(self.raft.config().election_timeout_max)
    }

    /// Returns true if a quorum has answered this leader within that time, or it is the only voter.
    fn quorum_acked_within(&self, within_ms: u64) -> bool {
        let metrics = self.raft.metrics();
        let max_age = Duration::from_millis(within_ms);
        let metrics = metrics.borrow_watched();
        metrics
            .last_quorum_acked
            .is_some_and(|acked| acked.elapsed() < max_age)
            || metrics
                .membership_config
                .voter_ids()
                .all(|voter| voter == metrics.id)
    }

    /// Commits an entry and returns its version. Returns `None`, with nothing committed, if this
    /// node is not the leader or the entry is bound to another term. A committed transaction has no
    /// effect if its branch has advanced past its base.
    ///
    /// `on_acknowledged` may be called earlier, when the entry has reached `durability`.
    ///
    /// # Errors
    /// After an error the entry is in doubt: it may still be committed.
    pub async fn propose(
        &self,
        entry: EntryCopy,
        durability: Durability,
        on_acknowledged: impl Fn(Version),
    ) -> Result<Option<Version>, String> {
        let (sender, mut outcomes) = mpsc::unbounded();
        let try_fast_path = || {
            let sender = sender.clone();
            self.write(
                &entry,
                durability,
                Box::new(move |outcome| drop(sender.unbounded_send(outcome))),
            )
        };
        if !try_fast_path() {
            // The operation that holds the lock may open the fast path, so try it again afterwards.
            let _guard = self.exclusive.lock().await;
            if !try_fast_path() {
                if !self.close().await {
                    // Raft has rejected the entries written ahead, so it would reject this one.
                    return Ok(None);
                }
                return self.propose_through_raft(entry).await;
            }
        }

        loop {
            match outcomes.next().await {
                Some(Outcome::Acknowledged(version)) => on_acknowledged(version),
                Some(Outcome::Committed(version)) => return Ok(Some(version)),
                Some(Outcome::Withdrawn) => return Ok(None),
                // `None` means that the appender has dropped the entry's listener.
                Some(Outcome::InDoubt) | None => return Err(LEADERSHIP_LOST.into()),
            }
        }
    }

    /// Blocks proposals, so that the caller can change the membership or transfer leadership.
    /// Returns `None` if Raft is not accepting entries from this node.
    pub async fn pause(&self) -> Option<MutexGuard<'_, ()>> {
        let exclusive = self.exclusive.lock().await;
        let members = self
            .raft
            .metrics()
            .borrow_watched()
            .membership_config
            .clone();
        // A leader that has removed itself stays in office briefly, but openraft cannot handle
        // another change from it.
        let has_this_node = |members: &Members| members.get_node(self.raft.node_id()).is_some();
        if !has_this_node(members.membership()) || !self.close().await {
            return None;
        }
        if !is_joint(members.membership()) {
            return Some(exclusive);
        }

        // An empty change leaves joint consensus. That completes the previous change, which may
        // remove this node.
        let finished = self
            .raft
            .change_membership(ChangeMembers::AddVoterIds([].into()), false)
            .await;
        let response = match finished {
            Ok(response) => response,
            Err(error) => {
                tracing::debug!(%error, "cannot leave joint consensus");
                return None;
            }
        };
        has_this_node(&response.membership?).then_some(exclusive)
    }

    /// Closes the fast path. Returns true if Raft has accepted all entries written ahead.
    async fn close(&self) -> bool {
        loop {
            match self.node.appender.close() {
                Some(has_all) => return has_all,
                // Raft has yet to accept or reject some of them.
                None => R::sleep(LINGER).await,
            }
        }
    }

    /// Commits an entry on the slow path, and opens the fast path if that succeeds.
    async fn propose_through_raft(&self, entry: EntryCopy) -> Result<Option<Version>, String> {
        let (responder, outcome) = OneshotResponder::new_pair();
        let term = entry.header().term.0;
        let write = self.raft.write(entry).responder(responder);
        let write = if term > 0 {
            write.with_leader(term)
        } else {
            write
        };
        write.await.map_err(|error| error.to_string())?;
        let written = match outcome.await {
            Ok(Ok(written)) => point::<R>(&written.log_id),
            // This node does not lead, or not in the entry's term.
            Ok(Err(ClientWriteError::ForwardToLeader(_))) => return Ok(None),
            Ok(Err(error)) => return Err(error.to_string()),
            Err(_) => return Err("the node has stopped".into()),
        };

        let voters = self
            .raft
            .metrics()
            .borrow_watched()
            .membership_config
            .membership()
            .get_joint_config()
            .clone();
        let id = *self.raft.node_id();
        // A leader that is no longer a voter will step down without calling `pause`, so it must
        // keep the fast path closed.
        if voters.iter().any(|voters| voters.contains(&id)) {
            self.node.appender.open(
                written.term,
                Leadership {
                    id,
                    voters,
                    receipts: BTreeMap::new(),
                },
            );
        }
        Ok(Some(written.version))
    }
}

/// Returns true during joint consensus.
fn is_joint(members: &Members) -> bool {
    members.get_joint_config().len() > 1
}

/// Submits placeholders for the entries written ahead of Raft, until Raft stops.
async fn submit<R: AsyncRuntime>(node: Arc<Node>, raft: Raft<TypeConfig<R>, StateMachine<R>>) {
    loop {
        node.appender.wakeup.notified().await;
        if !node.appender.is_urgent() {
            // The appender signals again when the batch is complete.
            let _ = R::timeout(LINGER, node.appender.wakeup.notified()).await;
        }
        let count = node.appender.take_unsubmitted();
        if count == 0 {
            continue;
        }
        let Ok(mut outcomes) = raft
            .client_write_many(repeat_n(Payload::blank().0, count), Default::default())
            .await
        else {
            // Raft has stopped.
            return;
        };
        let node = node.clone();
        drop(R::spawn(async move {
            if let Some(Ok(Err(ClientWriteError::ForwardToLeader(_)))) = outcomes.next().await {
                tracing::debug!(
                    count,
                    "Raft rejected entries that were written ahead; retrying"
                );
                node.appender.mark_rejected();
                R::sleep(RETRY_DELAY).await;
                node.appender.wakeup.notify_one();
            }
        }));
    }
}
