//! Decides what an upload sends, without any I/O.
//!
//! Log slices become objects, except that a small last one is inlined in the
//! [`Root`](crate::format::Root).

use maniac_store::{CHECKPOINT_UPLOAD_BYTES, LogPosition, LogSlice};

use crate::client::state::BucketState;
use crate::format::StoredSlice;

/// A last slice up to this size is stored in the root, so that a small upload is one request.
pub(crate) const MAX_INLINE_BYTES: u64 = 128 << 10;
/// Each root repeats that slice. After this many bytes in all, a request for an object is cheaper.
const MAX_INLINE_SENT_BYTES: u32 = 24 << 10;
/// A closing store uploads a checkpoint if the log after the last one is this many times as large
/// as the database. The checkpoints thus add at most a quarter to the uploaded bytes.
const CLOSING_LOG_FACTOR: u64 = 4;
/// A shorter log does not delay a restore enough to be worth the requests of a checkpoint.
const MIN_CLOSING_LOG_BYTES: u64 = 1 << 20;

/// The relation of the local log to the log in the bucket.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogChange {
    /// The bucket has a prefix of the local bytes.
    Appended,
    /// The root must be rewritten even without new commits, for example after a key rotation.
    Rewritten,
}

/// The log slices that one upload sends, and the end of the bucket's log afterwards.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UploadPlan {
    /// The slices that become objects, in log order.
    pub objects: Vec<LogSlice>,
    /// The last slice, if it is small enough to be stored in the root.
    pub inline: Option<LogSlice>,
    pub end: LogPosition,
    /// The commit time of `end.version`, in milliseconds since the Unix epoch.
    pub time_ms: i64,
}

impl UploadPlan {
    /// Plans the upload of `slices`, the local log after the bucket's last log object. Returns
    /// `None` if the bucket is up to date.
    pub(crate) fn new(
        state: &BucketState,
        mut slices: Vec<LogSlice>,
        change: LogChange,
    ) -> Option<UploadPlan> {
        let newest = *slices.last()?;
        let LogPosition {
            version, segment, ..
        } = state.root.end;
        if change == LogChange::Appended && (newest.last, newest.segment) == (version, segment) {
            return None;
        }
        // A slice in the root is sent again with each upload while it grows. `sent_of` counts those
        // bytes, and beyond a limit the slice becomes an object.
        let inline = slices.pop_if(|slice| {
            slice.end - slice.start <= MAX_INLINE_BYTES
                && state.root.sent_of(slice) < MAX_INLINE_SENT_BYTES
        });
        let end = LogPosition {
            version: newest.last,
            segment: newest.segment,
            offset: newest.end,
        };

        // An empty segment has no commit time, so the slice before it may have to supply one.
        let last_object = slices
            .last()
            .copied()
            .or_else(|| state.slices().next_back().map(|stored| stored.slice));
        let has_time = |slice: &LogSlice| slice.last == end.version && slice.time_ms != 0;
        let time_ms = match last_object {
            _ if has_time(&newest) => newest.time_ms,
            Some(slice) if has_time(&slice) => slice.time_ms,
            _ => state.root.time_ms,
        };
        Some(UploadPlan {
            objects: slices,
            inline,
            end,
            time_ms,
        })
    }
}

/// The local checkpoint to upload next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CheckpointChoice {
    NotDue,
    /// The bucket's log lacks a base. The oldest checkpoint preserves all retained history.
    Oldest,
    Newest,
}

/// Chooses a checkpoint if one `is_needed`, or if the log has grown by enough bytes or by
/// `step_ms` since the last. Checkpoints shorten a restore, and allow older objects to expire.
pub(crate) fn choose_checkpoint(
    state: &BucketState,
    step_ms: u64,
    is_needed: bool,
) -> CheckpointChoice {
    if state.lacks_base() {
        return CheckpointChoice::Oldest;
    }
    let bytes = log_bytes_to_restore(state);
    let since_ms = match state.index.checkpoints.last() {
        Some(checkpoint) => Some(checkpoint.time_ms),
        None => state.log().next().map(|slice| slice.time_ms),
    };
    let is_old = since_ms.is_some_and(|since_ms| state.root.time_ms.abs_diff(since_ms) >= step_ms);
    if bytes >= CHECKPOINT_UPLOAD_BYTES || is_old || is_needed {
        CheckpointChoice::Newest
    } else {
        CheckpointChoice::NotDue
    }
}

/// Returns true if a store that closes should upload a checkpoint, because the next restore would
/// otherwise download far more log than its database of `database_bytes`.
pub(crate) fn is_checkpoint_due_at_close(state: &BucketState, database_bytes: u64) -> bool {
    let limit = MIN_CLOSING_LOG_BYTES.max(database_bytes.saturating_mul(CLOSING_LOG_FACTOR));
    log_bytes_to_restore(state) >= limit
}

