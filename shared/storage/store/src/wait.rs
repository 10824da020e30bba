//! Waits for changes that any process makes to the log.

use std::time::Duration;

use maniac_log::Log;

use crate::error::StoreError;

/// Sleeps until `done` returns true, and calls it after each change. Returns false on a timeout.
pub(crate) fn wait_until(
    log: &Log,
    timeout: Option<Duration>,
    done: impl Fn() -> bool,
) -> Result<bool, StoreError> {
    // Refuse a forked child, which must open the store again.
    log.check_process()?;
    let start = log.disk().monotonic_ns();
    while !done() {
        let passed = Duration::from_nanos(log.disk().monotonic_ns() - start);
        let left = timeout.map_or(Duration::MAX, |timeout| timeout.saturating_sub(passed));
        if left.is_zero() {
            return Ok(false);
        }
        log.head().wait(left, &done);
    }
    Ok(true)
}
