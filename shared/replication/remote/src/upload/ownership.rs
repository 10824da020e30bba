//! Decides which instance owns a prefix. See docs/design/buckets.md#the-lease.
//!
//! [`Ownership`] is a state machine without I/O and without a clock. Its caller begins a round with
//! a [`Goal`], performs each [`Request`], and passes the [`Reply`] back until no request follows.
//!
//! ```text
//!              the lease is free                 the lease names another instance
//!   Waiting ----------------------> Holding ------------------------------------> Contested
//!      ^                               ^------------- the lease is free --------------|
//!      +------------ that instance renews the lease, or has written the root ---------+
//! ```
//!
//! The lease decides who may become the writer. It does not protect the history: the conditional
//! write of the root does, whatever this machine concludes.
//!
//! A bucket *goes back* if it returns to an earlier state, and so loses writes.

use std::time::Duration;

use maniac_base::Version;
use maniac_store::UploadRecord;

use crate::format::{LeaseRecord, UnfinishedOwner};
use crate::upload::writer::WriterId;

pub(crate) const RENEWALS_PER_TIMEOUT: u32 = 3;
/// The maximum delay of a round that follows a failure, a doubt or a first request for a handover.
const RECHECK_DELAY: Duration = Duration::from_secs(1);
/// A read may always take this long without counting as an outage, however short the timeout is.
const TOLERATED_READ_TIME: Duration = Duration::from_secs(2);
/// For this many timeouts, the instance that has handed over cannot ask for the lease back. Its
/// supervisor may restart it before the deployment removes it.
const HAND_BACK_TIMEOUTS: u32 = 4;
/// The same holds for this many timeouts for an instance whose application has failed at its start.
const CRASH_TIMEOUTS: u32 = 120;
/// A lease names at most this many unfinished owners, so that a crash loop does not inflate it.
const MAX_UNFINISHED: usize = 8;

/// What a service has learned about its own work. It decides how the lease ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Milestone {
    /// From now on, this instance may have commits that the bucket lacks.
    Started,
    /// The bucket has all commits of this instance.
    Finished,
    /// The application has failed soon after its start.
    Crashed,
}

/// The relation of this process to a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseState {
    /// This process has not asked for the lease, or has released it.
    Released,
    /// This process holds the lease.
    Held,
    /// This process holds the lease, and the named instance asks for a handover.
    Requested(String),
    /// Another process holds the lease for the same store directory.
    Shared,
    /// The lease names this instance, which has not yet shown that it runs.
    Waiting(String),
    /// The named instance has been seen to renew the lease, or has written to the prefix.
    Taken(String),
}

/// The relation of a prefix's root to the last one that this process wrote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RootState {
    /// This process has not become the prefix's writer, so it has no root to compare with.
    Unclaimed,
    /// The root is that one, or a later one of the same writer.
    Own,
    /// The root is missing, unreadable or older, so the bucket has lost uploads.
    Outdated,
    /// Another writer has replaced it.
    Foreign,
}

/// The fields of a root that show who wrote it, and in which order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RootSummary {
    pub writer: u128,
    pub number: u64,
    pub version: Version,
}

/// What a store directory knows about the lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LocalLease {
    /// A running process holds the lease for this directory.
    Locked,
    /// A process that has ended saved this renewal, in this boot and on this device.
    Saved { token: String, number: u64 },
    /// The directory has no renewal, or may be a copy of the one that saved it.
    Unknown,
}

/// The purpose of a round of requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    /// Takes the lease if it is free.
    Acquire(LocalLease),
    /// Takes the lease if it is free, and otherwise asks its holder for a handover.
    AskForHandover(LocalLease),
    /// Renews the lease, or tries to take a contested one back. It then checks the root.
    Renew,
    /// Ends the renewals. The lease is left to expire if this process has not finished.
    Release,
    /// Reads the lease and the root, and writes nothing.
    CheckRoot,
    /// Adopts the root as this process's own, because the store has just become its writer.
    ConfirmClaim,
}

