//! Keeps one store open: follows its file, runs its node, and uploads it.
//!
//! A [`Rebuilder`] replaces a corrupt or lost store by one from the bucket. Until the store is
//! connected, a [`bucket_note`] tells other processes why it is not.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use maniac_base::Kind;
use maniac_disk::threads;
use maniac_monitor::{Observer, StoreStatus};
use maniac_status::CaptureState;
use serde_json::Value;

use super::supervisor::Supervised;
use crate::context::{Context, Session};
use crate::database::bucket_note;
use crate::database::lease::LeaseAction;
use crate::database::ownership::{Comparison, ConnectOutcome, Ownership};
use crate::database::rebuild::{MAX_REBUILDS, Rebuilder};
use crate::database::settings::DatabaseSettings;
use crate::failure::{Failure, FailureKind, Result};
use crate::monitoring::{ServedPart, ServedStore, is_node, location};
use crate::monitoring::{describe, problems};
use crate::output::service_log::{ProblemLog, log};
use crate::signals;

/// The interval of the messages while a store takes long to close.
const CLOSING_INTERVAL: Duration = Duration::from_secs(10);
const FINISH_RETRY_DELAY: Duration = Duration::from_secs(1);
const NO_ANSWER: &str = "the bucket has not answered";

/// Records and uploads the file's current state, and returns its version.
pub(crate) fn run_once(service: &DatabaseSettings, context: &Context) -> Result<i64> {
    DatabaseService::new(context, service.clone())?
        .with_rebuild(|started| upload_once(&started.service, context, &mut started.rebuilder))
}

/// Does the work of `run_once` on the store as it is.
fn upload_once(
    service: &DatabaseSettings,
    context: &Context,
    rebuilder: &mut Option<Rebuilder>,
) -> Result<i64> {
    let directory = service.directory()?;
    let mut ownership = service.ownership(context)?;
    let is_new = !directory.exists();
    let session = service.open(context)?;

    let uploads = match start_once(service, &session, ownership.as_mut(), rebuilder) {
        Ok(uploads) => uploads,
        Err(failure) => {
            // A failure must not leave behind the empty store that was created for the file.
            if is_new {
                session.discard_if_empty(&directory);
            }
            return Err(failure);
        }
    };

    let status = describe(&session, &directory)?;
    if uploads && status.remote.is_some() {
        session.wait_for_upload()?;
    }
    if let Some(ownership) = &ownership {
        ownership.record(LeaseAction::Finished)?;
    }
    if let Some(corruption) = status.capture.and_then(|capture| capture.corruption) {
        return Err(Failure::new(FailureKind::Problem, corruption));
    }
    let version = session.head()?;
    close(context, &directory, session);
    Ok(version)
}

/// Records the file, and connects to the bucket if there is one. Returns false if another instance
/// owns the prefix.
fn start_once(
    service: &DatabaseSettings,
    session: &Session,
    ownership: Option<&mut Ownership>,
    rebuilder: &mut Option<Rebuilder>,
) -> Result<bool> {
    service.record(session)?;
    service.configure(session)?;
    let Some(ownership) = ownership else {
        return Ok(true);
    };
    check_history(session, ownership, rebuilder)?;
    Ok(ownership.connect_finally(session)? == ConnectOutcome::Uploading)
}

/// Says whether the service can try again if a connection to the bucket fails.
#[derive(Clone, Copy)]
enum Attempt {
    Repeatable,
    /// The service is about to exit.
    Last,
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
pub(crate) struct DatabaseService {
    service: DatabaseSettings,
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
    rebuilder: Option<Rebuilder>,
}

impl DatabaseService {
    pub(crate) fn new(context: &Context, service: DatabaseSettings) -> Result<DatabaseService> {
        let service = service.with_remembered_bucket()?;
        let context = context.with_key(service.keyfile.as_ref());
        let directory = service.directory()?;
        Ok(DatabaseService {
            store: ServedStore::new(context.database(&directory), service.cluster.is_some()),
            log: ProblemLog::new(&context, directory.display().to_string()),
            stage: Stage::Opening,
            is_new: !directory.exists(),
            session: None,
            ownership: None,
            rebuilder: service.rebuilder(&context)?,
            service,
            context,
        })
    }

