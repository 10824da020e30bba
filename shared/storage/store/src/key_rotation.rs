//! Key rotation. The new key applies at once to opening and to new writes. Existing files are
//! re-encrypted in the background.
//!
//! ```text
//!   new master key and data key in KEY ──> new segment
//!     ──> old segments, packs and manifests, one by one ──> old data key removed from KEY
//! ```
//!
//! Each file is rewritten under a temporary name, synced and renamed. Offsets do not change, so
//! readers can use either file. After a crash, another process resumes with the remaining files.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;
use maniac_chunk::{Packs, Root, pack_path, salt_of};
use maniac_crypto::{DataKeys, MasterKey};
use maniac_log::{Keys, Log, segment_path};

use crate::epoch::pack_directory;
use crate::epoch_set::EpochSet;
use crate::error::StoreError;
use crate::lock::{CheckpointLock, reload_keys};
use crate::manifests::manifest::{Manifest, ManifestFiles, packs_of};
use crate::manifests::repair::restore_catalog;
use crate::manifests::{catalog, encrypted_manifest};
use crate::settings::Settings;
use crate::store::Store;

/// What a step of the re-encryption does if the checkpoint lock is busy.
#[derive(Clone, Copy)]
pub(crate) enum WhenBusy {
    Wait,
    Skip,
}

/// Changes the master key of an encrypted store and re-encrypts its files.
pub struct KeyRotation<'a> {
    store: &'a Arc<Store>,
    log: &'a Arc<Log>,
    epochs: &'a EpochSet,
}

impl<'a> KeyRotation<'a> {
    pub(crate) fn new(store: &'a Arc<Store>) -> Self {
        KeyRotation {
            store,
            log: store.log(),
            epochs: store.epochs(),
        }
    }

    /// Replaces the master key and the data key, and starts re-encrypting existing files in the
    /// background. Processes that have the store open can continue.
    ///
    /// # Errors
    /// `BadNode` in a cluster, and `Log` if the store is not encrypted or a write fails.
    pub fn rekey(&self, master: &MasterKey) -> Result<(), StoreError> {
        if self.log.is_replica() {
            let reason = "the nodes of a cluster share their keys: give the new key to a backup, and start a new cluster from that";
            return Err(StoreError::BadNode {
                reason: reason.into(),
            });
        }
        // `rekey` refuses while the active segment is empty, so append an entry and try again.
        while !self.log.rekeying().rekey(master)? {
            Settings::new(self.store).append_noop()?;
        }
        // The key has changed, so a failure from here on must not fail the call.
        if let Err(error) = self.end_old_segment() {
            tracing::warn!(%error, "cannot start a segment with the new key; the next append retries");
        }
        tracing::info!(store = %self.log.path().display(), "master key changed");
        self.store
            .reencryption_scheduler()
            .spawn_if_due(self.log, self.store);
        Ok(())
    }

    /// Re-encrypts all files that use an older data key, and returns when none is left.
    ///
    /// # Errors
    /// `Log` if a file cannot be rewritten. A later call resumes with the remaining files.
    pub fn reencrypt(&self) -> Result<(), StoreError> {
        self.store.check_process()?;
        while self.reencrypt_next(WhenBusy::Wait)? {}
        Ok(())
    }

    /// Returns the size of the files that use an older data key, or `None` without encryption.
    pub(crate) fn bytes_with_older_keys(&self) -> Result<Option<u64>, StoreError> {
        let Some(keys) = self.log.keys() else {
            return Ok(None);
        };
        self.store.check_process()?;
        keys.reload()?;
        if !keys.is_rotating() {
            return Ok(Some(0));
        }
        let disk = self.log.disk();
        let store = self.log.path();
        let mut paths: Vec<_> = self
            .log
            .rekeying()
            .with_older_keys()?
            .into_iter()
            .map(|first| segment_path(store, first))
            .collect();
        paths.extend(
            self.manifests_with_older_keys(keys)?
                .into_iter()
                .map(|at| catalog::path_of(store, at)),
        );
        // Only the packs of the current checkpoint are counted.
        let packs = self
            .epochs
            .current()
            .packs
            .as_ref()
            .map(Packs::sorted_numbers)
            .unwrap_or_default();
        let old = packs
            .into_iter()
            .filter(|number| self.has_older_key(keys, *number));
        paths.extend(old.map(|number| pack_path(&pack_directory(self.log), number)));
        // Skip files that were pruned meanwhile.
        let stats = paths.iter().filter_map(|path| disk.stat(path).ok());
        Ok(Some(stats.map(|stat| stat.length).sum()))
    }

