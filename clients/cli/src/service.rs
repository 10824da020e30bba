//! The subcommands that keep stores open until a signal: `follow` and `serve`.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use maniac_base::Kind;
use maniac_disk::threads;
use maniac_http::ListenOptions;
use serde::Deserialize;
use serde_json::json;
use sqlite_maniac::default_store;

use crate::args::{Follow, JsonObject, Serve};
use crate::context::{Context, Session, utf8};
use crate::failure::{Failure, FailureKind, Result, at_path};
use crate::maintenance::{describe, problems};
use crate::monitoring::{DashboardConfig, ServedStore, location, start_server};
use crate::signals;
use crate::supervisor::{CHECK_INTERVAL, RETRY_DELAY, Supervised, supervise};
use crate::transfer::options_text;

/// The interval of the messages while a store takes long to close.
const CLOSING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    database: Vec<Service>,
    dashboard: Option<DashboardConfig>,
}

/// One `[[database]]` of the configuration file. `docs/command.md` describes the settings.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Service {
    pub file: Option<PathBuf>,
    pub store: Option<PathBuf>,
    pub keyfile: Option<PathBuf>,
    pub retention: Option<String>,
    pub max_size: Option<String>,
    pub remote: Option<String>,
    pub remote_options: Option<JsonObject>,
    pub cluster: Option<JsonObject>,
    #[serde(skip)]
    pub replaces: bool,
    #[serde(skip)]
    pub creates_cluster: bool,
    /// True if the start fails unless the file can be recorded at once.
    #[serde(skip)]
    pub runs_once: bool,
}

pub fn follow(context: &Context, args: Follow) -> Result {
    let Follow { file, store, replace, remote, options, retention, enable_wal, once } = args;
    if enable_wal {
        crate::journal_mode::enable_wal(&file)?;
    }
    let service = Service {
        file: Some(file),
        store,
        retention,
        remote,
        remote_options: options,
        replaces: replace,
        runs_once: once,
        ..Service::default()
    };
    if !once {
        return service.run(context);
    }
    let session = service.start(context)?;
    let status = describe(&session, &service.directory()?)?;
    if !status.remote.is_null() {
        session.wait_for_upload()?;
    }
    if let Some(corruption) = status.follower["corruption"].as_str() {
        return Err(Failure::new(FailureKind::Problem, corruption));
    }
    let version = session.value("SELECT maniac_head()", [])?;
    service.close(context, session);
    context
        .output
        .done(&format!("{} has version {version}.", service.directory()?.display()), &json!({"version": version}))
}

pub fn serve(context: &Context, args: &Serve) -> Result {
    let (services, dashboard) = read_config(&args.config)?;
    if args.check {
        return context
            .output
            .done(&format!("{} is valid.", args.config.display()), &json!({"databases": services.len()}));
    }
    // A signal must end the retries in order, even before any store is open.
    drop(Session::without_store(context)?);
    let mut served = Vec::new();
    for service in &services {
        let context = Context { keyfile: service.keyfile.clone().or(context.keyfile.clone()), ..*context };
        let store = ServedStore::new(context.database(&service.directory()?), service.cluster.is_some());
        served.push(Served { service, store, context, session: None, logged: Vec::new() });
    }
    let stores = served.iter().map(|served| served.store.clone()).collect();
    let server = dashboard.map(|options| start_server(&options, stores)).transpose()?;
    if let Some(server) = &server {
        log(context, "info", "dashboard", &format!("listening at {}", server.url()));
    }
    supervise(served)
}

/// One database of `maniac serve`.
struct Served<'a> {
    service: &'a Service,
    store: ServedStore,
    context: Context,
    /// It stays open after a failed start, so that a file is followed while its bucket is unusable.
    session: Option<Session>,
    /// The current problems, which have been logged.
    logged: Vec<String>,
}

impl Supervised for Served<'_> {
    fn start(&mut self) -> Result {
        let session = match &self.session {
            Some(session) => session,
            None => self.session.insert(self.service.open(&self.context)?),
        };
        self.service.configure(session)?;
        self.store.set_failure(None);
        self.logged = self.service.announce(&self.context, session)?;
        release_cache(session)
    }

    fn check(&mut self) -> Result {
        self.session.iter().try_for_each(|session| self.service.check(&self.context, session, &mut self.logged))
    }

    fn report(&mut self, failure: Failure) {
        self.service.log_problems(&self.context, vec![format!("{failure}; retrying")], &mut self.logged);
        self.store.set_failure(Some(failure));
    }

    fn close(&mut self) {
        self.session = None;
    }

    fn finish(self) -> Result {
        if self.session.is_some() { self.service.record_last_commits(&self.context) } else { Ok(()) }
    }
}

