//! All code that depends on the operating system. `tools/tests/test_portability.py` keeps it out of
//! other modules.
//!
//! Most of it is POSIX, with open-file-description locks. Two modules have two implementations:
//!
//! | module | Linux | Linux with the feature `portable` | macOS |
//! |---|---|---|---|
//! | `facilities` | `linux_facilities/` | `portable/` | `portable/` |
//! | `system` | `linux.rs` | `linux.rs` | `macos.rs` |

#![allow(unsafe_code)]

#[cfg_attr(
    all(target_os = "linux", not(feature = "portable")),
    path = "linux_facilities/mod.rs"
)]
#[cfg_attr(
    any(target_os = "macos", feature = "portable"),
    path = "portable/mod.rs"
)]
mod facilities;
mod foreign;
mod fork;
mod local_socket;
mod lock;
mod map;
mod new_file;
mod notify;
mod paths;
mod permissions;
mod probe;
mod process;
mod process_local;
mod read_ahead;
mod reopen_guard;
mod signal;
#[cfg_attr(target_os = "linux", path = "linux.rs")]
#[cfg_attr(target_os = "macos", path = "macos.rs")]
mod system;

use std::ffi::OsString;
use std::fs::{self, OpenOptions, Permissions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU32;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use self::process::avoid_standard_streams;
use crate::{Access, Disk, File, Locks, Map, Open, Space, Stat, Words};

pub use facilities::{
    ChangeQueue, end_with_parent, is_foreign_peer, prefer_for_oom_kill, release_free_memory,
    shorten_time_slice,
};
pub use foreign::ForeignFile;
pub use fork::at_fork;
pub use local_socket::{LocalListener, LocalStream, connect_local};
pub use lock::LockMode;
pub use new_file::NewFile;
pub use notify::{Change, Interest, WatchId};
pub use paths::{
    cache_directory, copy_permissions, lock_whole_file, path_from_bytes, read_user_file,
    try_lock_whole_file,
};
pub use permissions::{
    access_for_copy, blocked_bits, create_like, hand_over, inherit_owner, is_exposed,
    limit_by_directories, process_access, restrict, restrict_unopened,
};
pub use process::{
    at_exit, duplicate_stderr, find_symbol, mapped_files, path_of_pipe, peek, thread_cpu_time,
};
pub use process_local::{ProcessLocal, ProcessSetting};
pub use reopen_guard::ReopenGuard;
pub use signal::ignore_broken_pipes;
pub use system::{
    ThreadClock, boot_id, is_main_thread, lower_thread_priority, nonlocal_file_system,
    process_start_time,
};

/// The [`Disk`] of the real operating system.
#[derive(Clone, Copy, Debug, Default)]
pub struct Os;

impl Disk for Os {
    fn open(&self, path: &Path, how: Open) -> io::Result<Box<dyn File>> {
        let mut options = OpenOptions::new();
        options.read(true).write(how != Open::Read);
        match how {
            Open::Read => return Ok(Box::new(options.open(path)?)),
            // A writable file must not get the descriptor of a closed standard stream.
            Open::Write => return Ok(Box::new(avoid_standard_streams(options.open(path)?)?)),
            Open::Create => options.create(true).truncate(false),
            Open::CreateNew => options.create_new(true),
            Open::Replace => options.create(true).truncate(true),
        };
        // If this process is root, `create` gives a new file to the owner of its directory.
        Ok(Box::new(permissions::create(&mut options, path)?))
    }

    fn create_temporary(
        &self,
        directory: &Path,
        prefix: &str,
        suffix: &str,
    ) -> io::Result<(PathBuf, Box<dyn File>)> {
        let file = tempfile::Builder::new()
            .prefix(prefix)
            .suffix(suffix)
            // Use the mode of ordinary files, which the umask then restricts.
            .permissions(Permissions::from_mode(0o666))
            .tempfile_in(directory)?;
        // If this process is root, the file goes to the owner of its directory.
        inherit_owner(file.path())?;
        let (file, path) = file.keep().map_err(|error| error.error)?;
        Ok((path, Box::new(avoid_standard_streams(file)?)))
    }

    fn create_unnamed(&self, directory: &Path) -> io::Result<Box<dyn File>> {
        let file = tempfile::tempfile_in(directory)?;
        Ok(Box::new(avoid_standard_streams(file)?))
    }

    fn stat(&self, path: &Path) -> io::Result<Stat> {
        fs::metadata(path).map(stat)
    }

    fn space(&self, path: &Path) -> io::Result<Space> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(Space {
            total: stat.f_blocks.saturating_mul(stat.f_frsize),
            free: stat.f_bavail.saturating_mul(stat.f_frsize),
        })
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        fs::canonicalize(path)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<OsString>> {
        fs::read_dir(directory)?
            .map(|item| Ok(item?.file_name()))
            .collect()
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        fs::create_dir(path)?;
        inherit_owner(path)
    }

    fn create_directory_for(&self, path: &Path, source: Access) -> io::Result<()> {
        permissions::create_directory_for(path, source)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        fs::File::open(path)?.sync_all()
    }

    fn locks(&self, path: &Path) -> io::Result<Box<dyn Locks>> {
        Ok(Box::new(lock::LockFile::open(path)?))
    }

    fn shared_locks(&self, path: &Path) -> io::Result<Box<dyn Locks>> {
        Ok(Box::new(lock::LockFile::open_read_only(path)?))
    }

    fn check_file_system(&self, scratch: &Path) -> io::Result<()> {
        probe::check_file_system(self, scratch)
    }

    fn now_ms(&self) -> i64 {
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_millis() as i64
    }

    fn monotonic_ns(&self) -> u64 {
        let mut time = libc::timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        // SAFETY: `time` is valid for writes, and this clock always exists.
        unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &mut time) };
        time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
    }

    fn sleep(&self, duration: Duration) {
        std::thread::sleep(duration);
    }

    fn wait(&self, word: &AtomicU32, value: u32, timeout: Duration) {
        facilities::wait(word, value, timeout);
    }

    fn wake(&self, word: &AtomicU32, count: u32) -> bool {
        facilities::wake(word, count)
    }

    fn random(&self) -> io::Result<u128> {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes)?;
        Ok(u128::from_le_bytes(bytes))
    }

    fn boot(&self) -> [u64; 2] {
        let hex: String = system::boot_id()
            .chars()
            .filter(char::is_ascii_hexdigit)
            .collect();
        let half = |range: Range<usize>| {
            hex.get(range)
                .and_then(|digits| u64::from_str_radix(digits, 16).ok())
                .unwrap_or(0)
        };
        [half(0..16), half(16..32)]
    }

    fn forks(&self) -> u64 {
        fork::forks()
    }

    fn spawn(&self, name: &str, run: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        crate::threads::spawn(name, run)?;
        Ok(())
    }
}

