//! Replaces the facilities of `../linux_facilities/` with POSIX calls, or reports that they are
//! missing. Linux can lack each of the missing ones too, so their callers have a fallback.

mod missing;
mod socket_name;

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::{Duration, Instant};

pub use missing::*;
pub(crate) use socket_name::SocketName;

const MIN_POLL_INTERVAL: Duration = Duration::from_micros(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Polls the word. The interval grows so that it adds at most an eighth to the wait.
pub(crate) fn wait(word: &AtomicU32, value: u32, timeout: Duration) {
    let start = Instant::now();
    while word.load(SeqCst) == value {
        let waited = start.elapsed();
        let Some(left) = timeout.checked_sub(waited) else {
            return;
        };
        std::thread::sleep(
            (waited / 8)
                .clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
                .min(left),
        );
    }
}

/// The waiters see the change at their next poll.
pub(crate) fn wake(_word: &AtomicU32, _count: u32) -> bool {
    false
}