/// Frees the page cache that SQLite preallocates, which is much of an idle database's memory.
fn release_cache(session: &Session) -> Result {
    session.records("PRAGMA shrink_memory", []).map(drop)
}

pub fn read_config(path: &Path) -> Result<(Vec<Service>, Option<ListenOptions>)> {
    let invalid = |reason: &dyn std::fmt::Display| Failure::new(Kind::Input, format!("{}: {reason}", path.display()));
    let config: Config =
        toml::from_str(&fs::read_to_string(path).map_err(at_path(path))?).map_err(|error| invalid(&error))?;
    let (mut services, mut directories) = (config.database, HashSet::new());
    for (number, service) in (1..).zip(&mut services) {
        for relative in [&mut service.file, &mut service.store, &mut service.keyfile].into_iter().flatten() {
            *relative = path.with_file_name("").join(&*relative);
        }
        for (_, pem) in service.cluster.iter_mut().flatten().filter(|(name, _)| name.starts_with("tls_")) {
            *pem = pem
                .as_str()
                .map_or(pem.clone(), |relative| path.with_file_name("").join(relative).to_string_lossy().into());
        }
        let problem = match service {
            Service { file: None, store: None, .. } => "needs `file`, a plain SQLite file, or `store`",
            Service { file: Some(_), cluster: Some(_), .. } => "cannot both follow a `file` and belong to a `cluster`",
            Service { remote: None, remote_options: Some(_), .. } => "has `remote_options`, but no `remote`",
            _ if !directories.insert(location(&service.directory()?)) => "has the same store as an earlier one",
            _ => continue,
        };
        return Err(invalid(&format!("[[database]] number {number} {problem}")));
    }
    let dashboard = config.dashboard.map(|dashboard| dashboard.resolve(&path.with_file_name("")));
    dashboard
        .iter()
        .try_for_each(ListenOptions::validate)
        .map_err(|error| invalid(&format!("[dashboard]: {error}")))?;
    Ok((services, dashboard))
}

fn log(context: &Context, level: &str, subject: &str, message: &str) {
    match context.output.json {
        true => eprintln!("{}", json!({"level": level, "store": subject, "message": message})),
        false => eprintln!("maniac: {level}: {subject}: {message}"),
    }
}

impl Service {
    fn directory(&self) -> Result<PathBuf> {
        Ok(self
            .store
            .clone()
            .map(Ok)
            .or_else(|| self.file.as_deref().map(default_store))
            .transpose()?
            .unwrap_or_default())
    }

    /// Runs until a signal. Fails if the store cannot be started, unless a file waits for space.
    pub fn run(&self, context: &Context) -> Result {
        let mut logged = Vec::new();
        let session = loop {
            match self.start(context) {
                Err(failure) if failure.is(Kind::Full) && self.file.is_some() => {
                    self.log_problems(context, vec![format!("{failure}; retrying")], &mut logged);
                    signals::sleep(RETRY_DELAY)?;
                }
                started => break started?,
            }
        };
        let outcome = match self.watch(context, &session) {
            _ if signals::check().is_err() => self.record_last_commits(context),
            outcome => outcome,
        };
        self.close(context, session);
        outcome
    }

    /// Closes the store, and logs messages while its last checkpoint or upload takes long.
    fn close(&self, context: &Context, session: Session) {
        let (context, store) = (context.clone(), self.directory().unwrap_or_default().display().to_string());
        let (_closing, closed) = mpsc::channel::<()>();
        // Without the thread, only the messages are missing.
        let _ = threads::spawn("maniac-closing", move || {
            while closed.recv_timeout(CLOSING_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                log(&context, "info", &store, "finishing the last checkpoint or upload");
            }
        });
        drop(session);
    }

    /// Waits for the follower on a connection that the signal does not interrupt.
    fn record_last_commits(&self, context: &Context) -> Result {
        let Some(file) = &self.file else { return Ok(()) };
        let session = Session::uninterruptible(context.database(&self.directory()?).branch("main")?);
        Ok(session.connection().query_row("SELECT maniac_follow(?)", [utf8(file)?], |_| Ok(()))?)
    }

