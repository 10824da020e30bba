//! Implements `sqlite3_io_methods` for a database and its journal.
//!
//! A file is one of the kinds of [`OpenFile`]. A store's commit does not happen in `xSync`, but in
//! the file controls `SQLITE_FCNTL_SYNC` and `SQLITE_FCNTL_COMMIT_PHASETWO`.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::sync::Once;

use maniac_base::Kind;
use maniac_connection::{ConnectionError, InsertWatch, bytes};
use maniac_disk::Disk;
use maniac_disk::os::{Os, ProcessLocal};
use maniac_sqlite_host::DraftFile;
use rusqlite::ffi;

use super::busy_handler::BusyHandler;
use super::database::{Pragma, lock_level};
use super::journal::Journal;
use super::journal_names::JournalName;
use super::statement::{lock_purpose, runs_vacuum_into, write_counters};
use super::temporary::TemporaryFile;
use super::{vacuum_into, waiting};
use crate::errors::{VfsError, VfsResult, catch_panic, print};
use crate::last_error::{ErrorSlot, report};
use crate::session::Session;

/// The state of a file that this VFS has opened.
pub(crate) enum OpenFile {
    Database(Box<Session>),
    Temporary(TemporaryFile),
    Draft(DraftFile),
    Journal(Journal),
}

impl OpenFile {
    fn insert_watch(&mut self) -> Option<&mut InsertWatch> {
        match self {
            OpenFile::Database(session) => Some(&mut session.database.connection.insert_watch),
            OpenFile::Temporary(file) => Some(&mut file.database.insert_watch),
            OpenFile::Draft(_) | OpenFile::Journal(_) => None,
        }
    }
}

/// This VFS's subclass of `sqlite3_file`.
#[repr(C)]
pub(crate) struct FileHandle {
    base: ffi::sqlite3_file,
    pub file: *mut OpenFile,
    /// Points to SQLite's pointer to the connection that uses the file. Null until
    /// `SQLITE_FCNTL_PDB`.
    pub connection: *mut *mut ffi::sqlite3,
    /// The database of a journal, which SQLite closes after it. Null for any other file.
    pub journalled: *mut OpenFile,
    /// True if a lock failed with `SQLITE_BUSY` and no write lock was granted since.
    pub was_busy: bool,
    /// True if SQLite shares this file with a second connection, which may want another branch.
    pub is_shared: bool,
    pub busy_handler: BusyHandler,
    /// The fork count of the process that opened the file.
    pub forks: u64,
    /// Set for a database.
    pub journal_name: Option<JournalName>,
}

/// Returns true in a forked child of the process that opened the file. The child must neither use
/// nor drop the file's state, whose locks the parent's other threads may have held.
///
/// # Safety
/// `file` was initialized by `open`.
unsafe fn is_inherited(file: *mut ffi::sqlite3_file) -> bool {
    // SAFETY: guaranteed by the caller.
    unsafe { (*file.cast::<FileHandle>()).forks != Os.forks() }
}

/// Returns the error for an inherited file. A process prints it once, since SQLite hides the text.
fn fork_error() -> VfsError {
    static PRINTED: ProcessLocal<Once> = ProcessLocal::new(Once::new);
    let message =
        "the connection was opened before this process forked; open it again in the child";
    let error = VfsError::new(Kind::Misuse, message);
    PRINTED.call_once(|| print(&error.labelled()));
    error
}

/// Returns the state of a file handle, if this VFS opened it.
///
/// # Safety
/// `file` is null, or stays open and is not otherwise used while the result lives.
unsafe fn open_file_of<'a>(file: *mut ffi::sqlite3_file) -> Option<&'a mut OpenFile> {
    // SAFETY: guaranteed by the caller. Only our handles have `METHODS`.
    unsafe {
        if file.is_null() || (*file).pMethods != &raw const METHODS {
            return None;
        }
        Some(&mut *(*file.cast::<FileHandle>()).file)
    }
}

/// Returns the session of a file handle, if that is an ordinary branch.
///
/// # Safety
/// As for [`open_file_of`].
pub(crate) unsafe fn session_of<'a>(file: *mut ffi::sqlite3_file) -> Option<&'a mut Session> {
    // SAFETY: guaranteed by the caller.
    match unsafe { open_file_of(file) }? {
        OpenFile::Database(session) => Some(session),
        _ => None,
    }
}

/// Returns the name of the temporary branch that a file handle has open, if any.
///
/// # Safety
/// `file` is null, or open and not otherwise in use.
pub(crate) unsafe fn temporary_branch_of(file: *mut ffi::sqlite3_file) -> Option<String> {
    // SAFETY: guaranteed by the caller.
    match unsafe { open_file_of(file) }? {
        OpenFile::Temporary(file) => Some(file.database.branch().name().to_owned()),
        _ => None,
    }
}

