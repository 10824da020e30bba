//! The points at which a store's history may have left another one.
//!
//! A restored store gives old version numbers to new commits. The log shows that by their times,
//! but only until it is pruned. Every checkpoint therefore keeps the version and the time of the
//! first entry after each recovery.

use maniac_base::{LittleEndian, Version};
use maniac_log::{Header, Log, segment_path};

/// The number of recoveries that a store remembers.
const MAX_RECOVERIES: usize = 1000;

/// The time after a commit within which its write to the log is taken to be complete.
const WRITE_MS: i64 = 100;

/// The time at which the last segment of a log has changed, in milliseconds since the Unix epoch.
pub(crate) struct SegmentChange(Option<i64>);

impl SegmentChange {
    /// Call this before the log is indexed, so that a concurrent commit cannot be later.
    pub(crate) fn read(log: &Log) -> SegmentChange {
        let path = segment_path(log.path(), log.head().end().segment);
        let stat = log.disk().stat(&path).ok();
        SegmentChange(stat.map(|stat| (stat.changed_ns / 1_000_000) as i64))
    }

    /// Notes a recovery if something other than the last commit has written the segment.
    ///
    /// A restore by `tar` or `cp` may give `HEAD` its former inode, so that it passes for the
    /// original. No tool can preserve a file's time of change. A needless note does no harm.
    pub(crate) fn detect_restore(self, log: &Log, last_commit_ms: i64) {
        let is_rewritten = self.0 > Some(last_commit_ms.saturating_add(WRITE_MS));
        if is_rewritten && log.visible() > Version(0) && log.is_writable() && !log.is_replica() {
            log.head().mark_recovered();
        }
    }
}

/// The first entry after a copy, a restore or a reboot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Recovery {
    version: Version,
    time_ms: i64,
}

/// The newest recoveries of a store, in ascending order of both version and time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Recoveries(Vec<Recovery>);

impl Recoveries {
    /// The encoded size of a recovery: its version, and then its time.
    pub(crate) const RECORD_BYTES: usize = 16;

    /// Takes note of the next entry of the log.
    pub(crate) fn observe(&mut self, header: &Header) {
        // Times step back only when a wrong clock is corrected, and the wrong ones prove nothing.
        let is_later = |recovery: &mut Recovery| recovery.time_ms > header.time_ms;
        while self.0.pop_if(is_later).is_some() {}

        if header.after_recovery {
            if self.0.len() >= MAX_RECOVERIES {
                self.0.remove(0);
            }
            self.0.push(Recovery {
                version: header.version,
                time_ms: header.time_ms,
            });
        }
    }

    /// Returns the version that the first recovery after a time has started from.
    pub(crate) fn first_after(&self, time_ms: i64) -> Option<Version> {
        let recovery = self.0.iter().find(|recovery| recovery.time_ms > time_ms)?;
        Some(Version(recovery.version.0.saturating_sub(1)))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Appends the number of recoveries, and their records.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.0.len() as u32).to_le_bytes());
        for recovery in &self.0 {
            out.extend_from_slice(&recovery.version.0.to_le_bytes());
            out.extend_from_slice(&recovery.time_ms.to_le_bytes());
        }
    }

    /// Decodes the records that follow their number.
    pub(crate) fn decode(records: &[u8]) -> Recoveries {
        let decode = |record: &[u8]| Recovery {
            version: Version(record.u64_at(0)),
            time_ms: record.u64_at(8) as i64,
        };
        let records = records.chunks_exact(Self::RECORD_BYTES);
        Recoveries(records.map(decode).collect())
    }
}
