//! Prevents a second DuckDB instance of this process from opening a file that the first still has.
//!
//! The extension's connections keep an instance alive for a moment after its user has closed it.
//! DuckDB's POSIX lock does not exclude its own process, so a host without an instance cache, such
//! as Node, could reopen the file while the first instance still writes. An open-file-description
//! lock does conflict with DuckDB's lock, and makes that open fail. See docs/design/jobs.md#exits.

use std::fs::{self, File, Metadata};
use std::mem::ManuallyDrop;
use std::os::fd::{FromRawFd, RawFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::fs::{OFlags, fcntl_getfl};

use super::system::DESCRIPTORS;

/// The first of the locked bytes, far beyond the end of any file.
const FIRST_BYTE: i64 = 1 << 62;

/// Device and inode.
type FileId = (u64, u64);

/// Makes DuckDB's attempts to reopen a file fail, until it is dropped or DuckDB closes the file.
pub struct ReopenGuard {
    file: FileId,
    /// DuckDB's descriptors of the file when the guard was made. Closing a descriptor of our own
    /// would release DuckDB's lock.
    descriptors: Vec<RawFd>,
    /// Each guard locks another byte, and so can recognize its own lock.
    byte: i64,
}

impl ReopenGuard {
    /// Guards a file that the caller's instance is known to own, because its user still works with
    /// it. Returns `None` if the path is not a local file.
    pub fn new(path: &Path) -> Option<ReopenGuard> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let file = id(&path.metadata().ok()?);
        let guard = ReopenGuard {
            file,
            descriptors: descriptors(file),
            byte: FIRST_BYTE + (i64::from(std::process::id()) << u32::BITS) + i64::from(number),
        };

        // An exclusive lock also keeps a read-only instance out. Several descriptors must share the
        // lock, because any of them may be the one that stays open.
        let kind = match guard.descriptors[..] {
            [_] => libc::F_WRLCK,
            _ => libc::F_RDLCK,
        };
        for descriptor in &guard.descriptors {
            // DuckDB's own lock covers all bytes, and would conflict with the new one.
            lock(*descriptor, libc::F_SETLK, libc::F_UNLCK, guard.byte);
            lock(*descriptor, libc::F_OFD_SETLK, kind, guard.byte);
        }
        Some(guard)
    }

    /// Guards a file only if no other instance has opened it since the caller's did.
    ///
    /// An instance that still has it open would have a descriptor. One that has closed it again
    /// would have released the process's POSIX lock.
    pub fn if_never_reopened(path: &Path) -> Option<ReopenGuard> {
        // The guard comes first, so that no instance can open the file after the checks.
        let guard = ReopenGuard::new(path)?;
        let [descriptor] = descriptors(guard.file)[..] else {
            return None;
        };
        let has_posix_lock = holder(descriptor, libc::F_OFD_GETLK, 0)
            .is_some_and(|process| i64::from(process) == i64::from(std::process::id()));
        (has_posix_lock && guard.is_held()).then_some(guard)
    }

    /// Returns true if any DuckDB file that the process has open for writing may have been opened
    /// by a second instance. It serves a caller that cannot ask DuckDB for its files.
    pub fn is_any_database_reopened() -> bool {
        let databases = all_descriptors().filter(|descriptor| is_writable_database(*descriptor));
        Vec::from_iter(databases).into_iter().any(|descriptor| {
            let path = Path::new(DESCRIPTORS).join(descriptor.to_string());
            ReopenGuard::if_never_reopened(&path).is_none()
        })
    }

    /// Returns false if DuckDB has closed the file since the guard was made, or if the file system
    /// has no locks.
    pub fn is_held(&self) -> bool {
        // A query for POSIX locks sees the guard's own lock, unlike one for its kind of lock.
        self.open_descriptors()
            .any(|descriptor| holder(descriptor, libc::F_GETLK, self.byte).is_some())
    }

    /// Returns the descriptors that still refer to the file.
    fn open_descriptors(&self) -> impl Iterator<Item = RawFd> {
        let descriptors = self.descriptors.iter().copied();
        descriptors.filter(|descriptor| refers_to(*descriptor, self.file))
    }
}