/// A request to the bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    ReadLease,
    /// Replaces the lease, on the condition that it is still the one that was last read or written.
    WriteLease(LeaseRecord),
    ReadRoot,
}

/// The outcome of a [`Request`].
pub(crate) enum Reply {
    /// A lease that is missing or malformed is the default record.
    Lease(LeaseRecord),
    Written,
    /// The condition of a write was not met.
    Conflict,
    Root {
        /// `None` if the root is missing or unreadable.
        root: Option<RootSummary>,
        /// What the store directory had recorded before the root was requested.
        uploaded: Option<UploadRecord>,
    },
    /// The request has failed. A write may still have taken effect.
    Failed,
}

/// A reading of this machine's clocks.
#[derive(Clone, Copy)]
pub(crate) struct Now {
    /// The time since any fixed moment, by a monotonic clock.
    pub monotonic: Duration,
    /// Milliseconds since the Unix epoch. They are written to the lease, and decide nothing here.
    pub unix_ms: i64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Waiting,
    Holding,
    /// This process held the lease, which now names another instance. A bucket that went back
    /// looks the same, so the process stays the owner until it has proof.
    Contested,
}

/// One process's view of the ownership of one prefix.
pub(crate) struct Ownership {
    token: String,
    /// The host and the store, for messages.
    name: String,
    timeout: Duration,
    role: Role,
    state: LeaseState,
    lease: ObservedLease,
    /// The highest number that any lease has had, so that a renewal never repeats one.
    highest_number: u64,
    /// The newest root that is known to be this process's own.
    own_root: Option<RootSummary>,
    root_state: RootState,
    /// The number of the last lease that this process is known to have written.
    written_number: u64,
    /// True if the bucket has lost such a lease since the last claim.
    has_lost_writes: bool,
    /// True if the store may have commits that the bucket lacks.
    is_unfinished: bool,
    has_crashed: bool,
    handover: Handover,
    goal: Goal,
    /// The request whose reply is due, and the time at which it was made.
    pending: Option<(Request, Duration)>,
    /// True unless the current round has shown that the next one is needed soon.
    is_calm: bool,
}

/// The requests for a handover that this process has received and made.
///
/// In a handover, a successor writes its name into the lease to ask the holder to stop.
#[derive(Default)]
struct Handover {
    /// The instance whose request the current round has found.
    requester: Option<String>,
    /// True if the previous renewal found a request too.
    was_requested: bool,
    /// The instance that this one has asked for a handover, and when.
    predecessor: Option<(String, Duration)>,
    /// The previous holder if its application has crashed, and when this one took its lease.
    crashed: Option<(String, Duration)>,
}

impl Ownership {
    /// `token` must be unique to this process. `timeout` is that of the leases that it writes.
    pub(crate) fn new(token: String, name: String, timeout: Duration) -> Ownership {
        Ownership {
            token,
            name,
            timeout,
            role: Role::Waiting,
            state: LeaseState::Released,
            lease: ObservedLease::default(),
            highest_number: 0,
            own_root: None,
            root_state: RootState::Unclaimed,
            written_number: 0,
            has_lost_writes: false,
            is_unfinished: false,
            has_crashed: false,
            handover: Handover::default(),
            goal: Goal::Renew,
            pending: None,
            is_calm: true,
        }
    }

    pub(crate) fn state(&self) -> &LeaseState {
        &self.state
    }

    pub(crate) fn root_state(&self) -> RootState {
        self.root_state
    }

    /// Returns true if the lease has vanished or gone back since the last claim. The bucket may
    /// then lack other objects too, although a later upload has left a root that looks right.
    pub(crate) fn has_lost_writes(&self) -> bool {
        self.has_lost_writes
    }

    pub(crate) fn reach(&mut self, milestone: Milestone) {
        match milestone {
            Milestone::Started => self.is_unfinished = true,
            Milestone::Finished => self.is_unfinished = false,
            Milestone::Crashed => self.has_crashed = true,
        }
    }

    /// Returns the earlier holders whose last commits may be missing, as the lease names them.
    pub(crate) fn unfinished_owners(&self) -> &[UnfinishedOwner] {
        &self.lease.record.unfinished
    }

