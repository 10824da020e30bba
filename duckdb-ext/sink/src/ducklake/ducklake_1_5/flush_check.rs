//! Detects mirror tables that another client's flush has corrupted.
//!
//! When DuckLake 1.5.5 retries the commit of a flush, it silently and permanently resurrects
//! deleted rows. The mirror disables retries for its own flushes, but other clients retry unless
//! they set `ducklake_max_retry_count` to 0. In an affected table, `count(*)`, which DuckLake
//! answers from statistics, differs from the actual row count.
//!
//! The mirror therefore periodically counts the rows of tables that other clients have flushed. The
//! applier reloads those that differ.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use maniac_base::Version;

use super::{refresh_schema, repair_misplaced_tables, was_stale};
use crate::ducklake::connection::LakeConnection;
use crate::ducklake::watermark::AUTHOR;
use crate::{Connection, Drift};
use maniac_model::error::Result;
use maniac_model::schema::{COLUMNS_TABLE, REJECTS_TABLE, STATE_TABLE, Tables};
use maniac_model::sql::{Joined, literal, sql};

/// The minimum interval between checks.
const PERIOD: Duration = Duration::from_secs(5);

/// The progress of the check. Resetting it is safe, and only makes the next check do more work.
#[derive(Default)]
pub struct FlushCheck {
    /// All snapshots up to this one have been checked, and any drift has been repaired.
    seen: Option<i64>,
    /// The newest snapshot at a check that found drift. It becomes `seen` when the repair commits.
    found: Option<i64>,
    last_check: Option<Instant>,
}

impl FlushCheck {
    /// Returns the drift caused by flushes since the last check, or none if that was less than
    /// `PERIOD` ago. The first check also repairs misplaced tables.
    pub fn check(&mut self, lake: &mut LakeConnection, tables: &Tables, version: Version) -> Result<Drift> {
        if self.last_check.is_some_and(|last_check| last_check.elapsed() < PERIOD) {
            return Ok(Drift::default());
        }
        self.last_check = Some(Instant::now());
        if self.seen.is_none() && repair_misplaced_tables(lake, 0)? {
            refresh_schema(lake, version)?;
        }
        let mut drift = Drift::default();
        if !lake.faults.unsafe_compactions {
            return Ok(drift);
        }
        let (names, newest) = flushed(&lake.connection, self.seen)?;
        for name in names {
            let mut drifted = has_drifted(&lake.connection, &name);
            if drifted.as_ref().is_err_and(|error| was_stale(lake, error)) {
                refresh_schema(lake, version)?;
                drifted = has_drifted(&lake.connection, &name);
            }
            if !drifted? {
                continue;
            }
            tracing::warn!(table = name, "row count differs from the statistics after a flush by another client");
            match name.as_str() {
                STATE_TABLE | COLUMNS_TABLE => drift.metadata = true,
                REJECTS_TABLE => drift.rejects = true,
                _ => {
                    let table = tables.iter().find(|table| table.name == name);
                    drift.tables.extend(table.map(|table| table.source.clone()));
                }
            }
        }
        match drift.is_empty() {
            true => self.seen = newest.or(self.seen),
            false => self.found = newest,
        }
        Ok(drift)
    }

    /// Records the end of a transaction. After a rollback, the next check finds the drift again.
    pub fn ended(&mut self, committed: bool) {
        self.seen = self.found.take().filter(|_| committed).or(self.seen);
    }
}

/// Returns the mirror's tables that other clients flushed after snapshot `seen`, and the newest
/// snapshot.
fn flushed(Connection { session, target, .. }: &Connection, seen: Option<i64>) -> Result<(Vec<String>, Option<i64>)> {
    // The check is too expensive without access to the catalog's tables.
    let catalog = target.metadata();
    let seen = seen.unwrap_or(-1);
    let rows = session.query(&sql!(
        "SELECT max(snapshot_id)::VARCHAR, string_agg(changes_made, ',') \
         FILTER (changes_made LIKE '%inline_flush:%' AND author IS DISTINCT FROM '{AUTHOR}') \
         FROM {catalog}.ducklake_snapshot_changes WHERE snapshot_id > {seen}"
    ))?;
    let mut row = rows.into_iter().next().unwrap_or_default().into_iter();
    let (newest, changes) = (row.next().flatten(), row.next().flatten().unwrap_or_default());
    let ids: HashSet<i64> =
        changes.split(',').filter_map(|change| change.strip_prefix("inline_flush:")?.parse().ok()).collect();
    let mut names = Vec::new();
    if !ids.is_empty() {
        let ids = ids.iter().joined(", ");
        let found = session.query(&sql!(
            "SELECT table_name FROM {catalog}.ducklake_table AS t JOIN {catalog}.ducklake_schema AS s USING (schema_id) \
             WHERE t.end_snapshot IS NULL AND s.end_snapshot IS NULL AND lower(s.schema_name) = lower({}) \
             AND t.table_id IN ({ids})",
            literal(&target.schema)
        ))?;
        names.extend(found.into_iter().flatten().flatten());
    }
    Ok((names, newest.and_then(|newest| newest.parse().ok())))
}

/// Returns true if a table's row count differs from its statistics. The LIMIT forces a real scan.
fn has_drifted(Connection { session, target, .. }: &Connection, name: &str) -> Result<bool> {
    let table = target.table(name);
    let counted = session.value(&sql!("SELECT count(*)::VARCHAR FROM (FROM {table} LIMIT {})", i64::MAX))?;
    // The count from the statistics can be negative, which DuckDB reports as an error.
    let from_statistics = session.value(&sql!("SELECT count(*)::VARCHAR FROM {table}"));
    Ok(from_statistics.ok() != Some(counted))
}
