//! Checks all files of a store for corruption while the store is in use.
//!
//! ```text
//!   log entries ──> manifests ──> packs ──> nodes, chunks and pages
//!        └──── each checkpoint must equal the replayed log ────┘
//! ```
//!
//! Checkpoints are blocked during the check, so that no file is pruned. The check continues after
//! it finds an issue.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::{Kind, PageSource, Version};
use maniac_chunk::Root;
use maniac_crypto::{DataKeys, KeyChoice};
use maniac_disk::Disk;
use maniac_disk::os::is_denied_or_exhausted;
use maniac_log::{
    Inspected, Keys, Log, LogError, OpenMode, StoreId, inspect, open_key, segment_path,
};
use rustc_hash::FxHashSet;

use crate::epoch::Epoch;
use crate::epoch_set::EpochSet;
use crate::error::StoreError;
use crate::lock::CheckpointLock;
use crate::manifests::catalog;
use crate::manifests::manifest::{Manifest, ManifestFiles};
use crate::open::OpenOptions;
use crate::replication::partial::disk_at;
use crate::snapshot::Snapshot;
use crate::store::Store;

/// A corrupt, missing or unreadable part of a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FsckIssue {
    /// The file, relative to the store's directory.
    pub file: PathBuf,
    /// The byte offset in the file, if known.
    pub offset: Option<u64>,
    /// A description of the issue.
    pub reason: String,
    /// `Corrupt`, or else `Unavailable` or `NewerFormat` for a file that may be intact.
    pub kind: Kind,
}

impl FsckIssue {
    /// Describes an error in a file of `store`, and appends `suffix` to its reason.
    fn new(store: &Path, error: StoreError, suffix: &str) -> FsckIssue {
        let kind = match &error {
            StoreError::Log(LogError::Io { source, .. }) if is_denied_or_exhausted(source) => {
                Kind::Unavailable
            }
            // The cause of a wrapped error is unknown, so do not call the file corrupt.
            StoreError::Log(LogError::Io { source, .. })
                if source.kind() == std::io::ErrorKind::Other =>
            {
                Kind::Unavailable
            }
            _ => match error.kind() {
                Kind::NewerFormat => Kind::NewerFormat,
                Kind::ReadOnly | Kind::Full | Kind::Busy => Kind::Unavailable,
                _ => Kind::Corrupt,
            },
        };
        let (path, offset, reason) = match error {
            StoreError::Log(LogError::Corrupt {
                path,
                offset,
                reason,
            }) => (path, Some(offset), reason),
            StoreError::Log(LogError::Io {
                path,
                action,
                source,
            }) => (path, None, format!("cannot {action}: {source}")),
            StoreError::Log(LogError::Format { path, format }) => {
                (path, None, format!("it {format}"))
            }
            other => (store.to_owned(), None, other.to_string()),
        };
        let file = path.strip_prefix(store).map(Path::to_owned).unwrap_or(path);
        FsckIssue {
            file,
            offset,
            reason: reason + suffix,
            kind,
        }
    }

    fn corrupt(file: PathBuf, reason: String) -> FsckIssue {
        FsckIssue {
            file,
            offset: None,
            reason,
            kind: Kind::Corrupt,
        }
    }
}

/// Checks the store at `path`, even if it is too corrupt to open.
///
/// # Errors
/// Fails if there is no store, the key is missing or wrong, or the files cannot be listed.
pub fn fsck(
    path: &Path,
    options: OpenOptions,
    key: &KeyChoice,
) -> Result<Vec<FsckIssue>, StoreError> {
    let open_error = match Store::open_with(path, options, key) {
        Ok(store) => return Fsck::new(&store).check(),
        // A missing key, a wrong key or a missing store is the caller's error, not corruption.
        Err(error) if error.kind() == Kind::Input || !Store::is_at(path) => return Err(error),
        Err(error) => error,
    };

    // The store cannot be opened, so check its files directly.
    // A store that is only partly downloaded is read through a disk that fetches the rest.
    let disk = disk_at(path, options.partial_disk)?;
    let path = disk
        .resolve(path)
        .map_err(StoreError::io(path, "resolve"))?;
    let given = key.find().map_err(|reason| StoreError::BadKey {
        path: path.clone(),
        reason,
    })?;
    // Without a key, `open_key` checks that none is needed.
    let keys = match &given {
        Some(given) => Keys::begin(&disk, &path, given, OpenMode::ReadOnly)
            .map(|keys| Some(Arc::new(keys) as Arc<dyn DataKeys>)),
        None => open_key(&*disk, &path, None).map(|_| None),
    };
    let keys = match keys {
        // Without its key, nothing else can be read, so this is the only issue.
        Err(error) => return Ok(vec![FsckIssue::new(&path, error.into(), "")]),
        Ok(keys) => keys,
    };
    let check = FileCheck {
        disk: &disk,
        path: &path,
        keys,
        issues: Vec::new(),
    };
    let issues = check.run()?.issues;
    // If the check found nothing, report the error that prevented opening.
    if issues.is_empty() {
        return Ok(vec![FsckIssue::new(&path, open_error, "")]);
    }
    Ok(issues)
}

