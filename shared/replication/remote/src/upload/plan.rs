//! Decides what an upload sends, without any I/O.
//!
//! Log pieces become objects, except that a small last one is inlined in the
//! [`Root`](crate::format::Root).

use maniac_store::{CHECKPOINT_UPLOAD_BYTES, LogPiece, LogPosition};

use crate::client::state::BucketState;
use crate::format::StoredPiece;

/// A last piece up to this size is stored in the root, so that a small upload is one request.
pub(crate) const MAX_INLINE_BYTES: u64 = 128 << 10;
/// Each root repeats that piece. After this many bytes in all, a request for an object is cheaper.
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

/// The log pieces that one upload sends, and the end of the bucket's log afterwards.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UploadPlan {
    /// The pieces that become objects, in log order.
    pub objects: Vec<LogPiece>,
    /// The last piece, if it is small enough to be stored in the root.
    pub inline: Option<LogPiece>,
    pub end: LogPosition,
    /// The commit time of `end.version`, in milliseconds since the Unix epoch.
    pub time_ms: i64,
}

impl UploadPlan {
    /// Plans the upload of `pieces`, the local log after the bucket's last log object. Returns
    /// `None` if the bucket is up to date.
    pub(crate) fn new(
        state: &BucketState,
        mut pieces: Vec<LogPiece>,
        change: LogChange,
    ) -> Option<UploadPlan> {
        let newest = *pieces.last()?;
        let LogPosition {
            version, segment, ..
        } = state.root.end;
        if change == LogChange::Appended && (newest.last, newest.segment) == (version, segment) {
            return None;
        }
        // A piece in the root is sent again with each upload while it grows. `sent_of` counts those
        // bytes, and beyond a limit the piece becomes an object.
        let inline = pieces.pop_if(|piece| {
            piece.end - piece.start <= MAX_INLINE_BYTES
                && state.root.sent_of(piece) < MAX_INLINE_SENT_BYTES
        });
        let end = LogPosition {
            version: newest.last,
            segment: newest.segment,
            offset: newest.end,
        };

        // An empty segment has no commit time, so the piece before it may have to supply one.
        let last_object = pieces
            .last()
            .copied()
            .or_else(|| state.pieces().next_back().map(|stored| stored.piece));
        let has_time = |piece: &LogPiece| piece.last == end.version && piece.time_ms != 0;
        let time_ms = match last_object {
            _ if has_time(&newest) => newest.time_ms,
            Some(piece) if has_time(&piece) => piece.time_ms,
            _ => state.root.time_ms,
        };
        Some(UploadPlan {
            objects: pieces,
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
        None => state.log().next().map(|piece| piece.time_ms),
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
    let is_newer = |stored: &&StoredPiece| newest.is_none_or(|version| stored.piece.last > version);
    state
        .pieces()
        .filter(is_newer)
        .map(|stored| stored.piece.end - stored.piece.start)
        .sum()
}

#[cfg(test)]
mod tests {
    use maniac_base::Version;

    use super::*;
    use crate::client::bucket::ObjectVersion;
    use crate::format::{Index, Root, StoredCheckpoint};

    fn piece(segment: u64, bytes: u64, last: u64, time_ms: i64) -> LogPiece {
        LogPiece {
            segment: Version(segment),
            start: 0,
            end: bytes,
            last: Version(last),
            time_ms,
        }
    }

    fn bucket_with(pieces: &[LogPiece]) -> BucketState {
        let mut root = Root::first(1, 2, Vec::new());
        for &piece in pieces {
            root.pieces.push(StoredPiece::uncompressed(piece, 0));
            root.end = LogPosition {
                version: piece.last,
                segment: piece.segment,
                offset: piece.end,
            };
            root.time_ms = piece.time_ms;
        }
        BucketState {
            root,
            index: Index::default(),
            seen: ObjectVersion::ABSENT,
        }
    }

    #[test]
    fn only_a_small_last_piece_is_inlined() {
        let plan =
            |pieces| UploadPlan::new(&bucket_with(&[]), pieces, LogChange::Appended).unwrap();
        let first = piece(1, 100, 3, 30);
        let small = piece(4, MAX_INLINE_BYTES, 5, 50);
        let large = piece(4, MAX_INLINE_BYTES + 1, 5, 50);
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
        let pieces = vec![piece(1, 100, 3, 30)];
        let state = bucket_with(&pieces);

        assert_eq!(
            UploadPlan::new(&state, pieces.clone(), LogChange::Appended),
            None
        );
        assert_eq!(
            UploadPlan::new(&state, Vec::new(), LogChange::Rewritten),
            None
        );
        assert!(UploadPlan::new(&state, pieces, LogChange::Rewritten).is_some());
    }

    #[test]
    fn an_empty_segment_is_uploaded_with_the_time_of_the_last_commit() {
        let full = piece(1, 100, 3, 30);
        let empty = piece(4, 64, 3, 0);
        for (state, pieces) in [
            (bucket_with(&[]), vec![full, empty]),
            (bucket_with(&[full]), vec![empty]),
        ] {
            let plan = UploadPlan::new(&state, pieces, LogChange::Appended).unwrap();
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
            let state = bucket_with(&[piece(1, log_bytes, 5, 50)]);
            assert_eq!(is_checkpoint_due_at_close(&state, database_bytes), is_due);
        }
    }

    #[test]
    fn a_checkpoint_is_due_by_need_age_or_size() {
        let mut state = bucket_with(&[
            piece(4, 100, 5, 50),
            piece(6, CHECKPOINT_UPLOAD_BYTES - 1, 7, 70),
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
        state.root.pieces[1].piece.end += 1;
        assert_eq!(
            choose_checkpoint(&state, 21, false),
            CheckpointChoice::Newest
        );
    }
}
