//! Reports changes to files, with inotify(7).

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::Errno;

use crate::os::{Change, Interest, WatchId};

/// An event is four 32-bit words (watch, mask, cookie, length) and a name that is padded with NULs.
const EVENT_HEADER: usize = 16;
const MAX_EVENT: usize = EVENT_HEADER + 256;

/// An ordered queue of changes. Consecutive equal changes are reported as one.
pub struct ChangeQueue(OwnedFd);

impl ChangeQueue {
    /// Creates a queue without watches.
    ///
    /// # Errors
    /// Fails if the user has reached `fs.inotify.max_user_instances`.
    pub fn new() -> io::Result<ChangeQueue> {
        Ok(ChangeQueue(inotify::init(
            CreateFlags::CLOEXEC | CreateFlags::NONBLOCK,
        )?))
    }

    /// Starts watching a path.
    ///
    /// # Errors
    /// Fails if the path is unreadable, or the user has reached `fs.inotify.max_user_watches`.
    pub fn watch(&self, path: &Path, interest: Interest) -> io::Result<WatchId> {
        let names = WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE;
        let flags = match interest {
            Interest::All => {
                names | WatchFlags::MODIFY | WatchFlags::CLOSE_WRITE | WatchFlags::EXCL_UNLINK
            }
            Interest::Creations => WatchFlags::CREATE,
            Interest::Closes => WatchFlags::CLOSE_WRITE,
            Interest::NextWrite => WatchFlags::MODIFY | WatchFlags::ONESHOT,
        };
        // Replacing the mask of an existing watch would clear it briefly, and lose changes. So add
        // to it.
        Ok(WatchId(inotify::add_watch(
            &self.0,
            path,
            flags | WatchFlags::MASK_ADD,
        )?))
    }

    /// Stops watching.
    pub fn unwatch(&self, watch: WatchId) {
        // The kernel has already removed the watch of a deleted file.
        let _ = inotify::remove_watch(&self.0, watch.0);
    }

    /// Passes each queued change to `visit` with the file's name, without waiting. Returns false if
    /// later changes have been lost, as when the queue has overflowed.
    pub fn read(&self, mut visit: impl FnMut(WatchId, &OsStr, Change)) -> bool {
        let mut buffer = [0; 4096];
        let mut is_complete = true;
        loop {
            let length = match rustix::io::read(&self.0, &mut buffer) {
                Ok(length) => length,
                // `AGAIN` means that the queue is empty. Any other error may hide changes.
                Err(error) => return is_complete && error == Errno::AGAIN,
            };
            let mut rest = &buffer[..length];
            while let Some((header, payload)) = rest.split_first_chunk::<EVENT_HEADER>() {
                // The header has the watch, the event's mask, a cookie that pairs renames, and the
                // length of the name with its padding of NULs.
                let [watch, mask, _, padded] =
                    std::array::from_fn(|n| u32::from_ne_bytes(header.as_chunks().0[n]));
                let name = payload[..padded as usize]
                    .split(|byte| *byte == 0)
                    .next()
                    .unwrap_or_default();
                rest = &payload[padded as usize..];
                if mask & libc::IN_Q_OVERFLOW != 0 {
                    is_complete = false;
                }
                if !is_complete {
                    // Drain the queue without reporting the changes after the gap.
                    continue;
                }
                let change = match mask & libc::IN_ALL_EVENTS {
                    libc::IN_CREATE => Change::Created,
                    libc::IN_DELETE => Change::Removed,
                    libc::IN_MOVED_FROM | libc::IN_MOVED_TO => Change::Renamed,
                    libc::IN_MODIFY => Change::Written,
                    libc::IN_CLOSE_WRITE => Change::Closed,
                    _ => continue,
                };
                visit(WatchId(watch as i32), OsStr::from_bytes(name), change);
            }
            // Another event would have fitted, so the queue is empty.
            if length + MAX_EVENT <= buffer.len() {
                return is_complete;
            }
        }
    }

    /// Sleeps until one of the queues has a change, or `timeout` expires. It may return early.
    pub fn wait<const N: usize>(queues: [&ChangeQueue; N], timeout: Option<Duration>) {
        let mut polled = queues.map(|queue| libc::pollfd {
            fd: queue.0.as_raw_fd(),
            events: libc::POLLIN,
            revents: 0,
        });
        // SAFETY: the array has `N` elements, and outlives the call.
        unsafe {
            libc::poll(
                polled.as_mut_ptr(),
                N as _,
                timeout.map_or(-1, |timeout| timeout.as_millis() as _),
            )
        };
    }
}