/// Checks the files of an open store for corruption.
pub struct Fsck<'a> {
    store: &'a Arc<Store>,
    log: &'a Arc<Log>,
    epochs: &'a EpochSet,
}

impl<'a> Fsck<'a> {
    pub(crate) fn new(store: &'a Arc<Store>) -> Self {
        Fsck {
            store,
            log: store.log(),
            epochs: store.epochs(),
        }
    }

    /// Checks all files and returns the issues found. Readers and writers are not blocked.
    ///
    /// # Errors
    /// `Log` if the check cannot be completed, for example because the files cannot be listed.
    pub fn check(&self) -> Result<Vec<FsckIssue>, StoreError> {
        self.store.check_process()?;
        let seen = self.epochs.refresh()?;
        let lock = if self.store.is_writable() {
            Some(CheckpointLock::wait(self.log)?)
        } else {
            None
        };
        let report = self.check_locked(seen);
        drop(lock);
        // On a cluster's node, a marker file passes the result to the process that runs the node.
        match report.as_deref() {
            Ok([]) => self.store.corruption_marker().clear(),
            Ok([first, ..]) => self.store.corruption_marker().record(
                Kind::Corrupt,
                &format!("{}: {}", first.file.display(), first.reason),
            ),
            Err(error) => self.store.corruption_marker().record(error.kind(), error),
        }
        report
    }

    /// Checks all files, and that the log reaches `seen`. The caller must hold the checkpoint lock
    /// if the store is writable.
    pub(crate) fn check_locked(&self, seen: Version) -> Result<Vec<FsckIssue>, StoreError> {
        let disk = self.log.disk();
        let path = self.log.path();
        let keys = self.log.shared_keys();
        let list_files = || Ok::<_, StoreError>((catalog::list(&**disk, path)?, self.log.start()?));
        let mut earlier: Vec<FsckIssue> = Vec::new();
        loop {
            let before = list_files()?;
            let check = FileCheck {
                disk,
                path,
                keys: keys.clone(),
                issues: Vec::new(),
            };
            let mut report = check.run()?;
            if report.issues.is_empty() && report.end < seen {
                let reason = format!(
                    "readers have seen version {seen}, and the log ends with version {}",
                    report.end
                );
                report
                    .issues
                    .push(FsckIssue::corrupt("HEAD".into(), reason));
            }
            if report.issues.is_empty() {
                self.compare_checkpoints(&mut report.issues)?;
            }
            if report.issues.is_empty() {
                return Ok(report.issues);
            }

            // A concurrent truncation can look like corruption, so require it in two passes.
            let was_reported =
                |issue: &FsckIssue| earlier.iter().any(|other| other.file == issue.file);
            let is_repeated = report.issues.iter().any(was_reported);
            // A read-only store holds no lock, so files may have been pruned during the pass. Trust
            // the pass only if they were not.
            if is_repeated && (self.store.is_writable() || list_files()? == before) {
                return Ok(report.issues);
            }
            earlier = report.issues;
        }
    }

