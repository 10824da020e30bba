//! Replaces the log slices in a bucket with fewer and smaller objects.
//!
//! Runs of small slices are merged before they enter the index. After the store has compressed a
//! segment, that file replaces the segment's slices.

use maniac_base::{Checksum, Version};
use maniac_log::{Segment, SegmentInfo};
use maniac_store::{LogSlice, Store, StoreError};

use crate::client::bucket::{Bucket, ShouldContinue};
use crate::client::state::BucketState;
use crate::error::RemoteError;
use crate::files::checksum_of;
use crate::format::StoredSlice;
use crate::upload::local_slice::{LocalSlice, send_compressed, send_slice};
use crate::upload::plan::MAX_INLINE_BYTES;

/// A shorter run of small slices is not worth another upload.
const MIN_MERGED_SLICES: usize = 8;

/// Merges the runs of small slices that the root lists for the last segment. The caller must write
/// the index. The root must have been published, so that even an orphan ends where a later slice
/// starts.
pub(crate) fn merge_small_slices(
    bucket: &Bucket,
    store: &Store,
    state: &mut BucketState,
    should_continue: ShouldContinue<'_>,
) -> Result<(), RemoteError> {
    let slices = state.root.slices.clone();
    let segment = state.root.end.segment;
    let runs = slices
        .split(|stored| stored.slice.segment != segment || stored.length() > MAX_INLINE_BYTES);
    for run in runs.filter(|run| run.len() >= MIN_MERGED_SLICES) {
        let slice = LogSlice {
            start: run[0].slice.start,
            ..run[run.len() - 1].slice
        };
        // The segment may have been pruned or re-encrypted, so merge the run only if the segment
        // still has the bytes of its slices.
        let local = match store.log().shipping().segment(segment) {
            Err(error) if error.is_missing_file() => return Ok(()),
            segment => LocalSlice::new(store, segment?, slice)?,
        };
        let is_unchanged = |stored: &StoredSlice| {
            let read =
                |at: u64, out: &mut [u8]| local.read(stored.slice.start - slice.start + at, out);
            checksum_of(stored.length(), read).is_ok_and(|sum| sum == stored.checksum)
        };
        if run.iter().all(is_unchanged) {
            let read = |at: u64, out: &mut [u8]| local.read(at, out);
            let merged = send_slice(bucket, store, slice, &read, should_continue)?;
            state.replace_slices(merged);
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
    /// Returns the slices of the next segment that can be replaced. This makes no request.
    pub(crate) fn next(
        &mut self,
        store: &Store,
        state: &BucketState,
    ) -> Result<Option<Vec<StoredSlice>>, StoreError> {
        loop {
            let slices = state.closed_segment_after(self.visited);
            let Some(first) = slices.first() else {
                // No later segment is closed yet.
                return Ok(None);
            };
            // Skip a segment that is already replaced, or whose start is not among the slices.
            if first.compressed_bytes.is_none() && first.slice.start == 0 {
                match SegmentInfo::read(&**store.disk(), store.path(), first.slice.segment) {
                    Ok(Some(info)) if info.is_compressed => return Ok(Some(slices)),
                    // The store may still compress the segment, so stay at it.
                    Ok(Some(_)) => return Ok(None),
                    Err(error) if !error.is_missing_file() => return Err(error.into()),
                    // The segment has been pruned, or is another node's, so skip it.
                    _ => (),
                }
            }
            self.visited = first.slice.segment;
        }
    }

    /// Uploads the compressed segment for the `slices` that `next` has returned. Returns `None` if
    /// the segment has other bytes, as it has if another node has uploaded the slices.
    pub(crate) fn send(
        &self,
        bucket: &Bucket,
        store: &Store,
        slices: &[StoredSlice],
        should_continue: ShouldContinue<'_>,
    ) -> Result<Option<StoredSlice>, RemoteError> {
        let segment = store.log().shipping().segment(slices[0].slice.segment)?;
        for stored in slices {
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
        if slices[slices.len() - 1].slice.end != segment.file_length()? {
            return Ok(None);
        }
        send_compressed(bucket, store, &segment, should_continue)
    }

    /// Moves on to the segments after this one.
    pub(crate) fn finish(&mut self, segment: Version) {
        self.visited = segment;
    }
}

/// Returns true if the segment's bytes in the slice's range match the slice's checksum.
fn has_bytes_of(segment: &Segment, stored: &StoredSlice) -> Result<bool, StoreError> {
    if stored.slice.end > segment.file_length()? {
        return Ok(false);
    }
    let mut sum = Checksum::default();
    segment.decompress(stored.slice.start..stored.slice.end, &mut |bytes, _| {
        sum.with(bytes);
        Ok(())
    })?;
    Ok(sum.value() == stored.checksum)
}