    /// Closes and rebuilds the store if it is corrupt or lost.
    pub(crate) fn rebuild_if_needed(&mut self) -> Result {
        let Some(rebuilder) = &mut self.rebuilder else {
            return Ok(());
        };
        if !rebuilder.is_needed()? {
            return Ok(());
        }

        self.session = None;
        self.stage = Stage::Opening;
        match &mut self.ownership {
            Some(ownership) => ownership.forget_comparison(),
            None => self.ownership = self.service.ownership(&self.context)?,
        }
        // The closure tells the rebuilder whether the file can be trusted to be current.
        rebuilder.rebuild(|| match &self.ownership {
            Some(ownership) => ownership.owns_prefix(),
            None => Ok(false),
        })
    }

    /// Runs a step. If it fails because of the store, it runs again with a rebuilt one.
    fn with_rebuild<T>(&mut self, step: impl Fn(&mut Self) -> Result<T>) -> Result<T> {
        self.rebuild_if_needed()?;
        for _ in 0..MAX_REBUILDS {
            match step(self) {
                Err(failure) if self.is_store_at_fault(&failure)? => self.rebuild_if_needed()?,
                outcome => return outcome,
            }
        }
        step(self)
    }

    /// Returns true if a failure has revealed that the store must be rebuilt.
    fn is_store_at_fault(&mut self, failure: &Failure) -> Result<bool> {
        let Some(rebuilder) = &mut self.rebuilder else {
            return Ok(false);
        };
        // Once the store is open, an unavailable resource is taken to be the bucket.
        let blames_bucket = self.stage != Stage::Opening;
        rebuilder.explains_failure(failure, blames_bucket)
    }

    fn set_owner(&mut self, is_owner: bool) {
        if let Some(rebuilder) = &mut self.rebuilder {
            rebuilder.set_owner(is_owner);
        }
    }

    /// Returns true if waiting may correct a failure of the current stage.
    fn may_pass(&self, failure: &Failure) -> bool {
        // A pending rebuild is retried, unless it needs a decision of the operator.
        if self.rebuilder.as_ref().is_some_and(Rebuilder::is_pending) {
            return !failure.is(Kind::Input);
        }
        match self.stage {
            Stage::AwaitingFile => true,
            Stage::Opening => failure.is(Kind::Full) && self.service.file.is_some(),
            Stage::Connecting => !failure.is(Kind::Input),
            Stage::Running => false,
        }
    }

    /// Connects to the bucket. Until that succeeds, `maniac status` shows why it has not. The last
    /// attempt returns false if the service stands by and has nothing to upload.
    fn connect(&mut self, session: &Session, attempt: Attempt) -> Result<bool> {
        let directory = self.service.directory()?;
        // A node of a cluster needs no lease, because its leader is the one that uploads.
        if self.ownership.is_none()
            && self.service.cluster.is_none()
            && session
                .records("SELECT 1 FROM maniac_cluster", [])?
                .is_empty()
        {
            self.ownership = self.service.ownership(&self.context)?;
        }
        if let Some(ownership) = &self.ownership {
            check_history(session, ownership, &mut self.rebuilder)?;
        }

        let connected = self.start_uploads(session, attempt);
        match &connected {
            Ok(is_uploading) => self.set_owner(*is_uploading),
            // `Stale` means that another instance has taken over.
            Err(failure) if failure.is(Kind::Stale) => self.set_owner(false),
            // Neither an outage nor a doubt about the lease changes who owns the prefix.
            Err(_) => {}
        }
        match &connected {
            Ok(_) => bucket_note::remove(&directory),
            Err(failure) => bucket_note::write(&directory, &failure.message),
        }
        connected
    }

    /// Returns false if the service stands by.
    fn start_uploads(&mut self, session: &Session, attempt: Attempt) -> Result<bool> {
        let Some(ownership) = &mut self.ownership else {
            self.service.connect(session)?;
            return Ok(true);
        };
        let connection = match attempt {
            Attempt::Repeatable => ownership.connect(session)?,
            Attempt::Last => ownership.connect_finally(session)?,
        };
        match (connection, &mut self.rebuilder) {
            (ConnectOutcome::Uploading, _) => Ok(true),
            (ConnectOutcome::StandingBy, _) => Ok(false),
            (ConnectOutcome::StoreWasExchanged, Some(rebuilder)) => Err(require_rebuild(
                rebuilder,
                "the store was exchanged for one that lacks commits of the bucket",
            )),
            // Without a followed file, the store cannot be rebuilt, so it replaces the bucket's
            // history.
            (ConnectOutcome::StoreWasExchanged, None) => {
                ownership.adopt_store(session)?;
                Ok(true)
            }
        }
    }

