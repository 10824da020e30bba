//! Information about processes and threads, and control over the calling thread.

use std::collections::BTreeSet;
use std::ffi::{CStr, c_void};
use std::fs;
use std::io::Read;
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Returns the CPU time that the calling thread has used.
pub fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime)
        .try_into()
        .unwrap_or_default()
}

/// Returns a path by which this process can open a pipe again, while it is open.
pub fn path_of_pipe(pipe: &std::io::PipeWriter) -> String {
    format!("/dev/fd/{}", pipe.as_raw_fd())
}

/// Returns the paths of the files that the process has mapped, such as its libraries. Returns
/// `None` on a system without `/proc`.
pub fn mapped_files() -> Option<BTreeSet<String>> {
    let maps = fs::read("/proc/self/maps").ok()?;
    let maps = String::from_utf8_lossy(&maps);
    let paths = maps
        .lines()
        .filter_map(|line| Some(&line[line.find('/')?..]));
    Some(paths.map(str::to_owned).collect())
}

/// Registers a function that runs when the process exits normally.
pub fn at_exit(hook: extern "C" fn()) {
    // SAFETY: an `extern "C"` function cannot unwind. The extensions are never unloaded, so the
    // function still exists when the process exits.
    unsafe { libc::atexit(hook) };
}

/// Moves a writable file away from the descriptors 0 to 2, which are free if the host has closed
/// its standard streams. Anything that it prints would otherwise overwrite the file. SQLite takes
/// the same precaution ("How To Corrupt An SQLite Database File", section 1.1).
pub(super) fn avoid_standard_streams(file: fs::File) -> std::io::Result<fs::File> {
    // `try_clone` chooses a descriptor of at least 3.
    if file.as_raw_fd() > libc::STDERR_FILENO {
        Ok(file)
    } else {
        file.try_clone()
    }
}

/// Returns a new descriptor for standard error. Writing to it takes no lock, and cannot reach
/// another file if the host later closes descriptor 2 and that number is reused.
///
/// # Errors
/// Fails if standard error is closed, or if the process has no descriptors left.
pub fn duplicate_stderr() -> std::io::Result<fs::File> {
    std::io::stderr()
        .as_fd()
        .try_clone_to_owned()
        .map(fs::File::from)
}

/// Returns the address of a global symbol of this process, or `None` if it is not defined.
pub fn find_symbol(name: &CStr) -> Option<*mut c_void> {
    // SAFETY: the name ends with NUL.
    let address = unsafe { libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr()) };
    (!address.is_null()).then_some(address)
}

/// Copies a few bytes of this process's memory. Returns `None` if they are not mapped.
pub fn peek<const N: usize>(address: usize) -> Option<[u8; N]> {
    // Copy through a pipe, so that an invalid address causes an error instead of a crash.
    let (mut reader, writer) = std::io::pipe().ok()?;
    let mut bytes = [0; N];
    // SAFETY: the kernel validates the address, and fails with EFAULT.
    let written = unsafe { libc::write(writer.as_raw_fd(), address as *const c_void, N) };
    (written == N as isize && reader.read_exact(&mut bytes).is_ok()).then_some(bytes)
}
