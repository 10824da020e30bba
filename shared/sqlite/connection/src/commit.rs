//! The two phases of a commit, as SQLite signals them to a file.
//!
//! In the first phase (`commit`), SQLite syncs each database that it has written, and the version
//! is normally made then. The second (`finish_commit`) follows when all are synced. If the
//! transaction spans several databases, each one's [`Member`] waits for the others.

use std::mem;
use std::time::Duration;

use maniac_base::{PageNo, PageSource};
use maniac_store::{Durability, Payload};

use crate::capture::Captured;
use crate::database::Database;
use crate::error::ConnectionError;
use crate::group::{Member, commit_together};
use crate::page_one::{self, schema_cookie};
use crate::peers::Joining;
use crate::reused_ids::CommitPages;
use crate::state::{ConnectionState, Joined, Transition, WriteState, Writing, finish};

impl Database {
    /// Commits the transaction after the host has written all its pages, or prepares it to commit
    /// with other databases: those of the same `group` (see `Process::open_group`), or else those
    /// of the same connection that hold EXCLUSIVE.
    ///
    /// SQLite also calls this in a rollback, after restoring all old pages except free ones. A
    /// rollback is recognized by an unchanged page 1, which every commit modifies.
    ///
    /// # Errors
    /// Fails if the pages cannot be read, or as [`Committer::commit`](crate::Committer::commit)
    /// does.
    pub fn commit(&mut self, group: Option<&[u8]>) -> Result<(), ConnectionError> {
        self.transition(|state, database| match state {
            ConnectionState::Writing(writing) => database.propose(writing, group),
            ConnectionState::Broken => (ConnectionState::Broken, Err(ConnectionError::Broken)),
            // Nothing has been written, or the transaction is already prepared.
            other => (other, Ok(())),
        })
    }

    /// Completes the commit after all databases of the transaction have been synced.
    ///
    /// # Errors
    /// Fails if a deferred commit fails, or if a version that the transaction read was lost.
    pub fn finish_commit(&mut self) -> Result<(), ConnectionError> {
        let outcome = self.transition(|state, database| match state {
            ConnectionState::Joined(joined) => joined.finish(&mut database.view),
            ConnectionState::Broken => (ConnectionState::Broken, Err(ConnectionError::Broken)),
            // This database is unchanged, but the version that it read must still be committed.
            other => {
                let published = other.await_reads_published(Duration::MAX);
                (other, published)
            }
        });
        if let Some(write_state) = self.state.write_state() {
            // No rollback can follow now, so the pages that the commit has cut off are not needed.
            write_state.shortened = None;
        }
        outcome
    }

    /// Commits a transaction, or makes it wait for the other databases that commit with it.
    fn propose(&mut self, mut writing: Writing, group: Option<&[u8]>) -> Transition {
        // The comparison with the base version is valid only under the write lock.
        if let Err(error) = writing.hold_lock() {
            return match writing.transaction.is_undone() {
                // The pages equal the base again. This is a rollback, which needs no lock.
                Ok(true) => (writing.undone(), Ok(())),
                _ => (ConnectionState::Writing(writing), Err(error)),
            };
        }
        let (changed, captured) = match self.prepare(&mut writing) {
            Ok(Some(ready)) => ready,
            // SQLite has rolled the transaction back, so there is nothing to commit.
            Ok(None) => return (writing.undone(), Ok(())),
            Err(error) => return (ConnectionState::Writing(writing), Err(error)),
        };

        let Writing {
            transaction,
            lock,
            write_state,
        } = writing;
        let snapshot = transaction.base().clone();
        let capture = self.capture.clone();
        let committer = self.committer.clone();
        // A cluster may lose an uncommitted entry, and SQLite would keep using its cached schema.
        // So a schema change is never acknowledged early.
        let is_at_risk =
            self.store().is_replica() && schema_cookie(&transaction) != schema_cookie(&snapshot);
        let durability = if is_at_risk {
            Durability::Full
        } else {
            self.durability
        };
        let member = Member {
            transaction,
            lock,
            changed,
            captured,
            capture,
            durability,
            committer,
            version: None,
        };

        // `committed` means that SQLite has kept the lock since an earlier commit, as in its
        // exclusive locking mode. This call may then be a rollback, which has no second phase, and
        // so must not wait for other databases.
        let may_be_rollback = write_state.committed && group.is_none() && changes_nothing(&member);
        let joining = if may_be_rollback {
            Joining::Alone(member)
        } else {
            self.join(member, &write_state, group)
        };
        match joining {
            Joining::Alone(mut member) => match commit_together(&mut [&mut member]) {
                Ok(()) => finish(member, write_state, &mut self.view),
                Err(error) => {
                    // Keep the transaction, which SQLite will roll back or commit again.
                    let writing = Writing {
                        transaction: member.transaction,
                        lock: member.lock,
                        write_state,
                    };
                    (ConnectionState::Writing(writing), Err(error))
                }
            },
            Joining::Waits(member) => (
                ConnectionState::Joined(Joined::new(member, snapshot, write_state)),
                Ok(()),
            ),
            // This database was the last to sync, so it commits those that have waited too.
            Joining::Last(member, members) => {
                let outcome = match &write_state.registration {
                    Some(registration) => registration.commit(&members),
                    None => Ok(()),
                };
                (
                    ConnectionState::Joined(Joined::new(member, snapshot, write_state)),
                    outcome,
                )
            }
        }
    }

