//! Decides when a transaction on a cluster's node must wait until the node has caught up.
//!
//! SQLite takes a shared lock for three purposes, which need different answers from a node that may
//! be behind. See docs/design/cluster.md#reads.
//!
//! ```text
//!   a statement that reads     waits, and then fails
//!   a statement that writes    waits once, and then is busy; its retries do not wait again
//!   no statement               waits, and then may load the schema, since the statement to be
//!                              compiled may start the node. The backup API's reads fail.
//! ```
//!
//! The error `NotCurrent` means that such a wait has failed, and its `is_final` that a retry is
//! pointless. `NoLeader` reaches SQLite as a busy database, so its busy handler retries.

use std::sync::Arc;
use std::time::Duration;

use maniac_store::{Store, StoreError};

/// A statement that runs again after a longer time than this is not a busy handler's retry.
const MAX_RETRY_GAP: Duration = Duration::from_secs(1);

/// How old the state may be that a transaction reads on a node. A standalone store ignores it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadLevel {
    /// Whatever the node has.
    #[default]
    Local,
    /// The node must be current, which it confirms in the background.
    Bounded,
    /// The transaction sees everything that was committed this long ago. Zero is linearizable.
    Within(Duration),
}

impl ReadLevel {
    /// Waits until the store's node satisfies this level.
    ///
    /// # Errors
    /// `NotCurrent` if that takes too long, and `Cluster` if the store was deleted or replaced.
    pub fn catch_up(self, store: &Arc<Store>) -> Result<(), StoreError> {
        match self {
            ReadLevel::Local => Ok(()),
            ReadLevel::Bounded => store.replication_target().wait_until_current(),
            ReadLevel::Within(age) => store.replication_target().read_within(age),
        }
    }
}

/// The purpose for which the host asks for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockPurpose {
    /// No statement is running. The host loads the schema in order to compile one, or copies the
    /// database with the backup API.
    NoStatement,
    /// A statement that only reads.
    Read,
    /// A statement that writes, identified by a hash of its text.
    Write(u64),
}

/// The last failed attempt of a statement that writes.
struct Refusal {
    /// The hash of the statement's text.
    statement: u64,
    at: Duration,
    /// The reason why the node could not catch up, or `None` if the write lock was refused.
    not_current: Option<String>,
}

/// A connection's read level, and what its earlier waits have found.
#[derive(Default)]
pub(crate) struct Freshness {
    pub level: ReadLevel,
    refusal: Option<Refusal>,
    /// True if the transaction must still catch up, once it has the write lock.
    is_deferred: bool,
    /// Set if the transaction may only load the schema, to the reason why the node is behind.
    schema_only: Option<String>,
}

impl Freshness {
    /// Waits until the node satisfies the read level.
    pub(crate) fn catch_up(&mut self, store: &Arc<Store>) -> Result<(), StoreError> {
        self.is_deferred = false;
        self.level.catch_up(store)
    }

    /// Catches up before a transaction takes its snapshot, as far as its purpose needs that.
    /// `is_woken` is true if the busy handler has just slept in the write queue.
    pub(crate) fn before_snapshot(
        &mut self,
        store: &Arc<Store>,
        purpose: &dyn Fn() -> LockPurpose,
        is_woken: bool,
    ) -> Result<(), StoreError> {
        let is_satisfied = match self.level {
            ReadLevel::Local => true,
            ReadLevel::Bounded => store.cluster_node().is_current(),
            // Only a store outside any cluster satisfies this level without asking the leader.
            ReadLevel::Within(_) => !store.is_replica(),
        };
        self.schema_only = None;
        if is_satisfied {
            self.is_deferred = false;
            return Ok(());
        }
        match purpose() {
            LockPurpose::NoStatement if self.level == ReadLevel::Bounded => {
                self.schema_only = self.wait_for_expected_node(store);
                Ok(())
            }
            LockPurpose::NoStatement | LockPurpose::Read => self.catch_up(store),
            LockPurpose::Write(statement) => self.before_write(store, statement, is_woken),
        }
    }

