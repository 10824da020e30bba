//! The extension's connections to one database instance, lent to calls and mirrors; and what keeps mirrors out of each other's
//! way.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak, mpsc};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::error::{Error, Result};
use crate::host::{Busy, Session, busy};

/// Mirrors that one instance can have: connections cannot be opened later (see `host::entry`), so they are opened ahead.
pub const MIRROR_LIMIT: usize = 32;
/// Connections besides those of mirrors: for calls that read or write for a moment, for changes of a lake's tables, and for the
/// reaper.
pub const OWN_SESSIONS: usize = 6;

pub struct Sessions {
    idle: Mutex<Idle>,
    settled: Condvar,
    /// By the lower-case names of the lakes that have had a mirror; see `lake`.
    lakes: Mutex<BTreeMap<String, Arc<Mutex<()>>>>,
    /// By the names of the databases that have had a mirror; see `checkpoints`.
    checkpoints: Mutex<BTreeMap<String, Arc<Mutex<Checkpoints>>>>,
    /// Held for reading by each transaction of a mirror.
    quiet: RwLock<()>,
    /// Transactions of mirrors that are open now.
    open: AtomicU32,
}

/// What the mirrors of a database have tried about its write-ahead log.
#[derive(Default)]
pub struct Checkpoints {
    pub looked: Option<Instant>,
    /// Rests that were in vain since the log was last emptied, and its size in bytes at the last of them.
    pub failures: u32,
    pub size: u64,
}

/// Idle connections.
enum Idle {
    Open(Vec<Session>),
    /// The instance is being let go, if nobody comes back meanwhile: who wants a connection waits.
    Leaving(Vec<Session>),
    Gone,
}

/// A connection on loan; it goes back when dropped.
pub struct Lease {
    session: Option<Session>,
    sessions: Weak<Sessions>,
}

/// The only value of a query, when it has come.
pub type Answer = mpsc::Receiver<Result<Option<String>>>;

/// Proof that a mirror's transaction is announced to the reaper and to the process's exit.
pub struct Work<'a> {
    _busy: Busy,
    _quiet: RwLockReadGuard<'a, ()>,
    open: &'a AtomicU32,
}

impl Sessions {
    pub fn new(sessions: Vec<Session>) -> Sessions {
        Sessions {
            idle: Mutex::new(Idle::Open(sessions)),
            settled: Condvar::new(),
            lakes: Mutex::default(),
            checkpoints: Mutex::default(),
            quiet: RwLock::new(()),
            open: AtomicU32::new(0),
        }
    }

    /// Adds a connection to the idle ones.
    pub fn keep(&self, session: Session) {
        if let Idle::Open(idle) | Idle::Leaving(idle) = &mut *self.idle.lock() {
            idle.push(session);
        }
    }

    /// Borrows a connection.
    pub fn lease(self: &Arc<Self>) -> Result<Lease> {
        let mut idle = self.idle.lock();
        self.settled.wait_while(&mut idle, |idle| matches!(idle, Idle::Leaving(_)));
        let Idle::Open(sessions) = &mut *idle else {
            return Err(Error::input(
                "maniac has let go of this database, because it had no open connection for a while: close it and open it again",
            ));
        };
        match sessions.pop() {
            Some(session) => Ok(Lease { session: Some(session), sessions: Arc::downgrade(self) }),
            None => Err(Error::input(format!(
                "all of maniac's connections are in use (there can be {MIRROR_LIMIT} mirrors in one DuckDB): detach a \
                 mirror with maniac_detach first"
            ))),
        }
    }

    /// Held by the one mirror that is at work in the lake of that name: mirrors take turns in it, since a compaction fails when
    /// others commit meanwhile (design note 034). To be locked before anything else that is waited for at work.
    pub fn lake(&self, name: &str) -> Arc<Mutex<()>> {
        self.lakes.lock().entry(name.to_lowercase()).or_default().clone()
    }

    /// Held by the mirror that waits for a checkpoint of that database; the others wait for it between two batches. To be locked
    /// before `lake`.
    pub fn checkpoints(&self, database: &str) -> Arc<Mutex<Checkpoints>> {
        self.checkpoints.lock().entry(database.to_string()).or_default().clone()
    }

    /// To be held around a mirror's transaction; `None` when the process is ending.
    pub fn work(&self) -> Option<Work<'_>> {
        let work = Work { _busy: busy()?, _quiet: self.quiet.read(), open: &self.open };
        self.open.fetch_add(1, Ordering::AcqRel);
        Some(work)
    }

    /// A moment in which no mirror has a transaction open, if one was and has ended in time.
    pub fn quiet_moment(&self, patience: Duration) -> Option<RwLockWriteGuard<'_, ()>> {
        // While this waits, no mirror begins a transaction, and one that is open may last.
        (self.open.load(Ordering::Acquire) > 0).then(|| self.quiet.try_write_for(patience))?
    }

    /// Lends no more: who wants a connection waits until it is known what becomes of them.
    pub fn leave(&self) {
        self.exchange(|idle| match idle {
            Idle::Open(sessions) => Idle::Leaving(sessions),
            other => other,
        });
    }

    /// Lends again.
    pub fn come_back(&self) {
        self.exchange(|idle| match idle {
            Idle::Leaving(sessions) => Idle::Open(sessions),
            other => other,
        });
    }

    /// Closes all idle connections for good, unless the process is ending.
    pub fn close(&self) {
        let mut gone = Idle::Gone;
        self.exchange(|idle| {
            gone = idle;
            Idle::Gone
        });
        match busy() {
            Some(_busy) => drop(gone),
            None => std::mem::forget(gone),
        }
    }

    fn exchange(&self, exchange: impl FnOnce(Idle) -> Idle) {
        let mut idle = self.idle.lock();
        *idle = exchange(std::mem::replace(&mut *idle, Idle::Gone));
        self.settled.notify_all();
    }
}

impl Lease {
    /// Looks into all databases, as DuckDB's lists of tables and schemas do, while no mirror of the instance has a
    /// transaction open: another connection's look at a lake whose schema is being changed has crashed DuckLake 1.5.5, and
    /// put a new table into no schema. Not to be called with `Sessions::work` held.
    pub fn look_around<T>(&self, look: impl FnOnce(&Session) -> T) -> T {
        let sessions = self.sessions.upgrade();
        let _quiet = sessions.as_ref().map(|sessions| sessions.quiet.write());
        look(self)
    }

    /// Another connection of the instance, if one is left.
    pub fn another(&self) -> Option<Lease> {
        self.sessions.upgrade()?.lease().ok()
    }

    /// Runs a query by another connection and thread, as any reader would.
    pub fn ask_aside(&self, query: String) -> Result<Answer> {
        let session = self.another().ok_or_else(|| Error::input("all of maniac's connections are in use"))?;
        let (answered, answer) = mpsc::channel();
        let ask = move || match busy() {
            Some(_busy) => {
                drop(answered.send(session.value(&query)));
                drop(session);
            }
            None => std::mem::forget(session),
        };
        std::thread::Builder::new().name("maniac check".to_string()).spawn(ask).map_err(Error::source)?;
        Ok(answer)
    }
}

impl Deref for Lease {
    type Target = Session;

    fn deref(&self) -> &Session {
        match &self.session {
            Some(session) => session,
            None => unreachable!("a lease has its session until it is dropped"),
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let (Some(session), Some(sessions)) = (self.session.take(), self.sessions.upgrade()) {
            session.forget_plans();
            sessions.keep(session);
        }
    }
}

impl Drop for Work<'_> {
    fn drop(&mut self) {
        self.open.fetch_sub(1, Ordering::AcqRel);
    }
}
