//! Chooses the snapshots of a mirror that expire (docs/design/lakes.md#maintenance).
//!
//! ```text
//!   age    retention            6 hours              thin_after     now
//!   kept   none | the last of each hour | the last of each minute | all |
//! ```
//!
//! A run reads only the snapshots that have crossed one of these ages since the previous run.
//!
//! All snapshots expire after the retention period, and before that by [`Thinning`]. Snapshots of
//! other clients never expire here.

use std::collections::BTreeSet;
use std::time::Duration;

use super::reinsert::COMPACTED;
use crate::lake_snapshots::{current_snapshot, history, own_snapshot_filter};
use crate::{Connection, MaintenanceSettings};
use maniac_duckdb_host::Row;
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
    /// True if this mirror has committed the snapshot.
    is_own: bool,
    /// True if a compaction has made the snapshot. Thinning prefers to keep such a snapshot, which
    /// may have far fewer files than the batches after it.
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
        // Read from the lake's first snapshot on. Of those beyond the retention, all of the
        // mirror's expire.
        let outdated = read(connection, 0, older_than.unwrap_or(retention))?;
        let mut expired: BTreeSet<i64> = outdated
            .iter()
            .filter(|snapshot| snapshot.is_own)
            .map(|snapshot| snapshot.id)
            .collect();

        for (Thinning { age, period_ms }, cursor) in THINNINGS.iter().zip(&mut self.cursors) {
            let age = thin_after.max(*age);
            // Snapshots beyond the retention are already listed, so thinning at such an age would
            // add none.
            if older_than.is_some() || age >= retention {
                break;
            }
            // The first snapshot that is superseded but in use. The next run must start there.
            let mut postponed = None;
            let snapshots = read(connection, *cursor, age)?;
            for period in snapshots
                .chunk_by(|one, other| one.time_ms / period_ms == other.time_ms / period_ms)
            {
                let own_snapshots = period.iter().filter(|snapshot| snapshot.is_own);
                // Keep the last compaction, or else the last snapshot.
                let kept = own_snapshots
                    .clone()
                    .max_by_key(|snapshot| snapshot.is_compacted)
                    .map(|snapshot| snapshot.id);
                let superseded = own_snapshots
                    .map(|snapshot| snapshot.id)
                    .filter(|id| Some(*id) != kept);
                let first_in_use = superseded.clone().filter(|id| in_use(*id)).min();
                postponed = postponed.or(first_in_use);
                expired.extend(superseded);
                // The last period is incomplete, so the next run reads it again.
                *cursor = postponed.unwrap_or(period[0].id);
            }
        }

        let newest = current_snapshot(&connection.session, &connection.target)?;
        let expirable = expired
            .into_iter()
            .filter(|id| *id < newest && !in_use(*id))
            .collect();
        Ok((expirable, self))
    }
}

/// Returns the time since the mirror's last compaction, or else since its oldest snapshot. If that
/// snapshot has outlived `retention` by longer, it returns that time.
///
/// A run of maintenance that finds nothing to do leaves no trace, so the result may be too long.
/// That only causes another such run.
pub(crate) fn time_since_maintenance(
    Connection {
        session,
        target,
        branch,
        ..
    }: &Connection,
    retention: Duration,
) -> Result<Duration> {
    let seconds: Option<u64> = session.parsed_value(&sql!(
        "SELECT greatest(coalesce(min(age) FILTER (is_compacted), max(age)), max(age) - {}, 0)::VARCHAR \
         FROM (SELECT (epoch_ms(now()) - epoch_ms(snapshot_time)) // 1000 AS age, \
           contains(commit_message, '{COMPACTED}') AS is_compacted FROM {} WHERE {})",
        retention.as_secs(),
        history(target),
        own_snapshot_filter(target, branch, "TRY_CAST(commit_extra_info AS JSON)")
    ))?;
    Ok(Duration::from_secs(seconds.unwrap_or_default()))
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
    // The labels are in a table without times, whose scan only constant ids keep short. So the last
    // id is looked up first.
    let catalog = target.metadata();
    let last: Option<i64> = session.parsed_value(&sql!(
        "SELECT max(snapshot_id)::VARCHAR FROM {catalog}.ducklake_snapshot WHERE {is_old}"
    ))?;
    // The maximum is NULL if no snapshot is old enough.
    let Some(last) = last else {
        return Ok(Vec::new());
    };
    let rows = session.query(&sql!(
        "SELECT snapshot_id::VARCHAR, epoch_ms(snapshot_time)::VARCHAR, ({})::VARCHAR, \
         contains(commit_message, '{COMPACTED}')::VARCHAR FROM {} WHERE {is_old} \
         AND snapshot_id <= {last} ORDER BY snapshot_id",
        own_snapshot_filter(target, branch, "TRY_CAST(commit_extra_info AS JSON)"),
        history(target)
    ))?;

    let mut snapshots = Vec::new();
    for mut row in rows.into_iter().map(Row::from) {
        let id = row.get()?;
        let Some(time_ms) = row.optional()? else {
            continue;
        };
        snapshots.push(Snapshot {
            id,
            time_ms,
            is_own: row.optional()?.unwrap_or(false),
            is_compacted: row.optional()?.unwrap_or(false),
        });
    }
    Ok(snapshots)
}
