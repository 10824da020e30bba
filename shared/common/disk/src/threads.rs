//! Starts all background threads, and records their panics. See
//! docs/design/code.md#threads-and-forks.

use std::cell::Cell;
use std::io;
use std::panic::{self, AssertUnwindSafe};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, Builder, JoinHandle};
use std::time::Duration;

use crate::os::ProcessLocal;

/// The delay before work that has panicked is tried again.
pub const RESTART_DELAY: Duration = Duration::from_secs(1);

static FIRST_PANIC: ProcessLocal<OnceLock<String>> = ProcessLocal::new(OnceLock::new);

/// Describes the first panic of a background thread or task in this process.
pub fn first_panic() -> Option<&'static str> {
    FIRST_PANIC.get().map(String::as_str)
}

/// Makes [`first_panic`] report the panics of the calling thread, even those that are caught. An
/// asynchronous runtime calls this in each of its threads, which covers all its tasks.
pub fn report_panics() {
    thread_local!(static IS_REPORTED: Cell<bool> = const { Cell::new(false) });
    // This is a flag, because `Once` would block forever in a child that was forked during the
    // first call.
    static HAS_HOOK: AtomicBool = AtomicBool::new(false);
    IS_REPORTED.set(true);
    if !HAS_HOOK.swap(true, Ordering::Relaxed) {
        // Keep the previous hook, which by default prints the panic.
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            if let Some(location) = panic.location()
                && IS_REPORTED.get()
            {
                FIRST_PANIC.get_or_init(|| describe(&format!(" at {location}")));
            }
            print(panic);
        }));
    }
}

/// Describes a panic of the calling thread. Its own message is omitted, because it may quote a row
/// value.
fn describe(location: &str) -> String {
    let name = thread::current().name().unwrap_or_default().to_owned();
    format!(
        "the thread \"{name}\" has panicked{location}: report this bug in Maniac, and restart the process"
    )
}

/// Starts a thread whose panics are reported.
///
/// # Errors
/// Fails if the operating system refuses another thread.
pub fn spawn<T: Send + 'static>(
    name: &str,
    run: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    spawn_with(Builder::new().name(name.into()), run)
}

/// Like [`spawn`], for a thread with further settings.
///
/// # Errors
/// Fails if the operating system refuses another thread.
#[expect(clippy::disallowed_methods, reason = "all threads start here")]
pub fn spawn_with<T: Send + 'static>(
    builder: Builder,
    run: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let thread = builder.spawn(|| {
        report_panics();
        run()
    });
    thread.map_err(|error| io::Error::new(error.kind(), format!("cannot start a thread: {error}")))
}

/// Runs `work`, so that the caller can release its waiters after a panic.
///
/// # Errors
/// Returns the message for a status table if `work` panics.
pub fn catch<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    panic::catch_unwind(AssertUnwindSafe(work)).map_err(|_| {
        let error = describe("");
        tracing::error!("{error}");
        error
    })
}

/// Returns a function that runs `work` again after each panic. It is for loops that wake others.
pub fn restarting(mut work: impl FnMut()) -> impl FnOnce() {
    move || {
        while catch(&mut work).is_err() {
            thread::sleep(RESTART_DELAY);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_is_reported_without_its_message_and_a_loop_restarts() {
        spawn("quiet", || ()).unwrap().join().unwrap();
        assert!(catch(|| panic!("on the host's thread")).is_err());
        assert_eq!(first_panic(), None);

        // The work panics at its first attempt, and succeeds at its second.
        let mut attempts = 0;
        let (done, waiter) = std::sync::mpsc::channel();
        let work = restarting(move || {
            attempts += 1;
            assert!(attempts > 1, "secret");
            done.send(attempts).unwrap();
        });
        spawn("timer", work).unwrap();
        assert_eq!(waiter.recv(), Ok(2));

        // The report names the thread and the place, but not the message.
        let report = first_panic().unwrap();
        let place = concat!("\"timer\" has panicked at ", file!());
        assert!(report.contains(place), "{report}");
        assert!(!report.contains("secret"), "{report}");
    }
}
