//! Forces checkpoints of a DuckDB database that is queried continuously
//! (docs/design/mirrors.md#checkpoints-beside-readers).
//!
//! DuckDB cannot checkpoint while a transaction is open that began before an update, and every
//! batch is an update. Under continuous queries its write-ahead log would grow without bound. The
//! mirrors of the database therefore pause until the running queries have ended, and one of them
//! requests a checkpoint. Queries never wait.

use std::sync::Weak;
use std::thread;
use std::time::{Duration, Instant};

use maniac_base::Backoff;
use maniac_duckdb_host::Session;
use maniac_duckdb_host::sessions::Sessions;
use maniac_model::error::Result;
use maniac_sink::{Wal, indexes};

use crate::applier::Applier;
use crate::mirror::{Mirror, WorkOutcome};

/// A checkpoint is overdue when the log exceeds DuckDB's threshold by this factor.
const OVERDUE_FACTOR: u64 = 4;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(2);
/// The limit of a pause. After an unsuccessful pause, the log must double before the next one,
/// which may last twice as long.
const PAUSE: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(16));

/// Checkpoints after a batch if necessary. Waits while another mirror of the database does so.
pub(crate) fn run_if_overdue(
    sessions: &Weak<Sessions>,
    mirror: &Mirror,
    session: &Session,
    wal: &Wal,
) -> Result<()> {
    // The mirrors of a database share one record of attempts. Without sessions, the database has
    // closed.
    let Some(shared) = sessions
        .upgrade()
        .map(|sessions| sessions.checkpoints(&mirror.target.catalog))
    else {
        return Ok(());
    };
    // Waiting for this lock is how the other mirrors pause. A command, pause or stop ends the wait.
    let mut attempts = loop {
        match shared.try_lock_for(RETRY_INTERVAL) {
            Some(attempts) => break attempts,
            None if mirror.has_request() => return Ok(()),
            None => {}
        }
    };

    // Some mirror has looked at the log's size a moment ago.
    if attempts
        .looked
        .is_some_and(|looked| looked.elapsed() < CHECK_INTERVAL)
    {
        return Ok(());
    }
    attempts.looked = Some(Instant::now());
    let WorkOutcome::Done(threshold) = mirror.with_duckdb(sessions, || Wal::threshold(session))?
    else {
        return Ok(());
    };

    // A log that has shrunk has been checkpointed, so forget the failed attempts.
    let size = wal.size();
    if attempts.failed_at_size.is_some_and(|failed| size < failed) {
        attempts.failed_at_size = None;
        attempts.failures = 0;
    }
    let overdue = threshold
        .saturating_mul(OVERDUE_FACTOR)
        .max(2 * attempts.failed_at_size.unwrap_or(0));
    // A caller that waits for a version may hold the very transaction that blocks the checkpoint,
    // so prefer a later time.
    if size <= overdue || (mirror.is_urgent() && size / 2 <= overdue) {
        return Ok(());
    }

    // Count the attempt as failed until a checkpoint succeeds.
    let deadline = Instant::now() + PAUSE.delay_after(attempts.failures);
    attempts.failed_at_size = Some(size);
    attempts.failures += 1;
    tracing::info!(
        wal_bytes = size,
        attempt = attempts.failures,
        "pausing for an overdue DuckDB checkpoint"
    );
    while Instant::now() < deadline && !mirror.has_request() {
        let has_checkpointed = mirror.with_duckdb(sessions, || wal.checkpoint(session))?;
        if matches!(
            has_checkpointed,
            WorkOutcome::Done(true) | WorkOutcome::ShuttingDown
        ) {
            attempts.failed_at_size = None;
            attempts.failures = 0;
            break;
        }
        thread::sleep(RETRY_INTERVAL);
    }
    Ok(())
}

/// Protects the secondary indexes of an idle mirror
/// (docs/design/mappings.md#secondary-indexes). A recovery from the write-ahead log can lose index
/// entries, so this requests a checkpoint.
pub(crate) fn persist_indexes(applier: &Applier, wal: Option<&Wal>) {
    let state = applier.state();
    let has_indexes =
        state.views.has_indexes() || state.tables.iter().any(|table| table.has_indexes());
    if has_indexes
        && let Some(wal) = wal
        && let Err(error) = indexes::persist(applier.connection(), wal)
    {
        tracing::warn!(kind = ?error.kind(), "DuckDB checkpoint failed");
    }
}
