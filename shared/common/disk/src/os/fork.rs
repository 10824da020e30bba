//! Detects forks, and prevents a child from inheriting its parent's file locks.
//!
//! An open-file-description lock is shared with forked children, so a child could hold it after the
//! parent has died. The child therefore closes each lock file's descriptor before `fork` returns.
//! It never uses that number again, because a daemon soon gives it to a file of its own.

use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering::SeqCst};

/// Incremented in the child at each fork.
static FORKS: AtomicU64 = AtomicU64::new(0);
/// The numbers of forks that this process has begun and finished.
static BEGUN: AtomicU64 = AtomicU64::new(0);
static FINISHED: AtomicU64 = AtomicU64::new(0);
/// The descriptors to close in a child. Free entries hold `NONE`.
static FILES: boxcar::Vec<AtomicI32> = boxcar::Vec::new();
const NONE: RawFd = -1;

extern "C" fn before() {
    BEGUN.fetch_add(1, SeqCst);
}

extern "C" fn in_parent() {
    FINISHED.fetch_add(1, SeqCst);
}

/// Runs in the child. It must be async-signal-safe, so it uses only atomics and `close`.
extern "C" fn in_child() {
    FORKS.fetch_add(1, SeqCst);
    // Forks that other threads have begun will never finish in the child.
    FINISHED.store(BEGUN.load(SeqCst), SeqCst);
    for (_, file) in FILES.iter() {
        let fd = file.swap(NONE, SeqCst);
        if fd != NONE {
            // SAFETY: a listed descriptor is open. Its `ForkSafeFile` neither uses nor closes it in
            // this process.
            unsafe { libc::close(fd) };
        }
    }
}

/// Registers functions that the forking thread runs before and after each fork.
///
/// # Panics
/// Panics if the process is out of memory.
pub fn at_fork(before: extern "C" fn(), in_parent: extern "C" fn(), in_child: extern "C" fn()) {
    // SAFETY: the extensions are never unloaded, and libc unregisters the handlers of a library
    // that is.
    let code = unsafe { libc::pthread_atfork(Some(before), Some(in_parent), Some(in_child)) };
    assert_eq!(code, 0, "no memory for the fork handlers");
}

/// Makes [`forks`] count from now on. It takes no lock, which a child could inherit. Threads that
/// race therefore register the handlers several times, which is harmless.
pub(super) fn count_forks() {
    static IS_COUNTING: AtomicBool = AtomicBool::new(false);
    if !IS_COUNTING.load(SeqCst) {
        at_fork(before, in_parent, in_child);
        IS_COUNTING.store(true, SeqCst);
    }
}

/// Returns a counter that differs between a parent and its child. It is cheaper than `getpid`.
pub(super) fn forks() -> u64 {
    FORKS.load(SeqCst)
}

/// A file whose locks forked children do not inherit. Release the locks before dropping it: a child
/// that is forked during the drop would keep them.
pub(super) struct ForkSafeFile {
    file: ManuallyDrop<File>,
    index: usize,
    /// The fork count of the process that has the descriptor.
    forks: u64,
}

impl ForkSafeFile {
    /// Opens a file with `open`. If that races with a fork, the file goes to `discard`, and `open`
    /// is called again.
    pub(crate) fn open(
        open: impl Fn() -> io::Result<File>,
        discard: fn(ForkSafeFile),
    ) -> io::Result<ForkSafeFile> {
        count_forks();
        loop {
            let begun = BEGUN.load(SeqCst);
            let file = open()?;
            let listed = ForkSafeFile {
                index: list(file.as_raw_fd()),
                file: ManuallyDrop::new(file),
                forks: forks(),
            };
            // If another thread forked meanwhile, its child may have the unlisted descriptor, so
            // retry.
            if BEGUN.load(SeqCst) == begun && FINISHED.load(SeqCst) == begun {
                return Ok(listed);
            }
            discard(listed);
            std::thread::yield_now();
        }
    }

    /// Returns the file. Fails in a forked child.
    pub(crate) fn file(&self) -> io::Result<&File> {
        if self.forks == forks() {
            Ok(&self.file)
        } else {
            Err(io::Error::from_raw_os_error(libc::EBADF))
        }
    }

    /// Returns the descriptor. In a forked child, it is one on which each system call fails.
    pub(crate) fn fd(&self) -> RawFd {
        self.file().map_or(NONE, File::as_raw_fd)
    }
}

/// Adds a descriptor to `FILES`, in a free entry if there is one, and returns its index.
fn list(fd: RawFd) -> usize {
    for (index, entry) in FILES.iter() {
        if entry.compare_exchange(NONE, fd, SeqCst, SeqCst).is_ok() {
            return index;
        }
    }
    FILES.push(AtomicI32::new(fd))
}

impl Drop for ForkSafeFile {
    fn drop(&mut self) {
        // In a forked child, `in_child` has already closed the descriptor.
        if self.forks == forks() {
            // Unlist the descriptor before it is closed, because its number may then be reused.
            FILES[self.index].store(NONE, SeqCst);
            // SAFETY: the field is not used again.
            unsafe { ManuallyDrop::drop(&mut self.file) };
        }
    }
}
