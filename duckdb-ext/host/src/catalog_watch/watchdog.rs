//! Decides which waits for a catalog to end. Its thread never calls DuckDB, so it cannot hang.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant};

use dashmap::DashMap;
use maniac_disk::os::SocketWait;

use super::probe::{Probe, ServerStatement, is_postgres_extension};
use super::status::CatalogWatch;
use crate::calls::{Call, CallObserver};
use crate::error::is_not_postgres;
use crate::exit;
use crate::sessions::Sessions;

/// A busy catalog is probed at least this often, because its address may change.
const LOCATE_INTERVAL: Duration = Duration::from_secs(60);
/// The timeout while the process exits.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(200);

/// The last time that a server was working on a statement that fits a wait. Watchdogs share this,
/// because lakes may use one server under roles that cannot see each other's statements.
static CONFIRMED: LazyLock<DashMap<SocketWait, Instant>> = LazyLock::new(DashMap::new);

/// The history of one wait.
struct Silence {
    since: Instant,
    blocker: Option<String>,
}

pub struct Watchdog {
    sessions: Weak<Sessions>,
    lake: String,
    database: String,
    timeout: Duration,
    calls: CallObserver,
    /// The addresses at which probes have found the server.
    peers: HashSet<Vec<u8>>,
    waits: HashMap<SocketWait, Silence>,
    probe: Option<Probe>,
    probed: Option<Instant>,
    /// The latest probe got neither an answer nor a refusal.
    is_probe_silent: bool,
    /// A wait has timed out, and the probes have been silent since.
    is_down: bool,
}

impl Watchdog {
    pub fn new(sessions: &Arc<Sessions>, lake: &str, database: &str, timeout: Duration) -> Watchdog {
        Watchdog {
            sessions: Arc::downgrade(sessions),
            lake: lake.to_string(),
            database: database.to_string(),
            timeout,
            calls: CallObserver::start(),
            peers: HashSet::new(),
            waits: HashMap::new(),
            probe: None,
            probed: None,
            is_probe_silent: false,
            is_down: false,
        }
    }

    /// Runs until the watch is dropped and the last probe has ended.
    pub fn run(&mut self, watch: &Weak<CatalogWatch>) {
        let _span = tracing::error_span!("catalog", database = self.lake).entered();
        while watch.strong_count() > 0 || self.probe.is_some() {
            let (id, is_in_use) = (watch.as_ptr().addr(), watch.strong_count() > 0);
            let is_own = |call: &Call| call.watch.map_or(is_in_use, |watch| watch == id);
            let (calls, others): (Vec<_>, Vec<_>) = self.calls.running().into_iter().partition(is_own);
            if is_in_use && self.is_probe_due(&calls) {
                self.probe = Probe::start(id, self.sessions.clone(), self.database.clone(), self.timeout);
                self.peers.extend(self.probe.as_ref().and_then(|probe| probe.locate_server(TICK)));
            }
            self.observe(&calls);
            self.waits.retain(|wait, _| others.iter().all(|call| call.thread != wait.thread));
            self.update_reachability();
            if let Some(probe) = self.probe.take_if(|probe| probe.is_finished()) {
                self.probed = Some(Instant::now());
                match probe.join() {
                    Some(Ok(statements)) => self.confirm(&statements, &calls),
                    Some(Err(error)) if is_not_postgres(&error) => return,
                    // The waits stay unconfirmed.
                    Some(Err(_)) | None => {}
                }
            }
            self.enforce(&watch.upgrade().unwrap_or_default(), &calls);
            std::thread::sleep(TICK.min(self.timeout / if self.is_down { 200 } else { 20 }));
        }
    }

    fn update_reachability(&mut self) {
        let Some(probe) = &self.probe else { return };
        let is_late = probe.since.elapsed() > self.timeout / 2;
        if is_late || probe.has_contact() || probe.is_finished() {
            self.is_probe_silent = is_late && !probe.has_contact();
        }
        self.is_down &= self.is_probe_silent;
    }

    fn is_probe_due(&self, calls: &[Call]) -> bool {
        let is_slow = self.is_down || calls.first().is_some_and(|call| call.since.elapsed() > self.timeout / 4);
        let is_due = |probed: Instant| match is_slow {
            true => probed.elapsed() > self.timeout / 10,
            false => !calls.is_empty() && (self.peers.is_empty() || probed.elapsed() > LOCATE_INTERVAL),
        };
        self.probe.is_none() && self.probed.is_none_or(is_due)
    }

