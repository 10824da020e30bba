//! A checkpoint: the pages of all branches, put to rest in packs, so that the log behind it is all that an opener reads.
//!
//! ```text
//!   log ──pages that changed since the last one──> chunks/*.pack ──then──> catalog/*.manifest
//! ```
//!
//! Nothing refers to a pack before the manifest has its name. What a process that was killed leaves behind is removed by
//! the next checkpoint.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, PageNo, PageSource, Version};
use maniac_chunk::{Packs, Place, Root, Writer, pack_path};
use maniac_log::LockFile;

use crate::checkpoint::prune::COPIED_MS;
use crate::checkpoint::uses::{Uses, compressed_otherwise};
use crate::epoch::{Epoch, pack_directory, while_files_go};
use crate::error::StoreError;
use crate::index::BranchState;
use crate::lock::CHECKPOINT;
use crate::manifests::catalog;
use crate::manifests::manifest::{BranchAt, Manifest, Pin};
use crate::snapshot::Snapshot;
use crate::store::Store;

/// Packs are looked through when they have this part more than was needed of them the last time.
const WASTE: u64 = 7;

/// It writes so many at most: a dictionary, pages, and what was copied out of others.
const PACKS: u32 = 3;

/// How often somebody who waits for his turn looks whether it has come.
const LOOK: Duration = Duration::from_millis(10);

/// What a checkpoint has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The newest version that it has.
    pub version: Version,
    /// Bytes that it has written.
    pub bytes: u64,
}

impl Store {
    /// Puts the pages of all branches to rest as they are now. Nothing if somebody else is at it, or if there is nothing
    /// to do. Readers and writers go on meanwhile.
    pub fn checkpoint(self: &Arc<Self>) -> Result<Option<Checkpoint>, StoreError> {
        Ok(self.try_checkpoint()?.flatten())
    }

    /// The same, but whoever else is at it is waited for as long as `go_on` says.
    pub fn checkpoint_in_turn(self: &Arc<Self>, go_on: &dyn Fn() -> bool) -> Result<Option<Checkpoint>, StoreError> {
        loop {
            match self.try_checkpoint()? {
                Some(made) => return Ok(made),
                None if go_on() => self.log.disk().sleep(LOOK),
                None => return Ok(None),
            }
        }
    }

    /// Nothing if somebody else is at it.
    fn try_checkpoint(self: &Arc<Self>) -> Result<Option<Option<Checkpoint>>, StoreError> {
        self.check_process()?;
        if !self.is_writable() {
            return Err(maniac_log::LogError::ReadOnly { path: self.path().to_owned() }.into());
        }
        let lock = LockFile::open(&**self.log.disk(), self.path())?;
        if !lock.try_lock(CHECKPOINT)? {
            return Ok(None);
        }
        let made = self.checkpoint_alone(false).and_then(|made| self.prune(COPIED_MS).map(|_| made));
        lock.unlock(CHECKPOINT);
        made.map(Some)
    }

