//! Tracks the applied version of a mirror in a lake without updating the state row in every batch.
//! That update would cost more than the rest of a small batch.
//!
//! ```text
//!   lake snapshots   ..  s     s+1    s+2    s+3    s+4 ..
//!   extra_info           v12   v13    v14    -      v15      "-": another client's snapshot
//!   _maniac_state        v12, open since s                   applied version: v15
//! ```
//!
//! Every batch records its version in its snapshot's `extra_info`. If the state row is *closed*, it
//! holds the applied version. If it is *open*, the applied version is the maximum over the row and
//! all later snapshots. If one of those has expired, the version is unknown and the tables must be
//! reloaded. A running applier needs only the snapshots since its failed transaction began.
//!
//! The first batch opens the row, and later batches refresh it periodically so that few snapshots
//! are needed. The row is closed when the mirror is idle, detaches, reloads, or expires snapshots.
//! A batch must never leave it closed, because a restart would then apply that batch again.
//!
//! # Fencing
//! A new applier writes its token to the row, and alters every table by rewriting its comment. Any
//! open batch of the previous applier then conflicts. Its later batches fail too, because an
//! applier checks the token whenever the newest snapshot is not its own.

use std::collections::HashSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use maniac_base::Version;

use crate::state::{self, State, VersionChange};
use crate::{Connection, Target};
use maniac_host::Session;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{STATE_TABLE, Tables};
use maniac_model::source::Identity;
use maniac_model::sql::{Sql, literal, sql};

/// The author recorded in the mirror's snapshots.
pub const AUTHOR: &str = "maniac";

/// The interval at which batches refresh an open state row.
const ROW_PERIOD: Duration = Duration::from_secs(30);
/// A search for the mirror's newest snapshot begins with this many of the lake's.
const RECENT_SNAPSHOTS: i64 = 100;

#[derive(Clone, Copy, Default, PartialEq)]
enum RowState {
    #[default]
    Unknown,
    Closed,
    /// This applier opened or refreshed the row at the given time.
    Open(Instant),
}

/// An applier's cached view of the state row and of its last snapshot. Resetting it is always safe.
#[derive(Default)]
pub struct Watermark {
    row: RowState,
    /// The snapshot of the last transaction, assuming that no other client committed concurrently.
    last: Option<i64>,
    /// The snapshot at which the current transaction began.
    base: i64,
    /// True if the current transaction opens or refreshes the row.
    opens: bool,
    /// True if another client created a snapshot between the last transaction and the current one.
    others: bool,
}

impl Watermark {
    /// Verifies that this applier still owns the mirror. Call it first in a transaction.
    pub fn begin(&mut self, Connection { session, target, owner, .. }: &Connection) -> Result<()> {
        self.base = current_snapshot(session, target)?;
        self.opens = false;
        self.others = self.last.is_some_and(|last| last != self.base);
        if self.last != Some(self.base) {
            state::check_owner(session, target, owner)?;
        }
        Ok(())
    }

    /// Returns the applier's last snapshot, if the next batch need not update the state row.
    pub fn own(&self, connection: &Connection) -> Option<i64> {
        self.last.filter(|_| self.is_recent(connection))
    }

    pub fn has_other_writers(&self) -> bool {
        self.others
    }

    /// Forgets the last snapshot, because untracked snapshots may follow it.
    pub fn invalidate_snapshot(&mut self) {
        self.last = None;
    }

    /// Records that a direct write created the snapshot after `base`.
    pub fn added(&mut self, base: i64) {
        self.last = Some(base + 1);
    }

    /// Returns the snapshot of the last transaction, if known.
    pub fn last(&self) -> Option<i64> {
        self.last
    }

    /// Returns the snapshot at which `begin` was last called, or zero.
    pub fn base(&self) -> i64 {
        self.base
    }

    fn is_recent(&self, connection: &Connection) -> bool {
        matches!(self.row, RowState::Open(since) if since.elapsed() <= ROW_PERIOD)
            && !connection.may_have_closed_row.load(Ordering::Relaxed)
    }

