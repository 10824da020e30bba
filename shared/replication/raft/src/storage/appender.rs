//! Appends to a node's log. On the leader, writers append before openraft sees their entries.
//!
//! ```text
//!   entries   1 2 3 4 5 6 7 8 9
//!                 │   │   │   └ end: written, and waiting for the batch to fill
//!                 │   │   └ submitted to Raft
//!                 │   └ accepted by Raft
//!                 └ committed
//! ```
//!
//! Raft is then asked to append one blank entry as a placeholder for each written entry. A writer
//! thus gets its version on its own thread, and Raft handles entries in batches. See
//! docs/design/cluster.md#writing-ahead-of-raft.
//!
//! A written entry is never removed within its term, because later transactions build on it.
//!
//! The appender is *open* while writers may append ahead of Raft.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;

use maniac_base::{Term, Version};
use maniac_log::{Durability, EntryCopy, EntryKind, LogPoint, TruncationCount};
use maniac_store::{Store, WRITERS_PER_ROUND};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use super::watchers::WriteWatchers;

/// A larger append takes too long to run under the appender's lock or on the runtime's thread.
pub(crate) const LARGE_APPEND_BYTES: usize = 1 << 20;

/// Once this many entries are uncommitted, no further entry is acknowledged early.
const MAX_AHEAD: usize = 64;

/// The outcome of an entry. Every variant except the first is final.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The entry has reached its requested durability, but is not committed yet.
    Acknowledged(Version),
    Committed(Version),
    /// The entry was removed before any other node saw it.
    Withdrawn,
    /// A later leader may or may not commit the entry.
    InDoubt,
}

/// Receives an entry's outcomes. It may be called under the appender's lock and must not block.
pub(crate) type Listener = Box<dyn Fn(Outcome) + Send>;

/// Serializes appends to a node's log, both by writers and by Raft.
///
/// Invariant: `accepted <= submitted <= end`, and all entries after `accepted` belong to the
/// current term. Lock order: `state`, then the log's append lock or the lock of `watchers`.
pub struct LeaderAppender {
    store: Arc<Store>,
    pub(crate) watchers: Arc<WriteWatchers>,
    state: Mutex<AppenderState>,
    /// Signalled when there are entries to submit to Raft.
    pub(crate) wakeup: Notify,
    /// The last entry received from the leader of that entry's term. It may not be synced yet.
    pub received: watch::Sender<Option<LogPoint>>,
}

#[derive(Default)]
struct AppenderState {
    /// The term of the node's vote.
    term: Term,
    /// Present while writers may append ahead of Raft.
    leadership: Option<Leadership>,
    /// The last entry that Raft has appended.
    accepted: Version,
    /// The last entry for which a placeholder was submitted to Raft.
    submitted: Version,
    /// The last entry in the log.
    end: Version,
    /// The commit time of the last entry.
    time_ms: i64,
    truncations: TruncationCount,
    /// The unsubmitted entries should be submitted now instead of waiting for more.
    is_urgent: bool,
    /// The unsubmitted entries become urgent when the batch in flight commits.
    is_deferred: bool,
    /// Raft rejected the last submission.
    is_rejected: bool,
    /// The last entry of this term that was acknowledged early.
    acknowledged: Version,
    /// The size of the last append that has failed.
    failed_bytes: u64,
    waiters: VecDeque<Waiter>,
}

/// The leader's id, and the voter sets that each need a majority (two during joint consensus).
pub(crate) struct Leadership {
    pub id: u64,
    pub voters: Vec<BTreeSet<u64>>,
    /// The last version that each follower has reported as written.
    pub receipts: BTreeMap<u64, Version>,
}

struct Waiter {
    at: LogPoint,
    awaits_receipts: bool,
    notify: Listener,
}

impl Leadership {
    fn quorum_has(&self, version: Version) -> bool {
        let has_version = |node: &&u64| {
            **node == self.id
                || self
                    .receipts
                    .get(node)
                    .is_some_and(|written| *written >= version)
        };
        self.voters
            .iter()
            .all(|voters| voters.iter().filter(has_version).count() * 2 > voters.len())
    }
}

