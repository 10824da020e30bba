//! Makes DuckDB run a table function on its caller's thread.
//!
//! If a worker takes the function's only task, the calling thread spins until the call ends. That
//! wastes a core, and leaves one thread fewer for the function's nested queries. The workers are
//! therefore [parked](crate::hold) from the bind, which always runs on the caller's thread, until
//! the call starts.

use std::ops::Deref;
use std::time::Duration;

use parking_lot::Mutex;

use super::exit::drop_unless_exiting;
use super::hold::Hold;
use super::session::Session;
use maniac_model::error::Result;

/// How long a bind waits for DuckDB's workers to park: they may be busy with other queries.
const ARRIVAL: Duration = Duration::from_millis(5);
/// The maximum time for which workers are parked. A bound call may never be executed.
const LIMIT: Duration = Duration::from_millis(50);

/// The per-instance state that functions receive.
pub trait Context: Send + Sync + 'static {
    /// Borrows one of the extension's connections.
    ///
    /// # Errors
    /// Fails if none is available.
    fn session(&self) -> Result<Box<dyn Deref<Target = Session> + Send>>;

    /// Returns the instance's parked workers.
    fn workers(&self) -> &WorkersHeld;
}

/// The workers of an instance that are parked for a call.
#[derive(Default)]
pub struct WorkersHeld {
    hold: Mutex<Option<Hold>>,
}

impl WorkersHeld {
    /// Replaces the guard. This also releases workers that another call has parked, which at worst
    /// slows that call.
    pub(super) fn set(&self, hold: Option<Hold>) {
        let before = std::mem::replace(&mut *self.hold.lock(), hold);
        // The parking query is finished outside the lock.
        drop(before);
    }

    /// Finishes a parking query that has timed out because its call was never executed.
    pub fn release_overdue(&self) {
        let overdue = self.hold.lock().take_if(|hold| hold.remaining().is_zero());
        drop(overdue);
    }

    /// Releases the workers, unless the process is exiting.
    pub fn release(&self) {
        let hold = self.hold.lock().take();
        drop_unless_exiting(hold);
    }
}

/// Parks DuckDB's workers until the guard is dropped or `LIMIT` has passed.
pub(super) fn hold_workers(context: &impl Context) -> Result<Hold> {
    Hold::begin(context.session()?, ARRIVAL, LIMIT)
}
