//! Online backup of a whole store.
//!
//! ```text
//!   log up to the head ──> .shop.maniac-XXXXXX.partial ──verify, rename──> target
//! ```
//!
//! The backup ends at the head, because later entries can still be truncated. If the start of the
//! log has been pruned, the checkpoints that replace it are copied first. New checkpoints are
//! blocked during the backup.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;
use maniac_chunk::pack_path;
use maniac_disk::{File, Open};
use maniac_log::{HEADER, Log, LogEnd, Segment, segment_path};
use rustc_hash::FxHashSet;

use crate::cluster_node::ClusterNode;
use crate::error::StoreError;
use crate::fsck::Fsck;
use crate::lock::{CheckpointLock, Task, TaskLock, reload_keys};
use crate::manifests::catalog;
use crate::manifests::manifest::{Manifest, ManifestFiles, packs_of};
use crate::open::OpenOptions;
use crate::permissions::Permissions;
use crate::refs::Refs;
use crate::replication::target::ReplicationTarget;
use crate::snapshot::Snapshot;
use crate::store::Store;

/// The suffix of an incomplete backup's directory.
const PARTIAL: &str = ".partial";
/// Bytes that are written at a time.
const BLOCK_BYTES: usize = 1 << 20;

/// Copies a whole store, with its branches and history, to a new directory.
pub struct Backup<'a> {
    store: &'a Arc<Store>,
    log: &'a Arc<Log>,
}

impl<'a> Backup<'a> {
    pub(crate) fn new(store: &'a Arc<Store>) -> Self {
        Backup {
            store,
            log: store.log(),
        }
    }

    /// Copies the visible state to `target` and returns the newest version in the backup. The
    /// backup is verified before it gets its name, and is durable on return.
    ///
    /// `should_continue` receives the bytes copied and the total; returning false cancels.
    ///
    /// # Errors
    /// `BadTarget` unless `target` is absent or an empty directory outside the store, `Unconfirmed`
    /// if this node may lack commits, `BadBackup`, `Interrupted`, or `Log`. No partial backup is
    /// left at `target`.
    pub fn create(
        &self,
        target: &Path,
        should_continue: &mut dyn FnMut(u64, u64) -> bool,
    ) -> Result<Version, StoreError> {
        if self.log.is_replica() && !has_all_commits(self.store)? {
            return Err(StoreError::Unconfirmed {
                path: self.log.path().to_owned(),
                version: self.store.head(),
            });
        }
        // Stop before a commit over several branches whose entries are not all visible yet.
        self.copy_to(
            target,
            |store| store.epochs().last_complete_version(),
            should_continue,
        )
    }

    /// Backs up a stopped node whose cluster is lost. The backup has every entry of the log,
    /// including those that the node does not know to be committed.
    ///
    /// # Errors
    /// `BadNode` unless the store is a stopped node; otherwise as for [`Backup::create`].
    pub fn recover_node(
        &self,
        target: &Path,
        should_continue: &mut dyn FnMut(u64, u64) -> bool,
    ) -> Result<Version, StoreError> {
        let refused = |reason| StoreError::BadNode {
            reason: format!("{} {reason}", self.log.path().display()),
        };
        if !self.log.is_replica() {
            return Err(refused(
                "is not a node of a cluster: copy it with maniac_backup",
            ));
        }
        let running = || {
            refused(
                "is running as a node: stop its service, or call maniac_cluster_stop() in its process",
            )
        };
        // Hold the node's lock until the end, so that the node cannot start during the copy.
        let _node = ClusterNode::new(self.store)
            .try_lock()?
            .ok_or_else(running)?;
        self.copy_to(
            target,
            |store| Ok(store.log().head().written()),
            should_continue,
        )
    }

