//! Information about processes and threads, and control over the calling thread.

use std::ffi::{CStr, c_void};
use std::fs;
use std::io::Read;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Signal, getpid, getppid, set_parent_process_death_signal};
use rustix::time::{ClockId, clock_gettime};

/// At this nice value, a thread gets a third of the CPU time of a competing thread (sched(7)).
const NICE: i32 = 5;

/// Permanently lowers the scheduling priority of the calling thread. Failures are ignored.
pub fn lower_thread_priority() {
    // SAFETY: none of the calls accesses memory.
    unsafe {
        let thread = libc::gettid() as libc::id_t;
        libc::setpriority(libc::PRIO_PROCESS, thread, libc::getpriority(libc::PRIO_PROCESS, thread) + NICE);
    }
}

/// Asks for the shortest time slice, with which the calling thread preempts others when it wakes.
/// Its share of the CPU is unchanged. Linux before 6.12 ignores the request (sched_setattr(2)).
pub fn shorten_time_slice() {
    const SLICE_NS: u64 = 100_000;
    // SAFETY: the structure consists of integers, has the given size, and outlives both calls.
    unsafe {
        let mut attributes: libc::sched_attr = std::mem::zeroed();
        if libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size_of_val(&attributes), 0) == 0 {
            attributes.sched_runtime = SLICE_NS;
            libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0);
        }
    }
}

/// Returns the CPU time that the calling thread has used.
pub fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// The CPU clock of one thread, which other threads of the process can read.
#[derive(Clone, Copy)]
pub struct ThreadClock(libc::clockid_t);

impl ThreadClock {
    /// Returns the clock of the calling thread, if the system has one.
    pub fn current() -> Option<ThreadClock> {
        let mut clock = 0;
        // SAFETY: the thread exists, and `clock` outlives the call.
        (unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &raw mut clock) } == 0)
            .then_some(ThreadClock(clock))
    }

    /// Returns the CPU time that the thread has used, or `None` after it has ended.
    pub fn read(self) -> Option<Duration> {
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: the kernel validates the clock, and `time` outlives the call.
        (unsafe { libc::clock_gettime(self.0, &raw mut time) } == 0)
            .then(|| Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
    }
}

/// Returns true if the calling thread is the main thread of the process.
pub fn is_main_thread() -> bool {
    // SAFETY: both calls only return an id. On Linux, the main thread has the id of its process.
    unsafe { libc::syscall(libc::SYS_gettid) == libc::c_long::from(libc::getpid()) }
}

/// Registers a function that runs when the process exits normally.
pub fn at_exit(hook: extern "C" fn()) {
    // SAFETY: an `extern "C"` function cannot unwind. The extensions are never unloaded, so the
    // function still exists when the process exits.
    unsafe { libc::atexit(hook) };
}

/// Makes the kernel kill the command's process when the thread that has started it ends.
pub fn end_with_parent(command: &mut Command) -> &mut Command {
    let parent = getpid();
    let request = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        if getppid() == Some(parent) { Ok(()) } else { Err(rustix::io::Errno::SRCH.into()) }
    };
    // SAFETY: the closure only makes system calls, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(request) }
}

/// Makes a process the kernel's first choice when memory runs out. Failures are ignored.
pub fn prefer_for_oom_kill(process: u32) {
    let _ = fs::write(format!("/proc/{process}/oom_score_adj"), "1000");
}

/// Returns a new descriptor for standard error. Writing to it takes no lock, and cannot reach a
/// database file if the host later closes descriptor 2 and that number is reused.
///
/// # Errors
/// Fails if standard error is closed, or if the process has no descriptors left.
pub fn duplicate_stderr() -> std::io::Result<fs::File> {
    std::io::stderr().as_fd().try_clone_to_owned().map(fs::File::from)
}

/// Returns the address of a global symbol of this process, or `None` if it is not defined.
pub fn find_symbol(name: &CStr) -> Option<*mut c_void> {
    // SAFETY: the name ends with NUL.
    let found = unsafe { libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr()) };
    (!found.is_null()).then_some(found)
}

/// Copies a few bytes of this process's memory. Returns `None` if they are not mapped.
pub fn peek<const N: usize>(address: usize) -> Option<[u8; N]> {
    let ((mut reader, writer), mut bytes) = (std::io::pipe().ok()?, [0; N]);
    // SAFETY: the kernel validates the address, and fails with EFAULT.
    let written = unsafe { libc::write(writer.as_raw_fd(), address as *const c_void, N) };
    (written == N as isize && reader.read_exact(&mut bytes).is_ok()).then_some(bytes)
}

/// Returns the host name and the boot id, separated by a space. An unknown part is empty.
///
/// The boot id distinguishes machines of the same name, and reboots of one machine.
pub fn host_id() -> String {
    format!("{} {}", read_trimmed("/proc/sys/kernel/hostname"), boot_id())
}

pub(super) fn boot_id() -> String {
    read_trimmed("/proc/sys/kernel/random/boot_id")
}

fn read_trimmed(path: &str) -> String {
    fs::read_to_string(path).map(|text| text.trim().to_string()).unwrap_or_default()
}

/// Returns the start time of a process, in clock ticks since boot. Returns `None` if the process
/// does not exist or is a zombie.
pub fn process_start_time(process: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // Fields are numbered as in proc_pid_stat(5). The second is the command name, in parentheses,
    // and may contain any character.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let [state, threads, started] = [3, 20, 22].map(|number| fields.get(number - 3).copied());
    started.filter(|_| (state, threads) != (Some("Z"), Some("1")))?.parse().ok()
}
