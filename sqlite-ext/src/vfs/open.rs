//! Implements `xOpen`: opens stores and their journals, and forwards other files to the parent VFS.

use std::ffi::{CStr, CString, c_char, c_int};
use std::path::PathBuf;

use maniac_disk::Disk;
use maniac_disk::os::{Os, path_from_bytes};
use maniac_sqlite_host::DraftFile;
use maniac_store::TEMPORARY_PREFIX;
use rusqlite::ffi;

use super::busy_handler::BusyHandler;
use super::database::PROCESS;
use super::file::{FileHandle, METHODS, OpenFile, contain};
use super::journal::Journal;
use super::journal_names::{JournalName, database_of};
use super::names::is_journal;
use super::parent::OwnVfs;
use super::private_cache;
use super::temporary::TemporaryFile;
use super::uri::{self, PlainName, Request};
use super::vacuum_into;
use crate::errors::{VfsError, VfsResult, print};
use crate::last_error::{ErrorSlot, report};
use crate::session::Session;

/// The kinds of file that may belong to a store. All others go to the parent VFS.
const STORE_FILES: c_int =
    ffi::SQLITE_OPEN_MAIN_DB | ffi::SQLITE_OPEN_MAIN_JOURNAL | ffi::SQLITE_OPEN_WAL;
/// SQLite creates a super-journal only to commit. Crash recovery opens an existing one.
const NEW_SUPER_JOURNAL: c_int = ffi::SQLITE_OPEN_SUPER_JOURNAL | ffi::SQLITE_OPEN_CREATE;

/// Returns true if `maniac-default` must forward the file: a database that is not a store, or its
/// journal or WAL file.
///
/// # Safety
/// The arguments are those of `xOpen`.
unsafe fn belongs_to_parent<V: OwnVfs>(name: *const c_char, flags: c_int) -> bool {
    // SAFETY: guaranteed by the caller.
    unsafe {
        if !V::FORWARDS_PLAIN_FILES {
            false
        } else if flags & ffi::SQLITE_OPEN_MAIN_DB != 0 {
            !uri::names_a_store(CStr::from_ptr(name).to_bytes())
        } else {
            database_of(name).is_none() && !is_journal::<V>(name)
        }
    }
}

/// Prints and returns the error for a journal whose database is unknown. A VFS on top of ours is
/// refused, because it might withhold the file controls that commit.
fn unknown_journal() -> VfsError {
    let message =
        "cannot write to a store through another VFS, or with a connection from before a fork";
    let error = VfsError::input(message).on_opening();
    print(&error.labelled());
    error
}

pub(crate) unsafe extern "C" fn open<V: OwnVfs>(
    _: *mut ffi::sqlite3_vfs,
    name: *const c_char,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    // SAFETY: the arguments are SQLite's: `file` has szOsFile bytes, and `name` is null or a C
    // string, which has URI parameters if `flags` says so.
    unsafe {
        // SQLite closes a file that has methods even if opening it has failed.
        (*file).pMethods = std::ptr::null();

        // Decide whether the file is ours, and note the start of a commit over several databases.
        // A file without a name is temporary.
        let mut forwards = name.is_null() || flags & STORE_FILES == 0;
        // `contain` converts an error or a panic to a result code, and records its message.
        let code = contain(ErrorSlot::of_thread, || {
            if flags & NEW_SUPER_JOURNAL == NEW_SUPER_JOURNAL && !name.is_null() {
                PROCESS.open_group(CStr::from_ptr(name).to_bytes());
            }
            forwards = forwards || belongs_to_parent::<V>(name, flags);
            Ok(ffi::SQLITE_OK)
        });
        if code != ffi::SQLITE_OK {
            return code;
        }
        if forwards {
            return match (*V::parent()).xOpen {
                Some(open) => open(V::parent(), name, file, flags, out_flags),
                None => ffi::SQLITE_CANTOPEN,
            };
        }
        if flags & ffi::SQLITE_OPEN_WAL != 0 {
            // In exclusive locking mode, SQLite can use a WAL file without shared memory. Its
            // commits would never reach the store, so refuse the file.
            let reason =
                "a store has no separate WAL file; run PRAGMA locking_mode = normal and try again";
            return report(
                VfsError::input(reason).on_opening(),
                &ErrorSlot::of_thread(),
            );
        }

        // Open the file, and fill in its handle.
        let code = contain(ErrorSlot::of_thread, || {
            let is_database = flags & ffi::SQLITE_OPEN_MAIN_DB != 0;
            let mut connection = std::ptr::null_mut();
            let mut journalled = std::ptr::null_mut();
            let opened = if let Some(draft) = DraftFile::take_opening() {
                // A draft has no path, but the record of the resolved name must still be reset.
                private_cache::opened(b"");
                OpenFile::Draft(draft)
            } else if is_database {
                open_branch::<V>(name, flags)?
            } else {
                // This is a rollback journal, which belongs to an open database.
                let database = database_of(name)
                    .ok_or_else(unknown_journal)?
                    .cast::<FileHandle>();
                let journal = journal_for(&*(*database).file)?;
                connection = (*database).connection;
                journalled = (*database).file;
                OpenFile::Journal(journal)
            };
            if !out_flags.is_null() {
                *out_flags = granted_flags(&opened, flags);
            }

            let handle = file.cast::<FileHandle>();
            (*handle).file = Box::into_raw(Box::new(opened));
            (*handle).connection = connection;
            (*handle).journalled = journalled;
            (*handle).was_busy = false;
            (*handle).is_shared = false;
            (*handle).busy_handler = BusyHandler::NONE;
            // This count differs in a forked child, which can thus recognize an inherited file.
            (*handle).forks = Os.forks();
            let journal_name = if is_database {
                Some(JournalName::register(name, file, flags))
            } else {
                None
            };
            // The field is uninitialized, so an assignment would drop garbage.
            (&raw mut (*handle).journal_name).write(journal_name);
            Ok(ffi::SQLITE_OK)
        });
        if code == ffi::SQLITE_OK {
            (*file).pMethods = &raw const METHODS;
        }
        code
    }
}

