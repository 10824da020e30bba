//! Prepares one database for the application of `maniac run`.
//!
//! ```text
//!   probe --> check the key --> lease --> keep or replace the store --> fence --> write the file
//! ```

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs, io};

use maniac_base::Kind;
use percent_encoding::percent_decode_str;
use serde_json::Value;

use crate::args::Restore;
use crate::context::{Context, Session, read_key};
use crate::database::histories::History;
use crate::database::kept::{FILE_SUFFIXES, keep_file, with_suffix};
use crate::database::lease::{Lease, LeaseAction};
use crate::database::ownership::{Comparison, Ownership, POLL_INTERVAL};
use crate::database::rebuild::{MAX_REBUILDS, Rebuilder};
use crate::database::restore::{rename, restore_and_follow, stage_store, sync_parent};
use crate::database::settings::DatabaseSettings;
use crate::database::staging::{STORE, Staging};
use crate::failure::{Failure, Result, at_path};
use crate::output::service_log::{ProblemLog, log};
use crate::signals;
use crate::stop::Stop;

/// This interval adds to the downtime of a handover, and must be shorter than any renewal's.
const HANDOVER_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// A bucket that has not answered for this long has an outage.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Takeover {
    pub ownership: Ownership,
    context: Context,
    file: Option<PathBuf>,
    rebuilder: Option<RefCell<Rebuilder>>,
    /// True if another instance has been seen to own the prefix while this one waited.
    has_seen_owner: Cell<bool>,
}

/// What becomes of the local store and file at a start.
enum LocalCopy {
    /// They continue the prefix's history.
    Continues,
    /// They are replaced. The bucket can restore the file as it is.
    IsInBucket,
    /// They are replaced, and the file is kept.
    MayBeUnique,
}

impl Takeover {
    /// Returns `None` for a database that needs no lease.
    pub(crate) fn new(context: &Context, service: &DatabaseSettings) -> Result<Option<Takeover>> {
        if let (Some(_), Some(url)) = (&service.pattern, &service.remote) {
            let message = format!(
                "`maniac run` cannot restore a pattern of files from {url}: name each file, or use `maniac serve`"
            );
            return Err(Failure::new(Kind::Input, message));
        }
        let context = context.with_key(service.keyfile.as_ref());
        let file = service
            .file
            .clone()
            .map(|file| file.canonicalize().unwrap_or(file));
        let rebuilder = service.rebuilder(&context)?.map(RefCell::new);
        Ok(service.ownership(&context)?.map(|ownership| Takeover {
            ownership,
            context,
            file,
            rebuilder,
            has_seen_owner: Cell::new(false),
        }))
    }

    /// Waits for the bucket, and fails if it cannot accept uploads. Returns false instead of
    /// waiting if the application `may_start_offline`, and this disk has its database.
    pub(crate) fn probe(&self, session: &Session, may_start_offline: bool) -> Result<bool> {
        self.check_mounts()?;
        self.key_id(session)?;
        let Ownership { url, options, .. } = &self.ownership;
        let probe = |session: &Session| {
            let result = session.json("SELECT maniac_remote_probe(?, ?)", (url, options))?;
            // The probe makes no request to a folder.
            match url
                .starts_with("file://")
                .then(|| self.current_history(session))
            {
                Some(Err(failure)) if may_pass(&failure) => Err(failure),
                _ => Ok(result),
            }
        };
        let has_database =
            self.has_store() && self.file.is_some() == self.existing_file().is_some();
        let risk = "If another instance has taken over, the application reads stale rows, and its commits become a \
             diverged history";
        let result = match self.within(OUTAGE_TIMEOUT, probe) {
            Err(failure) if may_pass(&failure) && has_database && may_start_offline => {
                // Finding another process on the same store needs no request.
                loop {
                    match self.within(POLL_INTERVAL, |session| {
                        Ok(self.ownership.lease(session, LeaseAction::Acquire)?.lease)
                    }) {
                        Ok(Lease::Shared) => signals::sleep(POLL_INTERVAL)?,
                        Ok(Lease::Waiting { .. } | Lease::Taken { .. }) => {
                            return self.probe(session, false);
                        }
                        _ => break,
                    }
                }
                self.log(
                    "warning",
                    &format!("{}; starting without the bucket. {risk}", failure.message),
                );
                return Ok(false);
            }
            Err(failure) if may_pass(&failure) => {
                if has_database {
                    self.log(
                        "error",
                        &format!(
                            "{}. To start without the bucket, pass --start-offline. {risk}",
                            failure.message
                        ),
                    );
                }
                self.retry(|| probe(session))?
            }
            result => result?,
        };
        let warnings = result["warnings"].as_array().into_iter().flatten();
        for warning in warnings.filter_map(Value::as_str) {
            self.log("warning", warning);
        }
        Ok(true)
    }

