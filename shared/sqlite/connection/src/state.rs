//! The state machine of a connection.
//!
//! ```text
//!             pin               reserve               begin              join
//!   Unlocked ─────> Reading ─────────────> Reserved ─────────> Writing ─────────> Joined
//!       ^           │     ^                │   ^ ^                │                 │
//!       └───────────┘     └────────────────┘   │ └─ committed,    │                 │
//!          unlock           stop_writing       │    or undone ────┘                 │
//!                          (of all three)      └── committed, or taken back ────────┘
//! ```
//!
//! A transition consumes a state and returns the next one. A failed transition keeps the state.
//!
//! On a node, a writer needs the branch's cluster-wide write lease in addition to the local write
//! lock.
use std::sync::Arc;
use std::time::Duration;

use maniac_base::PageSource;
use maniac_store::{LeaseAttempt, QueueTicket, Snapshot, Transaction, VerifiedPages, WriteLock};

use crate::error::ConnectionError;
use crate::freshness::LockPurpose;
use crate::group::{Member, SharedMember};
use crate::page_one::schema_cookie;
use crate::peers::WriterRegistration;
use crate::view::View;

/// How long a rollback waits for the version that it read to be committed.
const ROLLBACK_TIMEOUT: Duration = Duration::from_millis(200);

/// SQLite's lock levels. Each level includes the lower ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// No lock is held.
    #[default]
    Unlocked,
    /// A snapshot is pinned.
    Shared,
    /// No other connection writes to the branch.
    Reserved,
    /// SQLite's intermediate level. It behaves like `Reserved`.
    Pending,
    /// The commit has begun. Readers are not blocked.
    Exclusive,
}

/// The next state and the result of a transition.
pub(crate) type Transition<T = ()> = (ConnectionState, Result<T, ConnectionError>);

pub(crate) enum ConnectionState {
    /// No lock is held. A connection that has written before keeps its handle on the writer queue.
    Unlocked(Option<WriteLock>),
    Reading(Reading),
    Reserved(Reserved),
    Writing(Writing),
    Joined(Joined),
    /// A transition is in progress or has panicked. After a panic, calls fail until `unlock`.
    Broken,
}

/// SHARED.
pub(crate) struct Reading {
    snapshot: Snapshot,
    /// The write lock, which is already held if this connection has reached the front of the queue.
    lock: Option<WriteLock>,
    /// True if the last request was for the write lock, and failed as busy.
    refused: bool,
    /// How long a node of a cluster has waited for the snapshot.
    waited: Duration,
}

/// RESERVED or above, and nothing written.
pub(crate) struct Reserved {
    snapshot: Snapshot,
    lock: WriteLock,
    write_state: WriteState,
}

/// A transaction that has written.
pub(crate) struct Writing {
    pub transaction: Transaction,
    pub lock: WriteLock,
    pub write_state: WriteState,
}

/// A transaction that is prepared or committed as part of a multi-database commit.
pub(crate) struct Joined {
    /// The transaction's base.
    snapshot: Snapshot,
    member: SharedMember,
    pub write_state: WriteState,
}

/// State that lives as long as the write lock is held.
pub(crate) struct WriteState {
    pub level: Level,
    /// The registration with the connection's other writers, present at EXCLUSIVE.
    pub registration: Option<WriterRegistration>,
    /// True if a transaction has committed under this lock, as in SQLite's exclusive locking mode.
    pub committed: bool,
    /// The snapshot before a commit that shrank the database. It is kept until the second phase,
    /// because SQLite rolls back if another database's commit fails.
    pub shortened: Option<Snapshot>,
    /// True if the pages that are written come from VACUUM.
    pub is_vacuum: bool,
    /// The pages that were read in the state `Reserved`. Its transaction takes them.
    verified: VerifiedPages,
}