    /// Returns the number of this process's renewal, while the lease is known to have one.
    pub(crate) fn renewal_number(&self) -> Option<u64> {
        (self.role == Role::Holding).then_some(self.written_number)
    }

    /// Returns the time from the start of the last round to the next [`Goal::Renew`], or `None` if
    /// this process is not the owner.
    pub(crate) fn renewal_delay(&self) -> Option<Duration> {
        let interval = self.timeout / RENEWALS_PER_TIMEOUT;
        match self.role {
            Role::Waiting => None,
            Role::Holding if self.is_calm => Some(interval),
            Role::Holding | Role::Contested => Some(interval.min(RECHECK_DELAY)),
        }
    }

    /// Begins a round, and returns its first request if it needs one.
    pub(crate) fn begin(&mut self, goal: Goal, now: Now) -> Option<Request> {
        let request = match (&goal, self.role) {
            (Goal::Acquire(LocalLease::Locked), Role::Waiting) => {
                self.state = LeaseState::Shared;
                None
            }
            (Goal::Acquire(_) | Goal::AskForHandover(_), Role::Waiting) => Some(Request::ReadLease),
            // This process is the owner already.
            (Goal::Acquire(_) | Goal::AskForHandover(_), _) => None,
            (Goal::Renew, Role::Waiting) => None,
            // Some servers accept a conditional write to a deleted object, so only a read shows a
            // loss. Each renewal therefore begins with one.
            (Goal::Renew, _) => Some(Request::ReadLease),
            (Goal::Release, _) => self.begin_release(now),
            // Before a claim, there is no root to compare with.
            (Goal::CheckRoot, _) if self.own_root.is_none() => None,
            (Goal::CheckRoot, _) => Some(Request::ReadLease),
            (Goal::ConfirmClaim, _) => Some(Request::ReadRoot),
        };
        if goal == Goal::Renew {
            self.is_calm = true;
        }
        self.goal = goal;
        self.await_reply(request, now)
    }

    /// Takes the reply to the last request, and returns the round's next request if it needs one.
    pub(crate) fn advance(&mut self, reply: Reply, now: Now) -> Option<Request> {
        let (request, requested_at) = self.pending.take()?;
        let next = match (reply, request) {
            (Reply::Lease(record), _) => {
                self.highest_number = self.highest_number.max(record.number);
                self.lease.observe(record, requested_at, now.monotonic);
                self.on_lease_read(now)
            }
            (Reply::Written, Request::WriteLease(record)) if record.token == self.token => {
                self.written_number = record.number;
                self.lease = ObservedLease::written(record);
                self.on_own_lease_written(now)
            }
            (Reply::Conflict, Request::WriteLease(record)) if record.token == self.token => {
                // The lease has changed, so read it to learn who has written it.
                Some(Request::ReadLease)
            }
            // The caller repeats a request for a handover, whether or not it was written.
            (Reply::Written | Reply::Conflict, _) => None,
            (Reply::Root { root, uploaded }, _) => self.on_root_read(root, uploaded.as_ref(), now),
            (Reply::Failed, request) => {
                self.lease.interrupt();
                // A root that cannot be read does not make the next renewal more urgent.
                if request != Request::ReadRoot {
                    self.is_calm = false;
                }
                None
            }
        };
        self.await_reply(next, now)
    }

    fn await_reply(&mut self, request: Option<Request>, now: Now) -> Option<Request> {
        self.pending = request.clone().map(|request| (request, now.monotonic));
        request
    }

    /// Returns the write that makes this process the holder. A timeout of zero releases the lease.
    fn write_own(&mut self, timeout: Duration, now: Now) -> Request {
        Request::WriteLease(self.own_record(timeout, now))
    }

