//! Runs SQL on a [`Draft`] of a snapshot. Nothing is committed to the store.

use std::cell::Cell;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use maniac_store::{Draft, Snapshot};
use rusqlite::OpenFlags;

use crate::connection::Connection;
use crate::error::{HostError, Result};

thread_local! {
/// The draft that this thread is opening. No URI can name it, so the VFS takes it from here.
    static OPENING: Cell<Option<DraftFile>> = const { Cell::new(None) };
}

/// A draft that the VFS presents as a database file.
#[derive(Clone)]
pub struct DraftFile(Arc<Mutex<Draft>>);

impl DraftFile {
    /// Returns the draft that this thread is opening, if any. The VFS calls this in `xOpen`.
    pub fn take_opening() -> Option<DraftFile> {
        OPENING.try_with(Cell::take).ok().flatten()
    }

    /// Returns the pages.
    pub fn pages(&self) -> MutexGuard<'_, Draft> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens a connection whose `main` is a new draft of `snapshot`.
    pub(crate) fn open(snapshot: &Snapshot) -> Result<(Connection, DraftFile)> {
        let file = DraftFile(Arc::new(Mutex::new(Draft::new(snapshot))));
        OPENING.set(Some(file.clone()));
        let flags = OpenFlags::default() | OpenFlags::SQLITE_OPEN_PRIVATE_CACHE;
        // The path is a placeholder, because the VFS takes the draft from `OPENING`.
        let db = rusqlite::Connection::open_with_flags("file:/draft?vfs=maniac", flags);
        OPENING.set(None);
        Ok((db?.into(), file))
    }
}

/// Returns a draft of `snapshot` with the changes of `edit`, which runs in a transaction. The
/// connection lacks the application's functions, collations and modules.
///
/// # Errors
/// Fails if `edit` fails, or if a page cannot be read or spilled.
pub fn edit_draft<E: From<HostError>>(
    snapshot: &Snapshot,
    edit: impl FnOnce(&Connection) -> std::result::Result<(), E>,
) -> std::result::Result<Snapshot, E> {
    let (db, file) = DraftFile::open(snapshot)?;
    db.execute_batch("PRAGMA foreign_keys = OFF; BEGIN")
        .map_err(HostError::from)?;
    edit(&db)?;
    db.execute_batch("COMMIT").map_err(HostError::from)?;
    drop(db);
    // The pages are behind a shared mutex, so swap an empty draft in to take them out.
    let draft = std::mem::replace(&mut *file.pages(), Draft::new(snapshot));
    Ok(draft.finish())
}
