//! Finds the snapshot of a lake in which a mirror has a given version.

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::schema::STATE_TABLE;
use maniac_model::sql::sql;

use crate::lake_snapshots::{current_snapshot, history, own_snapshot_filter};
use crate::{Connection, state};

/// A search for the mirror's newest snapshot begins with this many of the lake's.
const RECENT_SNAPSHOTS: i64 = 100;

/// Returns a snapshot at which the state row holds `version`. Prefers the mirror's own
/// newest snapshot, because other mirrors may expire theirs.
///
/// # Errors
/// Returns the error `Fenced` if the owner or the version differs. Also fails if a query fails.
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
    // Search the recent snapshots first, so that the older ones rarely have to be read.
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
