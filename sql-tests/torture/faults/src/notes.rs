//! What was changed and what was synced, in order, so that a test can play a machine that stops:
//! bytes that were not synced are there or not, as it pleases the disk.
//!
//! The file starts with the number of bytes that count (8, little-endian, itself included): what a
//! process that was killed in the middle of a note left after them is overwritten by the next one.
//! A note is a line of text, ended by a line break after its bytes. Numbers are decimal.
//!
//! ```text
//!   W <path length> <offset> <file length before> <bytes before> <bytes now> \n path, old bytes, new bytes \n
//!   T <path length> <file length before> <length now> <bytes cut off>        \n path, the bytes cut off    \n
//!   R <path length> <path length>                                            \n old path, new path         \n
//!   S <path length>                                                          \n path                       \n
//! ```
//!
//! The file is locked around each change and its note, so that the notes of several processes are
//! in the order of what they did. A process that is killed between the two leaves a change that
//! counts as synced.

use std::ffi::c_int;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, OnceLock};

/// One change of a file, or one sync. `length` is the file's length before the change.
pub enum Note<'a> {
    Write {
        path: &'a Path,
        offset: u64,
        length: u64,
        before: &'a [u8],
        now: &'a [u8],
    },
    Truncate {
        path: &'a Path,
        length: u64,
        to: u64,
        before: &'a [u8],
    },
    Rename {
        from: &'a Path,
        to: &'a Path,
    },
    Sync {
        path: &'a Path,
    },
}

/// Opens the file of notes at the first call. Returns `None` if no notes are being taken.
fn file() -> Option<&'static File> {
    static FILE: OnceLock<Option<File>> = OnceLock::new();
    let open = || {
        let path = std::env::var_os("FAULTS_NOTES")?;
        File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)
            .ok()
    };
    FILE.get_or_init(open).as_ref()
}

/// While it lives only its holder changes a file: other threads wait for the mutex, other processes
/// for the file's lock.
pub struct Guard {
    _threads: MutexGuard<'static, ()>,
    /// The descriptor of the file of notes, if notes are being taken.
    locked_fd: Option<c_int>,
}

pub fn lock() -> Guard {
    static THREADS: Mutex<()> = Mutex::new(());
    let threads = THREADS
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner);
    let fd = file().map(File::as_raw_fd);
    if let Some(fd) = fd {
        // SAFETY: an open descriptor. An interrupted wait would show as notes in disorder, and no
        // process sends signals here.
        unsafe { libc::flock(fd, libc::LOCK_EX) };
    }
    Guard {
        _threads: threads,
        locked_fd: fd,
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if let Some(fd) = self.locked_fd {
            // SAFETY: an open descriptor.
            unsafe { libc::flock(fd, libc::LOCK_UN) };
        }
    }
}

/// Returns the length of an open file, or 0 if it cannot be had.
pub fn length_of(fd: c_int) -> u64 {
    // SAFETY: all zeroes is a `stat`, and the call fills it.
    unsafe {
        let mut stat: libc::stat = std::mem::zeroed();
        if libc::fstat(fd, &mut stat) == 0 {
            stat.st_size as u64
        } else {
            0
        }
    }
}

/// Up to `count` bytes of the file from `offset`; none when no notes are being taken.
pub fn bytes_of(fd: c_int, offset: u64, count: usize) -> Vec<u8> {
    if file().is_none() {
        return Vec::new();
    }
    // A file that is only written to cannot be read through its own descriptor.
    let Ok(readable) = File::open(format!("/proc/self/fd/{fd}")) else {
        return Vec::new();
    };
    let mut bytes = vec![0; count];
    let read = std::os::unix::fs::FileExt::read_at(&readable, &mut bytes, offset).unwrap_or(0);
    bytes.truncate(read);
    bytes
}

/// Links the file that a rename is about to replace as `NOTES.NAME`, so that it can be restored.
pub fn keep_replaced(path: &Path) {
    let (Some(notes), Some(name)) = (std::env::var_os("FAULTS_NOTES"), path.file_name()) else {
        return;
    };
    let kept = Path::new(&notes).with_added_extension(name);
    // Usually neither an earlier link nor a replaced file exists.
    let _ = std::fs::remove_file(&kept);
    let _ = std::fs::hard_link(path, kept);
}

/// Appends a note, and then raises the count at the start of the file to include it.
pub fn add(note: &Note<'_>) {
    let Some(file) = file() else { return };
    let name = |path: &Path| path.as_os_str().as_bytes().to_vec();
    let (head, parts) = match note {
        Note::Write {
            path,
            offset,
            length,
            before,
            now,
        } => {
            let path = name(path);
            let head = format!(
                "W {} {offset} {length} {} {}",
                path.len(),
                before.len(),
                now.len()
            );
            (head, [path, before.to_vec(), now.to_vec()])
        }
        Note::Truncate {
            path,
            length,
            to,
            before,
        } => {
            let path = name(path);
            (
                format!("T {} {length} {to} {}", path.len(), before.len()),
                [path, before.to_vec(), Vec::new()],
            )
        }
        Note::Rename { from, to } => {
            let from = name(from);
            let to = name(to);
            (
                format!("R {} {}", from.len(), to.len()),
                [from, to, Vec::new()],
            )
        }
        Note::Sync { path } => {
            let path = name(path);
            (format!("S {}", path.len()), [path, Vec::new(), Vec::new()])
        }
    };

    let mut bytes = head.into_bytes();
    bytes.push(b'\n');
    for part in &parts {
        bytes.extend_from_slice(part);
    }
    bytes.push(b'\n');

    let mut counted = [0; COUNT];
    // Zero, or nothing at all, where no note was ever finished.
    let _ = std::os::unix::fs::FileExt::read_at(file, &mut counted, 0);
    let start = u64::from_le_bytes(counted).max(COUNT as u64);
    if write_at(file, &bytes, start) {
        write_at(file, &(start + bytes.len() as u64).to_le_bytes(), 0);
    }
}

/// Bytes of the count at the start of the file.
const COUNT: usize = 8;

/// Whether all bytes were written.
fn write_at(file: &File, bytes: &[u8], offset: u64) -> bool {
    let mut done = 0;
    while done < bytes.len() {
        let rest = &bytes[done..];
        let at = offset + done as u64;
        // SAFETY: the bytes are there; the system call goes past this shim.
        let wrote = unsafe {
            libc::syscall(
                libc::SYS_pwrite64,
                file.as_raw_fd(),
                rest.as_ptr(),
                rest.len(),
                at,
            )
        };
        if wrote <= 0 {
            return false;
        }
        done += wrote as usize;
    }
    true
}
