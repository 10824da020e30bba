//! Detects commits to a file that is not being followed, without opening it.

use std::path::{Path, PathBuf};

use maniac_disk::os::Os;
use maniac_disk::{Disk, Stat};

use crate::files::app_file::{AppFile, FileRole};
use crate::files::events::time_to_next_tick;

/// The byte of the `-shm` file that a writer locks (<https://sqlite.org/walformat.html>).
const WRITE_LOCK: u64 = 120;

/// The metadata of a database file and its WAL.
///
/// If a capture has caught up after the fingerprint was taken, its store has every commit for as
/// long as [`FileFingerprint::is_current`] returns true.
pub struct FileFingerprint {
    paths: [PathBuf; 2],
    stats: [Option<Stat>; 2],
}

impl FileFingerprint {
    /// Returns `None` if a later commit might leave the metadata as it is: the file has just been
    /// written, or a transaction may have written its frames and not yet published them.
    pub fn take(file: &Path) -> Option<FileFingerprint> {
        let now_ms = Os.now_ms();
        let resolved = Os.resolve(file).ok()?;
        let paths = [file.to_owned(), FileRole::Wal.path(&resolved)];
        let stats = stats(&paths);
        let is_recent = |stat: &Stat| !time_to_next_tick(stat, now_ms).is_zero();
        let writer = match AppFile::open(&resolved, FileRole::Index).ok()? {
            Some(index) => index.other_lock(WRITE_LOCK..WRITE_LOCK + 1).ok()?,
            None => None,
        };
        if writer.is_some() || stats.iter().flatten().any(is_recent) {
            return None;
        }
        Some(FileFingerprint { paths, stats })
    }

    /// Returns true if neither file has changed. It costs two system calls.
    pub fn is_current(&self) -> bool {
        stats(&self.paths) == self.stats
    }
}

/// An empty file counts as missing, because a connection that only reads creates an empty WAL.
fn stats(paths: &[PathBuf; 2]) -> [Option<Stat>; 2] {
    paths
        .each_ref()
        .map(|path| Os.stat(path).ok().filter(|stat| stat.length > 0))
}
