//! Lists every stored mirror and set of tenants.
//!
//! `duckdb_tables()` reads all attached catalogs, so it must pause the mirrors, and it hangs with
//! any of those catalogs. `maniac_status` can afford neither. That function therefore runs only
//! once for each database file, which no other process can change while it is attached. A lake is
//! listed from its own catalog, with a timeout.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use maniac_base::Kind;
use maniac_disk::threads;
use maniac_duckdb_host::sessions::{Lease, Sessions};
use maniac_duckdb_host::{Row, Session, busy};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{STATE_TABLE, TENANTS_TABLE};
use maniac_model::sql::{Name, sql};
use maniac_sink::{Target, top_level_schemas};
use parking_lot::Mutex;

use super::lookup::{Database, StoredMirror, databases};
use super::tenant_sets::StoredTenants;

/// How long a caller waits for the listing of one lake.
const LAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// What the attached databases and lakes have stored.
#[derive(Default)]
pub struct Listing {
    /// The mirrors, those with native tables first.
    pub mirrors: Vec<StoredMirror>,
    /// The sets of tenants.
    pub tenant_sets: Vec<StoredTenants>,
    /// The databases whose mirrors are unknown.
    pub failures: Vec<ListingFailure>,
}

/// A database or lake that could not be listed.
pub struct ListingFailure {
    /// The name under which it is attached.
    pub database: Name,
    /// The reason.
    pub error: Error,
}

/// Remembers which schemas of one DuckDB instance may hold mirrors.
#[derive(Default)]
pub struct Directory {
    native: Mutex<NativeSchemas>,
    /// The lakes whose catalogs have been located, by their oids.
    lakes: Mutex<HashMap<String, Target>>,
    /// The lakes that have a listing which has outlived its timeout, by their oids.
    overdue: Mutex<HashSet<String>>,
}

#[derive(Default)]
struct NativeSchemas {
    /// The oids of the databases that have been listed.
    listed: HashSet<String>,
    /// The database and the name of each schema that had a mirror. It may have been dropped since.
    schemas: BTreeSet<(String, String)>,
}

/// Returns true for a schema of a database that the caller does not need.
type Skip = Arc<dyn Fn(&str, &str) -> bool + Send + Sync>;

impl Directory {
    /// Records a schema in which this process creates a mirror or a set of tenants.
    pub fn add(&self, target: &Target) {
        // A lake's schemas are read from its catalog each time, so they need no record.
        if target.as_lake().is_none() {
            self.native.lock().add(&target.catalog, &target.schema);
        }
    }

    /// Lists the schemas of the database files that are new. An attach calls this, so that a later
    /// `maniac_status` need not.
    ///
    /// # Errors
    /// Fails if the catalog of any attached database cannot be read.
    pub fn scan_new_files(&self, session: &Lease) -> Result<()> {
        let mut files = databases(session)?;
        // A database in memory starts empty, so `add` has recorded all its mirrors.
        files.retain(|database| !database.is_lake() && !database.is_in_memory);
        let is_listed = |file: &Database| self.native.lock().listed.contains(&file.oid);
        if files.iter().all(is_listed) {
            return Ok(());
        }
        let query = sql!(
            "SELECT DISTINCT database_name, schema_name FROM duckdb_tables() \
             WHERE table_name IN ('{STATE_TABLE}', '{TENANTS_TABLE}')"
        );
        let rows = session.with_lakes_paused(|session| session.query(&query))?;
        let mut native = self.native.lock();
        for mut row in rows.into_iter().map(Row::from) {
            let database: String = row.get()?;
            let schema: Name = row.get()?;
            native.add(&database, &schema);
        }
        native.listed.extend(files.into_iter().map(|file| file.oid));
        Ok(())
    }

    /// Reads all stored mirrors and sets of tenants, except those for whose database and schema
    /// `skip` returns true.
    ///
    /// # Errors
    /// Fails if no connection is free, or the database files cannot be listed. The failure of a
    /// lake is part of the result.
    pub fn list(
        self: &Arc<Self>,
        sessions: &Arc<Sessions>,
        skip: impl Fn(&str, &str) -> bool + Send + Sync + 'static,
    ) -> Result<Listing> {
        let skip: Skip = Arc::new(skip);
        let session = sessions.lease()?;
        self.scan_new_files(&session)?;
        let (lakes, files): (Vec<_>, Vec<_>) = databases(&session)?
            .into_iter()
            .partition(|database| database.is_lake());

        let mut listing = Listing::default();
        let schemas = self.native.lock().schemas.clone();
        for database in &files {
            let of_database = schemas
                .iter()
                .filter(|(name, _)| database.name.is_spelled(name));
            let names = of_database.map(|(_, schema)| schema.clone());
            listing.read(&session, database, names, &skip)?;
        }
        drop(session);

        for lake in lakes {
            match self.list_lake_in_time(sessions, &lake, &skip) {
                Ok(of_lake) => {
                    listing.mirrors.extend(of_lake.mirrors);
                    listing.tenant_sets.extend(of_lake.tenant_sets);
                }
                Err(error) => listing.failures.push(ListingFailure {
                    database: lake.name,
                    error,
                }),
            }
        }
        Ok(listing)
    }

