//! Receives signals. By default, SIGINT, SIGTERM and SIGHUP request the [`Stop`] of the process.
//!
//! The command then closes its stores in order. A second signal ends the process at once, which is
//! as safe for a store as a crash.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use maniac_base::Kind;
use maniac_disk::threads;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::{Handle, Signals};

use crate::failure::{Failure, INTERRUPTED, Result};
use crate::stop::{self, Stop};

/// A signal within this time after the first counts as the same one. `timeout`, for example,
/// signals a process and then its group.
const REPEAT_DELAY: Duration = Duration::from_millis(500);

type Handler = Arc<dyn Fn(i32) + Send + Sync>;

static FIRST_TERMINATION: OnceLock<Instant> = OnceLock::new();
static RECEIVER: OnceLock<Handle> = OnceLock::new();
static HANDLERS: Mutex<BTreeMap<i32, Handler>> = Mutex::new(BTreeMap::new());

/// Starts the threads that receive signals and interrupt statements.
pub(crate) fn install() -> Result {
    let mut signals = Signals::new([SIGINT, SIGTERM, SIGHUP])?;
    RECEIVER.get_or_init(|| signals.handle());
    threads::spawn("maniac-stop", stop::interrupt_connections)?;
    threads::spawn("maniac-signal", move || {
        for number in &mut signals {
            // The handler is cloned, so that it runs without the lock.
            let handler = HANDLERS
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .get(&number)
                .cloned();
            match handler {
                Some(handler) => handler(number),
                None => stop_process(),
            }
        }
    })?;
    Ok(())
}

#[allow(clippy::disallowed_methods, reason = "the command owns its process")]
fn stop_process() {
    let is_second_signal = record_termination();
    // Before any connection was opened, there is nothing to close in order.
    if is_second_signal || !stop::has_watched() {
        std::process::exit(INTERRUPTED.into());
    }
    Stop::current().request();
}

/// Records a signal that asks this process to end. Returns true if an earlier one has done so too.
pub(crate) fn record_termination() -> bool {
    FIRST_TERMINATION.get_or_init(Instant::now).elapsed() > REPEAT_DELAY
}

/// Returns true if a signal has asked this process to end. Its sender can follow it with a kill.
pub(crate) fn is_terminating() -> bool {
    FIRST_TERMINATION.get().is_some()
}

/// Replaces the action of these signals. All handlers run on one ordinary thread.
pub(crate) fn handle(numbers: &[i32], handler: impl Fn(i32) + Send + Sync + 'static) -> Result {
    let handler: Handler = Arc::new(handler);
    for &number in numbers {
        HANDLERS
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(number, handler.clone());
        RECEIVER
            .get()
            .expect("main has installed the receiver")
            .add_signal(number)?;
    }
    Ok(())
}

/// Fails once this thread's stop has been requested.
pub(crate) fn check() -> Result {
    if Stop::current().is_requested() {
        Err(Failure::new(Kind::Interrupted, "stopped by a signal"))
    } else {
        Ok(())
    }
}

/// Sleeps, and fails as soon as this thread's stop is requested.
pub(crate) fn sleep(duration: Duration) -> Result {
    Stop::current().sleep(duration);
    check()
}