    /// The caller holds the lock for making checkpoints. A thorough one leaves nothing behind: it ends the segment, however
    /// short, and copies out of each pack that is sparse.
    pub(crate) fn checkpoint_alone(self: &Arc<Self>, thorough: bool) -> Result<Option<Checkpoint>, StoreError> {
        self.look_for_key()?;
        self.restore_catalog()?;
        // Another process may have made one since this one looked.
        self.begin_behind_newest()?;
        let version = self.refresh()?;
        if version == self.now().index.read().start() {
            return Ok(None);
        }
        // An index that ends with this version: that of everybody else is read on meanwhile.
        let epoch = Arc::new(Epoch::newest(&self.log)?);
        epoch.read_to(version)?;
        let place = {
            let cursor = epoch.cursor.lock();
            (epoch.stretch.segment(cursor.segment).first, cursor.offset)
        };
        let (page_size, has_unknown, is_old) = {
            let index = epoch.index.read();
            (index.page_size(), index.has_unknown(), index.spans_step(self.limits.age_ms))
        };
        if page_size == 0 || has_unknown || self.goes_on(&epoch, version)? {
            return Ok(None);
        }
        self.log.durable_to(version, self.log.losses())?;
        // What is in front of the checkpoint is to go by itself.
        let end = self.log.end_segment(if thorough || is_old { 0 } else { self.limits.segment })?;
        let (segment, offset) = if end.version == version { (end.segment, end.position) } else { place };
        let disk = self.log.disk();
        for dir in [pack_directory(&self.log), catalog::directory(self.path())] {
            match disk.create_directory(&dir) {
                Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => (),
                made => made.map_err(StoreError::io(&dir, "create the directory"))?,
            }
        }
        disk.sync_directory(self.path()).map_err(StoreError::io(self.path(), "fsync"))?;
        let number = self.next_pack()?.max(epoch.index.read().last_pack().saturating_add(1));
        check_pack_number(number, &pack_directory(&self.log))?;
        let unnamed = Unnamed { store: self, first: number };
        let none = Packs::new(disk.clone(), pack_directory(&self.log), self.id().0, page_size, [])
            .with_keys(self.log.shared_keys());
        let packs = epoch.packs.as_ref().unwrap_or(&none);
        let (packs, dictionary, number) = self.with_dictionary(&epoch, version, packs, number)?;
        let compression = epoch.index.read().compression();
        let mut writer = Writer::begin(&packs, number, compression, dictionary)?;
        let roots = self.roots(&epoch, version, &mut writer)?;
        let pins = self.pins(&epoch, version, &roots, &mut writer)?;
        let bytes = if writer.is_empty() { 0 } else { writer.finish()? };
        let packs = packs.with(packs.numbers().chain((bytes > 0).then_some(number)).collect::<Vec<u32>>());
        let mut manifest = {
            let index = epoch.index.read();
            let branches = (0..index.next_branch().0).map(BranchId).zip(&roots);
            let branches = branches.map(|(id, (head, root))| {
                let state = index.branch_ever(id).expect("branches have numbers in order");
                at_checkpoint(state, *head, *root)
            });
            Manifest {
                version,
                time_ms: index.last_time_ms(),
                segment,
                offset,
                page_size: index.page_size(),
                branches: branches.collect(),
                pins,
                tags: index.tags().cloned().collect(),
                retention: index.retention(),
                compression,
                packs: packs.sorted_numbers(),
                live_bytes: index.live_bytes(),
                last_pack: number,
            }
        };
        let copied = self.compact(&mut manifest, &packs, number + 1, dictionary, thorough)?;
        // A manifest that fails may be there all the same.
        std::mem::forget(unnamed);
        manifest.write(&**disk, self.path(), self.id(), self.log.data_keys())?;
        self.begin_anew(Epoch::behind(&self.log, &manifest)?)?;
        Ok(Some(Checkpoint { version, bytes: bytes + copied }))
    }

    /// The branches as they are at a version, by their ids: what they show, and their pages.
    fn roots(
        self: &Arc<Self>,
        epoch: &Arc<Epoch>,
        version: Version,
        writer: &mut Writer<'_>,
    ) -> Result<Vec<(Version, Root)>, StoreError> {
        let mut roots: Vec<(Version, Root)> = Vec::new();
        let branches = epoch.index.read().next_branch();
        for id in (0..branches.0).map(BranchId) {
            let (dropped, root, parent, head) = {
                let index = epoch.index.read();
                let state = index.branch_ever(id).expect("branches have numbers in order");
                (state.dropped, state.root(), state.parent, state.head())
            };
            if dropped {
                roots.push((head, Root::EMPTY));
                continue;
            }
            let snapshot = self.snapshot_in(epoch, id, version)?;
            let (old, changed) = match (root, parent) {
                (Some(root), _) => (root, snapshot.touched()),
                (None, Some(parent)) => {
                    let beside = self.snapshot_in(epoch, parent, version)?;
                    (roots[parent.0 as usize].1, beside.differing_pages(&snapshot)?)
                }
                // All, so that a page which is gone with the log's beginning fails, and does not become zeroes.
                (None, None) => (Root::EMPTY, (1..=snapshot.page_count()).map(PageNo).collect()),
            };
            let root = put_to_rest(&snapshot, &old, &changed, writer)?;
            roots.push((snapshot.version(), root));
        }
        Ok(roots)
    }

