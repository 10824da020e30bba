//! What a bucket's root and index say, and how that relates to a store.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::Arc;

use maniac_base::{Checksum, Version};
use maniac_disk::Disk;
use maniac_disk::os::Os;
use maniac_log::LogError;
use maniac_store::{LogPiece, LogPlace, Store, StoreError};

use crate::bucket::{Bucket, GoOn, Seen};
use crate::error::RemoteError;
use crate::index::unreadable;
use crate::root::{
    Archive, FOREIGN, Index, ROOT_NAME, Root, StoredCheckpoint, StoredPack, StoredPiece, Unreadable, index_name,
    is_index, own_checksum,
};

/// The time of garbage that the newest root still refers to. The next index has the right one.
const NOT_YET: i64 = i64::MAX;

/// What is known of a bucket.
pub struct Known {
    pub root: Root,
    pub index: Index,
    pub seen: Seen,
}

impl Known {
    /// What is there; nothing where there is no store.
    pub fn read(bucket: &Bucket, go_on: GoOn<'_>) -> Result<Option<Known>, RemoteError> {
        Known::read_since(bucket, None, go_on)
    }

    /// The same; nothing also where it is what was known `before`.
    pub fn read_since(bucket: &Bucket, before: Option<&Known>, go_on: GoOn<'_>) -> Result<Option<Known>, RemoteError> {
        loop {
            let last = before.map_or(&Seen::NOTHING, |before| &before.seen);
            let Some((bytes, seen)) = bucket.get_other(ROOT_NAME, last, go_on)? else { return Ok(None) };
            let root = Root::decode(&bytes).map_err(|why| unreadable(bucket, ROOT_NAME, why))?;
            if let Some(before) = before.filter(|before| before.root.index == root.index) {
                return Ok(Some(Known { root, index: before.index.clone(), seen }));
            }
            let Some(named) = root.index else { return Ok(Some(Known { root, index: Index::default(), seen })) };
            let name = index_name(named);
            match Index::fetch(bucket, &name, before.map(|before| &before.index), go_on) {
                Ok((store, index)) if store == root.store => return Ok(Some(Known { root, index, seen })),
                Ok(_) => return Err(unreadable(bucket, &name, Unreadable::Damaged("it is of another store"))),
                // The root may have moved on since, an hour ago at least.
                Err(RemoteError::Damaged { .. })
                    if bucket
                        .get(ROOT_NAME, go_on)?
                        .and_then(|(bytes, _)| Root::decode(&bytes).ok()?.index)
                        .is_some_and(|now| now != named) => {}
                Err(error) => return Err(error),
            }
        }
    }

    pub fn pieces(&self) -> impl DoubleEndedIterator<Item = &StoredPiece> {
        self.index.pieces.iter().chain(&self.root.pieces)
    }

    /// Where the pieces end, the root's own tail left aside.
    pub fn behind_pieces(&self) -> Option<LogPlace> {
        let last = self.pieces().next_back()?.piece;
        Some(LogPlace { version: last.last, segment: last.segment, offset: last.end })
    }

    /// The log that is there, the root's own tail included.
    pub fn log(&self) -> impl Iterator<Item = LogPiece> {
        self.pieces().map(|stored| stored.piece).chain(self.root.tail.as_ref().map(|(piece, _)| *piece))
    }

    /// Whether the log begins behind a checkpoint, and there is none.
    pub fn lacks_beginning(&self) -> bool {
        self.index.checkpoints.is_empty() && self.log().next().is_some_and(|piece| piece.segment > Version(1))
    }

    /// The newest checkpoint, if it is not made of the writer's own packs.
    pub fn foreign(&self) -> Option<&StoredCheckpoint> {
        self.index.checkpoints.last().filter(|newest| newest.packs.iter().any(|pack| pack.mark == FOREIGN))
    }

