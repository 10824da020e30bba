//! The facilities that have no portable equivalent. Their types have no values.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::os::{Change, Interest, WatchId};

/// An ordered queue of changes to files. kqueue merges events and loses their order, so it could
/// not prove that a capture has missed nothing.
pub enum ChangeQueue {}

#[allow(
    missing_docs,
    clippy::missing_errors_doc,
    reason = "there is no value on which to call the methods"
)]
impl ChangeQueue {
    /// # Errors
    /// Always returns `Unsupported`.
    pub fn new() -> io::Result<ChangeQueue> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub fn watch(&self, _: &Path, _: Interest) -> io::Result<WatchId> {
        match *self {}
    }

    pub fn unwatch(&self, _: WatchId) {}

    pub fn read(&self, _: impl FnMut(WatchId, &OsStr, Change)) -> bool {
        match *self {}
    }

    pub fn wait<const N: usize>(_: [&ChangeQueue; N], _: Option<Duration>) {}
}

/// A file in another descriptor table. Without one, all descriptors stay parked.
pub(crate) enum IsolatedFile {}

impl IsolatedFile {
    pub(crate) fn open(_: &Path) -> io::Result<Option<IsolatedFile>> {
        Ok(None)
    }

    pub(crate) fn with<T>(&self, _: impl FnOnce(&File) -> io::Result<T>) -> io::Result<T> {
        match *self {}
    }
}

/// Leaves the writeback to the final fsync.
pub(crate) fn start_writeback(_: &File, _: Range<u64>) -> io::Result<()> {
    Ok(())
}

/// Leaves the time slice to the scheduler.
pub fn shorten_time_slice() {}

/// Leaves the command unchanged. Only Linux can signal a child when its parent ends.
pub fn end_with_parent(command: &mut Command) -> &mut Command {
    command
}

/// Leaves the choice of a victim to the kernel.
pub fn prefer_for_oom_kill(_: u32) {}

/// Leaves freed memory to the allocator.
pub fn release_free_memory() {}

/// Trusts every local user, because POSIX does not name the owner of a TCP connection.
pub fn is_foreign_peer(_: SocketAddr, _: SocketAddr) -> bool {
    false
}
