//! Reads what earlier releases have left in a lake, so that an attach can convert it.
//!
//! They inlined rows. They also did not update the [`StateRow`] in every batch: while the row is
//! *open*, the applied version is the maximum over the row and the labels of all later snapshots.

use std::collections::BTreeSet;

use maniac_base::Version;

use crate::lake_snapshots::{history, own_snapshot_filter};
use crate::state::StateRow;
use crate::{Connection, Target};
use maniac_duckdb_host::{Row, Session, columns};
use maniac_model::error::Result;
use maniac_model::schema::STATE_TABLE;
use maniac_model::source::Identity;
use maniac_model::sql::{Sql, ident, literal, sql};

/// Returns the applied version of a mirror, or `None` if the snapshots that recorded it have
/// expired.
///
/// # Errors
/// Fails if the lake's snapshots cannot be read.
pub fn applied_version(
    session: &Session,
    target: &Target,
    identity: &Identity,
    state: &StateRow,
) -> Result<Option<Version>> {
    let Some(since) = state.open_since else {
        return Ok(Some(state.version));
    };
    let info = "TRY_CAST(commit_extra_info AS JSON)";
    // The first column says whether every later id is accounted for, either by a snapshot or as one
    // that a mirror has skipped after a failure. The second is the newest version in this mirror's
    // labels.
    let rows = session.query(&sql!(
        "SELECT (count(*) + ifnull(sum(TRY_CAST(({info}->>'skipped') AS BIGINT)) FILTER (({info}->>'store') IS NOT NULL), 0) \
         = coalesce(max(snapshot_id) - {since}, 0))::VARCHAR, \
         (max(TRY_CAST(({info}->>'version') AS BIGINT)) FILTER ({}))::VARCHAR \
         FROM {} WHERE snapshot_id > {since}",
        own_snapshot_filter(target, identity, info),
        history(target),
    ))?;
    let Some(mut row) = rows.into_iter().next().map(Row::from) else {
        return Ok(None);
    };
    let has_all_snapshots = row.optional()?.unwrap_or(false);
    if !has_all_snapshots {
        return Ok(None);
    }
    let newest = Version(row.optional()?.unwrap_or(0));
    Ok(Some(newest.max(state.version)))
}

/// Returns the source's commit time of the applied version, in Unix milliseconds, if recorded.
///
/// # Errors
/// Fails if the lake's snapshots cannot be read.
pub fn applied_time(
    session: &Session,
    target: &Target,
    identity: &Identity,
    state: &StateRow,
) -> Result<Option<i64>> {
    let Some(since) = state.open_since else {
        return Ok(state.committed_ms);
    };
    let info = "TRY_CAST(commit_extra_info AS JSON)";
    let newest: Option<i64> = session.parsed_value(&sql!(
        "SELECT max(TRY_CAST(({info}->>'time_ms') AS BIGINT))::VARCHAR FROM {} WHERE snapshot_id > {since} AND {}",
        history(target),
        own_snapshot_filter(target, identity, info),
    ))?;
    Ok(newest.max(state.committed_ms))
}

/// Rewrites each table's comment unchanged, so that a batch conflicts even if it does not write the
/// state row.
///
/// # Errors
/// Fails if DuckDB rejects a statement.
pub fn fence_tables(session: &Session, target: &Target) -> Result<()> {
    let comments = session.query(&sql!(
        "SELECT table_name, comment FROM duckdb_tables() WHERE lower(database_name) = lower({}) \
         AND lower(schema_name) = lower({}) AND table_name <> '{STATE_TABLE}'",
        literal(&target.catalog),
        literal(&target.schema)
    ))?;
    for row in comments {
        let [Some(name), comment] = row.as_slice() else {
            continue;
        };
        let comment = comment.as_deref().map_or(Sql::new("NULL"), literal);
        session.run(&sql!(
            "COMMENT ON TABLE {} IS {comment}",
            target.table(name)
        ))?;
    }
    Ok(())
}

/// Returns the tables of the mirror's schema that have inlined rows or deletions in any snapshot.
/// They must be replaced, because a rewrite would corrupt their earlier snapshots.
///
/// # Errors
/// Fails if the lake's catalog cannot be read.
pub fn inlined_tables(
    Connection {
        session, target, ..
    }: &Connection,
) -> Result<BTreeSet<String>> {
    let Some(location) = &target.location else {
        return Ok(BTreeSet::new());
    };
    let catalog = location.prefix();
    let rows = session.query(&sql!(
        "SELECT DISTINCT t.table_name, unnest([i.table_name, 'ducklake_inlined_delete_' || table_id]) \
         FROM {catalog}.ducklake_table AS t LEFT JOIN {catalog}.ducklake_inlined_data_tables AS i USING (table_id) \
         WHERE end_snapshot IS NULL AND schema_id = {}",
        target.schema_id()
    ))?;

    let mut inlined = BTreeSet::new();
    for mut row in rows.into_iter().map(Row::from) {
        let table: String = row.get()?;
        // The catalog's table that would hold the inlined rows or deletions, if it exists.
        let Some(holder) = row.optional::<String>()? else {
            continue;
        };
        let first = sql!("SELECT 'a row' FROM {catalog}.{} LIMIT 1", ident(&holder));
        if columns(session, &location.catalog, &location.schema, &holder).is_some()
            && session.value(&first)?.is_some()
        {
            inlined.insert(table);
        }
    }
    Ok(inlined)
}
