//! Shows on a terminal that a command is still loading, and how far it has come.

use std::io::{IsTerminal, Write, stderr};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(200);
/// The escape sequence that clears the current line.
const CLEAR: &str = "\r\x1b[K";

/// Runs `work`, and meanwhile shows the line that `describe` returns.
pub(crate) fn with_progress<T>(
    describe: impl Fn() -> Option<String> + Send,
    work: impl FnOnce() -> T,
) -> T {
    if !stderr().is_terminal() {
        return work();
    }
    thread::scope(|scope| {
        // The sender is dropped when the work ends, which ends the thread.
        let (_running, done) = mpsc::channel::<()>();
        scope.spawn(move || {
            // Failed writes are ignored, because the work does not depend on the terminal.
            let mut has_written = false;
            while done.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let Some(line) = describe()
                    && write!(stderr(), "{CLEAR}maniac: {line}").is_ok()
                {
                    has_written = true;
                }
            }
            if has_written {
                let _ = write!(stderr(), "{CLEAR}");
            }
        });
        work()
    })
}
