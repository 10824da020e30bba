//! Transfers a checkpoint to a replica that is too far behind to catch up from the log.
//!
//! ```text
//!   image ──> arriving/ ──sync, rename──> arrived/ ──> chunks/, catalog/ ──> log reset
//! ```
//!
//! The store is unchanged until `arrived/` exists. After that, an interrupted installation is
//! completed by the next process that opens the store. Current readers keep their files open.
//!
//! A [`CheckpointImage`] is received into `incoming/` and verified, before it is copied into the
//! store.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::Version;
use maniac_chunk::{Packs, pack_path};
use maniac_disk::{Disk, File, Open};
use maniac_log::{HEADER, Log, LogError};
use rustc_hash::FxHashSet;

use crate::corruption_marker::CorruptionMarker;
use crate::epoch::{open_packs, pack_directory};
use crate::error::StoreError;
use crate::files::ensure_directory;
use crate::lock::with_checkpoint_lock;
use crate::manifests::catalog;
use crate::manifests::manifest::{Manifest, ManifestFiles};
use crate::store::Store;

pub(super) const ARRIVING: &str = "arriving";
const ARRIVED: &str = "arrived";
pub(super) const INCOMING: &str = "incoming";
/// A sanity limit in bytes. A manifest has about 100 bytes per branch.
const MAX_MANIFEST: usize = 256 << 20;
/// Bytes that are copied at a time.
const RANGE_BYTES: usize = 1 << 20;

/// A checkpoint whose files are held open, so that pruning cannot interrupt its transfer.
#[derive(Clone)]
pub struct CheckpointImage {
    manifest: Manifest,
    packs: Arc<Packs>,
}

impl CheckpointImage {
    /// Opens the newest checkpoint of a store, if it has one.
    pub(crate) fn newest(log: &Log) -> Result<Option<CheckpointImage>, StoreError> {
        match catalog::versions(log)?.last() {
            Some(newest) => Ok(Some(Self::open(log, *newest)?)),
            None => Ok(None),
        }
    }

