//! Replaces the log pieces in a bucket with the store's compressed segments.
//!
//! Commits are uploaded as they are, so that compression never delays them. After the store has
//! compressed a segment, that file replaces the segment's pieces.

use maniac_base::{Checksum, Version};
use maniac_log::{Segment, SegmentInfo};
use maniac_store::{Store, StoreError};

use crate::client::bucket::{Bucket, ShouldContinue};
use crate::client::state::BucketState;
use crate::error::RemoteError;
use crate::format::StoredPiece;
use crate::upload::local_piece::send_compressed;

/// Visits the segments of a bucket, oldest first, as the store compresses them.
#[derive(Default)]
pub struct LogCompactor {
    /// The newest segment that has been replaced or skipped.
    visited: Version,
}

impl LogCompactor {
    /// Returns the pieces of the next segment that can be replaced. This makes no request.
    pub fn next(&mut self, store: &Store, state: &BucketState) -> Result<Option<Vec<StoredPiece>>, StoreError> {
        loop {
            let pieces = state.closed_segment_after(self.visited);
            let Some(first) = pieces.first() else { return Ok(None) };
            if first.compressed_bytes.is_none() && first.piece.start == 0 {
                match SegmentInfo::read(&**store.disk(), store.path(), first.piece.segment) {
                    Ok(Some(info)) => return Ok(info.is_compressed.then_some(pieces)),
                    Err(error) if !error.is_missing_file() => return Err(error.into()),
                    // The segment has an older format, has been pruned, or is another node's.
                    _ => (),
                }
            }
            self.visited = first.piece.segment;
        }
    }

    /// Uploads the compressed segment for the `pieces` that `next` has returned. Returns `None` if the
    /// segment has other bytes, as it has if another node has uploaded the pieces.
    pub fn send(
        &self,
        bucket: &Bucket,
        store: &Store,
        pieces: &[StoredPiece],
        should_continue: ShouldContinue<'_>,
    ) -> Result<Option<StoredPiece>, RemoteError> {
        let segment = store.log().shipping().segment(pieces[0].piece.segment).map_err(StoreError::from)?;
        for stored in pieces {
            if !should_continue() {
                return Err(RemoteError::Interrupted { what: "compacting the log in the bucket" });
            }
            if !has_bytes_of(&segment, stored)? {
                return Ok(None);
            }
        }
        if pieces[pieces.len() - 1].piece.end != segment.file_length().map_err(StoreError::from)? {
            return Ok(None);
        }
        send_compressed(bucket, store, &segment, should_continue)
    }

    /// Moves on to the segments after this one.
    pub fn finish(&mut self, segment: Version) {
        self.visited = segment;
    }
}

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
