//! Reads and updates a bucket's metadata, and compares it with a local store.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::Arc;

use maniac_base::{Checksum, Version};
use maniac_log::{EntryKind, HEADER, LogError, last_entry};
use maniac_store::{LogPosition, LogSlice, Store, StoreError};

use crate::client::bucket::{Bucket, ObjectVersion, ShouldContinue};
use crate::error::RemoteError;
use crate::format::{
    Archive, FOREIGN, Index, ROOT_NAME, Root, StoredCheckpoint, StoredPack, StoredSlice,
    index_name, is_diverged_history, is_index, own_checksum,
};

/// The timestamp of garbage that the published root still refers to. `write_index` replaces it.
const STILL_REFERENCED: i64 = i64::MAX;

/// A bucket's root and index. `seen` is the version of the root that the next write must replace.
pub(crate) struct BucketState {
    pub root: Root,
    pub index: Index,
    pub seen: ObjectVersion,
}

/// Reads only the root. Returns `None` if it is missing or unreadable.
pub(crate) fn intact_root(
    bucket: &Bucket,
    should_continue: ShouldContinue<'_>,
) -> Result<Option<Root>, RemoteError> {
    Ok(bucket
        .get(ROOT_NAME, should_continue)?
        .and_then(|(bytes, _)| Root::decode(&bytes).ok()))
}

impl BucketState {
    /// Reads the root and its index. Returns `None` if there is no root.
    pub(crate) fn read(
        bucket: &Bucket,
        should_continue: ShouldContinue<'_>,
    ) -> Result<Option<BucketState>, RemoteError> {
        BucketState::read_since(bucket, None, should_continue)
    }

