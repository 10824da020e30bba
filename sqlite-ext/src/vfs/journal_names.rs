//! Finds the database file that a journal belongs to.
//!
//! `sqlite3_database_file_object` follows a pointer that SQLite keeps before the name. A host that
//! calls `xOpen` itself, such as a VFS written with APSW, passes a copy of the name, before which
//! lies arbitrary memory. SQLite's own names are therefore recognized by their addresses first.

use std::collections::BTreeSet;
use std::ffi::{CStr, c_char, c_int};

use maniac_disk::os::ProcessLocal;
use parking_lot::Mutex;
use rusqlite::ffi;

/// For each open database, the addresses of its journal's name and of its file.
static NAMES: ProcessLocal<Mutex<BTreeSet<(usize, usize)>>> = ProcessLocal::new(Mutex::default);

/// Keeps the name of a database's journal known until it is dropped.
pub(crate) struct JournalName((usize, usize));

impl JournalName {
    /// Records the address at which SQLite keeps the name of this database's journal.
    ///
    /// # Safety
    /// The arguments are those of `xOpen` for a main database with a name.
    pub(crate) unsafe fn register(
        name: *const c_char,
        file: *mut ffi::sqlite3_file,
        flags: c_int,
    ) -> JournalName {
        // SAFETY: guaranteed by the caller. A name with `SQLITE_OPEN_URI` is SQLite's own.
        let journal = unsafe {
            if flags & ffi::SQLITE_OPEN_URI == 0 {
                // One zero ends the name, and another its empty list of parameters.
                name.addr() + CStr::from_ptr(name).count_bytes() + 2
            } else {
                ffi::sqlite3_filename_journal(name).addr()
            }
        };
        NAMES.lock().insert((journal, file.addr()));
        JournalName((journal, file.addr()))
    }
}

impl Drop for JournalName {
    fn drop(&mut self) {
        NAMES.lock().remove(&self.0);
    }
}

/// Returns the journal's database file, if this process opened it directly in our VFS.
///
/// # Safety
/// `journal` was passed to the running `xOpen`.
pub(crate) unsafe fn database_of(journal: *const c_char) -> Option<*mut ffi::sqlite3_file> {
    let names = NAMES.lock();
    let mut candidates = names
        .range((journal.addr(), 0)..=(journal.addr(), usize::MAX))
        .peekable();
    // An unknown address may be a copy of the name, and must not be passed to SQLite.
    candidates.peek()?;
    // SAFETY: the name is at the address where SQLite keeps it for an open database.
    let database = unsafe { ffi::sqlite3_database_file_object(journal) };
    candidates
        .any(|(_, file)| *file == database.addr())
        .then_some(database)
}