    /// Starts the capture, the node and the uploads on an open store. `is_configured` is true if an
    /// earlier attempt has only failed to connect.
    fn start_on(&mut self, session: &Session, is_configured: bool) -> Result {
        let directory = self.service.directory()?;
        self.service.follow(session)?;
        // Other members find this one only during the call, so it is repeated without a backoff.
        while let Err(failure) = self.service.start_node(&self.context, session) {
            if !failure.is(Kind::Busy) {
                return Err(failure);
            }
            self.log.waiting(failure.message.clone());
            self.store.set_failure(ServedPart::Store, failure);
        }
        // A later start must not create the cluster again.
        self.service.creates_cluster = false;
        // Each call appends a version, which a standby must not do for as long as it waits.
        if !is_configured {
            self.service.configure(session)?;
        }

        self.stage = Stage::Connecting;
        // Report the bucket as unreached before the attempt, which may take long.
        if self.service.remote.is_some() && bucket_note::read(&directory).is_none() {
            bucket_note::write(&directory, NO_ANSWER);
        }
        if self.service.remote.is_some() && !is_configured {
            let failure = Failure::new(Kind::Unavailable, NO_ANSWER);
            self.store.set_failure(ServedPart::Backup, failure);
        }
        self.connect(session, Attempt::Repeatable)?;

        self.stage = Stage::Running;
        // `--replace` applies only to the first successful start.
        self.service.replaces = false;
        self.store.clear_failure();
        release_cache(session)?;
        self.log_start(session, &directory)
    }

    /// Logs that the service runs, or else the problem of its capture.
    fn log_start(&mut self, session: &Session, directory: &Path) -> Result {
        if let Value::String(warning) =
            session.value("SELECT max(warning) FROM maniac_capture", [])?
        {
            log(
                &self.context,
                "warning",
                &directory.display().to_string(),
                &warning,
            );
        }
        let error = "SELECT max(last_error) FROM maniac_capture";
        let version = session.head()?;
        match (&self.service.file, session.value(error, [])?) {
            (Some(_), Value::String(error)) => self.log.set(vec![error]),
            (Some(file), _) => self.log.started(&format!(
                "following {} at version {version}",
                file.display()
            )),
            (None, _) => self.log.started(&format!("running at version {version}")),
        }
        Ok(())
    }

    /// Opens the store and starts its work. `stage` records how far the attempt has come.
    fn try_start(&mut self) -> Result {
        if let Some(failure) = self.service.missing_file() {
            self.stage = Stage::AwaitingFile;
            // The store may have the only copy of the lost file's last commits. Open it, so that it
            // uploads them.
            if self.session.is_none() {
                self.session = self.service.open_existing(&self.context).ok();
            }
            return Err(failure);
        }

        let previous_stage = self.stage;
        self.stage = Stage::Opening;
        if previous_stage == Stage::AwaitingFile {
            // A restore may have replaced the store, so open it again.
            self.session = None;
        }
        let session = match self.session.take() {
            Some(session) => session,
            None => self.service.open(&self.context)?,
        };
        let is_configured = previous_stage == Stage::Connecting;
        let started = self.start_on(&session, is_configured);

        // The connection to a store that was moved or replaced would fail at each attempt, so it is
        // not kept.
        let is_gone = self.stage == Stage::Opening
            && started
                .as_ref()
                .is_err_and(|failure| failure.is(Kind::NotFound));
        if !is_gone {
            self.session = Some(session);
        }
        started
    }

