//! A first-in, first-out queue for the writers of a branch, shared by all processes.
//!
//! ```text
//!   SQLite   tries the lock ── busy ── sleeps ── retries ── writes ── unlocks
//!   queue                              joins     leaves               wakes the next
//! ```
//!
//! The queue is a table in the mapped `HEAD` file. It provides only fairness and prompt wake-ups;
//! the write lock provides mutual exclusion. If a queued process dies, the others skip its slot
//! once it is stale. A writer with a [`TimeSlice`] keeps its slot between its commits.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use maniac_base::BranchId;
use maniac_disk::WaiterSlot;
use maniac_log::LockFile;
use parking_lot::Mutex;

use crate::commit::time_slice::{MAX_SLICE_NS, TimeSlice};
use crate::lock::writer;
use crate::store::Store;

/// The slot is unused. This and the following constants are the values of its futex word.
const FREE: u32 = 0;
/// A writer is initializing the slot.
const CLAIMED: u32 = 1;
/// The writer sleeps on the futex.
const ASLEEP: u32 = 2;
/// The writer is about to take the lock.
const AWAKE: u32 = 3;
/// The previous holder has woken the writer.
const GRANTED: u32 = 4;
/// The wait has ended, and SQLite's busy handler may retry. Other writers skip the slot meanwhile.
const OUT: u32 = 5;

/// The writer has long been polling without `xSleep`. It cannot be woken, so the lock is left free
/// for its next attempt.
const POLLING: u32 = 6;
/// The writer has a time slice. It holds the lock, or is expected to take it again at once.
const RETURNING: u32 = 7;

/// The poll interval of the first waiter. Later waiters use the slow one.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The poll interval of the waiter after a time slice, whose writer may never return to wake it.
const SLICE_POLL_INTERVAL: Duration = Duration::from_micros(500);
/// A writer with a time slice that has not returned after this long has paused.
const STALE_RETURNING_NS: u64 = 200_000;
/// A sleeping writer that has not updated its slot for this long is dead or stopped.
const STALE_ASLEEP_NS: u64 = 100_000_000;
/// A woken writer that has not taken the lock after this long has given up.
const STALE_AWAKE_NS: u64 = 5_000_000;
/// A polling writer that is this late for its next attempt has given up. SQLite's busy handler
/// sleeps up to 100 ms.
const STALE_POLLING_NS: u64 = 130_000_000;
/// Attempts that are further apart do not count as polling.
const MAX_POLL_GAP_NS: u64 = 500_000_000;
/// How long to poll before the lock is kept free.
const MAX_POLLING_NS: u64 = 1_000_000_000;
/// A slot that has not been updated for this long can be reused.
const ABANDONED_NS: u64 = 10_000_000_000;

/// A connection's position in the write queue of a branch.
///
/// Tickets are increasing numbers, which give the order of the queue. Ticket 0 marks a free slot,
/// and `u64::MAX` stands for a writer after all others.
pub struct QueueTicket {
    store: Arc<Store>,
    branch: BranchId,
    /// Used only to test whether the write lock is free.
    locks: Arc<LockFile>,
    reservation: Mutex<Option<Reservation>>,
    last_wait: Mutex<Option<FinishedWait>>,
    refusals: Mutex<Option<Refusals>>,
    slice: Mutex<TimeSlice>,
}

/// The times of the first and the last failed attempt of a series, in monotonic nanoseconds.
#[derive(Clone, Copy)]
pub(crate) struct Refusals {
    first: u64,
    last: u64,
}

/// The end and the deadline of a wait, in monotonic nanoseconds.
struct FinishedWait {
    woken: u64,
    deadline: u64,
}

/// A slot of the queue. It belongs to this connection while the slot still has this ticket.
#[derive(Clone, Copy)]
struct Reservation {
    slot: usize,
    ticket: u64,
}

impl QueueTicket {
    pub(crate) fn new(store: Arc<Store>, branch: BranchId, locks: Arc<LockFile>) -> QueueTicket {
        QueueTicket {
            store,
            branch,
            locks,
            reservation: Mutex::default(),
            last_wait: Mutex::default(),
            refusals: Mutex::default(),
            slice: Mutex::default(),
        }
    }

