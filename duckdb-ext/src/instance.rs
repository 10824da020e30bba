//! Holds the extension's state for one database instance, and releases it when the user closes the
//! database.
//!
//! A process may have several instances, so none of this state is static. Each function gets its
//! instance at registration.
//!
//! DuckDB's C API reports no close, and the extension's own connections keep the database alive.
//! The [reaper](reap) thread therefore polls until they are the only ones.

use std::collections::{BTreeMap, HashSet};
use std::ops::Deref;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use maniac_base::Kind;
use maniac_disk::threads;
use maniac_duckdb_host::sessions::{MIRROR_LIMIT, Sessions};
use maniac_duckdb_host::{
    Context, Finalizer, HandleRegistry, Prepared, Session, WorkersHeld, are_statements_forbidden,
    busy, drop_unless_exiting, on_shell_close,
};
use maniac_mirror::Mirror;
use maniac_mirror::stored::{Directory, Listing};
use maniac_mirror::tenants::TenantSet;
use maniac_model::config::Config;
use maniac_model::error::{DatabaseCause, Error, Result};
use maniac_model::source::Source;
use maniac_model::sql::Name;
use parking_lot::{Condvar, Mutex};

use crate::servers::{RouteServers, Servers};
use crate::shutdown::Shutdown;

/// How often the reaper polls for user connections. Its query costs 0.4 ms of CPU time.
const REAPER_PERIOD: Duration = Duration::from_millis(40);
const CONNECTION_COUNT: &str = "SELECT count::VARCHAR FROM duckdb_connection_count()";
/// The number of consecutive polls that must find no user connection. A host may close one
/// connection just before it opens the next.
const REAPER_POLLS: u32 = 2;
/// Every nth poll waits until no mirror has a transaction open, because DuckLake's transactions
/// hold connections that would be counted as the user's.
const REAPER_QUIET_EVERY: u32 = 12;

/// The maximum duration of that wait.
const REAPER_TIMEOUT: Duration = Duration::from_millis(20);

/// How long a store that a query has read stays open for the next one.
const KEEP_OPEN: Duration = Duration::from_secs(5);

/// The configuration file of the mirror that `maniac serve` runs in this instance.
pub(crate) struct Declaration {
    pub mirror: Name,
    pub path: String,
    pub config: Config,
}

/// The extension's connections and attached mirrors in one database instance.
///
/// `mirrors` is keyed by lower-case name. Its lock and that of `last_read` are never held together,
/// nor while waiting for a mirror or for DuckDB.
pub(crate) struct Instance {
    pub sessions: Arc<Sessions>,
    mirrors: Mutex<BTreeMap<String, Arc<Mirror>>>,
    /// Keyed by lower-case name, and locked after `mirrors`. The tenants' mirrors are in `mirrors`.
    tenant_sets: Mutex<BTreeMap<String, Arc<TenantSet>>>,
    /// The most recently scanned store, and the time of that scan.
    last_read: Mutex<Option<(Instant, Arc<dyn Source>)>>,
    /// DuckDB's worker threads, which are parked while a slow call starts, so that it runs on its
    /// caller's thread.
    parked_workers: WorkersHeld,
    /// The Rust values that the extension's own statements refer to by number.
    pub handles: Arc<HandleRegistry>,
    pub declaration: Mutex<Option<Arc<Declaration>>>,
    pub servers: Servers,
    pub route_servers: RouteServers,
    /// Knows where mirrors are stored, also those that do not run.
    pub directory: Arc<Directory>,
    pub shutdown: Arc<Shutdown>,
    /// The lower-case names of the mirrors and sets that a call is attaching.
    attaching: Mutex<HashSet<String>>,
    attach_ended: Condvar,
}

/// Makes other attaches of the same name wait until it is dropped.
pub(crate) struct AttachLock<'a> {
    instance: &'a Instance,
    name: String,
}

impl Drop for AttachLock<'_> {
    fn drop(&mut self) {
        self.instance.attaching.lock().remove(&self.name);
        self.instance.attach_ended.notify_all();
    }
}

impl Context for Instance {
    fn session(&self) -> Result<Box<dyn Deref<Target = Session> + Send>> {
        Ok(Box::new(self.sessions.lease()?))
    }

    fn workers(&self) -> &WorkersHeld {
        &self.parked_workers
    }
}

impl Instance {
    /// Refuses a call that would change a table or a view that a served mirror's file declares.
    /// `keeps` returns true if the call asks for what the file has.
    pub(crate) fn check_undeclared(
        &self,
        mirror: &Mirror,
        name: &str,
        keeps: impl FnOnce(&Config) -> bool,
    ) -> Result<()> {
        match self.declaration_of(&mirror.name) {
            Some(file) if file.config.declares(name) && !keeps(&file.config) => {
                Err(Error::input(format!(
                    "{} declares {name}: change it there, and reload the service with SIGHUP",
                    file.path
                )))
            }
            _ => Ok(()),
        }
    }