    /// Logs the store's problems, and fails if it is gone.
    fn try_check(&mut self) -> Result {
        let Some(session) = &self.session else {
            return Ok(());
        };
        let status = describe(session, &self.service.directory()?)?;
        let follows = self.service.file.is_some();
        // `explains` inspects the store after a new error, and returns true if it is defective.
        if let Some(rebuilder) = &mut self.rebuilder
            && rebuilder.explains(store_errors(&status))?
        {
            return Err(Failure::new(Kind::Corrupt, "the store must be rebuilt"));
        }

        // Check the capture.
        let capture_state = status.capture.as_ref().map(|capture| capture.state);
        if follows && capture_state == Some(CaptureState::Stopped) {
            // Follow again. A standby then takes over at once, and a capture that has ended starts
            // again or names the reason.
            return self.service.follow(session);
        }
        if follows && status.capture.is_none() && status.failure.is_none() {
            let advice = if self.rebuilder.is_some() {
                ". To continue from the file, pass --rebuild-store"
            } else {
                ""
            };
            let message =
                format!("the store was deleted, or has stopped following its file{advice}");
            return Err(Failure::new(Kind::NotFound, message));
        }

        // Check the uploads and the lease.
        if let Some(ownership) = &self.ownership {
            if status.remote.is_none() && status.failure.is_none() {
                self.stage = Stage::Connecting;
                return Err(Failure::new(
                    Kind::NotFound,
                    "the store has lost the settings of its bucket",
                ));
            }
            if let Err(failure) = ownership.check(session, status.remote.as_ref()) {
                if !failure.is(Kind::Interrupted) {
                    self.stage = Stage::Connecting;
                }
                return Err(failure);
            }
        }

        self.log.set(problems(&status));
        release_cache(session)
    }

    /// Records and uploads the last commits, on a connection that the stop does not interrupt.
    fn try_finish(&mut self) -> Result {
        let service = &self.service;
        let missing = self.service.missing_file();
        let has_file = service.file.is_some() && missing.is_none();
        let has_store = service.directory()?.exists();
        // There is nothing to record or upload. The deletion of a pattern's file is no error.
        if !has_file && !has_store && (self.session.is_none() || service.is_from_pattern) {
            return Ok(());
        }

        // The file may have appeared, or become usable, only since the last attempt to start.
        let is_first = has_file && matches!(self.stage, Stage::AwaitingFile | Stage::Opening);
        let session = if is_first {
            service.open(&self.context)?
        } else {
            service.open_existing(&self.context)?
        };
        if service.cluster.is_some() && self.stage != Stage::Running {
            return self.stop_node(&session);
        }

        // A failure to record is reported last, so that the earlier commits are still uploaded.
        let recorded = match missing {
            // A missing file is no failure if a pattern had matched it, or if it never had a
            // commit.
            Some(_) if service.is_from_pattern || session.head()? == 0 => Ok(()),
            Some(failure) => Err(failure),
            None => match service.record(&session) {
                Ok(()) if is_first => service.configure(&session),
                recorded => recorded,
            },
        };

        // The store has lost its bucket's settings, or the bucket has lost what was written to it.
        let has_lost_bucket = match &self.ownership {
            Some(ownership) => !has_bucket(&session)? || ownership.has_lost_writes(&session),
            None => false,
        };
        let needs_connection = self.stage != Stage::Running || has_lost_bucket;
        // A store that was opened only now, and could not record its file, has nothing new.
        let may_have_commits = recorded.is_ok() || !is_first;
        if needs_connection && may_have_commits {
            let is_uploading = self.connect(&session, Attempt::Last)?;
            if !is_uploading {
                return recorded;
            }
        }

        // If the prefix rejects the last commits, upload them as a diverged history.
        let closed = self.close_uploaded(session);
        if let Err(failure) = &closed
            && let Some(ownership) = &self.ownership
            && failure.is(Kind::Input)
        {
            ownership.rescue(&self.service.open_existing(&self.context)?)?;
        }
        closed?;
        recorded
    }

    /// Returns true if commits are missing from the bucket, and waiting may correct the failure.
    /// The other nodes of a cluster have its commits.
    fn may_still_upload(&self, failure: &Failure) -> bool {
        if self.service.remote.is_none() || self.service.cluster.is_some() {
            return false;
        }
        let is_uploaded = || {
            let store = self.context.read_store(&self.service.directory()?)?;
            Result::Ok(store.value("SELECT max(lag_versions) FROM maniac_remote", [])? == 0)
        };
        // A full disk or a lock has kept the last commits out of the store.
        let is_unrecorded = failure.is(Kind::Full) || failure.is(Kind::Busy);
        is_unrecorded || (failure.is(Kind::Unavailable) && !is_uploaded().unwrap_or(false))
    }

