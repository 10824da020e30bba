//! Stops SQLite's clock, so that every run of a script sees the same current time.

use std::cell::Cell;

thread_local! {
    static STOPPED_AT: Cell<Option<i64>> = const { Cell::new(None) };
}

/// Returns the time that the VFS must report while this thread runs a step of a migration, in
/// milliseconds since 1970.
pub fn script_time_ms() -> Option<i64> {
    STOPPED_AT.get()
}

/// Keeps the clock of this thread stopped until it is dropped. It then restores the earlier state,
/// which it holds.
pub(crate) struct StoppedClock(Option<i64>);

impl StoppedClock {
    pub(crate) fn at(time_ms: i64) -> StoppedClock {
        StoppedClock(STOPPED_AT.replace(Some(time_ms)))
    }
}

impl Drop for StoppedClock {
    fn drop(&mut self) {
        STOPPED_AT.set(self.0);
    }
}
