//! A checkpoint on its way to another copy of the store, whose log is too short to be continued.
//!
//! ```text
//!   image ──> arriving/ ──on disk, renamed──> arrived/ ──file by file──> chunks/, catalog/      then the log goes on behind
//! ```
//!
//! Once `arrived` is there, whoever has the store open or opens it next brings this to its end. Until then, nothing of the
//! store is touched. Those who read an older version go on: they have its files open.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::Version;
use maniac_chunk::{Packs, pack_path};
use maniac_disk::{Disk, File, Open};
use maniac_log::{HEADER, LockFile, Log, StoreId};

use crate::epoch::{open_packs, pack_directory};
use crate::error::StoreError;
use crate::lock::CHECKPOINT;
use crate::manifests::catalog;
use crate::manifests::manifest::Manifest;
use crate::store::Store;

const ARRIVING: &str = "arriving";
const ARRIVED: &str = "arrived";
const INCOMING: &str = "incoming";
/// A manifest has some 100 bytes for each branch: nobody has this much.
const MOST_MANIFEST: usize = 256 << 20;
/// Bytes that are copied at a time.
const PIECE: usize = 1 << 20;

/// What a checkpoint is made of. Its files stay open as long as it is there.
#[derive(Clone)]
pub struct Image {
    manifest: Manifest,
    packs: Arc<Packs>,
}

impl Image {
    /// The newest version that it has.
    pub fn version(&self) -> Version {
        self.manifest.version
    }

    /// The numbers of its packs.
    pub fn packs(&self) -> &[u32] {
        &self.manifest.packs
    }

    /// Hands over one of them, in pieces.
    pub fn pieces_of(&self, number: u32, take: &mut TakePiece<'_>) -> Result<(), StoreError> {
        let pack = self.packs.pack(number)?;
        for at in (0..pack.length()).step_by(PIECE) {
            take(Some(number), pack.raw(at, (pack.length() - at).min(PIECE as u64) as usize)?)?;
        }
        Ok(())
    }

    /// Hands over what it is made of, for another machine: the packs that are not `there`, and the manifest.
    pub fn pieces(&self, id: StoreId, there: &[u32], take: &mut TakePiece<'_>) -> Result<(), StoreError> {
        self.packs()
            .iter()
            .filter(|number| !there.contains(number))
            .try_for_each(|number| self.pieces_of(*number, take))?;
        self.manifest.encode(id).chunks(PIECE).try_for_each(|piece| take(None, piece))
    }
}

/// Takes a piece of a pack, which has a number, or of the manifest, which has none.
pub type TakePiece<'a> = dyn FnMut(Option<u32>, &[u8]) -> Result<(), StoreError> + 'a;

/// A checkpoint that is coming from another machine.
pub struct Incoming {
    store: Arc<Store>,
    directory: PathBuf,
    /// The pack that is being written, and how far.
    pack: Option<(u32, Box<dyn File>, u64)>,
    manifest: Vec<u8>,
}

impl Incoming {
    /// Takes the next piece, as `Image::pieces` gave it.
    pub fn write(&mut self, pack: Option<u32>, bytes: &[u8]) -> Result<(), StoreError> {
        let Some(number) = pack else {
            if self.manifest.len() + bytes.len() > MOST_MANIFEST {
                return Err(StoreError::corrupt(&self.directory, 0, "the manifest that comes has no end"));
            }
            self.manifest.extend_from_slice(bytes);
            return Ok(());
        };
        let path = pack_path(&self.directory.join("chunks"), number);
        if self.pack.as_ref().is_none_or(|(open, ..)| *open != number) {
            let file = self.store.log.disk().open(&path, Open::CreateNew).map_err(StoreError::io(&path, "create"))?;
            self.pack = Some((number, file, 0));
        }
        let (_, file, end) = self.pack.as_mut().expect("it is open");
        file.write_all_at(bytes, *end).map_err(StoreError::io(&path, "write"))?;
        *end += bytes.len() as u64;
        Ok(())
    }

