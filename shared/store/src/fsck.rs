//! Looking for damage in everything that a store's directory holds, while others use it.
//!
//! ```text
//!   every entry of the log ── every manifest ── its packs ── every node, chunk and page of its databases
//!        └──────────── what the log says of a database at a checkpoint is what the checkpoint has ─────┘
//! ```
//!
//! No checkpoint is made meanwhile, so that nothing goes. Damage in one place does not keep the rest from being looked at.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::{BranchId, Kind, PageSource, Version};
use maniac_chunk::Root;
use maniac_disk::Disk;
use maniac_log::{Inspected, Keys, LockFile, LogError, StoreId, inspect, open_key, segment_path};
use maniac_seal::{DataKeys, KeyChoice};
use rustc_hash::FxHashSet;

use crate::copies::elsewhere::disk_at;
use crate::epoch::Epoch;
use crate::error::StoreError;
use crate::lock::CHECKPOINT;
use crate::manifests::catalog;
use crate::manifests::manifest::Manifest;
use crate::open::OpenOptions;
use crate::snapshot::Snapshot;
use crate::store::Store;

/// Something that is wrong with a store's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flaw {
    /// The file, in the store's directory.
    pub file: PathBuf,
    /// Where in the file, if it is one place.
    pub offset: Option<u64>,
    pub reason: String,
}

impl Flaw {
    fn new(store: &Path, error: StoreError, then: &str) -> Flaw {
        let (path, offset, reason) = match error {
            StoreError::Log(LogError::Corrupt { path, offset, reason }) => (path, Some(offset), reason),
            StoreError::Log(LogError::Io { path, action, source }) => {
                (path, None, format!("cannot {action}: {source}"))
            }
            StoreError::Log(LogError::NewerFormat { path, found, supported }) => {
                let reason = format!("it is of format {found}, and this Maniac reads up to format {supported}");
                (path, None, reason)
            }
            other => (store.to_owned(), None, other.to_string()),
        };
        let file = path.strip_prefix(store).map(Path::to_owned).unwrap_or(path);
        Flaw { file, offset, reason: reason + then }
    }
}

/// Looks through the store at `path`, also if it is too damaged to be opened.
pub fn fsck(path: &Path, key: &KeyChoice) -> Result<Vec<Flaw>, StoreError> {
    let refused = match Store::open_with(path, OpenOptions::default(), key) {
        Ok(store) => return store.fsck(),
        // It has no key, or the wrong one, or there is no store.
        Err(error) if error.kind() == Kind::Input || !Store::is_at(path) => return Err(error),
        Err(error) => error,
    };
    let disk = disk_at(path)?;
    let path = disk.resolve(path).map_err(StoreError::io(path, "resolve"))?;
    let given = key.find().map_err(|reason| StoreError::BadKey { path: path.clone(), reason })?;
    let keys = match &given {
        Some(given) => Keys::begin(&disk, &path, given, false).map(|keys| Some(Arc::new(keys) as Arc<dyn DataKeys>)),
        None => open_key(&*disk, &path, None).map(|_| None),
    };
    let keys = match keys {
        // Without its key, nothing else can be read.
        Err(error) => return Ok(vec![Flaw::new(&path, error.into(), "")]),
        Ok(keys) => keys,
    };
    let flaws = Examination { disk: &disk, path: &path, keys, flaws: Vec::new() }.run()?.flaws;
    // Whatever keeps it from being opened is one of them.
    Ok(if flaws.is_empty() { vec![Flaw::new(&path, refused, "")] } else { flaws })
}

impl Store {
    /// Looks through everything that the store's directory holds. Readers and writers go on meanwhile.
    pub fn fsck(self: &Arc<Self>) -> Result<Vec<Flaw>, StoreError> {
        self.check_process()?;
        let seen = self.refresh()?;
        let lock = self.is_writable().then(|| LockFile::open(&**self.log.disk(), self.path())).transpose()?;
        lock.as_ref().map_or(Ok(()), |lock| lock.lock(CHECKPOINT))?;
        let examined = self.examine(seen);
        if let Some(lock) = lock {
            lock.unlock(CHECKPOINT);
        }
        examined
    }

