//! Protects the host from `SIGPIPE`.

use std::mem::MaybeUninit;
use std::ptr;

/// Blocks `SIGPIPE` in the calling thread, so that a write to a closed connection returns an error.
/// By default, the signal would terminate a host such as `sqlite3`.
pub fn ignore_broken_pipes() {
    let mut signals = MaybeUninit::uninit();
    // SAFETY: `sigemptyset` initialises the set before the other calls read it.
    unsafe {
        libc::sigemptyset(signals.as_mut_ptr());
        libc::sigaddset(signals.as_mut_ptr(), libc::SIGPIPE);
        // This cannot fail with valid arguments.
        libc::pthread_sigmask(libc::SIG_BLOCK, signals.as_ptr(), ptr::null_mut());
    }
}
