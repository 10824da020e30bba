//! Supplies the monitor with the system tables of the stores that the command has open.

use std::cell::OnceCell;
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};

use maniac_base::Kind;
use maniac_http::{ListenOptions, Request, Response, Server};
use maniac_monitor::{DEFAULT_PORT, Observer, Query, StoreReader};
use maniac_monitor::{StoreStatus, store_problems};
use maniac_status::{MirrorRow, PublisherRow, StorageRow, TierRow, VerificationRow};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sqlite_maniac::Database;

use crate::context::{Context, Session};
use crate::failure::{Failure, Result};
use crate::output::service_log::log;
use crate::signals;

type Rows = std::result::Result<Vec<Value>, maniac_monitor::Failure>;

/// The `[dashboard]` of the configuration file. `docs/reference/options.md` describes the settings.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DashboardConfig {
    /// The IP address to listen on. The default is 127.0.0.1. An address that other machines can
    /// reach needs `token_file`, `tls_cert` and `tls_key`.
    address: Option<String>,
    /// The TCP port. The default is 9477 for the dashboard, and 8181 for an Iceberg catalog. With
    /// 0, the system chooses a free port.
    port: Option<u16>,
    /// A file with a token of at least 16 characters, which every request must then present. By
    /// default, requests need no token.
    token_file: Option<PathBuf>,
    /// The PEM file with the server's certificate chain, which needs `tls_key`. By default, the
    /// server uses plain HTTP.
    tls_cert: Option<PathBuf>,
    /// The PEM file with the private key of that certificate.
    tls_key: Option<PathBuf>,
}

impl DashboardConfig {
    /// Makes relative paths start at `directory`.
    pub(crate) fn resolve(&mut self, directory: &Path) {
        for path in [&mut self.token_file, &mut self.tls_cert, &mut self.tls_key]
            .into_iter()
            .flatten()
        {
            *path = directory.join(&*path);
        }
    }

    /// Answers requests with `respond` until the server is dropped.
    pub(crate) fn listen(
        &self,
        context: &Context,
        respond: impl Fn(&Request) -> Response + Send + Sync + 'static,
    ) -> Result<Server> {
        let server = Server::start(&self.options(), respond)
            .map_err(|error| Failure::new(error.kind, format!("[dashboard]: {error}")))?;
        log(
            context,
            "info",
            "dashboard",
            &format!("listening at {}", server.url()),
        );
        Ok(server)
    }

    pub(crate) fn options(&self) -> ListenOptions {
        let DashboardConfig {
            address,
            port,
            token_file,
            tls_cert,
            tls_key,
        } = self.clone();
        ListenOptions {
            address,
            port: port.unwrap_or(DEFAULT_PORT),
            token_file,
            tls_cert,
            tls_key,
        }
    }
}

/// Returns true if a store belongs to a cluster or waits for one, whether or not its node runs.
pub(crate) fn is_node(directory: &Path) -> bool {
    // `JOINING` marks a store that is not yet a member, and `FENCED` a standalone one that was
    // started as a member. `RAFT` and `NODE` have a node's state and its settings.
    let has = |name| directory.join(name).exists();
    has("JOINING") || has("FENCED") || (has("RAFT") && has("NODE"))
}

/// The system tables as an open connection sees them.
pub(crate) struct SessionTables<'a> {
    pub session: &'a Session,
    pub directory: &'a Path,
}

impl StoreReader for SessionTables<'_> {
    fn location(&self) -> String {
        location(self.directory)
    }

    fn is_node(&self) -> bool {
        is_node(self.directory)
    }

    fn rows(&self, query: &Query<'_>) -> Rows {
        let all = |table: &str| self.session.records(&format!("SELECT * FROM {table}"), []);
        let records = match *query {
            Query::Store => all("maniac_store"),
            Query::Capture => all("maniac_capture"),
            Query::Remote => all("maniac_remote"),
            Query::Cluster => all("maniac_cluster"),
            Query::WriteLocks => all("maniac_write_locks"),
            Query::Migrations => all("maniac_migrations"),
            Query::Branches => all("maniac_branches"),
            Query::Log {
                branch,
                after,
                up_to,
            } => {
                let sql = "SELECT * FROM maniac_log(?) WHERE version > ? AND version <= ?";
                self.session.records(sql, (branch, after, up_to))
            }
            Query::RowHistory {
                branch,
                table,
                key,
                after,
                limit,
            } => self.session.records(
                "SELECT * FROM maniac_row_history(?, ?, ?) WHERE version > ? LIMIT ?",
                (table, key, branch, after, limit),
            ),
            Query::Changes {
                branch,
                version,
                limit,
            } => self.session.records(
                "SELECT * FROM maniac_changes(?1 - 1, ?1, ?2) LIMIT ?3",
                (version, branch, limit),
            ),
        };
        Ok(records?.into_iter().map(Value::Object).collect())
    }
}

/// The part of a database's service that a failure concerns.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum ServedPart {
    Store,
    /// The store works, but is not connected to its bucket.
    Backup,
}

/// A store of `maniac serve`, and the error that currently keeps its service from running.
#[derive(Clone)]
pub(crate) struct ServedStore {
    database: Database,
    is_node: bool,
    failure: Arc<Mutex<Option<(ServedPart, Failure)>>>,
}