    /// Compares each checkpoint with the result of replaying the log from the previous one.
    fn compare_checkpoints(&self, issues: &mut Vec<FsckIssue>) -> Result<(), StoreError> {
        let has_whole_log = self.log.start()? == Version(0);
        let mut previous: Option<Manifest> = None;
        for version in catalog::versions(self.log)? {
            let manifest = Manifest::read(self.log, version)?;
            // The first checkpoint of a pruned log has nothing before it to replay.
            let epoch = match &previous {
                Some(previous) => Some(Epoch::from_checkpoint(self.log, previous)?),
                None if has_whole_log => Some(Epoch::from_log_start(self.log)?),
                None => None,
            };
            if let Some(epoch) = epoch {
                let epoch = Arc::new(epoch);
                match epoch.read_to(version) {
                    Ok(()) => self.compare_trees(&epoch, version, &manifest, issues)?,
                    Err(error @ StoreError::MissingCheckpoint { checkpoint, .. }) => {
                        // Before the first checkpoint this is no issue: the missing one has been
                        // pruned ahead of its log.
                        if previous.is_some() {
                            issues.push(FsckIssue::corrupt(
                                catalog::file_of(checkpoint),
                                error.to_string(),
                            ));
                        }
                    }
                    Err(error) => return Err(error),
                }
            }
            previous = Some(manifest);
        }
        Ok(())
    }

    /// Compares the heads and pins of the checkpoint at `version` with an epoch that ends there.
    fn compare_trees(
        &self,
        epoch: &Arc<Epoch>,
        version: Version,
        manifest: &Manifest,
        issues: &mut Vec<FsckIssue>,
    ) -> Result<(), StoreError> {
        // Each item has the branch, the version to read, its newest commit then, and the stored
        // tree.
        let heads = manifest
            .branches
            .iter()
            .filter(|(_, branch)| !branch.dropped)
            .map(|(id, branch)| (*id, version, branch.head, &branch.root));
        // Compare only the pinned versions that are in this epoch.
        let pins = manifest
            .pins
            .iter()
            .filter(|pin| pin.at > epoch.index.read().start())
            .map(|pin| (pin.branch, pin.at, pin.version, &pin.root));
        for (id, at, visible, root) in heads.chain(pins) {
            let snapshot = match Snapshot::from_epoch(self.store, epoch, id, at) {
                // The branch has since been dropped and its fork point pruned, so skip it.
                Err(StoreError::HistoryPruned { .. }) => continue,
                snapshot => snapshot?,
            };
            if let Some(reason) = self.compare(&snapshot, manifest, visible, root)? {
                let name = &manifest.branches[&id].name;
                let reason =
                    format!("branch \"{name}\" at version {at} does not match the log: {reason}");
                issues.push(FsckIssue::corrupt(catalog::file_of(version), reason));
            }
        }
        Ok(())
    }

    /// Describes the first difference between the tree `root`, whose newest commit is `visible`,
    /// and a snapshot from the log. Returns `None` if they are equal.
    fn compare(
        &self,
        snapshot: &Snapshot,
        manifest: &Manifest,
        visible: Version,
        root: &Root,
    ) -> Result<Option<String>, StoreError> {
        if (snapshot.version(), snapshot.page_count()) != (visible, root.pages) {
            let pages = root.pages;
            let expected = snapshot.version();
            let expected_pages = snapshot.page_count();
            return Ok(Some(format!(
                "version {visible} with {pages} pages, and not version {expected} with {expected_pages}"
            )));
        }

        // Compare only the pages that the log or the new tree has changed.
        let packs = manifest.packs(self.log);
        // `old` is the tree of the previous checkpoint, on which the snapshot builds.
        let (mut pages, old) = snapshot.checkpoint_base();
        let (old_packs, old) = old.unwrap_or((&packs, Root::EMPTY));
        pages.extend(snapshot.touched());
        pages.extend(old.differing(root, &packs.and(old_packs))?);
        pages.sort_unstable();
        pages.dedup();
        for page in pages.into_iter().filter(|page| page.0 <= root.pages) {
            let logged = snapshot
                .page(page)
                .map_err(|error| snapshot.read_error(&error))?;
            let is_equal = match packs.page(root, page)? {
                Some(stored) => stored == logged,
                // A page that the tree lacks stands for zeroes.
                None => logged.iter().all(|byte| *byte == 0),
            };
            if !is_equal {
                return Ok(Some(format!("page {page} differs")));
            }
        }
        Ok(None)
    }
}

/// One pass over a store's files, which needs no open store.
struct FileCheck<'a> {
    disk: &'a Arc<dyn Disk>,
    path: &'a Path,
    /// `None` if the store is not encrypted.
    keys: Option<Arc<dyn DataKeys>>,
    issues: Vec<FsckIssue>,
}

