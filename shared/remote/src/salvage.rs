//! What can be told of a bucket whose root or index is lost, from a list of its objects: the newest index that can be read,
//! and the pieces of the log that follow it.

use bytes::Bytes;
use maniac_base::{Version, checksum};
use maniac_log::{HEADER, last_entry};
use maniac_store::{LogPiece, LogPlace};

use crate::bucket::{Bucket, GoOn, Listed, Seen};
use crate::error::RemoteError;
use crate::known::Known;
use crate::root::{Index, ROOT_NAME, Root, StoredPiece, is_index};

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
    let (store, index) = newest_index(bucket, &objects, go_on)?;
    // With another key the store was sent anew.
    let root = root.filter(|root| index.key.is_empty() || index.key == root.key);
    let key = root.as_ref().map_or_else(|| index.key.clone(), |root| root.key.clone());
    let mut known = Known { root: Root::first(store, 0, key), index, seen: Seen::NOTHING };
    while let Some(next) = next_piece(bucket, &objects, &known, go_on)? {
        // What lies behind the root's end was never told to be safe.
        if root.as_ref().is_some_and(|root| next.piece.last > root.end.version) {
            break;
        }
        known.root.pieces.push(next);
    }
    let places = places_behind(&known);
    let follows = |(piece, _): &(LogPiece, Vec<u8>)| places.contains(&(piece.segment, piece.start));
    known.root.tail = root.as_ref().and_then(|root| root.tail.clone()).filter(follows);
    let Some(last) = known.log().last() else { return Ok(None) };
    known.root.end = LogPlace { version: last.last, segment: last.segment, offset: last.end };
    Ok(Some(Salvaged { has_all: root.is_some_and(|root| root.end.version == last.last), known }))
}

/// With its store. It is empty if none can be read.
fn newest_index(bucket: &Bucket, objects: &[Listed], go_on: GoOn<'_>) -> Result<(u128, Index), RemoteError> {
    for object in objects.iter().filter(|object| is_index(&object.name)) {
        match Index::fetch(bucket, &object.name, None, go_on) {
            Err(RemoteError::Damaged { .. }) => (),
            read => return read,
        }
    }
    Ok(Default::default())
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