/// Runs a VFS call. Converts an error or a panic to a result code, and records its message.
pub(crate) fn contain(
    error_slot: impl FnOnce() -> ErrorSlot,
    call: impl FnOnce() -> VfsResult<c_int>,
) -> c_int {
    catch_panic(call).unwrap_or_else(|error| report(error, &error_slot()))
}

/// Runs one call on an open file.
///
/// # Safety
/// `file` is a handle that `open` has filled, as all handles with `METHODS` are.
unsafe fn on_file(
    file: *mut ffi::sqlite3_file,
    call: impl FnOnce(&mut OpenFile) -> VfsResult<c_int>,
) -> c_int {
    // SAFETY: guaranteed by the caller.
    if unsafe { is_inherited(file) } {
        return contain(ErrorSlot::of_thread, || Err(fork_error()));
    }
    // SAFETY: guaranteed by the caller; SQLite uses a file from one thread at a time.
    let (file, connection) = unsafe {
        let handle = file.cast::<FileHandle>();
        (&mut *(*handle).file, (*handle).connection)
    };
    // SAFETY: the connection pointer is valid while the file is open.
    contain(|| unsafe { ErrorSlot::of(connection) }, || call(file))
}

/// Returns the connection that uses a file, or null if SQLite has not reported it yet.
///
/// # Safety
/// `file` was initialized by `open`.
unsafe fn connection_of(file: *mut ffi::sqlite3_file) -> *mut ffi::sqlite3 {
    // SAFETY: guaranteed by the caller. The connection pointer is valid while the file is open.
    unsafe {
        let connection = (*file.cast::<FileHandle>()).connection;
        if connection.is_null() {
            std::ptr::null_mut()
        } else {
            *connection
        }
    }
}

/// Converts an error of the journal's spill file.
fn spill_error(error: std::io::Error) -> VfsError {
    let is_full = error.kind() == std::io::ErrorKind::StorageFull;
    let (kind, code) = if is_full {
        (Kind::Full, ffi::SQLITE_FULL)
    } else {
        (Kind::Unavailable, ffi::SQLITE_IOERR)
    };
    VfsError {
        kind,
        code,
        message: format!("cannot spill the rollback journal to disk: {error}"),
    }
}

pub(crate) static METHODS: ffi::sqlite3_io_methods = {
    // SAFETY: a zeroed method table is valid, with every method `None`.
    let mut methods: ffi::sqlite3_io_methods = unsafe { std::mem::zeroed() };
    // Version 1 has no shared memory, so SQLite uses a rollback journal instead of a WAL.
    methods.iVersion = 1;
    methods.xClose = Some(close);
    methods.xRead = Some(read);
    methods.xWrite = Some(write);
    methods.xTruncate = Some(truncate);
    methods.xSync = Some(sync);
    methods.xFileSize = Some(file_size);
    methods.xLock = Some(lock);
    methods.xUnlock = Some(unlock);
    methods.xCheckReservedLock = Some(check_reserved_lock);
    methods.xFileControl = Some(file_control);
    methods.xSectorSize = Some(sector_size);
    methods.xDeviceCharacteristics = Some(device_characteristics);
    methods
};

unsafe extern "C" fn close(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: `file` was initialized by `open`.
    if unsafe { is_inherited(file) } {
        // Leak the state, which a forked child must not drop.
        return ffi::SQLITE_OK;
    }
    contain(ErrorSlot::of_thread, || {
        // SAFETY: `file` was initialized by `open`.
        unsafe { (*file.cast::<FileHandle>()).journal_name = None };
        // SAFETY: `open` leaked the box into the handle, and SQLite closes a file once.
        let file = unsafe { Box::from_raw((*file.cast::<FileHandle>()).file) };
        if let OpenFile::Database(session) = *file {
            session.close();
        }
        Ok(ffi::SQLITE_OK)
    })
}

