//! The calls that POSIX lacks, as Linux has them. `macos.rs` has the same items.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate};

/// The directory that lists the descriptors of this process.
pub(crate) const DESCRIPTORS: &str = "/proc/self/fd";

/// At this nice value, a thread gets a third of the CPU time of a competing thread (sched(7)).
const NICE: i32 = 5;

/// Permanently lowers the scheduling priority of the calling thread. Failures are ignored.
pub fn lower_thread_priority() {
    // SAFETY: none of the calls accesses memory.
    unsafe {
        let thread = libc::gettid() as libc::id_t;
        libc::setpriority(
            libc::PRIO_PROCESS,
            thread,
            libc::getpriority(libc::PRIO_PROCESS, thread) + NICE,
        );
    }
}

/// Returns the kernel's id of the calling thread.
fn thread_id() -> u32 {
    rustix::thread::gettid()
        .as_raw_nonzero()
        .get()
        .unsigned_abs()
}

/// The CPU clock of one thread, which other threads of the process can read.
#[derive(Clone, Copy)]
pub struct ThreadClock(libc::clockid_t);

impl ThreadClock {
    /// Returns the clock of the calling thread, if the system has one.
    pub fn current() -> Option<ThreadClock> {
        let mut clock = 0;
        // SAFETY: the thread exists, and `clock` outlives the call.
        let code = unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &raw mut clock) };
        (code == 0).then_some(ThreadClock(clock))
    }

    /// Returns the CPU time that the thread has used, or `None` after it has ended.
    pub fn read(self) -> Option<Duration> {
        let mut time = libc::timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        // SAFETY: the kernel validates the clock, and `time` outlives the call.
        let code = unsafe { libc::clock_gettime(self.0, &raw mut time) };
        (code == 0).then(|| Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
    }
}

/// Returns true if the calling thread is the main thread of the process.
pub fn is_main_thread() -> bool {
    thread_id() == std::process::id()
}

/// Returns the start time of a process, in clock ticks since boot. Returns `None` if the process
/// does not exist or is a zombie.
pub fn process_start_time(process: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // Fields are numbered as in proc_pid_stat(5). The second is the command name, in parentheses,
    // and may contain any character.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    // `fields` starts at the third field.
    let [state, threads, started] = [3, 20, 22].map(|number| fields.get(number - 3).copied());
    // The state is that of the main thread, so the process is a zombie only without other threads.
    if state == Some("Z") && threads == Some("1") {
        return None;
    }
    started?.parse().ok()
}

/// Returns a UUID that changes at each reboot, or an empty string if it is unknown.
pub fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .map(|text| text.trim().to_string())
        .unwrap_or_default()
}

/// Frees the disk space of `range`, and keeps the length of the file.
pub(crate) fn punch_hole(file: &File, range: Range<u64>) -> io::Result<()> {
    Ok(fallocate(
        file,
        FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
        range.start,
        range.end - range.start,
    )?)
}

/// Returns the type of the file system that has `path`, if it is FUSE or a network file system.
///
/// # Errors
/// Fails if the path cannot be examined.
pub fn nonlocal_file_system(path: &Path) -> io::Result<Option<String>> {
    // The numbers are those of statfs(2) and of stat(1). virtiofs has that of FUSE.
    let name = match rustix::fs::statfs(path)?.f_type as u32 {
        0x6573_5546 => "FUSE",
        0x6969 => "NFS",
        0x517b | 0xfe53_4d42 | 0xff53_4d42 => "SMB",
        0x0102_1997 => "9P",
        0x00c3_6400 => "CephFS",
        0x5346_414f | 0x6b41_4653 => "AFS",
        0x0bd0_0bd0 => "Lustre",
        0x4750_4653 => "GPFS",
        0x0116_1970 => "GFS2",
        0x7461_636f => "OCFS2",
        0x786f_4256 => "vboxsf",
        _ => return Ok(None),
    };
    Ok(Some(name.to_owned()))
}
