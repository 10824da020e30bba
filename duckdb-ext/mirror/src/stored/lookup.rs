//! Looks for a mirror by its name in every attached database and lake.

use maniac_duckdb_host::sessions::Lease;
use maniac_duckdb_host::{Row, Session, table_exists};
use maniac_model::error::Result;
use maniac_model::schema::STATE_TABLE;
use maniac_model::sql::{Name, sql};
use maniac_sink::state::{self, StateRow};
use maniac_sink::{DATABASE_TYPES, Target};
use parking_lot::Mutex;

/// An attached database or lake that can hold mirrors.
#[derive(Clone, Debug)]
pub struct Database {
    /// The name under which it is attached.
    pub name: Name,
    /// Distinguishes it from a database that was attached under this name before.
    pub(super) oid: String,
    /// Its type in `duckdb_databases()`.
    kind: String,
    /// True if it is attached with `READ_ONLY`.
    pub is_read_only: bool,
    /// True if it was empty when it was attached, because it has no file.
    pub(super) is_in_memory: bool,
}

impl Database {
    /// Describes a database of this type in `duckdb_databases()`, which is not attached.
    #[cfg(test)]
    pub(crate) fn for_test(name: &str, kind: &str) -> Database {
        Database {
            name: name.into(),
            oid: String::new(),
            kind: kind.to_owned(),
            is_read_only: false,
            is_in_memory: false,
        }
    }

    /// Returns a target that can name and read the tables of one of its schemas.
    pub fn schema(&self, schema: &str) -> Target {
        Target::for_reading(&self.name, schema, &self.kind)
    }

    /// Returns true for a DuckLake.
    pub fn is_lake(&self) -> bool {
        self.schema("").as_lake().is_some()
    }

    pub(super) fn has_table(&self, session: &Session, schema: &str, table: &str) -> bool {
        table_exists(session, &self.name, schema, table)
    }

    /// Runs `read` while no mirror of this process changes the database, if it is a lake.
    pub(super) fn between_batches<T>(&self, session: &Lease, read: impl FnOnce() -> T) -> T {
        let pool = session.pool().upgrade();
        // A lake has no lock until this instance has written to it.
        let lake_lock = pool.and_then(|sessions| sessions.existing_lake(&self.name));
        let _lake = lake_lock.as_deref().map(Mutex::lock);
        read()
    }
}

/// Lists the attached databases and lakes, without reading any of them.
///
/// # Errors
/// Fails if DuckDB rejects the query.
pub fn databases(session: &Session) -> Result<Vec<Database>> {
    // DuckLake attaches its catalog as a database named `__ducklake_metadata_...`, which holds no
    // mirrors.
    let rows = session.query(&sql!(
        "SELECT database_name, database_oid::VARCHAR, type, readonly::VARCHAR, path FROM duckdb_databases() \
         WHERE NOT internal AND type IN ({DATABASE_TYPES}) \
         AND NOT starts_with(database_name, '__ducklake_metadata_') ORDER BY type, database_name"
    ))?;
    let mut databases = Vec::new();
    for mut row in rows.into_iter().map(Row::from) {
        let name = row.get()?;
        let oid = row.get()?;
        let kind: String = row.get()?;
        let is_read_only = row.get()?;
        let path: Option<String> = row.optional()?;
        databases.push(Database {
            name,
            oid,
            kind,
            is_read_only,
            is_in_memory: path.is_none(),
        });
    }
    Ok(databases)
}

/// A schema that has a mirror's state table.
pub struct StoredMirror {
    /// The database or lake.
    pub database: Database,
    /// The schema, which is the mirror's name.
    pub name: Name,
    /// The state row, or the reason why it is unreadable.
    pub state: Result<StateRow>,
}

impl StoredMirror {
    /// Returns the mirror in a schema, if there is one.
    pub(super) fn read(session: &Session, database: &Database, name: &str) -> Option<StoredMirror> {
        if !database.has_table(session, name, STATE_TABLE) {
            return None;
        }
        let state = state::read(session, &database.schema(name));
        Some(StoredMirror {
            database: database.clone(),
            name: name.into(),
            state,
        })
    }
}

/// Returns the mirrors with this name, those with native tables first. The two tiers of a tiered
/// mirror are two results. The caller must not hold the lock of a lake.
///
/// # Errors
/// Fails if the attached databases cannot be listed.
pub fn find_mirrors(session: &Lease, name: &str) -> Result<Vec<StoredMirror>> {
    let mut mirrors = Vec::new();
    for database in databases(session)? {
        mirrors.extend(
            database.between_batches(session, || StoredMirror::read(session, &database, name)),
        );
    }
    Ok(mirrors)
}