    /// Returns the file of a mirror, if that is served.
    pub(crate) fn declaration_of(&self, mirror: &Name) -> Option<Arc<Declaration>> {
        let declaration = self.declaration.lock().clone();
        declaration.filter(|declaration| declaration.mirror == *mirror)
    }

    /// Takes ownership of the extension's connections, and starts the reaper thread.
    pub(crate) fn start(
        mut sessions: Vec<Session>,
        handles: Arc<HandleRegistry>,
    ) -> Result<Arc<Instance>> {
        // The entry point has kept one more connection, with which it registers the functions.
        let own_connections = sessions.len() + 1;
        let (Some(reaper), Some(last)) = (sessions.pop(), sessions.pop()) else {
            return Err(Error::input("no connection is left for the reaper"));
        };
        let instance = Arc::new(Instance {
            sessions: Arc::new(Sessions::new(sessions)),
            mirrors: Mutex::default(),
            tenant_sets: Mutex::default(),
            declaration: Mutex::default(),
            last_read: Mutex::default(),
            parked_workers: WorkersHeld::default(),
            handles,
            servers: Servers::default(),
            route_servers: RouteServers::default(),
            directory: Arc::default(),
            shutdown: Shutdown::start(last)?,
            attaching: Mutex::default(),
            attach_ended: Condvar::new(),
        });
        let weak = Arc::downgrade(&instance);
        let (report_close, shell_closes) = mpsc::channel();
        threads::spawn("maniac-reaper", move || {
            reap(reaper, &weak, own_connections, &shell_closes)
        })
        .map_err(|error| Error::with_kind(Kind::Unavailable, error))?;

        // The shell must wait for the reaper, because no statement may run after its close.
        let shutdown = instance.shutdown.clone();
        on_shell_close(move || {
            if report_close.send(()).is_ok() {
                shutdown.wait_until_closed();
            }
        });
        Ok(instance)
    }

