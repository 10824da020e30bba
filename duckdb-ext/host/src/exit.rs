//! Keeps the extension's threads out of DuckDB while the process exits.
//!
//! `exit` destroys the static objects of DuckDB and its extensions while other threads still run,
//! so a thread inside DuckDB would use freed memory. Background threads therefore hold `busy()`
//! while they call DuckDB. An exit hook waits for those calls and refuses new ones.
//!
//! An `atexit` handler runs too late, because objects that were registered after it are destroyed
//! before it. The thread-local destructors of the exiting thread run before all handlers. The hook
//! is therefore a thread-local value of the main thread, with a handler as the fallback.
//!
//! Long statements are interrupted at exit. Their transaction is rolled back, and is repeated when
//! the mirror is next attached.

use std::cell::Cell;
use std::marker::PhantomData;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use maniac_disk::os;
use parking_lot::{RwLock, RwLockReadGuard};

/// Busy threads hold this for reading, and an exit waits for them by taking it for writing.
static GATE: RwLock<()> = RwLock::new(());
static ENDING: AtomicBool = AtomicBool::new(false);
/// The process that last took the gate. A forked child inherits the gate, but not its holders.
static HOLDER: AtomicU32 = AtomicU32::new(0);

/// How long an exit waits for calls that cannot be interrupted, such as a commit.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A guard that delays the exit of the process.
pub struct Busy {
    _gate: RwLockReadGuard<'static, ()>,
    /// The guard must be dropped by the thread that created it.
    _thread: PhantomData<*const ()>,
}

thread_local! {
    /// The number of guards that this thread holds.
    static BUSY: Cell<u32> = const { Cell::new(0) };
}

impl Drop for Busy {
    fn drop(&mut self) {
        let _ = BUSY.try_with(|busy| busy.set(busy.get() - 1));
    }
}

/// Returns the guard that a background thread holds while it calls DuckDB, and at no other time.
/// Returns `None` if the process is exiting. The thread must then not call DuckDB, even to close a
/// connection.
pub fn busy() -> Option<Busy> {
    HOLDER.store(std::process::id(), Ordering::SeqCst);
    let gate = GATE.read_recursive();
    if ENDING.load(Ordering::SeqCst) {
        return None;
    }
    BUSY.with(|busy| busy.set(busy.get() + 1));
    Some(Busy {
        _gate: gate,
        _thread: PhantomData,
    })
}

/// Drops a value whose destructor calls DuckDB, or leaks it if the process is exiting.
pub fn drop_unless_exiting<T>(value: T) {
    match busy() {
        Some(_busy) => drop(value),
        None => std::mem::forget(value),
    }
}

/// Returns true if an exit is waiting for this thread.
pub(crate) fn is_awaited() -> bool {
    ENDING.load(Ordering::Acquire) && BUSY.try_with(|busy| busy.get() > 0).unwrap_or(false)
}

/// Waits for the running calls into DuckDB, and refuses new ones.
pub(crate) fn end() {
    ENDING.store(true, Ordering::SeqCst);
    // A forked child has none of the threads that hold the gate, so it must not wait for them.
    if HOLDER.load(Ordering::SeqCst) == std::process::id() {
        drop(GATE.try_write_for(TIMEOUT));
    }
}

/// Calls `end` when the main thread's thread-local values are destroyed.
struct Hook;

impl Drop for Hook {
    fn drop(&mut self) {
        if os::is_main_thread() {
            end();
        }
    }
}

thread_local! {
    static HOOK: Hook = const { Hook };
}

/// Installs the exit hook. Callbacks call this on every host thread, because only the main thread's
/// hook is effective.
pub(crate) fn watch() {
    // Touching the value registers its destructor. That fails on a thread that is being torn down,
    // which needs no hook.
    let _ = HOOK.try_with(|_| ());
    static ONCE: Once = Once::new();
    ONCE.call_once(|| os::at_exit(at_exit));
}

extern "C" fn at_exit() {
    end();
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    use super::*;

    /// The only test that ends anything in this process.
    #[test]
    fn busy_threads_see_that_exit_is_waiting() {
        let (announce_begun, begun) = mpsc::channel();
        thread::scope(|scope| {
            scope.spawn(move || {
                let outer = busy().unwrap();
                drop(busy());
                announce_begun.send(()).unwrap();
                while !is_awaited() {
                    thread::yield_now();
                }
                drop(outer);
                assert!(!is_awaited());
            });
            begun.recv().unwrap();
            end();
        });

        assert!(busy().is_none());
        assert!(!is_awaited());
    }
}
