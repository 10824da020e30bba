//! The two phases of a commit, as SQLite signals them to a file.

use std::time::Duration;

use maniac_base::{PageNo, PageSource};
use maniac_store::{Durability, Payload};

use crate::capture::Captured;
use crate::database::Database;
use crate::error::ConnectionError;
use crate::group::{Member, commit_together};
use crate::page_one::{self, schema_cookie};
use crate::peers::Joining;
use crate::state::{Joined, State, Step, WriteState, Writing, finish};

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
            State::Writing(writing) => database.propose(writing, group),
            State::Broken => (State::Broken, Err(ConnectionError::Broken)),
            other => (other, Ok(())),
        })
    }

    /// Completes the commit after all databases of the transaction have been synced.
    ///
    /// # Errors
    /// Fails if a deferred commit fails, or if a version that the transaction read was lost.
    pub fn finish_commit(&mut self) -> Result<(), ConnectionError> {
        let over = self.transition(|state, database| match state {
            State::Joined(joined) => joined.finish(&mut database.view),
            State::Broken => (State::Broken, Err(ConnectionError::Broken)),
            // This database is unchanged, but the version that it read must still be committed.
            other => {
                let published = other.await_reads_published(Duration::MAX);
                (other, published)
            }
        });
        if let Some(write_state) = self.state.write_state() {
            write_state.shortened = None;
        }
        over
    }

    fn propose(&mut self, mut writing: Writing, group: Option<&[u8]>) -> Step {
        // The comparison with the base version is valid only under the write lock.
        if let Err(error) = writing.hold_lock() {
            return match writing.transaction.is_undone() {
                Ok(true) => (writing.undone(), Ok(())),
                _ => (State::Writing(writing), Err(error)),
            };
        }
        let (changed, captured) = match self.prepare(&mut writing) {
            Ok(Some(ready)) => ready,
            Ok(None) => return (writing.undone(), Ok(())),
            Err(error) => return (State::Writing(writing), Err(error)),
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
        // In exclusive locking mode this may be a rollback. A rollback has no second phase, so it
        // must not wait for other databases.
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
                    let Member {
                        transaction, lock, ..
                    } = member;
                    (
                        State::Writing(Writing {
                            transaction,
                            lock,
                            write_state,
                        }),
                        Err(error),
                    )
                }
            },
            Joining::Waits(member) => (
                State::Joined(Joined::new(member, snapshot, write_state)),
                Ok(()),
            ),
            Joining::Last(member, all) => {
                let outcome = write_state
                    .registration
                    .as_ref()
                    .map_or(Ok(()), |registration| registration.commit(&all));
                (
                    State::Joined(Joined::new(member, snapshot, write_state)),
                    outcome,
                )
            }
        }
    }

    fn join(&self, member: Member, write_state: &WriteState, group: Option<&[u8]>) -> Joining {
        let member = match group {
            Some(name) => match self.process.groups.join(name, member) {
                Ok(shared) => return Joining::Waits(shared),
                Err(member) => *member,
            },
            None => member,
        };
        match &write_state.registration {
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
        // SQLite truncates a file only after the commit, so its rollback assumes that the pages
        // after the new end still exist.
        if let Some(before) = write_state
            .shortened
            .as_ref()
            .filter(|before| before.page_count() == transaction.page_count())
        {
            for no in (transaction.base().page_count() + 1..=before.page_count()).map(PageNo) {
                transaction.write(no, &before.page(no)?)?;
            }
        }
        if write_state.committed && !transaction.changed()?.is_empty() {
            page_one::count_change(transaction)?;
        }
        page_one::fit_to_header(transaction)?;
        let changed = transaction.changed()?;
        let rolled_back =
            changed.first() != Some(&PageNo(1)) && transaction.base().page_count() > 0;
        if rolled_back || transaction.is_empty() {
            return Ok(None);
        }
        let mut captured =
            self.capture
                .decode(transaction, &changed, &mut self.hints, self.process.warn)?;
        captured.payload.merged = self.merged;
        captured.payload.restored = self.restored;
        Ok(Some((changed, captured)))
    }
}

/// Returns true if rows, schema and settings are unchanged, although pages differ.
fn changes_nothing(
    Member {
        transaction,
        captured,
        ..
    }: &Member,
) -> bool {
    let Payload {
        schema,
        changeset,
        derived,
        merged,
        ..
    } = &captured.payload;
    schema.is_empty()
        && changeset.is_empty()
        && !derived
        && merged.is_none()
        && page_one::settings(transaction) == page_one::settings(transaction.base())
}
