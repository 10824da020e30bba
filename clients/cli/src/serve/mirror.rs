//! Runs one `[[mirror]]` of `maniac serve`, and reports its state to the dashboard.
//!
//! The mirror runs in a child process of DuckDB, which takes commands on a local socket.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use maniac_base::Kind;
use maniac_monitor::{Observer, StoreReader, mirror_problems};
use maniac_route::protocol::Command;
use maniac_status::{MirrorRow, ReportedState, StatusReply, StorageRow, TierRow};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::supervisor::{Revision, Supervised};
use crate::context::{Context, is_url, utf8};
use crate::failure::{Failure, FailureKind, Result, at_path};
use crate::mirror::client::Label;
use crate::mirror::duckdb::DuckDb;
use crate::mirror::files::{
    create_private, create_service_directory, database_name, directory_of, is_encrypted, resolved,
};
use crate::mirror::serving_lock::ServingLock;
use crate::mirror::settings::{LAKE_ALIAS, MirrorSettings};
use crate::mirror::socket::{MAX_MIRRORS, Socket, parse_answer};
use crate::mirror::sql::{call, invocation, literal};
use crate::output::service_log::{ProblemLog, log};
use crate::signals;

/// The variable in which DuckDB's extension looks for the path of a mirror's record.
const RECORD_VARIABLE: &str = "MANIAC_SERVED_RECORD";
/// The variable that tells the extension to keep a mirror's stored definition.
const RESTART_VARIABLE: &str = "MANIAC_SERVED_RESTART";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The process is restarted after this many checks without memory. Until then the mirror retries by
/// itself, because a query may release its memory.
const MAX_CHECKS_WITHOUT_MEMORY: u32 = 5;
/// The dashboard waits this long for a process.
const OBSERVER_TIMEOUT: Duration = Duration::from_secs(2);
/// The errors after which a stopped mirror is restarted. With another kind it would stop again.
const RESTARTED_KINDS: [Kind; 5] = [
    Kind::Stale,
    Kind::Unavailable,
    Kind::Internal,
    Kind::Full,
    Kind::NotFound,
];

/// The settings with which each mirror has last run, by its name and store.
static PROVEN: Mutex<BTreeMap<(String, PathBuf), MirrorSettings>> = Mutex::new(BTreeMap::new());

pub(crate) struct MirrorService {
    context: Context,
    settings: MirrorSettings,
    observer: Arc<MirrorObserver>,
    log: ProblemLog,
    /// It outlasts the restarts of the mirror's process.
    serving_lock: Option<ServingLock>,
    /// True once a process has attached the mirror with the service's settings.
    has_attached: bool,
    /// The text of `config` after a reload.
    revision: Revision,
}

impl MirrorService {
    pub(crate) fn new(context: &Context, mut settings: MirrorSettings) -> MirrorService {
        settings.keyfile = settings
            .keyfile
            .or(context.keyfile.as_deref().map(resolved));
        let observer = Arc::new(MirrorObserver {
            name: settings.name.clone(),
            state: Mutex::default(),
        });
        let log = ProblemLog::new(context, format!("mirror {}", settings.name));
        let revision = Revision::default();
        revision.replace(settings.declared_text().cloned());
        MirrorService {
            revision,
            context: context.clone(),
            settings,
            observer,
            log,
            serving_lock: None,
            has_attached: false,
        }
    }

    /// Keeps `maniac query` from using its own cache while this mirror is down.
    fn take_serving_lock(&mut self) {
        let settings = &self.settings;
        if self.serving_lock.is_none() && !settings.has_tenants {
            // A service that can write nowhere must run without a claim.
            self.serving_lock = ServingLock::take(&settings.store, settings.branch()).ok();
        }
    }

