//! Another key for an encrypted store: from one moment to the next for whoever opens it and for all that is written, and in
//! the background for what was there before.
//!
//! ```text
//!   rekey ──> KEY: new master key, one data key more ──> a new segment ──> old segments, packs, manifests, one by one
//!                                                                     ──> KEY without the old data key
//! ```
//!
//! Each file is written anew under another name, and takes the old one's place when it is on disk. Everything in it stays
//! where it was, so that it makes no difference to readers which of the two they have. Whoever comes after a process that was
//! killed goes on with the files that are left.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Release};
use std::time::Duration;

use maniac_base::Version;
use maniac_chunk::{Packs, Root, pack_path, salt_of};
use maniac_log::{Keys, LockFile, segment_path};
use maniac_seal::{DataKeys, MasterKey};

use crate::epoch::pack_directory;
use crate::error::StoreError;
use crate::lock::CHECKPOINT;
use crate::manifests::catalog;
use crate::manifests::manifest::Manifest;
use crate::manifests::sealed_manifest;
use crate::store::Store;

/// From one file to the next it takes so many times as long as the last one took, so that they take a fifth of one processor
/// at most.
const PAUSE: u32 = 4;
/// And so long at least.
const SHORTEST: Duration = Duration::from_millis(10);

impl Store {
    /// From here on, the store opens with another master key, and no more with the one before; those who have it open go on.
    /// What is written is sealed with a new data key from now on, and what is there in the background.
    pub fn rekey(self: &Arc<Self>, master: &MasterKey) -> Result<(), StoreError> {
        if self.log.is_replica() {
            let reason = "the nodes of a cluster share their keys: give the new key to a backup, and start a new cluster from that";
            return Err(StoreError::BadNode { reason: reason.into() });
        }
        while !self.log.rekey(master)? {
            self.add_version()?;
        }
        // The key is changed. If this fails, it is done by whoever appends next.
        let _ = self.leave_old_segment();
        self.reseal_in_background();
        Ok(())
    }

    /// Seals with the newest data key what is sealed with an older one, and returns when all is.
    pub fn reseal(self: &Arc<Self>) -> Result<(), StoreError> {
        self.check_process()?;
        while self.reseal_next(true)? {}
        Ok(())
    }

    /// Before packs or manifests are written, with their lock in hand: once an old data key is gone, nothing must be sealed
    /// with it.
    pub(crate) fn look_for_key(&self) -> Result<(), StoreError> {
        Ok(self.log.keys().map_or(Ok(()), |keys| keys.look_again())?)
    }

    /// Bytes of files that are sealed with an older data key; nothing if the store is not encrypted.
    pub(crate) fn bytes_with_older_keys(&self) -> Result<Option<u64>, StoreError> {
        let Some(keys) = self.log.keys() else { return Ok(None) };
        self.check_process()?;
        keys.look_again()?;
        if !keys.are_changing() {
            return Ok(Some(0));
        }
        let (disk, store) = (self.log.disk(), self.path());
        let mut paths: Vec<_> =
            self.log.with_older_keys()?.into_iter().map(|first| segment_path(store, first)).collect();
        paths.extend(self.manifests_with_older_keys(keys)?.into_iter().map(|at| catalog::path_of(store, at)));
        let packs = self.now().packs.as_ref().map(Packs::sorted_numbers).unwrap_or_default();
        let old = packs.into_iter().filter(|number| self.has_older_key(keys, *number));
        paths.extend(old.map(|number| pack_path(&pack_directory(&self.log), number)));
        // One that goes meanwhile has none.
        Ok(Some(paths.iter().filter_map(|path| disk.stat(path).ok()).map(|stat| stat.length).sum()))
    }

    /// Has files sealed anew in the background, if there are such.
    pub(crate) fn reseal_in_background(self: &Arc<Self>) {
        let is_due = self.log.keys().is_some_and(|keys| keys.is_change_due()) && self.is_writable();
        if !is_due || self.resealing.swap(true, AcqRel) {
            return;
        }
        let (store, disk) = (Arc::downgrade(self), self.log.disk().clone());
        let run = Box::new(move || {
            while let Some(store) = store.upgrade() {
                let began = disk.monotonic_ns();
                match store.reseal_next(false) {
                    Ok(true) => (),
                    Ok(false) => return store.resealing.store(false, Release),
                    // Whoever asks for it is told what keeps it from being done; this process does not try again.
                    Err(_) => return,
                }
                drop(store);
                let took = Duration::from_nanos(disk.monotonic_ns() - began);
                disk.sleep((took * PAUSE).max(SHORTEST));
            }
        });
        if self.log.disk().spawn("maniac-rekey", run).is_err() {
            // The process may have as many threads as it is allowed; the next commit tries again.
            self.resealing.store(false, Release);
        }
    }

