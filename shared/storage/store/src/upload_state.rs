//! The text files `REMOTE`, `SHIPPED`, `DIVERGED` and `UNFINISHED`, which hold the upload
//! destination, the progress, and the bucket's diverged histories and unfinished owners.
//!
//! They belong to the directory and are not in the log, because a backup or a restored store must
//! not start writing to the same bucket.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use maniac_base::Version;
use maniac_disk::os::boot_id;
use maniac_disk::{Disk, Open, replace_whole};
use maniac_log::{Log, segment_path};

use crate::error::StoreError;
use crate::files::remove_file;
use crate::reserve::with_reserve;

const REMOTE: &str = "REMOTE";
const SHIPPED: &str = "SHIPPED";
const DIVERGED: &str = "DIVERGED";
const UNFINISHED: &str = "UNFINISHED";
/// The maximum size of each file.
const MAX_BYTES: u64 = 1 << 20;

/// The destination of uploads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remote {
    /// The URL of the bucket and prefix.
    pub url: String,
    /// The options as one line of JSON, without secrets.
    pub options: String,
    /// The id that distinguishes this directory from its copies in the bucket.
    pub writer: u128,
}

impl Remote {
    /// Returns the destination of the directory `store`, even if the store is corrupt. Returns
    /// `None` if uploads are off, the directory is a copy, or the file is unreadable.
    pub fn read(disk: &dyn Disk, store: &Path) -> Option<Remote> {
        let writer = UploadRecord::read(disk, store)?.writer;
        let (mut lines, _) = read(disk, &store.join(REMOTE)).ok()??;
        if lines.contains_key("over") {
            return None;
        }
        Some(Remote {
            url: lines.remove("url")?,
            options: lines.remove("options").unwrap_or_default(),
            writer,
        })
    }
}

/// The part of `REMOTE` that the nodes of a cluster share. Of two settings, the greater is newer.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RemoteSetting {
    /// Increases with every change.
    pub serial: u64,
    /// `None` if uploads are turned off.
    pub url: Option<String>,
    /// The options, as in [`Remote::options`].
    pub options: String,
}

/// The contents of `REMOTE`.
struct RemoteFile {
    remote: Remote,
    is_disabled: bool,
    serial: u64,
}

/// The progress and statistics of uploads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UploadProgress {
    /// The newest version that is durable in the bucket.
    pub version: Version,
    /// Its commit time, in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// The first version of the segment in which it ends.
    pub segment: Version,
    /// The byte offset at which it ends.
    pub offset: u64,
    /// The bucket's newest checkpoint, if it uses another node's packs. The next is rebased onto
    /// it.
    pub foreign: Option<Version>,
    /// The number of requests since the destination was set.
    pub requests: u64,
    /// The bytes uploaded since then.
    pub bytes: u64,
    /// The number of failures since then.
    pub failures: u64,
    /// The last error, unless a later attempt succeeded.
    pub error: Option<String>,
    /// The time since which the bucket may hold unreferenced objects, in milliseconds since the
    /// Unix epoch.
    pub orphans_ms: Option<i64>,
    /// True if uploads have stopped until the destination is set again.
    pub refused: bool,
    /// Describes objects that were found missing or corrupt. It is kept until they are repaired.
    pub corruption: Option<String>,
    /// The `upload_interval` of the last upload, in milliseconds.
    pub interval_ms: u64,
    /// True if `error` reports a corrupt or unreadable file of the store itself.
    pub is_store_corrupt: bool,
    /// True if `error` reports that the bucket has another writer, or commits that the store lacks.
    pub is_fenced: bool,
    /// The time from which the next verification of the bucket is scheduled, in milliseconds since
    /// the Unix epoch, or 0.
    pub verified_ms: i64,
    /// The warning or the failure of the last probe or scheduled verification.
    pub warning: Option<String>,
    /// The failure of the last attempt to delete garbage.
    pub gc_error: Option<String>,
}

/// What a directory has recorded about its uploads. It is readable even if the store is corrupt.
pub struct UploadRecord {
    /// The id of the directory, as in [`Remote::writer`].
    pub writer: u128,
    /// The newest version that it has uploaded, if that is known.
    pub version: Option<Version>,
}

