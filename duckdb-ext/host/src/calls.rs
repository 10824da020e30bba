//! Lists the extension's running calls into DuckDB. Nothing is recorded without an observer.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use maniac_disk::os::thread_id;
use parking_lot::Mutex;

static OBSERVERS: AtomicUsize = AtomicUsize::new(0);
static RUNNING: Mutex<Vec<Call>> = Mutex::new(Vec::new());

thread_local! {
    static WATCH: Cell<Option<usize>> = const { Cell::new(None) };
}

/// Assigns this thread's later calls to the catalog watch with the given id.
pub fn assign_thread(watch: usize) {
    WATCH.set(Some(watch));
}

/// A call that may wait for a lake's catalog.
#[derive(Clone, Copy, PartialEq)]
pub struct Call {
    pub thread: u32,
    pub since: Instant,
    /// The id of the watch, if the thread works for one lake only.
    pub watch: Option<usize>,
}

/// Lists a call until it is dropped.
pub struct CallGuard(Call);

/// Records the start of a call on this thread.
pub fn enter() -> Option<CallGuard> {
    (OBSERVERS.load(Ordering::Relaxed) > 0).then(|| {
        let call = Call { thread: thread_id(), since: Instant::now(), watch: WATCH.get() };
        RUNNING.lock().push(call);
        CallGuard(call)
    })
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        RUNNING.lock().retain(|call| *call != self.0);
    }
}

/// Has calls recorded until it is dropped.
pub struct CallObserver(&'static Mutex<Vec<Call>>);

impl CallObserver {
    pub fn start() -> CallObserver {
        OBSERVERS.fetch_add(1, Ordering::Relaxed);
        CallObserver(&RUNNING)
    }

    /// Returns the running calls, the oldest first.
    pub fn running(&self) -> Vec<Call> {
        self.0.lock().clone()
    }
}

impl Drop for CallObserver {
    fn drop(&mut self) {
        OBSERVERS.fetch_sub(1, Ordering::Relaxed);
    }
}