    /// Seals one file anew, and gives whether there is more to do. `wait`: also if somebody else is at it, or makes a
    /// checkpoint.
    fn reseal_next(self: &Arc<Self>, wait: bool) -> Result<bool, StoreError> {
        let Some(keys) = self.log.keys().filter(|keys| keys.is_change_due()) else { return Ok(false) };
        self.leave_old_segment()?;
        self.log.durable_to(self.log.head().written(), self.log.losses())?;
        // Nobody removes segments or packs meanwhile, or writes a pack.
        let lock = LockFile::open(&**self.log.disk(), self.path())?;
        if wait {
            lock.lock(CHECKPOINT)?;
        } else if !lock.try_lock(CHECKPOINT)? {
            return Ok(true);
        }
        let more = self.reseal_alone(keys);
        lock.unlock(CHECKPOINT);
        more
    }

    fn reseal_alone(&self, keys: &Keys) -> Result<bool, StoreError> {
        self.look_for_key()?;
        // What only a checkpoint needs that would come back later must not be left out of a pack.
        self.restore_catalog()?;
        let segments = self.log.with_older_keys()?;
        for first in &segments {
            if self.log.reseal(*first)? {
                return Ok(true);
            }
        }
        let (disk, store) = (self.log.disk(), self.path());
        let manifests = self.checkpoints()?;
        let numbers: BTreeSet<u32> = manifests.iter().flat_map(|manifest| manifest.packs.iter().copied()).collect();
        if let Some(number) = numbers.iter().find(|number| self.has_older_key(keys, **number)) {
            let roots: Vec<Root> = manifests.iter().flat_map(Manifest::roots).copied().collect();
            let (dir, page_size) = (pack_directory(&self.log), manifests[0].page_size);
            let packs = Packs::new(disk.clone(), dir, self.id().0, page_size, numbers.iter().copied());
            packs.with_keys(self.log.shared_keys()).reseal(*number, &roots)?;
            return Ok(true);
        }
        let older = self.manifests_with_older_keys(keys)?;
        if let Some(manifest) = manifests.iter().find(|manifest| older.contains(&manifest.version)) {
            manifest.write(&**disk, store, self.id(), self.log.data_keys())?;
            catalog::copy(&**disk, store, manifest.version)?;
            return Ok(true);
        }
        self.log.settle_keys(false)?;
        if !segments.is_empty() {
            // Entries there are on their way still.
            disk.sleep(Duration::from_millis(1));
        }
        Ok(!segments.is_empty())
    }

    fn has_older_key(&self, keys: &Keys, pack: u32) -> bool {
        let found = salt_of(&**self.log.disk(), &pack_directory(&self.log), pack);
        found.is_some_and(|(_, mark)| mark != keys.newest().mark())
    }

    fn manifests_with_older_keys(&self, keys: &Keys) -> Result<Vec<Version>, StoreError> {
        let (disk, store) = (&**self.log.disk(), self.path());
        let mut versions = catalog::list(disk, store)?;
        let key_of = |version| {
            let files = [catalog::path_of(store, version), catalog::path_of_copy(store, version)];
            files.iter().filter_map(|file| sealed_manifest::key_of(disk, file)).collect::<Vec<u32>>()
        };
        versions.retain(|version| key_of(*version).into_iter().any(|key| key < keys.newest_number()));
        Ok(versions)
    }

    /// Entries go to a segment that is sealed with the newest data key from here on.
    fn leave_old_segment(self: &Arc<Self>) -> Result<(), StoreError> {
        if self.log.with_older_keys()?.contains(&self.log.head().end().segment) {
            // An entry that changes nothing. Whoever copies the store learns by it that there is something to send, and a
            // segment without an entry can't be ended.
            self.add_version()?;
            self.log.end_segment(0)?;
        }
        Ok(())
    }
}