    fn own_record(&mut self, timeout: Duration, now: Now) -> LeaseRecord {
        self.highest_number = self.highest_number.wrapping_add(1);
        self.lease.may_be_own = true;
        let mut unfinished = self.lease.record.unfinished.clone();
        // Another instance has taken this one for dead, and this one takes the lease back.
        unfinished.retain(|owner| owner.token != self.token);
        LeaseRecord {
            token: self.token.clone(),
            holder: self.name.clone(),
            number: self.highest_number,
            renewed_ms: now.unix_ms,
            timeout_ms: timeout.as_millis().try_into().unwrap_or(u32::MAX),
            successor: None,
            unfinished,
            has_crashed: self.has_crashed,
        }
    }

    /// Returns the write that takes the lease from another store directory. It names that holder as
    /// unfinished, unless the lease was released.
    fn succeed(&mut self, now: Now) -> Request {
        let previous = &self.lease.record;
        if previous.has_crashed && previous.holder != self.name {
            self.handover.crashed = Some((previous.holder.clone(), now.monotonic));
        }
        let expired = (previous.timeout_ms > 0).then(|| UnfinishedOwner {
            token: previous.token.clone(),
            holder: previous.holder.clone(),
            renewed_ms: previous.renewed_ms,
            expired_ms: previous
                .renewed_ms
                .saturating_add(previous.timeout_ms.into()),
        });
        let mut record = self.own_record(self.timeout, now);
        record.unfinished.extend(expired);
        let excess = record.unfinished.len().saturating_sub(MAX_UNFINISHED);
        record.unfinished.drain(..excess);
        Request::WriteLease(record)
    }

    fn begin_release(&mut self, now: Now) -> Option<Request> {
        self.resign(LeaseState::Released);
        if self.is_unfinished {
            // A restart on this disk resumes the lease, and any other successor reports its expiry.
            None
        } else if self.lease.record.token == self.token {
            Some(self.write_own(Duration::ZERO, now))
        } else if self.lease.may_be_own {
            // A write whose reply was lost may have made this process the holder.
            Some(Request::ReadLease)
        } else {
            None
        }
    }

    /// Gives up the role of the owner, and forgets what is known about the root.
    fn resign(&mut self, state: LeaseState) {
        self.role = Role::Waiting;
        self.state = state;
        self.own_root = None;
        self.root_state = RootState::Unclaimed;
        self.has_lost_writes = false;
    }

    fn on_lease_read(&mut self, now: Now) -> Option<Request> {
        // The number is lower than one that this process has written, so the bucket went back.
        if self.own_root.is_some() && self.lease.record.number < self.written_number {
            self.has_lost_writes = true;
        }
        let is_own = self.lease.record.token == self.token;
        match self.goal.clone() {
            Goal::Release if is_own => Some(self.write_own(Duration::ZERO, now)),
            Goal::Acquire(local) => self.take_if_free(&local, now),
            Goal::AskForHandover(local) => match self.take_if_free(&local, now) {
                Some(takeover) => Some(takeover),
                None => self.ask_for_handover(now),
            },
            Goal::Renew if is_own => {
                self.handover.requester = self.lease.record.successor.clone();
                Some(self.write_own(self.timeout, now))
            }
            Goal::Renew => self.contest(),
            Goal::CheckRoot => Some(Request::ReadRoot),
            Goal::Release | Goal::ConfirmClaim => None,
        }
    }

    /// Returns the write that takes the lease, or else records who has it and returns `None`.
    fn take_if_free(&mut self, local: &LocalLease, now: Now) -> Option<Request> {
        let record = &self.lease.record;
        match local {
            LocalLease::Locked => {
                self.state = LeaseState::Shared;
                return None;
            }
            // The reply to an earlier write was lost, so the lease is already this process's own.
            _ if record.token == self.token => return Some(self.write_own(self.timeout, now)),
            // This directory's previous process held the lease. The numbers must match too, because
            // a later renewal shows that the process which saved this one runs on another disk.
            LocalLease::Saved { token, number }
                if *token == record.token && *number == record.number =>
            {
                // The commits that it has left are now this process's to upload.
                self.is_unfinished = true;
                return Some(self.write_own(self.timeout, now));
            }
            _ => {}
        }
        // If the bucket went back, the instance that held the lease gets time to repair it:
        // `displaced_timeout` is the timeout of the lost record. A released or missing lease has a
        // timeout of zero.
        if self.lease.unchanged_for >= self.lease.timeout() + self.lease.displaced_timeout {
            return Some(self.succeed(now));
        }
        let holder = self.lease.holder();
        self.state = if self.lease.is_renewed {
            LeaseState::Taken(holder)
        } else {
            LeaseState::Waiting(holder)
        };
        None
    }