    /// Updates the waits. Those of all threads count, because DuckDB's workers run parts of a call,
    /// and another query may hold a mutex that the call needs.
    fn observe(&mut self, calls: &[Call]) {
        let mut before = std::mem::take(&mut self.waits);
        if calls.first().is_none_or(|call| !self.is_down && call.since.elapsed() < TICK) {
            return;
        }
        for wait in SocketWait::all().into_iter().filter(is_postgres_extension) {
            if self.is_probe(&wait) {
                self.peers.insert(wait.peer.clone());
            }
            let new = || Silence { since: Instant::now(), blocker: None };
            let silence = before.remove(&wait).unwrap_or_else(new);
            self.waits.insert(wait, silence);
        }
    }

    fn is_probe(&self, wait: &SocketWait) -> bool {
        self.probe.as_ref().and_then(Probe::thread_id) == Some(wait.thread)
    }

    /// Matches statements to waits by their age, because a proxy hides the client's port.
    fn confirm(&mut self, statements: &[ServerStatement], calls: &[Call]) {
        CONFIRMED.retain(|_, at| at.elapsed() <= self.timeout);
        for (wait, silence) in self.waits.iter_mut().filter(|(wait, _)| self.peers.contains(&wait.peer)) {
            let min_age = silence.since.elapsed().saturating_sub(self.timeout).max(self.timeout / 8);
            let call = calls.iter().find(|call| call.thread == wait.thread);
            let max_age = call.map_or(Duration::MAX, |call| call.since.elapsed() + self.timeout / 8);
            let fitting = statements.iter().filter(|statement| (min_age..max_age).contains(&statement.age));
            if let Some(statement) = fitting.min_by_key(|statement| statement.age.abs_diff(silence.since.elapsed())) {
                CONFIRMED.insert(wait.clone(), Instant::now());
                silence.blocker.clone_from(&statement.blocker);
            }
        }
    }

    fn is_overdue(&self, wait: &SocketWait, silence: &Silence, watch: &CatalogWatch, calls: &[Call]) -> bool {
        // A wait that began before every running call has delayed them only since they began.
        let waited = calls.first().map_or(Duration::ZERO, |call| call.since.max(silence.since).elapsed());
        match CONFIRMED.get(wait).map(|at| *at) {
            _ if exit::is_ending() && waited > if self.is_down { Duration::ZERO } else { EXIT_TIMEOUT } => true,
            _ if self.is_probe(wait) => waited > self.timeout / 2,
            Some(at) if watch.allows_long_statements() => at.elapsed() > self.timeout,
            // Rolling back takes further statements, which must not wait for a timeout each.
            None if self.is_down => waited > self.timeout / 100,
            _ => waited > self.timeout,
        }
    }

    /// Ends the overdue waits, and publishes the status.
    fn enforce(&mut self, watch: &CatalogWatch, calls: &[Call]) {
        let (lake, timeout) = (&self.lake, self.timeout.as_secs());
        let silent = || {
            format!(
                "the catalog of {lake} did not answer within {timeout} s: check PostgreSQL, and any proxy or pooler on \
                 the way"
            )
        };
        let mut status = watch.status.lock();
        (status.problem, status.long_statement) = (None, None);
        for (wait, silence) in self.waits.iter().filter(|(wait, _)| self.peers.contains(&wait.peer)) {
            let seconds = silence.since.elapsed().as_secs();
            if self.is_overdue(wait, silence, watch, calls) {
                if wait.disconnect() && !self.is_probe(wait) {
                    if !std::mem::replace(&mut self.is_down, self.is_probe_silent) {
                        tracing::warn!(seconds, "closed a connection to the catalog that did not answer");
                        status.disconnects += 1;
                    }
                    status.last_disconnect = Some((Instant::now(), silent()));
                }
            } else if let Some(blocker) = silence.blocker.as_ref().filter(|_| seconds >= timeout) {
                status.problem = Some(format!(
                    "the catalog of {lake} has waited {seconds} s for {blocker}: see pg_stat_activity. The mirror \
                     continues when that wait ends"
                ));
            } else if seconds >= timeout {
                status.long_statement = Some(format!("the catalog of {lake} has run a statement for {seconds} s"));
            }
        }
        if self.is_down || self.probe.as_ref().is_some_and(|probe| probe.since.elapsed() > self.timeout) {
            status.problem = Some(silent());
        }
    }
}
