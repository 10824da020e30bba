//! Sees to it that DuckDB runs a call on the thread of its caller.
//!
//! DuckDB puts a query's tasks into a queue, from which its workers take them as well as the thread that asked for the
//! query. When a worker takes the one task of a table function, the caller has nothing left but to look for tasks of its
//! own query, without a pause, until the call is over: it burns a core, and what the function asks of DuckDB has one thread
//! less. With two threads it has the worker alone. So the workers are given something to wait for from the call's bind,
//! which is always on the caller's thread, to its start.
//!
//! ```text
//!   caller   bind: hold ──────────────── start: let go ── the call, its queries shared with the workers
//!   workers        _maniac_hold: wait ────────┘
//! ```

use std::ops::Deref;
use std::time::Duration;

use parking_lot::Mutex;

use super::exit::busy;
use super::hold::Hold;
use super::session::Session;
use crate::error::Result;

/// How long a bind waits for the workers: they may have other work.
const ARRIVAL: Duration = Duration::from_millis(5);
/// How long workers are held: what is bound may never start.
const LIMIT: Duration = Duration::from_millis(50);

/// What functions are called with: all that the extension has in one database instance.
pub trait Context: Send + Sync + 'static {
    /// A connection of the extension's own, for as long as that lives.
    fn session(&self) -> Result<Box<dyn Deref<Target = Session> + Send>>;

    fn workers(&self) -> &WorkersHeld;
}

/// The workers of an instance that are held for a call.
#[derive(Default)]
pub struct WorkersHeld {
    hold: Mutex<Option<Hold>>,
}

impl WorkersHeld {
    /// Keeps workers waiting, or lets them go. Those of another call are let go too, which costs it some speed at worst.
    pub(super) fn set(&self, hold: Option<Hold>) {
        let before = std::mem::replace(&mut *self.hold.lock(), hold);
        // Its query ends after the lock is free.
        drop(before);
    }

    /// Ends the query of workers that have waited for too long: their call was bound and not started.
    pub fn release_overdue(&self) {
        let over = self.hold.lock().take_if(|hold| hold.left().is_zero());
        drop(over);
    }

    /// Lets them go, unless the process is ending.
    pub fn release(&self) {
        let hold = self.hold.lock().take();
        match busy() {
            Some(_busy) => drop(hold),
            None => std::mem::forget(hold),
        }
    }
}

/// Has DuckDB's workers wait until the hold is dropped, or for a moment at most.
pub(super) fn hold_workers(context: &impl Context) -> Result<Hold> {
    Hold::begin(context.session()?, ARRIVAL, LIMIT)
}