    /// Joins the queue and sleeps until this connection is next, the timeout expires, or `stop`
    /// returns true. `stop` is polled. Returns the time slept.
    pub fn wait(&self, timeout: Duration, stop: &dyn Fn() -> bool) -> Duration {
        let head = self.store.log().head();
        let disk = self.store.disk();
        let start = disk.monotonic_ns();
        let deadline = start.saturating_add(u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX));
        let reservation = self.enter();
        let looks_free = || {
            self.locks
                .is_held_elsewhere(writer(self.branch))
                .is_ok_and(|held| !held)
        };

        // `OUT` lets the others skip this slot until the busy handler retries. `AWAKE` tells them
        // that this writer is about to take the lock.
        let mut final_state = OUT;
        loop {
            let left = Duration::from_nanos(deadline.saturating_sub(disk.monotonic_ns()));
            if left.is_zero() || stop() {
                break;
            }
            let Some(Reservation { slot: n, ticket }) = reservation else {
                // All slots are taken: sleep as SQLite would.
                disk.sleep(left.min(POLL_INTERVAL));
                if stop() || looks_free() {
                    break;
                }
                continue;
            };
            let slot = head.slot(n);
            slot.since.store(self.now(), SeqCst);
            // Another writer has reclaimed the slot as abandoned.
            if slot.ticket.load(SeqCst) != ticket {
                break;
            }
            if slot.state.load(SeqCst) == GRANTED {
                // The previous holder has woken this writer.
                final_state = AWAKE;
                break;
            }
            slot.state.store(ASLEEP, SeqCst);
            // A release just before this slot became `ASLEEP` did not wake it, so test the lock.
            let is_first = !is_anyone_ahead(&self.store, self.branch, ticket);
            if is_first && looks_free() {
                final_state = AWAKE;
                break;
            }
            let interval = if follows_slice(&self.store, self.branch, ticket) {
                // The only writer ahead has a time slice. Index its commits now instead of under
                // the lock. Ignore an error: the refresh under the lock reports it.
                let _ = self.store.refresh();
                SLICE_POLL_INTERVAL
            } else if is_first {
                POLL_INTERVAL
            } else {
                SLOW_POLL_INTERVAL
            };
            head.sleep_in(slot, ASLEEP, left.min(interval));
        }

