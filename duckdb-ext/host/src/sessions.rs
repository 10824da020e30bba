//! The connection pool of one database instance, and the locks that coordinate its mirrors.

use std::ops::Deref;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak, mpsc};
use std::time::{Duration, Instant};

use dashmap::DashMap;
use maniac_disk::threads;
use parking_lot::{Condvar, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::fixed_settings::apply_pending;
use crate::{Activity, Busy, CatalogCache, Session, busy, drop_unless_exiting};
use maniac_model::error::{Error, Result};
use maniac_model::sql::{Name, Sql};

/// The maximum number of mirrors per instance. Their connections must be opened at load time.
pub const MIRROR_LIMIT: usize = 32;
/// The number of additional connections, for short calls, schema changes in lakes, the thread that
/// detects a closed instance, and the last checkpoint.
pub const OWN_SESSIONS: usize = 7;

/// The connection pool.
///
/// The lock order is [`checkpoints`](Self::checkpoints), [`lake`](Self::lake), then
/// [`work`](Self::work).
pub struct Sessions {
    idle: Mutex<Idle>,
    state_changed: Condvar,
    /// One lock per lake, keyed by its name.
    lakes: DashMap<Name, Arc<Mutex<()>>>,
    /// The checkpoint state of each database that has had a mirror.
    checkpoints: DashMap<String, Arc<Mutex<Checkpoints>>>,
    /// Held for reading by each transaction of a mirror. Holding it for writing pauses all mirrors.
    quiet: RwLock<()>,
    /// Transactions of mirrors that are open now.
    open: AtomicU32,
}

/// The attempts of a database's mirrors to checkpoint its write-ahead log.
#[derive(Default)]
pub struct Checkpoints {
    /// The last time the size of the log was checked.
    pub looked: Option<Instant>,
    /// The number of failed attempts since the last checkpoint.
    pub failures: u32,
    /// The size of the log at the last failed attempt, in bytes.
    pub failed_at_size: Option<u64>,
}

/// Idle connections.
enum Idle {
    Open(Vec<Session>),
    /// The instance appears to be closing. New work waits until that is confirmed or revoked.
    Suspended(Vec<Session>),
    /// The pool has no connections, but the extension's other ones still keep the instance alive.
    /// New work waits for their end, so that its caller gets a new instance when it reopens.
    Closing,
    Closed,
}

/// A borrowed connection, which returns to the pool when it is dropped.
pub struct Lease {
    session: Option<Session>,
    sessions: Weak<Sessions>,
}

/// Receives the single value of a background query.
pub type PendingValue = mpsc::Receiver<Result<Option<String>>>;

/// Marks a mirror's transaction as open, which delays the exit of the process.
pub struct TransactionGuard<'a> {
    _busy: Busy,
    _quiet: RwLockReadGuard<'a, ()>,
    open: &'a AtomicU32,
}

impl Sessions {
    /// Creates a pool of the given connections.
    pub fn new(sessions: Vec<Session>) -> Sessions {
        Sessions {
            idle: Mutex::new(Idle::Open(sessions)),
            state_changed: Condvar::new(),
            lakes: DashMap::new(),
            checkpoints: DashMap::new(),
            quiet: RwLock::new(()),
            open: AtomicU32::new(0),
        }
    }

    /// Adds a connection to the idle ones, or drops it if the pool is closed.
    pub fn keep(&self, session: Session) {
        if let Idle::Open(idle) | Idle::Suspended(idle) = &mut *self.idle.lock() {
            idle.push(session);
        }
    }

    /// Borrows a connection for new work, and waits while the pool is suspended or closing.
    ///
    /// # Errors
    /// Fails if the pool is closed or exhausted.
    pub fn lease(self: &Arc<Self>) -> Result<Lease> {
        let mut idle = self.idle.lock();
        self.state_changed.wait_while(&mut idle, |idle| {
            matches!(idle, Idle::Suspended(_) | Idle::Closing)
        });
        let lease = self.take_from(&mut idle);
        drop(idle);
        lease?.with_settings()
    }

