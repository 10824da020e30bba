//! Makes an operation atomic, whether or not the user has a transaction open.

use maniac_sql::sql;
use maniac_store::Snapshot;

use crate::branch::Vfs;
use crate::connection::Connection;
use crate::error::Result;
use crate::temp_triggers;

/// A transaction, or a savepoint in the user's transaction. It rolls back unless committed.
pub struct Atomic<'c> {
    db: &'c Connection,
    vfs: &'c dyn Vfs,
    is_savepoint: bool,
    is_committed: bool,
    /// The SQL of the TEMP triggers that the commit must recreate.
    temp_triggers: Vec<String>,
}

impl<'c> Atomic<'c> {
    /// Begins the transaction, and takes the write lock.
    ///
    /// # Errors
    /// `Busy` if another connection keeps the lock.
    pub fn begin_immediate(db: &'c Connection, vfs: &'c dyn Vfs) -> Result<Atomic<'c>> {
        Atomic::begin(db, vfs, "BEGIN IMMEDIATE")
    }

    /// Begins the transaction, which takes the write lock at its first write.
    ///
    /// # Errors
    /// Fails if SQLite cannot begin a transaction or a savepoint.
    pub fn begin_deferred(db: &'c Connection, vfs: &'c dyn Vfs) -> Result<Atomic<'c>> {
        Atomic::begin(db, vfs, "BEGIN")
    }

    fn begin(db: &'c Connection, vfs: &'c dyn Vfs, statement: &'static str) -> Result<Atomic<'c>> {
        let is_savepoint = !db.is_autocommit();
        let begin = if is_savepoint {
            "SAVEPOINT maniac_apply"
        } else {
            statement
        };
        vfs.execute(db, begin)?;
        Ok(Atomic {
            db,
            vfs,
            is_savepoint,
            is_committed: false,
            temp_triggers: Vec::new(),
        })
    }

    /// Disables TEMP triggers until the commit or rollback.
    ///
    /// # Errors
    /// Fails if a trigger cannot be dropped.
    pub fn hide_temp_triggers(&mut self) -> Result<()> {
        self.temp_triggers = temp_triggers::hide(self.db)?;
        Ok(())
    }

    /// Commits, and records that the transaction merges `source`.
    ///
    /// # Errors
    /// Fails as [`Atomic::commit`] does.
    pub fn commit_merge(self, source: &Snapshot) -> Result<()> {
        let Atomic { db, vfs, .. } = self;
        // This write forces a commit. A merge must be recorded even if it changes nothing here, so
        // that later merges do not report the same conflicts.
        let version: i64 = db.query_row("PRAGMA main.user_version", (), |row| row.get(0))?;
        db.execute_batch(&sql!("PRAGMA main.user_version = {version}"))?;
        vfs.set_merged(db, Some((source.branch(), source.version())))?;
        let committed = self.commit();
        // Clear the mark even after a failure, or the connection's next commit would carry it.
        vfs.set_merged(db, None)?;
        committed
    }

    /// Commits, and records that the transaction is an undo which restores rows of `earlier`.
    ///
    /// # Errors
    /// Fails as [`Atomic::commit`] does.
    pub fn commit_undo(self, earlier: &Snapshot) -> Result<()> {
        let Atomic { db, vfs, .. } = self;
        vfs.set_restored(db, Some(earlier.version()))?;
        let committed = self.commit();
        // Clear the mark even after a failure, or the connection's next commit would carry it.
        vfs.set_restored(db, None)?;
        committed
    }

    /// Commits the transaction, or releases the savepoint.
    ///
    /// # Errors
    /// Nothing has changed after an error, unless it says that the commit is in doubt.
    pub fn commit(mut self) -> Result<()> {
        temp_triggers::restore(self.db, &self.temp_triggers)?;
        let end = if self.is_savepoint {
            "RELEASE maniac_apply"
        } else {
            "COMMIT"
        };
        self.vfs.execute(self.db, end)?;
        self.is_committed = true;
        Ok(())
    }
}

impl Drop for Atomic<'_> {
    fn drop(&mut self) {
        // SQLite may already have rolled back, after an I/O error.
        if self.is_committed || self.db.is_autocommit() {
            return;
        }
        let undo = if self.is_savepoint {
            "ROLLBACK TO maniac_apply; RELEASE maniac_apply"
        } else {
            "ROLLBACK"
        };
        if self.db.execute_batch(undo).is_err() {
            // After an interrupt, ROLLBACK cannot run until the calling statement ends. However,
            // SQLite rolls back when a writing statement is interrupted, so start one. It has no
            // white space, where the parser checks for interrupts. Without an interrupt, VACUUM
            // just fails inside a transaction.
            let _ = self.db.execute_batch("VACUUM;");
        }
    }
}
