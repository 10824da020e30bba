//! What the extension keeps for one database instance: connections, mirrors, and the thread that lets go of them.
//!
//! A process may have several instances at once, so that nothing of this is in a static: functions reach their instance
//! through what was registered with them.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::error::{Error, Result};
use crate::host::{Context, Loans, Prepared, Session, WorkersHeld, busy};
use crate::mirror::Mirror;
use crate::sessions::Sessions;
use crate::source::Source;

/// How often the reaper looks whether the user's connections are gone. A look costs 0.4 ms of processor time.
const REAPER_PERIOD: Duration = Duration::from_millis(40);
const CONNECTION_COUNT: &str = "SELECT count::VARCHAR FROM duckdb_connection_count()";
/// Looks in a row that must agree, so that a host which closes one connection to open the next is not cut off.
const REAPER_LOOKS: u32 = 2;
/// Every so many looks, one is made while no mirror has a transaction open: DuckLake's transactions hold connections
/// of their own, which would pass for the user's.
const REAPER_QUIET_EVERY: u32 = 12;

/// How long a look waits for that moment.
const REAPER_PATIENCE: Duration = Duration::from_millis(20);

/// How long a store that a query has read stays open for the next one.
const KEEP_OPEN: Duration = Duration::from_secs(5);

pub struct Instance {
    pub sessions: Arc<Sessions>,
    mirrors: Mutex<BTreeMap<String, Arc<Mirror>>>,
    /// The store that a query has read last, and when.
    last_read: Mutex<Option<(Instant, Arc<dyn Source>)>>,
    workers: WorkersHeld,
    /// What the statements of its sessions name by number.
    pub loans: Arc<Loans>,
}

impl Context for Instance {
    fn session(&self) -> Result<Box<dyn Deref<Target = Session> + Send>> {
        Ok(Box::new(self.sessions.lease()?))
    }

    fn workers(&self) -> &WorkersHeld {
        &self.workers
    }
}

impl Instance {
    /// Starts with the connections that the extension has in the instance, and starts the reaper.
    pub fn start(mut sessions: Vec<Session>, loans: Arc<Loans>) -> Result<Arc<Instance>> {
        let own = sessions.len() + 1;
        let reaper = sessions.pop().ok_or_else(|| Error::input("no connection is left for the reaper"))?;
        let instance = Arc::new(Instance {
            sessions: Arc::new(Sessions::new(sessions)),
            mirrors: Mutex::default(),
            last_read: Mutex::default(),
            workers: WorkersHeld::default(),
            loans,
        });
        let weak = Arc::downgrade(&instance);
        thread::Builder::new()
            .name("maniac-reaper".to_string())
            .spawn(move || reap(reaper, &weak, own))
            .map_err(|error| Error::input(format!("cannot start a thread: {error}")))?;
        Ok(instance)
    }

    /// The mirror of that name.
    pub fn mirror(&self, name: &str) -> Result<Arc<Mirror>> {
        let mirrors = self.mirrors.lock();
        if let Some(mirror) = mirrors.get(&name.to_lowercase()) {
            return Ok(mirror.clone());
        }
        let known: Vec<&str> = mirrors.values().map(|mirror| mirror.name.as_str()).collect();
        let known = if known.is_empty() { "none".to_string() } else { known.join(", ") };
        Err(Error::input(format!("no mirror named {name} is attached (attached: {known}): CALL maniac_attach first")))
    }

    pub fn mirrors(&self) -> Vec<Arc<Mirror>> {
        self.mirrors.lock().values().cloned().collect()
    }

    /// Takes the mirror's name.
    pub fn add(&self, mirror: &Arc<Mirror>) -> Result<()> {
        let mut mirrors = self.mirrors.lock();
        if let Some(other) = mirrors.get(&mirror.name.to_lowercase()) {
            return Err(Error::input(format!(
                "a mirror named {} is attached already (of {}): detach it with CALL maniac_detach('{}'), or choose \
                 another name with schema := '...'",
                other.name, other.location, other.name
            )));
        }
        mirrors.insert(mirror.name.to_lowercase(), mirror.clone());
        Ok(())
    }

    pub fn remove(&self, mirror: &Arc<Mirror>) {
        let mut mirrors = self.mirrors.lock();
        let key = mirror.name.to_lowercase();
        if mirrors.get(&key).is_some_and(|known| Arc::ptr_eq(known, mirror)) {
            mirrors.remove(&key);
        }
    }