    /// The caller holds the lock for making checkpoints, if it can.
    pub(crate) fn examine(self: &Arc<Self>, seen: Version) -> Result<Vec<Flaw>, StoreError> {
        let (disk, path, keys) = (self.log.disk(), self.path(), self.log.shared_keys());
        let there = || Ok::<_, StoreError>((catalog::list(&**disk, path)?, self.log.start()?));
        let mut earlier: Vec<Flaw> = Vec::new();
        loop {
            let before = there()?;
            let mut examined = Examination { disk, path, keys: keys.clone(), flaws: Vec::new() }.run()?;
            if examined.flaws.is_empty() && examined.end < seen {
                let reason =
                    format!("readers have seen version {seen}, and the log ends with version {}", examined.end);
                examined.flaws.push(Flaw { file: "HEAD".into(), offset: None, reason });
            }
            if examined.flaws.is_empty() {
                self.compare_checkpoints(&mut examined.flaws)?;
            }
            // Damage stays where it is. What a writer takes back at the log's end only looks like it, once.
            let was_there = |flaw: &Flaw| earlier.iter().any(|other| other.file == flaw.file);
            let lasts = examined.flaws.iter().any(was_there);
            // Whoever can't take the lock may have looked for what has gone meanwhile.
            if examined.flaws.is_empty() || lasts && (self.is_writable() || there()? == before) {
                return Ok(examined.flaws);
            }
            earlier = examined.flaws;
        }
    }

    /// Compares each checkpoint with what the log says since the one before.
    fn compare_checkpoints(self: &Arc<Self>, flaws: &mut Vec<Flaw>) -> Result<(), StoreError> {
        let whole = self.log.start()? == Version(0);
        let mut before: Option<Manifest> = None;
        for version in catalog::list(&**self.log.disk(), self.path())? {
            let manifest = self.manifest(version)?;
            let epoch = match &before {
                Some(before) => Some(Epoch::behind(&self.log, before)?),
                None if whole => Some(Epoch::of_whole_log(&self.log)?),
                None => None,
            };
            if let Some(epoch) = epoch {
                let epoch = Arc::new(epoch);
                epoch.read_to(version)?;
                let heads = (0..).map(BranchId).zip(&manifest.branches).filter(|(_, branch)| !branch.dropped);
                let heads = heads.map(|(id, branch)| (id, version, branch.head, &branch.root));
                // Of what is kept of older versions, those that this stretch of the log has.
                let pins = manifest.pins.iter().filter(|pin| pin.at > epoch.index.read().start());
                let pins = pins.map(|pin| (pin.branch, pin.at, pin.version, &pin.root));
                for (id, at, shown, root) in heads.chain(pins) {
                    let snapshot = match self.snapshot_in(&epoch, id, at) {
                        // Since then the branch was dropped, and what it was made from has gone.
                        Err(StoreError::Forgotten { .. }) => continue,
                        snapshot => snapshot?,
                    };
                    if let Some(reason) = self.compare(&snapshot, &manifest, shown, root)? {
                        let name = &manifest.branches[id.0 as usize].name;
                        let reason = format!("branch \"{name}\" at version {at} is not what the log says: {reason}");
                        flaws.push(Flaw { file: catalog::file_of(version), offset: None, reason });
                    }
                }
            }
            before = Some(manifest);
        }
        Ok(())
    }

    /// What a checkpoint has of a database otherwise than a snapshot, which is read from the log in front of it.
    fn compare(
        &self,
        snapshot: &Snapshot,
        manifest: &Manifest,
        shown: Version,
        root: &Root,
    ) -> Result<Option<String>, StoreError> {
        if (snapshot.version(), snapshot.page_count()) != (shown, root.pages) {
            let (pages, expected) = (root.pages, snapshot.version());
            let more = snapshot.page_count();
            return Ok(Some(format!("version {shown} with {pages} pages, and not version {expected} with {more}")));
        }
        let packs = manifest.packs(&self.log);
        let (mut pages, old) = snapshot.at_rest();
        let (old_packs, old) = old.unwrap_or((&packs, Root::EMPTY));
        pages.extend(snapshot.touched());
        pages.extend(old.differing(root, &packs.and(old_packs))?);
        pages.sort_unstable();
        pages.dedup();
        for page in pages.into_iter().filter(|page| page.0 <= root.pages) {
            let logged = snapshot.page(page).map_err(|error| snapshot.broken(&error))?;
            let same = match packs.page(root, page)? {
                Some(stored) => stored == logged,
                None => logged.iter().all(|byte| *byte == 0),
            };
            if !same {
                return Ok(Some(format!("page {page} differs")));
            }
        }
        Ok(None)
    }
}