    /// Makes a request, which fails with `Unavailable` after the timeout.
    fn within<T>(
        &self,
        timeout: Duration,
        request: impl FnOnce(&Session) -> Result<T>,
    ) -> Result<T> {
        let request = || request(&Session::without_key()?);
        match Stop::current().with_timeout(timeout, request)? {
            Err(failure) if failure.is(Kind::Interrupted) => signals::check().and(Err(
                Failure::new(Kind::Unavailable, "the bucket does not answer"),
            )),
            outcome => outcome,
        }
    }

    /// A volume that is not mounted must not pass for an empty one.
    fn check_mounts(&self) -> Result {
        let folder = self.ownership.url.strip_prefix("file://");
        let folder =
            folder.map(|path| PathBuf::from(&*percent_decode_str(path).decode_utf8_lossy()));
        for path in self
            .file
            .iter()
            .chain([&self.ownership.store])
            .chain(&folder)
        {
            let parent = Path::new(".").join(path).with_file_name("");
            if let Err(error) = parent.metadata() {
                let message = format!(
                    "{}: {error}. Create or mount that directory",
                    parent.display()
                );
                return Err(Failure::new(Kind::Input, message));
            }
        }
        Ok(())
    }

    /// Fails if this instance could not use the prefix. It then must not disturb the owner.
    /// Before a handover, that includes a restore, which is kept if it is still current afterwards.
    pub(crate) fn check(&self, session: &Session, is_handover: bool) -> Result {
        let compare = || {
            let key_id = self.key_id(session)?;
            let current = self.current_history(session);
            self.unless_defective(current.is_err(), || self.check_local_copy(key_id, current?))
        };
        self.retry(|| match (compare()?, &self.rebuilder) {
            (Some(true), _) if is_handover => self.stage().map(drop),
            (None, Some(rebuilder)) => rebuilder.borrow_mut().stage(|| Ok(false)).map(drop),
            _ => Ok(()),
        })
        .map_err(|failure| self.with_advice(failure))?;
        session.value("SELECT maniac_key(NULL)", [])?;
        Ok(())
    }

