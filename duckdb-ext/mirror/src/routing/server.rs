//! Accepts the connections of [routers](super), and gives each request a thread.
//!
//! Each [tier](maniac_route::protocol::Tier) has its own socket.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use maniac_disk::os::{LocalListener, LocalStream};
use maniac_disk::threads;
use maniac_duckdb_host::Activity;
use maniac_duckdb_host::sessions::Sessions;
use maniac_model::error::{Error, Result};
use maniac_model::source::Identity;
use maniac_route::StatementText;
use maniac_route::protocol::{
    Address, HEARTBEAT_INTERVAL, Refusal, Reply, Request, Tier, receive, send,
};
use parking_lot::{Mutex, RwLock};

use super::executor::{Executor, PROFILING};
use super::slow_queries::SlowQueries;
use crate::mirror::Mirror;

/// The interval at which a server updates its profiles, and a standby tries to take over.
const TICK: Duration = Duration::from_millis(500);
const IO_TIMEOUT: Duration = Duration::from_secs(10);
/// Further queries run in SQLite, so that the pool keeps connections for mirrors.
const MAX_CONCURRENT_QUERIES: usize = 16;
/// The translator recurses, and so does DuckDB's planner.
const STACK_BYTES: usize = 8 << 20;

/// Serves routed queries from one mirror until it is dropped. If another mirror of the branch in
/// the same tier is serving, this one stands by.
pub struct RouteServer {
    shared: Arc<ServerState>,
    /// The socket. It is empty while this server stands by.
    listener: Arc<OnceLock<LocalListener>>,
    thread: Option<JoinHandle<()>>,
}

/// The state that the listening thread and the threads of all requests share.
struct ServerState {
    executor: Executor,
    slow_queries: Mutex<SlowQueries>,
    is_stopping: AtomicBool,
    /// The number of requests that are being answered.
    queries: AtomicUsize,
    /// Each query holds this for reading while it may use a connection to DuckDB.
    running: RwLock<()>,
}

impl RouteServer {
    /// Returns the address under which routers look for a mirror of this source.
    ///
    /// # Errors
    /// Returns `Input` unless the source is a local store.
    pub fn address_of(source: &Identity) -> Result<Address> {
        let Some(directory) = source.directory else {
            return Err(Error::input(format!(
                "routing := true needs the directory that SQLite opens, and {} is none",
                source.location
            )));
        };
        Ok(Address::new(&source.store, directory, source.branch_id))
    }

    /// Starts to serve a running mirror. It returns after one scan of the source's tables.
    ///
    /// # Errors
    /// Fails as `address_of` does, or if the source, the socket or a thread is unavailable.
    pub fn start(mirror: &Arc<Mirror>, sessions: &Arc<Sessions>) -> Result<RouteServer> {
        let tier = if mirror.tiers().is_some() {
            Tier::Tiered
        } else if mirror.target.is_lake() {
            Tier::Lake
        } else {
            Tier::Native
        };
        let name = RouteServer::address_of(&mirror.source.identity())?.socket(tier);
        let executor = Executor::new(mirror, sessions)?;
        let shared = Arc::new(ServerState {
            executor,
            slow_queries: Mutex::default(),
            is_stopping: false.into(),
            queries: 0.into(),
            running: RwLock::default(),
        });

        // `accept` gives up after `TICK`, so that the listening thread can do its periodic work.
        let listener = match LocalListener::bind(&name, TICK) {
            Ok(bound) => OnceLock::from(bound),
            // Another mirror is serving, so stand by.
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => OnceLock::new(),
            Err(error) => {
                return Err(Error::source(format!(
                    "cannot listen for routed queries: {error}"
                )));
            }
        };
        let listener = Arc::new(listener);
        let mut server = RouteServer {
            shared: shared.clone(),
            listener: listener.clone(),
            thread: None,
        };
        // The loop starts again if it panics.
        let listen = threads::restarting(move || shared.listen(&name, &listener));
        server.thread = Some(spawn(listen).map_err(Error::source)?);
        Ok(server)
    }
}

impl Drop for RouteServer {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Ordering::Release);
        if let Some(listener) = self.listener.get() {
            listener.shut_down();
        }
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
        // Wait until the running queries have released their connections.
        drop(self.shared.running.write());
    }
}