impl ConnectionState {
    pub(crate) fn level(&self) -> Level {
        match self {
            ConnectionState::Unlocked(_) | ConnectionState::Broken => Level::Unlocked,
            ConnectionState::Reading(_) => Level::Shared,
            ConnectionState::Reserved(Reserved { write_state, .. })
            | ConnectionState::Writing(Writing { write_state, .. })
            | ConnectionState::Joined(Joined { write_state, .. }) => write_state.level,
        }
    }

    pub(crate) fn write_state(&mut self) -> Option<&mut WriteState> {
        match self {
            ConnectionState::Reserved(Reserved { write_state, .. })
            | ConnectionState::Writing(Writing { write_state, .. })
            | ConnectionState::Joined(Joined { write_state, .. }) => Some(write_state),
            _ => None,
        }
    }

    /// Returns the write lock of a transaction that has not written yet.
    pub(crate) fn reserved_lock(&self) -> Option<&WriteLock> {
        if let ConnectionState::Reserved(reserved) = self {
            Some(&reserved.lock)
        } else {
            None
        }
    }

    /// Returns the place for the pages that a writer reads before its first write.
    pub(crate) fn verified_pages(&mut self) -> Option<&mut VerifiedPages> {
        if let ConnectionState::Reserved(reserved) = self {
            Some(&mut reserved.write_state.verified)
        } else {
            None
        }
    }

    /// Returns the pages that reads see, or `None` if no snapshot is pinned.
    pub(crate) fn pages(&self) -> Result<Option<&dyn PageSource>, ConnectionError> {
        Ok(match self {
            ConnectionState::Writing(writing) => Some(&writing.transaction),
            ConnectionState::Broken => return Err(ConnectionError::Broken),
            other => other.snapshot().map(|snapshot| snapshot as &dyn PageSource),
        })
    }

    /// Returns the pinned snapshot, without the transaction's own writes.
    pub(crate) fn snapshot(&self) -> Option<&Snapshot> {
        match self {
            ConnectionState::Unlocked(_) | ConnectionState::Broken => None,
            ConnectionState::Reading(Reading { snapshot, .. })
            | ConnectionState::Reserved(Reserved { snapshot, .. })
            | ConnectionState::Joined(Joined { snapshot, .. }) => Some(snapshot),
            ConnectionState::Writing(writing) => Some(writing.transaction.base()),
        }
    }

    /// Waits until the pinned version is visible to all readers. A writer may build on a version
    /// that is not yet synced or replicated, but must not report results from it.
    pub(crate) fn await_published(&self, timeout: Duration) -> Result<(), ConnectionError> {
        // A snapshot has a truncation count only if it includes commits that were not yet
        // published.
        if let Some(snapshot) = self.snapshot()
            && let Some(truncations) = snapshot.truncations()
        {
            let appender = snapshot.store().appender();
            appender.publish_within(timeout, snapshot.version(), truncations)?;
        }
        Ok(())
    }

    /// Like `await_published`, but does not wait for this connection's own last commit, which was
    /// already acknowledged.
    pub(crate) fn await_reads_published(&self, timeout: Duration) -> Result<(), ConnectionError> {
        if self.snapshot().is_some_and(Snapshot::is_acknowledged) {
            Ok(())
        } else {
            self.await_published(timeout)
        }
    }

    /// From no lock to SHARED.
    pub(crate) fn pin(self, view: &mut View, purpose: &dyn Fn() -> LockPurpose) -> Transition {
        let mut lock = match self {
            ConnectionState::Unlocked(lock) => lock,
            ConnectionState::Broken => return (self, Err(ConnectionError::Broken)),
            other => return (other, Ok(())),
        };

        // Only a node can wait here, so a standalone store does not read the clock.
        let now_ns = |view: &View| view.store().disk().monotonic_ns();
        let started = if view.store().is_replica() {
            Some(now_ns(view))
        } else {
            None
        };
        let pinned = pin(&mut lock, view, purpose);
        let waited = match started {
            Some(started) => Duration::from_nanos(now_ns(view) - started),
            None => Duration::ZERO,
        };

        match pinned {
            Ok(snapshot) => {
                let reading = Reading {
                    snapshot,
                    lock,
                    refused: false,
                    waited,
                };
                (ConnectionState::Reading(reading), Ok(()))
            }
            Err(error) => (ConnectionState::Unlocked(lock), Err(error)),
        }
    }