    /// Borrows a connection for a running mirror. It must not wait: the pool is suspended until all
    /// mirrors have stopped. Returns `None` if the pool is closed or exhausted.
    pub fn lease_for_mirror(self: &Arc<Self>) -> Option<Lease> {
        let lease = self.take_from(&mut self.idle.lock());
        lease.and_then(Lease::with_settings).ok()
    }

    fn take_from(self: &Arc<Self>, idle: &mut Idle) -> Result<Lease> {
        let (Idle::Open(sessions) | Idle::Suspended(sessions)) = idle else {
            return Err(Error::input(
                "maniac has released this database, because it had no open connection for a while: close it and open it again",
            ));
        };
        match sessions.pop() {
            Some(session) => Ok(Lease {
                session: Some(session),
                sessions: Arc::downgrade(self),
            }),
            None => Err(Error::input(format!(
                "all of maniac's connections are in use (there can be {MIRROR_LIMIT} mirrors in one DuckDB): detach a \
                 mirror with maniac_detach first"
            ))),
        }
    }

    /// Returns the lock that serializes the mirrors of a lake. A compaction fails if another
    /// transaction commits meanwhile (docs/design/lakes.md#concurrent-clients).
    pub fn lake(&self, name: &str) -> Arc<Mutex<()>> {
        self.lakes.entry(name.into()).or_default().clone()
    }

    /// Returns the lock of [`Sessions::lake`] if a mirror has ever been in this lake. A reader of
    /// another lake needs none, and must not make all mirrors pause for that lake from then on.
    pub fn existing_lake(&self, name: &str) -> Option<Arc<Mutex<()>>> {
        self.lakes.get(&Name::from(name)).map(|lock| lock.clone())
    }

    /// Returns the lock that a mirror holds while it waits to checkpoint `database`. The other
    /// mirrors wait for it between batches.
    pub fn checkpoints(&self, database: &str) -> Arc<Mutex<Checkpoints>> {
        self.checkpoints
            .entry(database.to_string())
            .or_default()
            .clone()
    }

    /// Returns the guard to hold during a mirror's transaction, or `None` if the process is
    /// exiting.
    pub fn work(&self) -> Option<TransactionGuard<'_>> {
        let work = TransactionGuard {
            _busy: busy()?,
            _quiet: self.quiet.read(),
            open: &self.open,
        };
        self.open.fetch_add(1, Ordering::AcqRel);
        Some(work)
    }

    /// Waits for the mirrors' open transactions to end, and blocks new ones. Returns `None` if none
    /// was open, or on timeout.
    pub fn try_pause_writers(&self, timeout: Duration) -> Option<RwLockWriteGuard<'_, ()>> {
        if self.open.load(Ordering::Acquire) == 0 {
            return None;
        }
        // The wait is bounded, because it blocks all mirrors and a transaction may be long.
        self.quiet.try_write_for(timeout)
    }

    /// Suspends the pool. New work waits until it is resumed or closed.
    pub fn suspend(&self) {
        self.exchange(|idle| match idle {
            Idle::Open(sessions) => Idle::Suspended(sessions),
            other => other,
        });
    }

    /// Resumes a suspended pool.
    pub fn resume(&self) {
        self.exchange(|idle| match idle {
            Idle::Suspended(sessions) => Idle::Open(sessions),
            other => other,
        });
    }

    /// Closes the idle connections, or leaks them if the process is exiting. New work keeps waiting
    /// until [`Sessions::end_close`].
    pub fn begin_close(&self) {
        let mut connections = Idle::Closed;
        self.exchange(|idle| {
            connections = idle;
            Idle::Closing
        });
        drop_unless_exiting(connections);
    }

    /// Refuses all work from now on.
    pub fn end_close(&self) {
        self.exchange(|_| Idle::Closed);
    }

    /// Replaces the pool's state, and wakes the callers that wait in `lease`.
    fn exchange(&self, exchange: impl FnOnce(Idle) -> Idle) {
        let mut idle = self.idle.lock();
        *idle = exchange(std::mem::replace(&mut *idle, Idle::Closed));
        self.state_changed.notify_all();
    }
}

