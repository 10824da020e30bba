//! Finds a lake's snapshots. A mirror labels each of its own with its source and its version.
//!
//! The label is JSON in the snapshot's `extra_info`. The *state row* is the one row of the mirror's
//! state table, and has the applied version and the identity of the process that owns the mirror.

use maniac_base::Version;

use crate::state;
use crate::{Connection, Target};
use maniac_duckdb_host::Session;
use maniac_model::error::{Error, Result};
use maniac_model::schema::STATE_TABLE;
use maniac_model::source::Identity;
use maniac_model::sql::{Sql, literal, sql};

/// A search for the mirror's newest snapshot begins with this many of the lake's.
const RECENT_SNAPSHOTS: i64 = 100;

/// Returns a snapshot at which the state row holds `version`. Prefers the mirror's own
/// newest snapshot, because other mirrors may expire theirs.
///
/// # Errors
/// Returns [`Error::Fenced`] if the owner or the version differs. Also fails if a query fails.
pub fn snapshot_at_version(
    connection @ Connection {
        session,
        target,
        branch,
        ..
    }: &Connection,
    version: Version,
) -> Result<i64> {
    let marked = own_snapshot_filter(target, branch, "TRY_CAST(commit_extra_info AS JSON)");
    let history = history(target);
    let current = current_snapshot(session, target)?;
    let newest_from = |first: i64| {
        session
.parsed_value::<i64>(&sql!("SELECT max(snapshot_id)::VARCHAR FROM {history} WHERE snapshot_id >= {first} AND {marked}"))
    };
    // Search the recent snapshots first, so that the whole history rarely has to be read.
    let newest_own = match newest_from(current - RECENT_SNAPSHOTS)? {
        Some(recent) => Some(recent),
        None => newest_from(0)?,
    };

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

/// Returns the snapshot that the session reads.
pub(crate) fn current_snapshot(session: &Session, target: &Target) -> Result<i64> {
    let sql = sql!(
        "SELECT id::VARCHAR FROM {}()",
        target.function("current_snapshot")
    );
    session.parsed_value(&sql)?.ok_or_else(|| {
        Error::input(format!(
            "the lake {} has no current snapshot",
            target.catalog
        ))
    })
}
