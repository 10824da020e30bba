//! A mirror's own connection to its target, and on whose behalf it writes there.

use std::sync::Arc;

use super::{Owner, Target};
use crate::error::Result;
use crate::sessions::Lease;
use crate::source::{Identity, Source};

pub struct Connection {
    pub session: Lease,
    pub target: Target,
    /// This process's applier, as the state row names it.
    pub owner: Owner,
    /// The branch that the mirror shows.
    pub branch: Identity,
    pub source: Arc<dyn Source>,
}

impl Connection {
    pub fn begin(&self) -> Result<()> {
        self.session.run_recurring("BEGIN").map(drop)
    }

    /// Commits the transaction, or rolls it back. When a commit fails, it may have been made nevertheless.
    pub fn end(&self, commit: bool) -> Result<()> {
        let ended = if commit { self.session.run_recurring("COMMIT").map(drop) } else { Ok(()) };
        if !commit || ended.is_err() {
            // Fails when there is no transaction any more, which is what is wanted.
            drop(self.session.run("ROLLBACK"));
        }
        ended
    }
}
