//! Cancels the sleeps and statements of the whole process, or of one of its services.

use std::cell::RefCell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, LazyLock, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use maniac_disk::threads;
use sqlite_maniac::rusqlite::{Connection, InterruptHandle};

/// An interrupt affects only a running statement, so it is repeated at this interval.
const INTERRUPT_INTERVAL: Duration = Duration::from_millis(50);

type Connections = Vec<(Weak<InterruptHandle>, Stop)>;

static PROCESS: LazyLock<Stop> = LazyLock::new(Stop::default);
static CONNECTIONS: Mutex<Connections> = Mutex::new(Vec::new());
/// Wakes the sleeping threads. It belongs to the mutex of `CONNECTIONS`.
static REQUESTED: Condvar = Condvar::new();

thread_local! {
    static CURRENT: RefCell<Stop> = RefCell::new(PROCESS.clone());
}

fn connections() -> MutexGuard<'static, Connections> {
    CONNECTIONS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The cancellation token of a thread, which a signal or the supervisor requests. A default one is
/// independent of signals.
///
/// Inside [`Stop::enter`], [`check`](crate::signals::check) and [`sleep`](crate::signals::sleep)
/// fail once the token is requested.
#[derive(Clone, Default)]
pub(crate) struct Stop {
    is_requested: Arc<AtomicBool>,
    parent: Option<Arc<Stop>>,
}

impl Stop {
    /// Returns the token that this thread has entered, or else that of the process.
    pub(crate) fn current() -> Stop {
        CURRENT.with_borrow(Stop::clone)
    }

    /// Returns a token that is also requested whenever this one is.
    pub(crate) fn child(&self) -> Stop {
        Stop {
            is_requested: Arc::default(),
            parent: Some(Arc::new(self.clone())),
        }
    }

    /// Runs `work` with this token as the thread's current one.
    pub(crate) fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let outer = CURRENT.replace(self.clone());
        let result = work();
        CURRENT.set(outer);
        result
    }

    /// Runs `work` with a child of this token, which is requested after the timeout.
    pub(crate) fn with_timeout<T>(
        &self,
        timeout: Duration,
        work: impl FnOnce() -> T,
    ) -> std::io::Result<T> {
        let stop = self.child();
        let timer = stop.clone();
        threads::spawn("maniac-timeout", move || {
            timer.sleep(timeout);
            timer.request();
        })?;
        let result = stop.enter(work);
        // This ends the timer's thread.
        stop.request();
        Ok(result)
    }

    pub(crate) fn request(&self) {
        // Hold the mutex, so that no thread misses the notification between its check and its wait.
        let _connections = connections();
        self.is_requested.store(true, Ordering::Release);
        REQUESTED.notify_all();
    }

    pub(crate) fn is_requested(&self) -> bool {
        self.is_requested.load(Ordering::Acquire)
            || self
                .parent
                .as_ref()
                .is_some_and(|parent| parent.is_requested())
    }

    /// Sleeps for `duration`, or until the stop is requested.
    pub(crate) fn sleep(&self, duration: Duration) {
        drop(REQUESTED.wait_timeout_while(connections(), duration, |_| !self.is_requested()));
    }

    /// Makes a request interrupt the connection's statements, until the result is dropped.
    pub(crate) fn watch(&self, connection: &Connection) -> Arc<InterruptHandle> {
        let handle = Arc::new(connection.get_interrupt_handle());
        let mut connections = connections();
        // Forget the connections that have been closed.
        connections.retain(|(handle, _)| handle.strong_count() > 0);
        connections.push((Arc::downgrade(&handle), self.clone()));
        // Wake the interrupting thread, which has missed this connection at the request.
        if self.is_requested() {
            REQUESTED.notify_all();
        }
        handle
    }
}

/// Returns true once any connection has been watched.
pub(crate) fn has_watched() -> bool {
    !connections().is_empty()
}

/// Interrupts the connections whose stop is requested, for the rest of the process.
pub(crate) fn interrupt_connections() {
    let mut connections = connections();
    loop {
        // Without a connection to interrupt, the thread sleeps until the next request.
        let mut pause = Duration::MAX;
        for handle in connections
            .iter()
            .filter(|(_, stop)| stop.is_requested())
            .filter_map(|(weak, _)| weak.upgrade())
        {
            handle.interrupt();
            pause = INTERRUPT_INTERVAL;
        }
        connections = REQUESTED
            .wait_timeout(connections, pause)
            .unwrap_or_else(PoisonError::into_inner)
            .0;
    }
}
