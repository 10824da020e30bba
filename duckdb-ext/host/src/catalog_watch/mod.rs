//! Reports and ends waits for a lake's PostgreSQL catalog. See design note 101.
//!
//! ```text
//!   a call is slow -> probe: is the server working on it? -- yes -> report the wait
//!                                                         \- no --> shut its socket down
//! ```

mod probe;
mod status;
mod watchdog;

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use maniac_disk::threads;
use maniac_model::error::{Error, Result};
use maniac_model::sql::{literal, sql};
use parking_lot::Mutex;

use crate::Session;
use crate::sessions::Sessions;
pub use status::{CatalogStatus, CatalogWatch};
use watchdog::Watchdog;

const TIMEOUT_VARIABLE: &str = "MANIAC_CATALOG_TIMEOUT";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The watches of one database instance, by the name of the catalog's database.
#[derive(Default)]
pub struct CatalogWatches(Mutex<HashMap<String, Weak<CatalogWatch>>>);

impl CatalogWatches {
    /// Watches the probable catalog of `lake`, for the time in which its true location is resolved.
    /// Returns `None` if no such lake is attached.
    ///
    /// # Errors
    /// Fails like [`CatalogWatches::watch`].
    pub fn watch_unresolved(
        &self,
        sessions: &Arc<Sessions>,
        session: &Session,
        lake: &str,
    ) -> Result<Option<Arc<CatalogWatch>>> {
        // DuckDB lists a catalog only if it has a custom name.
        let database = session.value(&sql!(
            "SELECT ifnull(p.database_name, '__ducklake_metadata_' || l.database_name) FROM duckdb_databases() l \
             LEFT JOIN duckdb_databases() p ON p.type = 'postgres' AND l.path IN (p.path, 'postgres:' || p.path) \
             WHERE l.type = 'ducklake' AND lower(l.database_name) = lower({})",
            literal(lake)
        ))?;
        database.map_or(Ok(None), |database| self.watch(sessions, session, lake, &database))
    }

    /// Watches `database`, which holds the catalog of `lake`, while the result is in use. Returns
    /// `None` if the postgres extension is not loaded. This call does not wait for the catalog.
    ///
    /// # Errors
    /// Fails if the timeout is invalid, DuckDB is unusable, or the thread cannot be started.
    pub fn watch(
        &self,
        sessions: &Arc<Sessions>,
        session: &Session,
        lake: &str,
        database: &str,
    ) -> Result<Option<Arc<CatalogWatch>>> {
        let mut watches = self.0.lock();
        if let Some(watch) = watches.get(&database.to_lowercase()).and_then(Weak::upgrade) {
            return Ok(Some(watch));
        }
        if session.value("SELECT name FROM duckdb_settings() WHERE name = 'pg_use_binary_copy'")?.is_none() {
            return Ok(None);
        }
        let watch = Arc::new(CatalogWatch::default());
        let (mut watchdog, weak) = (Watchdog::new(sessions, lake, database, timeout()?), Arc::downgrade(&watch));
        watches.insert(database.to_lowercase(), weak.clone());
        threads::spawn("maniac catalog", threads::restarting(move || watchdog.run(&weak))).map_err(Error::source)?;
        Ok(Some(watch))
    }
}

fn timeout() -> Result<Duration> {
    let Ok(text) = std::env::var(TIMEOUT_VARIABLE) else { return Ok(DEFAULT_TIMEOUT) };
    match text.parse::<u32>() {
        Ok(seconds @ 1..) => Ok(Duration::from_secs(seconds.into())),
        _ => {
            Err(Error::input(format!("{TIMEOUT_VARIABLE} must be a whole number of seconds, at least 1; got '{text}'")))
        }
    }
}
