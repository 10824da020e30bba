//! Prepares one database for the application of `maniac run`.
//!
//! ```text
//!   check the key --> take the lease --> keep or restore the store --> fence --> write the file
//! ```

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs, io};

use maniac_base::Kind;
use percent_encoding::percent_decode_str;
use serde_json::Value;

use crate::args::Restore;
use crate::context::{Context, Session, utf8};
use crate::failure::{Failure, Result, at_path};
use crate::ownership::{Comparison, Lease, Ownership, POLL_INTERVAL};
use crate::restore::{rename, restore_and_follow, stage_store, sync_parent};
use crate::service::Service;
use crate::service_log::{ProblemLog, log};
use crate::signals;
use crate::staging::{STORE, Staging};

/// This interval adds to the downtime of a handover, and must be shorter than any renewal's.
const HANDOVER_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_DELAY: Duration = Duration::from_secs(2);

pub struct Takeover {
    pub ownership: Ownership,
    context: Context,
    file: Option<PathBuf>,
}

impl Takeover {
    /// Returns `None` for a database that needs no lease.
    pub fn new(context: &Context, service: &Service) -> Result<Option<Takeover>> {
        if let (Some(_), Some(url)) = (&service.pattern, &service.remote) {
            let message = format!(
                "`maniac run` cannot restore a pattern of files from {url}: name each file, or use `maniac serve`"
            );
            return Err(Failure::new(Kind::Input, message));
        }
        // A volume that is not mounted must not pass for an empty one.
        let folder = service.remote.as_ref().and_then(|url| url.strip_prefix("file://"));
        let folder = folder.map(|path| PathBuf::from(&*percent_decode_str(path).decode_utf8_lossy()));
        for path in [&service.file, &service.store, &folder].into_iter().flatten().filter(|_| service.remote.is_some())
        {
            let parent = Path::new(".").join(path).with_file_name("");
            if let Err(error) = parent.metadata() {
                let message = format!("{}: {error}. Create or mount that directory", parent.display());
                return Err(Failure::new(Kind::Input, message));
            }
        }
        let context = Context { keyfile: service.keyfile.clone().or(context.keyfile.clone()), ..*context };
        let file = service.file.clone().map(|file| file.canonicalize().unwrap_or(file));
        Ok(service.ownership(&context)?.map(|ownership| Takeover { ownership, context, file }))
    }

    /// Fails if this instance could not use the prefix. It then must not disturb the owner.
    /// Before a handover, that includes a restore, which is kept if it is still current afterwards.
    pub fn check(&self, session: &Session, is_handover: bool) -> Result {
        let needs_restore = self.check_local_copy(session)?;
        if is_handover && needs_restore {
            self.retry(|| self.stage())?;
        }
        session.value("SELECT maniac_key(NULL)", []).map(drop)
    }

    /// Returns true if the prefix has commits that this disk lacks.
    fn check_local_copy(&self, session: &Session) -> Result<bool> {
        let (url, given) = (&self.ownership.url, self.key_id(session)?);
        let current = self.retry(|| self.current_history(session))?;
        if self.has_store() {
            let store = self.open()?;
            let compare = || self.retry(|| self.ownership.compare(&store));
            let mut comparison = compare();
            if comparison.as_ref().is_err_and(|failure| failure.is(Kind::Corrupt)) {
                self.ownership.repair(&store);
                comparison = compare();
            }
            return match comparison? {
                Comparison::Unrelated => Err(self.unrelated()),
                comparison => Ok(matches!(comparison, Comparison::Behind | Comparison::Diverged)),
            };
        }
        let describe = |id: &Value| id.as_str().map_or("no key".to_owned(), |id| format!("the key {id}"));
        match current {
            Some(_) if self.existing_file().is_some() => Err(self.unrelated()),
            Some(ref current) if current["key_id"] != given => {
                let (needed, given) = (describe(&current["key_id"]), describe(&given));
                let message = format!(
                    "{url} was written with {needed}, but this instance has {given}: check --keyfile, MANIAC_KEY and MANIAC_KEYFILE"
                );
                Err(Failure::new(Kind::Input, message))
            }
            _ => Ok(current.is_some()),
        }
    }

