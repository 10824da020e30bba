//! Keeps the write-ahead log of a target's DuckDB file as private as that file.

use std::path::{Path, PathBuf};

use maniac_disk::os::{access_for_copy, create_like};
use maniac_duckdb_host::Session;
use maniac_model::error::Result;
use maniac_model::sql::{literal, sql};
use maniac_sink::Target;

/// Returns the local file that has a target's tables, or the catalog of its lake.
pub(crate) fn database_file(session: &Session, target: &Target) -> Result<Option<PathBuf>> {
    if target.is_in_postgres() {
        return Ok(None);
    }
    let path = session.catalog_value(&sql!(
        "SELECT path FROM duckdb_databases() WHERE database_name = {}",
        literal(&target.catalog)
    ))?;
    // The path of a lake names its catalog, possibly after the catalog's type.
    let path = path.map(|path| {
        let prefixes = ["ducklake:", "sqlite:", "duckdb:"];
        let strip = |path: &'_ str, prefix| path.strip_prefix(prefix).map(str::to_owned);
        let stripped = |path: String, prefix| strip(&path, prefix).unwrap_or(path);
        PathBuf::from(prefixes.into_iter().fold(path, stripped))
    });
    Ok(path.filter(|path| path.is_file()))
}

pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// The write-ahead log of a DuckDB file that some users may not read.
///
/// DuckDB deletes that log at each checkpoint, and would create the next one with the usual mode.
pub(crate) struct PrivateWal {
    database: PathBuf,
    wal: PathBuf,
}

impl PrivateWal {
    /// Returns `None` unless the target has such a file.
    pub(crate) fn of(session: &Session, target: &Target) -> Result<Option<PrivateWal>> {
        // SQLite itself gives its log the mode of its database.
        if target.is_in_sqlite() {
            return Ok(None);
        }
        let Some(database) = database_file(session, target)? else {
            return Ok(None);
        };
        let database = std::path::absolute(&database).unwrap_or(database);
        let wal = with_suffix(&database, ".wal");
        let is_private = access_for_copy(&database, &wal).is_ok_and(|access| !access.is_public());
        Ok(is_private.then_some(PrivateWal { database, wal }))
    }

    /// Gives the log the database's mode before a transaction, and creates it if necessary.
    pub(crate) fn prepare(&self) {
        let access = access_for_copy(&self.database, &self.wal);
        // If the log cannot be created, DuckDB's own attempt reports that.
        if let Err(error) = access.and_then(|access| create_like(&self.wal, access)) {
            tracing::debug!(%error, "cannot prepare the write-ahead log");
        }
    }
}