    /// The checkpoint, once all of it is there.
    pub fn finish(self) -> Result<Image, StoreError> {
        let log = &self.store.log;
        let manifest = Manifest::decode(&self.manifest, log.id()).map_err(StoreError::unreadable(&self.directory))?;
        let packs = manifest.packs_in(log.disk(), &self.directory, log.id(), log.shared_keys());
        // They stay open without their names.
        packs.numbers().try_for_each(|number| packs.pack(number).map(drop))?;
        log.disk().remove_directory(&self.directory).map_err(StoreError::io(&self.directory, "remove"))?;
        Ok(Image { manifest, packs: Arc::new(packs) })
    }
}

impl Store {
    /// The newest checkpoint, as another copy of the store can adopt it; nothing if there is none.
    pub fn image(self: &Arc<Self>) -> Result<Option<Image>, StoreError> {
        let disk = self.log.disk();
        let Some(newest) = catalog::list(&**disk, self.path())?.last().copied() else { return Ok(None) };
        let manifest = self.manifest(newest)?;
        let packs = open_packs(&self.log, &manifest)?;
        Ok(Some(Image { manifest, packs: Arc::new(packs) }))
    }

    /// Makes the store what another copy of it was at a checkpoint, which is newer than all that is here. Its log goes on
    /// behind that.
    pub fn adopt(self: &Arc<Self>, image: &Image) -> Result<(), StoreError> {
        self.check_process()?;
        let disk = self.log.disk();
        let lock = LockFile::open(&**disk, self.path())?;
        lock.lock(CHECKPOINT)?;
        let adopted = self.receive(image).and_then(|()| finish(&self.log));
        lock.unlock(CHECKPOINT);
        adopted?;
        self.begin_behind_newest()
    }

    /// Makes room for a checkpoint from another machine. One that did not arrive goes.
    pub fn incoming(self: &Arc<Self>) -> Result<Incoming, StoreError> {
        let (disk, directory) = (self.log.disk(), self.path().join(INCOMING));
        if disk.stat(&directory).is_ok() {
            disk.remove_directory(&directory).map_err(StoreError::io(&directory, "remove"))?;
        }
        for dir in [&directory, &directory.join("chunks")] {
            disk.create_directory(dir).map_err(StoreError::io(dir, "create the directory"))?;
        }
        Ok(Incoming { store: self.clone(), directory, pack: None, manifest: Vec::new() })
    }

    /// Bytes of packs that have come of a checkpoint which any process is taking in.
    pub fn incoming_bytes(&self) -> u64 {
        let disk = self.log.disk();
        let bytes_in = |directory| -> u64 {
            let packs = self.path().join(directory).join("chunks");
            let names = disk.list(&packs).unwrap_or_default();
            names.iter().filter_map(|name| disk.stat(&packs.join(name)).ok()).map(|stat| stat.length).sum()
        };
        bytes_in(INCOMING) + bytes_in(ARRIVING)
    }

    fn receive(&self, image: &Image) -> Result<(), StoreError> {
        let (disk, arriving) = (self.log.disk(), self.path().join(ARRIVING));
        if disk.stat(&arriving).is_ok() {
            disk.remove_directory(&arriving).map_err(StoreError::io(&arriving, "remove"))?;
        }
        let (chunks, catalog) = (arriving.join("chunks"), catalog::directory(&arriving));
        for dir in [&arriving, &chunks, &catalog] {
            disk.create_directory(dir).map_err(StoreError::io(dir, "create the directory"))?;
        }
        for number in &image.manifest.packs {
            let pack = image.packs.pack(*number)?;
            let path = pack_path(&chunks, *number);
            let file = disk.open(&path, Open::CreateNew).map_err(StoreError::io(&path, "create"))?;
            for at in (0..pack.length()).step_by(PIECE) {
                let piece = pack.raw(at, (pack.length() - at).min(PIECE as u64) as usize)?;
                file.write_all_at(piece, at).map_err(StoreError::io(&path, "write"))?;
            }
            file.sync_all().map_err(StoreError::io(&path, "fsync"))?;
        }
        disk.sync_directory(&chunks).map_err(StoreError::io(&chunks, "fsync"))?;
        let segment = image.manifest.version.next();
        let manifest = Manifest { segment, offset: HEADER, ..image.manifest.clone() };
        manifest.write(&**disk, &arriving, self.id(), self.log.data_keys())?;
        disk.sync_directory(&arriving).map_err(StoreError::io(&arriving, "fsync"))?;
        let arrived = self.path().join(ARRIVED);
        disk.rename(&arriving, &arrived).map_err(StoreError::io(&arrived, "put in place"))?;
        disk.sync_directory(self.path()).map_err(StoreError::io(self.path(), "fsync"))
    }
}

