//! Shares the watchdog's findings with the mirrors of a lake.

use std::sync::Arc;
use std::time::Instant;

use maniac_base::Kind;
use maniac_model::error::Error;
use parking_lot::Mutex;

use crate::calls;

/// The findings about a catalog.
#[derive(Clone, Default)]
pub struct CatalogStatus {
    /// Says why the catalog keeps statements waiting now: it is silent, or locked.
    pub problem: Option<String>,
    /// Describes a long statement on which the server is working.
    pub long_statement: Option<String>,
    /// The number of timeouts. An outage counts once.
    pub disconnects: u64,
    /// The time and the reason of the last connection that the watchdog closed.
    pub last_disconnect: Option<(Instant, String)>,
}

/// The handle of a watched catalog. The watchdog ends after it is dropped.
#[derive(Default)]
pub struct CatalogWatch {
    pub(super) status: Mutex<CatalogStatus>,
    /// Each running call of `without_long_statements` holds a reference.
    limiters: Arc<()>,
}

impl CatalogWatch {
    /// Returns the current findings.
    pub fn status(&self) -> CatalogStatus {
        self.status.lock().clone()
    }

    /// Declares that the calling thread works for this lake, so that the watchdogs of other lakes
    /// on the same server leave it alone.
    pub fn assign_thread(&self) {
        calls::assign_thread(std::ptr::from_ref(self).addr());
    }

    /// Adds the catalog's current problem, if it has one, to an error that it may have caused.
    pub fn explain(&self, error: Error) -> Error {
        match self.status().problem {
            Some(problem) => Error::with_kind(Kind::Unavailable, format!("{problem} ({error})")),
            None => error,
        }
    }

    /// Runs `wait`. Meanwhile the timeout also ends statements on which the server is working.
    pub fn without_long_statements<T>(&self, wait: impl FnOnce() -> T) -> T {
        let _limiter = self.limiters.clone();
        wait()
    }

    pub(super) fn allows_long_statements(&self) -> bool {
        Arc::strong_count(&self.limiters) == 1
    }
}
