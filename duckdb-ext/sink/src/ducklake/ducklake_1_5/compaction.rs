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
use crate::ducklake::watermark;
use maniac_host::Hold;
use maniac_model::error::Result;
use maniac_model::schema::STATE_TABLE;
use maniac_model::sql::{Sql, literal, literals, sql};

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

/// Blocks DuckDB's workers, if a spare connection is available. Call it before each statement that
/// flushes inlined rows of several schema versions.
pub fn hold_for_flush(lake: &LakeConnection, hold: &mut Option<Hold>) -> Result<()> {
    drop(hold.take_if(|hold| hold.remaining() < MAX_HOLD * 2 / 3));
    if hold.is_none() && lake.faults.unsafe_compactions {
        let session = lake.connection.session.another();
        *hold = session.map(|session| Hold::begin(Box::new(session), WORKER_TIMEOUT, MAX_HOLD)).transpose()?;
    }
    Ok(())
}

/// Makes DuckLake cache the schema versions in which the tables changed. Other versions are
/// skipped, because loading one reads all tables of the lake. A flush clears the cache.
pub fn read_versions(lake: &LakeConnection, tables: &[String]) -> Result<()> {
    let (session, target) = (&lake.connection.session, &lake.connection.target);
    let Some(catalog) = watermark::metadata(session, target).filter(|_| lake.faults.unsafe_compactions) else {
        return Ok(());
    };
    let snapshots = session.query(&sql!(
        "WITH live AS (SELECT table_id FROM {catalog}.ducklake_table AS t JOIN {catalog}.ducklake_schema AS s \
         USING (schema_id) WHERE t.end_snapshot IS NULL AND lower(s.schema_name) = lower({}) \
         AND t.table_name IN ({})) \
         SELECT min(snapshot_id)::VARCHAR FROM {catalog}.ducklake_snapshot WHERE schema_version IN \
         (SELECT schema_version FROM {catalog}.ducklake_schema_versions WHERE table_id IN (FROM live) \
         UNION SELECT schema_version FROM {catalog}.ducklake_inlined_data_tables WHERE table_id IN (FROM live)) \
         GROUP BY schema_version",
        literal(&target.schema),
        literals(tables)
    ))?;
    let state = target.table(STATE_TABLE);
    for snapshot in snapshots.into_iter().flatten().flatten().filter_map(|id| id.parse::<i64>().ok()) {
        // The query fails if the table did not exist yet, but it still loads the schema version.
        drop(session.query(&sql!("SELECT NULL::VARCHAR FROM {state} AT (VERSION => {snapshot}) LIMIT 0")));
    }
    Ok(())
}
