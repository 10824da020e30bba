//! Reads a lake's snapshots and their [labels](crate#terms).

use std::collections::HashSet;

use maniac_duckdb_host::{Row, Session};
use maniac_model::error::{Error, Result};
use maniac_model::source::Identity;
use maniac_model::sql::{Sql, literal, sql};

use crate::Target;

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

/// The effect of other clients on a lake, in a range of its snapshots.
pub(crate) enum ForeignChanges {
    /// The ids of the tables, views and schemas that they have touched, if only by a compaction.
    Objects(HashSet<i64>),
    /// A snapshot has expired or lists no changes, or the lake has gone back.
    Unknown,
}

/// Examines the snapshots after `after`, up to and including `until`, that lack this mirror's
/// label.
pub(crate) fn foreign_changes(
    session: &Session,
    target: &Target,
    identity: &Identity,
    after: i64,
    until: i64,
) -> Result<ForeignChanges> {
    let is_own = own_snapshot_filter(target, identity, "TRY_CAST(commit_extra_info AS JSON)");
    let rows = session.query(&sql!(
        "SELECT count(nullif(changes_made, ''))::VARCHAR, string_agg(changes_made) FILTER (({is_own}) IS NOT TRUE) \
         FROM {}.ducklake_snapshot_changes WHERE snapshot_id > {after} AND snapshot_id <= {until}",
        target.metadata()
    ))?;
    let mut row = Row::from(rows.concat());
    let known_snapshots: i64 = row.get()?;
    if known_snapshots != until - after {
        return Ok(ForeignChanges::Unknown);
    }

    // The changes are a list such as `merge_adjacent:7,altered_table:9` (DuckLake specification,
    // "ducklake_snapshot_changes"). Every kind of change counts, also one of a later version.
    let changes: String = row.optional()?.unwrap_or_default();
    let ids = changes
        .split([',', ':'])
        .filter_map(|part| part.trim().parse().ok());
    Ok(ForeignChanges::Objects(ids.collect()))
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
