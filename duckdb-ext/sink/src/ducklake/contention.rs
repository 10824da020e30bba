//! Decides when a transaction is repeated whose commit has lost to another writer of the lake
//! (docs/design/lakes.md#concurrent-clients).
//!
//! Every commit to a lake takes the next snapshot id, so a transaction wins only if no other one
//! commits while it is open. After a loss, the mirror pauses for a random time and tries again.
//!
//! A long transaction would always lose to another mirror's batches. It therefore makes a
//! [`Reservation`] of the next snapshot id.

use std::hash::{BuildHasher, RandomState};
use std::thread;
use std::time::{Duration, Instant};

use maniac_base::Backoff;
use maniac_duckdb_host::Row;
use maniac_model::error::{Error, Result};
use maniac_model::sql::{ident, literal, sql};
use serde::Deserialize;

use super::metadata::AUTHOR;
use crate::{Connection, Target};

/// The longest pause after each loss. The actual pause is a random share of it.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(25), Duration::from_millis(400));
/// A transaction is starved once it has lost this often, and for this long.
const MIN_LOSSES: u32 = 4;
const MIN_STARVED_TIME: Duration = Duration::from_secs(2);
/// A transaction reserves a snapshot id once it has been losing for this long.
const RESERVE_AFTER: Duration = Duration::from_millis(500);
/// A reservation lasts for twice the time of the last attempt, and this much longer.
const RESERVATION_MARGIN: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Says why a mirror cannot commit, and what the user can do about it.
pub fn starvation_advice(lake: &Target) -> String {
    format!(
        "another writer of the lake {} keeps committing before the mirror does: give the mirror a \
         catalog of its own. Attach a lake with another METADATA_SCHEMA and DATA_PATH, detach the \
         mirror, and attach it there with move := true",
        lake.catalog
    )
}

/// The lost commits of the transaction that is being repeated.
///
/// A transaction is *starved* if it keeps losing, and is then given up for the time being.
#[derive(Default)]
pub(crate) struct Contention {
    losses: u32,
    /// The start of the first attempt that has lost.
    losing_since: Option<Instant>,
    attempt_began: Option<Instant>,
    /// The time that the last lost attempt took.
    attempt_time: Duration,
}

impl Contention {
    /// Waits until an attempt at a transaction has a chance to commit.
    ///
    /// # Errors
    /// Fails if the catalog cannot be read.
    pub(crate) fn begin_attempt(&mut self, connection: &Connection) -> Result<()> {
        if self.losses > 0 {
            thread::sleep(random_share(PAUSES.delay_after(self.losses)));
        }
        // The mirrors of a catalog that is a file are in one process, and take turns by a lock, so
        // only PostgreSQL needs reservations.
        if connection.target.is_in_postgres() {
            let newest = wait_for_reservation(connection)?;
            let has_lost_for_long = self
                .losing_since
                .is_some_and(|since| since.elapsed() >= RESERVE_AFTER);
            // Only mirrors respect a reservation. It would just make other clients retry.
            if has_lost_for_long && newest.is_by_a_mirror {
                reserve(connection, self.attempt_time * 2 + RESERVATION_MARGIN);
            }
        }
        self.attempt_began = Some(Instant::now());
        Ok(())
    }

    /// Records that another writer has committed first.
    ///
    /// # Errors
    /// Returns [`Error::Starved`] if the caller should give up for now.
    pub(crate) fn record_loss(&mut self, connection: &Connection) -> Result<()> {
        let began = self.attempt_began.unwrap_or_else(Instant::now);
        let losing_since = *self.losing_since.get_or_insert(began);
        self.losses += 1;
        self.attempt_time = began.elapsed();
        // This lets the mirror's status show the contention.
        connection.session.activity().set_losing_commits(true);

        if self.losses < MIN_LOSSES || losing_since.elapsed() < MIN_STARVED_TIME {
            return Ok(());
        }
        *self = Contention::default();
        Err(Error::Starved(starvation_advice(&connection.target)))
    }

    /// Records that the transaction has committed, or has failed for another reason.
    pub(crate) fn record_end(&mut self, connection: &Connection) {
        *self = Contention::default();
        connection.session.activity().set_losing_commits(false);
    }
}

/// Returns between a quarter and all of `pause`, so that two writers do not stay in step.
fn random_share(pause: Duration) -> Duration {
    // A new `RandomState` has random keys, so its hash serves as a random number.
    let percent = 25 + RandomState::new().hash_one(()) % 76;
    pause * percent as u32 / 100
}

/// The lake's newest snapshot.
#[derive(Default)]
struct NewestSnapshot {
    id: Option<i64>,
    is_by_a_mirror: bool,
    /// The time for which another mirror has reserved the next snapshot id.
    reserved_for: Duration,
}

/// The members of a reservation's `extra_info`.
///
/// A *reservation* is an empty snapshot whose label has a duration. Other mirrors begin no
/// transaction while that snapshot is the newest, up to that duration.
#[derive(Deserialize)]
struct Reservation {
    schema: String,
    reserved_ms: u64,
}

impl NewestSnapshot {
    fn read(connection: &Connection) -> Result<NewestSnapshot> {
        let Connection {
            session, target, ..
        } = connection;
        let location = target.location.as_ref().expect("a lake has a catalog");
        // The query runs in PostgreSQL, which uses an index. DuckDB would read the whole table.
        let query = sql!(
            "SELECT snapshot_id::text, author, commit_extra_info FROM {}.ducklake_snapshot_changes AS changes \
             ORDER BY changes.snapshot_id DESC LIMIT 1",
            ident(&location.schema)
        );
        let rows = session.query(&sql!(
            "FROM postgres_query({}, {})",
            literal(&location.catalog),
            literal(query.as_str())
        ))?;
        let Some(mut row) = rows.into_iter().next().map(Row::from) else {
            return Ok(NewestSnapshot::default());
        };
        let id = row.optional()?;
        let author: Option<String> = row.optional()?;
        let label: Option<String> = row.optional()?;

        // A label that lacks the members of a reservation belongs to an ordinary snapshot.
        let reservation = label.and_then(|label| serde_json::from_str::<Reservation>(&label).ok());
        // A mirror does not wait for its own reservation, which it recognizes by the schema.
        let reserved_ms = match reservation {
            Some(reservation) if reservation.schema != target.schema => reservation.reserved_ms,
            _ => 0,
        };
        Ok(NewestSnapshot {
            id,
            is_by_a_mirror: author.as_deref() == Some(AUTHOR),
            reserved_for: Duration::from_millis(reserved_ms),
        })
    }
}

/// Waits until another mirror has used its reservation, or until that has run out. The duration
/// counts from now, because the other machine's clock may differ.
fn wait_for_reservation(connection: &Connection) -> Result<NewestSnapshot> {
    let first = NewestSnapshot::read(connection)?;
    let deadline = Instant::now() + first.reserved_for;
    while Instant::now() < deadline {
        thread::sleep(POLL_INTERVAL);
        let newest = NewestSnapshot::read(connection)?;
        if newest.id != first.id {
            return Ok(newest);
        }
    }
    Ok(first)
}

/// Tries to reserve the next snapshot id. A reservation can lose its own id to another commit, so a
/// failure is only logged, and the next attempt makes another reservation.
fn reserve(connection: &Connection, duration: Duration) {
    let reserved =
        connection.with_continuity(|continuity| continuity.reserve(&connection.session, duration));
    if let Some(Err(error)) = reserved {
        tracing::debug!(kind = ?error.kind(), "could not reserve a snapshot id");
    }
}
