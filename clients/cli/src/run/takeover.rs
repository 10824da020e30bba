//! Prepares one database for the application of `maniac run`.
//!
//! ```text
//!   probe --> check the key --> lease --> keep or replace the store --> fence --> write the file
//! ```

use std::cell::{Cell, RefCell};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs, io};

use maniac_base::Kind;
use percent_encoding::percent_decode_str;
use serde::Deserialize;

use crate::args::Restore;
use crate::context::{Context, Session, read_key, utf8};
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

/// The result of `maniac_remote_probe`.
#[derive(Deserialize)]
struct ProbeResult {
    warnings: Vec<String>,
}

/// The steps by which this instance becomes the owner of one database's prefix, and restores the
/// database if necessary.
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
        if service.pattern.is_some()
            && let Some(url) = &service.remote
        {
            let message = format!(
                "`maniac run` cannot restore a pattern of files from {url}: name each file, or use `maniac serve`"
            );
            return Err(Failure::new(Kind::Input, message));
        }
        let service = service.clone().with_remembered_bucket()?;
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
        // Fail now if the key cannot be read.
        self.key_id(session)?;

        let Ownership { url, options, .. } = &self.ownership;
        let probe = |session: &Session| {
            let result: ProbeResult =
                session.json("SELECT maniac_remote_probe(?, ?)", (url, options))?;
            // The probe makes no request to a folder, so read from one to see whether it answers.
            if url.starts_with("file://")
                && let Err(failure) = self.current_history(session)
                && may_pass(&failure)
            {
                return Err(failure);
            }
            Ok(result)
        };
        // The disk has the store, and also the file if the database has one.
        let has_database =
            self.has_store() && self.file.is_some() == self.existing_file().is_some();
        let risk = "If another instance has taken over, the application reads stale rows, and its commits become a \
             diverged history";

        let result = match self.within(OUTAGE_TIMEOUT, probe) {
            Err(failure) if may_pass(&failure) && has_database && may_start_offline => {
                // The bucket answers after all, so the start waits for the lease as usual.
                if self.has_other_lease_holder()? {
                    return self.probe(session, false);
                }
                let message = format!("{}; starting without the bucket. {risk}", failure.message);
                self.log("warning", &message);
                return Ok(false);
            }
            Err(failure) if may_pass(&failure) => {
                if has_database {
                    let message = format!(
                        "{}. To start without the bucket, pass --start-offline. {risk}",
                        failure.message
                    );
                    self.log("error", &message);
                }
                self.retry(|| probe(session))?
            }
            result => result?,
        };

        for warning in &result.warnings {
            self.log("warning", warning);
        }
        Ok(true)
    }

    /// Waits while another process uses the same store, which needs no request to find out. Returns
    /// true if the bucket answers after all, and its lease names another instance.
    fn has_other_lease_holder(&self) -> Result<bool> {
        loop {
            let status = self.within(POLL_INTERVAL, |session| {
                self.ownership.lease(session, LeaseAction::Acquire)
            });
            match status.map(|status| status.lease) {
                Ok(Lease::Shared) => signals::sleep(POLL_INTERVAL)?,
                Ok(Lease::Waiting { .. } | Lease::Taken { .. }) => return Ok(true),
                _ => return Ok(false),
            }
        }
    }

    /// Makes a request, which fails with `Unavailable` after the timeout.
    fn within<T>(
        &self,
        timeout: Duration,
        request: impl FnOnce(&Session) -> Result<T>,
    ) -> Result<T> {
        let request = || request(&Session::without_key()?);
        match Stop::current().with_timeout(timeout, request)? {
            Err(failure) if failure.is(Kind::Interrupted) => {
                // Unless a signal has interrupted the request, the timeout has.
                signals::check()?;
                Err(Failure::new(
                    Kind::Unavailable,
                    "the bucket does not answer",
                ))
            }
            outcome => outcome,
        }
    }

    /// Fails if a parent directory is missing, because a volume that is not mounted must not pass
    /// for an empty one.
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
        self.retry(|| {
            match compare()? {
                // If this disk lacks commits, download the store now, while the owner still runs.
                Some(is_behind) => {
                    if is_behind && is_handover {
                        self.stage()?;
                    }
                }
                // The store must be rebuilt. Check that this would be allowed.
                None => {
                    if let Some(rebuilder) = &self.rebuilder {
                        // This instance does not own the prefix yet, which the closure reports.
                        rebuilder.borrow_mut().stage(|| Ok(false))?;
                    }
                }
            }
            Ok(())
        })
        .map_err(|failure| self.with_advice(failure))?;
        // Remove the key from the process, because the next database may have another, or none.
        session.value("SELECT maniac_key(NULL)", [])?;
        Ok(())
    }

    /// Runs a step that uses the store. Returns `None` if the store has to be rebuilt first. With
    /// `blames_bucket`, an unavailable bucket does not cause an inspection of the store.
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
            // The file exists, so a rebuild may connect it to the prefix's history again.
            Err(failure) if failure == self.unrelated() && self.existing_file().is_some() => {
                rebuilder.require(&format!(
                    "{} has another store already, or the local one was lost",
                    self.ownership.url
                ));
                Ok(None)
            }
            // The file and its store were put back to an earlier state of their folder.
            Err(failure) if failure == self.put_back() => {
                rebuilder.require(&failure.message);
                Ok(None)
            }
            // Any other failure may come from corruption, which an inspection confirms or rules
            // out.
            Err(failure) if rebuilder.explains_failure(&failure, blames_bucket)? => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    /// Returns true if the prefix has commits that this disk lacks. `key_id` is that of this
    /// instance's key.
    fn check_local_copy(&self, key_id: Option<String>, current: Option<History>) -> Result<bool> {
        let url = &self.ownership.url;
        if self.has_store() {
            let store = self.open()?;
            return match self.ownership.compare(&store)? {
                // The store belongs to an earlier history of the prefix, so it is merely outdated.
                Comparison::Unrelated if self.ownership.is_in_replaced_history(&store)? => Ok(true),
                Comparison::Unrelated => Err(self.unrelated()),
                comparison => Ok(matches!(
                    comparison,
                    Comparison::Behind | Comparison::Diverged
                )),
            };
        }

        // There is neither a store nor a backup, so nothing is lacking.
        let Some(current) = current else {
            return Ok(false);
        };
        let describe = |id: &Option<String>| match id {
            Some(id) => format!("the key {id}"),
            None => "no key".to_owned(),
        };
        if current.key_id != key_id {
            let needed = describe(&current.key_id);
            let given = describe(&key_id);
            let message = format!(
                "{url} was written with {needed}, but this instance has {given}: check --keyfile, MANIAC_KEY and MANIAC_KEYFILE"
            );
            return Err(Failure::new(Kind::Input, message));
        }
        // A file without a store cannot be shown to continue the prefix's history.
        if self.existing_file().is_some() {
            return Err(self.unrelated());
        }
        Ok(true)
    }

    /// Downloads the prefix's newest version beside the store.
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
        if let Some(error) = store.value(ERRORS, [])?.as_str() {
            return Err(Failure::new(Kind::Busy, error));
        }
        Ok(())
    }

    /// Logs a warning if the application has exited without creating its file.
    pub(crate) fn warn_if_unused(&self) {
        if let Some(file) = &self.file
            && !file.exists()
            && !self.has_store()
        {
            let message = format!(
                "nothing was backed up: the application has not created {}",
                file.display()
            );
            self.log("warning", &message);
        }
    }

    /// Waits until the lease is free, and takes it.
    pub(crate) fn acquire(&self, session: &Session) -> Result {
        self.wait_for_lease(session, LeaseAction::Acquire, POLL_INTERVAL)
    }

    /// Like `acquire`, but asks for the lease. An owner that is `maniac run` hands it over.
    pub(crate) fn acquire_by_handover(&self, session: &Session) -> Result {
        self.wait_for_lease(session, LeaseAction::Request, HANDOVER_INTERVAL)
    }

    fn wait_for_lease(&self, session: &Session, action: LeaseAction, interval: Duration) -> Result {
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
        let with_advice = |failure| self.with_advice(failure);
        self.retry(|| self.claim_or_rebuild(session))
            .map_err(with_advice)?;
        self.write_file().map_err(with_advice)?;
        // Remove the key from the process, because the next database may have another, or none.
        session.value("SELECT maniac_key(NULL)", [])?;
        Ok(())
    }

    /// Takes the lease and claims the prefix. A defective store is rebuilt first.
    fn claim_or_rebuild(&self, session: &Session) -> Result {
        // This waits for the lease without asking for a handover.
        self.acquire(session)?;
        if let Some(rebuilder) = &self.rebuilder {
            for _ in 0..MAX_REBUILDS {
                let claimed = self.unless_defective(false, || self.claim(session))?;
                if claimed.is_some() {
                    return Ok(());
                }
                // This instance has not written to the prefix yet, so it does not count as its
                // owner.
                rebuilder.borrow_mut().rebuild(|| Ok(false))?;
            }
        }
        self.claim(session)
    }

    /// Brings the store up to date, and makes it the prefix's writer.
    fn claim(&self, session: &Session) -> Result {
        self.update_store(session)?;
        // The prefix is empty, and the store is created once the application has a file.
        if !self.has_store() {
            return Ok(());
        }
        // This saves the lease's token in a new store.
        self.acquire(session)?;
        let store = self.open()?;
        let Err(failure) = self.ownership.claim(&store) else {
            return Ok(());
        };
        // The claim has failed. If the prefix has advanced, `Busy` makes the caller start over.
        match self.ownership.compare(&store)? {
            Comparison::Behind | Comparison::Diverged => Err(Failure::new(
                Kind::Busy,
                "a writer without the lease has uploaded during the restore",
            )),
            _ => Err(failure),
        }
    }

    /// Replaces the local store with the bucket's, unless it continues the prefix's history.
    fn update_store(&self, session: &Session) -> Result {
        self.discard_truncated_file(session)?;
        let local_copy = if self.has_store() {
            self.judge_local_copy()?
        } else {
            // Without a store, there are no local commits that a replacement could lose.
            LocalCopy::IsInBucket
        };
        if matches!(local_copy, LocalCopy::Continues) {
            return Ok(());
        }

        // A file without a store can only start an empty prefix.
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

        if self.has_store()
            && let Some(file) = &self.file
        {
            if matches!(local_copy, LocalCopy::MayBeUnique) && self.existing_file().is_some() {
                let kept = keep_file(file)?;
                let message = format!(
                    "{} may have rows that the bucket's history lacks, so it is kept as {}",
                    file.display(),
                    kept.display()
                );
                self.log("warning", &message);
            }
            remove_database(file)?;
        }
        if self.has_store() {
            // The old store moves into the staging directory, whose cleanup deletes it.
            rename(store, &staging.path("replaced"))?;
        }
        rename(&new, store)
    }

    /// Moves the file aside if a power loss has taken commits from it that the store has. The file
    /// is then written again from the store.
    fn discard_truncated_file(&self, session: &Session) -> Result {
        let Some(file) = self.existing_file() else {
            return Ok(());
        };
        if !self.has_store() {
            return Ok(());
        }
        let status = self.ownership.lease(session, LeaseAction::Status)?;
        let Some((renewed_ms, expired_ms)) = status.unfinished_ms else {
            return Ok(());
        };
        // A file that was created or changed after its owner's end is an operator's, or is in use.
        let is_followed_file = created_ms(file).is_some_and(|time_ms| time_ms <= renewed_ms);
        if !is_followed_file || !is_unchanged_since(file, expired_ms) {
            return Ok(());
        }
        let store = self.open()?;
        let is_last_writer = self.ownership.is_writer(&store)?;
        if !is_last_writer || !self.ownership.compare(&store)?.continues() {
            return Ok(());
        }
        let newest = store.head()?;
        let equal: Option<i64> = store.scalar("SELECT _maniac_equal_version(?)", [utf8(file)?])?;
        let Some(version) = equal.filter(|version| *version < newest) else {
            return Ok(());
        };

        let kept = keep_file(file)?;
        let message = format!(
            "{} has lost its commits after version {version}, as in a power loss. It is kept as {}, and version \
             {newest} is restored",
            file.display(),
            kept.display()
        );
        self.log("warning", &message);
        remove_database(file)
    }

    /// Records the file, and compares the store with the prefix. Fails unless the store continues
    /// the prefix, or the bucket has received all of its commits.
    fn judge_local_copy(&self) -> Result<LocalCopy> {
        let store = self.open()?;
        let before = store.head()?;
        let recorded = match self.existing_file() {
            Some(file) => store.follow(file).map(Some),
            None => Ok(None),
        };
        let comparison = self.ownership.compare(&store)?;
        let continues = comparison.continues();
        let recorded = match recorded {
            // The application may have enough space, and the capture resumes when it has too.
            Err(failure) if continues && failure.is(Kind::Full) => None,
            recorded => recorded?,
        };
        // A version `before` of 0 means that this was the file's first copy, which is no surprise.
        if let Some(version) = recorded
            && continues
            && version != before
            && before != 0
        {
            let message = format!(
                "the file differs from version {before}, and continues as version {version}. If the application \
                 has not changed it since, uploaded commits may be missing, as after a power loss. To get them \
                 back, restore with `--at {before}`"
            );
            self.log("warning", &message);
        }

        match comparison {
            Comparison::Equal | Comparison::Ahead => Ok(LocalCopy::Continues),
            Comparison::Unrelated if !self.ownership.is_in_replaced_history(&store)? => {
                Err(self.unrelated())
            }
            // The file and its store are an earlier state of their folder. Only the operator knows
            // whether that is meant to undo the later commits.
            _ if self.may_be_put_back(&store)? => Err(self.put_back()),
            // The history that has the file's commits will expire, so keep the file.
            Comparison::Unrelated => Ok(LocalCopy::MayBeUnique),
            Comparison::Behind => self.judge_older_copy(&store),
            Comparison::Diverged => {
                let diverged = self.ownership.upload_diverged(&store)?;
                let refusal = self
                    .ownership
                    .refusal(Comparison::Diverged, &diverged)
                    .message;
                // The start that uploads these commits fails, so that the operator notices them. A
                // later one finds them uploaded, and continues.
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

    /// Returns true if the file and its store are an earlier state of their folder. Only the
    /// operator knows whether that is meant to undo later commits, unless this instance was a
    /// standby.
    fn may_be_put_back(&self, store: &Session) -> Result<bool> {
        Ok(self.existing_file().is_some()
            && !self.has_seen_owner.get()
            && self.ownership.is_put_back(store)?)
    }

    /// Returns the failure by which `unless_defective` recognizes a store that was put back.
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
        if self.existing_file().is_some() || !self.has_store() {
            return Ok(());
        }
        let Some(file) = &self.file else {
            return Ok(());
        };
        if self.open()?.head()? == 0 {
            return Ok(());
        }
        // The file may exist as an empty placeholder.
        remove_durably(file)?;
        restore_and_follow(&self.context, &self.ownership.store, file)
    }

    fn current_history(&self, session: &Session) -> Result<Option<History>> {
        self.ownership.current_history(session)
    }

    /// Returns the identifier of this instance's key, if it has one.
    fn key_id(&self, session: &Session) -> Result<Option<String>> {
        let key = if let Some(path) = &self.context.keyfile {
            read_key(path)?
        } else if let Some(key) = env::var_os("MANIAC_KEY") {
            key.into_encoded_bytes()
        } else if let Some(path) = env::var_os("MANIAC_KEYFILE") {
            read_key(path.as_ref())?
        } else {
            return Ok(None);
        };
        // Setting the key returns its identifier. NULL then removes it from the process again.
        let id = session.value("SELECT maniac_key(?)", [key])?;
        session.value("SELECT maniac_key(NULL)", [])?;
        Ok(id.as_str().map(str::to_owned))
    }

    fn has_store(&self) -> bool {
        self.ownership.store.join("log").exists()
    }

    /// Returns the application's file unless it is missing or empty. An empty file is a
    /// placeholder, and not a database.
    fn existing_file(&self) -> Option<&Path> {
        let file = self.file.as_deref()?;
        let exists = match file.metadata() {
            Ok(metadata) => metadata.len() > 0,
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        };
        exists.then_some(file)
    }

    fn open(&self) -> Result<Session> {
        self.context.open_store(&self.ownership.store)
    }

    /// Adds the remedies to a report of corruption. Without a file, a corrupt store may have the
    /// only copy of the last commits, so moving it away is left to the operator.
    fn with_advice(&self, mut failure: Failure) -> Failure {
        if !failure.is(Kind::Corrupt) {
            return failure;
        }
        if self.has_store() && self.existing_file().is_none() {
            failure.message += ". If the store is corrupt, move it away to continue from the bucket, which may lack \
                                its last commits";
        }
        failure.message += ". If the bucket is corrupt, repair it from the disk that wrote last: `maniac sql STORE \
                            'SELECT maniac_remote_verify()'`. If that disk is lost, run `maniac restore`, and continue in another prefix";
        failure
    }

    /// Returns the failure for a prefix that belongs to another store. `unless_defective`
    /// recognizes it by its message.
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

/// Returns true if nothing has written, replaced or opened a database in WAL mode after a time, in
/// milliseconds since the Unix epoch. Unlike the time of modification, `ctime` cannot be set.
fn is_unchanged_since(file: &Path, time_ms: i64) -> bool {
    FILE_SUFFIXES
        .iter()
        .all(|suffix| match with_suffix(file, suffix).metadata() {
            Ok(metadata) => metadata.ctime() * 1000 + metadata.ctime_nsec() / 1_000_000 <= time_ms,
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        })
}

/// Returns the Unix time in milliseconds at which a file was created, if its file system keeps
/// that.
#[cfg(target_os = "linux")]
fn created_ms(file: &Path) -> Option<i64> {
    // With musl, the standard library does not ask for this time.
    use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
    let stat = statx(CWD, file, AtFlags::empty(), StatxFlags::BTIME).ok()?;
    let is_known = stat.stx_mask & StatxFlags::BTIME.bits() != 0;
    is_known.then(|| stat.stx_btime.tv_sec * 1000 + i64::from(stat.stx_btime.tv_nsec / 1_000_000))
}

/// Returns the Unix time in milliseconds at which a file was created, if its file system keeps
/// that.
#[cfg(not(target_os = "linux"))]
fn created_ms(file: &Path) -> Option<i64> {
    let created = file.metadata().ok()?.created().ok()?;
    let since_epoch = created.duration_since(std::time::UNIX_EPOCH).ok()?;
    since_epoch.as_millis().try_into().ok()
}

fn remove_database(file: &Path) -> Result {
    // The file goes first, because without its WAL it would look like a change.
    for suffix in FILE_SUFFIXES {
        remove_durably(&with_suffix(file, suffix))?;
    }
    Ok(())
}

fn remove_durably(path: &Path) -> Result {
    match fs::remove_file(path) {
        Ok(()) => sync_parent(path).map_err(at_path(path)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(at_path(path)(error)),
    }
}
