//! A stretch of the log behind a checkpoint, or behind its beginning: what is in memory of a store.
//!
//! ```text
//!   log        1 2 3 4 5 6 7 8 9 10 11 12 13        checkpoints at 4 and 9
//!   epochs     └─────┘ └───────┘ └──────── now      each has an index of its own
//! ```
//!
//! A store is opened with its newest checkpoint and what follows it. Older epochs are read when somebody asks for a
//! version in them.

use std::num::NonZeroUsize;
use std::sync::Arc;

use lru::LruCache;
use maniac_base::{Kind, Version};
use maniac_chunk::Packs;
use maniac_log::{Cursor, Log, Stretch};
use parking_lot::{Mutex, RwLock};
use rustc_hash::FxBuildHasher;

use crate::error::StoreError;
use crate::index::{Index, Location};
use crate::manifests::catalog;
use crate::manifests::manifest::Manifest;
use crate::tail_cache::TailCache;

pub(crate) struct Epoch {
    /// What the log says behind the checkpoint.
    pub index: RwLock<Index>,
    /// The stretch of the log, whose segments stay open.
    pub stretch: Stretch,
    /// Where the index will read on.
    pub cursor: Mutex<Cursor>,
    /// What has been read behind that. Its lock is taken after the cursor's.
    pub tail: Mutex<TailCache>,
    /// Where the checkpoint's pages are, if the epoch begins with one.
    pub packs: Option<Packs>,
    /// Pages put together from differences, by where the newest of these lies, and sealed ones that were just written.
    pub assembled: Mutex<LruCache<Location, Arc<[u8]>, FxBuildHasher>>,
}

/// Pages that `assembled` holds.
const ASSEMBLED: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");

impl Epoch {
    /// The epoch that begins with a checkpoint, or else with the log; nothing of it is read so far.
    fn begin(log: &Arc<Log>, manifest: Option<&Manifest>) -> Result<Epoch, StoreError> {
        let Some(manifest) = manifest else {
            let index = Index::new(log.start()?, log.created_ms());
            return Ok(Epoch::of(index, log.stretch()?, None));
        };
        let packs = open_packs(log, manifest)?;
        let stretch = log.stretch_at(manifest.segment, manifest.offset)?;
        Ok(Epoch::of(Index::behind(manifest), stretch, Some(packs)))
    }

    fn of(index: Index, (stretch, cursor): (Stretch, Cursor), packs: Option<Packs>) -> Epoch {
        Epoch {
            index: RwLock::new(index),
            stretch,
            cursor: Mutex::new(cursor),
            tail: Mutex::default(),
            packs,
            assembled: Mutex::new(LruCache::with_hasher(ASSEMBLED, FxBuildHasher)),
        }
    }

    /// The newest epoch of a log: behind the newest checkpoint that can be read.
    pub fn newest(log: &Arc<Log>) -> Result<Epoch, StoreError> {
        let checkpoints = || catalog::list(&**log.disk(), log.path());
        while_files_go(log, || {
            loop {
                let before = checkpoints()?;
                if let Some((epoch, _)) = newest_checkpoint(log, log.visible(), &|_| true)? {
                    return Ok(epoch);
                }
                // A checkpoint of a version that was not visible yet may have taken the place of all others.
                let whole = Epoch::begin(log, None)?;
                if checkpoints()? == before {
                    return Ok(whole);
                }
            }
        })
    }

    /// The epoch that begins with a checkpoint that was just made.
    pub fn behind(log: &Arc<Log>, manifest: &Manifest) -> Result<Epoch, StoreError> {
        Epoch::begin(log, Some(manifest))
    }

    /// The epoch that begins with the log.
    pub fn of_whole_log(log: &Arc<Log>) -> Result<Epoch, StoreError> {
        Epoch::begin(log, None)
    }

    /// Reads on up to `target`.
    pub fn read_to(&self, target: Version) -> Result<(), StoreError> {
        let mut cursor = self.cursor.lock();
        let mut index = self.index.write();
        while index.last() < target {
            let entry = self.stretch.read(index.last(), &mut cursor)?;
            let Cursor { segment, offset } = *cursor;
            index
                .apply(&entry, segment, offset)
                .map_err(|reason| StoreError::corrupt(self.stretch.segment(segment).path(), offset, reason))?;
            cursor.offset += entry.header.length;
        }
        self.tail.lock().forget_up_to(target);
        Ok(())
    }
}

/// The packs of a checkpoint. They stay open as long as somebody has them, also where their files are removed.
pub(crate) fn open_packs(log: &Log, manifest: &Manifest) -> Result<Packs, StoreError> {
    let packs = manifest.packs(log);
    packs.numbers().try_for_each(|number| packs.pack(number).map(drop))?;
    Ok(packs)
}

pub(crate) fn pack_directory(log: &Log) -> std::path::PathBuf {
    log.path().join("chunks")
}

/// The epoch behind the newest checkpoint up to a version that `fits`, and the version of the one that follows it. One that
/// can't be read is passed over if there is another way: a copy that was made meanwhile may lack some of it.
pub(crate) fn newest_checkpoint(
    log: &Arc<Log>,
    most: Version,
    fits: &dyn Fn(&Manifest) -> bool,
) -> Result<Option<(Epoch, Option<Version>)>, StoreError> {
    let checkpoints = catalog::list(&**log.disk(), log.path())?;
    // Each has all branches, so that none is read in vain.
    let (before, behind) = checkpoints.split_at(checkpoints.partition_point(|version| *version <= most));
    let (mut next, mut unreadable) = (behind.first().copied(), None);
    for version in before.iter().rev().copied() {
        let manifest = Manifest::read(log, version);
        let epoch = match &manifest {
            Ok(manifest) if !fits(manifest) => {
                next = Some(version);
                continue;
            }
            _ => manifest.and_then(|manifest| Epoch::begin(log, Some(&manifest))),
        };
        match epoch {
            Ok(epoch) => return Ok(Some((epoch, next))),
            Err(error) if error.kind() == Kind::NewerFormat => return Err(error),
            Err(error) => unreadable = unreadable.or(Some(error)),
        }
    }
    match unreadable {
        Some(error) if log.start()? > Version(0) => Err(error),
        _ => Ok(None),
    }
}

/// Reads files that others may be removing, and again if they were.
pub(crate) fn while_files_go<T>(log: &Log, read: impl Fn() -> Result<T, StoreError>) -> Result<T, StoreError> {
    let there = || Ok::<_, StoreError>((catalog::list(&**log.disk(), log.path())?, log.list()?));
    loop {
        let before = there()?;
        match read() {
            Err(error) if there()? == before => return Err(error),
            Err(_) => (),
            done => return done,
        }
    }
}
