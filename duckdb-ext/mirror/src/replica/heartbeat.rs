//! Renews a replica's row on a thread of its own, which no load, pause or lock of the mirror delays.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use maniac_base::{Kind, Version};
use maniac_disk::threads;
use maniac_duckdb_host::sessions::Sessions;
use maniac_duckdb_host::{Finalizer, Session, busy, finalize_at_exit};
use maniac_model::error::{DatabaseCause, Error, Result};
use maniac_sink::{
    Announcement, Owner, ReplicaRow, ReplicaState, ReplicaTable, Target, has_ended, new_owner,
};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::lease_watch::{LEASE_TIME, LeaseWatch, RENEWAL_INTERVAL};
use super::membership::{Membership, ReplicaRole};

/// An attach that waits for current tables takes over from a writer that is silent for this long.
const AWAITED_LEASE_TIME: Duration = Duration::from_secs(5);
/// A writer stops renewing when it has been failing for this long, which is two of its retries.
const FAILURE_TIME: Duration = Duration::from_secs(10);
/// The row of a silent standby is deleted after this time, and its snapshots may expire.
const STANDBY_TIME: Duration = Duration::from_mins(10);
/// The time between two reads of the rows while a replica starts.
const START_INTERVAL: Duration = Duration::from_millis(200);
/// How long a replica that leaves waits for a renewal that is under way.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a replica asks for a lease that it is to take from another one.
const SEIZE_ATTEMPTS: u32 = 10;

/// What a replica's mirror can do at present.
#[derive(Default)]
pub struct Condition {
    /// True if it could not apply commits: its source is out of reach, or its batches keep failing.
    pub is_failing: bool,
    /// True if a user has paused one of its tiers, or must resume one after an error.
    pub is_suspended: bool,
    /// True if that is the part in the lake.
    pub is_lake_suspended: bool,
    /// The version up to which its lake is known to have all commits.
    pub complete: Version,
    /// The snapshots that its hot tier reads.
    pub snapshots: BTreeSet<i64>,
}

/// The mirror or the set of tenants for which a replica stands.
pub trait Member: Send + Sync {
    /// Returns its condition, without calling DuckDB.
    fn condition(&self) -> Condition {
        Condition::default()
    }

    /// Receives the rows of the other replicas after each renewal. It must not block.
    fn notify(&self, _others: &[ReplicaRow]) {}
}

/// Says how soon a starting replica takes a silent writer for gone.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum JoinMode {
    /// As a standby does.
    Standby,
    /// Within seconds, because the caller waits for current tables.
    Awaited,
}

/// The result of [`Replica::join`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Seat {
    /// This replica has the lease.
    Writer,
    /// The replica with this description has the lease, and is alive.
    Beside(String),
}

/// One process's part in the election of a mirror's writer.
///
/// The lock order is `beat`, then `membership`. The latter is never held during a call to DuckDB.
pub struct Replica {
    table: ReplicaTable,
    owner: Owner,
    sessions: Weak<Sessions>,
    member: OnceLock<Box<dyn Member>>,
    beat: Mutex<BeatState>,
    membership: Mutex<Membership>,
    has_left: Mutex<bool>,
    wakeup: Condvar,
}

/// The state that is locked for the whole of a renewal.
#[derive(Default)]
struct BeatState {
    watch: LeaseWatch,
    /// True if the last renewal has reached PostgreSQL.
    is_connected: bool,
    /// The time since which the mirror has been failing although the renewals have succeeded.
    failing_since: Option<Instant>,
}

impl Replica {
    /// Returns `None` unless the target is a lake whose catalog is in PostgreSQL.
    pub fn of(target: &Target, sessions: &Arc<Sessions>) -> Option<Arc<Replica>> {
        Some(Arc::new(Replica {
            table: ReplicaTable::of(target)?,
            owner: new_owner(),
            sessions: Arc::downgrade(sessions),
            member: OnceLock::new(),
            beat: Mutex::default(),
            membership: Mutex::default(),
            has_left: Mutex::default(),
            wakeup: Condvar::new(),
        }))
    }