    /// Copies the store to `target`. `last_version` selects the version at which the copy ends, and
    /// is called once pruning is blocked.
    fn copy_to(
        &self,
        target: &Path,
        last_version: fn(&Store) -> Result<Version, StoreError>,
        should_continue: &mut dyn FnMut(u64, u64) -> bool,
    ) -> Result<Version, StoreError> {
        let disk = self.log.disk();
        let (parent, name) = self.check_target(target)?;
        // The lock prevents pruning during the copy.
        let lock = if self.store.is_writable() {
            Some(CheckpointLock::wait(self.log)?)
        } else {
            None
        };
        // Another process may have rotated the encryption key since this one read it.
        reload_keys(self.log)?;
        let head = last_version(self.store)?;

        // Build the backup under a temporary name, so that `target` is never incomplete.
        let number = disk.random().map_err(StoreError::io(
            &parent,
            "find a random number for a name in",
        ))?;
        let partial = parent.join(format!(".{name}-{number:032x}{PARTIAL}"));
        // `private` closes the directory to all users but its owner.
        disk.create_directory_for(&partial, Permissions::new(self.log).access()?.private())
            .map_err(StoreError::io(&partial, "create the directory"))?;
        let outcome = self.fill_and_rename(&partial, target, head, should_continue);
        drop(lock);

        if outcome.is_err() {
            // Return the original error, not that of the cleanup.
            if let Err(error) = disk.remove_directory(&partial) {
                tracing::warn!(path = %partial.display(), %error, "cannot remove an incomplete backup");
            }
        }
        disk.sync_directory(&parent)
            .map_err(StoreError::io(&parent, "fsync"))?;
        let version = outcome?;
        tracing::info!(path = %target.display(), %version, "backup finished");
        Ok(version)
    }

    /// Copies the store up to `head` into the empty directory `partial`, verifies the copy, and
    /// renames it to `target`. Returns the newest version in the copy.
    fn fill_and_rename(
        &self,
        partial: &Path,
        target: &Path,
        head: Version,
        should_continue: &mut dyn FnMut(u64, u64) -> bool,
    ) -> Result<Version, StoreError> {
        let disk = self.log.disk();
        disk.create_directory(&partial.join("log"))
            .map_err(StoreError::io(partial, "create the directory"))?;
        let checkpoints = self.copy_checkpoints(head, partial, should_continue)?;
        let end = self.copy_log(head, partial, checkpoints, should_continue)?;
        self.log.finish_backup(partial, end)?;
        verify(self.store, partial, end.version)?;
        // The rename replaces an empty directory, and fails if it has been filled since.
        disk.rename(partial, target)
            .map_err(StoreError::io(target, "put the backup in place"))?;
        Ok(end.version)
    }