    /// The older versions that are kept: those that have a tag, and those that branches are merged by.
    fn pins(
        self: &Arc<Self>,
        epoch: &Arc<Epoch>,
        version: Version,
        roots: &[(Version, Root)],
        writer: &mut Writer<'_>,
    ) -> Result<Vec<Pin>, StoreError> {
        let (wanted, known): (BTreeSet<(BranchId, Version)>, _) = {
            let index = epoch.index.read();
            let tags = index.tags().map(|tag| (tag.branch, tag.version));
            let wanted: BTreeSet<_> = tags.chain(index.ancestors()).collect();
            let known: Vec<_> = wanted.iter().map(|(branch, at)| index.pin(*branch, *at)).collect();
            (wanted, known)
        };
        let mut pins = Vec::new();
        for ((branch, at), known) in wanted.into_iter().zip(known) {
            if let Some((version, root)) = known {
                pins.push(Pin { branch, at, version, root });
                continue;
            }
            let snapshot = match self.snapshot_in(epoch, branch, at) {
                // It went before anything asked for it to be kept.
                Err(StoreError::Forgotten { .. } | StoreError::BeforeHistory { .. }) => continue,
                snapshot => snapshot?,
            };
            // It differs from what the branch is now, or else `main`, by least.
            let beside = if epoch.index.read().branch(branch).is_some() { branch } else { BranchId::MAIN };
            let (newest, (_, old)) = (self.snapshot_in(epoch, beside, version)?, roots[beside.0 as usize]);
            let changed = newest.differing_pages(&snapshot)?;
            let root = put_to_rest(&snapshot, &old, &changed, writer)?;
            pins.push(Pin { branch, at, version: snapshot.version(), root });
        }
        Ok(pins)
    }

    /// Copies what is needed of packs that are mostly needless into a new one, when there is more than a bit of that or if it
    /// is to be thorough, and what is needed of packs that are compressed otherwise than is wanted now. Gives the bytes that
    /// were written.
    pub(crate) fn compact(
        &self,
        manifest: &mut Manifest,
        packs: &Packs,
        number: u32,
        dictionary: u32,
        thorough: bool,
    ) -> Result<u64, StoreError> {
        let lengths = manifest.packs.iter().map(|number| packs.length(*number)).collect::<Result<Vec<u64>, _>>()?;
        let max_bytes = manifest.live_bytes.saturating_add(manifest.live_bytes / WASTE + (256 << 10));
        let others = compressed_otherwise(manifest, packs)?;
        if !thorough && others.is_empty() && lengths.into_iter().sum::<u64>() <= max_bytes {
            return Ok(0);
        }
        let uses = Uses::count(manifest, packs, others, dictionary)?;
        if thorough && !uses.waste_much() {
            return Ok(0);
        }
        let is_sparse = |pack: u32| uses.is_sparse(pack);
        let mut written = 0;
        if uses.sparse().any(|(_, used)| used > 0) {
            let mut writer = Writer::begin(packs, number, manifest.compression, dictionary)?;
            for root in manifest.roots_mut() {
                *root = writer.copy_out_of(root, &is_sparse)?;
            }
            written = writer.finish()?;
            manifest.last_pack = number;
        }
        manifest.packs.retain(|pack| !is_sparse(*pack));
        manifest.packs.extend((written > 0).then_some(number));
        if uses.sparse().next().is_some() {
            // Those packs are going to be removed, and nothing could bring one back that was counted wrong.
            packs.with(manifest.packs.iter().copied()).check_complete(manifest.roots())?;
        }
        manifest.live_bytes = uses.dense_bytes() + written;
        Ok(written)
    }