    /// Whether a store has the same bytes where the log ends here. Nothing if it has let go of that place.
    pub fn is_continued_by(&self, store: &Store) -> Result<Option<bool>, RemoteError> {
        let end = self.root.end;
        if end.version == Version(0) || end.version > store.refresh()? {
            return Ok(Some(end.version == Version(0)));
        }
        let mut last = [0; 8];
        match store.read_log(end.segment, end.offset.saturating_sub(8), &mut last) {
            Ok(()) => Ok(Some(last == self.root.last)),
            Err(StoreError::Log(LogError::Io { source, .. }))
                if matches!(source.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) =>
            {
                Ok((store.log_start()? < end.version).then_some(false))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Where a store has the newest version that is here, known by its time: its bytes and their place are others with
    /// another key, and on another node. Nothing if it has another history, or can't show that it hasn't.
    pub fn end_in(&self, store: &Arc<Store>) -> Result<Option<(LogPlace, i64)>, RemoteError> {
        if self.root.end.version == Version(0) {
            return Ok(Some((self.root.end, 0)));
        }
        // A log without an entry has its time in the checkpoint.
        let at_end = self.index.checkpoints.last().filter(|at| at.version == self.root.end.version);
        let time_ms = at_end.map_or(self.root.time_ms, |at| at.time_ms);
        Ok(store.end_of(self.root.end.version)?.filter(|(_, own_ms)| *own_ms == time_ms))
    }

    /// Whether a store has committed the newest version here at another time. Two histories may end with the same bytes.
    pub fn has_other_time(&self, store: &Arc<Store>) -> Result<bool, RemoteError> {
        // A piece without an entry does not tell.
        let Some(newest) = self.log().filter(|piece| piece.last >= piece.segment).last() else { return Ok(false) };
        Ok(store.end_of(newest.last)?.is_some_and(|(_, own_ms)| own_ms != newest.time_ms))
    }

    /// While this is the same, files of one name have the same bytes.
    pub fn generation(&self) -> String {
        let Root { store, writer, key, .. } = &self.root;
        // With the checksum that it ends with, every `KEY` would give the same.
        let key = Checksum::default().with(&key[..key.len().saturating_sub(8)]).value();
        format!("{store:032x} {writer:032x} {key:016x}\n")
    }

    /// The names of everything that whoever restores may ask for.
    pub fn referred(&self) -> BTreeSet<String> {
        let checkpoints = &self.index.checkpoints;
        let packs = checkpoints.iter().flat_map(|checkpoint| &checkpoint.packs).map(StoredPack::name);
        let named = checkpoints.iter().map(StoredCheckpoint::name).chain(packs);
        let named = named.chain(self.index.archives.iter().map(Archive::name));
        named.chain(self.pieces().map(StoredPiece::name)).chain(self.root.index.map(index_name)).collect()
    }

    /// Puts the root's pieces into a new index, which the root names from its next version on.
    pub fn write_index(&mut self, bucket: &Bucket, go_on: GoOn<'_>) -> Result<(), RemoteError> {
        self.index.pieces.append(&mut self.root.pieces);
        self.index.key.clone_from(&self.root.key);
        self.index.archive_old(bucket, self.root.store, go_on)?;
        self.index.garbage.extend(self.root.index.take().map(|index| (NOT_YET, index_name(index))));
        // What was let go of may have been sent again.
        let referred = self.referred();
        self.index.garbage.retain(|(_, name)| !referred.contains(name));
        let now_ms = Os.now_ms();
        self.index.garbage.iter_mut().for_each(|(since_ms, _)| *since_ms = now_ms.min(*since_ms));
        let bytes = self.index.encode(self.root.store);
        let named = (self.root.number + 1, own_checksum(&bytes));
        bucket.put(&index_name(named), bytes, go_on)?;
        self.root.index = Some(named);
        Ok(())
    }

    /// The objects that nothing has referred to since a time. The index before the newest one is not among them: it stands
    /// in when that is lost.
    pub fn garbage_since(&self, since_ms: i64) -> Vec<&str> {
        let garbage = || self.index.garbage.iter().map(|(since_ms, name)| (*since_ms, name.as_str()));
        let spare = garbage().map(|(_, name)| name).filter(|name| is_index(name)).max();
        garbage().filter(|(since, name)| *since <= since_ms && Some(*name) != spare).map(|(_, name)| name).collect()
    }

    /// Lets go of the first checkpoints and pieces, and of the packs that no other checkpoint has.
    pub fn drop_where(&mut self, checkpoint: impl Fn(&StoredCheckpoint) -> bool, piece: impl Fn(&StoredPiece) -> bool) {
        let (checkpoints, pieces) = (self.index.checkpoints.iter(), self.index.pieces.iter());
        let (checkpoints, pieces) =
            (checkpoints.filter(|at| checkpoint(at)).count(), pieces.filter(|at| piece(at)).count());
        let mut gone: Vec<String> = self.index.expire(checkpoints, pieces).iter().map(Archive::name).collect();
        let (old, kept): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.index.checkpoints).into_iter().partition(&checkpoint);
        for at in old {
            gone.push(at.name());
            let is_needed =
                |pack: &StoredPack| kept.iter().any(|kept| kept.packs.iter().any(|its| its.name() == pack.name()));
            gone.extend(at.packs.iter().filter(|pack| !is_needed(pack)).map(StoredPack::name));
        }
        self.index.checkpoints = kept;
        for pieces in [&mut self.index.pieces, &mut self.root.pieces] {
            pieces.retain(|stored| {
                let old = piece(stored);
                if old {
                    gone.push(stored.name());
                }
                !old
            });
        }
        gone.sort_unstable();
        gone.dedup();
        self.index.garbage.extend(gone.into_iter().map(|name| (NOT_YET, name)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publish(bucket: &Bucket, known: &mut Known) {
        known.write_index(bucket, &|| true).unwrap();
        known.root.number += 1;
        known.seen = bucket.swap(ROOT_NAME, &known.seen, known.root.encode(), &|| true).unwrap().unwrap();
    }

    /// A thousand pieces and a checkpoint for each index, of which thirty are retained.
    #[test]
    fn an_index_stays_small_and_its_archives_are_read_once() {
        let bucket = Bucket::open("memory:///archives", "").unwrap();
        let mut known = Known { root: Root::first(1, 2, Vec::new()), index: Index::default(), seen: Seen::NOTHING };
        let mut follower = None;
        for n in 1..=50_u64 {
            let (segment, time_ms) = (Version(n * 1000), n as i64);
            let piece = |at: u64| LogPiece { segment, start: at, end: at + 1, last: Version(segment.0 + at), time_ms };
            known.root.pieces.extend((0..1000).map(|at| StoredPiece { piece: piece(at), checksum: at }));
            let packs = vec![StoredPack { number: n as u32, length: 1, checksum: 2, mark: 0 }];
            known.index.checkpoints.push(StoredCheckpoint {
                version: segment,
                time_ms,
                segment,
                length: 1,
                checksum: n,
                packs,
            });
            known.root.end.version = Version(segment.0 + 999);
            let base = Version(n.saturating_sub(29) * 1000);
            known.drop_where(|at| at.version < base, |stored| stored.piece.segment < base);
            // As if they had been removed.
            known.index.garbage.retain(|(_, name)| name.starts_with("archive/"));
            let (requests, sent) = bucket.totals();
            publish(&bucket, &mut known);
            assert!(bucket.totals().1 - sent < 300_000, "{n}: {} bytes", bucket.totals().1 - sent);
            follower = Known::read_since(&bucket, follower.as_ref(), &|| true).unwrap();
            assert!(bucket.totals().0 - requests <= 6, "root, index and an archive, written and read");
            let anew = Known::read(&bucket, &|| true).unwrap();
            assert!([&follower, &anew].iter().all(|read| read.as_ref().unwrap().index == known.index), "{n}");
        }
        assert_eq!((known.index.pieces.len(), known.index.archives.len()), (30_000, 5));
        assert_eq!(known.index.garbage.iter().filter(|(_, name)| name.starts_with("archive/")).count(), 4);

        // Without an archive, what is behind it can still be restored.
        bucket.delete(&known.index.archives[2].name(), &|| true).unwrap();
        assert!(matches!(Known::read(&bucket, &|| true), Err(RemoteError::Damaged { .. })));
        let left = crate::salvage::salvage(&bucket, &|| true).unwrap().unwrap().known.index;
        assert_eq!((left.pieces.len(), left.checkpoints.len()), (15_000, 15));
        assert!(known.index.pieces.ends_with(&left.pieces) && known.index.checkpoints.ends_with(&left.checkpoints));
    }
}