/// Returns the size of the log after the bucket's newest checkpoint, or else of the whole log.
fn log_bytes_to_restore(state: &BucketState) -> u64 {
    let newest = state.index.checkpoints.last().map(|at| at.version);
    let is_newer = |stored: &&StoredSlice| newest.is_none_or(|version| stored.slice.last > version);
    state
        .slices()
        .filter(is_newer)
        .map(|stored| stored.slice.end - stored.slice.start)
        .sum()
}

#[cfg(test)]
mod tests {
    use maniac_base::Version;

    use super::*;
    use crate::client::bucket::ObjectVersion;
    use crate::format::{Index, Root, StoredCheckpoint};

    fn slice(segment: u64, bytes: u64, last: u64, time_ms: i64) -> LogSlice {
        LogSlice {
            segment: Version(segment),
            start: 0,
            end: bytes,
            last: Version(last),
            time_ms,
        }
    }

    fn bucket_with(slices: &[LogSlice]) -> BucketState {
        let mut root = Root::first(1, 2, Vec::new());
        for &slice in slices {
            root.slices.push(StoredSlice::uncompressed(slice, 0));
            root.end = LogPosition {
                version: slice.last,
                segment: slice.segment,
                offset: slice.end,
            };
            root.time_ms = slice.time_ms;
        }
        BucketState {
            root,
            index: Index::default(),
            seen: ObjectVersion::ABSENT,
        }
    }

    #[test]
    fn only_a_small_last_slice_is_inlined() {
        let plan =
            |slices| UploadPlan::new(&bucket_with(&[]), slices, LogChange::Appended).unwrap();
        let first = slice(1, 100, 3, 30);
        let small = slice(4, MAX_INLINE_BYTES, 5, 50);
        let large = slice(4, MAX_INLINE_BYTES + 1, 5, 50);
        let end = LogPosition {
            version: Version(5),
            segment: Version(4),
            offset: MAX_INLINE_BYTES,
        };

        assert_eq!(
            plan(vec![first, small]),
            UploadPlan {
                objects: vec![first],
                inline: Some(small),
                end,
                time_ms: 50
            }
        );

        let UploadPlan {
            objects, inline, ..
        } = plan(vec![first, large]);
        assert_eq!((objects, inline), (vec![first, large], None));
    }

    #[test]
    fn an_uploaded_version_is_sent_again_only_if_it_was_rewritten() {
        let slices = vec![slice(1, 100, 3, 30)];
        let state = bucket_with(&slices);

        assert_eq!(
            UploadPlan::new(&state, slices.clone(), LogChange::Appended),
            None
        );
        assert_eq!(
            UploadPlan::new(&state, Vec::new(), LogChange::Rewritten),
            None
        );
        assert!(UploadPlan::new(&state, slices, LogChange::Rewritten).is_some());
    }

    #[test]
    fn an_empty_segment_is_uploaded_with_the_time_of_the_last_commit() {
        let full = slice(1, 100, 3, 30);
        let empty = slice(4, 64, 3, 0);
        for (state, slices) in [
            (bucket_with(&[]), vec![full, empty]),
            (bucket_with(&[full]), vec![empty]),
        ] {
            let plan = UploadPlan::new(&state, slices, LogChange::Appended).unwrap();
            assert_eq!((plan.end.segment, plan.time_ms), (Version(4), 30));
        }
    }

    #[test]
    fn a_close_needs_a_checkpoint_only_after_much_more_log_than_data() {
        for (log_bytes, database_bytes, is_due) in [
            (MIN_CLOSING_LOG_BYTES - 1, 4096, false),
            (MIN_CLOSING_LOG_BYTES, 4096, true),
            (8 << 20, 2 << 20, true),
            (8 << 20, 3 << 20, false),
        ] {
            let state = bucket_with(&[slice(1, log_bytes, 5, 50)]);
            assert_eq!(is_checkpoint_due_at_close(&state, database_bytes), is_due);
        }
    }

    #[test]
    fn a_checkpoint_is_due_by_need_age_or_size() {
        let mut state = bucket_with(&[
            slice(4, 100, 5, 50),
            slice(6, CHECKPOINT_UPLOAD_BYTES - 1, 7, 70),
        ]);

        // The bucket has no checkpoint yet.
        assert_eq!(
            choose_checkpoint(&state, 21, false),
            CheckpointChoice::Oldest
        );
        let version = Version(5);
        let segment = Version(6);
        state.index.checkpoints.push(StoredCheckpoint {
            version,
            time_ms: 50,
            segment,
            length: 8,
            checksum: 0,
            packs: Vec::new(),
        });
        // With a checkpoint in the bucket, the next one waits until it is needed or due by age.
        assert_eq!(
            choose_checkpoint(&state, 21, false),
            CheckpointChoice::NotDue
        );
        assert_eq!(
            choose_checkpoint(&state, 21, true),
            CheckpointChoice::Newest
        );
        assert_eq!(
            choose_checkpoint(&state, 20, false),
            CheckpointChoice::Newest
        );

        // One more byte of log makes it due by size.
        state.root.slices[1].slice.end += 1;
        assert_eq!(
            choose_checkpoint(&state, 21, false),
            CheckpointChoice::Newest
        );
    }
}
