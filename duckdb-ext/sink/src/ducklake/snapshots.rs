//! Finds the snapshots of a lake in which a mirror has changed.

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::schema::{COLUMNS_TABLE, REJECTS_TABLE, STATE_TABLE};
use maniac_model::sql::{literals, sql};

use crate::lake_snapshots::{current_snapshot, history, own_snapshot_filter};
use crate::{Connection, DEFINITION_TABLES, state};

/// A search for the mirror's newest snapshot begins with this many of the lake's.
const RECENT_SNAPSHOTS: i64 = 100;

/// Returns a snapshot at which the state row holds `version`. Prefers the mirror's own
/// newest snapshot, because other mirrors may expire theirs.
///
/// # Errors
/// Returns the error `Fenced` if the owner or the version differs. Also fails if a query fails.
pub fn snapshot_at_version(connection: &Connection, version: Version) -> Result<i64> {
    let Connection {
        session, target, ..
    } = connection;
    let current = current_snapshot(session, target)?;
    let newest_own = newest_own_until(connection, current)?;

    state::check_owner(connection)?;
    // Another version in both snapshots means that another process has written the mirror.
    for snapshot in [newest_own, Some(current)].into_iter().flatten() {
        let query = sql!(
            "SELECT version::VARCHAR FROM {} AT (VERSION => {snapshot})",
            target.table(STATE_TABLE)
        );
        if session.value(&query)? == Some(version.to_string()) {
            return Ok(snapshot);
        }
    }
    Err(state::fenced(target))
}

/// Returns the mirror's newest snapshot among those that the session's transaction can see. If all
/// of them have expired, returns the snapshot that the transaction reads.
///
/// # Errors
/// Fails if the catalog cannot be read.
pub fn newest_own_snapshot(connection: &Connection) -> Result<i64> {
    let current = current_snapshot(&connection.session, &connection.target)?;
    Ok(newest_own_until(connection, current)?.unwrap_or(current))
}

fn newest_own_until(
    Connection {
        session,
        target,
        branch,
        ..
    }: &Connection,
    last: i64,
) -> Result<Option<i64>> {
    let marked = own_snapshot_filter(target, branch, "TRY_CAST(commit_extra_info AS JSON)");
    let history = history(target);
    let newest_from = |first: i64| {
        session.parsed_value::<i64>(&sql!(
            "SELECT max(snapshot_id)::VARCHAR FROM {history} WHERE snapshot_id BETWEEN {first} AND {last} AND {marked}"
        ))
    };
    // Search the recent snapshots first, so that the older ones rarely have to be read.
    match newest_from(last - RECENT_SNAPSHOTS)? {
        Some(recent) => Ok(Some(recent)),
        None => newest_from(0),
    }
}

/// Returns false only if the mirror's tables and its definition are the same as at the snapshot
/// `since`, apart from their rows and the state row.
///
/// # Errors
/// Fails if the catalog cannot be read.
pub fn has_new_metadata(
    Connection {
        session, target, ..
    }: &Connection,
    since: i64,
) -> Result<bool> {
    let catalog = target.metadata();
    let names = DEFINITION_TABLES
        .iter()
        .chain(&[COLUMNS_TABLE, REJECTS_TABLE]);
    let has_changed = session.parsed_value(&sql!(
        "SELECT (count(DISTINCT schema_version) <> 1 OR min(snapshot_id) <> {since} OR EXISTS \
           (FROM {catalog}.ducklake_data_file AS f JOIN {catalog}.ducklake_table USING (table_id) \
            WHERE f.begin_snapshot > {since} AND schema_id = {} AND table_name IN ({})))::VARCHAR \
         FROM {catalog}.ducklake_snapshot WHERE snapshot_id >= {since}",
        target.schema_id(),
        literals(names)
    ))?;
    Ok(has_changed.unwrap_or(true))
}
