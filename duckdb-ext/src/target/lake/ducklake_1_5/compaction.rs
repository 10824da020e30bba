//! Keeps compactions from doing harm: flushes, rewrites and merges.
//!
//! When somebody else commits meanwhile, DuckLake 1.5.5 starts the commit over, but can't with a compaction: an internal error
//! makes the whole database unusable, or rows come back that were deleted (design note 034). So the whole compaction is started
//! over, with DuckLake's own retries off.
//!
//! And it keeps what it has read of a schema version, but asks in a compaction for a version as of a later snapshot, or an earlier
//! one. If it has nothing of the version yet, it keeps what it then reads, and `AT` shows tables of that version wrong in this
//! process from then on (design note 026). So it is made to read them beforehand.
//!
//! Where several threads flush tables at once, it has corrupted the heap (design note 034). So each has a statement of its own,
//! and DuckDB's workers are kept out of it if the table has inlined rows of several shapes.

use std::time::Duration;

use crate::error::Result;
use crate::host::Hold;
use crate::schema::{STATE_TABLE, quote_text, quote_texts};
use crate::target::lake::applied_version;
use crate::target::lake::connection::LakeConnection;

/// How often a compaction is tried while others commit to the lake.
const ATTEMPTS: u32 = 3;
/// How long a flush waits for workers that are in the middle of a user's query.
const ARRIVAL: Duration = Duration::from_millis(250);
/// How long they are held at a stretch. `SET threads` waits for them, and all other statements, the flush's too, wait for that.
const LONGEST: Duration = Duration::from_secs(3);

/// Runs a compaction in a transaction of its own, again if only the commit has failed. `compact` returns what it did, and whether
/// its transaction ended as it should.
pub fn start_over<T>(
    lake: &mut LakeConnection,
    mut compact: impl FnMut(&LakeConnection) -> Result<(T, Result<()>)>,
) -> Result<T> {
    if !lake.faults.spoils_compactions {
        return compact(lake).and_then(|(done, ended)| ended.map(|()| done));
    }
    let session = &lake.connection.session;
    let retries = session.value("SELECT current_setting('ducklake_max_retry_count')::VARCHAR")?;
    session.set("ducklake_max_retry_count", 0)?;
    let mut attempts = ATTEMPTS;
    let outcome = loop {
        attempts -= 1;
        match compact(lake) {
            Ok((_, Err(_))) if attempts > 0 => {}
            outcome => break outcome.and_then(|(done, ended)| ended.map(|()| done)),
        }
    };
    session.set("ducklake_max_retry_count", retries.unwrap_or_default())?;
    outcome
}

/// To be called before each statement that flushes a table of several shapes. Holds nothing if there is no connection to spare.
pub fn hold_for_flush(lake: &LakeConnection, hold: &mut Option<Hold>) -> Result<()> {
    drop(hold.take_if(|hold| hold.left() < LONGEST * 2 / 3));
    if hold.is_none() && lake.faults.spoils_compactions {
        let session = lake.connection.session.another();
        *hold = session.map(|session| Hold::begin(Box::new(session), ARRIVAL, LONGEST)).transpose()?;
    }
    Ok(())
}

/// Has DuckLake read the schema versions that a compaction of the tables will ask it for: those in which these themselves
/// changed, since each is a read of all tables of the lake. A flush makes it forget what it has read.
pub fn read_versions(lake: &LakeConnection, tables: &[String]) -> Result<()> {
    let (session, target) = (&lake.connection.session, &lake.connection.target);
    let Some(place) = applied_version::metadata(session, target).filter(|_| lake.faults.spoils_compactions) else {
        return Ok(());
    };
    let snapshots = session.query(&format!(
        "WITH live AS (SELECT table_id FROM {place}.ducklake_table AS t JOIN {place}.ducklake_schema AS s \
         USING (schema_id) WHERE t.end_snapshot IS NULL AND lower(s.schema_name) = lower({}) \
         AND t.table_name IN ({})) \
         SELECT min(snapshot_id)::VARCHAR FROM {place}.ducklake_snapshot WHERE schema_version IN \
         (SELECT schema_version FROM {place}.ducklake_schema_versions WHERE table_id IN (FROM live) \
         UNION SELECT schema_version FROM {place}.ducklake_inlined_data_tables WHERE table_id IN (FROM live)) \
         GROUP BY schema_version",
        quote_text(&target.schema),
        quote_texts(tables)
    ))?;
    let state = target.table(STATE_TABLE);
    for snapshot in snapshots.into_iter().flatten().flatten() {
        // The version is read to find that the table was not there yet, too.
        drop(session.query(&format!("SELECT NULL::VARCHAR FROM {state} AT (VERSION => {snapshot}) LIMIT 0")));
    }
    Ok(())
}
