//! Checkpoints that come by themselves, in whichever process writes: in the background, and when a store is closed.

use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::time::Duration;

use crate::retention::Retention;
use crate::store::Store;

/// From one checkpoint to the next it takes so many times as long as the last one took, so that they take a fifth of one
/// processor at most.
const PAUSE: u32 = 4;
/// And so long at least.
const SHORTEST: Duration = Duration::from_millis(50);
/// After one that has failed, the next waits so long.
const RETRY: Duration = Duration::from_secs(5);
/// How long a connection that closes waits for a checkpoint under way.
const PATIENCE: Duration = Duration::from_secs(1);

impl Store {
    /// Has a checkpoint made in the background, if one is due.
    pub(crate) fn auto_checkpoint(self: &Arc<Self>) {
        if !self.is_checkpoint_due() || self.tending.running.swap(true, AcqRel) {
            return;
        }
        let (store, disk) = (Arc::downgrade(self), self.log.disk().clone());
        let pause = Duration::from_nanos(self.tending.next.load(Acquire).saturating_sub(disk.monotonic_ns()));
        let run = Box::new(move || {
            if !pause.is_zero() {
                disk.sleep(pause);
            }
            if let Some(store) = store.upgrade() {
                let began = disk.monotonic_ns();
                store.checkpoint_now();
                let ended = disk.monotonic_ns();
                let took = Duration::from_nanos(ended - began);
                let pause = (took * PAUSE).max(SHORTEST);
                store.tending.next.store(ended + pause.as_nanos() as u64, Release);
                store.tending.running.store(false, Release);
            }
        });
        if self.log.disk().spawn("maniac-checkpoint", run).is_err() {
            // The process may have as many threads as it is allowed; the next commit tries again.
            self.tending.running.store(false, Release);
        }
    }

    /// Makes a checkpoint before a store is closed by the last who has it open in this process, if one is due: processes
    /// that only live for a few commits never come to it otherwise. Also if that rids the store of a log that nobody wants.
    pub fn checkpoint_before_closing(self: &Arc<Self>) {
        // The one in the background has it open, too, unless it pauses.
        let others = || Arc::strong_count(self) - 1;
        let background = usize::from(self.tending.running.load(Acquire));
        let is_due = || self.is_checkpoint_due() || self.is_log_needless();
        if others() > background || self.check_process().is_err() || !is_due() {
            return;
        }
        let disk = self.log.disk();
        let patience = disk.monotonic_ns() + PATIENCE.as_nanos() as u64;
        while others() > 0 && disk.monotonic_ns() < patience {
            disk.sleep(Duration::from_millis(1));
        }
        if others() == 0 && is_due() {
            self.checkpoint_now();
        }
    }

    fn is_checkpoint_due(&self) -> bool {
        let now = self.now.read();
        let index = now.index.read();
        let (entries, bytes) = index.length();
        let due = entries >= self.limits.entries || bytes >= self.limits.bytes || index.spans_step(self.limits.age_ms);
        let is_too_soon =
            |(failed_ns, _): &(u64, String)| Duration::from_nanos(self.log.disk().monotonic_ns() - failed_ns) < RETRY;
        due && self.is_writable() && !self.tending.failure.lock().as_ref().is_some_and(is_too_soon)
    }

    /// Whether nothing of the past is retained, and the log takes room that counts beside what is at rest.
    fn is_log_needless(&self) -> bool {
        let (retention, least) = {
            let now = self.now.read();
            let index = now.index.read();
            (index.retention(), self.limits.segment.max(index.live_bytes() / 4))
        };
        // Also what lies in front of the newest checkpoint, in a segment that goes on behind it.
        matches!(retention, Retention::Versions(0) | Retention::Time(0))
            && self.is_writable()
            && self.log.size().is_ok_and(|(_, bytes)| bytes >= least)
    }

    fn checkpoint_now(self: &Arc<Self>) {
        // Nothing is lost by a failure: the log has everything that a checkpoint would have.
        let failure = self.checkpoint().err().map(|error| (self.log.disk().monotonic_ns(), error.to_string()));
        *self.tending.failure.lock() = failure;
    }
}