        if let Some(Reservation { slot, ticket }) = reservation {
            let slot = head.slot(slot);
            if slot.ticket.load(SeqCst) == ticket {
                slot.since.store(self.now(), SeqCst);
                // The grant may have raced with the timeout. Keep the place in the queue then.
                let granted = slot.state.swap(final_state, SeqCst) == GRANTED;
                if granted && final_state == OUT {
                    slot.state.store(AWAKE, SeqCst);
                }
            }
        }
        // This writer can be woken, so it does not count as polling.
        *self.refusals.lock() = None;
        let woken = disk.monotonic_ns();
        *self.last_wait.lock() = Some(FinishedWait { woken, deadline });
        Duration::from_nanos(woken - start)
    }

    /// Returns the unused time of a wait that has just ended, at most once per wait.
    pub fn remaining_wait(&self) -> Option<Duration> {
        let FinishedWait { woken, deadline } = self.last_wait.lock().take()?;
        // After this time the other writers no longer wait for this one, so the wait is over.
        if self.now() - woken >= STALE_AWAKE_NS {
            return None;
        }
        Some(Duration::from_nanos(deadline.saturating_sub(woken)))
    }

    /// Records a failed attempt. A writer that keeps polling without `wait` eventually gets a slot.
    pub(crate) fn refused(&self) {
        let now = self.now();
        let mut refusals = self.refusals.lock();
        let series = refusals.filter(|series| now - series.last < MAX_POLL_GAP_NS);
        let Refusals { first, last } = series.unwrap_or(Refusals {
            first: now,
            last: now,
        });
        *refusals = Some(Refusals { first, last: now });
        // The lock is reserved for a polling writer only if it has lost for long to queued ones.
        if now - first > MAX_POLLING_NS && self.store.log().head().queued() > 0 {
            let Some(Reservation { slot, ticket }) = self.enter() else {
                return;
            };
            let slot = self.store.log().head().slot(slot);
            if slot.ticket.load(SeqCst) == ticket && slot.state.load(SeqCst) != GRANTED {
                // The slot becomes stale relative to the expected time of the next attempt.
                slot.since.store(now + (now - last), SeqCst);
                slot.state.store(POLLING, SeqCst);
            }
        }
    }

    /// Starts or continues a time slice after taking the lock, or else leaves the queue. Returns
    /// the series of attempts that this ends.
    pub(crate) fn acquired(&self) -> Option<Refusals> {
        let series = self.refusals.lock().take();
        let head = self.store.log().head();
        // The writers of a node get no time slices, because they share rounds of replication.
        if let Some(slot) = self.slot()
            && !self.store.is_replica()
        {
            let now = self.now();
            let has_slice = self.slice.lock().acquired(now, head.queued());
            if has_slice {
                slot.since.store(now, SeqCst);
                slot.state.store(RETURNING, SeqCst);
                return series;
            }
        }
        self.leave();
        series
    }

    /// Wakes the next writer after a release of the lock, unless the time slice continues.
    pub(crate) fn released(&self) {
        if let Some(slot) = self.slot()
            && slot.state.load(SeqCst) == RETURNING
        {
            let now = self.now();
            let (is_running, is_first) = {
                let slice = self.slice.lock();
                (slice.is_running(now), slice.is_first_transaction())
            };
            slot.since.store(now, SeqCst);
            if !is_running {
                self.leave();
            } else if is_first {
                // Wake the next waiter, so that it switches to the short poll interval.
                wake_first(&self.store, self.branch, AWAKE, |other| {
                    !std::ptr::eq(other, slot)
                });
                slot.since.store(self.now(), SeqCst);
            }
        }
        // During a slice, this writer's own slot is the first, and no other writer is woken.
        wake_first(&self.store, self.branch, GRANTED, |_| true);
    }

    /// Returns true if the time slice continues during the fsync of a commit.
    pub(crate) fn keeps_lock_to_sync(&self) -> bool {
        self.slot().is_some()
            && self
                .slice
                .lock()
                .includes_sync(self.now(), self.store.log().sync_time())
    }

    /// Records the end of a write transaction, from which the writer's pause is measured.
    pub(crate) fn finished(&self) {
        // Without a queue there are no time slices, so the pause does not matter.
        if self.store.log().head().queued() > 0 {
            self.slice.lock().released(self.now());
        }
    }

    /// Returns the slot, unless another writer has reclaimed it.
    fn slot(&self) -> Option<&WaiterSlot> {
        let Reservation { slot, ticket } = (*self.reservation.lock())?;
        let slot = self.store.log().head().slot(slot);
        (slot.ticket.load(SeqCst) == ticket).then_some(slot)
    }

    /// Records that the lock was taken but could not be used, which continues `series`.
    pub(crate) fn refused_after(&self, series: Option<Refusals>) {
        *self.refusals.lock() = series;
        self.refused();
    }

    /// Records a request for the lock, and returns true if another writer is ahead in the queue.
    pub(crate) fn must_wait(&self) -> bool {
        if self.store.log().head().queued() == 0 {
            return false;
        }
        // The writer has paused during its time slice, and so loses its place at the front.
        if self.slice.lock().requested(self.now()) {
            self.leave();
        }
        let ticket = self
            .reservation
            .lock()
            .map_or(u64::MAX, |reservation| reservation.ticket);
        is_anyone_ahead(&self.store, self.branch, ticket)
    }

    /// Returns this connection's slot, or claims a free or abandoned one. Returns `None` if all
    /// slots are taken.
    fn enter(&self) -> Option<Reservation> {
        let mut reservation = self.reservation.lock();
        let head = self.store.log().head();
        if let Some(Reservation { slot, ticket }) = *reservation
            && head.slot(slot).ticket.load(SeqCst) == ticket
        {
            return *reservation;
        }
        let now = self.now();
        *reservation = None;
        for (n, slot) in head.slots().iter().enumerate() {
            let state = slot.state.load(SeqCst);
            let idle = now.saturating_sub(slot.since.load(SeqCst));
            let is_available = state == FREE || (state != CLAIMED && idle > ABANDONED_NS);
            if !is_available
                || slot
                    .state
                    .compare_exchange(state, CLAIMED, SeqCst, SeqCst)
                    .is_err()
            {
                continue;
            }
            // An abandoned slot is already counted.
            if state == FREE {
                head.count_queued(1);
            }
            let ticket = head.next_ticket();
            slot.branch.store(self.branch.0, SeqCst);
            slot.since.store(now, SeqCst);
            slot.ticket.store(ticket, SeqCst);
            slot.state.store(ASLEEP, SeqCst);
            *reservation = Some(Reservation { slot: n, ticket });
            break;
        }
        *reservation
    }

    fn now(&self) -> u64 {
        self.store.disk().monotonic_ns()
    }

    /// Leaves the queue, after taking the lock or giving up.
    pub fn leave(&self) {
        *self.refusals.lock() = None;
        let Some(Reservation { slot, ticket }) = self.reservation.lock().take() else {
            return;
        };
        self.slice.lock().end();
        let head = self.store.log().head();
        let slot = head.slot(slot);
        // Free the slot only if no other writer has reclaimed it.
        if slot
            .ticket
            .compare_exchange(ticket, 0, SeqCst, SeqCst)
            .is_ok()
        {
            slot.state.store(FREE, SeqCst);
            head.count_queued(-1);
        }
    }
}