impl AppenderState {
    /// Acknowledges the entries that a quorum has written.
    fn acknowledge_written(&mut self) {
        let Some(leadership) = &self.leadership else {
            return;
        };
        let awaiting = self
            .waiters
            .iter_mut()
            .filter(|waiter| waiter.awaits_receipts && waiter.at.term == self.term);
        for waiter in awaiting {
            // The waiters are in log order, so the later ones lack a quorum too.
            if !leadership.quorum_has(waiter.at.version) {
                break;
            }
            waiter.awaits_receipts = false;
            self.acknowledged = self.acknowledged.max(waiter.at.version);
            (waiter.notify)(Outcome::Acknowledged(waiter.at.version));
        }
    }

    /// Reports `outcome` to the writers of all entries after `version`, and forgets them.
    fn resolve_after(&mut self, version: Version, outcome: Outcome) {
        let first = self
            .waiters
            .partition_point(|waiter| waiter.at.version <= version);
        for waiter in self.waiters.drain(first..) {
            (waiter.notify)(outcome);
        }
    }
}

/// Methods for writers.
impl LeaderAppender {
    pub(crate) fn new(store: Arc<Store>, term: Term) -> LeaderAppender {
        let state = Mutex::new(AppenderState {
            term,
            ..AppenderState::default()
        });
        LeaderAppender {
            store,
            watchers: Arc::default(),
            state,
            wakeup: Notify::new(),
            received: watch::Sender::new(None),
        }
    }

    /// Appends an entry ahead of Raft. Returns false if the caller must propose it through Raft.
    pub(crate) fn write(
        &self,
        entry: &EntryCopy,
        durability: Durability,
        notify: Listener,
    ) -> bool {
        let header = entry.header();
        let mut state = self.state.lock();
        // An entry of term 0 may be appended in any term.
        let is_for_other_term = header.term != Term(0) && header.term != state.term;
        if state.leadership.is_none()
            || entry.bytes().len() > LARGE_APPEND_BYTES
            || is_for_other_term
        {
            return false;
        }

        let term = state.term;
        let is_first_of_batch = state.submitted == state.end;
        if let Err(error) = self.append(&mut state, &[(term, entry.clone())]) {
            tracing::warn!(%error, "cannot append ahead of Raft");
            // Let Raft hit the same failure, so that it stops and another node is elected.
            state.leadership = None;
            return false;
        }

        // Register the writer, and acknowledge its entry if that is durable enough already.
        let at = LogPoint {
            term,
            version: state.end,
        };
        // If too many entries are uncommitted, make the writer wait for its commit.
        let durability = if state.waiters.len() < MAX_AHEAD {
            durability
        } else {
            Durability::Full
        };
        if durability == Durability::Off {
            state.acknowledged = at.version;
            notify(Outcome::Acknowledged(at.version));
        }
        state.waiters.push_back(Waiter {
            at,
            awaits_receipts: durability == Durability::Normal,
            notify,
        });
        // The leader alone may be a quorum.
        if durability == Durability::Normal {
            state.acknowledge_written();
        }

        // Decide whether the batch goes to Raft now, or waits for more entries.
        let unsubmitted = (state.end.0 - state.submitted.0) as usize;
        // The batch is complete once it is full, or no further writer waits for the branch.
        let is_batch_complete = unsubmitted >= WRITERS_PER_ROUND
            || !self.store.cluster_node().has_waiting_writers(header.branch);
        let is_urgent = is_batch_complete
            && match durability {
                // Submitting while a batch is in flight would only add an fsync.
                Durability::Full => state.waiters.len() <= unsubmitted,
                Durability::Normal => true,
                // The writer is not waiting, and in a burst more entries are likely to follow.
                Durability::Off => state.waiters.len() == 1,
            };
        // A deferred batch becomes urgent when the batch in flight commits.
        state.is_deferred =
            is_batch_complete && (state.is_deferred || durability == Durability::Full);
        state.is_urgent |= is_urgent;
        drop(state);
        // The first entry starts the timer of the task that submits the batch.
        if is_first_of_batch || is_urgent {
            self.wakeup.notify_one();
        }
        true
    }