    /// Keeps the store of a query open for some seconds: opening it again would read all that its log tells of pages.
    pub fn keep_open(&self, source: &Arc<dyn Source>) {
        *self.last_read.lock() = Some((Instant::now(), source.clone()));
    }

    /// Lets go of the store that was kept open, if nobody has read it for so long.
    pub fn close_idle(&self, for_so_long: Duration) {
        let idle = self.last_read.lock().take_if(|(last, _)| last.elapsed() >= for_so_long);
        // Files are closed after the lock is free.
        drop(idle);
    }

    /// Ends all mirrors, and closes all connections but the caller's, unless there are others than the extension's by
    /// then: since DuckDB 2.0, who opens a database that is open gets the same instance, in which the extension is not
    /// loaded again. Returns whether it has.
    fn let_go(&self, is_alone: impl FnOnce() -> bool) -> bool {
        self.close_idle(Duration::ZERO);
        // Nothing new starts.
        self.sessions.leave();
        self.workers.release();
        for mirror in self.mirrors() {
            mirror.interrupting(None, || mirror.stop());
            self.remove(&mirror);
        }
        let alone = is_alone();
        match alone {
            true => self.sessions.close(),
            false => self.sessions.come_back(),
        }
        alone
    }
}

/// Whether a look has found no connections but the extension's.
fn is_alone(look: &Result<Option<String>>, own: usize) -> bool {
    match look {
        Ok(Some(count)) => count.parse().is_ok_and(|count: usize| count <= own),
        // After a fatal error a database answers nothing any more, and whoever wants to go on opens it anew. Other failures pass,
        // such as memory that is full.
        Err(Error::Database { message, .. }) => message.contains("invalidated"),
        Ok(None) | Err(_) => false,
    }
}

/// Waits until the extension's connections are the only ones, and lets go of them. A held connection keeps the database
/// open: its file would stay locked after the user has closed it, and opening it again in this process would hang.
fn reap(session: Session, instance: &Weak<Instance>, own: usize) {
    let mut alone = 0;
    let mut looks = 0u32;
    let mut count: Option<Prepared<'_>> = None;
    loop {
        thread::sleep(REAPER_PERIOD);
        let Some(instance) = instance.upgrade() else { return };
        looks = looks.wrapping_add(1);
        instance.close_idle(KEEP_OPEN);
        let quiet = match looks.is_multiple_of(REAPER_QUIET_EVERY) {
            true => instance.sessions.quiet_moment(REAPER_PATIENCE),
            false => None,
        };
        let Some(working) = busy() else {
            std::mem::forget(count);
            std::mem::forget(session);
            return;
        };
        let connections = match &count {
            Some(count) => count.value(),
            None => session.prepared(CONNECTION_COUNT).and_then(|prepared| count.insert(prepared).value()),
        };
        drop(quiet);
        instance.workers.release_overdue();
        drop(working);
        // An instance that the application still holds is open, also while it has no connection.
        let is_held = connections.is_ok() && session.instance_references().is_some_and(|count| count > own);
        if is_held || !is_alone(&connections, own) {
            alone = 0;
            continue;
        }
        alone += 1;
        if alone >= REAPER_LOOKS {
            // The mirrors' last transactions are over then, so that no connection of DuckLake's is left.
            let look = || match (busy(), &count) {
                (Some(_busy), Some(count)) => is_alone(&count.value(), own),
                _ => true,
            };
            if instance.let_go(look) {
                break;
            }
            alone = 0;
        }
    }
    // The last connection ends the database instance, on this thread.
    match busy() {
        Some(_busy) => {
            crate::shutdown::before_close(&session);
            drop(count);
            drop(session);
        }
        None => {
            std::mem::forget(count);
            std::mem::forget(session);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_look_that_fails_tells_nothing() {
        let failed = |message: &str| Err(Error::Database { message: message.to_string(), statement: String::new() });
        let fatal = "FATAL Error: Failed: database has been invalidated because of a previous fatal error.";
        for (look, alone) in [
            (Ok(Some("7".to_string())), true),
            (Ok(Some("8".to_string())), false),
            (Ok(None), false),
            (failed("Out of Memory Error: failed to allocate data of size 4.0 KiB"), false),
            (failed(fatal), true),
        ] {
            assert_eq!(is_alone(&look, 7), alone, "{look:?}");
        }
    }
}