impl UploadRecord {
    /// Returns `None` if the directory is a copy, or has no readable destination.
    pub fn read(disk: &dyn Disk, store: &Path) -> Option<UploadRecord> {
        let Ok(Some((remote, inode))) = read(disk, &store.join(REMOTE)) else {
            return None;
        };
        let writer = u128::from_str_radix(remote.get("writer")?, 16).ok()?;
        let shipped = read(disk, &store.join(SHIPPED)).ok().flatten();
        // Version 0 means that nothing has been uploaded.
        let version = shipped
            .and_then(|(lines, _)| lines.get("version")?.parse().ok())
            .filter(|version| *version > 0);
        // The file records its own inode, which a copy does not have.
        if *remote.get("file")? != inode.to_string() {
            return None;
        }
        Some(UploadRecord {
            writer,
            version: version.map(Version),
        })
    }
}

/// The number of diverged histories in a store's bucket that no operator has acknowledged. It has a
/// file of its own, because the holder of the lease records it without opening the store.
///
/// A *diverged history* is a separate copy in the bucket, with commits that its main history lacks:
/// those of a replaced writer, or those that a restore has abandoned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DivergedCount(pub u64);

impl DivergedCount {
    /// Returns the number that was last recorded for the directory `store`, or 0.
    pub fn read(disk: &dyn Disk, store: &Path) -> DivergedCount {
        match read(disk, &store.join(DIVERGED)) {
            Ok(None) => DivergedCount(0),
            // The file exists only while there is a history, so an unreadable one counts as 1.
            Err(_) => DivergedCount(1),
            Ok(Some((lines, _))) => {
                let count = lines.get("histories").and_then(|text| text.parse().ok());
                DivergedCount(count.unwrap_or(1))
            }
        }
    }

    /// Records the number for the directory `store`.
    ///
    /// # Errors
    /// `Log` if the file cannot be written or removed.
    pub fn write(self, disk: &dyn Disk, store: &Path) -> Result<(), StoreError> {
        let path = store.join(DIVERGED);
        if self == DivergedCount::read(disk, store) {
            Ok(())
        } else if self.0 == 0 {
            remove_file(disk, &path)
        } else {
            write(disk, &path, Fsync::No, &|_| {
                vec![("histories", self.0.to_string())]
            })
        }
    }
}

/// The earlier owners of a store's bucket that did not finish, as a text, unless an operator has
/// acknowledged them. The holder of the lease records it without opening the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PossibleLoss(pub Option<String>);

impl PossibleLoss {
    /// Returns what was last recorded for the directory `store`.
    pub fn read(disk: &dyn Disk, store: &Path) -> PossibleLoss {
        let owners = match read(disk, &store.join(UNFINISHED)) {
            Ok(None) => return PossibleLoss(None),
            Ok(Some((mut lines, _))) => lines.remove("owners"),
            Err(_) => None,
        };
        // The file exists only while there is such an owner, so an unreadable one counts too.
        PossibleLoss(Some(owners.unwrap_or_else(|| "unknown".to_owned())))
    }

    /// Records the owners for the directory `store`.
    ///
    /// # Errors
    /// `Log` if the file cannot be written or removed.
    pub fn write(&self, disk: &dyn Disk, store: &Path) -> Result<(), StoreError> {
        if *self == PossibleLoss::read(disk, store) {
            return Ok(());
        }
        let path = store.join(UNFINISHED);
        match &self.0 {
            Some(owners) => write(disk, &path, Fsync::No, &|_| {
                vec![("owners", owners.clone())]
            }),
            None => remove_file(disk, &path),
        }
    }
}

/// The part of the log that uploads keep from being pruned.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum NeededLog {
    /// Only the entries that the bucket lacks.
    NotUploaded,
    /// Also the entries after another node's checkpoint in the bucket, so that a rebase need not
    /// compare all pages.
    AlsoForRebase,
}

/// Reads and writes the upload destination and progress, which all processes share through files.
pub struct UploadState<'a> {
    log: &'a Log,
}

impl<'a> UploadState<'a> {
    pub(crate) fn new(log: &'a Log) -> Self {
        UploadState { log }
    }

