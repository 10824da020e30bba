//! Gives each connection its own page cache, even if it asks for SQLite's shared cache.
//!
//! SQLite shares a cache among connections whose paths are equal, without regard to `branch=` or
//! `at=`. In shared-cache mode it calls `xFullPathname` twice before `xOpen`: `sqlite3BtreeOpen`
//! searches for a cache by the first result, and `sqlite3PagerOpen` names the new cache by the
//! second. The second result gets a trailing slash here, so no search finds that cache. If a cache
//! is shared nevertheless, `xLock` refuses to use it.

use std::cell::Cell;
use std::ffi::CStr;
use std::hash::{DefaultHasher, Hash, Hasher};

thread_local! {
    /// A hash of the address and text of the name that this thread has resolved but not opened.
    static RESOLVED: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Records a call of `xFullPathname` for a store, and returns what to append to its path.
pub(crate) fn suffix(name: &CStr) -> &'static [u8] {
    let mut hasher = DefaultHasher::new();
    (name.as_ptr(), name).hash(&mut hasher);
    let call = Some(hasher.finish());
    if RESOLVED.get() == call {
        // This is the second call for the same name.
        RESOLVED.set(None);
        b"/"
    } else {
        RESOLVED.set(call);
        b""
    }
}

/// Records a call of `xOpen` for a store, and returns its path without the suffix.
pub(crate) fn opened(path: &[u8]) -> &[u8] {
    RESOLVED.set(None);
    path.strip_suffix(b"/")
        .filter(|path| !path.is_empty())
        .unwrap_or(path)
}