    /// Whether an entry counts only together with the next one.
    fn goes_on(&self, epoch: &Epoch, version: Version) -> Result<bool, StoreError> {
        let index = epoch.index.read();
        let Some(meta) = index.entry(version) else { return Ok(false) };
        Ok(epoch.stretch.segment(meta.segment).entry(meta.offset)?.header.more)
    }

    /// The number of the next pack. What was left unfinished goes.
    fn next_pack(&self) -> Result<u32, StoreError> {
        let (disk, dir) = (self.log.disk(), pack_directory(&self.log));
        let mut last = 0;
        for dir in [&dir, &catalog::directory(self.path())] {
            for name in disk.list(dir).map_err(StoreError::io(dir, "list"))? {
                let name = name.to_string_lossy();
                if name.ends_with(".new") {
                    let path = dir.join(&*name);
                    disk.remove(&path).map_err(StoreError::io(&path, "remove"))?;
                }
                let number = name.strip_suffix(".pack").and_then(|stem| u32::from_str_radix(stem, 16).ok());
                last = last.max(number.unwrap_or(0));
            }
        }
        Ok(last + 1)
    }

    /// Goes on behind the newest checkpoint, if that is newer than the one that this process is behind.
    pub fn begin_behind_newest(&self) -> Result<(), StoreError> {
        let newest = catalog::list(&**self.log.disk(), self.path())?.last().copied();
        if newest.is_some_and(|newest| newest > self.now.read().index.read().start() && newest <= self.head()) {
            self.begin_anew_with_newest()?;
        }
        Ok(())
    }

    /// The log behind that checkpoint may go while it is read: then there is a newer one.
    pub(crate) fn begin_anew_with_newest(&self) -> Result<(), StoreError> {
        while_files_go(&self.log, || self.begin_anew(Epoch::newest(&self.log)?))
    }

    /// What is opened from now on goes on behind a checkpoint. Snapshots that are open keep what they have.
    pub(crate) fn begin_anew(&self, epoch: Epoch) -> Result<(), StoreError> {
        epoch.read_to(self.head())?;
        let mut now = self.now.write();
        let (start, last) = {
            let index = now.index.read();
            (index.start(), index.last())
        };
        // Two threads that come to do so may have looked at different times.
        if epoch.index.read().start() > start {
            // Others have read on meanwhile, and rely on what they have seen.
            epoch.read_to(last)?;
            *now = Arc::new(epoch);
        }
        Ok(())
    }
}

/// The packs of a checkpoint that has no manifest yet. They go when it fails, or else each try would leave some.
struct Unnamed<'s> {
    store: &'s Store,
    first: u32,
}

impl Drop for Unnamed<'_> {
    fn drop(&mut self) {
        let (disk, dir) = (self.store.log.disk(), pack_directory(&self.store.log));
        for number in self.first..self.first + PACKS {
            // What stays goes with the next checkpoint that succeeds.
            drop(disk.remove(&pack_path(&dir, number)));
        }
    }
}

/// Whether all packs of a checkpoint have a number, if the first one has this.
pub(crate) fn check_pack_number(first: u32, directory: &Path) -> Result<(), StoreError> {
    if first > Place::MAX_PACK - PACKS {
        return Err(StoreError::corrupt(directory, 0, "no numbers are left for packs"));
    }
    Ok(())
}

/// A snapshot's pages, given a database that differs from it by no more than the changed ones.
pub(crate) fn put_to_rest(
    snapshot: &Snapshot,
    old: &Root,
    changed: &[PageNo],
    writer: &mut Writer<'_>,
) -> Result<Root, StoreError> {
    let mut read = |no: PageNo| snapshot.page(no).map_err(|error| snapshot.broken(&error).into());
    writer.update::<StoreError>(old, snapshot.page_count(), changed, &mut read)
}

fn at_checkpoint(state: &BranchState, head: Version, root: Root) -> BranchAt {
    BranchAt {
        name: state.name.clone(),
        parent: state.parent,
        fork: state.fork,
        created_ms: state.created_ms,
        dropped: state.dropped,
        head,
        commits: state.commit_count(),
        merges: state.merges().to_vec(),
        root,
    }
}