    /// Moves from SHARED to RESERVED, if the snapshot is still the head of the branch.
    pub(crate) fn reserve(self, view: &mut View, purpose: &dyn Fn() -> LockPurpose) -> Transition {
        let ConnectionState::Reading(Reading {
            snapshot,
            mut lock,
            waited,
            ..
        }) = self
        else {
            return (self, Ok(()));
        };
        match reserve(&snapshot, &mut lock, view, waited) {
            Ok(lock) => {
                let write_state = WriteState {
                    level: Level::Reserved,
                    registration: None,
                    committed: false,
                    shortened: None,
                    is_vacuum: false,
                    verified: VerifiedPages::default(),
                };
                let reserved = Reserved {
                    snapshot,
                    lock,
                    write_state,
                };
                (ConnectionState::Reserved(reserved), Ok(()))
            }
            Err(error) => {
                let refused = error.is_busy();
                if refused {
                    // Remember the statement, so that its retry does not wait for the cluster
                    // again.
                    view.freshness.record_refusal(snapshot.store(), purpose);
                }
                let reading = Reading {
                    snapshot,
                    lock,
                    refused,
                    waited,
                };
                (ConnectionState::Reading(reading), Err(error))
            }
        }
    }

    /// Starts a write transaction at RESERVED, abandoning any unfinished multi-database commit.
    pub(crate) fn begin(self) -> ConnectionState {
        match self.withdraw() {
            ConnectionState::Reserved(Reserved {
                snapshot,
                lock,
                mut write_state,
            }) => {
                // The pages that were already read need not be verified again by the commit.
                let transaction =
                    Transaction::after_reading(snapshot, std::mem::take(&mut write_state.verified));
                ConnectionState::Writing(Writing {
                    transaction,
                    lock,
                    write_state,
                })
            }
            other => other,
        }
    }

    /// Withdraws from a multi-database commit.
    fn withdraw(self) -> ConnectionState {
        match self {
            ConnectionState::Joined(joined) => joined.withdraw(),
            other => other,
        }
    }

    /// Downgrades to SHARED: discards uncommitted writes and releases the write lock.
    pub(crate) fn stop_writing(self) -> ConnectionState {
        // `withdraw` leaves a commit over several databases, if the connection has joined one.
        let (snapshot, mut lock, refused) = match self.withdraw() {
            ConnectionState::Reading(Reading {
                snapshot,
                lock,
                refused,
                ..
            }) => (snapshot, lock, refused),
            ConnectionState::Reserved(Reserved { snapshot, lock, .. }) => {
                (snapshot, Some(lock), false)
            }
            ConnectionState::Writing(Writing {
                transaction, lock, ..
            }) => (transaction.base().clone(), Some(lock), false),
            other => return other,
        };
        if let Some(lock) = &mut lock {
            lock.release();
        }
        let state = ConnectionState::Reading(Reading {
            snapshot,
            lock,
            refused,
            waited: Duration::ZERO,
        });
        // A failure is harmless, because nothing was committed on top of the lost version.
        let _ = state.await_reads_published(ROLLBACK_TIMEOUT);
        state
    }

    /// Releases all locks. Returns the queue ticket if the last request for the write lock was
    /// refused.
    pub(crate) fn unlock(self) -> (ConnectionState, Option<Arc<QueueTicket>>) {
        match self.stop_writing() {
            ConnectionState::Reading(Reading { lock, refused, .. }) => {
                let ticket = match &lock {
                    Some(lock) if refused => Some(lock.ticket().clone()),
                    _ => None,
                };
                (ConnectionState::Unlocked(lock), ticket)
            }
            ConnectionState::Broken => (ConnectionState::Unlocked(None), None),
            other => (other, None),
        }
    }
}

