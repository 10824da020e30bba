//! The text files `REMOTE`, `SHIPPED` and `DIVERGED`, which hold the upload destination, the
//! progress, and the number of the bucket's diverged histories.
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
    /// Unix epoch, or 0.
    pub orphans_ms: i64,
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
        let (remote, inode) = read(disk, &store.join(REMOTE)).ok()??;
        let writer = u128::from_str_radix(remote.get("writer")?, 16).ok()?;
        let shipped = read(disk, &store.join(SHIPPED)).ok().flatten();
        let version = shipped
            .and_then(|(lines, _)| lines.get("version")?.parse().ok())
            .filter(|version| *version > 0);
        (*remote.get("file")? == inode.to_string()).then_some(UploadRecord {
            writer,
            version: version.map(Version),
        })
    }
}

/// The number of diverged histories in a store's bucket that no operator has acknowledged. It has a
/// file of its own, because the holder of the lease records it without opening the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DivergedCount(pub u64);

impl DivergedCount {
    /// Returns the number that was last recorded for the directory `store`, or 0.
    pub fn read(disk: &dyn Disk, store: &Path) -> DivergedCount {
        match read(disk, &store.join(DIVERGED)) {
            Ok(None) => DivergedCount(0),
            // The file exists only while there is a history, so an unreadable one counts as 1.
            file => {
                let lines = file.ok().flatten().unwrap_or_default().0;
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
            write(disk, &path, false, &|_| {
                vec![("histories", self.0.to_string())]
            })
        }
    }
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
        Ok(self.last_remote()?.map_or_else(
            RemoteSetting::default,
            |RemoteFile {
                 remote,
                 is_disabled,
                 serial,
             }| {
                if is_disabled {
                    RemoteSetting {
                        serial,
                        ..RemoteSetting::default()
                    }
                } else {
                    RemoteSetting {
                        serial,
                        url: Some(remote.url),
                        options: remote.options,
                    }
                }
            },
        ))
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
        let ours = field("file") == inode.to_string()
            && field("store") == format!("{:032x}", self.log.id().0);
        let writer = u128::from_str_radix(&field("writer"), 16)
            .ok()
            .filter(|_| ours);
        let remote = writer.map(|writer| Remote {
            url: field("url"),
            options: field("options"),
            writer,
        });
        let is_disabled = lines.contains_key("over");
        let serial = field("serial").parse().unwrap_or(0);
        Ok(remote.map(|remote| RemoteFile {
            remote,
            is_disabled,
            serial,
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
        let next = (self.remote_setting()?.serial + 1).max(self.log.disk().now_ms() as u64);
        let serial = adopted.unwrap_or(next);
        let last = self.last_remote()?.map(|file| file.remote);
        let disk = &**self.log.disk();
        let path = self.log.path().join(REMOTE);
        // A node that starts and sets the same bucket again must not reset the others' progress.
        if adopted.is_none() || self.remote()?.as_ref() != remote {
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
            if kept != UploadProgress::default()
                && last
                    .as_ref()
                    .is_some_and(|last| remote.is_none_or(|remote| remote.url == last.url))
            {
                self.set_progress(&kept)?;
            }
        }
        // A node must remember that uploads were turned off, even if it never knew the bucket.
        let unknown = self.log.is_replica().then(Remote::default);
        if let Some(stored) = remote.or(last.as_ref()).or(unknown.as_ref()) {
            let mount = self.mount()?;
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
                lines.extend(remote.is_none().then(|| ("over", "true".to_owned())));
                lines
            };
            with_reserve(self.log, || write(disk, &path, true, &lines))?;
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
            foreign: Some(Version(number("foreign"))).filter(|version| version.0 > 0),
            requests: number("requests"),
            bytes: number("bytes"),
            failures: number("failures"),
            error: lines.get("error").cloned(),
            orphans_ms: number("orphans") as i64,
            refused: number("refused") > 0,
            corruption: lines.get("corruption").cloned(),
            interval_ms: number("interval"),
            is_store_corrupt: number("store_corrupt") > 0,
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
        let lines = |_| {
            let mut lines = vec![
                ("version", progress.version.to_string()),
                ("time", progress.time_ms.to_string()),
                ("segment", progress.segment.to_string()),
                ("offset", progress.offset.to_string()),
                ("requests", progress.requests.to_string()),
                ("bytes", progress.bytes.to_string()),
                ("failures", progress.failures.to_string()),
                ("orphans", progress.orphans_ms.to_string()),
                ("interval", progress.interval_ms.to_string()),
                ("refused", u8::from(progress.refused).to_string()),
                (
                    "store_corrupt",
                    u8::from(progress.is_store_corrupt).to_string(),
                ),
                ("fenced", u8::from(progress.is_fenced).to_string()),
                ("verified", progress.verified_ms.to_string()),
            ];
            lines.extend(progress.warning.clone().map(|warning| ("warning", warning)));
            lines.extend(progress.gc_error.clone().map(|error| ("gc_error", error)));
            lines.extend(
                progress
                    .foreign
                    .map(|version| ("foreign", version.to_string())),
            );
            lines.extend(
                progress
                    .corruption
                    .clone()
                    .map(|corruption| ("corruption", corruption)),
            );
            lines.extend(progress.error.clone().map(|error| ("error", error)));
            lines
        };
        with_reserve(self.log, || {
            write(
                &**self.log.disk(),
                &self.log.path().join(SHIPPED),
                false,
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
        if progress.orphans_ms > 0 {
            return Ok(());
        }
        self.set_progress(&UploadProgress {
            orphans_ms: self.log.disk().now_ms(),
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
        for first in self
            .log
            .list()?
            .into_iter()
            .filter(|first| *first >= progress.segment)
        {
            let path = segment_path(self.log.path(), first);
            behind += match first == end.segment {
                true => end.position,
                // The rest of a partly uploaded segment is sent uncompressed.
                false if first == progress.segment => {
                    self.log.shipping().segment(first)?.file_length()?
                }
                false => {
                    self.log
                        .disk()
                        .stat(&path)
                        .map_err(StoreError::io(&path, "look at"))?
                        .length
                }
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

    /// Returns the newest version that uploads allow to be pruned. With `spare`, the log after
    /// another node's checkpoint in the bucket is kept too, so that a rebase need not compare all
    /// pages.
    pub(crate) fn prune_limit(&self, spare: bool) -> Result<Version, StoreError> {
        if self.remote()?.is_none() {
            return Ok(Version(u64::MAX));
        }
        let UploadProgress {
            version, foreign, ..
        } = self.progress()?;
        match foreign {
            Some(foreign) if spare && foreign >= self.log.start()? => Ok(foreign.min(version)),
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

type Lines = BTreeMap<String, String>;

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
    let lines = text.lines().filter_map(|line| line.split_once(' '));
    Ok(Some((
        lines
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect(),
        stat.identity.1,
    )))
}

/// Replaces a file atomically. `lines` receives the inode of the new file.
fn write(
    disk: &dyn Disk,
    path: &Path,
    durable: bool,
    lines: &dyn Fn(u64) -> Vec<(&'static str, String)>,
) -> Result<(), StoreError> {
    let written = replace_whole(disk, path, |file| {
        let line = |(name, value): (&str, String)| {
            format!("{name} {}\n", value.replace(['\n', '\r'], " "))
        };
        let text: String = lines(file.stat()?.identity.1)
            .into_iter()
            .map(line)
            .collect();
        file.write_all_at(text.as_bytes(), 0)?;
        if durable { file.sync_all() } else { Ok(()) }
    });
    written.map_err(StoreError::io(path, "write"))
}