    /// Like `read`, but also returns `None` if the root is unchanged since `before`. Fails with
    /// `Empty` if it has been deleted since then.
    pub(crate) fn read_since(
        bucket: &Bucket,
        before: Option<&BucketState>,
        should_continue: ShouldContinue<'_>,
    ) -> Result<Option<BucketState>, RemoteError> {
        loop {
            let last = before.map_or(&ObjectVersion::ABSENT, |before| &before.seen);
            let Some((bytes, seen)) = bucket.get_if_changed(ROOT_NAME, last, should_continue)?
            else {
                return Ok(None);
            };
            let root = Root::decode(&bytes).map_err(|why| bucket.unreadable(ROOT_NAME, why))?;

            // Fetch the index only if it has changed.
            if let Some(before) = before
                && before.root.index == root.index
            {
                return Ok(Some(BucketState {
                    root,
                    index: before.index.clone(),
                    seen,
                }));
            }
            let Some(index_id) = root.index else {
                return Ok(Some(BucketState {
                    root,
                    index: Index::default(),
                    seen,
                }));
            };
            let name = index_name(index_id);
            let fetch_index = || -> Result<(u128, Index), RemoteError> {
                let (store, mut index) = Index::fetch(bucket, &name, should_continue)?;
                let cached = before.map(|before| &before.index);
                index.add_archives(bucket, cached, should_continue)?;
                Ok((store, index))
            };
            match fetch_index() {
                Ok((store, index)) if store == root.store => {
                    return Ok(Some(BucketState { root, index, seen }));
                }
                Ok(_) => return Err(bucket.corrupt(&name, "it belongs to another store")),
                Err(error @ RemoteError::Corrupt { .. }) => {
                    // Retry if the index was replaced and deleted after the root was read.
                    let current = intact_root(bucket, should_continue)?.and_then(|root| root.index);
                    if current.is_none_or(|current| current == index_id) {
                        return Err(error);
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    pub(crate) fn slices(&self) -> impl DoubleEndedIterator<Item = &StoredSlice> {
        self.index.slices.iter().chain(&self.root.slices)
    }

    /// Returns the end of the last log object, which excludes the root's inline slice.
    pub(crate) fn end_of_slices(&self) -> Option<LogPosition> {
        let last = self.slices().next_back()?.slice;
        Some(LogPosition {
            version: last.last,
            segment: last.segment,
            offset: last.end,
        })
    }

    /// Returns all log slices in order, including the root's inline slice.
    pub(crate) fn log(&self) -> impl Iterator<Item = LogSlice> {
        self.slices()
            .map(|stored| stored.slice)
            .chain(self.root.inline.as_ref().map(|(slice, _)| *slice))
    }

    /// Returns true if the bucket has no version, or only a few changes of settings.
    pub(crate) fn is_unused(&self) -> bool {
        // A few settings fit into the inline slice, so a log that has other slices counts as used.
        let whole_log = self
            .root
            .inline
            .as_ref()
            .filter(|(inline, _)| (inline.segment, inline.start) == (Version(1), 0));
        let Some(mut entries) = whole_log.and_then(|(_, bytes)| bytes.get(HEADER as usize..))
        else {
            return self.root.end.version == Version(0);
        };
        // Walk through the entries from the last to the first.
        while !entries.is_empty() {
            let Some(last) = last_entry(entries) else {
                return false;
            };
            if !matches!(
                last.kind,
                Some(EntryKind::Retention | EntryKind::SizeLimits)
            ) {
                return false;
            }
            entries = &entries[..entries.len() - last.length as usize];
        }
        true
    }

    /// Returns true if the log starts after version 1, but the bucket has no checkpoint.
    pub(crate) fn lacks_base(&self) -> bool {
        self.index.checkpoints.is_empty()
            && self
                .log()
                .next()
                .is_some_and(|slice| slice.segment > Version(1))
    }

    /// Returns the oldest version that can be restored, if there is any.
    pub(crate) fn oldest_version(&self) -> Option<Version> {
        let log_start = self.log().next()?.segment;
        if log_start == Version(1) {
            return Some(log_start);
        }
        self.index.checkpoints.first().map(|first| first.version)
    }

    /// Returns the newest checkpoint, if some of its packs are not the current writer's own.
    pub(crate) fn foreign(&self) -> Option<&StoredCheckpoint> {
        self.index
            .checkpoints
            .last()
            .filter(|newest| newest.packs.iter().any(|pack| pack.fingerprint == FOREIGN))
    }

    /// Returns whether the store's log has the same bytes where the bucket's log ends, or `None` if
    /// the store has pruned that position.
    pub(crate) fn is_continued_by(&self, store: &Store) -> Result<Option<bool>, RemoteError> {
        let end = self.root.end;
        if end.version == Version(0) {
            // Every store continues an empty log.
            return Ok(Some(true));
        }
        if end.version > store.refresh()? {
            return Ok(Some(false));
        }

        // `root.last` has the last eight bytes of the bucket's log.
        let mut last = [0; 8];
        let offset = end.offset.saturating_sub(last.len() as u64);
        match store
            .replication_source()
            .read_log(end.segment, offset, &mut last)
        {
            Ok(()) => Ok(Some(last == self.root.last)),
            Err(StoreError::Log(LogError::Io { source, .. }))
                if matches!(
                    source.kind(),
                    ErrorKind::NotFound | ErrorKind::UnexpectedEof
                ) =>
            {
                // The store lacks these bytes. Unless it has pruned them, its log is different.
                let is_pruned = store.replication_source().log_start()? >= end.version;
                Ok(if is_pruned { None } else { Some(false) })
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the position and time of the bucket's newest version in the store's log, or `None`
    /// if the store has diverged or lacks that version. Commit times are compared, because bytes
    /// and offsets differ between nodes and after a key rotation.
    pub(crate) fn end_in(
        &self,
        store: &Arc<Store>,
    ) -> Result<Option<(LogPosition, i64)>, RemoteError> {
        if self.root.end.version == Version(0) {
            return Ok(Some((self.root.end, 0)));
        }
        // If the log has no entry, only the checkpoint has the commit time, so prefer that.
        let at_end = self
            .index
            .checkpoints
            .last()
            .filter(|at| at.version == self.root.end.version);
        let time_ms = at_end.map_or(self.root.time_ms, |at| at.time_ms);
        Ok(store
            .replication_source()
            .end_of(self.root.end.version)?
            .filter(|(_, local_ms)| *local_ms == time_ms))
    }

    /// Returns true if the store has a different commit time for the bucket's newest version. This
    /// detects diverged histories that end with the same bytes.
    pub(crate) fn has_other_time(&self, store: &Arc<Store>) -> Result<bool, RemoteError> {
        // A slice without an entry has no reliable time, so use the last one that has an entry.
        let Some(newest) = self
            .log()
            .filter(|slice| slice.last >= slice.segment)
            .last()
        else {
            return Ok(false);
        };
        Ok(store
            .replication_source()
            .end_of(newest.last)?
            .is_some_and(|(_, local_ms)| local_ms != newest.time_ms))
    }

    /// Identifies the store, writer and key. A *bucket generation* lasts while these stay the same,
    /// and within it a file name determines the bytes. An erasure starts a new one by changing the
    /// writer id.
    pub(crate) fn bucket_generation(&self) -> String {
        let Root {
            store, writer, key, ..
        } = &self.root;
        // The trailing CRC is excluded, since the CRC of data followed by its CRC is a constant.
        let key = Checksum::default()
            .with(&key[..key.len().saturating_sub(8)])
            .value();
        format!("{store:032x} {writer:032x} {key:016x}\n")
    }

    /// Returns the names of all objects that the root refers to, directly or indirectly.
    pub(crate) fn referenced(&self) -> BTreeSet<String> {
        let checkpoints = &self.index.checkpoints;
        let packs = checkpoints
            .iter()
            .flat_map(|checkpoint| &checkpoint.packs)
            .map(StoredPack::name);
        let archives = self.index.archives.iter().map(Archive::name);
        checkpoints
            .iter()
            .map(StoredCheckpoint::name)
            .chain(packs)
            .chain(archives)
            .chain(self.slices().map(StoredSlice::name))
            .chain(self.root.index.map(index_name))
            .collect()
    }

    /// Moves the root's slices into a new index and uploads it. The caller must publish the root.
    pub(crate) fn write_index(
        &mut self,
        bucket: &Bucket,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        self.index.slices.append(&mut self.root.slices);
        self.index.key.clone_from(&self.root.key);
        self.index
            .archive_old(bucket, self.root.store, should_continue)?;

        if let Some(previous) = self.root.index.take() {
            self.index
                .garbage
                .push((STILL_REFERENCED, index_name(previous)));
        }
        // An expired object may have been uploaded again, and then it is no longer garbage.
        let referenced = self.referenced();
        self.index
            .garbage
            .retain(|(_, name)| !referenced.contains(name));
        let now_ms = bucket.disk().now_ms();
        for (since_ms, _) in self.index.garbage.iter_mut() {
            // This gives the entries marked `STILL_REFERENCED` the current time.
            *since_ms = now_ms.min(*since_ms);
        }

        let bytes = self.index.encode(self.root.store);
        // An index is named after the first root that refers to it, which is the next one.
        let index_id = (self.root.number + 1, own_checksum(&bytes));
        bucket.put(&index_name(index_id), bytes, should_continue)?;
        self.root.index = Some(index_id);
        Ok(())
    }

    /// Returns the objects that became garbage at or before `since_ms`. The previous index is
    /// excluded, because it is the fallback if the current one is lost. So are the diverged
    /// histories, which the retention covers.
    pub(crate) fn garbage_since(&self, since_ms: i64) -> Vec<&str> {
        let garbage = || {
            self.index
                .garbage
                .iter()
                .map(|(since_ms, name)| (*since_ms, name.as_str()))
        };
        // The names of indexes sort by the number of their root.
        let previous_index = garbage()
            .map(|(_, name)| name)
            .filter(|name| is_index(name))
            .max();
        garbage()
            .filter(|(since, name)| {
                *since <= since_ms && !is_diverged_history(name) && Some(*name) != previous_index
            })
            .map(|(_, name)| name)
            .collect()
    }

    /// Returns the slices of the oldest segment after `after`, unless the log ends in that segment.
    /// Archived slices are ignored, because archives are immutable.
    pub(crate) fn closed_segment_after(&self, after: Version) -> Vec<StoredSlice> {
        let (_, archived_slices) = self.index.archived();
        let unarchived = &self.index.slices[archived_slices..];
        let first_later = unarchived.partition_point(|stored| stored.slice.segment <= after);
        let later_in_root = self
            .root
            .slices
            .iter()
            .filter(|stored| stored.slice.segment > after);
        let mut later = unarchived[first_later..]
            .iter()
            .chain(later_in_root)
            .peekable();
        let Some(segment) = later.peek().map(|first| first.slice.segment) else {
            return Vec::new();
        };
        later
            .take_while(|stored| stored.slice.segment == segment && segment < self.root.end.segment)
            .copied()
            .collect()
    }

    /// Replaces the slices that `whole` covers, and turns them into garbage. The caller must write
    /// the index.
    pub(crate) fn replace_slices(&mut self, whole: StoredSlice) {
        let slices = &mut self.index.slices;
        let LogSlice {
            segment,
            start,
            end,
            ..
        } = whole.slice;
        slices.append(&mut self.root.slices);
        let index_of = |offset: u64| {
            slices.partition_point(|stored| {
                (stored.slice.segment, stored.slice.start) < (segment, offset)
            })
        };
        let covered = index_of(start)..index_of(end);
        let replaced = slices.splice(covered, [whole]);
        self.index
            .garbage
            .extend(replaced.map(|old| (STILL_REFERENCED, old.name())));
    }

    /// Turns the matching checkpoints and slices into garbage, along with the packs and archives
    /// that only they use. The predicates must match a prefix of each list.
    pub(crate) fn drop_where(
        &mut self,
        drops_checkpoint: impl Fn(&StoredCheckpoint) -> bool,
        drops_slice: impl Fn(&StoredSlice) -> bool,
    ) {
        // Drop the archives that have no other entries.
        let checkpoint_count = self
            .index
            .checkpoints
            .iter()
            .filter(|checkpoint| drops_checkpoint(checkpoint))
            .count();
        let slice_count = self
            .index
            .slices
            .iter()
            .filter(|stored| drops_slice(stored))
            .count();
        let emptied_archives = self.index.expire(checkpoint_count, slice_count);
        let mut garbage: Vec<String> = emptied_archives.iter().map(Archive::name).collect();

        // Drop the checkpoints, and the packs that no remaining checkpoint uses.
        let (dropped, kept): (Vec<_>, Vec<_>) = std::mem::take(&mut self.index.checkpoints)
            .into_iter()
            .partition(&drops_checkpoint);
        for checkpoint in dropped {
            garbage.push(checkpoint.name());
            for pack in &checkpoint.packs {
                let mut kept_packs = kept.iter().flat_map(|kept| &kept.packs);
                if !kept_packs.any(|kept_pack| kept_pack.name() == pack.name()) {
                    garbage.push(pack.name());
                }
            }
        }
        self.index.checkpoints = kept;

        for slices in [&mut self.index.slices, &mut self.root.slices] {
            let dropped = slices.extract_if(.., |stored| drops_slice(stored));
            garbage.extend(dropped.map(|stored| stored.name()));
        }

        garbage.sort_unstable();
        garbage.dedup();
        self.index
            .garbage
            .extend(garbage.into_iter().map(|name| (STILL_REFERENCED, name)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::Encoding;

    fn publish(bucket: &Bucket, state: &mut BucketState) {
        state.write_index(bucket, &|| true).unwrap();
        state.root.number += 1;
        state.seen = bucket
            .swap(ROOT_NAME, &state.seen, state.root.encode(), &|| true)
            .unwrap()
            .unwrap();
    }

    /// Each round adds a thousand slices and a checkpoint. Thirty rounds are retained.
    #[test]
    fn an_index_stays_small_and_its_archives_are_read_once() {
        let bucket = Bucket::open("memory:///archives", "").unwrap();
        let mut state = BucketState {
            root: Root::first(1, 2, Vec::new()),
            index: Index::default(),
            seen: ObjectVersion::ABSENT,
        };
        let mut replica = None;
        for n in 1..=50_u64 {
            let segment = Version(n * 1000);
            let time_ms = n as i64;
            let slice = |at: u64| LogSlice {
                segment,
                start: at,
                end: at + 1,
                last: Version(segment.0 + at),
                time_ms,
            };
            state
                .root
                .slices
                .extend((0..1000).map(|at| StoredSlice::uncompressed(slice(at), at)));
            let packs = vec![StoredPack {
                number: n as u32,
                length: 1,
                checksum: 2,
                fingerprint: 0,
                encoding: Encoding::Plain,
            }];
            state.index.checkpoints.push(StoredCheckpoint {
                version: segment,
                time_ms,
                segment,
                length: 1,
                checksum: n,
                packs,
            });
            state.root.end.version = Version(segment.0 + 999);
            let base = Version(n.saturating_sub(29) * 1000);
            state.drop_where(|at| at.version < base, |stored| stored.slice.segment < base);
            // Pretend that the other garbage has been deleted.
            state
                .index
                .garbage
                .retain(|(_, name)| name.starts_with("archive/"));

            // Publishing the round and reading it take few bytes and few requests.
            let (requests, sent) = bucket.totals();
            publish(&bucket, &mut state);
            assert!(
                bucket.totals().1 - sent < 350_000,
                "{n}: {} bytes",
                bucket.totals().1 - sent
            );
            replica = BucketState::read_since(&bucket, replica.as_ref(), &|| true).unwrap();
            assert!(
                bucket.totals().0 - requests <= 6,
                "root, index and an archive, written and read"
            );
            let reread = BucketState::read(&bucket, &|| true).unwrap();
            assert!(replica.as_ref().unwrap().index == state.index, "{n}");
            assert!(reread.unwrap().index == state.index, "{n}");
        }

        assert_eq!(state.index.slices.len(), 30_000);
        assert_eq!(state.index.archives.len(), 5);
        assert_eq!(
            state
                .index
                .garbage
                .iter()
                .filter(|(_, name)| name.starts_with("archive/"))
                .count(),
            4
        );

        // If an archive is lost, the versions after it can still be restored.
        bucket
            .delete(&state.index.archives[2].name(), &|| true)
            .unwrap();
        assert!(matches!(
            BucketState::read(&bucket, &|| true),
            Err(RemoteError::Corrupt { .. })
        ));
        let salvaged = crate::client::salvage::salvage(&bucket, &|| true)
            .unwrap()
            .unwrap()
            .state
            .index;
        assert_eq!(salvaged.slices.len(), 15_000);
        assert_eq!(salvaged.checkpoints.len(), 15);
        assert!(state.index.slices.ends_with(&salvaged.slices));
        assert!(state.index.checkpoints.ends_with(&salvaged.checkpoints));
    }
}
