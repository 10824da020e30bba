//! Runs a statement on a connection and a thread of its own.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use crate::exit::busy;
use crate::sessions::Lease;
use maniac_disk::threads;
use maniac_model::error::{Error, Result};
use maniac_model::sql::Sql;
use parking_lot::Mutex;

/// A statement that runs in the background. Dropping it interrupts the statement, runs the cleanup,
/// and waits for the thread.
pub struct BackgroundStatement {
    /// Set once the work has ended. It holds the error, if there is one that has not been taken.
    outcome: Arc<OnceLock<Mutex<Option<Error>>>>,
    is_cancelled: Arc<AtomicBool>,
    /// The thread runs the cleanup when this is dropped.
    in_use: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl BackgroundStatement {
    /// Runs `statements` in the open transaction of `session`, and commits. The caller can thus fix
    /// the snapshot that they read.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start(
        session: Lease,
        statements: Vec<Sql>,
        cleanup: Sql,
    ) -> Result<BackgroundStatement> {
        let (in_use, released): (Sender<()>, Receiver<()>) = mpsc::channel();
        let outcome = Arc::new(OnceLock::new());
        let is_cancelled = Arc::new(AtomicBool::new(false));
        let shared_outcome = outcome.clone();
        let cancel_flag = is_cancelled.clone();
        let work = move || {
            if let Some(_busy) = busy() {
                let error = run_and_commit(&session, &statements, &cancel_flag).err();
                shared_outcome.get_or_init(|| Mutex::new(error));
            }

            // Nothing is ever sent, so this waits until the owner drops the sender.
            let _ = released.recv();
            match busy() {
                Some(_busy) => {
                    // No caller waits for the result of the cleanup, so its error is dropped.
                    drop(session.run(&cleanup));
                    drop(session);
                }
                // The process is exiting, so even closing the connection must not call DuckDB.
                None => std::mem::forget(session),
            }
        };
        let thread = threads::spawn("maniac refresh", work).map_err(Error::source)?;
        Ok(BackgroundStatement {
            outcome,
            is_cancelled,
            in_use: Some(in_use),
            thread: Some(thread),
        })
    }

    /// Returns true once the statement has committed or failed.
    pub fn is_finished(&self) -> bool {
        self.outcome.get().is_some()
    }

    /// Takes the error of a statement that has failed.
    pub fn take_error(&self) -> Option<Error> {
        self.outcome.get()?.lock().take()
    }
}

/// Runs the statements and commits. Rolls back after an error or a panic.
fn run_and_commit(session: &Lease, statements: &[Sql], is_cancelled: &AtomicBool) -> Result<()> {
    let must_stop = || is_cancelled.load(Ordering::Acquire) || busy().is_none();
    let caught = threads::catch(|| {
        for statement in statements {
            session.run_cancellable(statement, &must_stop)?;
        }
        session.run("COMMIT")?;
        Ok(())
    });
    let outcome = caught.map_err(Error::source).flatten();
    if outcome.is_err() {
        // The first error is the one to report, so that of the rollback is dropped.
        drop(session.run("ROLLBACK"));
    }
    outcome
}

impl Drop for BackgroundStatement {
    fn drop(&mut self) {
        self.is_cancelled.store(true, Ordering::Release);
        // Dropping the sender lets the thread continue to its cleanup.
        self.in_use = None;
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}
