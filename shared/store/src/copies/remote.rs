//! Where a store is copied to, and how far that has come: two small files of text beside the log.
//!
//! `REMOTE` is what somebody asked for, and `SHIPPED` what whoever copies has done. They belong to this directory and not to
//! the log: a backup or a restored store must not begin to write to the same bucket.

use std::collections::BTreeMap;
use std::path::Path;

use maniac_base::Version;
use maniac_disk::{Disk, Open, replace_whole};
use maniac_log::segment_path;

use crate::error::StoreError;
use crate::store::Store;

const REMOTE: &str = "REMOTE";
const SHIPPED: &str = "SHIPPED";
/// Neither file is longer.
const MOST: u64 = 1 << 20;

/// What somebody asked for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remote {
    pub url: String,
    /// As they were given, without secrets: JSON in one line.
    pub options: String,
    /// By which the bucket knows this directory from copies of it.
    pub writer: u128,
}

/// The part of `REMOTE` that the nodes of a cluster share. Of two settings, the greater is newer.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RemoteSetting {
    /// Increases with every change.
    pub serial: u64,
    /// `None` if uploads are turned off.
    pub url: Option<String>,
    pub options: String,
}

/// The contents of `REMOTE`.
struct RemoteFile {
    remote: Remote,
    /// The store is no longer copied there.
    is_over: bool,
    serial: u64,
}

/// How far a store has been copied, and what that took.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shipped {
    /// The newest version that is safe there, and that one's time.
    pub version: Version,
    pub time_ms: i64,
    /// Where that ends in the log: first version of its segment, and the offset there.
    pub segment: Version,
    pub offset: u64,
    /// The newest checkpoint there, if it is not made of this directory's packs: the next one is rebased onto it.
    pub foreign: Option<Version>,
    /// Since `REMOTE` was written.
    pub requests: u64,
    pub bytes: u64,
    pub failures: u64,
    /// What failed last, unless it has been made up for.
    pub error: Option<String>,
    /// Since when there may be objects in the bucket that nothing refers to: milliseconds since 1970-01-01 UTC, or 0.
    pub orphans_ms: i64,
    /// Nothing is tried again before somebody says where to copy to.
    pub refused: bool,
    /// Describes objects that were found missing or corrupt. It is kept until they are repaired.
    pub corruption: Option<String>,
    /// The `flush_interval` of the last upload, in milliseconds.
    pub interval_ms: u64,
}

impl Store {
    /// Where the store is copied to. Nothing for a copy of a directory that is.
    pub fn remote(&self) -> Result<Option<Remote>, StoreError> {
        Ok(self.last_remote()?.filter(|file| !file.is_over).map(|file| file.remote))
    }

    /// Returns the setting to replicate; the default if no bucket was ever set.
    pub fn remote_setting(&self) -> Result<RemoteSetting, StoreError> {
        Ok(self.last_remote()?.map_or_else(RemoteSetting::default, |RemoteFile { remote, is_over, serial }| {
            match is_over {
                true => RemoteSetting { serial, ..RemoteSetting::default() },
                false => RemoteSetting { serial, url: Some(remote.url), options: remote.options },
            }
        }))
    }

    /// The same, or where it was copied to last, if that is over.
    fn last_remote(&self) -> Result<Option<RemoteFile>, StoreError> {
        let disk = &**self.log.disk();
        let Some((lines, inode)) = read(disk, &self.path().join(REMOTE))? else { return Ok(None) };
        let field = |name: &str| lines.get(name).cloned().unwrap_or_default();
        let ours = field("file") == inode.to_string() && field("store") == format!("{:032x}", self.id().0);
        let writer = u128::from_str_radix(&field("writer"), 16).ok().filter(|_| ours);
        let remote = writer.map(|writer| Remote { url: field("url"), options: field("options"), writer });
        let (is_over, serial) = (lines.contains_key("over"), field("serial").parse().unwrap_or(0));
        Ok(remote.map(|remote| RemoteFile { remote, is_over, serial }))
    }

    /// From here on, the store is copied there, or nowhere. `adopted` is the serial number of a
    /// setting that comes from another node.
    pub fn set_remote(&self, remote: Option<&Remote>, adopted: Option<u64>) -> Result<(), StoreError> {
        let next = (self.remote_setting()?.serial + 1).max(self.now_ms() as u64);
        let (serial, last) = (adopted.unwrap_or(next), self.last_remote()?.map(|file| file.remote));
        let (disk, path) = (&**self.log.disk(), self.path().join(REMOTE));
        // A node that starts and sets the same bucket again must not reset the others' progress.
        if adopted.is_none() || self.remote()?.as_ref() != remote {
            let Shipped { orphans_ms, corruption, .. } = self.shipped()?;
            remove(disk, &self.path().join(SHIPPED))?;
            let kept = Shipped { orphans_ms, corruption, ..Shipped::default() };
            if kept != Shipped::default()
                && last.as_ref().is_some_and(|last| remote.is_none_or(|remote| remote.url == last.url))
            {
                self.set_shipped(&kept)?;
            }
        }
        // A node must remember that uploads were turned off, even if it never knew the bucket.
        let unknown = self.log.is_replica().then(Remote::default);
        if let Some(told) = remote.or(last.as_ref()).or(unknown.as_ref()) {
            let lines = |inode: u64| {
                let mut lines = vec![
                    ("file", inode.to_string()),
                    ("store", format!("{:032x}", self.id().0)),
                    ("writer", format!("{:032x}", told.writer)),
                    ("url", told.url.clone()),
                    ("options", told.options.clone()),
                    ("serial", serial.to_string()),
                ];
                lines.extend(remote.is_none().then(|| ("over", "true".to_owned())));
                lines
            };
            write(disk, &path, true, &lines)?;
        } else {
            remove(disk, &path)?;
        }
        disk.sync_directory(self.path()).map_err(StoreError::io(self.path(), "fsync"))
    }