    pub(crate) fn membership(&self) -> MutexGuard<'_, Membership> {
        self.membership.lock()
    }

    /// Returns the replica's role.
    pub fn role(&self) -> ReplicaRole {
        self.membership().role
    }

    /// Names the replica that has the lease, if one has.
    pub fn writer(&self) -> Option<String> {
        let (writer, _) = self.membership().writer.clone()?;
        Some(writer)
    }

    /// Announces the replica, and waits until it has the lease or a living writer has started. The
    /// caller must [`leave`](Replica::leave) later, also after an error.
    ///
    /// # Errors
    /// Fails if the catalog cannot be written, or if the replica leaves meanwhile.
    pub fn join(
        self: &Arc<Self>,
        session: &Session,
        member: Box<dyn Member>,
        join_mode: JoinMode,
    ) -> Result<Seat> {
        self.member.get_or_init(|| member);
        {
            let mut membership = self.membership();
            membership.is_starting = true;
            membership.is_awaited = join_mode == JoinMode::Awaited;
        }
        finalize_at_exit(self);
        self.table.create(session)?;

        let seat = loop {
            let Some(writer) = self.renew(session)? else {
                if self.membership().has_lease {
                    break Seat::Writer;
                }
                self.pause(START_INTERVAL)?;
                continue;
            };
            // Only a start trusts this check. Containers can share a host name without seeing each
            // other's processes, and would take the lake from each other without end.
            if Owner::parse(&writer.replica).is_some_and(|owner| has_ended(&owner)) {
                self.table.delete(session, &writer.replica, None)?;
                continue;
            }
            // A job must not stand by behind a predecessor that was killed a moment ago.
            let is_recent = join_mode == JoinMode::Standby && writer.age < RENEWAL_INTERVAL * 2;
            let is_alive = is_recent || self.beat.lock().watch.has_seen_renewal;
            if is_alive && writer.announcement.state != ReplicaState::Starting {
                break Seat::Beside(describe(&writer));
            }
            self.pause(START_INTERVAL)?;
        };

        let replica = self.clone();
        threads::spawn("maniac heartbeat", move || replica.run()).map_err(Error::source)?;
        Ok(seat)
    }

    /// Makes a starting replica the writer, and takes the lease from whichever replica has it.
    ///
    /// # Errors
    /// Fails if the catalog cannot be written, or if other replicas keep taking the lease.
    pub fn seize(&self, session: &Session) -> Result<()> {
        self.membership().role = ReplicaRole::Writer;
        for _ in 0..SEIZE_ATTEMPTS {
            if self.membership().has_lease {
                return Ok(());
            }
            if let Some(writer) = self.renew(session)? {
                self.table.delete(session, &writer.replica, None)?;
            }
        }
        let message = "other replicas keep taking the lake: attach the mirror again";
        Err(Error::with_kind(Kind::Busy, message))
    }

    /// Announces that the attach has stored the replica's configuration.
    pub fn end_start(&self) {
        self.membership().is_starting = false;
        self.wakeup.notify_all();
    }

    /// Records that no attach waits for current tables any more.
    pub fn end_wait(&self) {
        self.membership().is_awaited = false;
    }

    /// Asks the writer to apply a version without delay.
    pub(crate) fn request(&self, version: Version) {
        let mut membership = self.membership();
        if version > membership.wanted {
            membership.wanted = version;
            self.wakeup.notify_all();
        }
    }

    /// Stops the renewals, and lets [`Replica::join`] fail. The row stays until it expires.
    pub(crate) fn stop(&self) {
        *self.has_left.lock() = true;
        self.wakeup.notify_all();
    }

    /// Stops the renewals, and deletes the replica's row, so that a standby takes over at once.
    pub fn leave(&self) {
        if let Some(_busy) = busy() {
            self.finalize();
        }
    }

    fn run(&self) {
        while self.pause(RENEWAL_INTERVAL).is_ok() {
            let (Some(sessions), Some(_busy)) = (self.sessions.upgrade(), busy()) else {
                return;
            };
            let Some(session) = sessions.lease_for_mirror() else {
                continue;
            };
            if let Err(error) = self.renew(&session) {
                tracing::warn!(kind = ?error.kind(), "cannot renew the row of a replica");
            }
        }
    }

    /// Sleeps for at most this time. Fails once the replica has left.
    fn pause(&self, time: Duration) -> Result<()> {
        let mut has_left = self.has_left.lock();
        if !*has_left {
            self.wakeup.wait_for(&mut has_left, time);
        }
        if *has_left {
            let message = "the mirror was detached while it waited for its writer";
            return Err(Error::with_kind(Kind::Interrupted, message));
        }
        Ok(())
    }

    /// Renews the replica's row, and takes the lease if it is free or its holder is gone. Returns
    /// the row of the holder, if that is another replica.
    fn renew(&self, session: &Session) -> Result<Option<ReplicaRow>> {
        let mut beat = self.beat.lock();
        if *self.has_left.lock() {
            return Ok(None);
        }
        let member = self.member.get().expect("the replica has joined");
        let others = self.exchange(session, &member.condition(), &mut beat);
        beat.is_connected = others.is_ok();
        if let Err(error) = &others {
            *beat = BeatState::default();
            // The catalog has gone back to a time before the table.
            if error.database_cause() == Some(&DatabaseCause::MissingObject) {
                self.table.create(session)?;
            }
        }
        let others = others?;
        member.notify(&others);
        Ok(others.into_iter().find(|row| row.announcement.is_writer))
    }

    /// Writes the replica's row, removes those of replicas that are gone, and returns the others.
    fn exchange(
        &self,
        session: &Session,
        condition: &Condition,
        beat: &mut BeatState,
    ) -> Result<Vec<ReplicaRow>> {
        let token = self.owner.token();
        let renewal = self.announcement(condition);
        if condition.is_failing && self.role() == ReplicaRole::Writer {
            beat.failing_since.get_or_insert_with(Instant::now);
        } else {
            beat.failing_since = None;
        }
        // A failing writer lets its lease expire, so that a standby that can write takes over.
        if (beat.failing_since).is_none_or(|since| since.elapsed() < FAILURE_TIME) {
            self.table.renew(session, &token, &renewal)?;
        }
        let mut rows = self.table.read(session)?;

        let is_other_writer =
            |row: &&ReplicaRow| row.announcement.is_writer && row.replica != token;
        if let Some(writer) = rows.iter().find(is_other_writer) {
            let is_gone = beat.watch.observe(writer, Instant::now());
            let membership = self.membership();
            let is_too_slow = membership.is_awaited
                && (writer.age >= AWAITED_LEASE_TIME
                    || (membership.has_paused_writer() && membership.wanted > condition.complete));
            drop(membership);
            if renewal.is_writer && !condition.is_failing && (is_gone || is_too_slow) {
                tracing::info!(writer = describe(writer), "taking the lease of a lake");
                let renewals = (!is_too_slow).then_some(writer.renewals);
                self.table.delete(session, &writer.replica, renewals)?;
                self.table.renew(session, &token, &renewal)?;
                rows = self.table.read(session)?;
            }
        }

        let writer = rows.iter().find(|row| row.announcement.is_writer);
        let has_lease = writer.is_some_and(|writer| writer.replica == token);
        let is_taking_over = {
            let mut membership = self.membership();
            membership.has_lease = has_lease;
            membership.writer = writer.map(|row| (describe(row), row.announcement.state));
            membership.role == ReplicaRole::TakingOver || membership.is_starting
        };
        // The previous writer may have frozen in the middle of a commit.
        if has_lease && is_taking_over {
            self.table.end_abandoned_commits(session, LEASE_TIME)?;
        }
        rows.retain(|row| row.replica != token);
        for row in rows.extract_if(.., |row| has_lease && row.age > STANDBY_TIME) {
            self.table
                .delete(session, &row.replica, Some(row.renewals))?;
        }
        Ok(rows)
    }

    fn announcement(&self, condition: &Condition) -> Announcement {
        let membership = self.membership();
        let abstains = (membership.abstains_until).is_some_and(|until| Instant::now() < until);
        let could_take_over = !condition.is_failing && !condition.is_suspended && !abstains;
        let state = if membership.is_starting {
            ReplicaState::Starting
        } else if condition.is_lake_suspended {
            ReplicaState::Paused
        } else {
            ReplicaState::Running
        };
        Announcement {
            is_writer: membership.role != ReplicaRole::Standby || could_take_over,
            state,
            wanted: membership.wanted,
            snapshots: condition.snapshots.clone(),
        }
    }
}

/// A process that exits without a detach leaves too.
impl Finalizer for Replica {
    fn forbids_statements(&self) -> bool {
        false
    }

    fn finalize(&self) {
        self.stop();
        // If PostgreSQL does not answer, the row is left to expire.
        let Some(mut beat) = self.beat.try_lock_for(LEAVE_TIMEOUT) else {
            return;
        };
        let sessions = self.sessions.upgrade();
        if std::mem::take(&mut beat.is_connected)
            && let Some(session) = sessions.as_ref().and_then(Sessions::lease_for_mirror)
            && let Err(error) = self.table.delete(&session, &self.owner.token(), None)
        {
            tracing::warn!(kind = ?error.kind(), "cannot delete the row of a replica");
        }
    }
}

fn describe(row: &ReplicaRow) -> String {
    match Owner::parse(&row.replica) {
        Some(owner) => owner.describe(),
        None => row.replica.clone(),
    }
}
