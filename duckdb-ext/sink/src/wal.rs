//! Monitors and checkpoints DuckDB's write-ahead log.

use std::path::PathBuf;

use super::Connection;
use maniac_duckdb_host::Session;
use maniac_model::error::{DatabaseCause, Error, Result};
use maniac_model::sql::{Sql, ident, sql};

/// The write-ahead log of a mirror's database, or of its lake's catalog.
#[derive(Clone)]
pub struct Wal {
    /// The CHECKPOINT statement.
    statement: Sql,
    file: PathBuf,
}

impl Wal {
    /// Locates the log. Returns `None` for an in-memory database.
    ///
    /// # Errors
    /// Fails if DuckDB rejects a statement.
    pub fn find(
        Connection {
            session, target, ..
        }: &Connection,
    ) -> Result<Option<Wal>> {
        // A lake has no log of its own, so the database of its catalog is checkpointed.
        let database = target
            .location
            .as_ref()
            .map_or(target.catalog.as_str(), |location| &location.catalog);
        let statement = sql!("CHECKPOINT {}", ident(database));
        let Some(path) = target.file(session)? else {
            return Ok(None);
        };
        // A database that DuckDB cannot checkpoint has no log to manage.
        if session.bind(&statement).is_err() {
            return Ok(None);
        }
        Ok(Some(Wal {
            statement,
            file: format!("{path}.wal").into(),
        }))
    }

    /// Returns the size in bytes. It is 0 after a checkpoint, and for a catalog outside DuckDB.
    pub fn size(&self) -> u64 {
        self.file.metadata().map_or(0, |file| file.len())
    }

    /// Returns the size in bytes at which DuckDB attempts an automatic checkpoint.
    ///
    /// # Errors
    /// Fails if DuckDB rejects a statement.
    pub fn threshold(session: &Session) -> Result<u64> {
        let bytes = session.parsed_value(&Sql::new(
            "SELECT parse_formatted_bytes(current_setting('wal_autocheckpoint'))::VARCHAR",
        ))?;
        Ok(bytes.unwrap_or(u64::MAX))
    }

    /// Runs a checkpoint. Returns false if it is blocked by a transaction that writes, or that
    /// began before an update.
    ///
    /// # Errors
    /// Fails if the checkpoint fails for any other reason.
    pub fn checkpoint(&self, session: &Session) -> Result<bool> {
        match session.run(&self.statement) {
            Ok(_) => Ok(true),
            Err(Error::Database {
                cause: Some(DatabaseCause::CheckpointBlocked),
                ..
            }) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