/// Brings to its end what somebody began who was killed. Called before anything of the store is read.
pub(crate) fn finish_left_over(log: &Arc<Log>) -> Result<(), StoreError> {
    if !log.is_replica() || !log.is_writable() || log.disk().stat(&log.path().join(ARRIVED)).is_err() {
        return Ok(());
    }
    let lock = LockFile::open(&**log.disk(), log.path())?;
    lock.lock(CHECKPOINT)?;
    let finished = finish(log);
    lock.unlock(CHECKPOINT);
    finished
}

/// Shows at least what the newest checkpoint of a cluster's node has: that is committed, and on disk, which what `HEAD` said
/// of it need not be.
pub(crate) fn show_checkpoint(log: &Log) -> Result<(), StoreError> {
    if log.is_replica()
        && log.is_writable()
        && let Some(newest) = catalog::list(&**log.disk(), log.path())?.last()
    {
        log.publish_committed(*newest);
    }
    Ok(())
}

/// Puts what has arrived in the place of what is there. The caller holds the lock for making checkpoints. However often this
/// is begun, it ends the same.
fn finish(log: &Arc<Log>) -> Result<(), StoreError> {
    let (disk, arrived) = (&**log.disk(), log.path().join(ARRIVED));
    if disk.stat(&arrived).is_err() {
        return Ok(());
    }
    let (catalog, chunks) = (catalog::directory(log.path()), pack_directory(log));
    for dir in [&catalog, &chunks] {
        match disk.create_directory(dir) {
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => (),
            made => made.map_err(StoreError::io(dir, "create the directory"))?,
        }
    }
    if let Some(version) = catalog::list(disk, &arrived)?.first().copied() {
        // Packs that come may have the numbers of some that are there.
        for older in catalog::list(disk, log.path())?.into_iter().filter(|older| *older != version) {
            catalog::remove_with_copy(disk, log.path(), older)?;
        }
        disk.sync_directory(&catalog).map_err(StoreError::io(&catalog, "fsync"))?;
        move_all(disk, &arrived.join("chunks"), &chunks)?;
        // It counts once the log has its version, and then whoever reads on needs it at once.
        catalog::bring(disk, &arrived, log.path(), version)?;
        disk.sync_directory(&catalog).map_err(StoreError::io(&catalog, "fsync"))?;
        // Also where that was begun, and what is in front has not all gone.
        if log.head().written() <= version && log.start()? < version {
            log.begin_behind(version)?;
        }
        // From now on nothing is left to do but to remove what is left.
        move_all(disk, &catalog::directory(&arrived), &catalog)?;
    }
    disk.remove_directory(&arrived).map_err(StoreError::io(&arrived, "remove"))?;
    disk.sync_directory(log.path()).map_err(StoreError::io(log.path(), "fsync"))
}

fn move_all(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), StoreError> {
    let names = disk.list(from).map_err(StoreError::io(from, "list"))?;
    for path in names.into_iter().map(PathBuf::from) {
        let target = to.join(&path);
        disk.rename(&from.join(&path), &target).map_err(StoreError::io(&target, "put in place"))?;
    }
    disk.sync_directory(to).map_err(StoreError::io(to, "fsync"))
}
