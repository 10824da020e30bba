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
        let (_running, done) = mpsc::channel::<()>();
        scope.spawn(move || {
            let mut last = "";
            while done.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if describe().is_some_and(|line| write!(stderr(), "{CLEAR}maniac: {line}").is_ok())
                {
                    last = CLEAR;
                }
            }
            // The work does not depend on the terminal.
            let _ = write!(stderr(), "{last}");
        });
        work()
    })
}