    /// Waits until no other call is attaching this name. The caller must hold no lease, since many
    /// calls may wait at once.
    pub(crate) fn lock_for_attach(&self, name: &str) -> AttachLock<'_> {
        let name = name.to_lowercase();
        let mut attaching = self.attaching.lock();
        while !attaching.insert(name.clone()) {
            self.attach_ended.wait(&mut attaching);
        }
        AttachLock {
            instance: self,
            name,
        }
    }

    /// Returns the attached mirror with this name, ignoring case.
    pub(crate) fn mirror(&self, name: &str) -> Result<Arc<Mirror>> {
        let mirrors = self.mirrors.lock();
        if let Some(mirror) = mirrors.get(&name.to_lowercase()) {
            return Ok(mirror.clone());
        }

        // A set may have thousands of tenants, so the message lists only the first names.
        let mut names: Vec<&str> = mirrors
            .values()
            .map(|mirror| mirror.name.as_str())
            .take(MIRROR_LIMIT)
            .collect();
        if mirrors.len() > MIRROR_LIMIT {
            names.push("...");
        }
        let names = if names.is_empty() {
            "none".to_string()
        } else {
            names.join(", ")
        };
        Err(Error::with_kind(
            Kind::NotFound,
            format!(
                "no mirror named {name} is attached (attached: {names}): CALL maniac_attach first"
            ),
        ))
    }

    pub(crate) fn mirrors(&self) -> Vec<Arc<Mirror>> {
        self.mirrors.lock().values().cloned().collect()
    }

    /// Returns the mirror with this name, or all mirrors if no name is given.
    pub(crate) fn select_mirrors(&self, name: Option<&str>) -> Result<Vec<Arc<Mirror>>> {
        match name {
            Some(name) => Ok(vec![self.mirror(name)?]),
            None => Ok(self.mirrors()),
        }
    }

    /// Lists the stored mirrors and sets of tenants, except the mirrors that this process runs.
    pub(crate) fn list_detached(&self) -> Result<Listing> {
        let key = |database: &str, schema: &str| (database.to_lowercase(), schema.to_lowercase());
        let mut running = HashSet::new();
        for mirror in self.mirrors() {
            running.insert(key(&mirror.target.catalog, &mirror.name));
            if let Some(lake) = mirror.in_lake() {
                running.insert(key(&lake.target.catalog, &lake.name));
            }
        }
        self.directory
            .list(&self.sessions, move |database, schema| {
                running.contains(&key(database, schema))
            })
    }

    /// Registers a mirror. Fails if its name is in use.
    pub(crate) fn add(&self, mirror: &Arc<Mirror>) -> Result<()> {
        let mut mirrors = self.mirrors.lock();
        check_name(&mirrors, &self.tenant_sets.lock(), &mirror.name)?;
        mirrors.insert(mirror.name.to_lowercase(), mirror.clone());
        self.directory.add(&mirror.target);
        Ok(())
    }

    /// Releases a mirror's name, unless another mirror has taken it meanwhile.
    pub(crate) fn remove(&self, mirror: &Arc<Mirror>) {
        self.route_servers.stop(mirror);
        let mut mirrors = self.mirrors.lock();
        let key = mirror.name.to_lowercase();
        if mirrors
            .get(&key)
            .is_some_and(|registered| Arc::ptr_eq(registered, mirror))
        {
            mirrors.remove(&key);
        }
    }

    /// Returns the set of tenants with this name, ignoring case.
    pub(crate) fn tenant_set(&self, name: &str) -> Option<Arc<TenantSet>> {
        self.tenant_sets.lock().get(&name.to_lowercase()).cloned()
    }

    pub(crate) fn tenant_sets(&self) -> Vec<Arc<TenantSet>> {
        self.tenant_sets.lock().values().cloned().collect()
    }

    /// Fails if a mirror or a set of tenants has this name.
    pub(crate) fn check_name_is_free(&self, name: &str) -> Result<()> {
        check_name(&self.mirrors.lock(), &self.tenant_sets.lock(), name)
    }

    /// Registers a set of tenants. Fails if its name is in use.
    pub(crate) fn add_tenant_set(&self, set: &Arc<TenantSet>) -> Result<()> {
        let mirrors = self.mirrors.lock();
        let mut sets = self.tenant_sets.lock();
        check_name(&mirrors, &sets, set.name())?;
        sets.insert(set.name().to_lowercase(), set.clone());
        Ok(())
    }

    /// Stops a set of tenants and its mirrors, and releases their names.
    pub(crate) fn detach_tenant_set(&self, set: &Arc<TenantSet>) {
        set.stop();
        self.tenant_sets
            .lock()
            .retain(|_, registered| !Arc::ptr_eq(registered, set));
    }

    /// Keeps a scanned store open for `KEEP_OPEN`, because reopening it must rebuild the page
    /// index.
    pub(crate) fn keep_open(&self, source: &Arc<dyn Source>) {
        *self.last_read.lock() = Some((Instant::now(), source.clone()));
    }

    /// Closes the store that was kept open, if it has been idle for `min_idle`.
    pub(crate) fn close_idle(&self, min_idle: Duration) {
        let idle = self
            .last_read
            .lock()
            .take_if(|(last, _)| last.elapsed() >= min_idle);
        // Close the files after releasing the lock.
        drop(idle);
    }

    /// Stops all mirrors and servers, and leaves the pool suspended.
    fn suspend(&self) {
        tracing::info!("the database was closed; stopping all mirrors");
        self.servers.stop_all();
        // Close the store that was kept open for the next scan, however recently it was used.
        self.close_idle(Duration::ZERO);

        // The threads of a set may be waiting for a lease, so they stop before the pool does.
        self.parked_workers.release();
        self.route_servers.stop_all();
        for set in self.tenant_sets().iter() {
            self.detach_tenant_set(set);
        }

        // Refuse new leases.
        self.sessions.suspend();
        self.parked_workers.release();
        for mirror in self.mirrors() {
            mirror.interrupting_views(|| mirror.stop());
            self.remove(&mirror);
        }
    }
}

/// Fails if a mirror or a set of tenants has this name, ignoring case.
fn check_name(
    mirrors: &BTreeMap<String, Arc<Mirror>>,
    sets: &BTreeMap<String, Arc<TenantSet>>,
    name: &str,
) -> Result<()> {
    let key = name.to_lowercase();
    let (name, what) = if let Some(mirror) = mirrors.get(&key) {
        let what = format!(
            "a mirror named {} is attached already (of {})",
            mirror.name, mirror.location
        );
        (mirror.name.as_str(), what)
    } else if let Some(set) = sets.get(&key) {
        let what = format!(
            "a set of tenants named {} is attached already, with other arguments",
            set.name()
        );
        (set.name(), what)
    } else {
        return Ok(());
    };
    let advice = format!(
        "detach it with CALL maniac_detach('{name}'), or choose another name with schema := '...'"
    );
    Err(Error::with_kind(Kind::Exists, format!("{what}: {advice}")))
}