    /// Returns the database's file, or `None` for a database in memory. The rows of an encrypted
    /// store reach a disk only on request.
    fn database(&self) -> Result<Option<PathBuf>> {
        let MirrorSettings {
            store,
            database,
            name,
            keyfile,
            has_tenants,
            ..
        } = &self.settings;
        // There is no single local store beside which a default file could lie.
        if *has_tenants || !self.settings.is_local() {
            return Ok(database.clone());
        }

        // The store's own service may be creating it, so try a second time.
        let open = || {
            self.context
                .database(store)
                .with_keyfile(keyfile.clone())
                .read(None, None)
        };
        if open().is_err() {
            signals::sleep(CHECK_INTERVAL)?;
            open()?;
        }

        if database.is_some() || is_encrypted(store) {
            return Ok(database.clone());
        }
        let directory = directory_of(store).map_err(at_path(store))?;
        create_private(&directory).map_err(at_path(&directory))?;
        Ok(Some(directory.join(database_name("served", name))))
    }

    /// Returns the file in which a mirror in memory records the tables and columns that it may show.
    fn record_file(&self) -> PathBuf {
        let MirrorSettings { store, name, .. } = &self.settings;
        // Only a mirror that conceals something writes the file, and reports if it cannot.
        let directory = create_service_directory(store);
        let directory = directory.unwrap_or_else(|_| self.settings.directory.clone());
        let name = database_name("served", name);
        directory.join(name).with_extension("json")
    }

    fn start_process(&mut self) -> Result<DuckDb> {
        let database = self.database();
        // The store may have been created only during that call.
        self.take_serving_lock();
        let database = database?;
        let record = match (&database, &self.settings.lake) {
            (None, None) => Some(self.record_file()),
            _ => None,
        };
        // `None` keeps DuckDB's default block size.
        DuckDb::start(database.as_deref(), None, |command| {
            command.envs(record.map(|path| (RECORD_VARIABLE, path)));
            if self.has_attached {
                command.env(RESTART_VARIABLE, &self.settings.name);
            }
            command.current_dir(&self.settings.directory);
            if self.settings.quack.is_some() {
                // httpfs would copy the backup's credentials into settings, so hide them.
                for (name, _) in std::env::vars_os() {
                    if name.as_encoded_bytes().starts_with(b"AWS_") {
                        command.env_remove(name);
                    }
                }
            }
        })
    }

    /// Brings the mirror up to date and does its overdue work, without serving remote readers.
    pub(crate) fn run_once(mut self) -> Result<CurrentMirror> {
        let settings = &mut self.settings;
        settings.quack = None;
        settings.iceberg_catalog = None;
        settings.options.insert("wait".into(), json!(true));
        settings.options.entry("timeout").or_insert(json!("1 day"));

        let mut duckdb = self.start_process()?;
        if let Err(failure) = self.attach(&duckdb) {
            return Err(duckdb.explain(failure));
        }
        let status: StatusReply =
            parse_answer(duckdb.socket.ask(&self.observer.status_request())?)?;
        let mut problems = Vec::new();
        for problem in status.mirrors.iter().flat_map(mirror_problems) {
            let reason = problem.detail.unwrap_or(problem.summary);
            problems.push(format!("{}: {reason}", problem.subject));
        }
        if !problems.is_empty() {
            return Err(Failure::new(FailureKind::Problem, problems.join("; ")));
        }
        Ok(CurrentMirror {
            duckdb,
            service: self,
        })
    }

