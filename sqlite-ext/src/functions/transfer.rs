//! Imports and exports plain SQLite files, and backs up whole stores.

use std::path::Path;
use std::time::{Duration, Instant};

use maniac_base::{BranchId, Kind, Version};
use maniac_sqlite_host::Connection;
use maniac_sqlite_host::private_connection::branch_uri;
use maniac_store::StoreError;
use rusqlite::backup::{Backup, StepResult};
use rusqlite::{OpenFlags, ffi};

use super::call::Call;
use super::progress::ProgressDisplay;
use crate::errors::{VfsError, VfsResult};
use crate::last_error::{id_of, with_vfs_message};
use crate::vfs::{self, Database};

/// The number of pages copied between checks for an interrupt.
const PAGES_PER_STEP: i32 = 4096;
/// The longest wait for another writer between checks for an interrupt.
const MAX_BUSY_WAIT: Duration = Duration::from_secs(1);
/// The pause before an import tries again to lock the branch.
const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Replaces the branch's content with a plain file in one commit, and returns its version. Waits up
/// to the busy timeout for other writers.
pub(crate) fn import(call: &Call<'_>) -> VfsResult<i64> {
    let path = &call.get::<String>(0)?;
    if !call.db.is_autocommit() {
        return Err(VfsError::input(
            "maniac_import cannot run inside a transaction",
        ));
    }
    let timeout = call.db.busy_timeout_setting()?;
    check_is_path(path)?;
    let store = &call.store()?;
    let (branch, is_writing) =
        call.with_database(|database| Ok((database.branch(), database.has_write_transaction())))?;
    if is_writing {
        let message =
            "maniac_import cannot run inside a statement that writes; call it with SELECT";
        return Err(VfsError::input(message));
    }
    if Path::new(path).is_dir() {
        let message = format!(
            "{path} is a directory, not an SQLite file: open it as a store, and maniac_export it to one"
        );
        return Err(VfsError::input(message));
    }

    let from = open_file(path)?;
    // Hold a read transaction, or the backup would restart whenever another process writes the
    // file.
    begin_read(&from)
        .map_err(|error| with_context(path, "cannot be read as a SQLite database", error))?;
    let mut to = open_branch(&branch_uri(store, branch)?)?;
    check_page_size(&from, path, i64::from(store.page_size()))?;

    // An empty store becomes no more accessible than the file whose content it gets.
    if store.branch_head(BranchId::MAIN)? == Version(0) {
        let file = Path::new(path);
        let stat = store
            .disk()
            .stat(file)
            .map_err(StoreError::io(file, "look at"))?;
        store.permissions().restrict_to(file, stat.access)?;
    }

    let import_error = |error| with_context("the import of", path, error);
    to.busy_timeout(timeout.min(MAX_BUSY_WAIT))
        .map_err(import_error)?;
    // On a failure, report the VFS's own message instead of SQLite's general I/O error.
    with_vfs_message(id_of(&to), || {
        copy(&from, &mut to, timeout, &call.should_continue())
    })
    .map_err(import_error)?;
    drop(to);
    Ok(store.branch_head(branch)?.0 as i64)
}

/// Begins a transaction, and reads the schema so that it takes its snapshot now.
fn begin_read(db: &Connection) -> rusqlite::Result<()> {
    db.execute_batch("BEGIN")?;
    db.query_row("SELECT count(*) FROM sqlite_schema", (), |row| {
        row.get::<_, i64>(0)
    })?;
    Ok(())
}

/// Fails unless a file has the store's page size. A store without pages accepts any size.
fn check_page_size(file: &Connection, path: &str, store_page_size: i64) -> VfsResult<()> {
    let file_page_size: i64 = file
        .query_row("PRAGMA page_size", (), |row| row.get(0))
        .map_err(|error| with_context(path, "page size", error))?;
    if store_page_size != 0 && store_page_size != file_page_size {
        let message = format!(
            "{path} has pages of {file_page_size} bytes, this store has pages of \
             {store_page_size}: import into a new store, or run PRAGMA \
             page_size={store_page_size}; VACUUM on a copy of the file first"
        );
        return Err(VfsError::input(message));
    }
    Ok(())
}

