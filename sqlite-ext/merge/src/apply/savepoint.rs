//! Lets a merge try a plan, and take it back.

use maniac_sqlite_host::Connection;

use crate::error::Result;

/// A savepoint that rolls back unless it is kept.
pub(crate) struct Savepoint<'c> {
    db: &'c Connection,
    kept: bool,
}

impl<'c> Savepoint<'c> {
    pub(crate) fn begin(db: &'c Connection) -> Result<Savepoint<'c>> {
        db.execute_batch("SAVEPOINT maniac_trial")?;
        Ok(Savepoint { db, kept: false })
    }

    pub(crate) fn keep(mut self) -> Result<()> {
        self.kept = true;
        Ok(self.db.execute_batch("RELEASE maniac_trial")?)
    }
}

impl Drop for Savepoint<'_> {
    fn drop(&mut self) {
        if !self.kept && !self.db.is_autocommit() {
            // If this fails, the enclosing transaction is rolled back as a whole.
            if let Err(error) = self
                .db
                .execute_batch("ROLLBACK TO maniac_trial; RELEASE maniac_trial")
            {
                tracing::debug!(code = ?error.sqlite_error_code(), "cannot roll back a savepoint");
            }
        }
    }
}
