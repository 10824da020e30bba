//! The end of a node's log. A leader writes entries there before openraft has heard of them.
//!
//! ```text
//!   entries   1 2 3 | 4 5 | 6 7 | 8 9        3 is committed, and Raft knows the log up to 5
//!                  ordered  asked  end       it has been asked for two more; 8 and 9 wait for company
//! ```
//!
//! Raft is asked to append blank entries, and each of them stands for the entry that is in its
//! place already. So a writer needs no other thread to get its version, and Raft takes many
//! entries at once. See docs/design/064-writing-ahead-of-raft.md.
//!
//! What has been written stays for as long as the term lasts: writers build on it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;

use maniac_base::{Term, Version};
use maniac_log::{Durability, EntryCopy, EntryKind, LogPoint, Losses};
use maniac_store::{ROUND, Store};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use crate::written::Written;

/// To write more bytes takes so long that nobody else should have to wait for it.
pub const LONG: usize = 1 << 20;

/// With so many uncommitted entries, every writer waits for its commit.
const MOST_AHEAD: usize = 64;

/// What becomes of an entry. All but the first are the last word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// As many nodes have written it as its durability asks for.
    Held(Version),
    Committed(Version),
    /// No other node has seen it, and it is gone.
    Withdrawn,
    /// Another leader may commit it.
    Unknown,
}

/// Called with a lock held, so it must not wait.
pub type Listener = Box<dyn Fn(Fate) + Send>;

pub struct Intake {
    store: Arc<Store>,
    pub written: Arc<Written>,
    state: Mutex<State>,
    /// Rings when there are entries that Raft has not been asked for.
    pub bell: Notify,
    /// The newest entry that has come from the leader of its own term. It may not be on disk yet.
    pub received: watch::Sender<Option<LogPoint>>,
}

#[derive(Default)]
struct State {
    /// That of the node's vote.
    term: Term,
    /// It is there while entries may be written ahead.
    lead: Option<Lead>,
    ordered: Version,
    asked: Version,
    end: Version,
    /// The time of the last entry, and what had been lost when it was written.
    time_ms: i64,
    losses: Losses,
    /// Somebody waits for an entry that Raft has not been asked for, and no writer is about to follow.
    is_urgent: bool,
    /// The same as soon as the round that is under way is over.
    is_deferred: bool,
    /// Raft has taken none of the entries that it was last asked for.
    is_refused: bool,
    /// The newest entry that was said to be held in this term.
    held: Version,
    waiters: VecDeque<Waiter>,
}

/// A leader, and the sets of voters that each need a majority.
pub struct Lead {
    pub id: u64,
    pub voters: Vec<BTreeSet<u64>>,
    /// How far the others have written.
    pub receipts: BTreeMap<u64, Version>,
}

struct Waiter {
    at: LogPoint,
    awaits_receipts: bool,
    tell: Listener,
}

impl Lead {
    fn majority_has(&self, version: Version) -> bool {
        let has = |node: &&u64| **node == self.id || self.receipts.get(node).is_some_and(|has| *has >= version);
        self.voters.iter().all(|voters| voters.iter().filter(has).count() * 2 > voters.len())
    }
}

impl State {
    /// Tells those whose entries a majority has written.
    fn tell_held(&mut self) {
        let Some(lead) = &self.lead else { return };
        let awaiting = self.waiters.iter_mut().filter(|waiter| waiter.awaits_receipts && waiter.at.term == self.term);
        for waiter in awaiting.take_while(|waiter| lead.majority_has(waiter.at.version)) {
            (waiter.awaits_receipts, self.held) = (false, self.held.max(waiter.at.version));
            (waiter.tell)(Fate::Held(waiter.at.version));
        }
    }

    fn tell_those_behind(&mut self, version: Version, fate: Fate) {
        let first = self.waiters.partition_point(|waiter| waiter.at.version <= version);
        self.waiters.drain(first..).for_each(|waiter| (waiter.tell)(fate));
    }
}

/// For writers.
impl Intake {
    pub fn new(store: Arc<Store>, term: Term) -> Intake {
        let state = Mutex::new(State { term, ..State::default() });
        Intake { store, written: Arc::default(), state, bell: Notify::new(), received: watch::Sender::new(None) }
    }

