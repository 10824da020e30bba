//! Replaces the log pieces in a bucket with fewer and smaller objects.
//!
//! Runs of small pieces are merged before they enter the index. After the store has compressed a
//! segment, that file replaces the segment's pieces.

use maniac_base::{Checksum, Version};
use maniac_log::{Segment, SegmentInfo};
use maniac_store::{LogPiece, Store, StoreError};

use crate::client::bucket::{Bucket, ShouldContinue};
use crate::client::state::BucketState;
use crate::error::RemoteError;
use crate::files::checksum_of;
use crate::format::StoredPiece;
use crate::upload::local_piece::{LocalPiece, send_compressed, send_piece};
use crate::upload::plan::MAX_INLINE_BYTES;

/// A shorter run of small pieces is not worth another upload.
const MIN_MERGED_PIECES: usize = 8;

/// Merges the runs of small pieces that the root lists for the last segment. The caller must write
/// the index. The root must have been published, so that even an orphan ends where a later piece
/// starts.
pub(crate) fn merge_small_pieces(
    bucket: &Bucket,
    store: &Store,
    state: &mut BucketState,
    should_continue: ShouldContinue<'_>,
) -> Result<(), RemoteError> {
    let pieces = state.root.pieces.clone();
    let segment = state.root.end.segment;
    let runs = pieces
        .split(|stored| stored.piece.segment != segment || stored.length() > MAX_INLINE_BYTES);
    for run in runs.filter(|run| run.len() >= MIN_MERGED_PIECES) {
        let piece = LogPiece {
            start: run[0].piece.start,
            ..run[run.len() - 1].piece
        };
        // The segment may have been pruned or re-encrypted, so merge the run only if the segment
        // still has the bytes of its pieces.
        let local = match store.log().shipping().segment(segment) {
            Err(error) if error.is_missing_file() => return Ok(()),
            segment => LocalPiece::new(store, segment?, piece)?,
        };
        let is_unchanged = |stored: &StoredPiece| {
            let read =
                |at: u64, out: &mut [u8]| local.read(stored.piece.start - piece.start + at, out);
            checksum_of(stored.length(), read).is_ok_and(|sum| sum == stored.checksum)
        };
        if run.iter().all(is_unchanged) {
            let read = |at: u64, out: &mut [u8]| local.read(at, out);
            let merged = send_piece(bucket, store, piece, &read, should_continue)?;
            state.replace_pieces(merged);
        }
    }
    Ok(())
}

/// Visits the segments of a bucket, oldest first, as the store compresses them.
#[derive(Default)]
pub(crate) struct LogCompactor {
    /// The newest segment that has been replaced or skipped.
    visited: Version,
}

impl LogCompactor {
    /// Returns the pieces of the next segment that can be replaced. This makes no request.
    pub(crate) fn next(
        &mut self,
        store: &Store,
        state: &BucketState,
    ) -> Result<Option<Vec<StoredPiece>>, StoreError> {
        loop {
            let pieces = state.closed_segment_after(self.visited);
            let Some(first) = pieces.first() else {
                // No later segment is closed yet.
                return Ok(None);
            };
            // Skip a segment that is already replaced, or whose start is not among the pieces.
            if first.compressed_bytes.is_none() && first.piece.start == 0 {
                match SegmentInfo::read(&**store.disk(), store.path(), first.piece.segment) {
                    Ok(Some(info)) if info.is_compressed => return Ok(Some(pieces)),
                    // The store may still compress the segment, so stay at it.
                    Ok(Some(_)) => return Ok(None),
                    Err(error) if !error.is_missing_file() => return Err(error.into()),
                    // The segment has been pruned, or is another node's, so skip it.
                    _ => (),
                }
            }
            self.visited = first.piece.segment;
        }
    }

    /// Uploads the compressed segment for the `pieces` that `next` has returned. Returns `None` if
    /// the segment has other bytes, as it has if another node has uploaded the pieces.
    pub(crate) fn send(
        &self,
        bucket: &Bucket,
        store: &Store,
        pieces: &[StoredPiece],
        should_continue: ShouldContinue<'_>,
    ) -> Result<Option<StoredPiece>, RemoteError> {
        let segment = store.log().shipping().segment(pieces[0].piece.segment)?;
        for stored in pieces {
            if !should_continue() {
                return Err(RemoteError::Interrupted {
                    what: "compacting the log in the bucket",
                });
            }
            if !has_bytes_of(&segment, stored)? {
                return Ok(None);
            }
        }
        // The local segment is longer than the one that the bucket has.
        if pieces[pieces.len() - 1].piece.end != segment.file_length()? {
            return Ok(None);
        }
        send_compressed(bucket, store, &segment, should_continue)
    }

    /// Moves on to the segments after this one.
    pub(crate) fn finish(&mut self, segment: Version) {
        self.visited = segment;
    }
}

/// Returns true if the segment's bytes in the piece's range match the piece's checksum.
fn has_bytes_of(segment: &Segment, stored: &StoredPiece) -> Result<bool, StoreError> {
    if stored.piece.end > segment.file_length()? {
        return Ok(false);
    }
    let mut sum = Checksum::default();
    segment.decompress(stored.piece.start..stored.piece.end, &mut |bytes, _| {
        sum.with(bytes);
        Ok(())
    })?;
    Ok(sum.value() == stored.checksum)
}