    /// Writes entries to the log, and notifies the local writers that watch for them.
    fn append(
        &self,
        state: &mut MutexGuard<'_, AppenderState>,
        copies: &[(Term, EntryCopy)],
    ) -> io::Result<()> {
        let end = state.end;
        let time_ms = state.time_ms;
        let append = || {
            self.store
                .log()
                .replica()
                .append_copies(end, copies, time_ms)
                .map_err(io::Error::other)
        };
        // While closed, only Raft appends. Its entries may be large, so release the lock.
        let written = if state.leadership.is_some() {
            append()
        } else {
            MutexGuard::unlocked(state, append)
        };
        if written.is_err() {
            let bytes = copies.iter().map(|(_, copy)| copy.bytes().len() as u64);
            state.failed_bytes = bytes.sum();
        }
        let written = written?;
        state.time_ms = copies
            .iter()
            .fold(state.time_ms, |last_ms, (_, copy)| copy.time_after(last_ms));
        state.end = written.end.version;
        state.truncations = written.truncations;
        self.watchers
            .notify(copies.iter().map(|(_, copy)| copy), state.end);
        Ok(())
    }

    /// Returns the size of the last append that has failed, or 0 if none has.
    pub(crate) fn failed_bytes(&self) -> u64 {
        self.state.lock().failed_bytes
    }

    /// Returns the last version of this term that was acknowledged before it was committed.
    pub(crate) fn acknowledged(&self) -> Version {
        self.state.lock().acknowledged
    }

    /// Returns true if a writer is waiting for a quorum to write its entry.
    pub(crate) fn awaits_receipts(&self) -> bool {
        self.state
            .lock()
            .waiters
            .iter()
            .any(|waiter| waiter.awaits_receipts)
    }

    /// Records that a follower has written its log up to `at`.
    pub fn record_receipt(&self, node: u64, at: LogPoint) {
        let mut state = self.state.lock();
        if at.term != state.term {
            return;
        }
        if let Some(leadership) = &mut state.leadership {
            leadership.receipts.insert(node, at.version);
            state.acknowledge_written();
        }
    }
}

/// Methods for `Proposals`. While the appender is open, only blank entries may be proposed to Raft.
impl LeaderAppender {
    /// Allows appending ahead of Raft, if `term` is still current. The node must have committed an
    /// entry as the leader of that term.
    pub(crate) fn open(&self, term: Term, leadership: Leadership) {
        let mut state = self.state.lock();
        state.leadership = (state.term == term).then_some(leadership);
    }

    /// Stops appending ahead of Raft. Returns whether Raft has accepted all written entries, or
    /// `None` if that is not decided yet.
    pub(crate) fn close(&self) -> Option<bool> {
        let mut state = self.state.lock();
        state.leadership = None;
        if state.accepted == state.end {
            Some(true)
        } else if state.is_rejected {
            Some(false)
        } else {
            None
        }
    }

    /// Returns true if some entries have not been submitted to Raft yet.
    pub(crate) fn has_unsubmitted(&self) -> bool {
        let state = self.state.lock();
        state.submitted < state.end
    }

    pub(crate) fn is_urgent(&self) -> bool {
        self.state.lock().is_urgent
    }

    /// Marks all entries as submitted and returns the number of placeholders to propose.
    pub(crate) fn take_unsubmitted(&self) -> usize {
        let mut state = self.state.lock();
        let count = state.end.0 - state.submitted.0;
        state.submitted = state.end;
        state.is_urgent = false;
        state.is_deferred = false;
        count as usize
    }

    /// Records that Raft rejected the submitted placeholders, so they must be submitted again.
    pub(crate) fn mark_rejected(&self) {
        let mut state = self.state.lock();
        state.leadership = None;
        state.submitted = state.accepted;
        state.is_rejected = state.accepted < state.end;
    }
}