    /// Returns the write that names this instance as the successor, if one is needed.
    fn ask_for_handover(&mut self, now: Now) -> Option<Request> {
        let record = &self.lease.record;
        self.handover.predecessor = if record.holder == self.name {
            None
        } else {
            Some((record.holder.clone(), now.monotonic))
        };
        // A request is already waiting, or the lease is released and has no holder to ask.
        if record.successor.is_some() || record.timeout_ms == 0 {
            return None;
        }
        Some(Request::WriteLease(LeaseRecord {
            successor: Some(self.name.clone()),
            ..record.clone()
        }))
    }

    /// Reacts to a lease that is no longer this process's own. The root is read before the lease is
    /// taken back, because another instance may have written to the prefix and then ended.
    fn contest(&mut self) -> Option<Request> {
        if self.lease.is_renewed {
            // The other instance has renewed the lease, which proves that it runs.
            self.resign(LeaseState::Taken(self.lease.holder()));
            return None;
        }
        self.role = Role::Contested;
        // A released or missing lease has no holder to report.
        if !self.lease.timeout().is_zero() {
            self.state = LeaseState::Waiting(self.lease.holder());
        }
        Some(Request::ReadRoot)
    }

    fn on_own_lease_written(&mut self, now: Now) -> Option<Request> {
        if self.goal == Goal::Release {
            return None;
        }
        self.role = Role::Holding;
        self.state = LeaseState::Held;

        // A renewal erases a request for a handover. Only a repeated request counts, so that an
        // instance which has died since its request stops no application.
        let requester = self.handover.requester.take();
        let requester = requester.filter(|name| !self.refuses_handover(name, now));
        let was_requested = self.handover.was_requested;
        self.handover.was_requested = requester.is_some();
        match requester {
            Some(name) if was_requested => self.state = LeaseState::Requested(name),
            // Renew again soon, to see whether the request is repeated.
            Some(_) => self.is_calm = false,
            None => {}
        }

        // After a claim, each renewal also checks the root.
        self.own_root.is_some().then_some(Request::ReadRoot)
    }

    /// Returns true if the named instance has recently handed the lease over to this one, or has
    /// left it after a crash of its application.
    fn refuses_handover(&self, name: &str, now: Now) -> bool {
        let is_within = |event: &Option<(String, Duration)>, timeouts: u32| {
            event.as_ref().is_some_and(|(instance, at)| {
                instance == name && (now.monotonic - *at) / timeouts < self.timeout
            })
        };
        is_within(&self.handover.predecessor, HAND_BACK_TIMEOUTS)
            || is_within(&self.handover.crashed, CRASH_TIMEOUTS)
    }

    fn on_root_read(
        &mut self,
        root: Option<RootSummary>,
        uploaded: Option<&UploadRecord>,
        now: Now,
    ) -> Option<Request> {
        if self.goal == Goal::ConfirmClaim
            && self.role != Role::Waiting
            && let Some(uploaded) = uploaded
        {
            self.has_lost_writes = false;
            // The root may have been lost or replaced since the claim, so start from the writer's
            // id alone, and let the comparison below reveal that.
            self.own_root = Some(RootSummary {
                writer: uploaded.writer,
                number: 0,
                version: Version(0),
            });
        }
        self.root_state = self.compare_root(root, uploaded);
        if self.root_state == RootState::Own {
            self.own_root = root;
        }

        // While this process holds the lease, an unknown writer may be its own unconfirmed claim,
        // so only a contested lease is given up.
        if self.role != Role::Contested {
            return None;
        }
        if self.root_state == RootState::Foreign {
            // Another writer has a later root, which proves that it has taken over.
            self.resign(LeaseState::Taken(self.lease.holder()));
            return None;
        }
        let is_free = self.lease.unchanged_for >= self.lease.timeout();
        if is_free && self.goal == Goal::Renew {
            return Some(self.write_own(self.timeout, now));
        }
        None
    }

