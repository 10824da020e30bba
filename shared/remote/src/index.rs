//! A bucket's index, as objects: the one that the root names, and archives with what is old.
//!
//! ```text
//!   checkpoints, pieces   [ archive ][ archive ][ archive ][ the index's own ]        pieces: [ the root's ]
//!                          └ expire from here on
//! ```
//!
//! A busy store has a piece for each second of its retention. An archive is written once, so that an index stays small.

use crate::bucket::{Bucket, GoOn};
use crate::error::RemoteError;
use crate::root::{Archive, FORMAT, Index, Unreadable, own_checksum};

/// From so many pieces in front of its newest checkpoint on, an index leaves them to an archive.
const ARCHIVE: usize = 4096;

pub fn unreadable(bucket: &Bucket, object: &str, why: Unreadable) -> RemoteError {
    let url = bucket.url().to_owned();
    match why {
        Unreadable::NewerFormat(found) => RemoteError::NewerFormat { url, found, supported: FORMAT },
        Unreadable::Damaged(reason) => {
            RemoteError::Damaged { url, object: object.to_owned(), reason: reason.to_owned() }
        }
    }
}

fn decode(bucket: &Bucket, name: &str, bytes: Option<&[u8]>) -> Result<(u128, Index), RemoteError> {
    let decoded = bytes.ok_or(Unreadable::Damaged("it is missing")).and_then(Index::decode);
    decoded.map_err(|why| unreadable(bucket, name, why))
}

impl Index {
    /// An index with what its archives have, and its store. Those of an index that was read `before` are not fetched again.
    pub fn fetch(
        bucket: &Bucket,
        name: &str,
        before: Option<&Index>,
        go_on: GoOn<'_>,
    ) -> Result<(u128, Index), RemoteError> {
        let (store, mut index) = Index::fetch_alone(bucket, name, go_on)?;
        index.add_archives(bucket, before, go_on)?;
        Ok((store, index))
    }

    /// The same without what its archives have.
    pub fn fetch_alone(bucket: &Bucket, name: &str, go_on: GoOn<'_>) -> Result<(u128, Index), RemoteError> {
        decode(bucket, name, bucket.get(name, go_on)?.as_ref().map(|(bytes, _)| &bytes[..]))
    }

    /// Puts what its archives have in front of its own. After an error it is as it was.
    pub fn add_archives(
        &mut self,
        bucket: &Bucket,
        before: Option<&Index>,
        go_on: GoOn<'_>,
    ) -> Result<(), RemoteError> {
        let known = |archive: &Archive| before?.archive(archive);
        let new = self.archives.iter().filter(|archive| known(archive).is_none()).map(Archive::name);
        let mut fetched = bucket.get_all(new.collect(), go_on)?.into_iter();
        let (mut checkpoints, mut pieces) = (Vec::new(), Vec::new());
        for archive in &self.archives {
            let its = match known(archive) {
                Some(its) => its,
                None => decode(bucket, &archive.name(), fetched.next().flatten().as_deref())?.1,
            };
            let short = || unreadable(bucket, &archive.name(), Unreadable::Damaged("it has less than the index says"));
            checkpoints.extend_from_slice(last(&its.checkpoints, archive.checkpoints).ok_or_else(short)?);
            pieces.extend_from_slice(last(&its.pieces, archive.pieces).ok_or_else(short)?);
        }
        self.checkpoints.splice(..0, checkpoints);
        self.pieces.splice(..0, pieces);
        Ok(())
    }

    /// What this index has of an archive, if that is all that another one wants.
    fn archive(&self, wanted: &Archive) -> Option<Index> {
        let (mut checkpoints, mut pieces) = (&self.checkpoints[..], &self.pieces[..]);
        for archive in &self.archives {
            let its = (checkpoints.split_off(..archive.checkpoints)?, pieces.split_off(..archive.pieces)?);
            if archive.checksum == wanted.checksum {
                let has_all = archive.checkpoints >= wanted.checkpoints && archive.pieces >= wanted.pieces;
                return has_all.then(|| Index {
                    checkpoints: its.0.to_vec(),
                    pieces: its.1.to_vec(),
                    ..Index::default()
                });
            }
        }
        None
    }

    /// Writes an archive, if enough has gathered for one.
    pub fn archive_old(&mut self, bucket: &Bucket, store: u128, go_on: GoOn<'_>) -> Result<(), RemoteError> {
        // The index keeps all that the newest version needs: its checkpoint, and the log behind that.
        let Some((newest, older)) = self.checkpoints.split_last() else { return Ok(()) };
        let (checkpoints, pieces) = self.archived();
        let end = self.pieces.partition_point(|stored| stored.piece.segment < newest.segment);
        let Some(pieces) = self.pieces.get(pieces..end).filter(|pieces| pieces.len() >= ARCHIVE) else { return Ok(()) };
        let checkpoints = older.get(checkpoints..).unwrap_or_default().to_vec();
        let old = Index { checkpoints, pieces: pieces.to_vec(), ..Index::default() };
        let bytes = old.encode(store);
        let archive =
            Archive { checksum: own_checksum(&bytes), checkpoints: old.checkpoints.len(), pieces: old.pieces.len() };
        bucket.put(&archive.name(), bytes, go_on)?;
        self.archives.push(archive);
        Ok(())
    }

    /// So many of the first checkpoints and pieces have gone. Gives the archives of which nothing is left.
    pub fn expire(&mut self, mut checkpoints: usize, mut pieces: usize) -> Vec<Archive> {
        for archive in &mut self.archives {
            for (has, gone) in [(&mut archive.checkpoints, &mut checkpoints), (&mut archive.pieces, &mut pieces)] {
                let its = (*has).min(*gone);
                (*has, *gone) = (*has - its, *gone - its);
            }
        }
        self.archives.extract_if(.., |archive| archive.checkpoints + archive.pieces == 0).collect()
    }
}

fn last<T>(all: &[T], count: usize) -> Option<&[T]> {
    all.get(all.len().checked_sub(count)?..)
}
