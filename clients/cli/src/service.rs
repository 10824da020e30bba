//! Keeps one store open: follows its file, runs its node, and uploads it.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use maniac_base::Kind;
use maniac_disk::threads;
use maniac_monitor::Observer;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use serde::Deserialize;
use serde_json::Value;
use sqlite_maniac::default_store;

use crate::args::JsonObject;
use crate::bucket_note;
use crate::context::{Context, Session, utf8};
use crate::failure::{Failure, FailureKind, Result, at_path};
use crate::file_pattern::FilePattern;
use crate::journal_mode::enable_wal;
use crate::maintenance::{describe, problems};
use crate::monitoring::{ServedStore, location};
use crate::ownership::Ownership;
use crate::service_log::{ProblemLog, log};
use crate::supervisor::Supervised;
use crate::transfer::options_text;

/// The interval of the messages while a store takes long to close.
const CLOSING_INTERVAL: Duration = Duration::from_secs(10);
const ESCAPED_IN_URL: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'-').remove(b'_');

/// One `[[database]]` of the configuration file. `docs/command.md` describes the settings.
#[derive(Clone, Debug, Default, Deserialize)]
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
    /// Present if `file` has wildcards.
    #[serde(skip)]
    pub pattern: Option<FilePattern>,
    /// True if a pattern has matched the file, so that its deletion is not an error.
    #[serde(skip)]
    pub is_match: bool,
    #[serde(skip)]
    pub replaces: bool,
    #[serde(skip)]
    pub enables_wal: bool,
    #[serde(skip)]
    pub creates_cluster: bool,
    /// True if the process serves nothing else, and exits on an error that waiting cannot correct.
    #[serde(skip)]
    pub is_alone: bool,
}

impl Service {
    pub fn directory(&self) -> Result<PathBuf> {
        Ok(self
            .store
            .clone()
            .map(Ok)
            .or_else(|| self.file.as_deref().map(default_store))
            .transpose()?
            .unwrap_or_default())
    }

    /// Returns the settings for one file of the pattern.
    pub fn for_match(&self, relative: &Path) -> Service {
        let name = percent_encode(relative.as_os_str().as_encoded_bytes(), ESCAPED_IN_URL);
        Service {
            file: self.pattern.as_ref().map(|pattern| pattern.directory.join(relative)),
            store: self.store.as_ref().map(|stores| stores.join(relative).with_added_extension("maniac")),
            remote: self.remote.as_ref().map(|url| format!("{}/{name}", url.trim_end_matches('/'))),
            pattern: None,
            is_match: true,
            ..self.clone()
        }
    }

    /// Returns `None` without a bucket, and for a node, whose cluster elects the writer.
    pub fn ownership(&self, context: &Context) -> Result<Option<Ownership>> {
        let Some(url) = self.remote.clone().filter(|_| self.cluster.is_none()) else { return Ok(None) };
        // The path identifies the lease, so it must not change when the file or the store appears.
        let store = Path::new(".").join(self.directory()?);
        let resolved = store.with_file_name("").canonicalize().ok().zip(store.file_name());
        let store = resolved.map_or(store.clone(), |(parent, name)| parent.join(name));
        Ok(Some(Ownership::new(context, url, options_text(self.remote_options.as_ref()), store)))
    }

    /// Records and uploads the file's current state, and returns its version.
    pub fn run_once(&self, context: &Context) -> Result<Value> {
        let directory = self.directory()?;
        let mut ownership = self.ownership(context)?;
        let (is_new, session) = (!directory.exists(), self.open(context)?);
        let started = self.record(&session).and_then(|()| self.configure(&session));
        let connect = |ownership: &mut Ownership| {
            ownership.wait_for_lease(&session)?;
            ownership.connect_finally(&session)
        };
        let uploads = match started.and_then(|()| ownership.as_mut().map_or(Ok(true), connect)) {
            Err(failure) if is_new => {
                session.discard_if_empty(&directory);
                return Err(failure);
            }
            uploads => uploads?,
        };
        let status = describe(&session, &directory)?;
        if uploads && !status.remote.is_null() {
            session.wait_for_upload()?;
        }
        if let Some(corruption) = status.follower["corruption"].as_str() {
            return Err(Failure::new(FailureKind::Problem, corruption));
        }
        let version = session.value("SELECT maniac_head()", [])?;
        close(context, &directory, session);
        Ok(version)
    }

