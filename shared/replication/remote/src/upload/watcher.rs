//! Watches all idle uploads of the process with one thread, and wakes those that have work.
//!
//! The watcher makes no request, so a bucket that does not answer delays only its own store.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use maniac_disk::os::{Os, ProcessLocal};
use maniac_disk::{Disk, threads};
use parking_lot::Mutex;

/// The interval at which an idle upload is checked for new commits.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Files are read only in every so many intervals, because that costs far more than the wake-up.
const INTERVALS_PER_FULL_CHECK: u32 = 5;
/// The number of uploads whose files are then read, in rotation.
const FULL_CHECKS: usize = 40;

/// A task that has a thread only while it has work.
pub(crate) trait Watched: Send + Sync {
    /// Returns true if the task has work that cannot wait. This makes no system call.
    fn has_urgent_work(&self) -> bool;
    /// Returns true if the task has any work. This may read local files.
    fn has_work(&self) -> bool;
    /// Works until the task ends, or has been passed to [`park`].
    fn run(self: Arc<Self>);
}

/// The idle tasks. A *parked* task has given up its thread, and gets a new one when it is woken.
/// The renewals of leases are such tasks too.
#[derive(Default)]
struct Parked {
    tasks: VecDeque<Arc<dyn Watched>>,
    has_watcher: bool,
}

static PARKED: ProcessLocal<Mutex<Parked>> = ProcessLocal::new(Mutex::default);

/// Hands a task to the watcher. Returns false if the watcher cannot be started, in which case the
/// task must keep its thread.
pub(crate) fn park(task: Arc<dyn Watched>) -> bool {
    let mut parked = PARKED.lock();
    if !parked.has_watcher {
        if Os
            .spawn("maniac-watch", Box::new(threads::restarting(watch)))
            .is_err()
        {
            return false;
        }
        parked.has_watcher = true;
    }
    parked.tasks.push_back(task);
    true
}

/// Gives a task a thread if it is parked.
pub(crate) fn wake(task: Arc<dyn Watched>) {
    let mut parked = PARKED.lock();
    let Some(index) = parked
        .tasks
        .iter()
        .position(|other| Arc::ptr_eq(other, &task))
    else {
        return;
    };
    match Os.spawn("maniac-upload", Box::new(move || task.run())) {
        Ok(()) => {
            parked.tasks.remove(index);
        }
        Err(error) => tracing::warn!(%error, "cannot start the upload thread; retrying"),
    }
}

/// Runs the watcher's thread, which ends when no task is parked.
fn watch() {
    for interval in (1..=INTERVALS_PER_FULL_CHECK).cycle() {
        Os.sleep(POLL_INTERVAL);
        let full_checks = if interval == INTERVALS_PER_FULL_CHECK {
            FULL_CHECKS
        } else {
            0
        };
        let mut parked = PARKED.lock();
        let tasks = parked.tasks.clone();
        if tasks.is_empty() {
            parked.has_watcher = false;
            return;
        }
        // The first tasks are checked in full below, so move them to the end for the next time.
        parked.tasks.rotate_left(full_checks.min(tasks.len()));
        drop(parked);

        // A task whose check panics is woken, like one that has work.
        for (index, task) in tasks.into_iter().enumerate() {
            if task.has_urgent_work()
                || (index < full_checks && threads::catch(|| task.has_work()).unwrap_or(true))
            {
                wake(task);
            }
        }
    }
}