/// Methods for Raft's log store and state machine.
impl LeaderAppender {
    /// Appends Raft's entries after `before`, skipping the placeholders of entries that are already
    /// written. Returns the log's truncation count at the last write.
    pub(crate) fn accept(
        &self,
        before: Version,
        copies: &[(Term, EntryCopy)],
    ) -> io::Result<TruncationCount> {
        let mut state = self.state.lock();
        let written_ahead = (state.end.0 - state.accepted.0) as usize;
        let (placeholders, new) = copies.split_at(copies.len().min(written_ahead));
        let is_placeholder = |(term, copy): &(Term, EntryCopy)| {
            *term == state.term && copy.header().kind == Some(EntryKind::Blank)
        };
        if before != state.accepted || !placeholders.iter().all(is_placeholder) {
            return Err(io::Error::other(format!(
                "Raft's entries after version {before} do not match the log"
            )));
        }

        if !new.is_empty() {
            self.append(&mut state, new)?;
        }
        let version = Version(before.0 + copies.len() as u64);
        state.accepted = version;
        state.submitted = state.submitted.max(version);
        state.is_rejected = false;
        // Only entries of the current leader's term can be reported in a receipt.
        if copies.last().is_some_and(|(term, _)| *term == state.term) {
            self.received.send_replace(Some(LogPoint {
                term: state.term,
                version,
            }));
        }
        Ok(state.truncations)
    }

    /// Records that the log ends at `version` and that Raft knows all of it.
    pub(crate) fn reset_end(&self, version: Version, time_ms: i64) {
        let mut state = self.state.lock();
        state.accepted = version;
        state.submitted = version;
        state.end = version;
        state.time_ms = time_ms;
        state.resolve_after(version, Outcome::InDoubt);
    }

    /// Prepares for a vote in `term`. If the term is new, truncates the entries that Raft has not
    /// accepted. Returns true if there were any; the caller must then call `reset_end`.
    pub(crate) fn enter_term(&self, term: Term) -> io::Result<bool> {
        let mut state = self.state.lock();
        state.leadership = None;
        if term == state.term {
            return Ok(false);
        }
        let accepted = state.accepted;
        let is_ahead = state.accepted < state.end;
        if is_ahead {
            tracing::info!(after = %accepted, term = term.0, "discarding unreplicated entries of an earlier term");
            self.store
                .log()
                .replica()
                .truncate_after(accepted)
                .map_err(io::Error::other)?;
            state.resolve_after(accepted, Outcome::Withdrawn);
        }
        state.term = term;
        state.acknowledged = Version(0);
        state.is_rejected = false;
        Ok(is_ahead)
    }

    /// Publishes committed entries without waiting for the state machine. This covers only entries
    /// that were written ahead and directly follow the visible version.
    pub(crate) fn publish(&self, committed: Version) {
        let last = {
            let state = self.state.lock();
            let visible = self.store.head();
            let following = state.waiters.iter().zip(visible.0 + 1..=committed.0);
            following
                .take_while(|(waiter, next)| waiter.at.version.0 == *next)
                .last()
                .map(|(_, last)| Version(last))
        };
        if let Some(last) = last {
            self.store.log().replica().publish_committed(last);
            self.committed(last);
        }
    }

    /// Notifies the writers of entries up to `last`, which are committed and visible.
    pub(crate) fn committed(&self, last: Version) {
        let mut state = self.state.lock();
        let count = state
            .waiters
            .partition_point(|waiter| waiter.at.version <= last);
        let committed: Vec<Waiter> = state.waiters.drain(..count).collect();
        // The batch in flight has committed, so the deferred entries may follow.
        let is_due = state.is_deferred && last >= state.submitted;
        state.is_urgent |= is_due;
        // Unlock first, because the woken writers append again immediately.
        drop(state);
        if is_due {
            self.wakeup.notify_one();
        }
        for waiter in committed {
            (waiter.notify)(Outcome::Committed(waiter.at.version));
        }
    }

    /// Reports all waiting entries as in doubt, because Raft has stopped or is installing a
    /// snapshot.
    pub(crate) fn abandon(&self) {
        let mut state = self.state.lock();
        state.leadership = None;
        state.is_rejected = true;
        // Every entry comes after version 0.
        state.resolve_after(Version(0), Outcome::InDoubt);
    }
}