    /// Returns the destination, or `None` if uploads are off or this directory is a copy.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn remote(&self) -> Result<Option<Remote>, StoreError> {
        Ok(self
            .last_remote()?
            .filter(|file| !file.is_disabled)
            .map(|file| file.remote))
    }

    /// Returns the URL of the last destination, even if uploads are off.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn last_url(&self) -> Result<Option<String>, StoreError> {
        Ok(self.last_remote()?.map(|file| file.remote.url))
    }

    /// Returns the setting to replicate, or the default if no bucket was ever set.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn remote_setting(&self) -> Result<RemoteSetting, StoreError> {
        let Some(file) = self.last_remote()? else {
            return Ok(RemoteSetting::default());
        };
        if file.is_disabled {
            return Ok(RemoteSetting {
                serial: file.serial,
                ..RemoteSetting::default()
            });
        }
        Ok(RemoteSetting {
            serial: file.serial,
            url: Some(file.remote.url),
            options: file.remote.options,
        })
    }

    /// Returns true if the destination was set in another boot, or on another device. A clone of a
    /// disk has the same inodes and so the same writer id, and differs only in this.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn may_be_clone(&self) -> Result<bool, StoreError> {
        let Some((lines, _)) = read(&**self.log.disk(), &self.log.path().join(REMOTE))? else {
            return Ok(false);
        };
        Ok(lines.get("mount") != Some(&self.mount()?))
    }

    /// Returns the directory's device, and the id of this boot.
    fn mount(&self) -> Result<String, StoreError> {
        let path = self.log.path();
        let stat = self.log.disk().stat(path);
        let (device, _) = stat.map_err(StoreError::io(path, "look at"))?.identity;
        Ok(format!("{device} {}", boot_id()))
    }

    /// Reads `REMOTE` even if uploads are off. A copied file is ignored, based on its inode.
    fn last_remote(&self) -> Result<Option<RemoteFile>, StoreError> {
        let disk = &**self.log.disk();
        let Some((lines, inode)) = read(disk, &self.log.path().join(REMOTE))? else {
            return Ok(None);
        };
        let field = |name: &str| lines.get(name).cloned().unwrap_or_default();
        let is_ours = field("file") == inode.to_string()
            && field("store") == format!("{:032x}", self.log.id().0);
        if !is_ours {
            return Ok(None);
        }
        // A malformed file counts as no destination.
        let Ok(writer) = u128::from_str_radix(&field("writer"), 16) else {
            return Ok(None);
        };
        Ok(Some(RemoteFile {
            remote: Remote {
                url: field("url"),
                options: field("options"),
                writer,
            },
            // The line `over` marks a destination that has been turned off.
            is_disabled: lines.contains_key("over"),
            serial: field("serial").parse().unwrap_or(0),
        }))
    }

    /// Durably sets the destination, or turns uploads off. `adopted` is the serial number of a
    /// setting that comes from another node.
    ///
    /// # Errors
    /// `Log` if the file cannot be written.
    pub fn set_remote(
        &self,
        remote: Option<&Remote>,
        adopted: Option<u64>,
    ) -> Result<(), StoreError> {
        // The serial follows the clock, so that the later of two nodes' changes normally wins.
        let next = (self.remote_setting()?.serial + 1).max(self.log.disk().now_ms() as u64);
        let serial = adopted.unwrap_or(next);
        let last = self.last_remote()?.map(|file| file.remote);
        let disk = &**self.log.disk();
        let path = self.log.path().join(REMOTE);

        // Reset the progress, but keep what is known about the bucket itself if that stays the
        // same. A node that starts and sets the same bucket again must not reset the others'
        // progress.
        if adopted.is_none() || self.remote()?.as_ref() != remote {
            // These are the time since which the bucket may hold unreferenced objects, its known
            // corruption, and the time from which its next verification is scheduled.
            let UploadProgress {
                orphans_ms,
                corruption,
                verified_ms,
                ..
            } = self.progress()?;
            remove_file(disk, &self.log.path().join(SHIPPED))?;
            let kept = UploadProgress {
                orphans_ms,
                corruption,
                verified_ms,
                ..UploadProgress::default()
            };
            let is_same_bucket = last
                .as_ref()
                .is_some_and(|last| remote.is_none_or(|remote| remote.url == last.url));
            if kept != UploadProgress::default() && is_same_bucket {
                self.set_progress(&kept)?;
            }
        }

        // A node must remember that uploads were turned off, even if it never knew the bucket, so
        // it stores an empty destination then.
        let placeholder = self.log.is_replica().then(Remote::default);
        // Turning uploads off keeps the last destination, so that setting it again reuses its
        // writer id.
        if let Some(stored) = remote.or(last.as_ref()).or(placeholder.as_ref()) {
            let mount = self.mount()?;
            // The file records its own inode, by which a copy of it is recognized.
            let lines = |inode: u64| {
                let mut lines = vec![
                    ("file", inode.to_string()),
                    ("mount", mount.clone()),
                    ("store", format!("{:032x}", self.log.id().0)),
                    ("writer", format!("{:032x}", stored.writer)),
                    ("url", stored.url.clone()),
                    ("options", stored.options.clone()),
                    ("serial", serial.to_string()),
                ];
                if remote.is_none() {
                    // This line marks a destination that has been turned off.
                    lines.push(("over", "true".to_owned()));
                }
                lines
            };
            with_reserve(self.log, || write(disk, &path, Fsync::Yes, &lines))?;
        } else {
            remove_file(disk, &path)?;
        }
        disk.sync_directory(self.log.path())
            .map_err(StoreError::io(self.log.path(), "fsync"))
    }

    /// Returns the progress, or the default before the first upload.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn progress(&self) -> Result<UploadProgress, StoreError> {
        let Some((lines, _)) = read(&**self.log.disk(), &self.log.path().join(SHIPPED))? else {
            return Ok(UploadProgress::default());
        };
        let number = |name: &str| {
            lines
                .get(name)
                .and_then(|text| text.parse().ok())
                .unwrap_or(0)
        };
        Ok(UploadProgress {
            version: Version(number("version")),
            time_ms: number("time") as i64,
            segment: Version(number("segment")),
            offset: number("offset"),
            // This is the bucket's newest checkpoint, if that uses another node's packs.
            foreign: Some(Version(number("foreign"))).filter(|version| version.0 > 0),
            requests: number("requests"),
            bytes: number("bytes"),
            failures: number("failures"),
            error: lines.get("error").cloned(),
            orphans_ms: Some(number("orphans") as i64).filter(|time_ms| *time_ms > 0),
            // Uploads have stopped until the destination is set again.
            refused: number("refused") > 0,
            corruption: lines.get("corruption").cloned(),
            interval_ms: number("interval"),
            is_store_corrupt: number("store_corrupt") > 0,
            // The bucket has another writer, or commits that the store lacks.
            is_fenced: number("fenced") > 0,
            verified_ms: number("verified") as i64,
            warning: lines.get("warning").cloned(),
            gc_error: lines.get("gc_error").cloned(),
        })
    }

    /// Records the progress, without syncing it, and wakes the waiters of all processes.
    ///
    /// # Errors
    /// `Log` if the file cannot be written.
    pub fn set_progress(&self, progress: &UploadProgress) -> Result<(), StoreError> {
        // Unlike `REMOTE`, this file does not record its inode, so the argument is ignored.
        let lines = |_| {
            let mut lines = vec![
                ("version", progress.version.to_string()),
                ("time", progress.time_ms.to_string()),
                ("segment", progress.segment.to_string()),
                ("offset", progress.offset.to_string()),
                ("requests", progress.requests.to_string()),
                ("bytes", progress.bytes.to_string()),
                ("failures", progress.failures.to_string()),
                ("orphans", progress.orphans_ms.unwrap_or(0).to_string()),
                ("interval", progress.interval_ms.to_string()),
                ("refused", u8::from(progress.refused).to_string()),
                (
                    "store_corrupt",
                    u8::from(progress.is_store_corrupt).to_string(),
                ),
                ("fenced", u8::from(progress.is_fenced).to_string()),
                ("verified", progress.verified_ms.to_string()),
            ];
            let optional = [
                ("warning", progress.warning.clone()),
                ("gc_error", progress.gc_error.clone()),
                (
                    "foreign",
                    progress.foreign.map(|version| version.to_string()),
                ),
                ("corruption", progress.corruption.clone()),
                ("error", progress.error.clone()),
            ];
            for (name, value) in optional {
                if let Some(value) = value {
                    lines.push((name, value));
                }
            }
            lines
        };
        with_reserve(self.log, || {
            write(
                &**self.log.disk(),
                &self.log.path().join(SHIPPED),
                Fsync::No,
                &lines,
            )
        })?;
        self.log.head().notify();
        Ok(())
    }

    /// Records that the bucket may hold unreferenced objects. Call this before uploading an object
    /// that is referenced only later, because the process may die in between.
    ///
    /// # Errors
    /// `Log` if the file cannot be written.
    pub fn expect_orphans(&self) -> Result<(), StoreError> {
        let progress = self.progress()?;
        if progress.orphans_ms.is_some() {
            return Ok(());
        }
        self.set_progress(&UploadProgress {
            orphans_ms: Some(self.log.disk().now_ms()),
            ..progress
        })
    }

    /// Returns the bytes of log that are not uploaded yet.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn bytes_behind(&self, progress: &UploadProgress) -> Result<u64, StoreError> {
        let end = self.log.head().end();
        let mut behind = 0;
        for first in self.log.list()? {
            if first < progress.segment {
                continue;
            }
            // The active segment is padded with zeroes, so its file is longer than its entries.
            behind += if first == end.segment {
                end.position
            } else if first == progress.segment {
                // The rest of a partly uploaded segment is sent uncompressed.
                self.log.shipping().segment(first)?.file_length()?
            } else {
                let path = segment_path(self.log.path(), first);
                let stat = self.log.disk().stat(&path);
                stat.map_err(StoreError::io(&path, "look at"))?.length
            };
        }
        Ok(behind.saturating_sub(progress.offset))
    }

    /// Returns this directory's writer id if `url` was its last destination, and else a random one.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn writer_id(&self, url: &str) -> Result<u128, StoreError> {
        match self.last_remote()? {
            Some(last) if last.remote.url == url => Ok(last.remote.writer),
            _ => self
                .log
                .disk()
                .random()
                .map_err(StoreError::io(self.log.path(), "find a random number for")),
        }
    }

    /// Returns the newest version that uploads allow to be pruned.
    pub(crate) fn prune_limit(&self, needed: NeededLog) -> Result<Version, StoreError> {
        // Without uploads, there is no limit.
        if self.remote()?.is_none() {
            return Ok(Version(u64::MAX));
        }
        let UploadProgress {
            version, foreign, ..
        } = self.progress()?;
        match foreign {
            // Keeping that log helps only if it is still complete.
            Some(foreign)
                if needed == NeededLog::AlsoForRebase && foreign >= self.log.start()? =>
            {
                Ok(foreign.min(version))
            }
            _ => Ok(version),
        }
    }

    /// Returns the cache directory for rebasing, which holds manifests and packs as a store does.
    pub fn rebase_directory(&self) -> PathBuf {
        self.log.path().join("rebase")
    }

    /// Removes the rebase directory. A concurrent rebase fails and must start again.
    pub fn clear_rebase_directory(&self) {
        let disk = self.log.disk();
        let directory = self.rebase_directory();
        if disk.stat(&directory).is_ok() {
            // Leftover files are harmless, and the next call removes them.
            if let Err(error) = disk.remove_directory(&directory) {
                tracing::debug!(path = %directory.display(), %error, "cannot remove the rebase directory");
            }
        }
    }
}

