//! Reconstructs the state of a bucket that has lost its root, its index or an archive. A listing
//! supplies the newest readable index and the log pieces that follow it.

use bytes::Bytes;
use maniac_base::{Version, checksum};
use maniac_log::{HEADER, footer_of, is_same_segment, last_entry};
use maniac_store::{LogPiece, LogPosition};

use crate::client::bucket::{Bucket, ListedObject, ObjectVersion, ShouldContinue};
use crate::client::state::{BucketState, intact_root};
use crate::error::RemoteError;
use crate::format::seekable::decompress_object;
use crate::format::{Encoding, Index, Root, StoredPiece, index_name, is_index};

/// Without an index, the length of a compressed piece is unknown. A longer one counts as corrupt,
/// so that a small object cannot exhaust the memory.
const MAX_PIECE_BYTES: u64 = 1 << 30;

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
    objects.sort_unstable_by(|one, other| {
        (other.written_ms, &other.name).cmp(&(one.written_ms, &one.name))
    });
    let root = intact_root(bucket, should_continue)?;
    let (store, index) = newest_index(bucket, &objects, root.as_ref(), should_continue)?;
    // After a key rotation the store was uploaded again, so an older index does not fit the root.
    let root = root.filter(|root| index.key.is_empty() || index.key == root.key);
    let key = root
        .as_ref()
        .map_or_else(|| index.key.clone(), |root| root.key.clone());
    let mut state = BucketState {
        root: Root::first(store, 0, key),
        index,
        seen: ObjectVersion::ABSENT,
    };
    let (published, tail) = root.as_ref().map_or((&[][..], None), |root| {
        (&root.pieces[..], root.tail.as_ref())
    });
    loop {
        let positions = next_positions(&state);
        let follows = |piece: &LogPiece| positions.contains(&(piece.segment, piece.start));
        // The root's pieces take precedence: a fenced writer may have left others at these offsets.
        let next = match (
            published.iter().find(|stored| follows(&stored.piece)),
            tail.filter(|(piece, _)| follows(piece)),
        ) {
            (Some(next), _) => Some(*next),
            (None, None) => next_piece(bucket, &objects, &state, should_continue)?,
            (None, tail) => {
                state.root.tail = tail.cloned();
                None
            }
        };
        // Versions after the root's end were never acknowledged.
        let Some(next) = next.filter(|next| {
            root.as_ref()
                .is_none_or(|root| next.piece.last <= root.end.version)
        }) else {
            break;
        };
        state.root.pieces.push(next);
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
    let named = root.and_then(|root| root.index).map(index_name);
    for name in named.iter().chain(
        objects
            .iter()
            .map(|object| &object.name)
            .filter(|name| is_index(name)),
    ) {
        match Index::fetch(bucket, name, should_continue) {
            Ok((store, index)) if root.is_none_or(|root| root.store == store) => {
                return Ok((store, with_archives(bucket, index, should_continue)?));
            }
            Ok(_) | Err(RemoteError::Corrupt { .. }) => (),
            Err(error) => return Err(error),
        }
    }
    Ok(Default::default())
}

/// Loads an index's archives. A lost archive is dropped together with all older ones.
fn with_archives(
    bucket: &Bucket,
    mut index: Index,
    should_continue: ShouldContinue<'_>,
) -> Result<Index, RemoteError> {
    let all = index.archives.len();
    while let Err(error) = index.add_archives(bucket, None, should_continue) {
        let lost = index
            .archives
            .iter()
            .position(|archive| error.is_loss_of(&archive.name()))
            .ok_or(error)?;
        index.archives.drain(..=lost);
    }
    if index.archives.len() < all {
        // Archives end at segment boundaries.
        let begins = index
            .pieces
            .first()
            .map_or(Version(0), |stored| stored.piece.segment);
        index.checkpoints.retain(|at| at.segment >= begins);
    }
    Ok(index)
}

/// Returns the segments and offsets at which the log can continue.
fn next_positions(state: &BucketState) -> Vec<(Version, u64)> {
    match state.end_of_pieces() {
        None => vec![(
            state
                .index
                .checkpoints
                .first()
                .map_or(Version(1), |at| at.segment),
            0,
        )],
        Some(end) if end.offset == HEADER => vec![(end.segment, end.offset)],
        Some(end) => vec![(end.segment, end.offset), (end.version.next(), 0)],
    }
}

/// Finds the object that continues the log. Returns `None` if there is none, or if the candidates
/// contradict each other.
fn next_piece(
    bucket: &Bucket,
    objects: &[ListedObject],
    state: &BucketState,
    should_continue: ShouldContinue<'_>,
) -> Result<Option<StoredPiece>, RemoteError> {
    for (segment, start) in next_positions(state) {
        let prefix = format!("log/{:016x}/{start:016x}-", segment.0);
        let names: Vec<String> = objects
            .iter()
            .map(|object| &object.name)
            .filter(|name| name.starts_with(&prefix))
            .cloned()
            .collect();
        let intact = |(bytes, name): (Option<Bytes>, &String)| {
            let (bytes, encoding) = if name.ends_with(Encoding::Zstd.suffix()) {
                (
                    decompress_object(&bytes?, MAX_PIECE_BYTES)?.into(),
                    Encoding::Zstd,
                )
            } else {
                (bytes?, Encoding::Plain)
            };
            name.ends_with(&format!("-{:016x}{}", checksum(&bytes), encoding.suffix()))
                .then_some((bytes, encoding))
        };
        let (found, encodings): (Vec<Bytes>, Vec<Encoding>) = bucket
            .get_all(names.clone(), should_continue)?
            .into_iter()
            .zip(&names)
            .filter_map(intact)
            .unzip();
        // A compressed segment supersedes its pieces, some of which may have been deleted.
        if let Some((footer, file)) = found
            .iter()
            .filter(|_| start == 0)
            .find_map(|file| Some((footer_of(file)?, file)))
        {
            let agree = found.iter().all(|other| is_same_segment(file, other));
            return Ok(agree.then(|| StoredPiece::compressed(segment, &footer, file)));
        }
        // An interrupted upload or a merge may have left a prefix of a piece.
        let Some((longest, encoding)) = found
            .iter()
            .zip(encodings)
            .max_by_key(|(bytes, _)| bytes.len())
        else {
            continue;
        };
        let last = match longest.get(HEADER.saturating_sub(start) as usize..) {
            Some([]) => Some((Version(segment.0.saturating_sub(1)), 0)),
            entries => entries
                .and_then(last_entry)
                .map(|last| (last.version, last.time_ms)),
        };
        return Ok(last
            .filter(|_| found.iter().all(|bytes| longest.starts_with(bytes)))
            .map(|(last, time_ms)| {
                let piece = LogPiece {
                    segment,
                    start,
                    end: start + longest.len() as u64,
                    last,
                    time_ms,
                };
                StoredPiece {
                    encoding,
                    ..StoredPiece::uncompressed(piece, checksum(longest))
                }
            }));
    }
    Ok(None)
}