/// Parses the name of a store, and opens it. SQLite hides the text of an error, so it is printed
/// unless the name has the parameter `quiet`.
///
/// # Safety
/// The arguments are those of `xOpen` for a main database with a name.
unsafe fn open_branch<V: OwnVfs>(name: *const c_char, flags: c_int) -> VfsResult<OpenFile> {
    // SAFETY: guaranteed by the caller. `name` has URI parameters if `flags` says so.
    unsafe {
        let full_name = CStr::from_ptr(name).to_bytes();
        // If URIs are disabled, the parameters are still part of the name.
        let plain = if V::FORWARDS_PLAIN_FILES {
            PlainName::parse(full_name)
        } else {
            None
        };
        let path = plain.as_ref().map_or(full_name, |plain| &plain.path);
        // Remove the suffix that `xFullPathname` may have added against a shared cache.
        let path = PathBuf::from(path_from_bytes(private_cache::opened(path)));

        // SQLite's functions for parameters read before and after the name. As in its own VFS,
        // they get null without this flag, because a host may pass a bare string.
        let uri = if flags & ffi::SQLITE_OPEN_URI != 0 {
            name
        } else {
            std::ptr::null()
        };
        let parameter = |key: &str| {
            if let Some(value) = plain.as_ref().and_then(|plain| plain.parameter(key)) {
                return Some(value);
            }
            let key = CString::new(key).expect("a key without a zero");
            let value = ffi::sqlite3_uri_parameter(uri, key.as_ptr());
            (!value.is_null()).then(|| CStr::from_ptr(value).to_string_lossy().into_owned())
        };
        let mut keys: Vec<String> = (0..)
            .map(|index| ffi::sqlite3_uri_key(uri, index))
            .take_while(|key| !key.is_null())
            .map(|key| CStr::from_ptr(key).to_string_lossy().into_owned())
            .collect();
        if let Some(plain) = &plain {
            keys.extend(plain.parameters().map(|(key, _)| key));
        }

        let opened = Request::new(path, flags, &keys, parameter)
            .and_then(|request| open_request(&request))
            .map_err(VfsError::on_opening);
        if let Err(error) = &opened
            && parameter("quiet").is_none()
        {
            print(&error.labelled());
        }
        opened
    }
}

fn open_request(request: &Request) -> VfsResult<OpenFile> {
    match &request.branch {
        Some(name) if name.starts_with(TEMPORARY_PREFIX) => {
            Ok(OpenFile::Temporary(TemporaryFile::open(request, name)?))
        }
        _ => {
            let session = Session::open(request)?;
            if let Some(warning) = session.database.store().take_opening_warning() {
                crate::errors::print_warning(&warning);
            }
            vacuum_into::note_opened(session.database.store());
            Ok(OpenFile::Database(Box::new(session)))
        }
    }
}

/// Creates the rollback journal of an open database or draft.
fn journal_for(database: &OpenFile) -> VfsResult<Journal> {
    let (store, journalled) = match database {
        OpenFile::Database(session) => (
            session.database.store().clone(),
            session.database.connection.journalled(),
        ),
        // These two kinds commit nothing to a store, so nothing reads their journals' flags.
        OpenFile::Temporary(file) => (file.database.branch().store().clone(), Default::default()),
        OpenFile::Draft(draft) => (draft.pages().base().store().clone(), Default::default()),
        OpenFile::Journal(_) => return Err(unknown_journal()),
    };
    Ok(Journal::new(
        store.spill_directory(),
        store.is_encrypted(),
        journalled,
    ))
}

/// Returns the requested flags, with the access mode that the file really has.
fn granted_flags(opened: &OpenFile, flags: c_int) -> c_int {
    let mode = match opened {
        OpenFile::Database(session) if session.database.connection.is_read_only() => {
            ffi::SQLITE_OPEN_READONLY
        }
        OpenFile::Temporary(file) if file.is_read_only => ffi::SQLITE_OPEN_READONLY,
        _ => ffi::SQLITE_OPEN_READWRITE,
    };
    (flags & !(ffi::SQLITE_OPEN_READONLY | ffi::SQLITE_OPEN_READWRITE)) | mode
}
