//! Moves tables that DuckLake created in the wrong schema back to the mirror's schema.
//!
//! When DuckLake 1.5.5 commits a new table, it may read the schema id from freed memory.
//! `schema_pin` prevents that, except when the schema is reloaded during a statement. The wrong id
//! is often 0, the schema `main`. The table then exists with its rows, but the mirror cannot find
//! it (design note 024). An id that matches no schema makes the whole lake unreadable.
//!
//! ```text
//!   ducklake_schema    0 main, 2 shop
//!   ducklake_table     21 made_1 in 2,  22 made_2 in 0      both created by the mirror in shop
//! ```

use crate::ducklake::catalog::FORMAT;
use crate::ducklake::connection::LakeConnection;
use crate::ducklake::watermark;
use maniac_model::error::Result;
use maniac_model::sql::{Joined, literal, sql};

/// The maximum number of attempts, since the repair can conflict with other clients.
const ATTEMPTS: u32 = 3;

/// Repairs the tables that the mirror created after snapshot `since`. Returns true if any were
/// misplaced. The caller must then refresh the schema, because DuckLake has cached the wrong
/// location.
pub fn repair_misplaced_tables(lake: &mut LakeConnection, since: i64) -> Result<bool> {
    if !lake.faults.frees_schemas {
        return Ok(false);
    }
    let mut attempts = ATTEMPTS;
    loop {
        attempts -= 1;
        match lake.transaction(|lake| try_repair(lake, since)) {
            Err(error) if attempts > 0 => {
                tracing::debug!(kind = ?error.kind(), "check for misplaced tables failed; retrying")
            }
            outcome => return outcome,
        }
    }
}

fn try_repair(lake: &LakeConnection, since: i64) -> Result<bool> {
    let (session, target) = (&lake.connection.session, &lake.connection.target);
    let catalog = target.metadata();
    let own = sql!(
        "(SELECT schema_id FROM {catalog}.ducklake_schema WHERE end_snapshot IS NULL \
         AND lower(schema_name) = lower({}))",
        literal(&target.schema)
    );
    let marked = watermark::own_snapshot_filter(target, &lake.connection.branch, "TRY_CAST(commit_extra_info AS JSON)");
    let misplaced = session.query(&sql!(
        "SELECT table_id::VARCHAR FROM {catalog}.ducklake_table AS t \
         JOIN {catalog}.ducklake_snapshot_changes AS made ON made.snapshot_id = t.begin_snapshot \
         WHERE (SELECT value FROM {catalog}.ducklake_metadata WHERE key = 'version' AND scope IS NULL) = '{FORMAT}' \
         AND made.snapshot_id > {since} AND t.end_snapshot IS NULL AND t.schema_id <> {own} AND {marked} \
         AND t.table_name NOT IN (SELECT table_name FROM {catalog}.ducklake_table \
         WHERE end_snapshot IS NULL AND schema_id = {own})"
    ))?;
    let misplaced: Vec<i64> =
        misplaced.into_iter().flatten().flatten().filter_map(|id| id.parse::<i64>().ok()).collect();
    if !misplaced.is_empty() {
        tracing::warn!(count = misplaced.len(), "repairing misplaced tables");
        session.run(&sql!(
            "UPDATE {catalog}.ducklake_table SET schema_id = {own} WHERE end_snapshot IS NULL AND table_id IN ({})",
            misplaced.iter().joined(", ")
        ))?;
    }
    Ok(!misplaced.is_empty())
}
