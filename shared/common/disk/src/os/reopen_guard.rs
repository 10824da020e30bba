//! Prevents a second database instance of this process from opening a file that a mirror writes.
//!
//! A mirror outlives the user's last connection by a moment. DuckDB's POSIX lock does not exclude
//! its own process, so a host without an instance cache, such as Node, could reopen the file while
//! the mirror still commits. An open-file-description lock does conflict with DuckDB's lock, and
//! makes that open fail. See docs/design/mirrors.md#closed-instances.
//!
//! A *mirror* keeps DuckDB tables up to date with a SQLite database. An *instance* is one open
//! DuckDB database, which its connections share.

use std::fs::{self, File, Metadata};
use std::mem::ManuallyDrop;
use std::os::fd::{FromRawFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use parking_lot::Mutex;

use super::ProcessLocal;
use super::system::DESCRIPTORS;

/// The locked byte, far beyond the end of any file.
const BYTE: i64 = 1 << 62;

/// Device and inode.
type FileId = (u64, u64);

/// One element for each guard of this process.
static GUARDED: ProcessLocal<Mutex<Vec<FileId>>> = ProcessLocal::new(Mutex::default);

/// Makes DuckDB's attempts to reopen a file fail, until the file's last guard is dropped.
pub struct ReopenGuard(FileId);

impl ReopenGuard {
    /// Guards a file that DuckDB has open. Returns `None` if the path is not a local file.
    pub fn new(path: &Path) -> Option<ReopenGuard> {
        let file = id(&path.metadata().ok()?);
        let mut guarded = GUARDED.lock();
        for descriptor in descriptors(file) {
            // DuckDB's own lock covers all bytes, and would conflict with the new one.
            lock(descriptor, libc::F_SETLK, libc::F_UNLCK);
            lock(descriptor, libc::F_OFD_SETLK, libc::F_RDLCK);
        }
        guarded.push(file);
        Some(ReopenGuard(file))
    }
}

impl Drop for ReopenGuard {
    fn drop(&mut self) {
        let mut guarded = GUARDED.lock();
        if let Some(index) = guarded.iter().position(|file| *file == self.0) {
            guarded.swap_remove(index);
        }
        // All guards of a file share one lock, which the last of them releases.
        if !guarded.contains(&self.0) {
            for descriptor in descriptors(self.0) {
                lock(descriptor, libc::F_OFD_SETLK, libc::F_UNLCK);
            }
        }
    }
}

fn id(metadata: &Metadata) -> FileId {
    (metadata.dev(), metadata.ino())
}

/// Finds DuckDB's descriptors of a file. Closing a descriptor of our own would release DuckDB's
/// lock.
fn descriptors(file: FileId) -> impl Iterator<Item = RawFd> {
    let open = fs::read_dir(DESCRIPTORS).into_iter().flatten().flatten();
    open.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(move |descriptor| {
            // SAFETY: the file is neither closed nor changed. A closed descriptor causes an error
            // only.
            let open = ManuallyDrop::new(unsafe { File::from_raw_fd(*descriptor) });
            open.metadata().is_ok_and(|metadata| id(&metadata) == file)
        })
}

/// Locks or unlocks `BYTE`. Failures are ignored: on a file system without locks, DuckDB has none
/// either.
fn lock(descriptor: RawFd, command: libc::c_int, kind: impl Into<i32>) {
    let range = super::lock::range(kind, BYTE, 1);
    // SAFETY: `range` outlives the call. A descriptor that was closed meanwhile causes an error
    // only.
    unsafe { libc::fcntl(descriptor, command, &range) };
}
