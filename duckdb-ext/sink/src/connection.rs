//! The connection on which a mirror writes to its target.

use std::sync::Arc;

use super::{Locators, Owner, SchemaPin, Target};
use maniac_host::sessions::Lease;
use maniac_model::error::Result;
use maniac_model::source::{Identity, Source};

/// A mirror's DuckDB session, together with the identity under which it writes.
pub struct Connection {
    /// The session, which only this mirror uses.
    pub session: Lease,
    /// The database and schema of the mirror.
    pub target: Target,
    /// The applier's identity, as recorded in the state row.
    pub owner: Owner,
    /// The mirrored branch.
    pub branch: Identity,
    /// The source of the mirrored data.
    pub source: Arc<dyn Source>,
    /// The indexes through which this connection finds rows by key.
    pub locators: Locators,
}

impl Connection {
    /// Begins a transaction.
    ///
    /// # Errors
    /// Fails if a transaction is already open or the database is unusable.
    pub fn begin(&self) -> Result<()> {
        self.session.run_recurring("BEGIN").map(|_| SchemaPin::install(&self.session, &self.target))
    }

    /// Commits or rolls back the transaction.
    ///
    /// # Errors
    /// Fails if a commit fails, whose outcome is then unknown. Fails with the cause `SchemaReloaded`
    /// if the transaction had to be rolled back.
    pub fn end(&self, commit: bool) -> Result<()> {
        let ended = if commit { self.session.run_recurring("COMMIT").map(drop) } else { Ok(()) };
        if !commit || ended.is_err() {
            // ROLLBACK fails if the transaction has already ended, which is harmless.
            drop(self.session.run("ROLLBACK"));
            self.locators.clear();
        }
        self.session.release_guard().and(ended)
    }
}