/// Returns the host name and the boot id, separated by a space. An unknown part is empty.
///
/// The boot id distinguishes machines of the same name, and reboots of one machine.
pub fn host_id() -> String {
    format!(
        "{} {}",
        rustix::system::uname().nodename().to_string_lossy(),
        system::boot_id()
    )
}

fn stat(meta: fs::Metadata) -> Stat {
    let changed_ns = i128::from(meta.ctime()) * 1_000_000_000 + i128::from(meta.ctime_nsec());
    let access = permissions::access_of(&meta);
    Stat {
        length: meta.len(),
        is_directory: meta.is_dir(),
        identity: (meta.dev(), meta.ino()),
        changed_ns,
        access,
    }
}

impl File for fs::File {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(self, buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        FileExt::write_all_at(self, bytes, offset)
    }

    fn write_bulk_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        FileExt::write_all_at(self, bytes, offset)?;
        facilities::start_writeback(self, offset..offset + bytes.len() as u64)
    }

    fn sync_data(&self) -> io::Result<()> {
        fs::File::sync_data(self)
    }

    fn sync_all(&self) -> io::Result<()> {
        fs::File::sync_all(self)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        FileExt::read_at(self, buffer, offset)
    }

    fn punch_hole(&self, range: Range<u64>) -> io::Result<()> {
        system::punch_hole(self, range)
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        // `st_blocks` counts units of 512 bytes, whatever the file system's block size is.
        Ok(self.metadata()?.blocks() * 512)
    }

    fn set_length(&self, length: u64) -> io::Result<()> {
        self.set_len(length)
    }

    fn stat(&self) -> io::Result<Stat> {
        self.metadata().map(stat)
    }

    fn map(&self, length: usize) -> io::Result<Box<dyn Map>> {
        Ok(Box::new(map::FileMap::new(self, length)?))
    }

    fn map_for_lookups(&self, length: usize) -> io::Result<Box<dyn Map>> {
        Ok(Box::new(map::LookupMap::new(self, length)?))
    }

    fn words(&self, writable: bool) -> io::Result<Box<dyn Words>> {
        Ok(Box::new(map::WordMap::new(self, writable)?))
    }
}

/// Returns true if a permission or a limit has caused the error, so that the file may be intact.
pub fn is_denied_or_exhausted(error: &io::Error) -> bool {
    use io::ErrorKind::{
        FileTooLarge, OutOfMemory, PermissionDenied, QuotaExceeded, ReadOnlyFilesystem,
        StorageFull, WouldBlock,
    };
    matches!(
        error.kind(),
        PermissionDenied
            | ReadOnlyFilesystem
            | StorageFull
            | QuotaExceeded
            | FileTooLarge
            | OutOfMemory
            | WouldBlock
    ) || matches!(
        error.raw_os_error(),
        Some(libc::EMFILE | libc::ENFILE | libc::ENOLCK)
    )
}