    /// Catches up if a node runs or is about to start. Returns the reason if it stays behind.
    fn wait_for_expected_node(&mut self, store: &Arc<Store>) -> Option<String> {
        if !store.cluster_node().is_expected() {
            return Some("no process runs this node".into());
        }
        match self.catch_up(store) {
            Ok(()) => None,
            Err(StoreError::NotCurrent { reason, .. }) => Some(reason),
            Err(error) => Some(error.to_string()),
        }
    }

    /// Returns true if the transaction has begun although the node may be behind.
    pub(crate) fn is_schema_only(&self) -> bool {
        self.schema_only.is_some()
    }

    /// Fails if such a transaction reads a page for anything but the schema. SQLite reads that with
    /// a statement, except for the first page.
    pub(crate) fn check_page_read(
        &self,
        store: &Store,
        purpose: &dyn Fn() -> LockPurpose,
    ) -> Result<(), StoreError> {
        if self.is_schema_only() && purpose() == LockPurpose::NoStatement {
            self.check_current(store)?;
        }
        Ok(())
    }

    /// Fails if the transaction has begun although the node may be behind.
    pub(crate) fn check_current(&self, store: &Store) -> Result<(), StoreError> {
        match &self.schema_only {
            Some(reason) => Err(StoreError::NotCurrent {
                path: store.path().to_owned(),
                reason: reason.clone(),
                is_final: false,
            }),
            None => Ok(()),
        }
    }

    /// Catches up for a statement that writes. A failure that may pass becomes `NoLeader`, and is
    /// remembered so that the statement's retries do not wait again.
    fn before_write(
        &mut self,
        store: &Arc<Store>,
        statement: u64,
        is_woken: bool,
    ) -> Result<(), StoreError> {
        let is_retry = |refusal: &Refusal| {
            refusal.statement == statement && now(store) < refusal.at + MAX_RETRY_GAP
        };
        let reason = match self.refusal.take().filter(is_retry) {
            Some(Refusal {
                not_current: None, ..
            }) => {
                // The last attempt was refused only the write lock. Asking the leader now would
                // take longer than this writer's turn in the queue lasts. If the queue has not
                // woken it, this may be a new run of the statement, which must catch up once it has
                // the lock.
                self.is_deferred |= !is_woken;
                return Ok(());
            }
            // The last attempt has already timed out, and the node is still behind.
            Some(Refusal {
                not_current: Some(reason),
                ..
            }) if !store.cluster_node().is_current() => reason,
            _ => match self.catch_up(store) {
                Err(StoreError::NotCurrent {
                    reason,
                    is_final: false,
                    ..
                }) => reason,
                outcome => return outcome,
            },
        };
        self.refusal = Some(Refusal {
            statement,
            at: now(store),
            not_current: Some(reason.clone()),
        });
        Err(StoreError::NoLeader { reason })
    }

    /// Records that a statement did not get the write lock, so that its retry is recognized.
    pub(crate) fn record_refusal(&mut self, store: &Store, purpose: &dyn Fn() -> LockPurpose) {
        if store.is_replica()
            && let LockPurpose::Write(statement) = purpose()
        {
            self.refusal = Some(Refusal {
                statement,
                at: now(store),
                not_current: None,
            });
        }
    }

    /// Completes a deferred catch-up under the write lock. Returns true if there was one.
    pub(crate) fn after_write_lock(&mut self, store: &Arc<Store>) -> Result<bool, StoreError> {
        self.refusal = None;
        if !self.is_deferred {
            return Ok(false);
        }
        match self.catch_up(store) {
            Err(StoreError::NotCurrent {
                reason,
                is_final: false,
                ..
            }) => Err(StoreError::NoLeader { reason }),
            Err(error) => Err(error),
            Ok(()) => Ok(true),
        }
    }
}

fn now(store: &Store) -> Duration {
    Duration::from_nanos(store.disk().monotonic_ns())
}