unsafe extern "C" fn read(
    file: *mut ffi::sqlite3_file,
    out: *mut c_void,
    amount: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: SQLite passes a writable buffer of `amount` bytes.
    let out = unsafe { std::slice::from_raw_parts_mut(out.cast::<u8>(), amount as usize) };
    let offset = offset as u64;
    // SAFETY: `file` is open, so its connection is too.
    unsafe {
        let connection = connection_of(file);
        on_file(file, |file| {
            let is_complete = match file {
                OpenFile::Database(session) => {
                    let checked = session
                        .database
                        .connection
                        .check_read(offset, &|| lock_purpose(connection));
                    session.explain(checked.map_err(VfsError::from))?;
                    // A page may have to be downloaded, which an interrupt of this connection ends.
                    let read = waiting::read_for(connection, || {
                        session.database.connection.read(out, offset)
                    });
                    if read.is_err() && waiting::is_interrupted(connection) {
                        return Ok(ffi::SQLITE_INTERRUPT);
                    }
                    read?
                }
                OpenFile::Temporary(file) => {
                    let read = waiting::read_for(connection, || {
                        file.run(|database| database.read(out, offset))
                    });
                    if read.is_err() && waiting::is_interrupted(connection) {
                        return Ok(ffi::SQLITE_INTERRUPT);
                    }
                    read?
                }
                OpenFile::Draft(draft) => {
                    bytes::read(&*draft.pages(), out, offset).map_err(ConnectionError::from)?
                }
                OpenFile::Journal(journal) => {
                    let count = journal.read(out, offset as usize).map_err(spill_error)?;
                    // SQLite requires zeroes after a short read.
                    out[count..].fill(0);
                    count == out.len()
                }
            };
            Ok(if is_complete {
                ffi::SQLITE_OK
            } else {
                ffi::SQLITE_IOERR_SHORT_READ
            })
        })
    }
}

unsafe extern "C" fn write(
    file: *mut ffi::sqlite3_file,
    bytes: *const c_void,
    amount: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: SQLite passes a buffer of `amount` bytes.
    let bytes = unsafe { std::slice::from_raw_parts(bytes.cast::<u8>(), amount as usize) };
    let offset = offset as u64;
    // SAFETY: `file` was initialized by `open`. SQLite makes no call on a database while it writes
    // that database's journal.
    unsafe {
        let connection = connection_of(file);
        let journalled = (*file.cast::<FileHandle>()).journalled;
        on_file(file, |file| {
            match file {
                OpenFile::Database(session) => session.database.connection.write(bytes, offset)?,
                OpenFile::Temporary(file) => file.run(|database| database.write(bytes, offset))?,
                OpenFile::Draft(draft) => draft.pages().write(bytes, offset)?,
                OpenFile::Journal(journal) => {
                    if let Some(watch) = journalled.as_mut().and_then(OpenFile::insert_watch) {
                        watch.observe(write_counters(connection));
                    }
                    journal.write(bytes, offset as usize).map_err(spill_error)?
                }
            }
            Ok(ffi::SQLITE_OK)
        })
    }
}

unsafe extern "C" fn truncate(file: *mut ffi::sqlite3_file, size: i64) -> c_int {
    // SAFETY: `file` was initialized by `open`.
    unsafe {
        on_file(file, |file| {
            match file {
                OpenFile::Database(session) => session.database.connection.truncate(size as u64)?,
                OpenFile::Temporary(file) => file.run(|database| database.truncate(size as u64))?,
                OpenFile::Draft(draft) => draft.pages().truncate(size as u64),
                OpenFile::Journal(journal) => journal.truncate(size as usize),
            }
            Ok(ffi::SQLITE_OK)
        })
    }
}

/// Does nothing. The file controls of a commit provide the durability that `PRAGMA synchronous`
/// asks for.
unsafe extern "C" fn sync(_: *mut ffi::sqlite3_file, _: c_int) -> c_int {
    ffi::SQLITE_OK
}

unsafe extern "C" fn file_size(file: *mut ffi::sqlite3_file, size: *mut i64) -> c_int {
    // SAFETY: `file` was initialized by `open`, and `size` is writable.
    unsafe {
        on_file(file, |file| {
            *size = match file {
                OpenFile::Database(session) => session.database.connection.size()? as i64,
                OpenFile::Temporary(file) => file.run(|database| database.size())? as i64,
                OpenFile::Draft(draft) => bytes::length(&*draft.pages()) as i64,
                OpenFile::Journal(journal) => journal.len() as i64,
            };
            Ok(ffi::SQLITE_OK)
        })
    }
}