    /// Returns the error for a file that does not exist.
    fn missing_file(&self) -> Option<Failure> {
        let file = self.file.as_ref()?;
        file.metadata().map_err(at_path(file)).err().filter(|failure| failure.is(Kind::NotFound))
    }

    fn open(&self, context: &Context) -> Result<Session> {
        let database = context.database(&self.directory()?);
        if let Some(parent) = database.path().parent().filter(|_| self.is_match) {
            fs::create_dir_all(parent).map_err(at_path(parent))?;
        }
        match &self.file {
            Some(file) if self.enables_wal => enable_wal(file).and_then(|()| context.create_for(file, database.path())),
            Some(file) => context.create_for(file, database.path()),
            None if self.creates_cluster || self.cluster.as_ref().is_some_and(|node| node.contains_key("join")) => {
                Ok(Session::new(database.create()?))
            }
            None => self.open_existing(context),
        }
    }

    fn open_existing(&self, context: &Context) -> Result<Session> {
        Ok(Session::new(context.locate(&self.directory()?)?.branch("main")?))
    }

    /// Starts to follow the file, and waits until its commits are recorded.
    fn record(&self, session: &Session) -> Result {
        let Some(file) = &self.file else { return Ok(()) };
        let sql = if self.replaces { "SELECT maniac_follow(?, 'replace')" } else { "SELECT maniac_follow(?)" };
        session.value(sql, [utf8(file)?]).map(drop)
    }

    /// Like `record`, but ignores a failure if the follower keeps trying and may overcome it.
    fn follow(&self, session: &Session) -> Result {
        let Err(failure) = self.record(session) else { return Ok(()) };
        let is_running = || session.value("SELECT state != 'stopped' FROM maniac_follower", []).is_ok_and(|is| is == 1);
        if (failure.is(Kind::Busy) || failure.is(Kind::Full)) && is_running() { Ok(()) } else { Err(failure) }
    }

    /// Starts the node, and sets the retention.
    fn configure(&self, session: &Session) -> Result {
        if let Some(node) = options_text(self.cluster.as_ref()) {
            let sql =
                if self.creates_cluster { "SELECT maniac_cluster_create(?)" } else { "SELECT maniac_cluster_start(?)" };
            session.value(sql, [node])?;
        }
        if self.retention.is_some() || self.max_size.is_some() {
            session.value("SELECT maniac_retain(?, ?)", (&self.retention, &self.max_size))?;
        }
        Ok(())
    }

    /// Starts the uploads without a lease.
    fn connect(&self, session: &Session) -> Result {
        let Some(url) = &self.remote else { return Ok(()) };
        session.value("SELECT maniac_remote(?, ?)", (url, options_text(self.remote_options.as_ref()))).map(drop)
    }
}

/// The step at which the start of a database stands.
#[derive(Clone, Copy, PartialEq)]
enum Stage {
    AwaitingFile,
    Opening,
    Connecting,
    Running,
}

/// A database under the supervisor.
pub struct DatabaseService {
    service: Service,
    context: Context,
    store: ServedStore,
    log: ProblemLog,
    stage: Stage,
    /// True if the store did not exist before this service.
    is_new: bool,
    /// It stays open after a failed start, so that a file is followed while its bucket is unusable.
    session: Option<Session>,
    /// It is dropped after `session`, so that the lease outlasts the last upload.
    ownership: Option<Ownership>,
}

impl DatabaseService {
    pub fn new(context: &Context, service: Service) -> Result<DatabaseService> {
        let context = Context { keyfile: service.keyfile.clone().or(context.keyfile.clone()), ..*context };
        let directory = service.directory()?;
        Ok(DatabaseService {
            store: ServedStore::new(context.database(&directory), service.cluster.is_some()),
            log: ProblemLog::new(&context, directory.display().to_string()),
            stage: Stage::Opening,
            is_new: !directory.exists(),
            session: None,
            ownership: None,
            service,
            context,
        })
    }

    /// Returns true if waiting may correct a failure of the current stage.
    fn may_pass(&self, failure: &Failure) -> bool {
        match self.stage {
            Stage::AwaitingFile => true,
            Stage::Opening => failure.is(Kind::Full) && self.service.file.is_some(),
            Stage::Connecting => !failure.is(Kind::Input),
            Stage::Running => false,
        }
    }

