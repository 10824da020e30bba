//! Salvages a bucket that has lost its root, its index or an archive, by reconstructing its state.
//! A listing supplies the newest readable index and the log slices that follow it.

use bytes::Bytes;
use maniac_base::{Version, checksum};
use maniac_log::{HEADER, footer_of, is_same_segment, last_entry};
use maniac_store::{LogPosition, LogSlice};

use crate::client::bucket::{Bucket, ListedObject, ObjectVersion, ShouldContinue};
use crate::client::state::{BucketState, intact_root};
use crate::error::RemoteError;
use crate::format::seekable::decompress_object;
use crate::format::{Encoding, Index, Root, StoredSlice, index_name, is_index};

/// Without an index, the length of a compressed slice is unknown. A longer one counts as corrupt,
/// so that a small object cannot exhaust the memory.
const MAX_SLICE_BYTES: u64 = 1 << 30;

pub(crate) struct Salvaged {
    pub state: BucketState,
    /// True if the root is intact, and the reconstructed log reaches the end that it records.
    pub has_all: bool,
}

/// Reconstructs a bucket's state. Returns `None` if no log is left.
pub(crate) fn salvage(
    bucket: &Bucket,
    should_continue: ShouldContinue<'_>,
) -> Result<Option<Salvaged>, RemoteError> {
    let mut objects = bucket.list(should_continue)?;
    // Sort the newest object first.
    objects.sort_unstable_by(|one, other| {
        (other.written_ms, &other.name).cmp(&(one.written_ms, &one.name))
    });
    let root = intact_root(bucket, should_continue)?;
    let (store, index) = newest_index(bucket, &objects, root.as_ref(), should_continue)?;
    // After a key rotation the store was uploaded again, so an older index does not fit the root.
    // Ignore the root in that case.
    let root = root.filter(|root| index.key.is_empty() || index.key == root.key);
    let key = match &root {
        Some(root) => root.key.clone(),
        None => index.key.clone(),
    };
    let mut state = BucketState {
        // The writer is unknown, and is recorded as 0.
        root: Root::first(store, 0, key),
        index,
        seen: ObjectVersion::ABSENT,
    };

    // Extend the index's log, slice by slice.
    let (published, inline) = match &root {
        Some(root) => (&root.slices[..], root.inline.as_ref()),
        None => (&[][..], None),
    };
    loop {
        let positions = next_positions(&state);
        let follows = |slice: &LogSlice| positions.contains(&(slice.segment, slice.start));
        // The root's slices take precedence: a fenced writer may have left others at these offsets.
        let next = if let Some(next) = published.iter().find(|stored| follows(&stored.slice)) {
            *next
        } else if let Some(inline) = inline.filter(|(slice, _)| follows(slice)) {
            state.root.inline = Some(inline.clone());
            break;
        } else if let Some(next) = next_slice(bucket, &objects, &state, should_continue)? {
            next
        } else {
            break;
        };
        // Versions after the root's end were never acknowledged, so leave them out.
        if let Some(root) = &root
            && next.slice.last > root.end.version
        {
            break;
        }
        state.root.slices.push(next);
    }

    let Some(last) = state.log().last() else {
        return Ok(None);
    };
    state.root.end = LogPosition {
        version: last.last,
        segment: last.segment,
        offset: last.end,
    };
    Ok(Some(Salvaged {
        has_all: root.is_some_and(|root| root.end == state.root.end),
        state,
    }))
}

/// Returns the newest readable index with its store id, or else an empty index.
fn newest_index(
    bucket: &Bucket,
    objects: &[ListedObject],
    root: Option<&Root>,
    should_continue: ShouldContinue<'_>,
) -> Result<(u128, Index), RemoteError> {
    let named_by_root = root.and_then(|root| root.index).map(index_name);
    let listed = objects
        .iter()
        .map(|object| &object.name)
        .filter(|name| is_index(name));
    for name in named_by_root.iter().chain(listed) {
        match Index::fetch(bucket, name, should_continue) {
            Ok((store, index)) if root.is_none_or(|root| root.store == store) => {
                return Ok((store, with_archives(bucket, index, should_continue)?));
            }
            // This index is another store's or is unreadable, so try the next older one.
            Ok(_) | Err(RemoteError::Corrupt { .. }) => (),
            Err(error) => return Err(error),
        }
    }
    // Without an index, the store id is unknown, and is returned as 0.
    Ok((0, Index::default()))
}

