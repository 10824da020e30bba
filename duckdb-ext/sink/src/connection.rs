//! The connection on which a mirror writes to its [`Target`].

use std::sync::Arc;

use super::{Continuity, Locators, Owner, SchemaPin, Target};
use maniac_base::SourceName;
use maniac_duckdb_host::sessions::Lease;
use maniac_model::config::Attachment;
use maniac_model::error::{DatabaseCause, Error, Result};
use maniac_model::source::{Identity, Source};
use maniac_model::sql::{literal, sql};
use parking_lot::Mutex;

/// The way in which a transaction is to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionEnd {
    /// Its changes take effect.
    Commit,
    /// Its changes are discarded.
    RollBack,
}

impl TransactionEnd {
    /// Returns `Commit` after work that has succeeded, and `RollBack` after work that has failed.
    pub fn after<T>(work: &Result<T>) -> TransactionEnd {
        match work {
            Ok(_) => TransactionEnd::Commit,
            Err(_) => TransactionEnd::RollBack,
        }
    }

    /// Returns true for `Commit`.
    pub(crate) fn is_commit(self) -> bool {
        self == TransactionEnd::Commit
    }
}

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
    /// Checks every commit to a lake. `None` for native tables.
    pub continuity: Option<Mutex<Continuity>>,
}

impl Connection {
    /// Calls `work` if the target is in a lake. Returns `None` for native tables.
    pub fn with_continuity<T>(&self, work: impl FnOnce(&mut Continuity) -> T) -> Option<T> {
        let continuity = self.continuity.as_ref()?;
        Some(work(&mut continuity.lock()))
    }

    /// Returns true if `name` is a table, and not a view, in the mirror's schema.
    pub fn has_table(&self, name: &str) -> bool {
        self.target.columns(&self.session, name).is_some()
    }

    /// Tells the readers of a mirror's table, in its comment, what it is a mirror of.
    ///
    /// # Errors
    /// Fails if DuckDB rejects the statement.
    pub(crate) fn comment_on_table(&self, name: &str) -> Result<()> {
        self.comment_on("TABLE", name)
    }

    /// Like [`Connection::comment_on_table`], for a view that stands for a mirror's table.
    pub(crate) fn comment_on_view(&self, name: &str) -> Result<()> {
        self.comment_on("VIEW", name)
    }

    fn comment_on(&self, kind: &'static str, name: &str) -> Result<()> {
        // A URL's settings are paths of this machine, which mean nothing to a reader, so they are
        // left out.
        let Identity {
            branch, location, ..
        } = &self.branch;
        let source = match SourceName::parse(location) {
            Ok(name) if name.kind.is_remote() => {
                location.split('?').next().unwrap_or_default().to_owned()
            }
            _ => Attachment::absolute_source(location)?,
        };
        let comment = format!(
            "Maniac mirror of branch {branch} of {source}. Do not write to it. It is current only while the \
             mirror is attached: see maniac_status()."
        );
        let statement = sql!(
            "COMMENT ON {kind} {} IS {}",
            self.target.table(name),
            literal(&comment)
        );
        self.session.run(&statement)?;
        Ok(())
    }

    /// Checks that a lake still has the mirror's commits. Call it between transactions.
    ///
    /// # Errors
    /// Fails if it does not, or if it cannot be read.
    pub fn verify(&self) -> Result<()> {
        if let Some(continuity) = &self.continuity {
            continuity.lock().verify(&self.session)?;
        }
        Ok(())
    }

    /// Begins a transaction.
    ///
    /// # Errors
    /// Fails if a transaction is already open or the database is unusable.
    pub fn begin(&self) -> Result<()> {
        if let Some(continuity) = &self.continuity {
            continuity.lock().begin(&self.session)?;
        }
        // `run_recurring` keeps a statement's plan for the next time.
        self.session.run_recurring("BEGIN")?;
        // In a lake, this guard keeps DuckLake's cached schema alive during each DDL statement.
        SchemaPin::install(&self.session, &self.target);
        Ok(())
    }

    /// Commits or rolls back the transaction.
    ///
    /// # Errors
    /// Fails if a commit fails, whose outcome is then unknown. Fails with the cause
    /// `SchemaReloaded` if the transaction had to be rolled back.
    pub fn end(&self, end: TransactionEnd) -> Result<()> {
        let outcome = match end {
            TransactionEnd::Commit => self.commit(),
            TransactionEnd::RollBack => Ok(()),
        };
        if end.is_commit() && outcome.is_ok() {
            // The deletions are final now, so the deleted rows can leave the indexes.
            self.locators.lake.commit();
        } else {
            self.roll_back(outcome.as_ref().err());
        }
        // The guard is released even after a failure, and its error takes precedence.
        self.session.release_guard()?;
        outcome
    }

    fn commit(&self) -> Result<()> {
        let run_commit = || self.session.run_recurring("COMMIT").map(drop);
        match &self.continuity {
            Some(continuity) => continuity.lock().commit(&self.session, run_commit),
            None => run_commit(),
        }
    }

    /// Rolls back the transaction, and discards what the locators have learned from it.
    fn roll_back(&self, commit_error: Option<&Error>) {
        // ROLLBACK fails if the transaction has already ended, which is harmless.
        let rolled_back = self.session.run("ROLLBACK");
        // `Invalidated` means that DuckDB refuses all further work in the database.
        let is_stuck = rolled_back
            .is_err_and(|error| error.database_cause() == Some(&DatabaseCause::Invalidated));
        // Closing the connection would roll back again, and that failure aborts the process, so
        // the connection is leaked.
        if is_stuck && self.with_continuity(|continuity| continuity.is_on_server()) == Some(true) {
            self.session.leak_connection();
        }

        // If another client has committed first, nothing has changed, so the indexes stay valid.
        if commit_error.and_then(Error::database_cause) == Some(&DatabaseCause::SnapshotTaken) {
            self.locators.lake.roll_back();
        } else {
            // After any other failure, the catalog may have gone back, so no locator is trusted.
            self.locators.clear();
        }
    }
}

/// Runs a transaction, and repeats it if its [`SchemaPin`] has aborted it, or if another client has
/// taken its snapshot id. A lake's sink pauses between those attempts, and ends them with the error
/// `Starved`.
///
/// # Errors
/// Returns the error of the last attempt.
pub fn repeat_aborted<T>(mut transaction: impl FnMut() -> Result<T>) -> Result<T> {
    const MAX_ATTEMPTS: u32 = 50;
    for _ in 1..MAX_ATTEMPTS {
        let error = match transaction() {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        match error.database_cause() {
            Some(cause @ (DatabaseCause::SchemaReloaded | DatabaseCause::SnapshotTaken)) => {
                tracing::debug!(?cause, "repeating a transaction");
            }
            _ => return Err(error),
        }
    }
    transaction()
}
