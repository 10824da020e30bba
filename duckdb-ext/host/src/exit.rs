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
//! the mirror is next attached. The hook then runs the [`Finalizer`]s.

use std::cell::Cell;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Once, Weak, mpsc};
use std::time::Duration;

use maniac_disk::os::{self, ProcessLocal};
use maniac_disk::threads;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

/// Busy threads hold this for reading, and an exit waits for them by taking it for writing.
static GATE: RwLock<()> = RwLock::new(());
static ENDING: AtomicBool = AtomicBool::new(false);
/// Set at the exit of a host in which any further statement would crash.
static FORBIDS_STATEMENTS: AtomicBool = AtomicBool::new(false);
/// The process that last took the gate. A forked child inherits the gate, but not its holders.
static HOLDER: AtomicU32 = AtomicU32::new(0);

/// How long an exit waits for calls that cannot be interrupted, such as a commit.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long an exit waits for the finalizers after that.
const FINALIZER_TIMEOUT: Duration = Duration::from_secs(30);

/// A forked child starts without any, because it must not write its parent's files.
static FINALIZERS: ProcessLocal<Mutex<Vec<Weak<dyn Finalizer>>>> =
    ProcessLocal::new(Mutex::default);

/// The last use of DuckDB in a process that exits normally.
pub trait Finalizer: Send + Sync + 'static {
    /// Returns true if the host cannot plan a statement once it has begun to exit. All statements
    /// then fail, but the extension's threads continue until [`Finalizer::finalize`] has returned,
    /// so that they can close their connections.
    fn forbids_statements(&self) -> bool;

    /// Unless statements are forbidden, this runs once the extension's threads have left DuckDB,
    /// and needs no [`busy`] guard. An embedded Python has ended by then.
    fn finalize(&self);
}

/// Makes the exit of the process run `finalizer`, if that still exists.
pub fn finalize_at_exit(finalizer: &Arc<impl Finalizer>) {
    let finalizer = Arc::downgrade(finalizer);
    let mut finalizers = FINALIZERS.lock();
    finalizers.retain(|other| other.strong_count() > 0);
    finalizers.push(finalizer);
}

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
    let is_busy = || BUSY.try_with(|busy| busy.get() > 0).unwrap_or(false);
    are_statements_forbidden() || (ENDING.load(Ordering::Acquire) && is_busy())
}

/// Returns true if not even a rollback may be planned, because the host has begun to exit.
pub fn are_statements_forbidden() -> bool {
    FORBIDS_STATEMENTS.load(Ordering::SeqCst)
}

/// Waits for the running calls into DuckDB, and refuses new ones.
pub(crate) fn end() {
    ENDING.store(true, Ordering::SeqCst);
    // A forked child has none of the threads that hold the gate, so it must not wait for them.
    if HOLDER.load(Ordering::SeqCst) == std::process::id() {
        drop(GATE.try_write_for(TIMEOUT));
    }
}

/// Ends the extension's use of DuckDB, and runs the finalizers that have not run yet.
fn finish() {
    let finalizers = take_finalizers();
    if forbids_statements(&finalizers) {
        FORBIDS_STATEMENTS.store(true, Ordering::SeqCst);
        run_finalizers(finalizers);
        end();
    } else {
        end();
        run_finalizers(finalizers);
    }
}

fn take_finalizers() -> Vec<Arc<dyn Finalizer>> {
    let registered = std::mem::take(&mut *FINALIZERS.lock());
    registered.iter().filter_map(Weak::upgrade).collect()
}

fn forbids_statements(finalizers: &[Arc<dyn Finalizer>]) -> bool {
    finalizers
        .iter()
        .any(|finalizer| finalizer.forbids_statements())
}

fn run_finalizers(finalizers: Vec<Arc<dyn Finalizer>>) {
    if finalizers.is_empty() {
        return;
    }
    // This thread has lost some of its thread-local values, which DuckDB needs. Another thread also
    // lets the wait have a limit.
    let (running, done) = mpsc::channel::<()>();
    let run = move || {
        for finalizer in finalizers {
            finalizer.finalize();
        }
        drop(running);
    };
    if threads::spawn("maniac-exit", run).is_ok() {
        let _ = done.recv_timeout(FINALIZER_TIMEOUT);
    }
}

/// Calls `finish` when the main thread's thread-local values are destroyed.
struct Hook;

impl Drop for Hook {
    fn drop(&mut self) {
        if os::is_main_thread() {
            finish();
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
    // Each loadable extension has its own copy of DuckDB, whose static objects may be gone by now.
    // A finalizer could crash in its code, whereas without one only a log remains.
    if may_have_other_extensions() {
        let finalizers = take_finalizers();
        FORBIDS_STATEMENTS.fetch_or(forbids_statements(&finalizers), Ordering::SeqCst);
        end();
    } else {
        finish();
    }
}

/// Returns false only if the process has mapped no loadable extension of DuckDB but this one.
fn may_have_other_extensions() -> bool {
    let Some(mut extensions) = os::mapped_files() else {
        return true;
    };
    extensions.retain(|path| path.contains(".duckdb_extension"));
    extensions.len() > 1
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
