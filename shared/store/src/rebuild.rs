//! A catalog that was lost or damaged, made anew of what is left: manifests have copies beside the packs, and what a damaged
//! checkpoint had can be read in an older one and the log behind it.

use std::sync::Arc;

use maniac_base::{PageSource, Version};
use maniac_log::segment_path;
use rustc_hash::FxHashSet;

use crate::checkpoint::prune::COPIED_MS;
use crate::epoch::Epoch;
use crate::error::StoreError;
use crate::manifests::catalog;
use crate::manifests::manifest::Manifest;
use crate::store::Store;

impl Store {
    /// Puts right what is damaged beside the log, and gives how many files that took. An error tells what nothing is left of.
    /// Readers and writers go on meanwhile.
    pub fn rebuild(self: &Arc<Self>) -> Result<usize, StoreError> {
        self.alone(|| {
            let mut files = self.restore_catalog()? + self.mend_manifests()?;
            let damaged = self.damaged_checkpoints()?;
            let obstacle = if damaged.is_empty() { None } else { self.try_without(&damaged).err() };
            if !damaged.is_empty() && obstacle.is_none() {
                for version in &damaged {
                    catalog::remove_with_copy(&**self.log.disk(), self.path(), *version)?;
                }
                files += damaged.len();
                self.begin_without(&damaged)?;
                // Those who have a damaged one go on behind a newer one, and there is one for each version.
                self.add_version()?;
                self.checkpoint_alone(false)?;
                self.prune(COPIED_MS)?;
            }
            let lost = self.examine(self.head())?;
            let Some(first) = lost.first() else { return Ok(files) };
            let obstacle =
                obstacle.map_or(String::new(), |error| format!("; its checkpoint has what nothing else has: {error}"));
            let first = format!("{}: {}{obstacle}", first.file.display(), first.reason);
            Err(StoreError::Unrecoverable { path: self.path().to_owned(), places: lost.len(), first })
        })
    }

    /// Puts those manifests back into the catalog that it has lost, and gives how many. What they are about must be there.
    /// The caller holds the lock for making checkpoints.
    pub(crate) fn restore_catalog(&self) -> Result<usize, StoreError> {
        let (disk, path) = (&**self.log.disk(), self.path());
        let there = catalog::list_originals(disk, path)?;
        let mut lost = catalog::list_copies(disk, path)?;
        lost.retain(|version| !there.contains(version) && *version <= self.head());
        if lost.is_empty() {
            return Ok(0);
        }
        let (dir, mut restored) = (catalog::directory(path), 0);
        if let Err(error) = disk.create_directory(&dir)
            && error.kind() != std::io::ErrorKind::AlreadyExists
        {
            return Err(StoreError::io(&dir, "create the directory")(error));
        }
        for version in lost {
            let copy = Manifest::read_copy(disk, path, self.id(), version, self.log.data_keys());
            let Some(copy) = StoreError::readable(copy)? else { continue };
            let is_whole = disk.stat(&segment_path(path, copy.segment)).is_ok()
                && copy
                    .packs
                    .iter()
                    .all(|pack| disk.stat(&maniac_chunk::pack_path(&path.join("chunks"), *pack)).is_ok());
            if is_whole {
                catalog::restore(disk, path, version)?;
                restored += 1;
            }
        }
        disk.sync_directory(&dir).map_err(StoreError::io(&dir, "fsync"))?;
        Ok(restored)
    }

    /// Replaces manifests that can't be read by their copies, and copies by the manifests. Gives how many.
    fn mend_manifests(&self) -> Result<usize, StoreError> {
        let (disk, path, id, keys) = (&**self.log.disk(), self.path(), self.id(), self.log.data_keys());
        let (copies, mut mended) = (catalog::list_copies(disk, path)?, 0);
        for version in catalog::list(disk, path)? {
            let original = StoreError::readable(Manifest::read_original(disk, path, id, version, keys))?;
            let copy = StoreError::readable(Manifest::read_copy(disk, path, id, version, keys))?;
            match (original.is_some(), copy.is_some()) {
                (false, true) => catalog::restore(disk, path, version)?,
                (true, false) if copies.contains(&version) => catalog::copy(disk, path, version)?,
                _ => continue,
            }
            mended += 1;
        }
        Ok(mended)
    }

    /// The checkpoints that can't be read whole, if what they had is elsewhere: in front of each there is a sound one, or the
    /// log's beginning.
    fn damaged_checkpoints(&self) -> Result<Vec<Version>, StoreError> {
        let (mut sound, mut damaged) = (FxHashSet::default(), Vec::new());
        let mut has_other = self.log.start()? == Version(0);
        for version in catalog::list(&**self.log.disk(), self.path())? {
            let mut is_whole = false;
            if let Some(manifest) = StoreError::readable(self.manifest(version))? {
                let packs = manifest.packs(&self.log);
                let opened = packs.numbers().try_for_each(|number| packs.pack(number).map(drop));
                is_whole = StoreError::readable(opened.map_err(StoreError::from))?.is_some();
                if is_whole {
                    manifest.roots().for_each(|root| packs.check(root, &mut sound, &mut |_, _| is_whole = false));
                }
                packs.release();
            }
            if is_whole {
                has_other = true;
                continue;
            }
            // What is damaged here must be found again in the next one.
            sound.clear();
            if has_other {
                damaged.push(version);
            }
        }
        Ok(damaged)
    }

    /// Reads the branches, and the older versions that some checkpoints keep, without those checkpoints. One that is damaged in
    /// one page may be the only place of another.
    fn try_without(self: &Arc<Self>, damaged: &[Version]) -> Result<(), StoreError> {
        // They may have files open that are gone for all others.
        self.past.lock().clear();
        let (head, all) = (self.head(), catalog::list(&**self.log.disk(), self.path())?);
        let epoch = Arc::new(match all.into_iter().rfind(|version| !damaged.contains(version)) {
            Some(sound) => Epoch::behind(&self.log, &self.manifest(sound)?)?,
            None => Epoch::of_whole_log(&self.log)?,
        });
        epoch.read_to(head)?;
        let pins = damaged.iter().filter_map(|version| self.manifest(*version).ok()).flat_map(|manifest| manifest.pins);
        let pins: FxHashSet<_> = pins.map(|pin| (pin.branch, pin.at)).collect();
        let needed: Vec<_> = {
            let index = epoch.index.read();
            let older = index.tags().map(|tag| (tag.branch, tag.version)).chain(index.ancestors());
            index.branches().map(|(id, _)| (id, head)).chain(older.filter(|at| pins.contains(at))).collect()
        };
        for (branch, at) in needed {
            // A snapshot would take that from the newest checkpoint, which may be one of the damaged.
            let before = epoch.index.read().only_before(branch, at);
            if let Some((branch, at)) = before
                && self.oldest_like(&[(branch, Version(u64::MAX))], at)?.is_none()
            {
                self.epoch_with(&epoch, at)?;
            }
            let snapshot = self.snapshot_in(&epoch, branch, at)?;
            for no in snapshot.touched().into_iter().filter(|no| no.0 <= snapshot.page_count()) {
                snapshot.page(no).map_err(|error| snapshot.broken(&error))?;
            }
        }
        Ok(())
    }

    /// Goes on behind the newest checkpoint that is left.
    fn begin_without(&self, damaged: &[Version]) -> Result<(), StoreError> {
        self.past.lock().clear();
        if damaged.iter().any(|version| *version >= self.now().index.read().start()) {
            let epoch = Epoch::newest(&self.log)?;
            epoch.read_to(self.head())?;
            *self.now.write() = Arc::new(epoch);
        }
        Ok(())
    }
}