/// Loads an index's archives. A lost archive is dropped together with all older ones.
fn with_archives(
    bucket: &Bucket,
    mut index: Index,
    should_continue: ShouldContinue<'_>,
) -> Result<Index, RemoteError> {
    let archive_count = index.archives.len();
    while let Err(error) = index.add_archives(bucket, None, should_continue) {
        // An error that names no lost archive ends the attempt.
        let lost = index
            .archives
            .iter()
            .position(|archive| error.is_loss_of(&archive.name()))
            .ok_or(error)?;
        index.archives.drain(..=lost);
    }
    if index.archives.len() < archive_count {
        // Archives end at segment boundaries, so a checkpoint is usable if its segment is left.
        let first_segment = index
            .slices
            .first()
            .map_or(Version(0), |stored| stored.slice.segment);
        index.checkpoints.retain(|at| at.segment >= first_segment);
    }
    Ok(index)
}

/// Returns the segments and offsets at which the log can continue.
fn next_positions(state: &BucketState) -> Vec<(Version, u64)> {
    match state.end_of_slices() {
        // Without any slice, the log begins at the oldest checkpoint's segment.
        None => {
            let oldest = state.index.checkpoints.first();
            vec![(
                oldest.map_or(Version(1), |checkpoint| checkpoint.segment),
                0,
            )]
        }
        // A segment with only its header has no version yet, so no other can follow it.
        Some(end) if end.offset == HEADER => vec![(end.segment, end.offset)],
        // Either the same segment continues, or a new one begins with the next version.
        Some(end) => vec![(end.segment, end.offset), (end.version.next(), 0)],
    }
}

/// Returns the content and the encoding of a log object, if it matches the checksum in its name.
fn intact_content(name: &str, object: Bytes) -> Option<(Bytes, Encoding)> {
    let (content, encoding) = if name.ends_with(Encoding::Zstd.suffix()) {
        let content = decompress_object(&object, MAX_SLICE_BYTES)?;
        (Bytes::from(content), Encoding::Zstd)
    } else {
        (object, Encoding::Plain)
    };
    let expected_suffix = format!("-{:016x}{}", checksum(&content), encoding.suffix());
    name.ends_with(&expected_suffix)
        .then_some((content, encoding))
}

/// Finds the object that continues the log. Returns `None` if there is none, or if the candidates
/// contradict each other.
fn next_slice(
    bucket: &Bucket,
    objects: &[ListedObject],
    state: &BucketState,
    should_continue: ShouldContinue<'_>,
) -> Result<Option<StoredSlice>, RemoteError> {
    for (segment, start) in next_positions(state) {
        let prefix = format!("log/{:016x}/{start:016x}-", segment.0);
        let names: Vec<String> = objects
            .iter()
            .map(|object| &object.name)
            .filter(|name| name.starts_with(&prefix))
            .cloned()
            .collect();
        let (candidates, encodings): (Vec<Bytes>, Vec<Encoding>) = bucket
            .get_all(names.clone(), should_continue)?
            .into_iter()
            .zip(&names)
            .filter_map(|(object, name)| intact_content(name, object?))
            .unzip();

        // A compressed segment supersedes its slices, some of which may have been deleted.
        if start == 0
            && let Some((footer, file)) = candidates
                .iter()
                .find_map(|file| Some((footer_of(file)?, file)))
        {
            if !candidates.iter().all(|other| is_same_segment(file, other)) {
                return Ok(None);
            }
            return Ok(Some(StoredSlice::compressed(segment, &footer, file)));
        }

        // An interrupted upload or a merge may have left a prefix of a slice, so take the longest
        // candidate, provided that all others are prefixes of it.
        let Some((longest, encoding)) = candidates
            .iter()
            .zip(encodings)
            .max_by_key(|(bytes, _)| bytes.len())
        else {
            continue;
        };
        // Skip the segment's header, if the slice includes it, and find the last entry.
        let last = match longest.get(HEADER.saturating_sub(start) as usize..) {
            // The slice has no entry, so it ends with the version before its segment.
            Some([]) => Some((Version(segment.0.saturating_sub(1)), 0)),
            Some(entries) => last_entry(entries).map(|last| (last.version, last.time_ms)),
            None => None,
        };
        let Some((last, time_ms)) = last else {
            return Ok(None);
        };
        if !candidates.iter().all(|bytes| longest.starts_with(bytes)) {
            return Ok(None);
        }
        let slice = LogSlice {
            segment,
            start,
            end: start + longest.len() as u64,
            last,
            time_ms,
        };
        return Ok(Some(StoredSlice {
            encoding,
            ..StoredSlice::uncompressed(slice, checksum(longest))
        }));
    }
    Ok(None)
}
