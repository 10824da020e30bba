//! Chooses the snapshots of a mirror that expire (docs/design/lakes.md#maintenance).
//!
//! ```text
//!   age    retention            6 hours              thin_after     now
//!   kept   none | the last of each hour | the last of each minute | all |
//! ```
//!
//! A run reads only the snapshots that have crossed one of these ages since the previous run.

use std::collections::BTreeSet;
use std::time::Duration;

use super::compaction::COMPACTED;
use super::files::number;
use super::snapshots::{current_snapshot, history, own_snapshot_filter};
use crate::{Connection, MaintenanceSettings};
use maniac_duckdb_host::TextRow;
use maniac_model::error::Result;
use maniac_model::sql::sql;

/// Of the snapshots older than `age` and than `thin_after`, only the last of each period stays.
struct Thinning {
    age: Duration,
    period_ms: i64,
}

const THINNINGS: [Thinning; 2] = [
    Thinning {
        age: Duration::ZERO,
        period_ms: 60_000,
    },
    Thinning {
        age: Duration::from_hours(6),
        period_ms: 3_600_000,
    },
];

struct Snapshot {
    id: i64,
    time_ms: i64,
    is_own: bool,
    /// A compaction has made it, so it may have far fewer files than the batches after it.
    is_compacted: bool,
}

/// The progress of thinning. Resetting it is safe, and only makes the next run read more.
#[derive(Clone, Copy, Default)]
pub(crate) struct Expiry {
    /// The first snapshot that each of `THINNINGS` must still examine.
    cursors: [i64; THINNINGS.len()],
}

impl Expiry {
    /// Returns the snapshots to expire, and the progress that holds once they have expired. Those
    /// `in_use` and the lake's newest one stay. `older_than` replaces all other rules.
    pub(crate) fn plan(
        mut self,
        connection: &Connection,
        MaintenanceSettings {
            keep: retention,
            thin_after,
            ..
        }: MaintenanceSettings,
        older_than: Option<Duration>,
        in_use: impl Fn(i64) -> bool,
    ) -> Result<(Vec<i64>, Expiry)> {
        let old = read(connection, 0, older_than.unwrap_or(retention))?;
        let mut expired: BTreeSet<i64> = old
            .iter()
            .filter(|old| old.is_own)
            .map(|old| old.id)
            .collect();
        for (Thinning { age, period_ms }, cursor) in THINNINGS.iter().zip(&mut self.cursors) {
            let age = thin_after.max(*age);
            if older_than.is_some() || age >= retention {
                break;
            }
            let mut postponed = None;
            let snapshots = read(connection, *cursor, age)?;
            for period in snapshots
                .chunk_by(|one, other| one.time_ms / period_ms == other.time_ms / period_ms)
            {
                let own = period.iter().filter(|old| old.is_own);
                let kept = own
                    .clone()
                    .max_by_key(|old| old.is_compacted)
                    .map(|old| old.id);
                let superseded = own.map(|old| old.id).filter(|id| Some(*id) != kept);
                postponed = postponed.or(superseded.clone().filter(|id| in_use(*id)).min());
                expired.extend(superseded);
                // The last period is incomplete, so the next run reads it again.
                *cursor = postponed.unwrap_or(period[0].id);
            }
        }
        let newest = current_snapshot(&connection.session, &connection.target)?;
        Ok((
            expired
                .into_iter()
                .filter(|id| *id < newest && !in_use(*id))
                .collect(),
            self,
        ))
    }
}

/// Returns the lake's snapshots from `first` on that are at least `age` old, in order.
fn read(
    Connection {
        session,
        target,
        branch,
        ..
    }: &Connection,
    first: i64,
    age: Duration,
) -> Result<Vec<Snapshot>> {
    let is_old = sql!(
        "snapshot_id >= {first} AND snapshot_time::TIMESTAMPTZ <= now() - to_seconds({})",
        age.as_secs()
    );
    // The labels are in a table without times. Only constant ids keep its scan short.
    let catalog = target.metadata();
    let last = session.value(&sql!(
        "SELECT max(snapshot_id)::VARCHAR FROM {catalog}.ducklake_snapshot WHERE {is_old}"
    ))?;
    let Some(last) = last.and_then(|last| last.parse::<i64>().ok()) else {
        return Ok(Vec::new());
    };
    let rows = session.query(&sql!(
        "SELECT snapshot_id::VARCHAR, epoch_ms(snapshot_time)::VARCHAR, ({})::VARCHAR, \
         contains(commit_message, '{COMPACTED}')::VARCHAR FROM {} WHERE {is_old} \
         AND snapshot_id <= {last} ORDER BY snapshot_id",
        own_snapshot_filter(target, branch, "TRY_CAST(commit_extra_info AS JSON)"),
        history(target)
    ))?;
    let snapshot = |row: &TextRow| {
        let [is_own, is_compacted] = [2, 3].map(|column| row[column].as_deref() == Some("true"));
        Some(Snapshot {
            id: number(row, 0)?,
            time_ms: number(row, 1)?,
            is_own,
            is_compacted,
        })
    };
    Ok(rows.iter().filter_map(snapshot).collect())
}
