//! Decides when a checkpoint is due, whether it is possible, and whether it ends the segment.
//!
//! The decisions depend only on plain values. [`Checkpointer`](crate::Checkpointer) gathers these,
//! and acts on the results. A value that needs a system call is passed as a function.

use maniac_log::Log;

use crate::limits::Limits;
use crate::retention::{DAY_MS, Retention, STEPS};

/// This many fast-forwards make a checkpoint due, which shortens page lookups again.
const MAX_FAST_FORWARDS: usize = 64;
/// If opening the store has read one of these fractions of the automatic limits, closing it writes
/// a checkpoint, so that the next process opens it faster.
const OPENING_ENTRIES_DIVISOR: u64 = 64;
const OPENING_BYTES_DIVISOR: u64 = 8;
/// With a long retention, automatic checkpoints let segments grow to this multiple of the usual
/// size.
const LONG_RETENTION_FACTOR: u64 = 16;

/// The cause of a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trigger {
    Automatic,
    Request,
    /// The checkpoint always ends the segment, and looks for sparse packs to compact.
    GarbageCollection,
}

/// A summary of the log after the newest checkpoint.
#[derive(Clone, Copy, Debug)]
pub(super) struct Backlog {
    pub entries: u64,
    pub bytes: u64,
    pub fast_forwards: usize,
    /// True if a bulk transaction has superseded a tree, whose space only a checkpoint frees.
    pub has_replaced_tree: bool,
    pub spans_retention_step: bool,
    /// The bytes of log in which history is pruned if it exceeds its maximum size.
    pub size_step: u64,
}

impl Backlog {
    /// Returns true if the log calls for an automatic checkpoint.
    pub(super) fn needs_checkpoint(
        &self,
        limits: Limits,
        is_short_of_space: impl FnOnce() -> bool,
    ) -> bool {
        self.entries >= limits.entries
            || self.has_replaced_tree
            || self.fast_forwards >= MAX_FAST_FORWARDS
            || self.bytes >= limits.bytes.min(self.size_step)
            || is_short_of_space()
            || self.spans_retention_step
    }

    /// Returns true if reading this much log delays the opening of the store.
    pub(super) fn slows_opening(&self, limits: Limits) -> bool {
        self.entries >= limits.entries.div_ceil(OPENING_ENTRIES_DIVISOR)
            || self.bytes >= limits.bytes / OPENING_BYTES_DIVISOR
    }
}

/// Returns the page size of a checkpoint, given that of the log's transactions and that of a bulk
/// transaction. Returns `None` if there are no pages yet, or the two sizes differ.
pub(super) fn common_page_size(logged: Option<u32>, bulk: Option<u32>) -> Option<u32> {
    match (logged, bulk) {
        (Some(logged), Some(bulk)) if logged != bulk => None,
        _ => bulk.or(logged).filter(|size| *size > 0),
    }
}

/// When a checkpoint ends the active segment. Only the log in ended segments can be pruned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SegmentEnd {
    Always,
    FromBytes(u64),
}

impl SegmentEnd {
    /// Returns the argument for [`Log::end_segment`].
    pub(super) fn min_bytes(self) -> u64 {
        match self {
            SegmentEnd::Always => Log::ANY_SIZE,
            SegmentEnd::FromBytes(bytes) => bytes,
        }
    }
}

/// What the [`SegmentEnd`] of a checkpoint depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentFacts {
    pub trigger: Trigger,
    pub has_bulk_tree: bool,
    pub retention: Retention,
    pub backlog: Backlog,
    pub segment_created_ms: i64,
    pub last_commit_ms: i64,
}