    /// Re-encrypts one file, and returns true if more may remain.
    pub(crate) fn reencrypt_next(&self, when_busy: WhenBusy) -> Result<bool, StoreError> {
        // Nothing is due if there are no old keys, or they only wait out their grace period.
        let Some(keys) = self.log.keys().filter(|keys| keys.is_rotation_due()) else {
            return Ok(false);
        };
        self.end_old_segment()?;
        // Only a segment whose entries are all durable can be re-encrypted.
        self.log
            .durable_to(self.log.head().written(), self.log.truncations())?;
        // The lock prevents pruning and the writing of packs.
        let lock = match when_busy {
            WhenBusy::Wait => Some(CheckpointLock::wait(self.log)?),
            WhenBusy::Skip => CheckpointLock::take(self.log, Duration::ZERO)?,
        };
        let Some(_lock) = lock else { return Ok(true) };
        self.reencrypt_locked(keys)
    }

    /// Re-encrypts one segment, pack or manifest, in this order of preference. If there is none, it
    /// retires the old keys. Returns true if more may remain.
    fn reencrypt_locked(&self, keys: &Keys) -> Result<bool, StoreError> {
        reload_keys(self.log)?;
        // Restore lost manifests first, or the pages that only they need would be omitted.
        restore_catalog(self.log)?;
        let segments = self.log.rekeying().with_older_keys()?;
        for first in &segments {
            // False means that the segment is still in use, so try the next one.
            if self.log.rekeying().reencrypt(*first)? {
                return Ok(true);
            }
        }

        let disk = self.log.disk();
        let store = self.log.path();
        let manifests = Manifest::read_all(self.log)?;
        let numbers: BTreeSet<u32> = manifests
            .iter()
            .flat_map(|manifest| manifest.packs.iter().copied())
            .collect();
        if let Some(number) = numbers
            .iter()
            .find(|number| self.has_older_key(keys, **number))
        {
            // The pack's live content is found by walking the trees of all checkpoints.
            let roots: Vec<Root> = manifests
                .iter()
                .flat_map(Manifest::roots)
                .copied()
                .collect();
            packs_of(self.log, manifests[0].page_size, numbers.iter().copied())
                .reencrypt(*number, &roots)?;
            return Ok(true);
        }

        let older = self.manifests_with_older_keys(keys)?;
        if let Some(manifest) = manifests
            .iter()
            .find(|manifest| older.contains(&manifest.version))
        {
            // Writing a manifest encrypts it with the newest key.
            ManifestFiles::of(self.log).write(manifest)?;
            catalog::copy(&**disk, store, manifest.version)?;
            return Ok(true);
        }

        // No pack or manifest needs an old key. The log checks its own segments.
        self.log.rekeying().retire_old_keys()?;
        if !segments.is_empty() {
            // Entries in these segments are still being committed, so pause before the next try.
            disk.sleep(Duration::from_millis(1));
        }
        Ok(!segments.is_empty())
    }

    /// Returns true if a pack's header has the short number of another data key than the newest. An
    /// unreadable header counts as false.
    fn has_older_key(&self, keys: &Keys, pack: u32) -> bool {
        let salt = salt_of(&**self.log.disk(), &pack_directory(self.log), pack);
        salt.is_some_and(|(_, short_number)| short_number != keys.newest().short_number())
    }

    /// Returns the checkpoints whose manifest, or its copy, uses an older data key.
    fn manifests_with_older_keys(&self, keys: &Keys) -> Result<Vec<Version>, StoreError> {
        let disk = &**self.log.disk();
        let store = self.log.path();
        let mut versions = catalog::list(disk, store)?;
        let key_numbers = |version| {
            let files = [
                catalog::path_of(store, version),
                catalog::path_of_copy(store, version),
            ];
            files
                .iter()
                .filter_map(|file| encrypted_manifest::key_of(disk, file))
                .collect::<Vec<u32>>()
        };
        versions.retain(|version| {
            key_numbers(*version)
                .into_iter()
                .any(|key| key < keys.newest_number())
        });
        Ok(versions)
    }

    /// Starts a new segment if the active one uses an older data key.
    fn end_old_segment(&self) -> Result<(), StoreError> {
        let old_segments = self.log.rekeying().with_older_keys()?;
        if old_segments.contains(&self.log.head().end().segment) {
            // An empty segment cannot be ended, so append an entry first. Its version also triggers
            // an upload.
            Settings::new(self.store).append_noop()?;
            self.log.end_segment(Log::ANY_SIZE)?;
        }
        Ok(())
    }
}
