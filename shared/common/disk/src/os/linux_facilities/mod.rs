//! Facilities that only Linux has. `../portable/` has the same items for other systems.

mod inotify;
mod isolated;
mod socket_name;
mod tcp_peer;

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use rustix::process::{Signal, getpid, getppid, set_parent_process_death_signal};
use rustix::thread::futex;

pub use inotify::ChangeQueue;
pub(crate) use isolated::IsolatedFile;
pub(crate) use socket_name::SocketName;
pub use tcp_peer::is_foreign_peer;

/// A bulk write starts the writeback after each window of this size.
const WRITEBACK_BYTES: u64 = 4 << 20;

/// Sleeps on a futex while `word` has `value`, at most for `timeout`. It may return early.
pub(crate) fn wait(word: &AtomicU32, value: u32, timeout: Duration) {
    let timeout = futex::Timespec {
        tv_sec: timeout.as_secs().min(i64::MAX as u64) as i64,
        tv_nsec: i64::from(timeout.subsec_nanos()) as _,
    };
    // After any error (timeout, interrupt, changed value), the caller checks again.
    let _ = futex::wait(word, futex::Flags::empty(), value, Some(&timeout));
}

/// Wakes up to `count` threads that sleep on `word`. Returns true if there was one.
pub(crate) fn wake(word: &AtomicU32, count: u32) -> bool {
    // If this fails, the waiters wake up at their timeouts.
    futex::wake(word, futex::Flags::empty(), count).is_ok_and(|woken| woken > 0)
}

/// If the `written` bytes complete a window, waits for the previous window and starts this one.
pub(crate) fn start_writeback(file: &File, written: Range<u64>) -> io::Result<()> {
    let windows = written.end / WRITEBACK_BYTES;
    if windows == written.start / WRITEBACK_BYTES {
        return Ok(());
    }
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE;
    let length = (windows * WRITEBACK_BYTES) as i64;
    // SAFETY: the descriptor is open, and the call takes no pointers.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), 0, length, flags) } == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    if error.kind() == io::ErrorKind::Unsupported {
        return Ok(());
    }
    // The kernel reports an error only once. The later fsync would miss it, so return it now.
    Err(error)
}

/// Asks for the shortest time slice, with which the calling thread preempts others when it wakes.
/// Its share of the CPU is unchanged. Linux before 6.12 ignores the request (sched_setattr(2)).
pub fn shorten_time_slice() {
    const SLICE_NS: u64 = 100_000;
    // SAFETY: the structure consists of integers, has the given size, and outlives both calls.
    unsafe {
        let mut attributes: libc::sched_attr = std::mem::zeroed();
        // In both calls, the first 0 selects the calling thread, and the last means no flags.
        if libc::syscall(
            libc::SYS_sched_getattr,
            0,
            &raw mut attributes,
            size_of_val(&attributes),
            0,
        ) == 0
        {
            attributes.sched_runtime = SLICE_NS;
            libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0);
        }
    }
}

/// Makes the kernel kill the command's process when the thread that has started it ends.
pub fn end_with_parent(command: &mut Command) -> &mut Command {
    let parent = getpid();
    let request = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // The parent may have ended before the request, and then no signal would come.
        if getppid() == Some(parent) {
            Ok(())
        } else {
            Err(rustix::io::Errno::SRCH.into())
        }
    };
    // SAFETY: the closure only makes system calls, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(request) }
}

/// Makes a process the kernel's first choice when memory runs out. Failures are ignored.
pub fn prefer_for_oom_kill(process: u32) {
    // 1000 is the highest adjustment (proc_pid_oom_score_adj(5)).
    let _ = fs::write(format!("/proc/{process}/oom_score_adj"), "1000");
}

/// Returns the memory that glibc's allocator has kept after `free` to the system. Other C libraries
/// do so by themselves.
pub fn release_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes no pointers, and affects no memory that is in use.
    unsafe {
        libc::malloc_trim(0);
    }
}