impl Drop for ReopenGuard {
    fn drop(&mut self) {
        for descriptor in self.open_descriptors() {
            lock(descriptor, libc::F_OFD_SETLK, libc::F_UNLCK, self.byte);
        }
    }
}

fn id(metadata: &Metadata) -> FileId {
    (metadata.dev(), metadata.ino())
}

fn all_descriptors() -> impl Iterator<Item = RawFd> {
    let open = fs::read_dir(DESCRIPTORS).into_iter().flatten().flatten();
    open.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Finds the process's descriptors of a file.
fn descriptors(file: FileId) -> Vec<RawFd> {
    all_descriptors()
        .filter(|descriptor| refers_to(*descriptor, file))
        .collect()
}

/// Recognizes DuckDB's header: a checksum of eight bytes, and then the magic
/// (<https://duckdb.org/docs/stable/internals/storage>).
fn is_writable_database(descriptor: RawFd) -> bool {
    // SAFETY: the file is neither closed nor changed. A closed descriptor causes an error only.
    let file = ManuallyDrop::new(unsafe { File::from_raw_fd(descriptor) });
    let is_writable = fcntl_getfl(&*file).is_ok_and(|flags| flags.contains(OFlags::RDWR));
    let is_regular = file.metadata().is_ok_and(|metadata| metadata.is_file());
    let mut magic = [0; 4];
    is_writable && is_regular && file.read_exact_at(&mut magic, 8).is_ok() && magic == *b"DUCK"
}

fn refers_to(descriptor: RawFd, file: FileId) -> bool {
    // SAFETY: the file is neither closed nor changed. A closed descriptor causes an error only.
    let open = ManuallyDrop::new(unsafe { File::from_raw_fd(descriptor) });
    open.metadata().is_ok_and(|metadata| id(&metadata) == file)
}

/// Locks or unlocks a byte. Failures are ignored: on a file system without locks, DuckDB has none
/// either.
fn lock(descriptor: RawFd, command: libc::c_int, kind: impl Into<i32>, byte: i64) {
    let range = super::lock::range(kind, byte, 1);
    // SAFETY: `range` outlives the call. A descriptor that was closed meanwhile causes an error
    // only.
    unsafe { libc::fcntl(descriptor, command, &range) };
}

/// Returns the process whose lock of a byte would conflict with an exclusive one, or `None` if the
/// byte is free. An open-file-description lock has the process -1.
fn holder(descriptor: RawFd, command: libc::c_int, byte: i64) -> Option<libc::pid_t> {
    let mut range = super::lock::range(libc::F_WRLCK, byte, 1);
    // SAFETY: as in `lock`.
    let status = unsafe { libc::fcntl(descriptor, command, &mut range) };
    let is_free = i64::from(range.l_type) == i64::from(libc::F_UNLCK);
    (status == 0 && !is_free).then_some(range.l_pid)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    /// Opens and locks a file as DuckDB does. Returns `None` if the lock is refused.
    fn open_as_duckdb(path: &Path) -> Option<File> {
        let file = File::options().read(true).write(true).open(path).unwrap();
        let whole_file = crate::os::lock::range(libc::F_WRLCK, 0, 0);
        // SAFETY: the descriptor is open, and the range outlives the call.
        let status = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLK, &whole_file) };
        (status == 0).then_some(file)
    }

    #[test]
    fn a_guard_lasts_until_its_file_is_closed() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let first = open_as_duckdb(&path).unwrap();
        let guard = ReopenGuard::new(&path).unwrap();
        assert!(open_as_duckdb(&path).is_none());
        assert!(guard.is_held());

        drop(first);
        let _second = open_as_duckdb(&path).unwrap();
        let _second_guard = ReopenGuard::new(&path).unwrap();
        assert!(!guard.is_held());
    }

    #[test]
    fn a_late_guard_notices_each_other_instance() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let _first = open_as_duckdb(&path).unwrap();
        assert!(ReopenGuard::if_never_reopened(&path).is_some());

        let second = open_as_duckdb(&path);
        assert!(ReopenGuard::if_never_reopened(&path).is_none());
        drop(second);
        assert!(ReopenGuard::if_never_reopened(&path).is_none());
    }
}