impl Drop for QueueTicket {
    fn drop(&mut self) {
        // In a forked child, the slot belongs to the parent.
        if self.store.check_process().is_ok() {
            self.leave();
        }
    }
}

/// Returns true if the slot belongs to a live writer that waits.
fn is_waiting(slot: &WaiterSlot, now: u64) -> bool {
    let idle = now.saturating_sub(slot.since.load(SeqCst));
    match slot.state.load(SeqCst) {
        ASLEEP => idle < STALE_ASLEEP_NS,
        AWAKE | GRANTED => idle < STALE_AWAKE_NS,
        POLLING => idle < STALE_POLLING_NS,
        RETURNING => idle < STALE_RETURNING_NS,
        _ => false,
    }
}

/// Returns the slots of a branch that have an earlier ticket.
fn ahead(store: &Store, branch: BranchId, ticket: u64) -> impl Iterator<Item = &WaiterSlot> {
    let slots = store.log().head().slots().iter();
    slots.filter(move |slot| {
        (1..ticket).contains(&slot.ticket.load(SeqCst)) && slot.branch.load(SeqCst) == branch.0
    })
}

fn is_anyone_ahead(store: &Store, branch: BranchId, ticket: u64) -> bool {
    let now = store.disk().monotonic_ns();
    ahead(store, branch, ticket).any(|slot| is_waiting(slot, now))
}

/// Returns true if the only writer ahead has a time slice that may still be running.
fn follows_slice(store: &Store, branch: BranchId, ticket: u64) -> bool {
    let now = store.disk().monotonic_ns();
    let has_slice = |slot: &WaiterSlot| {
        slot.state.load(SeqCst) == RETURNING
            && now.saturating_sub(slot.since.load(SeqCst)) < MAX_SLICE_NS
    };
    ahead(store, branch, ticket).any(has_slice)
        && ahead(store, branch, ticket).all(|slot| has_slice(slot) || !is_waiting(slot, now))
}

/// Returns true if a writer has requested the lock and waits for it.
pub(crate) fn has_waiters(store: &Store, branch: BranchId) -> bool {
    if store.log().head().queued() == 0 {
        return false;
    }
    let now = store.disk().monotonic_ns();
    ahead(store, branch, u64::MAX)
        .any(|slot| slot.state.load(SeqCst) != RETURNING && is_waiting(slot, now))
}

/// Wakes the first of the selected waiters, and gives its slot a new state.
fn wake_first(
    store: &Store,
    branch: BranchId,
    state: u32,
    is_selected: impl Fn(&WaiterSlot) -> bool,
) {
    let head = store.log().head();
    if head.queued() == 0 {
        return;
    }
    let now = store.disk().monotonic_ns();
    let waiting =
        ahead(store, branch, u64::MAX).filter(|slot| is_waiting(slot, now) && is_selected(slot));
    let Some(next) = waiting.min_by_key(|slot| slot.ticket.load(SeqCst)) else {
        return;
    };
    // A waiter that is not asleep retries on its own, so wake only a sleeping one.
    if next
        .state
        .compare_exchange(ASLEEP, state, SeqCst, SeqCst)
        .is_ok()
    {
        next.since.store(now, SeqCst);
        head.wake(next);
    }
}