    /// Nothing if it has not been copied yet.
    pub fn shipped(&self) -> Result<Shipped, StoreError> {
        let Some((lines, _)) = read(&**self.log.disk(), &self.path().join(SHIPPED))? else {
            return Ok(Shipped::default());
        };
        let number = |name: &str| lines.get(name).and_then(|text| text.parse().ok()).unwrap_or(0);
        Ok(Shipped {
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
        })
    }

    /// Tells all processes how far the store has been copied.
    pub fn set_shipped(&self, shipped: &Shipped) -> Result<(), StoreError> {
        let lines = |_| {
            let mut lines = vec![
                ("version", shipped.version.to_string()),
                ("time", shipped.time_ms.to_string()),
                ("segment", shipped.segment.to_string()),
                ("offset", shipped.offset.to_string()),
                ("requests", shipped.requests.to_string()),
                ("bytes", shipped.bytes.to_string()),
                ("failures", shipped.failures.to_string()),
                ("orphans", shipped.orphans_ms.to_string()),
                ("interval", shipped.interval_ms.to_string()),
                ("refused", u8::from(shipped.refused).to_string()),
            ];
            lines.extend(shipped.foreign.map(|version| ("foreign", version.to_string())));
            lines.extend(shipped.corruption.clone().map(|corruption| ("corruption", corruption)));
            lines.extend(shipped.error.clone().map(|error| ("error", error)));
            lines
        };
        write(&**self.log.disk(), &self.path().join(SHIPPED), false, &lines)?;
        self.interrupt();
        Ok(())
    }

    /// To be called before an object is written that is referred to only later: whoever writes it may be killed before that.
    pub fn expect_orphans(&self) -> Result<(), StoreError> {
        let shipped = self.shipped()?;
        if shipped.orphans_ms > 0 {
            return Ok(());
        }
        self.set_shipped(&Shipped { orphans_ms: self.now_ms(), ..shipped })
    }

    /// Bytes of log that are not copied yet.
    pub fn bytes_behind(&self, shipped: &Shipped) -> Result<u64, StoreError> {
        let end = self.log.head().end();
        let mut behind = 0;
        for first in self.log.list()?.into_iter().filter(|first| *first >= shipped.segment) {
            let path = segment_path(self.path(), first);
            behind += match first == end.segment {
                true => end.position,
                false => self.log.disk().stat(&path).map_err(StoreError::io(&path, "look at"))?.length,
            };
        }
        Ok(behind.saturating_sub(shipped.offset))
    }

    /// A name for this directory that copies of it don't have. It keeps that for a bucket while it is copied to no other.
    pub fn writer_to(&self, url: &str) -> Result<u128, StoreError> {
        match self.last_remote()? {
            Some(last) if last.remote.url == url => Ok(last.remote.writer),
            _ => self.log.disk().random().map_err(StoreError::io(self.path(), "find a random number for")),
        }
    }

    /// The newest version that may go from here: all of them, unless the store is to be copied first. With `spare`, what
    /// has changed since another node's checkpoint there stays known, which saves comparing all pages with it.
    pub(crate) fn may_go(&self, spare: bool) -> Result<Version, StoreError> {
        if self.remote()?.is_none() {
            return Ok(Version(u64::MAX));
        }
        let Shipped { version, foreign, .. } = self.shipped()?;
        match foreign {
            Some(foreign) if spare && foreign >= self.log.start()? => Ok(foreign.min(version)),
            _ => Ok(version),
        }
    }
}

type Lines = BTreeMap<String, String>;

/// A file's lines by their first word, and its inode. One that is damaged is as good as none.
fn read(disk: &dyn Disk, path: &Path) -> Result<Option<(Lines, u64)>, StoreError> {
    let file = match disk.open(path, Open::Read) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(StoreError::io(path, "open"))?,
    };
    let stat = file.stat().map_err(StoreError::io(path, "look at"))?;
    let mut bytes = vec![0; stat.length.min(MOST) as usize];
    file.read_exact_at(&mut bytes, 0).map_err(StoreError::io(path, "read"))?;
    let text = String::from_utf8_lossy(&bytes);
    let lines = text.lines().filter_map(|line| line.split_once(' '));
    Ok(Some((lines.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(), stat.identity.1)))
}

/// Puts a file in its place; `lines` are made from its inode.
fn write(
    disk: &dyn Disk,
    path: &Path,
    durable: bool,
    lines: &dyn Fn(u64) -> Vec<(&'static str, String)>,
) -> Result<(), StoreError> {
    let written = replace_whole(disk, path, |file| {
        let line = |(name, value): (&str, String)| format!("{name} {}\n", value.replace(['\n', '\r'], " "));
        let text: String = lines(file.stat()?.identity.1).into_iter().map(line).collect();
        file.write_all_at(text.as_bytes(), 0)?;
        if durable { file.sync_all() } else { Ok(()) }
    });
    written.map_err(StoreError::io(path, "write"))
}

fn remove(disk: &dyn Disk, path: &Path) -> Result<(), StoreError> {
    match disk.remove(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(StoreError::io(path, "remove")(error)),
        _ => Ok(()),
    }
}