    /// Updates the state row if a refresh is due, or if `row` forces it after a schema change.
    pub fn advance(&mut self, connection: &Connection, change: VersionChange, row: bool) -> Result<()> {
        if row || !self.is_recent(connection) {
            state::advance_open(connection, change, self.base)?;
            self.opens = true;
        }
        connection.with_continuity(|continuity| continuity.files().writes_metadata = self.opens);
        Ok(())
    }

    /// Records a committed batch. `changed` is true if it changed rows. An empty transaction
    /// creates no snapshot.
    pub fn committed(&mut self, connection: &Connection, changed: bool) {
        if self.opens {
            connection.may_have_closed_row.store(false, Ordering::Relaxed);
            self.row = RowState::Open(Instant::now());
        }
        // After a concurrent commit this id is too low, which only causes an ownership check.
        self.last = (changed || self.opens).then_some(self.base + 1);
    }

    /// Records a commit outside a batch. Other writers are not tracked before the first batch.
    pub fn renewed(&mut self) {
        self.last = self.last.map(|_| self.base + 1);
    }

    /// Records a commit that closed the state row.
    pub fn closed(&mut self) {
        self.row = RowState::Closed;
        self.last = Some(self.base + 1);
    }

    /// Returns true if snapshots may record a newer version than the state row.
    pub fn is_open(&self) -> bool {
        matches!(self.row, RowState::Open(_))
    }

    /// Returns true if the state row is known to hold the applied version.
    pub fn is_closed(&self) -> bool {
        self.row == RowState::Closed
    }
}

/// Returns the applied version of a mirror, or `None` if the snapshots that recorded it have
/// expired.
///
/// # Errors
/// Fails if the lake's snapshots cannot be read.
pub fn applied_version(
    session: &Session,
    target: &Target,
    identity: &Identity,
    state: &State,
) -> Result<Option<Version>> {
    let Some(since) = state.open_since else { return Ok(Some(state.version)) };
    let info = "TRY_CAST(commit_extra_info AS JSON)";
    let rows = session.query(&sql!(
        "SELECT (count(*) + ifnull(sum(TRY_CAST(({info}->>'skipped') AS BIGINT)) FILTER (({info}->>'store') IS NOT NULL), 0) \
         = coalesce(max(snapshot_id) - {since}, 0))::VARCHAR, \
         (max(TRY_CAST(({info}->>'version') AS BIGINT)) FILTER ({}))::VARCHAR \
         FROM {} WHERE snapshot_id > {since}",
        own_snapshot_filter(target, identity, info),
        history(target),
    ))?;
    let row = rows.into_iter().next().unwrap_or_default();
    let mut columns = row.into_iter().map(Option::unwrap_or_default);
    let (whole, newest) = (columns.next().unwrap_or_default(), columns.next().unwrap_or_default());
    if whole != "true" {
        return Ok(None);
    }
    let newest = newest.parse().map_or(Version(0), Version);
    Ok(Some(newest.max(state.version)))
}

/// Returns the source's commit time of the applied version, in Unix milliseconds, if recorded.
///
/// # Errors
/// Fails if the lake's snapshots cannot be read.
pub fn applied_time(session: &Session, target: &Target, identity: &Identity, state: &State) -> Result<Option<i64>> {
    let Some(since) = state.open_since else { return Ok(state.committed_ms) };
    let info = "TRY_CAST(commit_extra_info AS JSON)";
    let newest = session.value(&sql!(
        "SELECT max(TRY_CAST(({info}->>'time_ms') AS BIGINT))::VARCHAR FROM {} WHERE snapshot_id > {since} AND {}",
        history(target),
        own_snapshot_filter(target, identity, info),
    ))?;
    Ok(newest.and_then(|time| time.parse().ok()).max(state.committed_ms))
}