unsafe extern "C" fn lock(file: *mut ffi::sqlite3_file, level: c_int) -> c_int {
    // SAFETY: `file` is open, so its connection is too.
    unsafe {
        let connection = connection_of(file);
        let is_shared = (*file.cast::<FileHandle>()).is_shared;
        let code = on_file(file, |file| {
            if is_shared {
                let message = "SQLite's shared cache is not supported: branches of one store would share their pages; open the \
                               store with cache=private";
                return Err(VfsError::input(message).on_opening());
            }
            // Drafts and journals are private, and need no lock.
            let is_vacuum_into =
                || level == ffi::SQLITE_LOCK_SHARED && runs_vacuum_into(connection);
            if let OpenFile::Temporary(file) = file {
                vacuum_into::check(file.database.branch().store(), is_vacuum_into)?;
                file.run(|database| database.lock(lock_level(level)))?;
            }
            if let OpenFile::Database(session) = file {
                vacuum_into::check(session.database.store(), is_vacuum_into)?;
                let locked = session.lock(
                    level,
                    (!connection.is_null()).then(|| connection.addr()),
                    &|| lock_purpose(connection),
                );
                if locked.as_ref().is_err_and(VfsError::is_busy)
                    && waiting::is_interrupted(connection)
                {
                    // With `SQLITE_BUSY`, the busy handler would keep waiting.
                    return Ok(ffi::SQLITE_INTERRUPT);
                }
                session.explain(locked)?;
            }
            if level == ffi::SQLITE_LOCK_RESERVED
                && let Some(watch) = file.insert_watch()
            {
                watch.begin(write_counters(connection));
            }
            Ok(ffi::SQLITE_OK)
        });

        // Once a retry has the write lock, the earlier `SQLITE_BUSY` is no longer an error.
        let handle = &mut *file.cast::<FileHandle>();
        handle.was_busy |= (code & 0xff) == ffi::SQLITE_BUSY;
        if handle.was_busy && code == ffi::SQLITE_OK && level >= ffi::SQLITE_LOCK_RESERVED {
            handle.was_busy = false;
            ErrorSlot::of(handle.connection).clear_busy();
        }
        code
    }
}

unsafe extern "C" fn unlock(file: *mut ffi::sqlite3_file, level: c_int) -> c_int {
    // SAFETY: `file` was initialized by `open`.
    if unsafe { is_inherited(file) } {
        return ffi::SQLITE_OK;
    }
    // SAFETY: `file` was initialized by `open`.
    unsafe {
        let connection = connection_of(file);
        on_file(file, |file| {
            if let OpenFile::Temporary(file) = file {
                file.database.unlock(lock_level(level));
            }
            // A ticket means that the write lock was refused. The busy handler's sleep then waits
            // in the queue.
            if let OpenFile::Database(session) = file
                && let Some(ticket) = session.database.unlock(level)
            {
                waiting::record_ticket(ticket, connection);
            }
            Ok(ffi::SQLITE_OK)
        })
    }
}

/// Always reports false. SQLite uses this to detect hot journals, and a store has none.
unsafe extern "C" fn check_reserved_lock(_: *mut ffi::sqlite3_file, out: *mut c_int) -> c_int {
    // SAFETY: SQLite passes a writable `out`.
    unsafe { *out = 0 };
    ffi::SQLITE_OK
}