/// Returns true if a poll found only the extension's own connections.
fn is_alone(poll: &Result<Option<String>>, own_connections: usize) -> bool {
    match poll {
        Ok(Some(count)) => count
            .parse()
            .is_ok_and(|count: usize| count <= own_connections),
        // An invalidated database must be released so that the user can reopen it. Other failures,
        // such as running out of memory, are transient.
        Err(Error::Database {
            cause: Some(DatabaseCause::Invalidated),
            ..
        }) => true,
        Ok(None) | Err(_) => false,
    }
}

/// Waits until only the extension's connections remain, and closes them. They would otherwise keep
/// the database file locked, and reopening it in this process would hang.
fn reap(
    session: Session,
    instance: &Weak<Instance>,
    own_connections: usize,
    shell_closes: &Receiver<()>,
) {
    let mut polls_alone = 0;
    let mut polls = 0u32;
    let mut count_query: Option<Prepared<'_>> = None;
    let (sessions, shutdown) = loop {
        let shell_close = shell_closes.recv_timeout(REAPER_PERIOD);
        // Other hosts never report a close, so their channel has no sender and does not wait.
        if shell_close == Err(RecvTimeoutError::Disconnected) {
            thread::sleep(REAPER_PERIOD);
        }
        let Some(instance) = instance.upgrade() else {
            return;
        };
        // The host is exiting, and waits for the instance to close.
        if are_statements_forbidden() {
            instance.suspend();
            break (instance.sessions.clone(), instance.shutdown.clone());
        }
        if shell_close.is_ok() {
            instance.suspend();
            instance.shutdown.checkpoint_all();
            break (instance.sessions.clone(), instance.shutdown.clone());
        }
        polls = polls.wrapping_add(1);
        instance.close_idle(KEEP_OPEN);

        // Count the connections to the database. A thorough poll first waits for the mirrors'
        // transactions to end, because those in a lake hold connections that would count as a
        // user's.
        let is_thorough = polls.is_multiple_of(REAPER_QUIET_EVERY);
        let quiet = if is_thorough {
            instance.sessions.try_pause_writers(REAPER_TIMEOUT)
        } else {
            None
        };
        let Some(working) = busy() else {
            // The process is exiting and DuckDB must not be called, so leak the connection.
            std::mem::forget(count_query);
            std::mem::forget(session);
            return;
        };
        // The application may hold the instance open without any connection. A query is then
        // needed only now and then, to notice that the database has been invalidated.
        let is_held = session
            .instance_references()
            .is_some_and(|references| references > own_connections);
        let connections = if is_held && !is_thorough && polls_alone == 0 {
            Ok(None)
        } else if instance.shutdown.forbids_statements()
            && let Some(references) = session.instance_references()
        {
            // This host crashes if it begins to exit during a query, so count without one.
            Ok(Some(references.to_string()))
        } else if let Some(query) = &count_query {
            query.value()
        } else {
            match session.prepared(CONNECTION_COUNT) {
                Ok(prepared) => count_query.insert(prepared).value(),
                Err(error) => Err(error),
            }
        };
        drop(quiet);
        // Free DuckDB's workers if they are parked for a call that was bound but never executed.
        instance.parked_workers.release_overdue();
        drop(working);

        // Release the instance after enough consecutive polls without a user's connection.
        if (is_held && connections.is_ok()) || !is_alone(&connections, own_connections) {
            polls_alone = 0;
            continue;
        }
        polls_alone += 1;
        if polls_alone >= REAPER_POLLS {
            instance.suspend();
            // A user may reconnect until the last poll, because a host with an instance cache
            // reuses this instance. The slow checkpoint therefore comes before that poll.
            instance.shutdown.checkpoint_all();
            // The mirrors have stopped, so DuckLake holds no connections any more.
            let is_still_alone = match (busy(), &count_query) {
                (Some(_busy), Some(query)) => is_alone(&query.value(), own_connections),
                _ => true,
            };
            if is_still_alone {
                break (instance.sessions.clone(), instance.shutdown.clone());
            }
            instance.sessions.resume();
            polls_alone = 0;
        }
    };

    sessions.begin_close();
    drop_unless_exiting(count_query);
    drop_unless_exiting(session);
    shutdown.close();
    sessions.end_close();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_poll_does_not_release_the_instance() {
        let failed = |message: &str| Err(maniac_duckdb_host::database_error(message, ""));
        let fatal =
            "FATAL Error: Failed: database has been invalidated because of a previous fatal error.";
        for (poll, alone) in [
            (Ok(Some("7".to_string())), true),
            (Ok(Some("8".to_string())), false),
            (Ok(None), false),
            (
                failed("Out of Memory Error: failed to allocate data of size 4.0 KiB"),
                false,
            ),
            (failed(fatal), true),
        ] {
            assert_eq!(is_alone(&poll, 7), alone, "{poll:?}");
        }
    }
}