impl SegmentFacts {
    pub(super) fn decide(&self, limits: Limits, free_bytes: impl FnOnce() -> u64) -> SegmentEnd {
        // A copy that starts with the first segment has no checkpoint, so that segment must not get
        // the entry of a bulk transaction.
        if self.has_bulk_tree {
            return SegmentEnd::Always;
        }
        if self.trigger == Trigger::GarbageCollection || self.backlog.spans_retention_step {
            return SegmentEnd::Always;
        }

        let step_ms = self.retention.step_ms(limits.age_ms);
        let is_old =
            self.last_commit_ms >= self.segment_created_ms.saturating_add_unsigned(step_ms);
        match (self.trigger, self.retention) {
            // If checkpoints are more frequent than retention steps, none of them spans a step. End
            // the segment by its own age then.
            (_, Retention::Time(1..)) if is_old => SegmentEnd::Always,
            // Fewer, larger segments compress better and are listed faster.
            (Trigger::Automatic, Retention::Time(DAY_MS..)) => {
                let step = self.backlog.size_step.min(free_bytes() / STEPS);
                let max_bytes = limits.segment_bytes.saturating_mul(LONG_RETENTION_FACTOR);
                SegmentEnd::FromBytes(step.clamp(limits.segment_bytes, max_bytes))
            }
            _ => SegmentEnd::FromBytes(limits.segment_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::SegmentEnd::{Always, FromBytes};
    use super::*;

    const MIB: u64 = 1 << 20;
    const LIMITS: Limits = Limits {
        entries: 1000,
        bytes: 64 * MIB,
        age_ms: 60_000,
        segment_bytes: MIB,
        transaction_bytes: 64 * MIB,
    };
    const SHORT: Backlog = Backlog {
        entries: 1,
        bytes: 100,
        fast_forwards: 0,
        has_replaced_tree: false,
        spans_retention_step: false,
        size_step: 128 * MIB,
    };

    /// A case of a table: its name, its change of the ordinary input, and the expected result.
    type Case<Input, Output> = (&'static str, fn(&mut Input), Output);

    #[test]
    fn each_limit_makes_a_checkpoint_due() {
        let cases: &[Case<Backlog, bool>] = &[
            ("a short log", |_| (), false),
            ("one entry too few", |log| log.entries = 999, false),
            ("enough entries", |log| log.entries = 1000, true),
            ("one byte too few", |log| log.bytes = 64 * MIB - 1, false),
            ("enough bytes", |log| log.bytes = 64 * MIB, true),
            ("a step of the size", |log| log.size_step = 100, true),
            ("63 fast-forwards", |log| log.fast_forwards = 63, false),
            ("64 fast-forwards", |log| log.fast_forwards = 64, true),
            ("a replaced tree", |log| log.has_replaced_tree = true, true),
            ("an old log", |log| log.spans_retention_step = true, true),
        ];
        for (name, change, expected) in cases {
            let mut backlog = SHORT;
            change(&mut backlog);
            assert_eq!(
                backlog.needs_checkpoint(LIMITS, || false),
                *expected,
                "{name}"
            );
            assert!(
                backlog.needs_checkpoint(LIMITS, || true),
                "{name}, on a full disk"
            );
        }
    }

    #[test]
    fn a_fraction_of_the_limits_slows_the_opening() {
        for (entries, bytes, expected) in [
            (0, 0, false),
            (15, 8 * MIB - 1, false),
            (16, 0, true),
            (1, 8 * MIB, true),
        ] {
            let backlog = Backlog {
                entries,
                bytes,
                ..SHORT
            };
            assert_eq!(backlog.slows_opening(LIMITS), expected, "{backlog:?}");
        }
    }

    #[test]
    fn a_checkpoint_needs_one_page_size() {
        for (logged, bulk, expected) in [
            (None, None, None),
            (Some(512), None, Some(512)),
            (None, Some(4096), Some(4096)),
            (None, Some(0), None),
            (Some(4096), Some(4096), Some(4096)),
            (Some(512), Some(4096), None),
        ] {
            assert_eq!(
                common_page_size(logged, bulk),
                expected,
                "{logged:?}, {bulk:?}"
            );
        }
    }

    /// An automatic checkpoint of a new segment, with a retention step of one day.
    const ORDINARY: SegmentFacts = SegmentFacts {
        trigger: Trigger::Automatic,
        has_bulk_tree: false,
        retention: Retention::Time(8 * DAY_MS),
        backlog: SHORT,
        segment_created_ms: 0,
        last_commit_ms: 0,
    };

    #[test]
    fn the_segment_ends_by_cause_age_or_size() {
        const DAY: i64 = DAY_MS as i64;
        let usual = FromBytes(MIB);
        let large = FromBytes(16 * MIB);
        let cases: &[Case<SegmentFacts, SegmentEnd>] = &[
            ("a long retention", |_| (), large),
            ("a request", |f| f.trigger = Trigger::Request, usual),
            ("gc", |f| f.trigger = Trigger::GarbageCollection, Always),
            ("a bulk tree", |f| f.has_bulk_tree = true, Always),
            ("a step", |f| f.backlog.spans_retention_step = true, Always),
            ("almost old", |f| f.last_commit_ms = DAY - 1, large),
            ("an old segment", |f| f.last_commit_ms = DAY, Always),
            ("a small history", |f| f.backlog.size_step = MIB, usual),
            ("a day", |f| f.retention = Retention::Time(DAY_MS), large),
            ("less", |f| f.retention = Retention::Time(DAY_MS - 1), usual),
        ];
        for (name, change, expected) in cases {
            let mut facts = ORDINARY;
            change(&mut facts);
            assert_eq!(facts.decide(LIMITS, || u64::MAX), *expected, "{name}");
        }
    }

    #[test]
    fn age_counts_only_if_a_period_is_retained() {
        for (retention, expected) in [
            (Retention::Time(1), Always),
            (Retention::Time(0), FromBytes(MIB)),
            (Retention::Versions(10), FromBytes(MIB)),
        ] {
            let facts = SegmentFacts {
                retention,
                last_commit_ms: i64::MAX,
                ..ORDINARY
            };
            assert_eq!(facts.decide(LIMITS, || u64::MAX), expected, "{retention:?}");
        }
    }

    #[test]
    fn segments_stay_small_on_a_full_disk() {
        for (free_bytes, expected) in [(0, MIB), (32 * MIB, 4 * MIB), (1024 * MIB, 16 * MIB)] {
            assert_eq!(ORDINARY.decide(LIMITS, || free_bytes), FromBytes(expected));
        }
    }
}