    /// Transfers the leadership, and stops the node. Local commits then wait for its restart.
    fn stop_node(&self, session: &Session) -> Result {
        if self.service.cluster.is_some() {
            session.value("SELECT maniac_cluster_stop('restart')", [])?;
        }
        Ok(())
    }

    /// Closes the store, and fails unless its bucket then has all its versions.
    fn close_uploaded(&mut self, session: Session) -> Result {
        // In a cluster, the leader answers for the bucket, so another node only stops.
        const LEADS: &str = "SELECT 1 FROM maniac_cluster WHERE role = 'leader' AND is_local";
        let directory = self.service.directory()?;
        if is_node(&directory) && session.records(LEADS, []).unwrap_or_default().is_empty() {
            return self.stop_node(&session);
        }

        // Wait briefly for the newest version, which is NULL if the store has no bucket.
        let due: Option<i64> = session.scalar(
            "SELECT (SELECT latest_version FROM maniac_store, maniac_remote)",
            [],
        )?;
        let uploaded = match due {
            Some(due) => session.value("SELECT maniac_wait_remote(?, '2 seconds')", [due]),
            None => Ok(Value::Null),
        };
        self.stop_node(&session)?;
        // Closing waits for as long as the upload makes progress.
        close(&self.context, &directory, (session, self.session.take()));
        match uploaded {
            Ok(_) => return Ok(()),
            // `Busy` means that the wait has timed out.
            Err(failure) if failure.is(Kind::Busy) => {}
            Err(failure) => return Err(failure),
        }

        // The wait has timed out. Find out whether closing has completed the upload.
        let session = Session::new(self.context.locate(&directory)?.read(None, None)?);
        match session.value("SELECT maniac_wait_remote(?, '0 seconds')", [due]) {
            Ok(_) => return Ok(()),
            Err(failure) if failure.is(Kind::Busy) => {}
            Err(failure) => return Err(failure),
        }
        let remote = describe(&session, &directory)?.remote;
        let uploaded_version = Value::from(remote.as_ref().map(|remote| remote.version));
        let last_error = remote.and_then(|remote| remote.last_error);
        let message = format!(
            "the versions after {} are only in {}: {}. Keep that directory, from which the next start uploads them",
            uploaded_version,
            directory.display(),
            last_error
                .as_deref()
                .unwrap_or("the bucket does not answer"),
        );
        Err(Failure::new(Kind::Unavailable, message))
    }
}

impl Supervised for DatabaseService {
    fn name(&self) -> String {
        // The default store's path may change when the file appears, because links are resolved.
        // The name must not change, so derive it from the file's path.
        let beside = self
            .service
            .file
            .as_ref()
            .map(|file| file.with_added_extension("maniac"));
        location(&self.service.store.clone().or(beside).unwrap_or_default())
    }

    fn settings(&self) -> String {
        format!("{:?}", self.service)
    }

    fn observer(&self) -> Arc<dyn Observer> {
        Arc::new(self.store.clone())
    }

    fn start(&mut self) -> Result {
        self.with_rebuild(Self::try_start)
    }

    fn check(&mut self) -> Result {
        let Err(failure) = self.try_check() else {
            return Ok(());
        };
        if failure.is(Kind::Stale) {
            self.set_owner(false);
        }
        if !self.is_store_at_fault(&failure)? {
            return Err(failure);
        }
        let defect = self.rebuilder.as_ref().and_then(Rebuilder::failure);
        Err(defect.unwrap_or(failure))
    }

    fn report(&mut self, failure: Failure) -> Result {
        // A command that serves only this database exits on a failure that waiting cannot correct.
        if self.service.is_alone && !self.may_pass(&failure) {
            // The empty store of a node stays, so that no application creates a standalone one.
            let directory = self.service.directory()?;
            if let Some(session) = self.session.take()
                && self.is_new
                && !is_node(&directory)
            {
                session.discard_if_empty(&directory);
            }
            return Err(failure);
        }

        let has_store = self
            .service
            .directory()
            .is_ok_and(|directory| directory.exists());
        match &self.service.file {
            // Without a store, the file has not been lost: the application has yet to create it.
            Some(file) if self.stage == Stage::AwaitingFile && !has_store => {
                self.log
                    .waiting(format!("waiting for {} to be created", file.display()));
            }
            _ => self.log.set(vec![format!("{failure}; retrying")]),
        }
        let part = if self.stage == Stage::Connecting {
            ServedPart::Backup
        } else {
            ServedPart::Store
        };
        self.store.set_failure(part, failure);
        Ok(())
    }