unsafe extern "C" fn file_control(
    file: *mut ffi::sqlite3_file,
    op: c_int,
    argument: *mut c_void,
) -> c_int {
    // SAFETY: `file` was initialized by `open`, and `argument` has the type documented for `op`.
    unsafe {
        if op == ffi::SQLITE_FCNTL_HAS_MOVED {
            // SQLite also asks this when it closes an inherited file, which is no error. So answer
            // before `on_file` can refuse the call.
            return ffi::SQLITE_NOTFOUND;
        }
        if op == ffi::SQLITE_FCNTL_BUSYHANDLER {
            (*file.cast::<FileHandle>()).busy_handler = *argument.cast::<BusyHandler>();
            return ffi::SQLITE_OK;
        }
        if op == ffi::SQLITE_FCNTL_PDB {
            // SQLite sends this for each connection that opens the file. A second call is the only
            // sign of a shared cache.
            let handle = &mut *file.cast::<FileHandle>();
            handle.is_shared = !handle.connection.is_null();
            handle.connection = argument.cast();
            return ffi::SQLITE_OK;
        }

        let connection = (*file.cast::<FileHandle>()).connection;
        let busy_handler = (*file.cast::<FileHandle>()).busy_handler;
        let counters = || write_counters(connection_of(file));
        on_file(file, |file| match (file, op) {
            (OpenFile::Database(session), ffi::SQLITE_FCNTL_SYNC) => {
                // This is the first phase of a commit. It names a super-journal if several
                // databases commit together.
                let super_journal = argument.cast::<c_char>().cast_const();
                let super_journal =
                    (!super_journal.is_null()).then(|| CStr::from_ptr(super_journal).to_bytes());
                session.database.connection.insert_watch.end(counters());
                let committed = busy_handler.during(|| session.database.commit(super_journal));
                session.explain(committed)?;
                Ok(ffi::SQLITE_OK)
            }
            (OpenFile::Database(session), ffi::SQLITE_FCNTL_COMMIT_PHASETWO) => {
                let committed = busy_handler.during(|| session.database.finish_commit());
                session.explain(committed)?;
                Ok(ffi::SQLITE_OK)
            }
            (OpenFile::Database(session), ffi::SQLITE_FCNTL_OVERWRITE) => {
                // Only VACUUM sends this. The backup API replaces the pages without it.
                session.database.connection.begin_vacuum();
                Ok(ffi::SQLITE_OK)
            }
            (OpenFile::Database(session), ffi::SQLITE_FCNTL_PRAGMA) => {
                let autocommit =
                    connection.is_null() || ffi::sqlite3_get_autocommit(*connection) != 0;
                pragma(connection, argument.cast(), |name, value| {
                    session.database.pragma(name, value, autocommit)
                })
            }
            (OpenFile::Database(session), ffi::SQLITE_FCNTL_LOCKSTATE) => {
                *argument.cast::<c_int>() = session.database.level();
                Ok(ffi::SQLITE_OK)
            }
            (OpenFile::Temporary(file), ffi::SQLITE_FCNTL_COMMIT_PHASETWO) => {
                file.database.insert_watch.end(counters());
                file.run(|database| database.commit())
                    .map_err(VfsError::in_second_phase)?;
                Ok(ffi::SQLITE_OK)
            }
            (OpenFile::Temporary(file), ffi::SQLITE_FCNTL_PRAGMA) => {
                pragma(connection, argument.cast(), |name, value| {
                    file.pragma(name, value)
                })
            }
            (OpenFile::Temporary(file), ffi::SQLITE_FCNTL_LOCKSTATE) => {
                *argument.cast::<c_int>() = file.database.level() as c_int;
                Ok(ffi::SQLITE_OK)
            }
            (_, ffi::SQLITE_FCNTL_VFSNAME) => {
                *argument.cast::<*mut c_char>() = host_string("maniac");
                Ok(ffi::SQLITE_OK)
            }
            _ => Ok(ffi::SQLITE_NOTFOUND),
        })
    }
}

/// Handles `SQLITE_FCNTL_PRAGMA`. Returns `SQLITE_NOTFOUND` to have SQLite execute the pragma.
///
/// # Safety
/// `texts` is that control's argument, and `connection` is the field of the file's handle.
unsafe fn pragma(
    connection: *mut *mut ffi::sqlite3,
    texts: *mut *mut c_char,
    respond: impl FnOnce(&str, Option<&str>) -> VfsResult<Pragma>,
) -> VfsResult<c_int> {
    // The first element of `texts` takes the result or the error message.
    const NAME: usize = 1;
    const VALUE: usize = 2;

    // SAFETY: guaranteed by the caller.
    unsafe {
        let text = |index: usize| {
            let text = *texts.add(index);
            (!text.is_null()).then(|| CStr::from_ptr(text).to_string_lossy().into_owned())
        };
        let name = text(NAME).unwrap_or_default();
        let value = text(VALUE);
        let (code, answer) = match respond(&name, value.as_deref()) {
            Ok(Pragma::Unhandled) => return Ok(ffi::SQLITE_NOTFOUND),
            Ok(Pragma::Ignored) => {
                // A pragma that the VFS handles always has a result column, which drivers do not
                // expect here. SQLite therefore executes it, with its own copy of the value
                // emptied.
                **texts.add(VALUE) = 0;
                return Ok(ffi::SQLITE_NOTFOUND);
            }
            Ok(Pragma::Row(answer)) => (ffi::SQLITE_OK, answer),
            Err(error) => (error.code, ErrorSlot::of(connection).record(error)),
        };
        *texts = host_string(&answer);
        Ok(code)
    }
}

/// Copies text into a C string that SQLite will free. Returns null if allocation fails.
fn host_string(text: &str) -> *mut c_char {
    // SAFETY: the allocation holds the bytes and the terminating zero.
    unsafe {
        let out = ffi::sqlite3_malloc64(text.len() as u64 + 1).cast::<u8>();
        if !out.is_null() {
            std::ptr::copy_nonoverlapping(text.as_ptr(), out, text.len());
            *out.add(text.len()) = 0;
        }
        out.cast()
    }
}

unsafe extern "C" fn sector_size(_: *mut ffi::sqlite3_file) -> c_int {
    512
}

unsafe extern "C" fn device_characteristics(_: *mut ffi::sqlite3_file) -> c_int {
    ffi::SQLITE_IOCAP_SAFE_APPEND
        | ffi::SQLITE_IOCAP_SEQUENTIAL
        | ffi::SQLITE_IOCAP_POWERSAFE_OVERWRITE
}
