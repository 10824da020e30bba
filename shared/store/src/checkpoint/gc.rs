//! Collecting garbage when somebody asks for it: at once, and all of it.
//!
//! What checkpoints do by the way leaves a bit of waste in packs, and the checkpoints of the last minute.

use std::path::PathBuf;
use std::sync::Arc;

use maniac_base::{Kind, Version};
use maniac_log::{HEADER, LockFile, LogError};

use crate::checkpoint::prune::Needless;
use crate::checkpoint::uses::{Uses, compressed_otherwise};
use crate::error::StoreError;
use crate::lock::CHECKPOINT;
use crate::manifests::manifest::Manifest;
use crate::retention::Retention;
use crate::store::Store;

/// Files that went, or that would go.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Garbage {
    /// In the store's directory.
    pub files: Vec<PathBuf>,
    /// Bytes that they have.
    pub bytes: u64,
}

impl From<Vec<Needless>> for Garbage {
    fn from(needless: Vec<Needless>) -> Garbage {
        let bytes = needless.iter().map(|needless| needless.bytes).sum();
        Garbage { files: needless.into_iter().map(|needless| needless.file).collect(), bytes }
    }
}

impl Store {
    /// Makes a checkpoint, copies what is needed out of sparse packs, and removes everything that nothing needs. Readers and
    /// writers go on meanwhile.
    pub fn gc(self: &Arc<Self>) -> Result<Garbage, StoreError> {
        self.alone(|| {
            self.clear_rebase_directory();
            let mut removed = Vec::new();
            if let Err(error) = self.checkpoint_thoroughly() {
                // Not after other failures: what would go may be what mends a damaged checkpoint.
                if error.kind() == Kind::Full {
                    removed = self.prune(0).unwrap_or_default();
                }
                if removed.is_empty() {
                    return Err(error);
                }
                self.checkpoint_thoroughly()?;
            }
            removed.extend(self.prune(0)?);
            Ok(removed.into())
        })
    }

    fn checkpoint_thoroughly(self: &Arc<Self>) -> Result<(), StoreError> {
        if self.checkpoint_alone(true)?.is_none() && (self.newest_sparse()?.is_some() || self.holds_needless_log()?) {
            // A checkpoint is never changed, and there is one for each version: it takes another one.
            self.add_version()?;
            self.checkpoint_alone(true)?;
        }
        Ok(())
    }

    /// What `gc` would remove. Of packs that the checkpoint would make needless, those are counted that the newest one hardly
    /// needs.
    pub fn garbage(self: &Arc<Self>) -> Result<Garbage, StoreError> {
        self.alone(|| {
            let (head, mut checkpoints) = (self.refresh()?, self.checkpoints()?);
            let sparse = self.newest_sparse()?.unwrap_or_default();
            if checkpoints.last().is_none_or(|newest| newest.version < head)
                || !sparse.is_empty()
                || self.holds_needless_log()?
            {
                let next = self.next_checkpoint(head, checkpoints.last(), &sparse);
                checkpoints.retain(|checkpoint| checkpoint.version < head);
                checkpoints.push(next);
            }
            let (retained, landmarks) = (self.base(&checkpoints, 0)?, self.landmarks(&checkpoints, 0)?);
            let (kept, end) = self.log.while_nobody_appends(|| {
                Ok::<_, StoreError>((self.kept(&checkpoints, retained, &landmarks)?, self.log.head().end()))
            })?;
            let mut segments = self.log.list()?;
            // The one that is written to ends there.
            segments.extend((end.position > HEADER).then_some(end.version.next()));
            Ok(self.needless(&kept, &segments)?.into())
        })
    }

    /// What would have to be kept with a checkpoint that is made now.
    fn next_checkpoint(&self, version: Version, newest: Option<&Manifest>, sparse: &[u32]) -> Manifest {
        let epoch = self.now();
        let index = epoch.index.read();
        let packs = newest.iter().flat_map(|newest| &newest.packs).copied();
        Manifest {
            version,
            time_ms: index.last_time_ms(),
            segment: version.next(),
            offset: 0,
            page_size: index.page_size(),
            branches: Vec::new(),
            pins: Vec::new(),
            tags: Vec::new(),
            retention: index.retention(),
            compression: index.compression(),
            packs: packs.filter(|pack| !sparse.contains(pack)).collect(),
            live_bytes: 0,
            last_pack: 0,
        }
    }

    /// Whether the newest checkpoint lies inside a segment, which stays for its sake though no past is to be kept. Not of a
    /// cluster's node, which would need a majority for another version.
    fn holds_needless_log(&self) -> Result<bool, StoreError> {
        let keeps_nothing =
            !self.log.is_replica() && matches!(self.retention()?, Retention::Versions(0) | Retention::Time(0));
        Ok(keeps_nothing && self.checkpoints()?.last().is_some_and(|newest| newest.segment <= newest.version))
    }

    /// The packs that the newest checkpoint needs little of; nothing if there are none.
    fn newest_sparse(&self) -> Result<Option<Vec<u32>>, StoreError> {
        let Some(newest) = self.checkpoints()?.pop() else { return Ok(None) };
        let packs = newest.packs(&self.log);
        let dictionary = packs.newest_dictionary()?.map_or(0, |(number, _)| number);
        let uses = Uses::count(&newest, &packs, compressed_otherwise(&newest, &packs)?, dictionary)?;
        Ok(uses.waste_much().then(|| uses.sparse().map(|(pack, _)| pack).collect()))
    }

    /// Does something while nobody makes a checkpoint.
    pub(crate) fn alone<T>(&self, run: impl FnOnce() -> Result<T, StoreError>) -> Result<T, StoreError> {
        self.check_process()?;
        if !self.is_writable() {
            return Err(LogError::ReadOnly { path: self.path().to_owned() }.into());
        }
        let lock = LockFile::open(&**self.log.disk(), self.path())?;
        lock.lock(CHECKPOINT)?;
        let done = run();
        lock.unlock(CHECKPOINT);
        done
    }
}