    /// Connects to the bucket. Until that succeeds, `maniac status` shows why it has not. The last
    /// attempt returns false if the service stands by and has nothing to upload.
    fn connect(&mut self, session: &Session, is_last: bool) -> Result<bool> {
        let directory = self.service.directory()?;
        if self.ownership.is_none() && session.records("SELECT 1 FROM maniac_cluster", [])?.is_empty() {
            self.ownership = self.service.ownership(&self.context)?;
        }
        let connected = match &mut self.ownership {
            Some(ownership) if is_last => ownership.connect_finally(session),
            Some(ownership) => ownership.connect(session).and(Ok(true)),
            None => self.service.connect(session).and(Ok(true)),
        };
        match &connected {
            Ok(_) => bucket_note::remove(&directory),
            Err(failure) => bucket_note::write(&directory, &failure.message),
        }
        connected
    }

    fn start_on(&mut self, session: &Session, is_configured: bool) -> Result {
        let directory = self.service.directory()?;
        self.service.follow(session)?;
        // Each call appends a version, which a standby must not do for as long as it waits.
        if !is_configured {
            self.service.configure(session)?;
        }
        self.stage = Stage::Connecting;
        if self.service.remote.is_some() && bucket_note::read(&directory).is_none() {
            bucket_note::write(&directory, "the bucket has not answered");
        }
        self.connect(session, false)?;
        (self.stage, self.service.replaces) = (Stage::Running, false);
        self.store.set_failure(None);
        release_cache(session)?;
        let (error, version) =
            ("SELECT max(last_error) FROM maniac_follower", session.value("SELECT maniac_head()", [])?);
        match (&self.service.file, session.value(error, [])?) {
            (Some(_), Value::String(error)) => self.log.set(vec![error]),
            (Some(file), _) => self.log.started(&format!("following {} at version {version}", file.display())),
            (None, _) => self.log.started(&format!("running at version {version}")),
        }
        Ok(())
    }

    /// Closes the store, and fails unless its bucket then has all its versions.
    fn close_uploaded(&mut self, session: Session) -> Result {
        // In a cluster, the leader answers for the bucket.
        const DUE: &str = "SELECT (SELECT latest_version FROM maniac_store, maniac_remote \
                           WHERE NOT EXISTS (SELECT 1 FROM maniac_cluster WHERE role = 'leader' AND NOT is_local))";
        let directory = self.service.directory()?;
        let due = session.value(DUE, [])?.as_i64();
        let uploaded = due.map(|due| session.value("SELECT maniac_wait_remote(?, '2 seconds')", [due]));
        // Closing waits for as long as the upload makes progress.
        close(&self.context, &directory, (session, self.session.take()));
        match uploaded {
            Some(Err(failure)) if failure.is(Kind::Busy) => {}
            uploaded => return uploaded.transpose().map(drop),
        }
        let session = Session::new(self.context.locate(&directory)?.read(None, None)?);
        match session.value("SELECT maniac_wait_remote(?, '0 seconds')", [due]) {
            Err(failure) if failure.is(Kind::Busy) => {}
            uploaded => return uploaded.map(drop),
        }
        let remote = describe(&session, &directory)?.remote;
        let message = format!(
            "the versions after {} are only in {}: {}. Keep that directory, and run the command again",
            remote["version"],
            directory.display(),
            remote["last_error"].as_str().unwrap_or("the bucket does not answer"),
        );
        Err(Failure::new(Kind::Unavailable, message))
    }
}

impl Supervised for DatabaseService {
    fn name(&self) -> String {
        // The default store's path may change when the file appears, because links are resolved.
        let beside = self.service.file.as_ref().map(|file| file.with_added_extension("maniac"));
        location(&self.service.store.clone().or(beside).unwrap_or_default())
    }

    fn settings(&self) -> String {
        format!("{:?}", self.service)
    }

    fn observer(&self) -> Arc<dyn Observer> {
        Arc::new(self.store.clone())
    }