    /// Configures DuckDB, attaches the mirror, and starts the servers for its readers.
    fn attach(&self, duckdb: &DuckDb) -> Result {
        let settings = &self.settings;
        let socket = &duckdb.socket;
        let MirrorSettings {
            name,
            store,
            keyfile,
            ..
        } = settings.clone();
        let mut label = Label {
            name,
            branch: settings.branch().into(),
            store,
            keyfile,
            is_ready: false,
        };

        if let Some(limit) = &settings.memory_limit {
            socket.execute(&format!("SET memory_limit = {}", literal(limit)))?;
        }
        if settings.lake.is_some() {
            // Without this, DuckDB would keep the files that maintenance deletes, up to its memory
            // limit.
            socket.execute("SET enable_external_file_cache = false")?;
        }
        if !settings.setup.is_empty() {
            // DuckDB would try to download the extension that defines the type of a secret, so load
            // the provided ones first.
            for extension in ["httpfs", "aws", "postgres_scanner"] {
                duckdb.load_if_provided(extension)?;
            }
        }
        for sql in settings.setup.iter() {
            socket.execute(sql)?;
        }
        if let Some(lake) = &settings.lake {
            self.attach_lake(duckdb, lake)?;
        }

        // Let other commands find the process now, so that they can wait for the initial load.
        socket.ask(&Command::SetLabel(json!(label).to_string()))?;
        for path in settings.file.iter().chain([&settings.store]) {
            listen_for_queries(socket, path)?;
        }
        if let Some(text) = settings.declared_text() {
            self.declare(socket, text)?;
        }
        let options = Value::from(settings.arguments());
        let function = if settings.has_tenants {
            "maniac_attach_all"
        } else {
            "maniac_attach"
        };
        // Only an attach that waits has this warning, which `--once` must take for a failure.
        socket.execute(&format!(
            "SELECT error(warnings) FROM {} WHERE starts_with(warnings, 'overdue work')",
            invocation(function, Some(utf8(&settings.store)?), &options)
        ))?;

        if let Some(catalog) = &settings.iceberg_catalog {
            socket.execute(&call("maniac_iceberg_serve", None, &json!(catalog)))?;
        }
        if let Some(quack) = &settings.quack {
            quack.start(duckdb)?;
        }
        label.is_ready = true;
        socket.ask(&Command::SetLabel(json!(label).to_string()))?;
        Ok(())
    }

    /// Tells the process what the mirror's file declares. Returns false if that needs an attach.
    fn declare(&self, socket: &Socket, text: &str) -> Result<bool> {
        let path = self.settings.config.clone().unwrap_or_default();
        parse_answer(socket.ask(&Command::Declare {
            mirror: self.settings.name.clone(),
            path: path.display().to_string(),
            text: text.to_owned(),
        })?)
    }

    /// Returns the text of `config`, if a reload has changed it.
    fn take_revision(&self) -> Option<String> {
        let text = self.revision.replace(None);
        text.filter(|text| Some(text) != self.settings.declared_text())
    }

    /// Applies a changed `config` while the mirror runs. Returns false if the process must be
    /// replaced for it.
    fn revise(&mut self, socket: &Socket, text: String) -> Result<bool> {
        match self.declare(socket, &text) {
            Ok(true) => {
                self.settings.config_text = Some(text);
                self.keep_working_settings(Ok(()))?;
                log(
                    &self.context,
                    "info",
                    &self.name(),
                    "has its changed configuration",
                );
                Ok(true)
            }
            Err(failure) if failure.is(Kind::Input) || failure.is(Kind::NotFound) => {
                let message = format!(
                    "{failure}; the mirror runs without this change and the later ones. Correct \
                     the file, or it may not start again"
                );
                log(&self.context, "error", &self.name(), &message);
                Ok(true)
            }
            outcome => {
                self.settings.config_text = Some(text);
                self.has_attached = false;
                outcome
            }
        }
    }