impl ServerState {
    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire)
    }

    /// Accepts connections and updates the profiles, until the server stops.
    fn listen(self: &Arc<Self>, name: &str, listener: &OnceLock<LocalListener>) {
        let mut last_tick = Instant::now();
        while !self.is_stopping() {
            if last_tick.elapsed() >= TICK {
                self.executor.advance_profiles();
                last_tick = Instant::now();
            }
            let shared = self.clone();
            match listener.get().map(LocalListener::accept) {
                // If a thread or a reply fails, the connection closes, and the router uses SQLite.
                Some(Ok(stream)) => drop(spawn(move || drop(shared.respond(&stream)))),
                // No connection has arrived within a tick.
                Some(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => {}
                // Pause briefly, so that a persistent error does not make the loop spin.
                Some(Err(_)) => thread::sleep(TICK / 100),
                None => {
                    // Stand by, and try to take over the socket from the serving mirror.
                    thread::sleep(TICK);
                    if let Ok(bound) = LocalListener::bind(name, TICK) {
                        let _ = listener.set(bound);
                    }
                }
            }
        }
    }

    /// Reads one request and answers it, or refuses it if too many queries are running.
    fn respond(&self, stream: &LocalStream) -> io::Result<()> {
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        let request: Request = receive(stream)?;
        let _running = self.running.read();
        let other_queries = self.queries.fetch_add(1, Ordering::AcqRel);
        let outcome = if other_queries < MAX_CONCURRENT_QUERIES && !self.is_stopping() {
            self.supervise(stream, &request)
        } else {
            send(stream, &unavailable("the mirror is busy"))
        };
        self.queries.fetch_sub(1, Ordering::AcqRel);
        outcome
    }

    /// Runs the query on a second thread. Meanwhile this one sends heartbeats, and cancels the
    /// query when the router has left.
    fn supervise(&self, stream: &LocalStream, request: &Request) -> io::Result<()> {
        // The deadline limits only the preparation. The request's time limit also covers the query.
        let deadline = Instant::now() + request.max_wait.min(IO_TIMEOUT) + HEARTBEAT_INTERVAL;
        let start = Instant::now();
        // Queries that differ only in their literals and comments have the same shape.
        let shape = StatementText::new(&request.query.sql).shape();
        let limit = request.time_limit.unwrap_or(Duration::MAX);
        if self.slow_queries.lock().would_exceed(shape, limit, start) {
            return send(
                stream,
                &unavailable("it has recently taken too long in the mirror"),
            );
        }

        let activity = &Arc::<Activity>::default();
        let prepared_at = &OnceLock::new();
        let (sender, receiver) = mpsc::channel();
        let work = move || {
            threads::report_panics();
            let prepared = self.executor.prepare(request, deadline);
            prepared_at.get_or_init(Instant::now);
            let outcome = match prepared {
                // A dry run only asks whether the query can be routed.
                Ok(query) if request.is_dry_run => Ok(query.describe()),
                Ok(query) => query.run(activity.clone()),
                Err(refusal) => Err(refusal),
            };
            drop(sender.send(outcome));
        };

        thread::scope(|scope| {
            let worker = builder().spawn_scoped(scope, work)?;
            let outcome = loop {
                let timeout = HEARTBEAT_INTERVAL.min(limit.saturating_sub(start.elapsed()));
                let reply = match receiver.recv_timeout(timeout) {
                    Ok(outcome) => Reply::Done(outcome),
                    Err(RecvTimeoutError::Disconnected) => {
                        Reply::Done(Err(Refusal::Unsupported("the mirror has panicked".into())))
                    }
                    // The remaining cases are timeouts, in which the query is still running.
                    Err(_) if self.is_stopping() => unavailable("the mirror is down"),
                    Err(_) if Instant::now() > deadline && prepared_at.get().is_none() => {
                        unavailable(PROFILING)
                    }
                    Err(_) if start.elapsed() >= limit => {
                        // Only the time since the preparation is the query's own.
                        let wasted = prepared_at.get().map(Instant::elapsed).unwrap_or_default();
                        self.slow_queries
                            .lock()
                            .record(shape, wasted, Instant::now());
                        unavailable("it took too long in the mirror")
                    }
                    Err(_) => Reply::Heartbeat,
                };
                let sent = send(stream, &reply);
                if sent.is_err() || !matches!(reply, Reply::Heartbeat) {
                    break sent;
                }
            };

            // If the query is still running, nobody needs its answer. Interrupt it until it ends.
            while matches!(
                receiver.recv_timeout(HEARTBEAT_INTERVAL / 10),
                Err(RecvTimeoutError::Timeout)
            ) {
                // The test accepts any statement, whatever its label and its duration.
                activity.interrupt_if(|_, _| true);
            }
            drop(worker.join());
            outcome
        })
    }
}

fn unavailable(reason: &str) -> Reply {
    Reply::Done(Err(Refusal::Unavailable(reason.into())))
}

fn builder() -> thread::Builder {
    thread::Builder::new()
        .name("maniac routing".into())
        .stack_size(STACK_BYTES)
}

fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    threads::spawn_with(builder(), work)
}