struct Examination<'a> {
    disk: &'a Arc<dyn Disk>,
    path: &'a Path,
    /// If the store is encrypted.
    keys: Option<Arc<dyn DataKeys>>,
    flaws: Vec<Flaw>,
}

struct Examined {
    flaws: Vec<Flaw>,
    /// The version that the log ends with.
    end: Version,
}

impl Examination<'_> {
    fn run(mut self) -> Result<Examined, StoreError> {
        let (path, flaws) = (self.path, &mut self.flaws);
        let found = &mut |error: LogError| flaws.push(Flaw::new(path, error.into(), ""));
        let Inspected { store, end } = inspect(&**self.disk, path, self.keys.as_deref(), found)?;
        if let Some(store) = store {
            self.examine_checkpoints(store)?;
        }
        Ok(Examined { flaws: self.flaws, end })
    }

    fn examine_checkpoints(&mut self, store: StoreId) -> Result<(), StoreError> {
        let (disk, path) = (&**self.disk, self.path);
        let (mut seen, mut packs_seen) = (FxHashSet::default(), BTreeSet::new());
        for version in catalog::list_copies(disk, path)? {
            if let Err(error) = Manifest::read_copy(disk, path, store, version, self.keys.as_deref()) {
                self.flaws.push(Flaw::new(path, error, " (a copy of the catalog's; maniac_rebuild() makes it anew)"));
            }
        }
        for version in catalog::list(disk, path)? {
            let manifest = match Manifest::read_original(disk, path, store, version, self.keys.as_deref()) {
                Ok(manifest) => manifest,
                Err(error) => match Manifest::read_copy(disk, path, store, version, self.keys.as_deref()) {
                    Ok(manifest) => {
                        self.flaws.push(Flaw::new(
                            path,
                            error,
                            " (there is a sound copy; maniac_rebuild() puts it back)",
                        ));
                        manifest
                    }
                    Err(_) => {
                        self.flaws.push(Flaw::new(path, error, ""));
                        continue;
                    }
                },
            };
            let segment = segment_path(path, manifest.segment);
            if disk.stat(&segment).is_err() {
                let reason = format!("it is missing, and checkpoint {version} goes on there");
                self.flaws.push(Flaw::new(path, StoreError::corrupt(&segment, 0, reason), ""));
            }
            self.examine_databases(store, &manifest, &mut packs_seen, &mut seen);
        }
        Ok(())
    }

    fn examine_databases(
        &mut self,
        store: StoreId,
        manifest: &Manifest,
        packs_seen: &mut BTreeSet<u32>,
        seen: &mut FxHashSet<maniac_chunk::Place>,
    ) {
        let (path, version) = (self.path, manifest.version);
        let packs = manifest.packs_in(self.disk, path, store, self.keys.clone());
        let mut whole = true;
        for number in packs.sorted_numbers() {
            whole &= packs.pack(number).is_ok();
            if packs_seen.insert(number)
                && let Err(error) = packs.check_names(number)
            {
                self.flaws.push(Flaw::new(path, error.into(), ""));
            }
        }
        if !whole {
            // Each of its pages would be told by itself.
            return;
        }
        let mut check = |root: &Root, of: String| {
            packs.check(root, seen, &mut |pages, error| {
                let pages = match pages.start() == pages.end() {
                    true => format!("page {}", pages.start()),
                    false => format!("pages {} to {}", pages.start(), pages.end()),
                };
                self.flaws.push(Flaw::new(path, error.into(), &format!(": {pages} of {of}")));
            });
        };
        for branch in &manifest.branches {
            check(&branch.root, format!("branch \"{}\" at version {version}", branch.name));
        }
        for pin in &manifest.pins {
            let of = &manifest.branches[pin.branch.0 as usize].name;
            check(&pin.root, format!("branch \"{of}\" at version {}", pin.at));
        }
        packs.release();
    }
}
