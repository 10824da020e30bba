//! Selects the checkpoint and the log slices that a restore needs, without any I/O.

use maniac_base::Version;
use maniac_store::{LogSlice, TimeSearch, VersionRef, time_text};

use crate::client::bucket::Bucket;
use crate::client::state::BucketState;
use crate::error::RemoteError;
use crate::format::{ROOT_NAME, StoredCheckpoint, StoredSlice};

/// The objects that a restore downloads.
pub(crate) struct RestorePlan<'a> {
    pub checkpoint: Option<&'a StoredCheckpoint>,
    /// Later checkpoints, which bulk transactions in the log need.
    pub later: &'a [StoredCheckpoint],
    pub slices: Vec<StoredSlice>,
    pub with_inline: bool,
    /// The segment that the log ends in.
    pub last: Version,
}

impl RestorePlan<'_> {
    pub(crate) fn checkpoints(&self) -> impl Iterator<Item = &StoredCheckpoint> {
        self.checkpoint.into_iter().chain(self.later)
    }
}

/// Plans the restore of the version `at`, or else of the newest one. Fails with `OutOfRange` if the
/// bucket does not cover it.
pub(crate) fn plan_restore<'a>(
    url: &str,
    state: &'a BucketState,
    at: Option<&VersionRef>,
) -> Result<RestorePlan<'a>, RemoteError> {
    let end = state.root.end;
    let oldest_checkpoint = state.index.checkpoints.first();
    let inline = state.root.inline.as_ref().map(|(slice, _)| *slice);
    let first_segment = state.log().next().map_or(Version(1), |slice| slice.segment);
    let out_of_range = |asked: String| RemoteError::OutOfRange {
        url: url.to_owned(),
        asked,
        oldest: oldest_checkpoint.map_or(first_segment, |checkpoint| checkpoint.version),
        newest: end.version,
    };
    let (max_version, max_checkpoint_ms, asked_text) = match at {
        None => (Version(u64::MAX), i64::MAX, "any version yet".into()),
        Some(VersionRef::Version(asked)) if *asked > end.version => {
            return Err(out_of_range(format!("version {asked}")));
        }
        Some(VersionRef::Version(asked)) => (*asked, i64::MAX, format!("version {asked}")),
        Some(VersionRef::Time(ms) | VersionRef::AtOrBefore(ms)) => {
            (search_limit(state, *ms), *ms, time_text(*ms))
        }
        Some(VersionRef::Tag(_)) => unreachable!("a tag stands for a version"),
    };

    // A checkpoint is usable only if the bucket has the segment that follows it.
    let is_usable = |at: &&StoredCheckpoint| {
        at.version <= max_version && at.time_ms <= max_checkpoint_ms && at.segment <= end.segment
    };
    let checkpoint = state.index.checkpoints.iter().rfind(is_usable);
    let from = match checkpoint {
        Some(checkpoint) => checkpoint.segment,
        // A log that begins at version 1 needs no checkpoint.
        None if first_segment == Version(1) => first_segment,
        None => return Err(out_of_range(asked_text)),
    };

    // A slice is needed if its first entry is, that is, unless the log before it reaches the limit.
    let mut slices = Vec::new();
    let mut reached = from;
    for stored in state.slices().filter(|stored| stored.slice.segment >= from) {
        if slices.is_empty() || reached < max_version {
            slices.push(*stored);
        }
        reached = stored.slice.last;
    }
    let with_inline = inline.is_some_and(|inline| {
        inline.segment >= from && (slices.is_empty() || reached < max_version)
    });
    let last = if with_inline {
        inline
    } else {
        slices.last().map(|stored| stored.slice)
    };
    let last = last.ok_or_else(|| out_of_range(asked_text))?.segment;
    Ok(RestorePlan {
        checkpoint,
        later: &[],
        slices,
        with_inline,
        last,
    })
}

/// Fails with `Corrupt` unless each slice begins its segment or continues the previous slice. The
/// offsets come from the bucket, and a false one would otherwise make a file of any size.
pub(crate) fn check_offsets(
    bucket: &Bucket,
    slices: impl IntoIterator<Item = LogSlice>,
) -> Result<(), RemoteError> {
    let mut previous: Option<LogSlice> = None;
    for slice in slices {
        let end_of_previous = match previous {
            Some(previous) if previous.segment == slice.segment => previous.end,
            _ => 0,
        };
        if slice.start > end_of_previous {
            let reason = format!(
                "its log has a gap before byte {} of segment {}",
                slice.start, slice.segment
            );
            return Err(bucket.corrupt(ROOT_NAME, &reason));
        }
        previous = Some(slice);
    }
    Ok(())
}

/// Returns the version up to which the log must be read to find the version at a time.
fn search_limit(state: &BucketState, time_ms: i64) -> Version {
    // Leave out the slices without an entry, which have no commit time.
    let slices: Vec<_> = state
        .log()
        .filter(|slice| slice.last >= slice.segment)
        .collect();
    let last_before = slices.iter().rposition(|slice| slice.time_ms <= time_ms);
    let start_ms = last_before.map_or(time_ms, |index| slices[index].time_ms);
    // A clock can step back, so `TimeSearch` decides when later commits cannot matter.
    let mut search = TimeSearch::new(time_ms, (Version(0), start_ms));
    for slice in &slices[last_before.unwrap_or(0)..] {
        search.visit(slice.last, slice.time_ms);
        if search.is_complete() {
            return slice.last;
        }
    }
    state.root.end.version
}
