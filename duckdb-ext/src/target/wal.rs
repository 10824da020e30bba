//! DuckDB's write-ahead log of the file that a mirror commits to: its own database's, or that of its lake's catalog.

use std::path::PathBuf;

use super::Connection;
use crate::error::{Error, Result};
use crate::host::Session;
use crate::schema::quote;

pub struct Wal {
    /// Makes a checkpoint.
    statement: String,
    file: PathBuf,
}

impl Wal {
    /// `None` for a database in memory, and for a lake's catalog that was attached under a name of the user's.
    pub fn find(Connection { session, target, .. }: &Connection) -> Result<Option<Wal>> {
        let database = if target.lake { target.metadata_database() } else { target.catalog.clone() };
        let statement = format!("CHECKPOINT {}", quote(&database));
        let path = target.file(session)?.filter(|_| session.bind(&statement).is_ok());
        Ok(path.map(|path| Wal { statement, file: format!("{path}.wal").into() }))
    }

    /// In bytes. There is no file after a checkpoint, nor for a catalog in another kind of database.
    pub fn size(&self) -> u64 {
        self.file.metadata().map_or(0, |file| file.len())
    }

    /// The size in bytes at which DuckDB makes a checkpoint by itself, if it can.
    pub fn threshold(session: &Session) -> Result<u64> {
        let bytes = session.value("SELECT parse_formatted_bytes(current_setting('wal_autocheckpoint'))::VARCHAR")?;
        Ok(bytes.and_then(|bytes| bytes.parse().ok()).unwrap_or(u64::MAX))
    }

    /// Empties it. False if another transaction is in the way: one that writes, or that began before an update.
    pub fn checkpoint(&self, session: &Session) -> Result<bool> {
        match session.run(&self.statement) {
            Err(Error::Database { message, .. }) if message.contains("Cannot CHECKPOINT") => Ok(false),
            done => done.map(|_| true),
        }
    }
}
