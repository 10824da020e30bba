//! What can be told of a bucket whose root, index or archive is lost, from a list of its objects: the newest index that can be read,
//! and the pieces of the log that follow it.

use bytes::Bytes;
use maniac_base::{Version, checksum};
use maniac_log::{HEADER, last_entry};
use maniac_store::{LogPiece, LogPlace};

use crate::bucket::{Bucket, GoOn, Listed, Seen};
use crate::error::RemoteError;
use crate::known::Known;
use crate::root::{Index, ROOT_NAME, Root, StoredPiece, index_name, is_index};

pub struct Salvaged {
    pub known: Known,
    /// It ends where the root says that the log ends.
    pub has_all: bool,
}

/// Nothing if no version is left.
pub fn salvage(bucket: &Bucket, go_on: GoOn<'_>) -> Result<Option<Salvaged>, RemoteError> {
    let mut objects = bucket.list(go_on)?;
    objects.sort_unstable_by(|one, other| (other.written_ms, &other.name).cmp(&(one.written_ms, &one.name)));
    let root = bucket.get(ROOT_NAME, go_on)?.and_then(|(bytes, _)| Root::decode(&bytes).ok());
    let (store, index) = newest_index(bucket, &objects, root.as_ref(), go_on)?;
    // With another key the store was sent anew.
    let root = root.filter(|root| index.key.is_empty() || index.key == root.key);
    let key = root.as_ref().map_or_else(|| index.key.clone(), |root| root.key.clone());
    let mut known = Known { root: Root::first(store, 0, key), index, seen: Seen::NOTHING };
    let (told, tail) = root.as_ref().map_or((&[][..], None), |root| (&root.pieces[..], root.tail.as_ref()));
    loop {
        let places = places_behind(&known);
        let follows = |piece: &LogPiece| places.contains(&(piece.segment, piece.start));
        // What the root has counts: a writer that it has fenced may have left other pieces for the same places.
        let next = match (told.iter().find(|stored| follows(&stored.piece)), tail.filter(|(piece, _)| follows(piece))) {
            (Some(next), _) => Some(*next),
            (None, None) => next_piece(bucket, &objects, &known, go_on)?,
            (None, tail) => {
                known.root.tail = tail.cloned();
                None
            }
        };
        // What lies behind the root's end was never told to be safe.
        let Some(next) = next.filter(|next| root.as_ref().is_none_or(|root| next.piece.last <= root.end.version))
        else {
            break;
        };
        known.root.pieces.push(next);
    }
    let Some(last) = known.log().last() else { return Ok(None) };
    known.root.end = LogPlace { version: last.last, segment: last.segment, offset: last.end };
    Ok(Some(Salvaged { has_all: root.is_some_and(|root| root.end == known.root.end), known }))
}

/// With its store. It is empty if none can be read.
fn newest_index(
    bucket: &Bucket,
    objects: &[Listed],
    root: Option<&Root>,
    go_on: GoOn<'_>,
) -> Result<(u128, Index), RemoteError> {
    let named = root.and_then(|root| root.index).map(index_name);
    for name in named.iter().chain(objects.iter().map(|object| &object.name).filter(|name| is_index(name))) {
        match Index::fetch_alone(bucket, name, go_on) {
            Ok((store, index)) if root.is_none_or(|root| root.store == store) => {
                return Ok((store, with_archives(bucket, index, go_on)?));
            }
            Ok(_) | Err(RemoteError::Damaged { .. }) => (),
            Err(error) => return Err(error),
        }
    }
    Ok(Default::default())
}

/// With those that follow the newest one that is lost.
fn with_archives(bucket: &Bucket, mut index: Index, go_on: GoOn<'_>) -> Result<Index, RemoteError> {
    let all = index.archives.len();
    while let Err(error) = index.add_archives(bucket, None, go_on) {
        let lost = index.archives.iter().position(|archive| error.is_loss_of(&archive.name())).ok_or(error)?;
        index.archives.drain(..=lost);
    }
    if index.archives.len() < all {
        // Archives end between two segments.
        let begins = index.pieces.first().map_or(Version(0), |stored| stored.piece.segment);
        index.checkpoints.retain(|at| at.segment >= begins);
    }
    Ok(index)
}

/// Where a log can go on, by segment and offset: in the same segment, or in a new one.
fn places_behind(known: &Known) -> Vec<(Version, u64)> {
    match known.behind_pieces() {
        None => vec![(known.index.checkpoints.first().map_or(Version(1), |at| at.segment), 0)],
        Some(end) if end.offset == HEADER => vec![(end.segment, end.offset)],
        Some(end) => vec![(end.segment, end.offset), (end.version.next(), 0)],
    }
}

/// The piece that goes on from a place, unless two there tell different stories.
fn next_piece(
    bucket: &Bucket,
    objects: &[Listed],
    known: &Known,
    go_on: GoOn<'_>,
) -> Result<Option<StoredPiece>, RemoteError> {
    for (segment, start) in places_behind(known) {
        let prefix = format!("log/{:016x}/{start:016x}-", segment.0);
        let names: Vec<String> =
            objects.iter().map(|object| &object.name).filter(|name| name.starts_with(&prefix)).cloned().collect();
        let sound = |(bytes, name): (Option<Bytes>, &String)| {
            bytes.filter(|bytes| name.ends_with(&format!("-{:016x}", checksum(bytes))))
        };
        let found: Vec<Bytes> =
            bucket.get_all(names.clone(), go_on)?.into_iter().zip(&names).filter_map(sound).collect();
        // An upload that was killed has left the beginning of what the next one sent.
        let Some(longest) = found.iter().max_by_key(|bytes| bytes.len()) else { continue };
        let last = match longest.get(HEADER.saturating_sub(start) as usize..) {
            Some([]) => Some((Version(segment.0.saturating_sub(1)), 0)),
            entries => entries.and_then(last_entry).map(|last| (last.version, last.time_ms)),
        };
        return Ok(last.filter(|_| found.iter().all(|bytes| longest.starts_with(bytes))).map(|(last, time_ms)| {
            let piece = LogPiece { segment, start, end: start + longest.len() as u64, last, time_ms };
            StoredPiece { piece, checksum: checksum(longest) }
        }));
    }
    Ok(None)
}
