//! What a bucket's root and index say, and how that relates to a store.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::Arc;

use maniac_base::{Checksum, Version};
use maniac_log::LogError;
use maniac_store::{LogPiece, LogPlace, Store, StoreError};

use crate::bucket::{Bucket, GoOn, Seen};
use crate::error::RemoteError;
use crate::root::{FORMAT, Index, ROOT_NAME, Root, StoredCheckpoint, StoredPack, StoredPiece, Unreadable, index_name};

/// The time of garbage that the newest root still refers to. The next index has the right one.
pub const NOT_YET: i64 = i64::MAX;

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
        let damaged = |object: &str, unreadable| match unreadable {
            Unreadable::NewerFormat(found) => {
                RemoteError::NewerFormat { url: bucket.url().to_owned(), found, supported: FORMAT }
            }
            Unreadable::Damaged(reason) => {
                let (url, object) = (bucket.url().to_owned(), object.to_owned());
                RemoteError::Damaged { url, object, reason: reason.to_owned() }
            }
        };
        loop {
            let last = before.map_or(&Seen::NOTHING, |before| &before.seen);
            let Some((bytes, seen)) = bucket.get_other(ROOT_NAME, last, go_on)? else { return Ok(None) };
            let root = Root::decode(&bytes).map_err(|unreadable| damaged(ROOT_NAME, unreadable))?;
            if let Some(before) = before.filter(|before| before.root.index == root.index) {
                return Ok(Some(Known { root, index: before.index.clone(), seen }));
            }
            let Some(named) = root.index else { return Ok(Some(Known { root, index: Index::default(), seen })) };
            let name = index_name(named);
            match bucket.get(&name, go_on)? {
                Some((bytes, _)) => {
                    let index = Index::decode(&bytes, root.store).map_err(|unreadable| damaged(&name, unreadable))?;
                    return Ok(Some(Known { root, index, seen }));
                }
                // The root may have moved on since, an hour ago at least.
                None if bucket.get(ROOT_NAME, go_on)?.is_some_and(|(_, now)| now != seen) => (),
                None => return Err(damaged(&name, Unreadable::Damaged("it is missing"))),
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
        let time_ms = self.root.time_ms.max(self.index.checkpoints.last().map_or(0, |at| at.time_ms));
        Ok(store.end_of(self.root.end.version)?.filter(|(_, own_ms)| *own_ms == time_ms))
    }

    /// Has another directory write here, from the next root on.
    pub fn hand_to(&mut self, writer: u128) {
        // Its packs may have the same numbers, and other content.
        self.index.checkpoints.iter_mut().flat_map(|at| &mut at.packs).for_each(|pack| pack.mark = 0);
        self.root.writer = writer;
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
        named.chain(self.pieces().map(StoredPiece::name)).chain(self.root.index.map(index_name)).collect()
    }

    /// Lets go of checkpoints and pieces, and of the packs that no other checkpoint has.
    pub fn drop_where(&mut self, checkpoint: impl Fn(&StoredCheckpoint) -> bool, piece: impl Fn(&StoredPiece) -> bool) {
        let mut gone = Vec::new();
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