    /// Attaches the lake with absolute paths, which readers in other directories can use.
    fn attach_lake(&self, duckdb: &DuckDb, lake: &str) -> Result {
        let absolute = |path| self.settings.directory.join(path).display().to_string();
        let lake = lake.trim_start_matches("ducklake:");
        let catalog = match lake.split_once(':') {
            Some(("sqlite", path)) => {
                duckdb.load("sqlite_scanner")?;
                format!("sqlite:{}", absolute(path))
            }
            Some(("postgres" | "postgresql", server)) => {
                duckdb.load("postgres_scanner")?;
                with_timeouts(server)
            }
            Some(_) => lake.to_owned(),
            None => absolute(lake),
        };
        let data_path = self.settings.data_path.as_deref().map(utf8).transpose()?;
        if data_path.is_some_and(is_url) {
            duckdb.load("httpfs")?;
        }
        duckdb.load("ducklake")?;

        let mut options = Vec::new();
        if let Some(path) = data_path {
            options.push(format!("DATA_PATH {}", literal(path)));
        }
        if catalog.starts_with("sqlite:") {
            // Otherwise each reader of the catalog blocks the mirror's commits.
            options.push("META_JOURNAL_MODE 'WAL'".into());
        }
        let options = if options.is_empty() {
            String::new()
        } else {
            format!("({})", options.join(", "))
        };
        duckdb.socket.execute(&format!(
            "ATTACH {} AS {LAKE_ALIAS} {options}",
            literal(&format!("ducklake:{catalog}"))
        ))
    }

    /// Returns to the previous settings if a reload has brought some that DuckDB rejects.
    fn keep_working_settings(&mut self, attached: Result) -> Result {
        let mut proven = PROVEN.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (self.settings.name.clone(), self.settings.store.clone());
        let Err(failure) = attached else {
            proven.insert(key, self.settings.clone());
            self.has_attached = true;
            return Ok(());
        };
        // These are the first settings of this mirror, so there are none to return to.
        let Some(previous) = proven.get(&key) else {
            return Err(failure);
        };
        let have_changed = format!("{previous:?}") != format!("{:?}", self.settings);
        let are_rejected = failure.is(Kind::Input) || failure.is(Kind::NotFound);
        if !have_changed || !are_rejected {
            return Err(failure);
        }

        self.settings = previous.clone();
        Err(Failure::new(
            failure.kind,
            format!("{}; the previous settings stay in effect", failure.message),
        ))
    }

    /// Fails after a signal or a failure of the process. Returns if a reload needs another one.
    fn watch(&mut self, socket: &Socket) -> Result {
        self.observer.state().failure = None;
        let quack = self.settings.quack.clone();
        let message = match &quack {
            Some(quack) => format!("running, at {}", quack.uri()),
            None => "running".to_owned(),
        };
        self.log.started(&message);

        let mut checks_without_memory = 0;
        let mut logged_role = None;
        loop {
            let status: StatusReply = parse_answer(socket.ask(&self.observer.status_request())?)?;
            if status.lacks_memory {
                checks_without_memory += 1;
            } else {
                checks_without_memory = 0;
            }
            if checks_without_memory > MAX_CHECKS_WITHOUT_MEMORY {
                return Err(Failure::new(
                    Kind::Unavailable,
                    "DuckDB is out of memory: raise `memory_limit`",
                ));
            }

            // A new process runs `setup` again, which reads the current credentials.
            if status.lacks_credentials {
                return Err(Failure::new(
                    Kind::Unavailable,
                    "the lake's storage refuses the credentials, which may have expired",
                ));
            }

            let rows = status.mirrors;
            if let Some(role) = rows.first().and_then(|row| row.role.clone())
                && logged_role.as_ref() != Some(&role)
            {
                log(
                    &self.context,
                    "info",
                    &self.name(),
                    &format!("role: {role}"),
                );
                logged_role = Some(role);
            }
            let problems = rows.iter().flat_map(mirror_problems);
            self.log.set(
                problems
                    .map(|problem| format!("{}: {}", problem.subject, problem.summary))
                    .collect(),
            );
            if let Some(kind) = rows.iter().find_map(|row| self.restart_cause(row)) {
                return Err(Failure::new(
                    kind,
                    "the mirror has stopped: check its store, disk and `memory_limit`",
                ));
            }

            if let Some(quack) = &quack
                && quack.enforce_timeout(socket)?
            {
                let message = "disconnected Quack's clients: a result exceeded `timeout`";
                log(&self.context, "error", &self.name(), message);
            }
            if let Some(text) = self.take_revision()
                && !self.revise(socket, text)?
            {
                return Ok(());
            }
            signals::sleep(CHECK_INTERVAL)?;
        }
    }