    /// Classifies the bucket's `root`. `uploaded` is the directory's record of its own uploads.
    fn compare_root(
        &self,
        root: Option<RootSummary>,
        uploaded: Option<&UploadRecord>,
    ) -> RootState {
        let Some(own_root) = self.own_root else {
            return RootState::Unclaimed;
        };
        let Some(root) = root else {
            return RootState::Outdated;
        };
        // Another process of the same directory may have set the bucket again, with a new id, so
        // the id in the directory's record counts as well.
        let uploaded = uploaded.filter(|record| WriterId(record.writer).is_standalone(root.writer));
        let is_own_writer =
            uploaded.is_some() || WriterId(own_root.writer).is_standalone(root.writer);
        if !is_own_writer {
            // An earlier root of another writer is one that the bucket has gone back to.
            return if root.number > own_root.number {
                RootState::Foreign
            } else {
                RootState::Outdated
            };
        }
        let uploaded_version = uploaded.and_then(|record| record.version);
        if root.number < own_root.number || Some(root.version) < uploaded_version {
            RootState::Outdated
        } else {
            RootState::Own
        }
    }
}

/// The lease as this process last read or wrote it, and what its earlier reads have shown.
#[derive(Default)]
struct ObservedLease {
    record: LeaseRecord,
    /// For how long reads have succeeded without a break, and have found this renewal.
    unchanged_for: Duration,
    /// The end of the last read, unless a request has failed since.
    read_at: Option<Duration>,
    /// True if the record's holder has been seen to renew it.
    is_renewed: bool,
    /// The timeout of the previous record, if this one is older than that.
    displaced_timeout: Duration,
    /// True if this process has sent a lease of its own since the last read.
    may_be_own: bool,
}

impl ObservedLease {
    fn written(record: LeaseRecord) -> ObservedLease {
        ObservedLease {
            record,
            ..ObservedLease::default()
        }
    }

    fn timeout(&self) -> Duration {
        Duration::from_millis(self.record.timeout_ms.into())
    }

    fn holder(&self) -> String {
        if self.record.holder.is_empty() {
            "another instance".to_owned()
        } else {
            self.record.holder.clone()
        }
    }

    /// Starts the count again, because the holder may have been unable to reach the bucket too.
    fn interrupt(&mut self) {
        self.unchanged_for = Duration::ZERO;
        self.read_at = None;
    }

    /// Records a read of the lease that began at `requested_at` and has ended `now`.
    fn observe(&mut self, record: LeaseRecord, requested_at: Duration, now: Duration) {
        let is_same_holder = record.token == self.record.token;
        if is_same_holder && record.number == self.record.number {
            self.count_time(requested_at, now);
        } else {
            let is_newer = record.number > self.record.number;
            // A release also raises the number, but does not show that the holder still runs.
            self.is_renewed = is_same_holder && is_newer && record.timeout_ms > 0;
            self.displaced_timeout = if is_newer {
                Duration::ZERO
            } else {
                self.timeout()
            };
            self.unchanged_for = Duration::ZERO;
        }
        self.record = record;
        self.read_at = Some(now);
        self.may_be_own = false;
    }

    /// Adds the time since the previous read, as far as the bucket is known to have answered in it.
    fn count_time(&mut self, requested_at: Duration, now: Duration) {
        let interval = (self.timeout() + self.displaced_timeout) / RENEWALS_PER_TIMEOUT;
        if now - requested_at > interval.max(TOLERATED_READ_TIME) {
            // The client retries by itself, so an outage may look like one slow request. Start the
            // count again.
            self.unchanged_for = Duration::ZERO;
        } else if let Some(read_at) = self.read_at {
            // This process may have been suspended together with the holder, so a gap counts for at
            // most one interval.
            self.unchanged_for += (now - read_at).min(interval);
        }
    }
}