    /// Writes an entry ahead of Raft, or else says that it has to go through Raft.
    pub fn write(&self, entry: &EntryCopy, durability: Durability, tell: Listener) -> bool {
        let (header, mut state) = (entry.header(), self.state.lock());
        if state.lead.is_none() || entry.bytes().len() > LONG || ![Term(0), state.term].contains(&header.term) {
            return false;
        }
        let (term, is_first) = (state.term, state.asked == state.end);
        if self.append(&mut state, &[(term, entry.clone())]).is_err() {
            // Raft has to meet that failure itself, so that another node leads.
            state.lead = None;
            return false;
        }
        let at = LogPoint { term, version: state.end };
        let durability = if state.waiters.len() < MOST_AHEAD { durability } else { Durability::Full };
        if durability == Durability::Off {
            state.held = at.version;
            tell(Fate::Held(at.version));
        }
        state.waiters.push_back(Waiter { at, awaits_receipts: durability == Durability::Normal, tell });
        if durability == Durability::Normal {
            state.tell_held();
        }
        let gathered = (state.end.0 - state.asked.0) as usize;
        let is_complete = gathered >= ROUND || !self.store.has_queue(header.branch);
        let is_urgent = is_complete
            && match durability {
                // It would wait behind the round that is under way, and cost one more fsync.
                Durability::Full => state.waiters.len() <= gathered,
                Durability::Normal => true,
                // Nobody waits for it, and behind another one more are likely to follow.
                Durability::Off => state.waiters.len() == 1,
            };
        state.is_deferred = is_complete && (state.is_deferred || durability == Durability::Full);
        state.is_urgent |= is_urgent;
        drop(state);
        if is_first || is_urgent {
            self.bell.notify_one();
        }
        true
    }

    fn append(&self, state: &mut MutexGuard<'_, State>, copies: &[(Term, EntryCopy)]) -> io::Result<()> {
        let (end, time_ms) = (state.end, state.time_ms);
        let append = || self.store.log().append_copies(end, copies, time_ms).map_err(io::Error::other);
        // Without a lead only Raft appends, and that may take long.
        let written = if state.lead.is_some() { append() } else { MutexGuard::unlocked(state, append) }?;
        state.time_ms = copies.iter().fold(state.time_ms, |last_ms, (_, copy)| copy.time_after(last_ms));
        (state.end, state.losses) = (written.end.version, written.losses);
        self.written.tell(copies.iter().map(|(_, copy)| copy), state.end);
        Ok(())
    }

    /// The newest version that was acknowledged in this term before it was committed.
    pub fn held(&self) -> Version {
        self.state.lock().held
    }

    /// Whether a writer waits until a majority has written its entry.
    pub fn awaits_receipts(&self) -> bool {
        self.state.lock().waiters.iter().any(|waiter| waiter.awaits_receipts)
    }

    /// Notes what another node has `received`.
    pub fn note_receipt(&self, node: u64, at: LogPoint) {
        let mut state = self.state.lock();
        let is_current = at.term == state.term;
        if let Some(lead) = state.lead.as_mut().filter(|_| is_current) {
            lead.receipts.insert(node, at.version);
            state.tell_held();
        }
    }
}

/// For those who talk to Raft. Nothing but blank entries may be proposed to it until this is closed.
impl Intake {
    /// Lets entries be written ahead, if a term in which this node has committed is not over.
    pub fn open(&self, term: Term, lead: Lead) {
        let mut state = self.state.lock();
        state.lead = (state.term == term).then_some(lead);
    }

    /// Ends that. Says whether Raft has taken all entries; nothing while that is not known.
    pub fn close(&self) -> Option<bool> {
        let mut state = self.state.lock();
        state.lead = None;
        let has_all = state.ordered == state.end;
        (has_all || state.is_refused).then_some(has_all)
    }

    /// Whether entries wait for those of other writers.
    pub fn is_gathering(&self) -> bool {
        let state = self.state.lock();
        state.asked < state.end
    }

    pub fn is_urgent(&self) -> bool {
        self.state.lock().is_urgent
    }

