//! The calls that POSIX lacks, as macOS has them. `linux.rs` has the same items.

use std::ffi::CStr;
use std::fs::File;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;
use std::{io, mem, ptr};

/// The directory that lists the descriptors of this process.
pub(crate) const DESCRIPTORS: &str = "/dev/fd";

/// Permanently lowers the scheduling priority of the calling thread. Failures are ignored.
pub fn lower_thread_priority() {
    // SAFETY: the call accesses no memory.
    unsafe { libc::pthread_set_qos_class_self_np(libc::qos_class_t::QOS_CLASS_UTILITY, 0) };
}

/// Returns the Mach port of the calling thread.
fn thread_id() -> u32 {
    // SAFETY: the thread exists. The call adds no reference to the port.
    unsafe { libc::pthread_mach_thread_np(libc::pthread_self()) }
}

/// The CPU clock of one thread, which other threads of the process can read.
#[derive(Clone, Copy)]
pub struct ThreadClock(libc::mach_port_t);

impl ThreadClock {
    /// Returns the clock of the calling thread, if the system has one.
    pub fn current() -> Option<ThreadClock> {
        Some(ThreadClock(thread_id()))
    }

    /// Returns the CPU time that the thread has used, or `None` after it has ended.
    pub fn read(self) -> Option<Duration> {
        let flavor = libc::THREAD_BASIC_INFO as _;
        let mut words = libc::THREAD_BASIC_INFO_COUNT;
        // SAFETY: the structure consists of `words` integers, and the kernel validates the port.
        let info = unsafe {
            let mut info: libc::thread_basic_info = mem::zeroed();
            (libc::thread_info(self.0, flavor, (&raw mut info).cast(), &mut words) == 0)
                .then_some(info)?
        };
        let duration = |time: libc::time_value_t| {
            Duration::new(time.seconds as u64, time.microseconds as u32 * 1000)
        };
        Some(duration(info.user_time) + duration(info.system_time))
    }
}

/// Returns true if the calling thread is the main thread of the process.
pub fn is_main_thread() -> bool {
    // SAFETY: the call accesses no memory.
    unsafe { libc::pthread_main_np() == 1 }
}

/// Returns the start time of a process, in microseconds since the Unix epoch. Returns `None` if the
/// process does not exist, is a zombie, or may not be inspected.
pub fn process_start_time(process: u32) -> Option<u64> {
    let process = process.try_into().ok()?;
    let size = size_of::<libc::proc_bsdinfo>() as _;
    // SAFETY: the structure consists of integers, and has `size` bytes.
    let info = unsafe {
        let mut info: libc::proc_bsdinfo = mem::zeroed();
        (libc::proc_pidinfo(
            process,
            libc::PROC_PIDTBSDINFO,
            0,
            (&raw mut info).cast(),
            size,
        ) == size)
            .then_some(info)?
    };
    (info.pbi_status != libc::SZOMB)
        .then(|| info.pbi_start_tvsec * 1_000_000 + info.pbi_start_tvusec)
}

/// Returns a UUID that changes at each reboot, or an empty string if it is unknown.
pub fn boot_id() -> String {
    let mut text = [0_u8; 64];
    let name = c"kern.bootsessionuuid";
    let mut length = text.len();
    // SAFETY: the name ends with NUL, and the buffer has `length` bytes. A failure leaves it empty.
    unsafe {
        libc::sysctlbyname(
            name.as_ptr(),
            text.as_mut_ptr().cast(),
            &mut length,
            ptr::null_mut(),
            0,
        )
    };
    CStr::from_bytes_until_nul(&text)
        .map(|id| id.to_string_lossy().into_owned())
        .unwrap_or_default()
}

/// macOS frees only whole blocks (fcntl(2)), so the rest of the range is overwritten.
pub(crate) fn punch_hole(file: &File, range: Range<u64>) -> io::Result<()> {
    let block = rustix::fs::fstatvfs(file)?.f_frsize;
    let start = range.start.next_multiple_of(block).min(range.end);
    let end = (range.end / block * block).max(start);
    let hole = libc::fpunchhole_t {
        fp_flags: 0,
        reserved: 0,
        fp_offset: start as _,
        fp_length: (end - start) as _,
    };
    // SAFETY: the descriptor is open, and `hole` outlives the call.
    if start < end && unsafe { libc::fcntl(file.as_raw_fd(), libc::F_PUNCHHOLE, &hole) } == -1 {
        return Err(io::Error::last_os_error());
    }
    // These are the partial blocks before and after the hole.
    for edge in [range.start..start, end..range.end] {
        let zeroes = vec![0; (edge.end - edge.start) as usize];
        crate::File::write_all_at(file, &zeroes, edge.start)?;
    }
    Ok(())
}

/// Returns the type of the file system that has `path`, if it is FUSE or a network file system.
///
/// # Errors
/// Fails if the path cannot be examined.
pub fn nonlocal_file_system(path: &Path) -> io::Result<Option<String>> {
    let stat = rustix::fs::statfs(path)?;
    let name: String = stat
        .f_fstypename
        .iter()
        .map(|byte| char::from(*byte as u8))
        .take_while(|c| *c != '\0')
        .collect();
    // A volume of macFUSE may declare itself local.
    Ok((stat.f_flags & libc::MNT_LOCAL as u32 == 0 || name.contains("fuse")).then_some(name))
}