struct FileReport {
    issues: Vec<FsckIssue>,
    /// The version that the log ends with.
    end: Version,
}

impl FileCheck<'_> {
    /// Checks the log, and then the checkpoints.
    fn run(mut self) -> Result<FileReport, StoreError> {
        let path = self.path;
        let issues = &mut self.issues;
        let report = &mut |error: LogError| issues.push(FsckIssue::new(path, error.into(), ""));
        let Inspected { store, end } = inspect(&**self.disk, path, self.keys.as_deref(), report)?;
        // Without a readable segment, the store's id is unknown and no manifest can be verified.
        if let Some(store) = store {
            self.check_checkpoints(store)?;
        }
        Ok(FileReport {
            issues: self.issues,
            end,
        })
    }

    /// Checks both copies of each manifest, the segment in which its log continues, and its packs.
    fn check_checkpoints(&mut self, store: StoreId) -> Result<(), StoreError> {
        let disk = &**self.disk;
        let path = self.path;
        let keys = self.keys.clone();
        let files = ManifestFiles {
            disk,
            store: path,
            id: store,
            keys: keys.as_deref(),
        };
        let mut seen = FxHashSet::default();
        let mut packs_seen = BTreeSet::new();
        for version in catalog::list_copies(disk, path)? {
            if let Err(error) = files.read_copy(version) {
                self.issues.push(FsckIssue::new(
                    path,
                    error,
                    " (a copy of a manifest; maniac_rebuild() recreates it)",
                ));
            }
        }
        for version in catalog::list(disk, path)? {
            let manifest = match files.read_original(version) {
                Ok(manifest) => manifest,
                Err(error) => {
                    let copy = files.read_copy(version);
                    let advice = if copy.is_ok() {
                        " (an intact copy exists; maniac_rebuild() restores it)"
                    } else {
                        ""
                    };
                    self.issues.push(FsckIssue::new(path, error, advice));
                    // With an intact copy, the rest of the checkpoint can still be checked.
                    let Ok(copy) = copy else { continue };
                    copy
                }
            };
            let segment = segment_path(path, manifest.segment);
            if disk.stat(&segment).is_err() {
                let reason = format!(
                    "it is missing, and the log continues in it after checkpoint {version}"
                );
                self.issues.push(FsckIssue::new(
                    path,
                    StoreError::corrupt(&segment, 0, reason),
                    "",
                ));
            }
            self.check_databases(store, &manifest, &mut packs_seen, &mut seen);
        }
        Ok(())
    }

    /// Checks the packs and trees of a checkpoint. The two sets hold what earlier checkpoints
    /// share with it, so that nothing is checked twice.
    fn check_databases(
        &mut self,
        store: StoreId,
        manifest: &Manifest,
        packs_seen: &mut BTreeSet<u32>,
        seen: &mut FxHashSet<maniac_chunk::PackAddress>,
    ) {
        let path = self.path;
        let version = manifest.version;
        let packs = manifest.packs_in(self.disk, path, store, self.keys.clone());
        let mut are_packs_readable = true;
        for number in packs.sorted_numbers() {
            are_packs_readable &= packs.pack(number).is_ok();
            if packs_seen.insert(number)
                && let Err(error) = packs.check_names(number)
            {
                self.issues.push(FsckIssue::new(path, error.into(), ""));
            }
        }
        if !are_packs_readable {
            // Do not report each page of an unreadable pack separately.
            return;
        }
        let mut check = |root: &Root, description: String| {
            packs.check(root, seen, &mut |pages, error| {
                let pages = if pages.start() == pages.end() {
                    format!("page {}", pages.start())
                } else {
                    format!("pages {} to {}", pages.start(), pages.end())
                };
                self.issues.push(FsckIssue::new(
                    path,
                    error.into(),
                    &format!(": {pages} of {description}"),
                ));
            });
        };
        for branch in manifest.branches.values() {
            check(
                &branch.root,
                format!("branch \"{}\" at version {version}", branch.name),
            );
        }
        if let Some(root) = &manifest.bulk_root {
            check(
                root,
                format!("the large transaction after version {version}"),
            );
        }
        for pin in &manifest.pins {
            let name = &manifest.branches[&pin.branch].name;
            check(
                &pin.root,
                format!("branch \"{name}\" at version {}", pin.at),
            );
        }
        packs.release();
    }
}
