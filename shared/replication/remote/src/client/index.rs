//! Reads a bucket's index, and moves its old entries to archives.
//!
//! ```text
//!   oldest [ archive ][ archive ][ archive ][ index ][ root ] newest
//! ```
//!
//! A busy store has a log slice for every second of its retention. Archives are written only once,
//! which keeps the frequently rewritten index small.

use crate::client::bucket::{Bucket, ShouldContinue};
use crate::error::RemoteError;
use crate::format::{Archive, DecodeError, Index, own_checksum};

/// An archive is written once this many unarchived slices precede the newest checkpoint.
const ARCHIVE_SLICES: usize = 4096;

/// Decodes an index or an archive with its store id. `bytes` is `None` if the object is missing.
fn decode(bucket: &Bucket, name: &str, bytes: Option<&[u8]>) -> Result<(u128, Index), RemoteError> {
    let decoded = bytes
        .ok_or(DecodeError::Corrupt("it is missing"))
        .and_then(Index::decode);
    decoded.map_err(|why| bucket.unreadable(name, why))
}

impl Index {
    /// Fetches an index without its archives, and returns it with its store id.
    pub(crate) fn fetch(
        bucket: &Bucket,
        name: &str,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(u128, Index), RemoteError> {
        let object = bucket.get(name, should_continue)?;
        decode(bucket, name, object.as_ref().map(|(bytes, _)| &bytes[..]))
    }

    /// Prepends the contents of the archives. Those that the index `before` has are not fetched
    /// again. On error, the index is unchanged.
    pub(crate) fn add_archives(
        &mut self,
        bucket: &Bucket,
        before: Option<&Index>,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        let cached = |archive: &Archive| before?.archive(archive);
        let uncached_names = self
            .archives
            .iter()
            .filter(|archive| cached(archive).is_none())
            .map(Archive::name);
        let mut fetched = bucket
            .get_all(uncached_names.collect(), should_continue)?
            .into_iter();

        let mut checkpoints = Vec::new();
        let mut slices = Vec::new();
        for archive in &self.archives {
            let contents = match cached(archive) {
                Some(contents) => contents,
                None => decode(bucket, &archive.name(), fetched.next().flatten().as_deref())?.1,
            };
            let too_short = || {
                bucket.corrupt(
                    &archive.name(),
                    "it has fewer entries than the index records",
                )
            };
            checkpoints.extend_from_slice(
                last(&contents.checkpoints, archive.checkpoints).ok_or_else(too_short)?,
            );
            slices.extend_from_slice(last(&contents.slices, archive.slices).ok_or_else(too_short)?);
        }
        self.checkpoints.splice(..0, checkpoints);
        self.slices.splice(..0, slices);
        Ok(())
    }

    /// Returns this index's copy of an archive, if it has all the entries that `wanted` counts.
    fn archive(&self, wanted: &Archive) -> Option<Index> {
        // The archives' entries come first in both lists, in the order of the archives.
        let mut checkpoints = &self.checkpoints[..];
        let mut slices = &self.slices[..];
        for archive in &self.archives {
            let its_checkpoints = checkpoints.split_off(..archive.checkpoints)?;
            let its_slices = slices.split_off(..archive.slices)?;
            if archive.checksum == wanted.checksum {
                if archive.checkpoints < wanted.checkpoints || archive.slices < wanted.slices {
                    return None;
                }
                return Some(Index {
                    checkpoints: its_checkpoints.to_vec(),
                    slices: its_slices.to_vec(),
                    ..Index::default()
                });
            }
        }
        None
    }

    /// Moves old entries to a new archive, if there are enough of them.
    pub(crate) fn archive_old(
        &mut self,
        bucket: &Bucket,
        store: u128,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        // The newest checkpoint and the log after it always stay in the index itself.
        let Some((newest, older)) = self.checkpoints.split_last() else {
            return Ok(());
        };
        let (archived_checkpoints, archived_slices) = self.archived();
        let end = self
            .slices
            .partition_point(|stored| stored.slice.segment < newest.segment);
        let slices = self.slices.get(archived_slices..end).unwrap_or_default();
        if slices.len() < ARCHIVE_SLICES {
            return Ok(());
        }

        let checkpoints = older
            .get(archived_checkpoints..)
            .unwrap_or_default()
            .to_vec();
        let old = Index {
            checkpoints,
            slices: slices.to_vec(),
            ..Index::default()
        };
        let bytes = old.encode(store);
        let archive = Archive {
            checksum: own_checksum(&bytes),
            checkpoints: old.checkpoints.len(),
            slices: old.slices.len(),
        };
        bucket.put(&archive.name(), bytes, should_continue)?;
        self.archives.push(archive);
        Ok(())
    }

    /// Deducts the given numbers of oldest entries from the archives. Removes and returns the
    /// archives that become empty.
    pub(crate) fn expire(&mut self, mut checkpoints: usize, mut slices: usize) -> Vec<Archive> {
        for archive in &mut self.archives {
            let expired_checkpoints = archive.checkpoints.min(checkpoints);
            archive.checkpoints -= expired_checkpoints;
            checkpoints -= expired_checkpoints;

            let expired_slices = archive.slices.min(slices);
            archive.slices -= expired_slices;
            slices -= expired_slices;
        }
        self.archives
            .extract_if(.., |archive| archive.checkpoints + archive.slices == 0)
            .collect()
    }
}

/// Returns the last `count` elements, or `None` if there are fewer.
fn last<T>(all: &[T], count: usize) -> Option<&[T]> {
    all.get(all.len().checked_sub(count)?..)
}