    /// Validates the destination, and returns its resolved parent directory and its name.
    fn check_target(&self, target: &Path) -> Result<(PathBuf, String), StoreError> {
        let disk = self.log.disk();
        let refused = |reason: &str| StoreError::BadTarget {
            path: target.to_owned(),
            reason: reason.to_owned(),
        };
        let Some(name) = target.file_name() else {
            return Err(refused("it is not the name of a directory"));
        };
        match disk.stat(target) {
            Ok(stat) if !stat.is_directory => {
                return Err(refused("a file or link already exists there"));
            }
            Ok(_) => {
                let entries = disk.list(target).map_err(StoreError::io(target, "list"))?;
                if !entries.is_empty() {
                    return Err(refused("the directory is not empty"));
                }
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => (),
            Err(error) => return Err(StoreError::io(target, "look at")(error)),
        }

        let parent = target
            .parent()
            .filter(|parent| !parent.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        let parent = disk
            .resolve(parent)
            .map_err(StoreError::io(parent, "resolve"))?;
        if disk
            .resolve(target)
            .is_ok_and(|resolved| resolved != parent.join(name))
        {
            // The target is a symbolic link.
            return Err(refused("a file or link already exists there"));
        }
        if parent.starts_with(self.log.path()) {
            return Err(refused("it lies in the store itself"));
        }
        Ok((parent, name.to_string_lossy().into_owned()))
    }

    /// Copies the checkpoints that the backup needs: those with a bulk tree and, if the log has
    /// been pruned, the oldest and the newest. The newest holds the tagged versions.
    fn copy_checkpoints(
        &self,
        head: Version,
        target: &Path,
        should_continue: &mut dyn FnMut(u64, u64) -> bool,
    ) -> Result<CopiedCheckpoints, StoreError> {
        let disk = self.log.disk();
        let mut checkpoints = catalog::list(&**disk, self.log.path())?;
        checkpoints.retain(|version| *version <= head);
        // A log that starts at version 0 has never been pruned.
        let is_whole = self.log.start()? == Version(0);
        let mut manifests = Vec::new();
        for version in &checkpoints {
            let manifest = Manifest::read(self.log, *version);
            let is_required =
                !is_whole && [checkpoints.first(), checkpoints.last()].contains(&Some(version));
            if is_required {
                manifests.push(manifest?);
            } else if let Some(manifest) = StoreError::readable(manifest)?
                && manifest.bulk_root.is_some()
            {
                // An unreadable manifest is skipped. The verification fails if it was needed.
                manifests.push(manifest);
            }
        }
        // The log alone describes the store.
        let Some(oldest) = manifests.first() else {
            return Ok(CopiedCheckpoints {
                log_after: None,
                bytes: 0,
            });
        };

        // Check the trees first, so that no corruption is copied.
        let numbers: BTreeSet<u32> = manifests
            .iter()
            .flat_map(|manifest| manifest.packs.iter().copied())
            .collect();
        let packs = packs_of(self.log, oldest.page_size, numbers.iter().copied());
        let mut seen = FxHashSet::default();
        for manifest in &manifests {
            let mut corruption = None;
            for root in manifest.roots() {
                packs.check(root, &mut seen, &mut |_, error| corruption = Some(error));
            }
            if let Some(error) = corruption {
                return Err(error.into());
            }
        }
        packs.release();

        // Copy the packs.
        let chunks = target.join("chunks");
        let mut copied = 0;
        for dir in [&chunks, &catalog::directory(target)] {
            disk.create_directory(dir)
                .map_err(StoreError::io(dir, "create the directory"))?;
        }
        let lengths = numbers
            .iter()
            .map(|number| packs.length(*number))
            .collect::<Result<Vec<u64>, _>>()?;
        let total = lengths.into_iter().sum::<u64>() + self.bytes_up_to(head)?;
        for number in numbers {
            let from = pack_path(packs.directory(), number);
            let to = pack_path(&chunks, number);
            let source = disk
                .open(&from, Open::Read)
                .map_err(StoreError::io(&from, "open"))?;
            let file = disk
                .open(&to, Open::CreateNew)
                .map_err(StoreError::io(&to, "create"))?;
            let length = packs.length(number)?;
            for at in (0..length).step_by(BLOCK_BYTES) {
                let mut block = vec![0; (length - at).min(BLOCK_BYTES as u64) as usize];
                source
                    .read_exact_at(&mut block, at)
                    .map_err(StoreError::io(&from, "read"))?;
                file.write_all_at(&block, at)
                    .map_err(StoreError::io(&to, "write"))?;
                copied += block.len() as u64;
                if !should_continue(copied, total) {
                    return Err(StoreError::Interrupted { what: "the backup" });
                }
            }
            file.sync_all().map_err(StoreError::io(&to, "fsync"))?;
        }
        disk.sync_directory(&chunks)
            .map_err(StoreError::io(&chunks, "fsync"))?;

        // Write the manifests, now that their packs are durable.
        let files = ManifestFiles {
            store: target,
            ..ManifestFiles::of(self.log)
        };
        for manifest in manifests.iter() {
            files.write(manifest)?;
        }
        let log_after = if is_whole {
            None
        } else {
            // Copy the log from the start of the segment in which the oldest checkpoint continues.
            Some(Version(oldest.segment.0 - 1))
        };
        Ok(CopiedCheckpoints {
            log_after,
            bytes: copied,
        })
    }

    /// Copies the log up to `head`, checking each uncompressed entry, and returns where the copy
    /// ends.
    fn copy_log(
        &self,
        head: Version,
        target: &Path,
        checkpoints: CopiedCheckpoints,
        should_continue: &mut dyn FnMut(u64, u64) -> bool,
    ) -> Result<LogEnd, StoreError> {
        let (log_reader, mut cursor) = match checkpoints.log_after {
            Some(start) => self.log.reader_at(start.next(), HEADER)?,
            None => self.log.reader()?,
        };
        let mut version = Version(log_reader.segment(cursor.segment).first.0 - 1);
        let mut copied = checkpoints.bytes;
        let total = checkpoints.bytes + self.bytes_up_to(head)?;
        let mut report = |bytes: u64| {
            if should_continue(bytes.min(total), total) {
                Ok(())
            } else {
                Err(StoreError::Interrupted { what: "the backup" })
            }
        };

        let mut copy = self.begin_copy(target, log_reader.segment(cursor.segment))?;
        while version < head {
            let entry = log_reader.read(version, &mut cursor)?;
            let segment = log_reader.segment(cursor.segment);
            // The reader has moved on to the next segment, so start the next file.
            if !std::ptr::eq(segment, copy.from) {
                copied += copy.finish()?;
                copy = self.begin_copy(target, segment)?;
            }
            // A compressed segment is copied as a whole, and the cursor skips to its end.
            if let Some((footer, file)) = segment.compressed_file() {
                for block in file.chunks(BLOCK_BYTES) {
                    copy.write(block)?;
                    report(copied + copy.written)?;
                }
                version = footer.last;
                cursor.offset = footer.original_bytes;
                continue;
            }
            entry
                .check_all()
                .map_err(|defect| defect.at(segment.path(), cursor.offset))?;
            copy.write(entry.bytes().expect("the segment is not compressed"))?;
            version = version.next();
            cursor.offset += entry.header.length;
            report(copied + cursor.offset)?;
        }
        let last = copy.from.first;
        let is_compressed = copy.from.compressed_file().is_some();
        copy.finish()?;

        // The log continues in a segment without entries after a compressed segment, and possibly
        // after a checkpoint of the newest version.
        let next = version.next();
        let is_checkpointed = catalog::list(&**self.log.disk(), target)?.contains(&version);
        if last < next
            && (is_compressed
                || (is_checkpointed && Manifest::read(self.log, version)?.segment == next))
        {
            let (log_reader, cursor) = self.log.reader_at(next, HEADER)?;
            let segment = log_reader.segment(cursor.segment);
            let empty_segment = SegmentCopy {
                buffer: segment.header()?,
                ..self.begin_copy(target, segment)?
            };
            empty_segment.finish()?;
            return Ok(LogEnd {
                version,
                segment: next,
                position: HEADER,
            });
        }
        Ok(LogEnd {
            version,
            segment: log_reader.segment(cursor.segment).first,
            position: cursor.offset,
        })
    }

    /// Creates the backup's file for the segment `from`, with the header already buffered.
    fn begin_copy<'e>(
        &self,
        target: &Path,
        from: &'e Segment,
    ) -> Result<SegmentCopy<'e>, StoreError> {
        let path = segment_path(target, from.first);
        let file = self
            .log
            .disk()
            .open(&path, Open::CreateNew)
            .map_err(StoreError::io(&path, "create"))?;
        // A compressed file is copied as a whole, with its header.
        let buffer = if from.compressed_file().is_some() {
            Vec::new()
        } else {
            from.header()?
        };
        Ok(SegmentCopy {
            from,
            path,
            file,
            buffer,
            written: 0,
        })
    }

