//! Checkpoints of a database that is always being read.
//!
//! DuckDB makes none while a transaction is open that began before an update, and each batch is one. Beside queries that follow each
//! other without a pause, its write-ahead log would grow without end. So the mirrors of the database rest until the queries that
//! are under way have ended, and one of them asks for the checkpoint. Nobody else waits (design note 067).

use std::ops::ControlFlow;
use std::sync::Weak;
use std::thread;
use std::time::{Duration, Instant};

use super::status::Mirror;
use crate::error::Result;
use crate::host::Session;
use crate::sessions::Sessions;
use crate::target::Wal;

/// A log that is so many times as large as DuckDB wants it is overdue.
const OVERDUE: u64 = 4;
const BETWEEN_LOOKS: Duration = Duration::from_secs(1);
const BETWEEN_TRIES: Duration = Duration::from_millis(2);
/// How long the mirrors rest. After a rest in vain, the log has to double, and so does the next rest.
const FIRST_REST: Duration = Duration::from_secs(1);
const MOST_DOUBLINGS: u32 = 4;

/// To be called after each batch. Rests while another mirror of the database does.
pub fn tend(sessions: &Weak<Sessions>, mirror: &Mirror, session: &Session, wal: &Wal) -> Result<()> {
    let Some(shared) = sessions.upgrade().map(|sessions| sessions.checkpoints(&mirror.target.catalog)) else {
        return Ok(());
    };
    let mut tried = loop {
        match shared.try_lock_for(BETWEEN_TRIES) {
            Some(tried) => break tried,
            None if mirror.is_called() => return Ok(()),
            None => {}
        }
    };
    if tried.looked.is_some_and(|looked| looked.elapsed() < BETWEEN_LOOKS) {
        return Ok(());
    }
    tried.looked = Some(Instant::now());
    let ControlFlow::Continue(threshold) = mirror.at_work(sessions, || Wal::threshold(session))? else { return Ok(()) };
    let size = wal.size();
    if size < tried.size {
        (tried.size, tried.failures) = (0, 0);
    }
    let overdue = threshold.saturating_mul(OVERDUE).max(2 * tried.size);
    // Who waits for a later version may have the very transaction that has to end. A better moment is likely to come.
    if size <= overdue || mirror.is_urgent() && size / 2 <= overdue {
        return Ok(());
    }
    let deadline = Instant::now() + FIRST_REST * (1 << tried.failures.min(MOST_DOUBLINGS));
    (tried.size, tried.failures) = (size, tried.failures + 1);
    while Instant::now() < deadline && !mirror.is_called() {
        if mirror.at_work(sessions, || wal.checkpoint(session))? != ControlFlow::Continue(false) {
            (tried.size, tried.failures) = (0, 0);
            break;
        }
        thread::sleep(BETWEEN_TRIES);
    }
    Ok(())
}