    /// Opens the oldest checkpoint whose version is at least `min`, if there is one.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn oldest(log: &Log, min: Version) -> Result<Option<CheckpointImage>, StoreError> {
        let oldest = catalog::versions(log)?
            .into_iter()
            .find(|version| *version >= min);
        match oldest {
            Some(oldest) => Ok(Some(Self::open(log, oldest)?)),
            None => Ok(None),
        }
    }

    fn open(log: &Log, version: Version) -> Result<CheckpointImage, StoreError> {
        let manifest = Manifest::read(log, version)?;
        Ok(CheckpointImage {
            packs: Arc::new(open_packs(log, &manifest)?),
            manifest,
        })
    }

    /// Copies the checkpoint into the directory `arrived` of a store, atomically and durably.
    pub(crate) fn stage(&self, log: &Log) -> Result<(), StoreError> {
        let disk = log.disk();
        let arriving = log.path().join(ARRIVING);
        // Remove what an interrupted attempt has left.
        if disk.stat(&arriving).is_ok() {
            disk.remove_directory(&arriving)
                .map_err(StoreError::io(&arriving, "remove"))?;
        }
        let chunks = arriving.join("chunks");
        let catalog = catalog::directory(&arriving);
        for dir in [&arriving, &chunks, &catalog] {
            disk.create_directory(dir)
                .map_err(StoreError::io(dir, "create the directory"))?;
        }

        for number in &self.manifest.packs {
            let pack = self.packs.pack(*number)?;
            let path = pack_path(&chunks, *number);
            let file = disk
                .open(&path, Open::CreateNew)
                .map_err(StoreError::io(&path, "create"))?;
            for at in (0..pack.length()).step_by(RANGE_BYTES) {
                let bytes = pack.raw(at, (pack.length() - at).min(RANGE_BYTES as u64) as usize)?;
                file.write_all_at(bytes, at)
                    .map_err(StoreError::io(&path, "write"))?;
            }
            file.sync_all().map_err(StoreError::io(&path, "fsync"))?;
        }
        disk.sync_directory(&chunks)
            .map_err(StoreError::io(&chunks, "fsync"))?;

        // The receiver's log will start with a new segment just after the checkpoint.
        let segment = self.manifest.version.next();
        let manifest = Manifest {
            segment,
            offset: HEADER,
            ..self.manifest.clone()
        };
        let files = ManifestFiles {
            store: &arriving,
            ..ManifestFiles::of(log)
        };
        files.write(&manifest)?;
        disk.sync_directory(&arriving)
            .map_err(StoreError::io(&arriving, "fsync"))?;
        let arrived = log.path().join(ARRIVED);
        disk.rename(&arriving, &arrived)
            .map_err(StoreError::io(&arrived, "put in place"))?;
        disk.sync_directory(log.path())
            .map_err(StoreError::io(log.path(), "fsync"))
    }

    /// Checks every tree and page against its checksum.
    fn verify(&self) -> Result<(), StoreError> {
        // Use a new set of packs, which has no record of earlier verifications.
        let packs = self.packs.with(self.packs.numbers());
        let mut seen = FxHashSet::default();
        let mut first_error = None;
        for root in self.manifest.roots() {
            packs.check(root, &mut seen, &mut |_, error| {
                first_error.get_or_insert(error);
            });
        }
        if let Some(error) = first_error {
            return Err(error.into());
        }
        for number in self.packs() {
            // This verifies the pack's own index of its chunks, which the trees do not lead to.
            packs.check_names(*number)?;
        }
        packs.release();
        Ok(())
    }

    /// Returns the newest version in the checkpoint.
    pub fn version(&self) -> Version {
        self.manifest.version
    }

    /// Returns the numbers of its packs.
    pub fn packs(&self) -> &[u32] {
        &self.manifest.packs
    }

    /// Passes the bytes of one pack to `take`, in byte ranges.
    ///
    /// # Errors
    /// `Log` if the pack cannot be read, or the error of `take`.
    pub fn stream_pack(&self, number: u32, take: &mut ByteRangeSink<'_>) -> Result<(), StoreError> {
        let pack = self.packs.pack(number)?;
        for at in (0..pack.length()).step_by(RANGE_BYTES) {
            take(
                Some(number),
                pack.raw(at, (pack.length() - at).min(RANGE_BYTES as u64) as usize)?,
            )?;
        }
        Ok(())
    }

    /// Passes the packs that are not `present` at the receiver to `take`, and then the manifest.
    ///
    /// # Errors
    /// `Log` if a pack is corrupt or cannot be read, or the error of `take`.
    pub fn stream(
        &self,
        log: &Log,
        present: &[u32],
        take: &mut ByteRangeSink<'_>,
    ) -> Result<(), StoreError> {
        if let Err(error) = self.verify() {
            // On a node, the marker file reports the corruption to the process that runs it.
            CorruptionMarker(log).record(error.kind(), &error);
            return Err(error);
        }
        for number in self.packs() {
            if !present.contains(number) {
                self.stream_pack(*number, take)?;
            }
        }
        for bytes in self.manifest.encode(log.id()).chunks(RANGE_BYTES) {
            take(None, bytes)?;
        }
        Ok(())
    }
}

/// Receives a byte range of the pack with the given number, or of the manifest for `None`.
pub(crate) type ByteRangeSink<'a> = dyn FnMut(Option<u32>, &[u8]) -> Result<(), StoreError> + 'a;

/// The pack that is being received.
struct IncomingPack {
    number: u32,
    file: Box<dyn File>,
    length: u64,
}

/// A checkpoint that is being received from another machine.
pub struct IncomingCheckpoint {
    store: Arc<Store>,
    directory: PathBuf,
    pack: Option<IncomingPack>,
    manifest: Vec<u8>,
}

impl IncomingCheckpoint {
    pub(crate) fn new(store: &Arc<Store>) -> Result<IncomingCheckpoint, StoreError> {
        let disk = store.disk();
        let directory = store.path().join(INCOMING);
        if disk.stat(&directory).is_ok() {
            disk.remove_directory(&directory)
                .map_err(StoreError::io(&directory, "remove"))?;
        }
        for dir in [&directory, &directory.join("chunks")] {
            disk.create_directory(dir)
                .map_err(StoreError::io(dir, "create the directory"))?;
        }
        Ok(IncomingCheckpoint {
            store: store.clone(),
            directory,
            pack: None,
            manifest: Vec::new(),
        })
    }

    /// Writes the next byte range from [`CheckpointImage::stream`].
    ///
    /// # Errors
    /// `Log` if the write fails or the manifest is too large.
    pub fn write(&mut self, pack: Option<u32>, bytes: &[u8]) -> Result<(), StoreError> {
        // A byte range without a pack number belongs to the manifest, which is collected in memory.
        let Some(number) = pack else {
            if self.manifest.len() + bytes.len() > MAX_MANIFEST {
                return Err(StoreError::corrupt(
                    &self.directory,
                    0,
                    "the incoming manifest is too large",
                ));
            }
            self.manifest.extend_from_slice(bytes);
            return Ok(());
        };
        let path = pack_path(&self.directory.join("chunks"), number);
        // The byte ranges of a pack arrive in order, so another number starts the next file.
        if self.pack.as_ref().is_none_or(|open| open.number != number) {
            let file = self
                .store
                .disk()
                .open(&path, Open::CreateNew)
                .map_err(StoreError::io(&path, "create"))?;
            self.pack = Some(IncomingPack {
                number,
                file,
                length: 0,
            });
        }
        let pack = self.pack.as_mut().expect("it is open");
        pack.file
            .write_all_at(bytes, pack.length)
            .map_err(StoreError::io(&path, "write"))?;
        pack.length += bytes.len() as u64;
        Ok(())
    }

