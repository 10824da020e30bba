//! Finds the threads of this process that sleep in `poll` on one socket, and ends such a wait.

use std::ffi::{CStr, c_void};
use std::fs;

use crate::os::peek;

#[cfg(target_arch = "x86_64")]
const POLL: libc::c_long = libc::SYS_poll;
#[cfg(not(target_arch = "x86_64"))]
const POLL: libc::c_long = libc::SYS_ppoll;

/// One uninterrupted wait. Two observations are equal only if the thread has not woken in between.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SocketWait {
    /// The waiting thread; see [`crate::os::thread_id`].
    pub thread: u32,
    /// The address to which the socket is connected or connecting, as opaque bytes.
    pub peer: Vec<u8>,
    socket: i32,
    stack: usize,
    sleeps: u64,
}

impl SocketWait {
    /// Returns the waits of all threads. It is empty if `/proc` does not show system calls.
    pub fn all() -> Vec<SocketWait> {
        let threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
        threads.filter_map(|entry| SocketWait::of(entry.file_name().to_str()?.parse().ok()?)).collect()
    }

    /// Returns the wait of one thread, if it is waiting.
    pub fn of(thread: u32) -> Option<SocketWait> {
        let read = |name| fs::read_to_string(format!("/proc/self/task/{thread}/{name}")).ok();
        // The format is that of proc_pid_syscall(5).
        let call = read("syscall")?;
        let (number, registers) = call.trim_end().split_once(" 0x")?;
        let registers: Vec<usize> = registers.split(" 0x").flat_map(|hex| usize::from_str_radix(hex, 16)).collect();
        let [descriptors, 1, _, _, _, _, stack, _] = registers[..] else { return None };
        // A process that was stopped resumes its `poll` under another number.
        if ![POLL, libc::SYS_restart_syscall].contains(&number.parse().ok()?) {
            return None;
        }
        let socket = i32::from_ne_bytes(peek(descriptors)?);
        let peer = peer_address(socket)?;
        let status = read("status")?;
        let sleeps = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
        Some(SocketWait { thread, peer, socket, stack, sleeps: sleeps.trim().parse().ok()? })
    }

    /// Returns true if the innermost stack frames refer to a shared library whose file name starts
    /// with `prefix`.
    pub fn is_in_library(&self, prefix: &str) -> bool {
        let Some(frames) = peek::<256>(self.stack) else { return false };
        frames.as_chunks().0.iter().any(|word| {
            // SAFETY: `dladdr` only compares the address. On success, it returns a file name that
            // ends with NUL, or null.
            unsafe {
                let mut found: libc::Dl_info = std::mem::zeroed();
                if libc::dladdr(usize::from_ne_bytes(*word) as *const c_void, &mut found) == 0
                    || found.dli_fname.is_null()
                {
                    return false;
                }
                let path = CStr::from_ptr(found.dli_fname).to_string_lossy();
                path.rsplit('/').next().is_some_and(|name| name.starts_with(prefix))
            }
        })
    }

    /// Shuts the socket down and returns true, unless the wait has ended. The thread sees a
    /// connection that its peer has closed, and still owns the descriptor.
    pub fn disconnect(&self) -> bool {
        // SAFETY: the call accesses no memory, and closes no descriptor.
        SocketWait::of(self.thread).as_ref() == Some(self)
            && unsafe { libc::shutdown(self.socket, libc::SHUT_RDWR) } == 0
    }
}

fn peer_address(socket: i32) -> Option<Vec<u8>> {
    let mut address = [0_u8; size_of::<libc::sockaddr_storage>()];
    let (buffer, mut length) = (address.as_mut_ptr(), address.len() as libc::socklen_t);
    // SAFETY: the buffer holds any address, so `length` never exceeds its size.
    let is_known = unsafe {
        // Only SO_PEERNAME answers while the socket is connecting. It needs the exact length.
        libc::getpeername(socket, buffer.cast(), &mut length) == 0
            || libc::getsockname(socket, buffer.cast(), &mut length) == 0
                && libc::getsockopt(socket, libc::SOL_SOCKET, libc::SO_PEERNAME, buffer.cast(), &mut length) == 0
    };
    address.get(..length as usize).filter(|_| is_known).map(<[u8]>::to_vec)
}