    /// Runs one process of the mirror. It returns as [`Self::watch`] does.
    fn run_process(&mut self) -> Result {
        if let Some(text) = self.take_revision() {
            self.settings.config_text = Some(text);
            self.has_attached = false;
        }
        let mut duckdb = self.start_process()?;
        self.observer.state().socket = Some(duckdb.socket.clone());
        let attached = self.attach(&duckdb);
        let outcome = match self.keep_working_settings(attached) {
            Ok(()) => self.watch(&duckdb.socket),
            Err(failure) => Err(failure),
        };
        self.observer.state().socket = None;

        signals::check()?;
        // If the process has died, its exit status says more than the failed request.
        outcome.map_err(|failure| duckdb.explain(failure))
    }

    /// Returns the kind of error of a mirror that has stopped, if a restart may correct it.
    fn restart_cause(&self, mirror: &MirrorRow) -> Option<Kind> {
        // A mirror with a time for its retry recovers by itself.
        if mirror.state != ReportedState::Error || mirror.retry_at.is_some() {
            return None;
        }
        let kind = RESTARTED_KINDS
            .into_iter()
            .find(|kind| mirror.error_kind.as_deref() == Some(kind.codes().name))?;
        // One tenant's lost store must not restart the others.
        if self.settings.has_tenants && kind == Kind::NotFound {
            return None;
        }
        Some(kind)
    }
}

/// A mirror that [`MirrorService::run_once`] has brought up to date, and that still runs.
pub(crate) struct CurrentMirror {
    duckdb: DuckDb,
    service: MirrorService,
}

impl CurrentMirror {
    pub(crate) fn name(&self) -> String {
        self.service.name()
    }

    /// Stops the mirror and waits for its checkpoint, for which the end of a process gets too
    /// little time.
    pub(crate) fn detach(self) -> Result {
        let name = &self.service.settings.name;
        let socket = &self.duckdb.socket;
        socket.execute(&call("maniac_detach", Some(name), &Value::Null))?;
        // The detach cannot checkpoint if a batch has ended during the call.
        socket.execute("CHECKPOINT")
    }
}

/// Returns the catalog for a connection string or URI of libpq, with default timeouts. The user's
/// parameters come last, and so override them.
fn with_timeouts(server: &str) -> String {
    const TIMEOUTS: [&str; 4] = [
        "connect_timeout=10",
        "tcp_user_timeout=20000",
        "keepalives_idle=10",
        "keepalives_interval=5",
    ];
    // In a plain URI, DuckLake's prefix is also the scheme.
    let server = if server.starts_with("//") {
        &format!("postgresql:{server}")
    } else {
        server
    };
    let is_uri = server.starts_with("postgres://") || server.starts_with("postgresql://");
    if !is_uri {
        return format!("postgres:{} {server}", TIMEOUTS.join(" "));
    }

    // A password may contain a question mark too. Parameters differ from the rest of a password by
    // an equals sign before any `@`.
    if let Some((uri, parameters)) = server.rsplit_once('?')
        && parameters
            .split('@')
            .next()
            .is_some_and(|first| first.contains('='))
    {
        return format!("postgres:{uri}?{}&{parameters}", TIMEOUTS.join("&"));
    }
    format!("postgres:{server}?{}", TIMEOUTS.join("&"))
}

/// Lets `maniac query` find the process by a path.
fn listen_for_queries(socket: &Socket, path: &Path) -> Result {
    // The answer is false if another mirror has taken this name, so the next one is tried.
    for Socket(name) in Socket::all_of(path) {
        if socket.ask(&Command::Listen(name))? == true {
            return Ok(());
        }
    }
    Err(Failure::new(
        Kind::Input,
        format!(
            "{} has {MAX_MIRRORS} served mirrors: remove one",
            path.display()
        ),
    ))
}

