//! Works around three bugs in DuckLake 1.5.5's flushes, rewrites and merges.
//!
//! - DuckLake retries a commit after a conflict. For a compaction, the retry invalidates the
//!   database or resurrects deleted rows (design note 034). We disable those retries and repeat the
//!   whole compaction instead.
//! - A compaction may load a schema version as of the wrong snapshot. DuckLake caches the result,
//!   and `AT` queries in this process are wrong from then on (design note 026). We load the schema
//!   versions beforehand.
//! - Flushing on several threads has corrupted the heap (design note 034). We flush one table per
//!   statement, and block DuckDB's workers if the table has inlined rows of several schema
//!   versions.

use std::time::Duration;

use crate::ducklake::connection::LakeConnection;
use maniac_base::Kind;
use maniac_host::Hold;
use maniac_model::error::{Error, Result};
use maniac_model::schema::STATE_TABLE;
use maniac_model::sql::{Joined, Sql, literal, literals, sql};

/// The maximum number of attempts to commit a compaction.
const ATTEMPTS: u32 = 3;
/// How long a flush waits for workers that are in the middle of a user's query.
const WORKER_TIMEOUT: Duration = Duration::from_millis(250);
/// The longest time for which workers are blocked. The limit prevents a deadlock: `SET threads`
/// waits for the workers, and all other statements, including the flush, wait for `SET threads`.
const MAX_HOLD: Duration = Duration::from_secs(3);

/// Runs `compact`, and retries it if only its commit failed. `compact` returns its output and the
/// result of ending its transaction. Fencing relies on this in every version of DuckLake.
pub fn with_retries<T>(
    lake: &mut LakeConnection,
    mut compact: impl FnMut(&LakeConnection) -> Result<(T, Result<()>)>,
) -> Result<T> {
    let session = &lake.connection.session;
    let retries = session.value("SELECT current_setting('ducklake_max_retry_count')::VARCHAR")?;
    session.set("ducklake_max_retry_count", 0)?;
    let mut attempts = ATTEMPTS;
    let outcome = loop {
        attempts -= 1;
        match compact(lake) {
            Ok((_, Err(error))) if attempts > 0 => {
                tracing::debug!(kind = ?error.kind(), "compaction failed to commit; retrying")
            }
            outcome => break outcome.and_then(|(done, ended)| ended.map(|()| done)),
        }
    };
    session.set("ducklake_max_retry_count", Sql::unchecked(retries.unwrap_or_default()))?;
    outcome
}

/// Blocks DuckDB's workers. Call it before each statement that
/// flushes inlined rows of several schema versions.
pub fn hold_for_flush(lake: &LakeConnection, hold: &mut Option<Hold>) -> Result<()> {
    drop(hold.take_if(|hold| hold.remaining() < MAX_HOLD * 2 / 3));
    if hold.is_none() && lake.faults.unsafe_compactions {
        let busy = || Error::with_kind(Kind::Busy, "a flush needs a second connection, and all are in use");
        *hold =
            Some(Hold::begin(Box::new(lake.connection.session.another().ok_or_else(busy)?), WORKER_TIMEOUT, MAX_HOLD)?);
    }
    Ok(())
}

/// Makes DuckLake cache the schema versions in which the tables changed. Other versions are
/// skipped, because loading one reads all tables of the lake. A flush clears the cache.
pub fn read_versions(lake: &LakeConnection, tables: &[String]) -> Result<()> {
    let (session, target) = (&lake.connection.session, &lake.connection.target);
    if !lake.faults.unsafe_compactions {
        return Ok(());
    }
    let catalog = target.metadata();
    let versions = session.query(&sql!(
        "WITH live AS (SELECT table_id FROM {catalog}.ducklake_table AS t JOIN {catalog}.ducklake_schema AS s \
         USING (schema_id) WHERE t.end_snapshot IS NULL AND lower(s.schema_name) = lower({}) \
         AND t.table_name IN ({})) \
         SELECT schema_version::VARCHAR FROM {catalog}.ducklake_schema_versions WHERE table_id IN (FROM live) \
         UNION SELECT schema_version::VARCHAR FROM {catalog}.ducklake_inlined_data_tables WHERE table_id IN (FROM live)",
        literal(&target.schema),
        literals(tables)
    ))?;
    let versions: Vec<i64> = versions.into_iter().flatten().flatten().filter_map(|id| id.parse().ok()).collect();
    if versions.is_empty() {
        return Ok(());
    }
    // With constants the catalog's database skips the snapshots of all other versions.
    let snapshots = session.query(&sql!(
        "SELECT min(snapshot_id)::VARCHAR FROM {catalog}.ducklake_snapshot WHERE schema_version IN ({}) \
         GROUP BY schema_version",
        versions.iter().joined(", ")
    ))?;
    let state = target.table(STATE_TABLE);
    for snapshot in snapshots.into_iter().flatten().flatten().filter_map(|id| id.parse::<i64>().ok()) {
        // The query fails if the table did not exist yet, but it still loads the schema version.
        drop(session.query(&sql!("SELECT NULL::VARCHAR FROM {state} AT (VERSION => {snapshot}) LIMIT 0")));
    }
    Ok(())
}