    fn start(&self, context: &Context) -> Result<Session> {
        let (is_new, session) = (!self.directory()?.exists(), self.open(context)?);
        match self.configure(&session) {
            Ok(()) => Ok(session),
            Err(failure) => {
                if is_new {
                    session.discard_if_empty(&self.directory()?);
                }
                Err(failure)
            }
        }
    }

    fn open(&self, context: &Context) -> Result<Session> {
        let database = context.database(&self.directory()?);
        match &self.file {
            Some(file) => context.create_for(file, database.path()),
            None if self.creates_cluster || self.cluster.as_ref().is_some_and(|node| node.contains_key("join")) => {
                Ok(Session::new(database.create()?))
            }
            None => Ok(Session::new(context.locate(database.path())?.branch("main")?)),
        }
    }

    /// Applies the settings. Repeating it has no further effect.
    fn configure(&self, session: &Session) -> Result {
        if let Some(file) = &self.file {
            let sql = if self.replaces { "SELECT maniac_follow(?, 'replace')" } else { "SELECT maniac_follow(?)" };
            self.follow(session, file, sql)?;
        }
        if let Some(node) = options_text(self.cluster.as_ref()) {
            let sql =
                if self.creates_cluster { "SELECT maniac_cluster_create(?)" } else { "SELECT maniac_cluster_start(?)" };
            session.value(sql, [node])?;
        }
        if self.retention.is_some() || self.max_size.is_some() {
            session.value("SELECT maniac_retain(?, ?)", (&self.retention, &self.max_size))?;
        }
        if let Some(url) = &self.remote {
            session.value("SELECT maniac_remote(?, ?)", (url, options_text(self.remote_options.as_ref())))?;
        }
        Ok(())
    }

    /// Calls `maniac_follow`. Ignores a failure if the follower keeps trying and may overcome it.
    fn follow(&self, session: &Session, file: &Path, sql: &str) -> Result {
        let Err(failure) = session.value(sql, [utf8(file)?]) else { return Ok(()) };
        let is_running = || session.value("SELECT state != 'stopped' FROM maniac_follower", []).is_ok_and(|is| is == 1);
        let may_pass = failure.is(Kind::Busy) || failure.is(Kind::Full);
        if may_pass && !self.runs_once && is_running() { Ok(()) } else { Err(failure) }
    }

    /// Returns after a signal, or if the store is gone.
    fn watch(&self, context: &Context, session: &Session) -> Result {
        let mut logged = self.announce(context, session)?;
        loop {
            signals::sleep(CHECK_INTERVAL)?;
            self.check(context, session, &mut logged)?;
        }
    }

    /// Logs the start, or the error that keeps the follower from starting. Returns the latter.
    fn announce(&self, context: &Context, session: &Session) -> Result<Vec<String>> {
        if self.file.is_some()
            && let Some(error) = session.value("SELECT max(last_error) FROM maniac_follower", [])?.as_str()
        {
            self.log(context, "error", error);
            return Ok(vec![error.to_owned()]);
        }
        let version = session.value("SELECT maniac_head()", [])?;
        let what = self.file.as_ref().map_or("running".to_owned(), |file| format!("following {}", file.display()));
        self.log(context, "info", &format!("{what} at version {version}"));
        Ok(Vec::new())
    }

    /// Logs the store's problems, and fails if it is gone.
    fn check(&self, context: &Context, session: &Session, logged: &mut Vec<String>) -> Result {
        let status = describe(session, &self.directory()?)?;
        if let Some(file) = self.file.as_ref().filter(|_| status.follower["state"] == "stopped") {
            // A standby takes over at once. A follower that has ended starts again, or names the reason.
            return self.follow(session, file, "SELECT maniac_follow(?)");
        } else if self.file.is_some() && status.follower.is_null() && status.failure.is_none() {
            return Err(Failure::new(Kind::NotFound, "the store was deleted, or has stopped following its file"));
        }
        self.log_problems(context, problems(&status), logged);
        release_cache(session)
    }

    /// Logs problems when they begin and end.
    fn log_problems(&self, context: &Context, current: Vec<String>, logged: &mut Vec<String>) {
        current
            .iter()
            .filter(|problem| !logged.contains(problem))
            .for_each(|problem| self.log(context, "error", problem));
        if current.is_empty() && !logged.is_empty() {
            self.log(context, "info", "recovered");
        }
        *logged = current;
    }

    fn log(&self, context: &Context, level: &str, message: &str) {
        log(context, level, &self.directory().unwrap_or_default().display().to_string(), message);
    }
}