/// Returns a snapshot at which the closed state row holds `version`. Prefers the mirror's own
/// newest snapshot, because other mirrors may expire theirs.
///
/// # Errors
/// Returns [`Error::Fenced`] if the owner or the version differs. Also fails if a query fails.
pub fn snapshot_at_version(
    Connection { session, target, owner, branch, .. }: &Connection,
    version: Version,
) -> Result<i64> {
    let marked = own_snapshot_filter(target, branch, "TRY_CAST(commit_extra_info AS JSON)");
    let (history, current) = (history(target), current_snapshot(session, target)?);
    let newest_from = |first: i64| {
        session
            .value(&sql!("SELECT max(snapshot_id)::VARCHAR FROM {history} WHERE snapshot_id >= {first} AND {marked}"))
    };
    let own = match newest_from(current - RECENT_SNAPSHOTS)? {
        None => newest_from(0)?,
        own => own,
    };
    let snapshots = [own.and_then(|own| own.parse().ok()), Some(current)];
    state::check_owner(session, target, owner)?;
    for snapshot in snapshots.into_iter().flatten() {
        let query = sql!("SELECT version::VARCHAR FROM {} AT (VERSION => {snapshot})", target.table(STATE_TABLE));
        if session.value(&query)? == Some(version.to_string()) {
            return Ok(snapshot);
        }
    }
    Err(state::fenced(target))
}

/// Returns a relation of the lake's snapshots with `snapshot_id`, `snapshot_time`,
/// `commit_message` and `commit_extra_info`.
///
/// It reads the catalog's tables, because `snapshots()` always reads all snapshots.
pub fn history(target: &Target) -> Sql {
    let catalog = target.metadata();
    sql!(
        "(SELECT snapshot_id, snapshot_time::TIMESTAMPTZ AS snapshot_time, commit_message, commit_extra_info \
         FROM {catalog}.ducklake_snapshot LEFT JOIN {catalog}.ducklake_snapshot_changes USING (snapshot_id))"
    )
}

/// Returns the lake's newest snapshot if its `extra_info` equals `extra`.
pub fn newest_with_extra_info(Connection { session, target, .. }: &Connection, extra: &str) -> Option<i64> {
    let (changes, extra) = (sql!("{}.ducklake_snapshot_changes", target.metadata()), literal(extra));
    let newest = session.value(&sql!(
        "SELECT snapshot_id::VARCHAR FROM {changes} WHERE snapshot_id = (SELECT max(snapshot_id) FROM {changes}) \
         AND commit_extra_info = {extra}"
    ));
    newest.ok()??.parse().ok()
}

/// Returns a predicate that matches the snapshots of this branch's mirror in this schema. `info` is
/// an expression for the snapshot's `extra_info` as JSON.
pub fn own_snapshot_filter(target: &Target, identity: &Identity, info: &'static str) -> Sql {
    sql!(
        "({info}->>'store') = {} AND ({info}->>'branch_id') = '{}' AND ({info}->>'schema') = {}",
        literal(&identity.store),
        identity.branch_id,
        literal(&target.schema)
    )
}

/// Rewrites each table's comment unchanged, so that open batches of another applier conflict.
pub fn fence_tables(Connection { session, target, .. }: &Connection, tables: &Tables, others: &[String]) -> Result<()> {
    let comments = session.query(&sql!(
        "SELECT table_name, comment FROM duckdb_tables() WHERE lower(database_name) = lower({}) \
         AND lower(schema_name) = lower({})",
        literal(&target.catalog),
        literal(&target.schema)
    ))?;
    let names: HashSet<&str> = tables.iter().map(|table| &table.name).chain(others).map(String::as_str).collect();
    for row in comments {
        let [Some(name), comment] = row.as_slice() else { continue };
        if names.contains(name.as_str()) {
            let comment = comment.as_deref().map_or(Sql::new("NULL"), literal);
            session.run(&sql!("COMMENT ON TABLE {} IS {comment}", target.table(name)))?;
        }
    }
    Ok(())
}

/// Returns the snapshot that the session reads.
pub fn current_snapshot(session: &Session, target: &Target) -> Result<i64> {
    let sql = sql!("SELECT id::VARCHAR FROM {}()", target.function("current_snapshot"));
    let id = session.value(&sql)?.and_then(|id| id.parse().ok());
    id.ok_or_else(|| Error::input(format!("the lake {} has no current snapshot", target.catalog)))
}
