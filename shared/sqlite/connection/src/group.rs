//! Transactions that span several attached databases.
//!
//! SQLite creates a super-journal, syncs each database with its name, and commits by deleting it.
//! The databases therefore wait in a group of that name, and the deletion commits them together. A
//! plain file in the same transaction has its own journal, so a crash between its commit and the
//! store's leaves only one of them committed. The module `peers` handles transactions without a
//! visible super-journal.

use std::collections::HashMap;
use std::sync::Arc;

use maniac_base::{PageNo, Version};
use maniac_store::{Commit, Durability, Transaction, WriteLock};
use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::capture::{Capture, Captured};
use crate::committer::Committer;
use crate::error::ConnectionError;

/// One database's prepared part of a transaction, between its sync and the commit.
pub(crate) struct Member {
    pub transaction: Transaction,
    pub lock: WriteLock,
    /// The pages that differ from the base version.
    pub changed: Vec<PageNo>,
    /// The row changes for the log entry.
    pub captured: Captured,
    /// Keeps the branch's tracker, which maps pages to b-trees for the next commit.
    pub capture: Arc<Capture>,
    pub durability: Durability,
    pub committer: Arc<dyn Committer>,
    /// Set by the commit.
    pub version: Option<Version>,
}

/// A member shared by its group and its database, which removes it on completion or rollback.
pub(crate) type SharedMember = Arc<Mutex<Option<Member>>>;

/// Members by the name of their group. A *group* collects the members that share a super-journal.
#[derive(Default)]
pub(crate) struct Groups(Mutex<HashMap<Vec<u8>, Vec<SharedMember>>>);

impl Groups {
    /// Creates an empty group when SQLite creates its super-journal.
    pub(crate) fn open(&self, name: &[u8]) {
        self.0.lock().insert(name.to_vec(), Vec::new());
    }

    /// Adds a member to the named group. Returns the member if no such group exists.
    pub(crate) fn join(&self, name: &[u8], member: Member) -> Result<SharedMember, Box<Member>> {
        match self.0.lock().get_mut(name) {
            Some(members) => {
                let shared = Arc::new(Mutex::new(Some(member)));
                members.push(shared.clone());
                Ok(shared)
            }
            None => Err(Box::new(member)),
        }
    }

    /// Discards a group without committing it.
    pub(crate) fn close(&self, name: &[u8]) {
        self.0.lock().remove(name);
    }

    /// Commits and removes a group. A name that has no group is ignored.
    pub(crate) fn commit(&self, name: &[u8]) -> Result<(), ConnectionError> {
        let members = self.0.lock().remove(name);
        match members {
            Some(members) => commit_all(&members),
            None => Ok(()),
        }
    }
}

/// Commits the members, atomically within each store.
pub(crate) fn commit_all(members: &[SharedMember]) -> Result<(), ConnectionError> {
    let mut members: Vec<_> = members.iter().map(|member| member.lock()).collect();
    // A database that rolled back has removed its member.
    let mut remaining: Vec<&mut Member> = members
        .iter_mut()
        .filter_map(|member| member.as_mut())
        .collect();
    // Cluster stores commit first, because they can still report a write conflict.
    remaining.sort_by_key(|member| !member.transaction.base().store().is_replica());

    let mut committed_store = None;
    while let Some(first) = remaining.first() {
        let store = first.transaction.base().store().clone();
        // Commit all members of the first remaining store together.
        let (mut of_store, others): (Vec<_>, Vec<_>) = remaining
            .into_iter()
            .partition(|member| Arc::ptr_eq(member.transaction.base().store(), &store));
        if let Err(error) = commit_together(&mut of_store) {
            // After a partial commit, the error must not invite a retry.
            if let Some(committed) = committed_store
                && error.is_busy()
            {
                return Err(ConnectionError::PartialCommit {
                    committed,
                    cause: Box::new(error),
                });
            }
            return Err(error);
        }
        committed_store = Some(store.path().to_owned());
        remaining = others;
    }
    Ok(())
}

/// Atomically commits transactions on branches of one store.
pub(crate) fn commit_together(members: &mut [&mut Member]) -> Result<(), ConnectionError> {
    let Some(committer) = members.first().map(|member| member.committer.clone()) else {
        return Ok(());
    };
    // Take the trackers' updates out first, because `commits` borrows the members.
    let mut trackers: SmallVec<[_; 1]> = members
        .iter_mut()
        .map(|member| {
            (
                member.capture.clone(),
                member.captured.tracker_update.take(),
            )
        })
        .collect();
    let commits: SmallVec<[_; 1]> = members
        .iter()
        .map(|member| Commit {
            transaction: &member.transaction,
            lock: &member.lock,
            changed: &member.changed,
            payload: &member.captured.payload,
        })
        .collect();
    let durability = members
        .iter()
        .map(|member| member.durability)
        .reduce(stricter)
        .unwrap_or_default();

    // Advance the trackers as soon as the versions are assigned, because the locks may then pass to
    // the next writer.
    let versions = committer.commit(&commits, durability, &mut |versions, truncations| {
        for ((capture, tracker), version) in trackers.iter_mut().zip(versions) {
            capture.advance(tracker.take(), *version, truncations);
        }
    })?;
    // End the borrow of the members.
    drop(commits);
    for (member, version) in members.iter_mut().zip(versions) {
        member.version = Some(version);
    }
    Ok(())
}

/// Returns the higher durability, in the order `Off`, `Normal`, `Full`.
fn stricter(one: Durability, other: Durability) -> Durability {
    if one == Durability::Full || other == Durability::Off {
        one
    } else {
        other
    }
}