    /// How many blank entries Raft is to be asked for.
    pub fn ask(&self) -> usize {
        let mut state = self.state.lock();
        let count = state.end.0 - state.asked.0;
        (state.asked, state.is_urgent, state.is_deferred) = (state.end, false, false);
        count as usize
    }

    /// Raft has not taken them. It has to be asked again.
    pub fn refused(&self) {
        let mut state = self.state.lock();
        (state.lead, state.asked, state.is_refused) = (None, state.ordered, state.ordered < state.end);
    }
}

/// For Raft's log and state machine.
impl Intake {
    /// Appends what Raft has ordered behind a version, unless it is there already. Gives what had
    /// been lost when it was written.
    pub fn order(&self, before: Version, copies: &[(Term, EntryCopy)]) -> io::Result<Losses> {
        let mut state = self.state.lock();
        let (there, new) = copies.split_at(copies.len().min((state.end.0 - state.ordered.0) as usize));
        let stands_in =
            |(term, copy): &(Term, EntryCopy)| *term == state.term && copy.header().kind == Some(EntryKind::Blank);
        if before != state.ordered || !there.iter().all(stands_in) {
            return Err(io::Error::other(format!("Raft has other entries behind version {before} than the log")));
        }
        if !new.is_empty() {
            self.append(&mut state, new)?;
        }
        let version = Version(before.0 + copies.len() as u64);
        (state.ordered, state.asked, state.is_refused) = (version, state.asked.max(version), false);
        if copies.last().is_some_and(|(term, _)| *term == state.term) {
            self.received.send_replace(Some(LogPoint { term: state.term, version }));
        }
        Ok(state.losses)
    }

    /// The log ends with this version now, and Raft knows all of it.
    pub fn ends_with(&self, version: Version, time_ms: i64) {
        let mut state = self.state.lock();
        (state.ordered, state.asked, state.end, state.time_ms) = (version, version, version, time_ms);
        state.tell_those_behind(version, Fate::Unknown);
    }

    /// Takes back what Raft does not know of, if the node is about to vote in a later term. Says
    /// whether there was something: then `ends_with` has to follow.
    pub fn enter(&self, term: Term) -> io::Result<bool> {
        let mut state = self.state.lock();
        state.lead = None;
        if term == state.term {
            return Ok(false);
        }
        let (ordered, is_ahead) = (state.ordered, state.ordered < state.end);
        if is_ahead {
            self.store.log().truncate_after(ordered).map_err(io::Error::other)?;
            state.tell_those_behind(ordered, Fate::Withdrawn);
        }
        (state.term, state.held, state.is_refused) = (term, Version(0), false);
        Ok(is_ahead)
    }

    /// The log is committed up to here. Shows the entries that were written ahead, as far as they
    /// follow what is visible: Raft's state machine has nothing else to do for them.
    pub fn show(&self, committed: Version) {
        let last = {
            let (state, visible) = (self.state.lock(), self.store.head());
            let following = state.waiters.iter().zip(visible.0 + 1..=committed.0);
            following.take_while(|(waiter, next)| waiter.at.version.0 == *next).last().map(|(_, last)| Version(last))
        };
        if let Some(last) = last {
            self.store.log().publish_committed(last);
            self.committed(last);
        }
    }

    /// The log is committed and visible up to here.
    pub fn committed(&self, last: Version) {
        let mut state = self.state.lock();
        let count = state.waiters.partition_point(|waiter| waiter.at.version <= last);
        let committed: Vec<Waiter> = state.waiters.drain(..count).collect();
        let is_due = state.is_deferred && last >= state.asked;
        state.is_urgent |= is_due;
        // They come back with their next entries at once.
        drop(state);
        if is_due {
            self.bell.notify_one();
        }
        committed.into_iter().for_each(|waiter| (waiter.tell)(Fate::Committed(waiter.at.version)));
    }

    /// Raft has stopped, or a checkpoint takes the place of the log.
    pub fn give_up(&self) {
        let mut state = self.state.lock();
        (state.lead, state.is_refused) = (None, true);
        state.tell_those_behind(Version(0), Fate::Unknown);
    }
}