impl Lease {
    fn with_settings(mut self) -> Result<Lease> {
        if let Some(session) = &mut self.session {
            apply_pending(session)?;
        }
        Ok(self)
    }

    /// Runs `work` while no mirror has an open transaction. Queries over all catalogs, such as
    /// `duckdb_tables()`, need this: DuckLake 1.5.5 is not safe against concurrent schema changes
    /// (docs/design/lakes.md#schema-pins). The caller must not hold `Sessions::work`.
    pub fn with_writers_paused<T>(&self, work: impl FnOnce(&Session) -> T) -> T {
        // If the pool is gone, there is no lock to take.
        let sessions = self.sessions.upgrade();
        let _quiet = sessions.as_ref().map(|sessions| sessions.quiet.write());
        work(self)
    }

    /// Like `with_writers_paused`, but lets the mirrors continue if none has ever been in a lake.
    /// A pause waits for the longest transaction, and blocks all other mirrors meanwhile.
    pub fn with_lakes_paused<T>(&self, work: impl FnOnce(&Session) -> T) -> T {
        let Some(sessions) = self.sessions.upgrade() else {
            return work(self);
        };
        // The first mirror in a lake pauses the writers before it begins, so this read lock keeps
        // it from beginning during `work`.
        let no_pause = sessions.quiet.read();
        if sessions.lakes.is_empty() {
            return work(self);
        }
        // The pause takes the same lock for writing, so it would wait for this guard forever.
        drop(no_pause);
        self.with_writers_paused(work)
    }

    /// Moves the connection to a new lease. This one must not be used until it is replaced.
    pub fn take(&mut self) -> Lease {
        let mut taken = Lease {
            session: self.session.take(),
            sessions: self.sessions.clone(),
        };
        taken.set_activity(Arc::default());
        taken
    }

    /// Replaces the object through which other threads observe and interrupt the connection.
    pub fn set_activity(&mut self, activity: Arc<Activity>) {
        if let Some(session) = &mut self.session {
            std::mem::replace(&mut session.activity, activity).end();
        }
    }

    /// Sets the cache of [`Session::catalog_query`], until the connection returns to the pool.
    pub fn set_catalog_cache(&mut self, cache: Option<CatalogCache>) {
        if let Some(session) = &mut self.session {
            session.catalog_cache = cache;
        }
    }

    /// Returns the pool of this connection.
    pub fn pool(&self) -> Weak<Sessions> {
        self.sessions.clone()
    }

    /// Borrows another connection from the same pool, if one is free.
    pub fn another(&self) -> Option<Lease> {
        self.sessions.upgrade()?.lease_for_mirror()
    }

    /// Runs a query on another connection and thread.
    ///
    /// # Errors
    /// Fails if no connection is free or the thread cannot be started.
    pub fn query_in_background(&self, query: Sql) -> Result<PendingValue> {
        let session = self
            .another()
            .ok_or_else(|| Error::input("all of maniac's connections are in use"))?;
        let (sender, receiver) = mpsc::channel();
        let ask = move || match busy() {
            Some(_busy) => {
                drop(sender.send(session.value(&query)));
                drop(session);
            }
            // The process is exiting, so even closing the connection must not call DuckDB.
            None => std::mem::forget(session),
        };
        threads::spawn("maniac check", ask).map_err(Error::source)?;
        Ok(receiver)
    }
}

impl Deref for Lease {
    type Target = Session;

    fn deref(&self) -> &Session {
        match &self.session {
            Some(session) => session,
            None => unreachable!("a lease has its session until it is taken or dropped"),
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        // The next borrower must inherit neither cached results nor cached plans.
        self.set_catalog_cache(None);
        if let (Some(session), Some(sessions)) = (self.session.take(), self.sessions.upgrade()) {
            session.forget_plans();
            sessions.keep(session);
        }
    }
}

impl Drop for TransactionGuard<'_> {
    fn drop(&mut self) {
        self.open.fetch_sub(1, Ordering::AcqRel);
    }
}