impl Supervised for MirrorService {
    fn name(&self) -> String {
        format!("mirror {}", self.settings.name)
    }

    fn settings(&self) -> String {
        let mut settings = self.settings.clone();
        if settings.declared_text().is_some() {
            settings.config_text = None;
        }
        format!("{settings:?}")
    }

    fn revision(&self) -> Revision {
        self.revision.clone()
    }

    fn observer(&self) -> Arc<dyn Observer> {
        self.observer.clone()
    }

    fn start(&mut self) -> Result {
        loop {
            self.run_process()?;
        }
    }

    fn report(&mut self, failure: Failure) -> Result {
        self.log.set(vec![format!("{failure}; retrying")]);
        let mut state = self.observer.state();
        state.restarts += 1;
        state.failure = Some(failure.to_string());
        Ok(())
    }
}

/// Asks the process for its state, on the dashboard's threads.
struct MirrorObserver {
    name: String,
    state: Mutex<ProcessState>,
}

#[derive(Clone, Default)]
struct ProcessState {
    socket: Option<Socket>,
    /// The last failure, until a start has succeeded.
    failure: Option<String>,
    restarts: i64,
}

impl MirrorObserver {
    fn state(&self) -> MutexGuard<'_, ProcessState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn status_request(&self) -> Command {
        Command::Status(self.name.clone())
    }

    /// Returns `None` if the process does not answer, or if its answer cannot be parsed. `watch`
    /// asks for the status too, and reports the reason as the service's failure.
    fn ask<T: DeserializeOwned>(&self, request: &Command) -> Option<T> {
        let socket = self.state().socket.clone()?;
        let answer = socket.request(request, OBSERVER_TIMEOUT).ok()?;
        parse_answer(answer).ok()
    }
}

impl Observer for MirrorObserver {
    fn stores(&self) -> Vec<Box<dyn StoreReader>> {
        Vec::new()
    }

    fn mirrors(&self) -> Vec<MirrorRow> {
        let status = self.ask::<StatusReply>(&self.status_request());
        let ProcessState {
            failure, restarts, ..
        } = self.state().clone();
        let mut rows = match status {
            Some(status) if failure.is_none() => status.mirrors,
            // The process does not answer, or has not recovered from its last failure.
            _ => vec![MirrorRow {
                mirror: Some(self.name.clone()),
                state: ReportedState::Down,
                last_error: failure,
                ..MirrorRow::default()
            }],
        };
        for row in rows.iter_mut() {
            row.restarts = Some(restarts);
        }
        rows
    }

    fn storage(&self) -> Vec<StorageRow> {
        let mut rows: Vec<StorageRow> = self.ask(&Command::Storage).unwrap_or_default();
        // The databases of different processes may have the same name, so prefix the mirror's.
        for row in &mut rows {
            row.database = format!("{}/{}", self.name, row.database);
        }
        rows
    }

    fn tiers(&self) -> Vec<TierRow> {
        match self.ask::<StatusReply>(&self.status_request()) {
            Some(status) => status.tiers,
            None => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_users_timeouts_come_last() {
        for (server, start, end) in [
            (
                "host=a connect_timeout=1",
                "postgres:connect_timeout=10 ",
                " host=a connect_timeout=1",
            ),
            (
                "postgresql://a/b?connect_timeout=1",
                "postgres:postgresql://a/b?connect_timeout=10&",
                "&connect_timeout=1",
            ),
            (
                "//a/b",
                "postgres:postgresql://a/b?connect_timeout=10&",
                "interval=5",
            ),
            (
                "postgresql://u:p?w@a/b",
                "postgres:postgresql://u:p?w@a/b?connect_timeout=10&",
                "interval=5",
            ),
        ] {
            let catalog = super::with_timeouts(server);
            assert!(
                catalog.starts_with(start) && catalog.ends_with(end),
                "{catalog}"
            );
        }
    }
}
