//! Lets a commit wait for the log's append lock for as long as the connection's busy handler
//! allows.
//!
//! SQLite calls that handler only for a refused `xLock`, but gives it to the VFS for other waits.

#![allow(unsafe_code)]

use std::cell::Cell;
use std::ffi::{c_int, c_void};

use maniac_base::Version;
use maniac_connection::{Committer, ConnectionError};
use maniac_store::{Commit, Durability, TruncationCount};

/// The argument of `SQLITE_FCNTL_BUSYHANDLER`. It is valid while the file is open.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct BusyHandler {
    function: Option<unsafe extern "C" fn(*mut c_void) -> c_int>,
    argument: *mut c_void,
}

thread_local! {
    /// The handler of the connection that is committing on this thread.
    static COMMITTING: Cell<BusyHandler> = const { Cell::new(BusyHandler::NONE) };
}

/// Removes the thread's handler, also after a panic.
struct Installed;

impl Drop for Installed {
    fn drop(&mut self) {
        COMMITTING.set(BusyHandler::NONE);
    }
}

impl BusyHandler {
    pub(crate) const NONE: BusyHandler = BusyHandler {
        function: None,
        argument: std::ptr::null_mut(),
    };

    /// Runs `commit`, in which [`BusyCommitter`] uses this handler.
    ///
    /// # Safety
    /// The handler's file stays open meanwhile, and this thread is using its connection.
    pub(crate) unsafe fn during<T>(self, commit: impl FnOnce() -> T) -> T {
        COMMITTING.set(self);
        let _installed = Installed;
        commit()
    }
}

/// Commits to the transactions' own store, with the busy handler of this thread.
pub(crate) struct BusyCommitter;

impl Committer for BusyCommitter {
    fn commit(
        &self,
        commits: &[Commit<'_>],
        durability: Durability,
        written: &mut dyn FnMut(&[Version], TruncationCount),
    ) -> Result<Vec<Version>, ConnectionError> {
        let Some(first) = commits.first() else {
            return Ok(Vec::new());
        };
        // The handler sleeps, and returns nonzero if the wait should go on.
        let keeps_waiting = || {
            let BusyHandler { function, argument } = COMMITTING.get();
            // SAFETY: a handler is set only within `during`, whose caller guarantees that it is
            // valid.
            function.is_some_and(|function| unsafe { function(argument) } != 0)
        };
        let store = first.transaction.base().store();
        Ok(store.commit_with_busy_handler(commits, durability, &keeps_waiting, written)?)
    }
}
