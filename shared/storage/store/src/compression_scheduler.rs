//! Compresses old log segments in a rate-limited background thread.
//!
//! The thread holds no reference to the store, so closing never waits for it. It stops within one
//! block after the log has been dropped.

use std::sync::{Arc, Weak};
use std::time::Duration;

use maniac_base::Version;
use maniac_disk::Disk;
use maniac_log::{ClosedSegment, Log, LogError, SegmentCompressor, segment_path};
use parking_lot::Mutex;

use crate::free_space::maintenance_budget;
use crate::lock::CHECKPOINT;
use crate::scheduler::PAUSE_FACTOR;
use crate::size_limits::SizeLimits;

/// A closed segment stays uncompressed this long, because mirrors, uploads and followers still read
/// it.
const MIN_AGE_MS: u64 = 60_000;
/// The interval at which a waiting thread checks whether the log is still open.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs at most one compression thread at a time for an open log.
#[derive(Default)]
pub(crate) struct CompressionScheduler {
    /// The newest request, while a thread is running.
    request: Mutex<Option<Request>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Request {
    /// The segment in which the log continues after the newest checkpoint. It stays uncompressed.
    pub end: Version,
    /// True if disk space is short, so that even the most recent segments are compressed.
    pub is_urgent: bool,
    pub limits: SizeLimits,
}

impl CompressionScheduler {
    /// Starts the thread, or passes the request to the running one.
    pub(crate) fn schedule(self: &Arc<Self>, log: &Arc<Log>, request: Request) {
        // A previous request means that the thread is running, and will see the new one.
        if self.request.lock().replace(request).is_some() {
            return;
        }
        let worker = Worker {
            scheduler: self.clone(),
            log: Arc::downgrade(log),
            disk: log.disk().clone(),
            compressor: log.compressor(),
        };
        if let Err(error) = log
            .disk()
            .spawn("maniac-compress", Box::new(move || worker.run(request)))
        {
            tracing::warn!(%error, "cannot start the compression thread; the next checkpoint retries");
            *self.request.lock() = None;
        }
    }
}

struct Worker {
    scheduler: Arc<CompressionScheduler>,
    log: Weak<Log>,
    disk: Arc<dyn Disk>,
    compressor: SegmentCompressor,
}

impl Worker {
    /// Compresses the segments of each request, until there is no new one or the log is closed.
    fn run(self, mut request: Request) {
        while self.is_open() {
            match self.compressor.pending(request.end) {
                Ok(pending) => {
                    for segment in pending {
                        self.compress_when_due(segment, request.limits);
                    }
                }
                Err(error) => tracing::warn!(%error, "cannot list the segments to compress"),
            }
            // Stop unless another request has arrived meanwhile.
            let mut newest = self.scheduler.request.lock();
            if *newest == Some(request) {
                *newest = None;
            }
            let Some(next) = *newest else { return };
            request = next;
        }
    }

    fn is_open(&self) -> bool {
        self.log.strong_count() > 0
    }

    /// Returns true if the log is open, and its disk has space for a second copy of the segment.
    fn can_copy(&self, segment: ClosedSegment, limits: SizeLimits) -> bool {
        let Some(log) = self.log.upgrade() else {
            return false;
        };
        let length = self
            .disk
            .stat(&segment_path(log.path(), segment.first))
            .map_or(0, |stat| stat.length);
        // The budget is unlimited, unless the store shares its disk with the application whose file
        // it records.
        maintenance_budget(&log, limits).is_ok_and(|budget| length <= budget)
    }

    /// Waits until a segment is old enough, compresses it, and pauses. A segment that is skipped or
    /// fails stays readable as it is.
    fn compress_when_due(&self, segment: ClosedSegment, limits: SizeLimits) {
        let is_urgent = || {
            self.scheduler
                .request
                .lock()
                .is_some_and(|request| request.is_urgent)
        };
        while self.is_open()
            && !is_urgent()
            && self.disk.now_ms().abs_diff(segment.closed_ms) < MIN_AGE_MS
        {
            self.disk.sleep(POLL_INTERVAL);
        }
        if !self.can_copy(segment, limits) {
            return;
        }
        let began = self.disk.monotonic_ns();
        if let Err(error) = compress(&self.compressor, segment, &|| self.is_open()) {
            tracing::warn!(segment = %segment.first, %error, "cannot compress a segment");
        }
        if !is_urgent() {
            // Pause in proportion to the work, to leave the processor and the disk to commits.
            let elapsed = Duration::from_nanos(self.disk.monotonic_ns() - began);
            self.disk.sleep(elapsed * PAUSE_FACTOR);
        }
    }
}

/// Compresses one segment. The caller must not hold the checkpoint lock.
pub(crate) fn compress(
    compressor: &SegmentCompressor,
    segment: ClosedSegment,
    should_continue: &dyn Fn() -> bool,
) -> Result<(), LogError> {
    // The new file replaces the old one under the checkpoint lock. False means that the segment was
    // gone or compressed already, or that the work was cancelled.
    if compressor.compress(segment.first, CHECKPOINT, should_continue)? {
        tracing::info!(segment = %segment.first, "segment compressed");
    }
    Ok(())
}
