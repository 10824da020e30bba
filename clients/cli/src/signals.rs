//! Turns SIGINT, SIGTERM and SIGHUP into interrupts of the running statements.
//!
//! The command then closes its stores in order. A second signal ends the process at once, which is
//! as safe for a store as a crash.

use std::sync::{Condvar, Mutex, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use maniac_base::Kind;
use maniac_disk::threads;
use sqlite_maniac::rusqlite::{Connection, InterruptHandle};

use crate::failure::{Failure, INTERRUPTED, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Earlier signals repeat the first one, as when `timeout` signals a process and then its group.
const REPEAT_DELAY: Duration = Duration::from_millis(500);

static FIRST_SIGNAL: OnceLock<Instant> = OnceLock::new();
static CONNECTIONS: Mutex<Vec<InterruptHandle>> = Mutex::new(Vec::new());
/// Wakes the sleeping threads. It belongs to the mutex of `CONNECTIONS`.
static SIGNALLED: Condvar = Condvar::new();

#[allow(clippy::disallowed_methods, reason = "the command owns its process")]
pub fn install() -> Result {
    let on_signal = || {
        let has_connections = !CONNECTIONS.lock().unwrap_or_else(PoisonError::into_inner).is_empty();
        if FIRST_SIGNAL.get_or_init(Instant::now).elapsed() > REPEAT_DELAY || !has_connections {
            std::process::exit(INTERRUPTED.into());
        }
        // An interrupt affects only a running statement, so it is repeated.
        let repeater = threads::spawn("maniac-signal", || {
            loop {
                CONNECTIONS.lock().unwrap_or_else(PoisonError::into_inner).iter().for_each(InterruptHandle::interrupt);
                SIGNALLED.notify_all();
                thread::sleep(POLL_INTERVAL);
            }
        });
        if repeater.is_err() {
            std::process::exit(INTERRUPTED.into());
        }
    };
    ctrlc::set_handler(on_signal).map_err(|error| Failure::new(Kind::Unavailable, error))
}

/// Makes a signal interrupt the connection's statements.
pub fn watch(connection: &Connection) {
    CONNECTIONS.lock().unwrap_or_else(PoisonError::into_inner).push(connection.get_interrupt_handle());
}

/// Fails after a signal.
pub fn check() -> Result {
    if FIRST_SIGNAL.get().is_some() { Err(Failure::new(Kind::Interrupted, "stopped by a signal")) } else { Ok(()) }
}

/// Sleeps, and fails as soon as a signal arrives.
pub fn sleep(duration: Duration) -> Result {
    let connections = CONNECTIONS.lock().unwrap_or_else(PoisonError::into_inner);
    drop(SIGNALLED.wait_timeout_while(connections, duration, |_| check().is_ok()));
    check()
}