    /// Adds a member to the named group if that exists, and otherwise to its connection's writers.
    fn join(&self, member: Member, write_state: &WriteState, group: Option<&[u8]>) -> Joining {
        let member = match group {
            Some(name) => match self.process.groups.join(name, member) {
                Ok(shared) => return Joining::Waits(shared),
                // No such group is open in this process, so the member is handed back.
                Err(member) => *member,
            },
            None => member,
        };
        match &write_state.registration {
            // A name without a group means that another VFS owns the super-journal.
            Some(registration) => registration.join(member, group.is_some()),
            None => Joining::Alone(member),
        }
    }

    /// Returns the changed pages and rows, or `None` if the transaction was rolled back.
    fn prepare(
        &mut self,
        writing: &mut Writing,
    ) -> Result<Option<(Vec<PageNo>, Captured)>, ConnectionError> {
        let Writing {
            transaction,
            write_state,
            ..
        } = writing;
        // `shortened` is the snapshot before a commit that shrank the database. SQLite truncates a
        // file only after the commit, so its rollback assumes that the pages after the new end
        // still exist. Put them back if the old size returns.
        if let Some(before) = &write_state.shortened
            && before.page_count() == transaction.page_count()
        {
            for no in (transaction.base().page_count() + 1..=before.page_count()).map(PageNo) {
                transaction.write(no, &before.page(no)?)?;
            }
        }

        // In exclusive locking mode, SQLite increments the change counter only for the first commit
        // under a lock, but other readers depend on it.
        if write_state.committed && !transaction.changed()?.is_empty() {
            page_one::count_change(transaction)?;
        }
        // Cut off the pages beyond the count in the header, which SQLite does only after the
        // commit.
        page_one::fit_to_header(transaction)?;

        // Every commit modifies page 1, so a transaction that leaves it unchanged is a rollback.
        let changed = transaction.changed()?;
        let rolled_back =
            changed.first() != Some(&PageNo(1)) && transaction.base().page_count() > 0;
        if rolled_back || transaction.is_empty() {
            return Ok(None);
        }

        let mut captured =
            self.capture
                .decode(transaction, &changed, &mut self.hints, self.process.warn)?;
        // Record the source of a merge, or the version whose rows an undo has restored.
        captured.payload.merged = self.merged;
        captured.payload.restored = self.restored;
        // A merge and an undo keep their own account of the rows that they write.
        if self.merged.is_none() && self.restored.is_none() {
            let mut reused_ids = self.insert_watch.take_reused_ids(CommitPages {
                before: &transaction.before(),
                after: transaction,
                written: &changed,
            });
            reused_ids.extend(mem::take(&mut self.reused_ids));
            captured.payload.reused_ids = reused_ids;
        }
        Ok(Some((changed, captured)))
    }
}

/// Returns true if rows, schema and settings are unchanged, although pages differ.
fn changes_nothing(member: &Member) -> bool {
    let transaction = &member.transaction;
    let Payload {
        schema,
        changeset,
        derived,
        merged,
        ..
    } = &member.captured.payload;
    // A `derived` payload has no changeset, so it does not show whether rows have changed.
    schema.is_empty()
        && changeset.is_empty()
        && !derived
        && merged.is_none()
        && page_one::settings(transaction) == page_one::settings(transaction.base())
}
