//! Holds a connection's database together with the state of its SQL functions.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use maniac_base::{BranchId, Kind};
use maniac_connection::LockPurpose;
use maniac_follow::FileCapture;
use maniac_merge::Conflict;
use maniac_router::RouterState;
use maniac_sql::Sql;
use maniac_store::{Store, TemporaryOwner};
use parking_lot::Mutex;
use rusqlite::ffi;

use crate::background_thread::BackgroundThread;
use crate::errors::{VfsError, VfsResult, print};
use crate::freshness::Freshness;
use crate::vfs::{Database, Request};

/// A node that has not been current for this long is not merely failing over.
const LONG_OUTAGE: Duration = Duration::from_secs(5);

/// One connection's use of one store. It ends when SQLite closes or detaches the database.
pub(crate) struct Session {
    pub database: Database,
    /// The conflicts of the last apply or merge.
    pub conflicts: Vec<Conflict>,
    /// The capture that `maniac_follow` or `follow=` has started on this connection.
    pub capture: Option<FileCapture>,
    /// Set if transactions must not begin while that capture is behind.
    freshness: Option<Freshness>,
    /// The thread that `maniac_sync` has started on this connection.
    pub background_sync: Option<BackgroundThread>,
    /// The temporary branches that this connection has created.
    pub temporary_branches: Vec<TemporaryOwner>,
    /// The name of the table for routed queries with each list of declared types.
    pub routed_tables: HashMap<Vec<String>, Sql>,
    /// The router's state, with the store for which it was created.
    router: Option<(Weak<Store>, Arc<Mutex<RouterState>>)>,
    /// True if the URI has the parameter `quiet`.
    is_quiet: bool,
    /// True if the last busy error came during a long outage, which has thus been explained.
    has_printed_busy: bool,
}

impl Session {
    pub(crate) fn open(request: &Request) -> VfsResult<Session> {
        let store = Database::open_store(request)?;
        let following = match &request.follow {
            Some(file) => Some(Freshness::follow(&store, file)?),
            None => None,
        };
        let database = Database::open(store, request)?;
        // Only the head of main sees the file's later commits. Any other connection needs the
        // capture only until it is open.
        let sees_file = database.branch() == BranchId::MAIN && !database.is_at_fixed_version;
        let (capture, freshness) = if sees_file {
            following.unzip()
        } else {
            drop(following);
            (None, None)
        };
        Ok(Session {
            database,
            conflicts: Vec::new(),
            capture,
            freshness,
            background_sync: None,
            temporary_branches: Vec::new(),
            routed_tables: HashMap::new(),
            router: None,
            is_quiet: request.is_quiet,
            has_printed_busy: false,
        })
    }

    /// Raises the lock level. A new transaction first waits for the capture of `follow=`.
    /// `level` is an `SQLITE_LOCK_*` value, and `connection` the address of SQLite's connection.
    pub(crate) fn lock(
        &mut self,
        level: i32,
        connection: Option<usize>,
        purpose: &dyn Fn() -> LockPurpose,
    ) -> VfsResult<()> {
        self.wait_for_capture()?;
        self.database.lock(level, connection, purpose)
    }

    /// Between transactions, waits until the store has the commits of the file of `follow=`.
    pub(crate) fn wait_for_capture(&mut self) -> VfsResult<()> {
        if let (Some(freshness), Some(capture)) = (&mut self.freshness, &self.capture)
            && self.database.level() == ffi::SQLITE_LOCK_NONE
        {
            freshness.renew(self.database.store(), capture)?;
        }
        Ok(())
    }

    /// Prints the reason if a cluster has refused a call, because SQLite shows only "disk I/O
    /// error" or "database is locked". Returns the outcome unchanged.
    pub(crate) fn explain<T>(&mut self, outcome: VfsResult<T>) -> VfsResult<T> {
        if let Err(error) = &outcome
            && !self.is_quiet
            && self.database.store().is_replica()
            && self.is_worth_printing(error)
        {
            print(&error.labelled());
        }
        outcome
    }

    /// A busy handler retries many times, and through every failover. A busy error is therefore
    /// printed only once, and only during a long outage.
    fn is_worth_printing(&mut self, error: &VfsError) -> bool {
        if !error.is_busy() {
            return [Kind::Unavailable, Kind::Undecided].contains(&error.kind);
        }
        let outage = self.database.store().log().head().outage();
        let was_printed = std::mem::replace(&mut self.has_printed_busy, outage >= LONG_OUTAGE);
        self.has_printed_busy && !was_printed
    }

    /// Returns the router's state. It is created at first use, and again if the store is replaced.
    pub(crate) fn router(&mut self) -> VfsResult<Arc<Mutex<RouterState>>> {
        let store = self.database.store();
        if let Some((routed_store, state)) = &self.router
            && routed_store.as_ptr() == Arc::as_ptr(store)
        {
            return Ok(state.clone());
        }
        let unavailable =
            |error| VfsError::new(Kind::Unavailable, error).context(store.path().display());
        let state = RouterState::new(store, self.database.branch()).map_err(unavailable)?;
        let state = Arc::new(Mutex::new(state));
        self.router = Some((Arc::downgrade(store), state.clone()));
        Ok(state)
    }

    /// Stops the threads first, so that the final upload includes their commits.
    pub(crate) fn close(self) {
        drop(self.temporary_branches);
        drop(self.background_sync);
        drop(self.capture);
        self.database.close();
    }
}