/// Pins the snapshot for a new transaction. A connection at the front of the writer queue takes the
/// write lock first, so that its snapshot cannot become stale.
fn pin(
    lock: &mut Option<WriteLock>,
    view: &mut View,
    purpose: &dyn Fn() -> LockPurpose,
) -> Result<Snapshot, ConnectionError> {
    // This is `Some` only if the connection has just waited in the writer queue.
    let remaining_wait = lock
        .as_ref()
        .and_then(|lock| lock.ticket().remaining_wait());
    view.catch_up_for(purpose, remaining_wait.is_some())?;
    if let Some(lock) = lock
        && let Some(time_left) = remaining_wait
        && lock.try_acquire()?
    {
        // Ask for the lease, for as long as the busy handler would still have slept. The
        // transaction may be read-only, so errors are reported only when it requests the write
        // lock.
        if lock
            .extend_to_cluster(LeaseAttempt::InsteadOfSleep(time_left))
            .unwrap_or(false)
        {
            let snapshot = match view.store().appender().snapshot_to_write(view.branch()) {
                Ok(snapshot) => snapshot,
                Err(error) => {
                    lock.release();
                    return Err(error.into());
                }
            };
            if has_committed_schema(&snapshot, view, time_left) {
                return Ok(snapshot);
            }
        }
        lock.release();
    }
    // Read the newest published version, without the write lock.
    view.pin()
}

/// Waits until the snapshot's schema is committed, and returns true if it is. SQLite caches a
/// schema by its cookie, and another schema could reuse the cookie of a lost one.
fn has_committed_schema(snapshot: &Snapshot, view: &mut View, timeout: Duration) -> bool {
    // Without a truncation count, everything in the snapshot is already published.
    let Some(truncations) = snapshot.truncations() else {
        return true;
    };
    let committed_cookie = view.newest().ok().and_then(|newest| schema_cookie(&newest));
    if committed_cookie.is_some() && committed_cookie == schema_cookie(snapshot) {
        return true;
    }
    let appender = snapshot.store().appender();
    appender
        .publish_within(timeout, snapshot.version(), truncations)
        .is_ok()
}

/// Takes the branch's lock, unless the snapshot is no longer its head. After a failure, the
/// released lock is in `kept_lock`, for the connection's next attempt.
fn reserve(
    snapshot: &Snapshot,
    kept_lock: &mut Option<WriteLock>,
    view: &mut View,
    waited: Duration,
) -> Result<WriteLock, ConnectionError> {
    let store = snapshot.store();
    let branch = snapshot.branch();
    let mut lock = match kept_lock.take() {
        Some(lock) => lock,
        None => store.write_lock(branch)?,
    };
    match lock_head(&mut lock, snapshot, view, waited) {
        Ok(()) => Ok(lock),
        Err(error) => {
            lock.release();
            *kept_lock = Some(lock);
            Err(error)
        }
    }
}

/// Takes the lock and the lease, and checks the snapshot. After an error, the caller releases both.
fn lock_head(
    lock: &mut WriteLock,
    snapshot: &Snapshot,
    view: &mut View,
    waited: Duration,
) -> Result<(), ConnectionError> {
    let store = snapshot.store();
    let precedes_snapshot = lock.is_held();
    // The lock is already held if `pin` has taken it at the front of the queue.
    if !precedes_snapshot {
        let is_taken =
            lock.try_acquire()? && lock.extend_to_cluster(LeaseAttempt::AfterSnapshot(waited))?;
        if !is_taken {
            return Err(ConnectionError::Busy {
                holder: lock.holder(),
            });
        }
    }

    // On a node, catching up may have been postponed until now, and may bring newer commits.
    let has_caught_up = view.freshness.after_write_lock(store)?;
    if precedes_snapshot && !has_caught_up {
        // The snapshot was taken under the lock, so it is still the head.
        return Ok(());
    }
    // `None` means that the snapshot is still the newest version of the branch.
    let Some(head) = store.appender().conflicting_head(snapshot)? else {
        return Ok(());
    };
    // This counts as a refusal, so the connection keeps its claim to a slot in the queue.
    lock.release_stale();
    Err(ConnectionError::Stale {
        base: snapshot.version(),
        head,
    })
}