    /// Lists a lake on another thread, because a statement that waits for a catalog's server
    /// cannot be interrupted.
    fn list_lake_in_time(
        self: &Arc<Self>,
        sessions: &Arc<Sessions>,
        lake: &Database,
        skip: &Skip,
    ) -> Result<Listing> {
        let no_answer = || Error::with_kind(Kind::Busy, "its catalog does not answer");
        // An earlier listing still hangs, and another one would only take a further connection.
        if self.overdue.lock().contains(&lake.oid) {
            return Err(no_answer());
        }
        let (sender, answer) = mpsc::channel();
        let session = sessions.lease()?;
        let directory = self.clone();
        let listed_lake = lake.clone();
        let skip = skip.clone();

        let list = move || {
            let Some(_busy) = busy() else {
                // The process is exiting, and DuckDB must not be called any more.
                std::mem::forget(session);
                return;
            };
            let listing = directory.list_lake(&session, &listed_lake, &skip);
            drop(session);
            // Answer under this lock. The caller looks for the answer under it too, and so cannot
            // mark the lake as overdue after this thread has cleared the mark.
            let mut overdue = directory.overdue.lock();
            overdue.remove(&listed_lake.oid);
            drop(sender.send(listing));
        };
        threads::spawn("maniac-list", list).map_err(Error::source)?;

        if let Ok(listing) = answer.recv_timeout(LAKE_TIMEOUT) {
            return listing;
        }
        let mut overdue = self.overdue.lock();
        if let Ok(listing) = answer.try_recv() {
            return listing;
        }
        overdue.insert(lake.oid.clone());
        Err(no_answer())
    }

    /// Reads the mirrors and sets of one lake. Fails with `Busy` if its lock is not free in time.
    fn list_lake(&self, session: &Lease, lake: &Database, skip: &Skip) -> Result<Listing> {
        let deadline = Instant::now() + LAKE_TIMEOUT;
        let located = self.lakes.lock().get(&lake.oid).cloned();

        // A reader of a SQLite catalog can make a mirror's commit fail, so take the lake's lock.
        // Any lake may have such a catalog until it has been located.
        let may_be_sqlite = located.as_ref().is_none_or(Target::is_in_sqlite);
        let pool = session.pool().upgrade();
        let lake_lock = pool.and_then(|sessions| sessions.existing_lake(&lake.name));
        let _lake = match &lake_lock {
            Some(lock) if may_be_sqlite => {
                let in_use = || Error::with_kind(Kind::Busy, "a mirror is writing to it");
                Some(lock.try_lock_until(deadline).ok_or_else(in_use)?)
            }
            _ => None,
        };

        let target = match located {
            Some(target) => target,
            // Locate the lake's catalog. The target names no schema, because all of them are
            // listed.
            None => {
                Target::of_database_type(session, "ducklake", lake.name.clone(), Name::default())?
            }
        };
        self.lakes.lock().insert(lake.oid.clone(), target.clone());
        let catalog = target
            .as_lake()
            .expect("its type is that of a lake")
            .metadata();
        let rows = session.query(&sql!(
            "SELECT DISTINCT schema_name FROM {catalog}.ducklake_table AS tables \
             JOIN {} AS schemas USING (schema_id) \
             WHERE tables.end_snapshot IS NULL \
             AND table_name IN ('{STATE_TABLE}', '{TENANTS_TABLE}') ORDER BY schema_name",
            top_level_schemas(&catalog)
        ))?;
        let mut listing = Listing::default();
        listing.read(session, lake, rows.into_iter().flatten().flatten(), skip)?;
        Ok(listing)
    }
}

impl NativeSchemas {
    fn add(&mut self, database: &str, schema: &Name) {
        let is_same = |(other_database, other_schema): &(String, String)| {
            other_database == database && other_schema == schema
        };
        if !self.schemas.iter().any(is_same) {
            self.schemas
                .insert((database.to_owned(), schema.to_string()));
        }
    }
}

impl Listing {
    /// Adds the mirrors and sets that these schemas of a database really have.
    fn read(
        &mut self,
        session: &Session,
        database: &Database,
        schemas: impl Iterator<Item = String>,
        skip: &Skip,
    ) -> Result<()> {
        for schema in schemas.filter(|schema| !skip(&database.name, schema)) {
            self.mirrors
                .extend(StoredMirror::read(session, database, &schema));
            self.tenant_sets
                .extend(StoredTenants::read(session, database, &schema)?);
        }
        Ok(())
    }
}
