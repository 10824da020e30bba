//! Tracks whether the DuckDB file of `maniac query` has been changed by commands alone.

use std::fs::{self, File};
use std::path::PathBuf;

use super::fingerprint::{self, wal_of};
use crate::failure::{Result, at_path};

/// The database file of a mirror, which no other command uses while this value exists.
pub(crate) struct Cache {
    pub database: PathBuf,
    /// True if the file is known to have no changes by other clients.
    pub is_trusted: bool,
    _lock: File,
}

impl Drop for Cache {
    fn drop(&mut self) {
        if self.is_trusted {
            // Ignore a failure: without a fingerprint, the next query only loads the tables again.
            let _ = fingerprint::save(&self.database);
        }
    }
}

impl Cache {
    /// Takes over a database, which need not exist. `lock` keeps other commands away from it.
    pub(super) fn new(database: PathBuf, lock: File) -> Cache {
        Cache {
            is_trusted: !database.exists() || fingerprint::is_unchanged(&database),
            database,
            _lock: lock,
        }
    }

    /// Deletes the database, so that the next attach loads all tables.
    pub(super) fn clear(&mut self) -> Result<()> {
        // Without a database, DuckDB ignores a write-ahead log that remains.
        let _ = fs::remove_file(wal_of(&self.database));
        fs::remove_file(&self.database).map_err(at_path(&self.database))?;
        self.is_trusted = true;
        Ok(())
    }
}