    /// Runs a step that uses the store. Returns `None` if the store has to be rebuilt first.
    fn unless_defective<T>(
        &self,
        blames_bucket: bool,
        step: impl FnOnce() -> Result<T>,
    ) -> Result<Option<T>> {
        let Some(mut rebuilder) = self.rebuilder.as_ref().map(RefCell::borrow_mut) else {
            return step().map(Some);
        };
        if rebuilder.is_needed()? {
            return Ok(None);
        }
        match step() {
            Err(failure) if failure == self.unrelated() && self.existing_file().is_some() => {
                rebuilder.require(&format!(
                    "{} has another store already, or the local one was lost",
                    self.ownership.url
                ));
                Ok(None)
            }
            Err(failure) if failure == self.put_back() => {
                rebuilder.require(&failure.message);
                Ok(None)
            }
            Err(failure) if rebuilder.explains_failure(&failure, blames_bucket)? => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    /// Returns true if the prefix has commits that this disk lacks.
    fn check_local_copy(&self, given: Option<String>, current: Option<History>) -> Result<bool> {
        let url = &self.ownership.url;
        if self.has_store() {
            let store = self.open()?;
            return match self.ownership.compare(&store)? {
                Comparison::Unrelated if self.ownership.is_in_replaced_history(&store)? => Ok(true),
                Comparison::Unrelated => Err(self.unrelated()),
                comparison => Ok(matches!(
                    comparison,
                    Comparison::Behind | Comparison::Diverged
                )),
            };
        }
        let describe = |id: &Option<String>| match id {
            Some(id) => format!("the key {id}"),
            None => "no key".to_owned(),
        };
        match current {
            Some(ref current) if current.key_id != given => {
                let needed = describe(&current.key_id);
                let given = describe(&given);
                let message = format!(
                    "{url} was written with {needed}, but this instance has {given}: check --keyfile, MANIAC_KEY and MANIAC_KEYFILE"
                );
                Err(Failure::new(Kind::Input, message))
            }
            Some(_) if self.existing_file().is_some() => Err(self.unrelated()),
            _ => Ok(current.is_some()),
        }
    }

    fn stage(&self) -> Result<Staging> {
        let Ownership {
            url,
            options,
            store,
            ..
        } = &self.ownership;
        let options = options
            .as_deref()
            .and_then(|options| serde_json::from_str(options).ok());
        stage_store(
            &self.context,
            &Restore::newest(url.clone(), store.clone(), options),
        )
    }

    /// Fails if a successor would miss this instance's last commits.
    pub(crate) fn check_handover(&self) -> Result {
        const ERRORS: &str = "SELECT max(last_error) FROM (SELECT last_error FROM maniac_remote UNION ALL \
                              SELECT last_error FROM maniac_capture WHERE state IN ('paused', 'error'))";
        if !self.has_store() {
            return Ok(());
        }
        let store = self.context.read_store(&self.ownership.store)?;
        store
            .value(ERRORS, [])?
            .as_str()
            .map_or(Ok(()), |error| Err(Failure::new(Kind::Busy, error)))
    }

    /// Logs a warning if the application has exited without creating its file.
    pub(crate) fn warn_if_unused(&self) {
        if let Some(file) = self
            .file
            .as_ref()
            .filter(|file| !file.exists() && !self.has_store())
        {
            self.log(
                "warning",
                &format!(
                    "nothing was backed up: the application has not created {}",
                    file.display()
                ),
            );
        }
    }

    /// Waits for the lease. If it `asks`, an owner that is `maniac run` hands it over.
    pub(crate) fn acquire(&self, session: &Session, asks: bool) -> Result {
        let (action, interval) = if asks {
            (LeaseAction::Request, HANDOVER_INTERVAL)
        } else {
            (LeaseAction::Acquire, POLL_INTERVAL)
        };
        let mut logged = String::new();
        loop {
            let holder = match self.retry(|| self.ownership.lease(session, action))?.lease {
                Lease::Held | Lease::Requested { .. } => return Ok(()),
                Lease::Waiting { by } => by,
                Lease::Taken { by } => {
                    self.has_seen_owner.set(true);
                    by
                }
                Lease::Shared | Lease::Released => "another process on the same store".to_owned(),
            };
            if holder != logged {
                self.log("info", &format!("waiting for the lease of {holder}"));
                logged = holder;
            }
            signals::sleep(interval)?;
        }
    }

    /// Makes the local database continue the prefix's history, and fences the previous owner.
    pub(crate) fn restore(&self, session: &Session) -> Result {
        let restored = self.retry(|| {
            self.acquire(session, false)?;
            let Some(rebuilder) = &self.rebuilder else {
                return self.claim(session);
            };
            for _ in 0..MAX_REBUILDS {
                if self
                    .unless_defective(false, || self.claim(session))?
                    .is_some()
                {
                    return Ok(());
                }
                rebuilder.borrow_mut().rebuild(|| Ok(false))?;
            }
            self.claim(session)
        });
        restored
            .and_then(|()| self.write_file())
            .map_err(|failure| self.with_advice(failure))?;
        // The next database may have another key, or none.
        session.value("SELECT maniac_key(NULL)", [])?;
        Ok(())
    }

    fn claim(&self, session: &Session) -> Result {
        self.update_store(session)?;
        if !self.has_store() {
            return Ok(());
        }
        // This saves the lease's token in a new store.
        self.acquire(session, false)?;
        let store = self.open()?;
        match self.ownership.claim(&store) {
            Err(_)
                if matches!(
                    self.ownership.compare(&store)?,
                    Comparison::Behind | Comparison::Diverged
                ) =>
            {
                Err(Failure::new(
                    Kind::Busy,
                    "a writer without the lease has uploaded during the restore",
                ))
            }
            claimed => claimed,
        }
    }

    fn update_store(&self, session: &Session) -> Result {
        let local_copy = if self.has_store() {
            self.judge_local_copy()?
        } else {
            LocalCopy::IsInBucket
        };
        if matches!(local_copy, LocalCopy::Continues) {
            return Ok(());
        }
        let store = &self.ownership.store;
        let is_first = !self.has_store() && self.current_history(session)?.is_none();
        if !self.has_store() && self.existing_file().is_some() {
            return if is_first {
                Ok(())
            } else {
                Err(self.unrelated())
            };
        }
        // The local copy stays until its replacement is complete.
        let staging = match self.stage() {
            Err(failure) if failure.is(Kind::NotFound) && is_first => {
                self.log(
                    "info",
                    "the prefix is empty, so the application starts without a database",
                );
                return Ok(());
            }
            staging => staging?,
        };
        let new = staging.path(STORE);
        let version = self.context.read_store(&new)?.head()?;
        self.log("info", &format!("restored version {version}"));
        if let Some(file) = self.file.as_ref().filter(|_| self.has_store()) {
            if matches!(local_copy, LocalCopy::MayBeUnique) && self.existing_file().is_some() {
                let kept = keep_file(file)?;
                let message = format!(
                    "{} may have rows that the bucket's history lacks, so it is kept as {}",
                    file.display(),
                    kept.display()
                );
                self.log("warning", &message);
            }
            // The file goes first, because without its WAL it would look like a change.
            for suffix in FILE_SUFFIXES {
                remove_durably(&with_suffix(file, suffix))?;
            }
        }
        if self.has_store() {
            rename(store, &staging.path("replaced"))?;
        }
        rename(&new, store)
    }

    /// Records the file, and compares the store with the prefix. Fails unless the store continues the
    /// prefix, or the bucket has received all of its commits.
    fn judge_local_copy(&self) -> Result<LocalCopy> {
        let store = self.open()?;
        let before = store.head()?;
        let recorded = self
            .existing_file()
            .map(|file| store.follow(file))
            .transpose();
        let comparison = self.ownership.compare(&store)?;
        let continues = comparison.continues();
        let recorded = match recorded {
            // The application may have enough space, and the capture resumes when it has too.
            Err(failure) if continues && failure.is(Kind::Full) => None,
            recorded => recorded?,
        };
        if let Some(version) =
            recorded.filter(|version| continues && *version != before && before != 0)
        {
            let message = format!(
                "the file differs from version {before}, and continues as version {version}. That is expected after a \
                 crash or a restore. If the file is stale, restore with `--at {before}`"
            );
            self.log("warning", &message);
        }
        match comparison {
            Comparison::Equal | Comparison::Ahead => Ok(LocalCopy::Continues),
            Comparison::Unrelated if !self.ownership.is_in_replaced_history(&store)? => {
                Err(self.unrelated())
            }
            _ if self.may_be_put_back(&store)? => Err(self.put_back()),
            // The history that has the file's commits will expire.
            Comparison::Unrelated => Ok(LocalCopy::MayBeUnique),
            Comparison::Behind => self.judge_older_copy(&store),
            Comparison::Diverged => {
                let diverged = self.ownership.upload_diverged(&store)?;
                let refusal = self
                    .ownership
                    .refusal(Comparison::Diverged, &diverged)
                    .message;
                if diverged.uploaded {
                    return Err(Failure::new(
                        Kind::Input,
                        format!("{refusal}; the next start continues without them"),
                    ));
                }
                self.log("error", &refusal);
                Ok(LocalCopy::MayBeUnique)
            }
        }
    }

    /// Returns true if the file and its store are an earlier state of their folder. Only the operator
    /// knows whether that is meant to undo later commits, unless this instance was a standby.
    fn may_be_put_back(&self, store: &Session) -> Result<bool> {
        Ok(self.existing_file().is_some()
            && !self.has_seen_owner.get()
            && self.ownership.is_put_back(store)?)
    }

    fn put_back(&self) -> Failure {
        let message = format!(
            "{} was copied or put back, and lacks commits of {}",
            self.ownership.store.display(),
            self.ownership.url
        );
        Failure::new(Kind::Stale, message)
    }

    /// The bucket has received the store's version, but its retention may have dropped it since.
    fn judge_older_copy(&self, store: &Session) -> Result<LocalCopy> {
        let version = store.head()?;
        let current = self.current_history(store)?;
        let oldest = current.and_then(|history| history.oldest_version);
        if oldest.is_none_or(|oldest| oldest > version) {
            return Ok(LocalCopy::MayBeUnique);
        }
        let message = format!(
            "the bucket has newer commits than the local version {version}, which `maniac restore --at {version}` restores"
        );
        self.log("info", &message);
        Ok(LocalCopy::IsInBucket)
    }

    /// Exports the file from the store, unless it exists or the store has no transaction.
    fn write_file(&self) -> Result {
        let is_needed = self.existing_file().is_none() && self.has_store();
        let Some(file) = self.file.as_ref().filter(|_| is_needed) else {
            return Ok(());
        };
        if self.open()?.head()? == 0 {
            return Ok(());
        }
        remove_durably(file)?;
        restore_and_follow(&self.context, &self.ownership.store, file)
    }

    fn current_history(&self, session: &Session) -> Result<Option<History>> {
        self.ownership.current_history(session)
    }

    fn key_id(&self, session: &Session) -> Result<Option<String>> {
        let key = match (
            &self.context.keyfile,
            env::var_os("MANIAC_KEY"),
            env::var_os("MANIAC_KEYFILE"),
        ) {
            (Some(path), ..) => read_key(path)?,
            (_, Some(key), _) => key.into_encoded_bytes(),
            (.., Some(path)) => read_key(path.as_ref())?,
            _ => return Ok(None),
        };
        let id = session.value("SELECT maniac_key(?)", [key])?;
        session.value("SELECT maniac_key(NULL)", [])?;
        Ok(id.as_str().map(str::to_owned))
    }

    fn has_store(&self) -> bool {
        self.ownership.store.join("log").exists()
    }

    /// A file without a byte is a placeholder, and not a database.
    fn existing_file(&self) -> Option<&Path> {
        let exists = |file: &&Path| {
            file.metadata().map_or_else(
                |error| error.kind() != io::ErrorKind::NotFound,
                |found| found.len() > 0,
            )
        };
        self.file.as_deref().filter(exists)
    }

    fn open(&self) -> Result<Session> {
        self.context.open_store(&self.ownership.store)
    }

    /// Without a file, a corrupt store may have the only copy of the last commits.
    fn with_advice(&self, mut failure: Failure) -> Failure {
        if !failure.is(Kind::Corrupt) {
            return failure;
        }
        if self.has_store() && self.existing_file().is_none() {
            failure.message += ". If the store is corrupt, move it away to continue from the bucket, which may lack \
                                its last commits";
        }
        failure.message += ". If the bucket is corrupt, run `maniac verify` on the disk that wrote last. If that \
                            disk is lost, run `maniac restore`, and continue in another prefix";
        failure
    }

    fn unrelated(&self) -> Failure {
        let Ownership { url, store, .. } = &self.ownership;
        let local = self.file.as_ref().unwrap_or(store).display();
        let message = format!(
            "{url} has another store already, from which {local} was not restored: choose another prefix, or move the local database and its store away"
        );
        Failure::new(Kind::Input, message)
    }

    /// Repeats a step while waiting may correct its failure.
    fn retry<T>(&self, step: impl Fn() -> Result<T>) -> Result<T> {
        let mut problems = ProblemLog::new(&self.context, self.ownership.url.clone());
        loop {
            match step() {
                Err(failure) if may_pass(&failure) => {
                    problems.set(vec![format!("{failure}; retrying")]);
                    signals::sleep(RETRY_DELAY)?;
                }
                outcome => return outcome,
            }
        }
    }

    fn log(&self, level: &str, message: &str) {
        log(&self.context, level, &self.ownership.url, message);
    }
}

/// Returns true if waiting may correct a failure.
fn may_pass(failure: &Failure) -> bool {
    [Kind::Unavailable, Kind::NotFound, Kind::Busy, Kind::Full]
        .iter()
        .any(|kind| failure.is(*kind))
}

fn remove_durably(path: &Path) -> Result {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed
            .and_then(|()| sync_parent(path))
            .map_err(at_path(path)),
    }
}
