//! Refuses a `VACUUM INTO` that would copy an encrypted store as plain text.
//!
//! SQLite opens the copy, and then locks the source on the same thread. The copy may belong to
//! another VFS, so the source asks whether the thread's last store is a fitting one.

use std::cell::RefCell;
use std::sync::{Arc, Weak};

use maniac_base::Version;
use maniac_store::Store;

use crate::errors::{VfsError, VfsResult, print};

thread_local! {
    static LAST_OPENED: RefCell<Weak<Store>> = const { RefCell::new(Weak::new()) };
}

/// Notes that this thread has opened a store, which may be the copy of the next `VACUUM INTO`.
pub(crate) fn note_opened(store: &Arc<Store>) {
    LAST_OPENED.set(Arc::downgrade(store));
}

/// Fails if a statement that begins to read `source` is such a `VACUUM INTO`.
pub(crate) fn check(source: &Store, is_vacuum_into: impl FnOnce() -> bool) -> VfsResult<()> {
    let is_empty = |store: &Store| store.last_written() == Version(0);
    if !source.is_encrypted() || is_empty(source) || !is_vacuum_into() {
        return Ok(());
    }
    let copy = LAST_OPENED.with_borrow(Weak::upgrade);
    if copy.is_some_and(|copy| copy.is_encrypted() && is_empty(&copy)) {
        return Ok(());
    }
    let error = VfsError::input(
        "VACUUM INTO would copy an encrypted store as plain text: remove the empty copy, and name a key, as in \
         'file:copy.maniac?keyfile=shop.key'. For a plain file, call maniac_export",
    )
    .on_opening();
    // SQLite shows only the text of the result code.
    print(&error.labelled());
    Err(error)
}
