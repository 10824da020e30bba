//! Makes an operation atomic, whether or not the user has a transaction open.

use rusqlite::Connection;

use super::temp_triggers::TempTriggers;
use crate::errors::{VfsError, VfsResult};
use crate::last_error::{id_of, with_vfs_message};

/// A transaction, or a savepoint in the user's transaction. It rolls back unless committed.
pub struct Atomic<'c> {
    db: &'c Connection,
    savepoint: bool,
    done: bool,
    temp_triggers: Option<TempTriggers>,
}

impl<'c> Atomic<'c> {
    /// Begins the transaction. With `now`, takes the write lock immediately instead of at the first
    /// write.
    pub fn begin(db: &'c Connection, now: bool) -> VfsResult<Atomic<'c>> {
        let savepoint = !db.is_autocommit();
        let begin = match (savepoint, now) {
            (true, _) => "SAVEPOINT maniac_apply",
            (false, false) => "BEGIN",
            (false, true) => "BEGIN IMMEDIATE",
        };
        with_vfs_message(id_of(db), || db.execute_batch(begin)).map_err(VfsError::sql)?;
        Ok(Atomic { db, savepoint, done: false, temp_triggers: None })
    }

    /// Disables TEMP triggers until the commit or rollback.
    pub fn hide_temp_triggers(&mut self) -> VfsResult<()> {
        self.temp_triggers = Some(TempTriggers::hide(self.db)?);
        Ok(())
    }

    pub fn commit(mut self) -> VfsResult<()> {
        if let Some(triggers) = self.temp_triggers.take() {
            triggers.restore(self.db)?;
        }
        let end = if self.savepoint { "RELEASE maniac_apply" } else { "COMMIT" };
        with_vfs_message(id_of(self.db), || self.db.execute_batch(end)).map_err(VfsError::sql)?;
        self.done = true;
        Ok(())
    }
}

impl Drop for Atomic<'_> {
    fn drop(&mut self) {
        // SQLite may already have rolled back, after an I/O error.
        if self.done || self.db.is_autocommit() {
            return;
        }
        let undo = if self.savepoint { "ROLLBACK TO maniac_apply; RELEASE maniac_apply" } else { "ROLLBACK" };
        if self.db.execute_batch(undo).is_err() {
            // After an interrupt, ROLLBACK cannot run until the calling statement ends. However,
            // SQLite rolls back when a writing statement is interrupted, so start one. It has no
            // white space, where the parser checks for interrupts. Without an interrupt, VACUUM
            // just fails inside a transaction.
            let _ = self.db.execute_batch("VACUUM;");
        }
    }
}

/// A savepoint that rolls back unless it is kept.
pub struct Savepoint<'c> {
    db: &'c Connection,
    kept: bool,
}

impl<'c> Savepoint<'c> {
    pub fn begin(db: &'c Connection) -> VfsResult<Savepoint<'c>> {
        db.execute_batch("SAVEPOINT maniac_trial").map_err(VfsError::sql)?;
        Ok(Savepoint { db, kept: false })
    }

    pub fn keep(mut self) -> VfsResult<()> {
        self.kept = true;
        self.db.execute_batch("RELEASE maniac_trial").map_err(VfsError::sql)
    }
}

impl Drop for Savepoint<'_> {
    fn drop(&mut self) {
        if !self.kept && !self.db.is_autocommit() {
            // If this fails, the enclosing transaction is rolled back as a whole.
            if let Err(error) = self.db.execute_batch("ROLLBACK TO maniac_trial; RELEASE maniac_trial") {
                tracing::debug!(code = ?error.sqlite_error_code(), "cannot roll back a savepoint");
            }
        }
    }
}