/// The values of a text file, by name. Each line is a name, a space and a value.
type Lines = BTreeMap<String, String>;

/// Selects whether a new file is synced before it replaces the old one.
#[derive(Clone, Copy, PartialEq)]
enum Fsync {
    Yes,
    No,
}

/// Returns the values of a file by name, and its inode. Malformed lines are ignored.
fn read(disk: &dyn Disk, path: &Path) -> Result<Option<(Lines, u64)>, StoreError> {
    let file = match disk.open(path, Open::Read) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(StoreError::io(path, "open"))?,
    };
    let stat = file.stat().map_err(StoreError::io(path, "look at"))?;
    let mut bytes = vec![0; stat.length.min(MAX_BYTES) as usize];
    file.read_exact_at(&mut bytes, 0)
        .map_err(StoreError::io(path, "read"))?;
    let text = String::from_utf8_lossy(&bytes);
    let lines = text
        .lines()
        .filter_map(|line| line.split_once(' '))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    let (_, inode) = stat.identity;
    Ok(Some((lines, inode)))
}

/// Replaces a file atomically. `lines` receives the inode of the new file.
fn write(
    disk: &dyn Disk,
    path: &Path,
    fsync: Fsync,
    lines: &dyn Fn(u64) -> Vec<(&'static str, String)>,
) -> Result<(), StoreError> {
    let written = replace_whole(disk, path, |file| {
        let line = |(name, value): (&str, String)| {
            format!("{name} {}\n", value.replace(['\n', '\r'], " "))
        };
        let (_, inode) = file.stat()?.identity;
        let text: String = lines(inode).into_iter().map(line).collect();
        file.write_all_at(text.as_bytes(), 0)?;
        if fsync == Fsync::Yes {
            file.sync_all()?;
        }
        Ok(())
    });
    written.map_err(StoreError::io(path, "write"))
}
