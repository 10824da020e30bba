//! Shows the progress of a load or a wait on the terminal. DuckDB's C API has no progress bar.

use std::io::{IsTerminal, Write};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

use maniac_disk::threads;
use maniac_mirror::{Mirror, RunState};

/// The time before the first update, and between updates.
const INTERVAL: Duration = Duration::from_millis(200);
/// The escape sequence that clears the current line.
const CLEAR: &str = "\r\x1b[K";

/// Updates the progress line until it is dropped.
pub(crate) struct ProgressLine {
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl ProgressLine {
    /// Starts reporting. Returns `None` if standard error is not a terminal.
    pub(crate) fn of(mirror: &Arc<Mirror>) -> Option<ProgressLine> {
        if !std::io::stderr().is_terminal() {
            return None;
        }
        let (stop, stopped) = mpsc::channel();
        let mirror = mirror.clone();
        let report = move || {
            let mut printed = false;
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let Some(progress) = describe(&mirror) {
                    // DuckDB's C API does not tell a table function that its query was interrupted,
                    // so the line says how to stop.
                    write(&format!(
                        "{CLEAR}maniac: {progress} (to stop, end DuckDB: Ctrl-C waits)"
                    ));
                    printed = true;
                }
            }
            if printed {
                write(CLEAR);
            }
        };
        // If the thread cannot start, the load runs without progress output.
        let thread = threads::spawn("maniac-progress", report).ok()?;
        Some(ProgressLine {
            stop: Some(stop),
            thread: Some(thread),
        })
    }
}

/// Describes the running load, the overdue work or the lag. Returns `None` if there is none, or the
/// source's head is unknown.
fn describe(mirror: &Mirror) -> Option<String> {
    let report = mirror.report();
    if let Some((table, counter)) = report.copying {
        return Some(format!("copying {table}: {} rows", counter.rows()));
    }
    let in_lake = mirror.in_lake().and_then(|lake| lake.report().overdue_work);
    if let Some(work) = in_lake.or(report.overdue_work) {
        return Some(work.to_string());
    }
    // The lake tier follows the hot tier, so show the lake's version if there is one.
    let applied = match mirror.tiers() {
        Some((_, lake)) => lake.report().applied,
        None => report.applied,
    };
    let head = mirror.source.known_heads()?.branch;
    if report.state == RunState::Copying || applied >= head {
        return None;
    }
    Some(format!("at version {applied} of {head}"))
}

/// Writes to the terminal, ignoring errors.
fn write(text: &str) {
    let mut terminal = std::io::stderr().lock();
    if terminal.write_all(text.as_bytes()).is_ok() {
        let _ = terminal.flush();
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        // Closing the channel ends the thread.
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // A panic in the progress thread must not fail the load.
            let _ = thread.join();
        }
    }
}