    fn stage(&self) -> Result<Staging> {
        let Ownership { url, options, store, .. } = &self.ownership;
        let options = options.as_deref().and_then(|options| serde_json::from_str(options).ok());
        stage_store(
            &self.context,
            &Restore { source: url.clone(), target: store.clone(), at: None, if_missing: false, options },
        )
    }

    /// Returns the reason why a successor would miss this instance's last commits, if there is one.
    pub fn obstacle(&self) -> Result<Option<String>> {
        const ERRORS: &str = "SELECT max(last_error) FROM (SELECT last_error FROM maniac_remote UNION ALL \
                              SELECT last_error FROM maniac_follower WHERE state IN ('paused', 'error'))";
        if !self.has_store() {
            return Ok(None);
        }
        let store = Session::new(self.context.database(&self.ownership.store).read(None, None)?);
        Ok(store.value(ERRORS, [])?.as_str().map(str::to_owned))
    }

    /// Logs a warning if the application has exited without creating its file.
    pub fn warn_if_unused(&self) {
        if let Some(file) = self.file.as_ref().filter(|file| !file.exists() && !self.has_store()) {
            self.log("warning", &format!("nothing was backed up: the application has not created {}", file.display()));
        }
    }

    /// Waits for the lease. If it `asks`, an owner that is `maniac run` hands it over.
    pub fn acquire(&self, session: &Session, asks: bool) -> Result {
        let (action, interval) = if asks { ("request", HANDOVER_INTERVAL) } else { ("acquire", POLL_INTERVAL) };
        let mut logged = String::new();
        loop {
            let holder = match self.retry(|| self.ownership.lease(session, action))? {
                Lease::Held | Lease::Requested { .. } => return Ok(()),
                Lease::Taken { by, .. } => by,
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
    pub fn restore(&self, session: &Session) -> Result {
        let restored = self.retry(|| {
            self.acquire(session, false)?;
            self.update_store(session)?;
            if !self.has_store() {
                return Ok(());
            }
            // This saves the lease's token in a new store.
            self.acquire(session, false)?;
            let store = self.open()?;
            match self.ownership.claim(&store) {
                Err(_) if matches!(self.ownership.compare(&store)?, Comparison::Behind | Comparison::Diverged) => {
                    Err(Failure::new(Kind::Busy, "a writer without the lease has uploaded during the restore"))
                }
                claimed => claimed,
            }
        });
        restored.and_then(|()| self.write_file())?;
        // The next database may have another key, or none.
        session.value("SELECT maniac_key(NULL)", []).map(drop)
    }

    fn update_store(&self, session: &Session) -> Result {
        if self.has_store() && !self.is_superseded()? {
            return Ok(());
        }
        let store = &self.ownership.store;
        let is_first = !self.has_store() && self.current_history(session)?.is_none();
        if !self.has_store() && self.existing_file().is_some() {
            return if is_first { Ok(()) } else { Err(self.unrelated()) };
        }
        // The local copy stays until its replacement is complete.
        let staging = match self.stage() {
            Err(failure) if failure.is(Kind::NotFound) && is_first => {
                self.log("info", "the prefix is empty, so the application starts without a database");
                return Ok(());
            }
            staging => staging?,
        };
        let new = staging.path(STORE);
        let version = Session::new(self.context.database(&new).read(None, None)?).value("SELECT maniac_head()", [])?;
        self.log("info", &format!("restored version {version}"));
        if let Some(file) = self.file.as_ref().filter(|_| self.has_store()) {
            // The file goes first, because without its WAL it would look like a change.
            for suffix in ["", "-wal", "-shm", "-journal"] {
                remove_durably(format!("{}{suffix}", utf8(file)?).as_ref())?;
            }
        }
        if self.has_store() {
            rename(store, &staging.path("replaced"))?;
        }
        rename(&new, store)
    }

    /// Returns true if the store cannot continue the prefix, and the bucket has all local commits.
    fn is_superseded(&self) -> Result<bool> {
        let store = self.open()?;
        let before = store.value("SELECT maniac_head()", [])?;
        let recorded =
            self.existing_file().map(|file| store.value("SELECT maniac_follow(?)", [utf8(file)?])).transpose();
        let comparison = self.ownership.compare(&store)?;
        let continues = matches!(comparison, Comparison::Equal | Comparison::Ahead);
        let recorded = match recorded {
            // The application may have enough space, and the follower resumes when it has too.
            Err(failure) if continues && failure.is(Kind::Full) => None,
            recorded => recorded?,
        };
        if let Some(version) = recorded.filter(|version| continues && *version != before && before != 0) {
            let message = format!(
                "the file differs from version {before}, and continues as version {version}. That is expected after a \
                 crash or a restore. If the file is stale, restore with `--at {before}`"
            );
            self.log("warning", &message);
        }
        match comparison {
            Comparison::Equal | Comparison::Ahead => Ok(false),
            Comparison::Behind => Ok(true),
            Comparison::Unrelated => Err(self.unrelated()),
            Comparison::Diverged => {
                let aside = self.ownership.upload_aside(&store)?;
                let refusal = self.ownership.refusal(Comparison::Diverged, &aside).message;
                if aside.uploaded {
                    return Err(Failure::new(Kind::Input, format!("{refusal}; the next start continues without them")));
                }
                self.log("error", &refusal);
                Ok(true)
            }
        }
    }

    /// Exports the file from the store, unless it exists or the store has no transaction.
    fn write_file(&self) -> Result {
        let is_needed = self.existing_file().is_none() && self.has_store();
        let Some(file) = self.file.as_ref().filter(|_| is_needed) else { return Ok(()) };
        if self.open()?.value("SELECT maniac_head()", [])? == 0 {
            return Ok(());
        }
        remove_durably(file)?;
        restore_and_follow(&self.context, &self.ownership.store, file)
    }

    /// Returns the row of `maniac histories` for the prefix itself, if that has a version.
    fn current_history(&self, session: &Session) -> Result<Option<Value>> {
        let Ownership { url, options, .. } = &self.ownership;
        let histories = session.json("SELECT maniac_remote_histories(?, ?)", (url, options))?;
        Ok(histories.get(0).filter(|history| history["kind"] == "current" && !history["version"].is_null()).cloned())
    }

    fn key_id(&self, session: &Session) -> Result<Value> {
        let read = |path: &Path| {
            fs::read(path).map_err(|error| {
                Failure::new(Kind::Input, format!("cannot read the key file {}: {error}", path.display()))
            })
        };
        let key = match (&self.context.keyfile, env::var_os("MANIAC_KEY"), env::var_os("MANIAC_KEYFILE")) {
            (Some(path), ..) => read(path)?,
            (_, Some(key), _) => key.into_encoded_bytes(),
            (.., Some(path)) => read(path.as_ref())?,
            _ => return Ok(Value::Null),
        };
        let id = session.value("SELECT maniac_key(?)", [key])?;
        session.value("SELECT maniac_key(NULL)", []).and(Ok(id))
    }

    fn has_store(&self) -> bool {
        self.ownership.store.join("log").exists()
    }

    /// A file without a byte is a placeholder, and not a database.
    fn existing_file(&self) -> Option<&Path> {
        let exists = |file: &&Path| {
            file.metadata().map_or_else(|error| error.kind() != io::ErrorKind::NotFound, |found| found.len() > 0)
        };
        self.file.as_deref().filter(exists)
    }

    fn open(&self) -> Result<Session> {
        Ok(Session::new(self.context.database(&self.ownership.store).branch("main")?))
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
                Err(failure)
                    if [Kind::Unavailable, Kind::NotFound, Kind::Busy, Kind::Full]
                        .iter()
                        .any(|kind| failure.is(*kind)) =>
                {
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

fn remove_durably(path: &Path) -> Result {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| sync_parent(path)).map_err(at_path(path)),
    }
}