    fn close(&mut self) {
        self.session = None;
    }

    fn finish(mut self: Box<Self>) -> Result {
        while let Err(failure) = self.with_rebuild(Self::try_finish) {
            if !signals::is_terminating() || !self.may_still_upload(&failure) {
                return Err(failure);
            }
            self.log.set(vec![format!(
                "waiting to upload the last commits, until a second signal: {}",
                failure.message
            )]);
            signals::sleep(FINISH_RETRY_DELAY)?;
        }
        // The parent of a worker holds the lease even if this service has never connected.
        if self.ownership.is_none() {
            self.ownership = self.service.ownership(&self.context)?;
        }
        match &self.ownership {
            Some(ownership) => ownership.record(LeaseAction::Finished),
            None => Ok(()),
        }
    }
}

fn has_bucket(session: &Session) -> Result<bool> {
    let remotes = session.records("SELECT 1 FROM maniac_remote", [])?;
    Ok(!remotes.is_empty())
}

/// Fails, and makes a rebuild due, if a new store has taken the place of the file's own.
fn check_history(
    session: &Session,
    ownership: &Ownership,
    rebuilder: &mut Option<Rebuilder>,
) -> Result {
    let Some(rebuilder) = rebuilder else {
        return Ok(());
    };
    // Unless the file is known to belong to the prefix, a mismatch is no reason to rebuild.
    if !rebuilder.knows_file() {
        return Ok(());
    }
    // A store that has its bucket's settings is not a new one. It is compared only if the
    // operator has declared with `--rebuild-store` that the file is current (`trusts_file`).
    if has_bucket(session)? && !rebuilder.trusts_file() {
        return Ok(());
    }
    // Ignore a failed comparison, because the connection that follows reports it.
    match ownership.compare(session) {
        Ok(Comparison::Unrelated) if !has_bucket(session)? => {
            Err(require_rebuild(rebuilder, "the store has lost its history"))
        }
        // A store that was put back is an earlier state of its own folder, such as an old copy.
        Ok(Comparison::Behind | Comparison::Diverged)
            if rebuilder.trusts_file() && ownership.is_put_back(session)? =>
        {
            Err(require_rebuild(
                rebuilder,
                "the store was put back, and lacks commits of the bucket",
            ))
        }
        _ => Ok(()),
    }
}

/// Makes a rebuild due, and returns the error that ends the current step.
fn require_rebuild(rebuilder: &mut Rebuilder, reason: &str) -> Failure {
    rebuilder.require(reason);
    Failure::new(Kind::NotFound, "the store must be rebuilt")
}

/// Returns the current errors that a corrupt store can cause.
fn store_errors(status: &StoreStatus) -> Vec<&str> {
    let mut errors = Vec::new();
    // A capture pauses for a full disk, which is not a sign of corruption.
    if let Some(capture) = &status.capture
        && capture.state != CaptureState::Paused
    {
        errors.extend(capture.last_error.as_deref());
    }
    if let Some(store) = &status.store {
        errors.extend(store.checkpoint_error.as_deref());
    }
    if let Some(remote) = &status.remote {
        errors.extend(remote.store_corruption.as_deref());
    }
    if let Some(failure) = &status.failure {
        errors.push(failure.message.as_str());
    }
    errors
}

/// Closes a store, and logs messages while its last checkpoint or upload takes long.
fn close<Sessions>(context: &Context, directory: &Path, sessions: Sessions) {
    let context = context.clone();
    let store = directory.display().to_string();
    // The sender is dropped when this function returns, which ends the thread.
    let (_closing, closed) = mpsc::channel::<()>();
    // Ignore a failure to start the thread, because only the messages are then missing.
    let _ = threads::spawn("maniac-closing", move || {
        while closed.recv_timeout(CLOSING_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            log(
                &context,
                "info",
                &store,
                "finishing the last checkpoint or upload",
            );
        }
    });
    drop(sessions);
}

/// Frees the page cache that SQLite preallocates, which is much of an idle database's memory.
fn release_cache(session: &Session) -> Result {
    session.records("PRAGMA shrink_memory", [])?;
    Ok(())
}