    /// Estimates the size of the log up to a version.
    fn bytes_up_to(&self, head: Version) -> Result<u64, StoreError> {
        let end = self.log.head().end();
        let mut total = 0;
        for first in self.log.list()?.into_iter().filter(|first| *first <= head) {
            // The active segment is padded with zeroes, so its file is longer than its entries.
            total += if first == end.segment {
                end.position
            } else {
                let path = segment_path(self.log.path(), first);
                self.log
                    .disk()
                    .stat(&path)
                    .map_err(StoreError::io(&path, "look at"))?
                    .length
            };
        }
        Ok(total)
    }
}

/// Returns true if a running node shows all that its leader has committed, or a stopped node all
/// that it has received.
fn has_all_commits(node: &Arc<Store>) -> Result<bool, StoreError> {
    // The lock `Task::Node` is held by the process that runs the node.
    if node.is_writable() && TaskLock::is_taken(&**node.log().disk(), node.path(), Task::Node)? {
        // With an age of zero, this waits for everything that is committed by now.
        let caught_up = ReplicationTarget::new(node).read_within(Duration::ZERO);
        if let Err(error) = &caught_up {
            tracing::warn!(%error, "cannot catch up with the leader before a backup");
        }
        Ok(caught_up.is_ok())
    } else {
        Ok(node.head() == node.log().head().written())
    }
}