    fn start(&mut self) -> Result {
        if let Some(failure) = self.service.missing_file() {
            self.stage = Stage::AwaitingFile;
            // The store may have the only copy of the lost file's last commits, and uploads them.
            self.session = self.session.take().or_else(|| self.service.open_existing(&self.context).ok());
            return Err(failure);
        }
        let is_configured = self.stage == Stage::Connecting;
        if std::mem::replace(&mut self.stage, Stage::Opening) == Stage::AwaitingFile {
            // A restore may have replaced the store.
            self.session = None;
        }
        let session = self.session.take().map_or_else(|| self.service.open(&self.context), Ok)?;
        let started = self.start_on(&session, is_configured);
        self.session = Some(session);
        started
    }

    /// Logs the store's problems, and fails if it is gone.
    fn check(&mut self) -> Result {
        let Some(session) = &self.session else { return Ok(()) };
        let (status, follows) = (describe(session, &self.service.directory()?)?, self.service.file.is_some());
        if follows && status.follower["state"] == "stopped" {
            // A standby takes over at once. A follower that has ended starts again, or names the reason.
            return self.service.follow(session);
        } else if follows && status.follower.is_null() && status.failure.is_none() {
            return Err(Failure::new(Kind::NotFound, "the store was deleted, or has stopped following its file"));
        }
        if let Some(ownership) = &self.ownership {
            ownership.check(session, &status.remote).inspect_err(|failure| {
                if !failure.is(Kind::Interrupted) {
                    self.stage = Stage::Connecting;
                }
            })?;
        }
        self.log.set(problems(&status));
        release_cache(session)
    }

    fn report(&mut self, failure: Failure) -> Result {
        if self.service.is_alone && !self.may_pass(&failure) {
            if let Some(session) = self.session.take().filter(|_| self.is_new) {
                session.discard_if_empty(&self.service.directory()?);
            }
            return Err(failure);
        }
        let has_store = self.service.directory().is_ok_and(|directory| directory.exists());
        match &self.service.file {
            // Without a store, the file has not been lost: the application has yet to create it.
            Some(file) if self.stage == Stage::AwaitingFile && !has_store => {
                self.log.waiting(format!("waiting for {} to be created", file.display()));
            }
            _ => self.log.set(vec![format!("{failure}; retrying")]),
        }
        self.store.set_failure(Some(failure));
        Ok(())
    }

    fn close(&mut self) {
        self.session = None;
    }

    /// Records and uploads the last commits, on a connection that the stop does not interrupt.
    fn finish(mut self: Box<Self>) -> Result {
        let (service, missing) = (&self.service, self.service.missing_file());
        let (has_file, has_store) = (service.file.is_some() && missing.is_none(), service.directory()?.exists());
        if !has_file && !has_store && (self.session.is_none() || service.is_match) {
            return Ok(());
        }
        let is_first = has_file && matches!(self.stage, Stage::AwaitingFile | Stage::Opening);
        let session = if is_first { service.open(&self.context)? } else { service.open_existing(&self.context)? };
        let recorded = match missing {
            Some(_) if service.is_match || session.value("SELECT maniac_head()", [])? == 0 => Ok(()),
            Some(failure) => Err(failure),
            None if is_first => service.record(&session).and_then(|()| service.configure(&session)),
            None => service.record(&session),
        };
        if self.stage != Stage::Running && (recorded.is_ok() || !is_first) && !self.connect(&session, true)? {
            return recorded;
        }
        let closed = self.close_uploaded(session);
        if let (Err(failure), Some(ownership)) = (&closed, &self.ownership)
            && failure.is(Kind::Input)
        {
            ownership.rescue(&self.service.open_existing(&self.context)?)?;
        }
        closed.and(recorded)
    }
}

/// Closes a store, and logs messages while its last checkpoint or upload takes long.
fn close<Sessions>(context: &Context, directory: &Path, sessions: Sessions) {
    let (context, store) = (context.clone(), directory.display().to_string());
    let (_closing, closed) = mpsc::channel::<()>();
    // Without the thread, only the messages are missing.
    let _ = threads::spawn("maniac-closing", move || {
        while closed.recv_timeout(CLOSING_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            log(&context, "info", &store, "finishing the last checkpoint or upload");
        }
    });
    drop(sessions);
}

/// Frees the page cache that SQLite preallocates, which is much of an idle database's memory.
fn release_cache(session: &Session) -> Result {
    session.records("PRAGMA shrink_memory", []).map(drop)
}