/// Writes this connection's snapshot to a new plain file, and returns its size in bytes.
pub(crate) fn export(call: &Call<'_>) -> VfsResult<i64> {
    let path = &call.get::<String>(0)?;
    let store = call.store()?;
    check_is_path(path)?;
    // Joining gives a bare file name a parent too.
    let folder = Path::new(".")
        .join(path)
        .parent()
        .and_then(|folder| folder.canonicalize().ok());
    if folder.is_some_and(|folder| folder.starts_with(store.path())) {
        return Err(VfsError::input(format!(
            "{path} is inside the store; choose another path"
        )));
    }
    if Path::new(path).symlink_metadata().is_ok() {
        let message = format!("{path} exists already; choose another name, or remove it first");
        return Err(VfsError::new(Kind::Exists, message));
    }
    call.check_has_not_written()?;
    // SQLite would take the log of an earlier database of this name for the new file's.
    let leftovers = ["-wal", "-shm", "-journal"].map(|suffix| format!("{path}{suffix}"));
    if let Some(leftover) = leftovers
        .iter()
        .find(|leftover| Path::new(leftover).exists())
    {
        let message = format!(
            "{leftover} would corrupt the exported file: choose another name, or move it away"
        );
        return Err(VfsError::new(Kind::Exists, message));
    }

    let snapshot = call.with_database(Database::snapshot)?;
    let bytes =
        maniac_connection::export(&snapshot, Path::new(path), &mut call.progress("exported"))?;
    Ok(bytes as i64)
}

/// Copies the whole store, and returns the latest version in the copy.
pub(crate) fn backup(call: &Call<'_>) -> VfsResult<i64> {
    let path: String = call.get(0)?;
    call.check_has_not_written()?;
    let store = call.store()?;
    // A stopped node has not received the later commits, so its backup would silently lack them.
    // Refuse the backup unless the node can catch up.
    let read_level = call.with_database(|database| Ok(database.connection.read_level()))?;
    if read_level.catch_up(&store).is_err() {
        return Err(maniac_store::StoreError::Unconfirmed {
            path: store.path().to_owned(),
            version: store.head(),
        }
        .into());
    }
    let version = store
        .backup()
        .create(Path::new(&path), &mut call.progress("backed up"))?;
    Ok(version.0 as i64)
}

/// Rejects names that SQLite would interpret as a temporary database or a URI.
pub(crate) fn check_is_path(path: &str) -> VfsResult<()> {
    if path.is_empty() || path == ":memory:" || path.starts_with("file:") {
        return Err(VfsError::input(format!(
            "'{path}' is not a path: give a file name, such as 'shop.db'"
        )));
    }
    Ok(())
}

/// Opens a plain file for reading. It names the platform's VFS, in case ours is the default.
fn open_file(path: &str) -> VfsResult<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    rusqlite::Connection::open_with_flags_and_vfs(path, flags, vfs::platform_name().as_c_str())
        .map(Connection::from)
        .map_err(|error| with_context(path, "cannot be opened", error))
}

/// Opens a connection to a store URI.
fn open_branch(uri: &str) -> VfsResult<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE
        | OpenFlags::SQLITE_OPEN_URI
        | OpenFlags::SQLITE_OPEN_PRIVATE_CACHE
        | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    rusqlite::Connection::open_with_flags(uri, flags)
        .map(Connection::from)
        .map_err(|error| with_context(uri, "cannot be opened", error))
}

/// Copies all pages with SQLite's backup API. Retries a locked database until `timeout` has passed.
fn copy(
    from: &Connection,
    to: &mut Connection,
    timeout: Duration,
    should_continue: &dyn Fn() -> bool,
) -> rusqlite::Result<()> {
    let page_size: u32 = from.pragma_query_value(None, "page_size", |row| row.get(0))?;
    let backup = Backup::new(from, to)?;
    let began = Instant::now();
    let reporter = ProgressDisplay::new("imported");
    while should_continue() {
        match backup.step(PAGES_PER_STEP)? {
            StepResult::Done => return Ok(()),
            StepResult::More => {}
            // One of the two databases is locked.
            _ if began.elapsed() < timeout => std::thread::sleep(BUSY_RETRY_INTERVAL),
            _ => {
                let message =
                    "database is locked: try again later, or wait with PRAGMA busy_timeout";
                return Err(rusqlite::Error::SqliteFailure(
                    ffi::Error::new(ffi::SQLITE_BUSY),
                    Some(message.into()),
                ));
            }
        }
        let progress = backup.progress();
        let bytes = |pages: i32| pages.max(0) as u64 * u64::from(page_size);
        reporter.report(
            bytes(progress.pagecount - progress.remaining),
            bytes(progress.pagecount),
        );
    }
    Err(rusqlite::Error::SqliteFailure(
        ffi::Error::new(ffi::SQLITE_INTERRUPT),
        Some("interrupted".into()),
    ))
}

fn with_context(what: &str, how: &str, error: rusqlite::Error) -> VfsError {
    VfsError::from(error).context(format!("{what} {how}"))
}