/// Opens the backup at `path`, runs fsck on it, and opens each of its branches and tags.
fn verify(source: &Arc<Store>, path: &Path, version: Version) -> Result<(), StoreError> {
    let bad_backup = |reason| StoreError::BadBackup {
        path: source.path().to_owned(),
        reason,
    };
    let backup = Store::from_log(
        Arc::new(source.log().open_backup(path)?),
        OpenOptions::default(),
    )?;
    if let Some(issue) = Fsck::new(&backup).check_locked(version)?.first() {
        return Err(bad_backup(format!(
            "{}: {}",
            issue.file.display(),
            issue.reason
        )));
    }
    for branch in Refs::new(&backup).all_branches()? {
        Snapshot::at_version(&backup, branch.id, version)
            .map_err(|error| bad_backup(format!("branch \"{}\": {error}", branch.name)))?;
    }
    for tag in Refs::new(&backup).tags()? {
        // In a cluster, a tag can name a branch that another node dropped at the same time.
        if let Err(error) = Snapshot::at_version(&backup, tag.branch, tag.version)
            && Snapshot::at_version(source, tag.branch, tag.version).is_ok()
        {
            return Err(bad_backup(format!("tag \"{}\": {error}", tag.name)));
        }
    }
    Ok(())
}

/// The result of copying the checkpoints, from which the copy of the log continues.
struct CopiedCheckpoints {
    /// The version after which the log must be copied, or `None` for the whole log.
    log_after: Option<Version>,
    bytes: u64,
}

/// A segment file of the backup that is being written.
struct SegmentCopy<'a> {
    from: &'a Segment,
    path: PathBuf,
    file: Box<dyn File>,
    buffer: Vec<u8>,
    written: u64,
}

impl SegmentCopy<'_> {
    fn write(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        // An entry may be larger than memory, so buffer it in blocks.
        for block in bytes.chunks(BLOCK_BYTES) {
            self.buffer.extend_from_slice(block);
            if self.buffer.len() >= BLOCK_BYTES {
                self.flush()?;
            }
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), StoreError> {
        let written = self.file.write_all_at(&self.buffer, self.written);
        written.map_err(StoreError::io(&self.path, "write"))?;
        self.written += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Syncs the file and returns its size in bytes.
    fn finish(mut self) -> Result<u64, StoreError> {
        self.flush()?;
        self.file
            .sync_all()
            .map_err(StoreError::io(&self.path, "fsync"))?;
        // Keep only one segment in memory at a time.
        self.from.release();
        Ok(self.written)
    }
}