impl ServedStore {
    pub(crate) fn new(database: Database, is_node: bool) -> ServedStore {
        let store = ServedStore {
            database,
            is_node,
            failure: Arc::default(),
        };
        // The store counts as unhealthy until its service has started.
        store.set_failure(
            ServedPart::Store,
            Failure::new(Kind::Busy, "the service is starting"),
        );
        store
    }

    pub(crate) fn set_failure(&self, part: ServedPart, failure: Failure) {
        *self.lock_failure() = Some((part, failure));
    }

    pub(crate) fn clear_failure(&self) {
        *self.lock_failure() = None;
    }

    fn failure_of(&self, part: ServedPart) -> Option<maniac_monitor::Failure> {
        match &*self.lock_failure() {
            Some((failed_part, failure)) if *failed_part == part => Some(failure.clone().into()),
            _ => None,
        }
    }

    fn lock_failure(&self) -> MutexGuard<'_, Option<(ServedPart, Failure)>> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reads a served store for one request, on a read-only connection of its own.
struct RequestReader {
    store: ServedStore,
    session: OnceCell<std::result::Result<Session, maniac_monitor::Failure>>,
}

impl StoreReader for RequestReader {
    fn location(&self) -> String {
        location(self.store.database.path())
    }

    fn rows(&self, query: &Query<'_>) -> Rows {
        let database = &self.store.database;
        let open = || {
            // Without a branch and a version, this reads the head of `main`.
            let branch = database.read(None, None).map_err(Failure::from)?;
            Ok(Session::uninterruptible(branch))
        };
        let session = self
            .session
            .get_or_init(open)
            .as_ref()
            .map_err(Clone::clone)?;
        SessionTables {
            session,
            directory: database.path(),
        }
        .rows(query)
    }

    fn is_node(&self) -> bool {
        self.store.is_node
    }

    fn startup_failure(&self) -> Option<maniac_monitor::Failure> {
        self.store.failure_of(ServedPart::Store)
    }

    fn backup_failure(&self) -> Option<maniac_monitor::Failure> {
        self.store.failure_of(ServedPart::Backup)
    }
}

/// Returns the absolute path by which the monitor identifies a store.
pub(crate) fn location(directory: &Path) -> String {
    // The result also names a service, so it must not change if the working directory is deleted.
    static START: LazyLock<PathBuf> = LazyLock::new(|| std::env::current_dir().unwrap_or_default());
    if let Some(url) = directory
        .to_str()
        .filter(|text| crate::context::is_url(text))
    {
        return url.to_owned();
    }
    std::path::absolute(START.join(directory))
        .as_deref()
        .unwrap_or(directory)
        .display()
        .to_string()
}

impl Observer for ServedStore {
    fn stores(&self) -> Vec<Box<dyn StoreReader>> {
        vec![Box::new(RequestReader {
            store: self.clone(),
            session: OnceCell::new(),
        })]
    }
}

/// Combines the observers of all services.
#[derive(Clone, Default)]
pub(crate) struct Observers(Arc<Mutex<Vec<Arc<dyn Observer>>>>);

impl Observers {
    pub(crate) fn replace(&self, observers: Vec<Arc<dyn Observer>>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = observers;
    }

    /// Reads from each observer, without holding the lock meanwhile.
    fn collect<T>(&self, read: fn(&dyn Observer) -> Vec<T>) -> Vec<T> {
        let observers = self
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        observers
            .iter()
            .flat_map(|observer| read(&**observer))
            .collect()
    }
}

impl Observer for Observers {
    fn stores(&self) -> Vec<Box<dyn StoreReader>> {
        // Several services may report the same store, which is listed once.
        let mut seen = HashSet::new();
        self.collect(Observer::stores)
            .into_iter()
            .filter(|store| seen.insert(store.location()))
            .collect()
    }

    fn mirrors(&self) -> Vec<MirrorRow> {
        self.collect(Observer::mirrors)
    }

    fn storage(&self) -> Vec<StorageRow> {
        self.collect(Observer::storage)
    }

    fn publishers(&self) -> Vec<PublisherRow> {
        self.collect(Observer::publishers)
    }

    fn verifications(&self) -> Vec<VerificationRow> {
        self.collect(Observer::verifications)
    }

    fn tiers(&self) -> Vec<TierRow> {
        self.collect(Observer::tiers)
    }
}

impl From<Failure> for maniac_monitor::Failure {
    fn from(Failure { kind, message }: Failure) -> maniac_monitor::Failure {
        maniac_monitor::Failure {
            kind: kind.name().to_owned(),
            message,
        }
    }
}

/// Reads the tables that describe a store. Fails only if the store itself cannot be read.
pub(crate) fn describe(session: &Session, directory: &Path) -> Result<StoreStatus> {
    let status = StoreStatus::read(&SessionTables { session, directory });
    signals::check()?;
    match &status.failure {
        Some(failure) if status.store.is_none() => {
            Err(Failure::new(failure.kind.clone(), &failure.message))
        }
        _ => Ok(status),
    }
}

/// Returns the messages of a store's current errors.
pub(crate) fn problems(status: &StoreStatus) -> Vec<String> {
    store_problems(status)
        .into_iter()
        .map(|problem| problem.summary)
        .collect()
}
