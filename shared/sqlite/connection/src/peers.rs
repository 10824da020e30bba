//! The databases of one connection that write in the same transaction.
//!
//! If the connection's main database is a store, this VFS sees the super-journal; see `group`.
//! Otherwise it does not. SQLite still takes EXCLUSIVE on every database that it writes, syncs them
//! all, and only then ends their transactions:
//!
//! ```text
//!   lock(EXCLUSIVE) a, b     commit a         commit b              finish_commit a, b
//!   known as writers         a waits for b    both are committed    both advance
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use crate::error::ConnectionError;
use crate::group::{Member, SharedMember, commit_all};

/// A flag that is true while the host has a journal open for a database. It implies that pages have
/// changed and that a commit will sync them.
pub type Journalled = Arc<AtomicBool>;

/// An opaque identifier of a host connection, which may have several databases attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ConnectionId(pub usize);

/// A database that has EXCLUSIVE.
struct Writer {
    journalled: Journalled,
    /// Synced, and waiting for the others.
    member: Option<SharedMember>,
}

/// Writers by their connection.
#[derive(Default)]
pub(crate) struct Writers(Mutex<FxHashMap<ConnectionId, SmallVec<[Writer; 1]>>>);

/// Registers a database as a writer of its connection until it is dropped.
pub(crate) struct WriterRegistration {
    writers: Arc<Writers>,
    connection: ConnectionId,
    journalled: Journalled,
}

/// How a member commits.
#[allow(clippy::large_enum_variant, reason = "it is taken apart at once")]
pub(crate) enum Joining {
    /// The member commits by itself.
    Alone(Member),
    /// The member waits for the other writers to sync.
    Waits(SharedMember),
    /// The member was the last to sync, so the listed members commit now.
    Last(SharedMember, Vec<SharedMember>),
}

impl WriterRegistration {
    /// Registers a database that has taken EXCLUSIVE.
    pub(crate) fn new(
        writers: Arc<Writers>,
        connection: ConnectionId,
        journalled: Journalled,
    ) -> WriterRegistration {
        let writer = Writer {
            journalled: journalled.clone(),
            member: None,
        };
        writers.0.lock().entry(connection).or_default().push(writer);
        WriterRegistration {
            writers,
            connection,
            journalled,
        }
    }

    /// Adds a synced member, and decides whether it must wait for the connection's other writers.
    /// `has_foreign_super_journal` is true if the transaction has a super-journal in another VFS.
    pub(crate) fn join(&self, member: Member, has_foreign_super_journal: bool) -> Joining {
        let mut connections = self.writers.0.lock();
        let Some(writers) = connections.get_mut(&self.connection) else {
            return Joining::Alone(member);
        };

        // Without journals, it is unknown until the second phase which writers have changes, so
        // wait for all of them. That is not possible if another VFS owns the super-journal, because
        // the last sync is then the last call that can fail the commit.
        let waits_for_all = !has_foreign_super_journal && !self.journalled.load(Ordering::Relaxed);
        let others = || writers.iter().filter(|writer| !self.is(writer));
        // A writer without a member has not synced yet. If it has a journal, it has changed pages.
        let must_wait = others().any(|writer| {
            writer.member.is_none() && (waits_for_all || writer.journalled.load(Ordering::Relaxed))
        });
        // No other writer is expected or waiting.
        if !must_wait && others().all(|writer| writer.member.is_none()) {
            return Joining::Alone(member);
        }

        let shared = Arc::new(Mutex::new(Some(member)));
        for writer in writers.iter_mut().filter(|writer| self.is(writer)) {
            writer.member = Some(shared.clone());
        }
        if must_wait {
            Joining::Waits(shared)
        } else {
            Joining::Last(shared, synced(writers))
        }
    }

    /// Commits the connection's members that are synced.
    pub(crate) fn commit_synced(&self) -> Result<(), ConnectionError> {
        let ready = match self.writers.0.lock().get(&self.connection) {
            Some(writers) => synced(writers),
            None => Vec::new(),
        };
        self.commit(&ready)
    }

    /// Commits the given members, atomically within each store.
    pub(crate) fn commit(&self, members: &[SharedMember]) -> Result<(), ConnectionError> {
        let outcome = commit_all(members);
        // A later commit must not include the members of a failed one.
        if outcome.is_err()
            && let Some(writers) = self.writers.0.lock().get_mut(&self.connection)
        {
            for writer in writers.iter_mut() {
                writer.member = None;
            }
        }
        outcome
    }

    /// Withdraws the database from a multi-database commit.
    pub(crate) fn leave(&self) {
        if let Some(writers) = self.writers.0.lock().get_mut(&self.connection) {
            for writer in writers.iter_mut().filter(|writer| self.is(writer)) {
                writer.member = None;
            }
        }
    }

    /// Returns true if `writer` is this registration's entry, which its flag identifies.
    fn is(&self, writer: &Writer) -> bool {
        Arc::ptr_eq(&writer.journalled, &self.journalled)
    }
}

/// Returns the members of the writers that are synced and wait for the commit.
fn synced(writers: &[Writer]) -> Vec<SharedMember> {
    writers
        .iter()
        .filter_map(|writer| writer.member.clone())
        .collect()
}

impl Drop for WriterRegistration {
    fn drop(&mut self) {
        let mut connections = self.writers.0.lock();
        if let Some(writers) = connections.get_mut(&self.connection) {
            writers.retain(|writer| !self.is(writer));
            if writers.is_empty() {
                connections.remove(&self.connection);
            }
        }
    }
}
