//! Asks the catalog's server, on another connection, which statements it is working on.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use maniac_disk::os::{SocketWait, thread_id};
use maniac_disk::threads;
use maniac_model::error::Result;
use maniac_model::sql::{literal, sql};

use crate::calls;
use crate::catalog_cache::TextRow;
use crate::exit::busy;
use crate::session::Session;
use crate::sessions::Sessions;

/// The most statements that a probe binds in order to be seen waiting for the server.
const MAX_BINDS: u32 = 50;
const SAMPLE_INTERVAL: Duration = Duration::from_micros(50);

/// A statement that the server is running.
pub struct ServerStatement {
    pub age: Duration,
    /// Names the lock holders or the standby for which it waits.
    pub blocker: Option<String>,
}

#[derive(Default)]
struct Progress {
    thread: OnceLock<u32>,
    is_located: AtomicBool,
    has_contact: AtomicBool,
}

/// One inquiry. It has a thread of its own, because its connection may be silent too.
pub struct Probe {
    pub since: Instant,
    progress: Arc<Progress>,
    thread: JoinHandle<Option<Result<Vec<ServerStatement>>>>,
}

impl Probe {
    pub fn start(watch: usize, sessions: Weak<Sessions>, database: String, timeout: Duration) -> Option<Probe> {
        let progress = Arc::<Progress>::default();
        let shared = progress.clone();
        let run = move || {
            shared.thread.get_or_init(thread_id);
            calls::assign_thread(watch);
            let _busy = busy()?;
            let session = sessions.upgrade()?.lease_for_mirror()?;
            Some(inquire(&session, &database, timeout, &shared))
        };
        let thread = threads::spawn("maniac probe", run).ok()?;
        Some(Probe { since: Instant::now(), progress, thread })
    }

    /// Returns the address for which the probe waits, if it is seen to do so within `limit`.
    pub fn locate_server(&self, limit: Duration) -> Option<Vec<u8>> {
        let mut peer = None;
        while peer.is_none() && !self.is_finished() && self.since.elapsed() < limit {
            thread::sleep(SAMPLE_INTERVAL);
            peer = self.thread_id().and_then(SocketWait::of).filter(is_postgres_extension).map(|wait| wait.peer);
        }
        self.progress.is_located.store(true, Ordering::Relaxed);
        peer
    }

    pub fn thread_id(&self) -> Option<u32> {
        self.progress.thread.get().copied()
    }

    /// Returns true once the server has answered anything.
    pub fn has_contact(&self) -> bool {
        self.progress.has_contact.load(Ordering::Relaxed)
    }

    pub fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }

    /// Returns the answer, or `None` if DuckDB could not be called.
    pub fn join(self) -> Option<Result<Vec<ServerStatement>>> {
        self.thread.join().ok()?
    }
}

/// Excludes the application's own connections. The postgres extension has its libpq built in.
pub fn is_postgres_extension(wait: &SocketWait) -> bool {
    wait.is_in_library("postgres_scanner") && !wait.is_in_library("libpq")
}

fn inquire(session: &Session, database: &str, timeout: Duration, progress: &Progress) -> Result<Vec<ServerStatement>> {
    let remote = |query: &str| sql!("FROM postgres_query({}, {})", literal(database), literal(query));
    // Binding talks to the server on this thread, whereas any thread may execute a statement.
    for _ in 0..MAX_BINDS {
        session.bind(&remote("SELECT 1"))?;
        progress.has_contact.store(true, Ordering::Relaxed);
        if progress.is_located.load(Ordering::Relaxed) {
            break;
        }
    }
    let statements: Vec<_> = session.query(&remote(RUNNING))?.into_iter().filter_map(parse).collect();
    if statements.iter().any(|statement| statement.blocker.is_some()) {
        match session.query(&remote(&end_abandoned(timeout))) {
            Ok(ended) if ended.is_empty() => {}
            Ok(ended) => tracing::warn!(count = ended.len(), "ended abandoned transactions in the catalog"),
            Err(error) => tracing::warn!(kind = ?error.kind(), "cannot end abandoned transactions in the catalog"),
        }
    }
    Ok(statements)
}

const RUNNING: &str = "SELECT extract(epoch FROM clock_timestamp() - query_start)::text AS age, \
    CASE WHEN wait_event_type = 'Lock' THEN 'a lock of server process ' || array_to_string(pg_blocking_pids(pid), ', ') \
    WHEN wait_event = 'SyncRep' THEN 'a synchronous standby' END AS blocker \
    FROM pg_stat_activity WHERE state = 'active' AND backend_type = 'client backend' \
    AND wait_event_type IS DISTINCT FROM 'Client' AND pid <> pg_backend_pid()";

/// Returns a query that rolls back the half-finished commits of frozen or disconnected clients. It
/// spares other roles and applications, and transactions that block no statement on a catalog.
fn end_abandoned(timeout: Duration) -> String {
    format!(
        "SELECT pg_terminate_backend(pid)::text FROM pg_stat_activity \
         WHERE usename = session_user AND datname = current_database() \
         AND application_name = current_setting('application_name') \
         AND wait_event_type = 'Client' AND state_change < clock_timestamp() - interval '{} seconds' \
         AND pid IN (SELECT unnest(pg_blocking_pids(pid)) FROM pg_stat_activity \
         WHERE wait_event_type = 'Lock' AND query LIKE '%ducklake%') \
         AND pid IN (SELECT pid FROM pg_locks JOIN pg_class ON oid = relation \
         WHERE relname LIKE 'ducklake%' AND mode IN ('RowExclusiveLock', 'AccessExclusiveLock'))",
        timeout.as_secs()
    )
}

fn parse(row: TextRow) -> Option<ServerStatement> {
    let [age, blocker] = <[_; 2]>::try_from(row).ok()?;
    Some(ServerStatement { age: Duration::try_from_secs_f64(age?.parse().ok()?).ok()?, blocker })
}