impl Writing {
    /// Reacquires the write lock for a commit if necessary. The lock passes early to waiting
    /// writers, and in exclusive locking mode SQLite does not request it again.
    pub(crate) fn hold_lock(&mut self) -> Result<(), ConnectionError> {
        if self.lock.is_held() {
            return Ok(());
        }
        self.lock.acquire()?;
        let base = self.transaction.base();
        // Another writer has committed while the lock was away.
        if let Some(head) = base.store().appender().conflicting_head(base)? {
            let base = base.version();
            self.lock.release();
            return Err(ConnectionError::StaleExclusive { base, head });
        }
        Ok(())
    }

    /// Returns to RESERVED after a rollback or an empty transaction.
    pub(crate) fn undone(self) -> ConnectionState {
        let Writing {
            transaction,
            lock,
            write_state,
        } = self;
        ConnectionState::Reserved(Reserved {
            snapshot: transaction.base().clone(),
            lock,
            write_state,
        })
    }
}

impl Joined {
    pub(crate) fn new(member: SharedMember, snapshot: Snapshot, write_state: WriteState) -> Joined {
        Joined {
            snapshot,
            member,
            write_state,
        }
    }

    /// Removes this database's member from the multi-database commit. No other code removes it.
    fn leave(self) -> Option<(Member, WriteState)> {
        if let Some(registration) = &self.write_state.registration {
            registration.leave();
        }
        let member = self.member.lock().take();
        member.map(|member| (member, self.write_state))
    }

    /// Completes a multi-database commit. All changed databases are synced by now, so members that
    /// still wait for an unchanged writer are committed here.
    pub(crate) fn finish(self, view: &mut View) -> Transition {
        let is_waiting = self
            .member
            .lock()
            .as_ref()
            .is_some_and(|member| member.version.is_none());
        if is_waiting
            && let Some(registration) = &self.write_state.registration
            && let Err(error) = registration.commit_synced()
        {
            return (ConnectionState::Joined(self), Err(error));
        }
        match self.leave() {
            Some((member, write_state)) => finish(member, write_state, view),
            None => (ConnectionState::Broken, Err(ConnectionError::Broken)),
        }
    }

    /// Leaves the commit, and returns to RESERVED on the base version.
    fn withdraw(self) -> ConnectionState {
        let snapshot = self.snapshot.clone();
        match self.leave() {
            Some((Member { lock, .. }, write_state)) => ConnectionState::Reserved(Reserved {
                snapshot,
                lock,
                write_state,
            }),
            None => ConnectionState::Broken,
        }
    }
}

/// Moves the connection to the committed version, or back to its base if nothing was committed.
pub(crate) fn finish(member: Member, mut write_state: WriteState, view: &mut View) -> Transition {
    let Member {
        transaction,
        lock,
        version,
        ..
    } = member;
    let base = transaction.base();
    let (snapshot, outcome) = match version {
        Some(version) => {
            write_state.committed = true;
            let has_shrunk = transaction.page_count() < base.page_count();
            // Keep the larger snapshot, because SQLite rolls back if another database's commit
            // fails.
            write_state.shortened = has_shrunk.then(|| base.clone());
            // A cluster's node may have acknowledged the commit before a quorum has it.
            let committed = match lock.take_unconfirmed() {
                Some(pending) => view.acknowledged_early(version, pending, &lock),
                None => view.committed(version, &lock),
            };
            match committed {
                Ok(snapshot) => (snapshot, Ok(())),
                Err(error) => (base.clone(), Err(error)),
            }
        }
        None => (base.clone(), Ok(())),
    };
    let reserved = Reserved {
        snapshot,
        lock,
        write_state,
    };
    (ConnectionState::Reserved(reserved), outcome)
}