    /// Returns the checkpoint after its last byte range.
    ///
    /// # Errors
    /// `Log` if the manifest is invalid or a pack is corrupt.
    pub fn finish(self) -> Result<CheckpointImage, StoreError> {
        let log = self.store.log();
        let manifest = Manifest::decode(&self.manifest, log.id())
            .map_err(LogError::unreadable(&self.directory))?;
        let packs = manifest.packs_in(log.disk(), &self.directory, log.id(), log.shared_keys());
        // Open the packs before their files are removed.
        for number in packs.numbers() {
            packs.pack(number)?;
        }
        log.disk()
            .remove_directory(&self.directory)
            .map_err(StoreError::io(&self.directory, "remove"))?;
        let image = CheckpointImage {
            manifest,
            packs: Arc::new(packs),
        };
        image.verify()?;
        Ok(image)
    }
}

/// Completes an installation that a crash interrupted. Call this before reading the store.
pub(crate) fn finish_interrupted_install(log: &Arc<Log>) -> Result<(), StoreError> {
    if !log.is_replica()
        || !log.is_writable()
        || log.disk().stat(&log.path().join(ARRIVED)).is_err()
    {
        return Ok(());
    }
    with_checkpoint_lock(log, || finish_install(log))
}

/// Makes a node's newest checkpoint visible. It is committed and durable, whereas the version in
/// `HEAD` may not have been synced.
pub(crate) fn publish_checkpoint(log: &Log) -> Result<(), StoreError> {
    if log.is_replica()
        && log.is_writable()
        && let Some(newest) = catalog::versions(log)?.last()
    {
        log.replica().publish_committed(*newest);
    }
    Ok(())
}

/// Replaces the store's checkpoints with the one in `arrived/`. It is idempotent. The caller must
/// hold the checkpoint lock.
pub(super) fn finish_install(log: &Arc<Log>) -> Result<(), StoreError> {
    let disk = &**log.disk();
    let arrived = log.path().join(ARRIVED);
    // Another process has finished the installation, or none was begun.
    if disk.stat(&arrived).is_err() {
        return Ok(());
    }
    let catalog = catalog::directory(log.path());
    let chunks = pack_directory(log);
    ensure_directory(disk, &catalog)?;
    ensure_directory(disk, &chunks)?;
    // Without a manifest, an earlier attempt was complete but for removing the directory.
    if let Some(version) = catalog::list(disk, &arrived)?.first().copied() {
        // Remove the old manifests first, because the new packs may reuse their pack numbers.
        for older in catalog::list(disk, log.path())? {
            if older != version {
                catalog::remove(disk, log.path(), older)?;
            }
        }
        disk.sync_directory(&catalog)
            .map_err(StoreError::io(&catalog, "fsync"))?;
        move_all(disk, &arrived.join("chunks"), &chunks)?;
        // Readers need the manifest as soon as the log is reset, so copy it first.
        catalog::copy_between(disk, &arrived, log.path(), version)?;
        disk.sync_directory(&catalog)
            .map_err(StoreError::io(&catalog, "fsync"))?;
        // This also completes an interrupted reset that left old segments.
        if log.head().written() <= version && log.start()? < version {
            log.replica().reset_after(version)?;
        }
        // Moving the manifest marks the installation as complete.
        move_all(disk, &catalog::directory(&arrived), &catalog)?;
    }
    disk.remove_directory(&arrived)
        .map_err(StoreError::io(&arrived, "remove"))?;
    disk.sync_directory(log.path())
        .map_err(StoreError::io(log.path(), "fsync"))
}

fn move_all(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), StoreError> {
    let names = disk.list(from).map_err(StoreError::io(from, "list"))?;
    for path in names.into_iter().map(PathBuf::from) {
        let target = to.join(&path);
        disk.rename(&from.join(&path), &target)
            .map_err(StoreError::io(&target, "put in place"))?;
    }
    disk.sync_directory(to).map_err(StoreError::io(to, "fsync"))
}
