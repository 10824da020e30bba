//! Reads two facts that DuckDB's C API does not report: whether a caller is in a transaction, and
//! whether the application still holds a database instance.
//!
//! Neither layout is assumed. Each is located by an experiment in the running host, and is reported
//! as unknown if the experiment fails. Nothing is written, and the search reads through the kernel,
//! so a wrong address cannot crash the host. See docs/design/jobs.md#exits.

#![allow(unsafe_code)]

use std::sync::atomic::{AtomicU32, Ordering};

use libduckdb_sys as ffi;
use maniac_disk::os::peek;

pub(crate) const WORD: usize = size_of::<usize>();
/// The part of a client context that is searched, in bytes.
const CONTEXT_BYTES: usize = 1024;

/// Reads a pointer through the kernel. Returns `None` if the address is not mapped.
pub(crate) fn pointer_at(address: usize) -> Option<usize> {
    peek(address).map(usize::from_ne_bytes)
}

/// The address of the client context of the connection that has bound a call.
#[derive(Clone, Copy, Debug)]
pub struct Caller(usize);

impl Caller {
    /// # Safety
    /// `info` is a valid bind info.
    pub(super) unsafe fn of(info: ffi::duckdb_bind_info) -> Caller {
        // SAFETY: a bind info begins with a pointer. What that points to is read with `peek` only.
        Caller(unsafe { info.cast::<usize>().read() })
    }

    pub(super) fn address(self) -> usize {
        self.0
    }

    /// Returns the offsets that may hold the auto-commit flag, which is false while the connection
    /// is in an explicit transaction. They are those after a pointer to the context.
    pub fn flag_offsets(self) -> impl Iterator<Item = usize> {
        (WORD..CONTEXT_BYTES)
            .step_by(WORD)
            .filter(move |offset| pointer_at(self.0.wrapping_add(offset - WORD)) == Some(self.0))
    }

    /// Returns the byte at `offset` in the client context, or `None` if it is unreadable.
    pub fn byte_at(self, offset: usize) -> Option<u8> {
        peek(self.0.wrapping_add(offset)).map(u8::from_ne_bytes)
    }
}

/// The address of the reference count of a database instance.
#[derive(Clone, Copy)]
pub(crate) struct References(usize);

impl References {
    /// Locates the count by watching it while `connect` opens `connections` connections. Returns
    /// its address, or `None` if that is not confirmed, and the result of `connect`.
    pub(super) fn locate<T>(
        database: ffi::duckdb_database,
        connections: usize,
        connect: impl FnOnce() -> T,
    ) -> (Option<References>, T) {
        // The counts of Apple's libc++ start at zero. The experiment would not notice that, so the
        // count is reported as unknown there.
        if cfg!(target_os = "macos") {
            return (None, connect());
        }
        // The handle points to an object that holds a shared pointer to the instance. Its second
        // word points to the control block, whose second word should be the count.
        let control_block =
            pointer_at(database as usize).and_then(|object| pointer_at(object.wrapping_add(WORD)));
        let address = control_block
            .map(|block| block.wrapping_add(WORD))
            .filter(|address| address % WORD == 0);
        let count = || peek(address?).map(|bytes| u32::from_ne_bytes(bytes) as usize);

        let before = count();
        let connected = connect();
        let after = count();
        // Each connection holds one reference, so the right word has grown by exactly their number.
        let is_confirmed = before.is_some_and(|before| after == Some(before + connections));
        if !is_confirmed {
            return (None, connected);
        }
        (address.map(References), connected)
    }

    /// Returns the number of connections and handles that keep the instance alive.
    ///
    /// # Safety
    /// A connection to the instance is open.
    pub(super) unsafe fn count(self) -> usize {
        // SAFETY: `locate` has confirmed the address, and the connection keeps it allocated.
        unsafe { AtomicU32::from_ptr(self.0 as *mut u32) }.load(Ordering::Relaxed) as usize
    }
}
