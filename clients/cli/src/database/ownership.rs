//! Decides whether a store may write to its prefix, and what becomes of its commits if it may not.
//!
//! See docs/design/buckets.md#the-lease.

use std::path::PathBuf;
use std::time::Duration;

use maniac_base::Kind;
use maniac_status::RemoteRow;
use serde::Deserialize;
use serde_json::{Value, json};

use super::histories::{History, current_history, replaced_histories};
use super::lease::{Lease, LeaseAction, LeaseStatus, RootState};
use super::rebuild::RebuildReport;
use crate::context::{Context, Session, utf8};
use crate::failure::{Failure, Result};
use crate::link::{PARENT, ToParent};
use crate::output::service_log::{ProblemLog, log};
use crate::results::parse;
use crate::signals;
use crate::stop::Stop;

/// The interval at which an instance that waits reads the lease.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How a store relates to its prefix. This is the result of `_maniac_remote_compare`.
#[derive(Clone, Copy, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Comparison {
    Equal,
    /// The store has further commits.
    Ahead,
    /// The store lacks some commits.
    Behind,
    /// Each may have commits that the other lacks.
    Diverged,
    /// The prefix belongs to another store.
    Unrelated,
}

impl Comparison {
    /// Returns true if the store has all of the prefix's commits.
    pub(crate) fn continues(self) -> bool {
        matches!(self, Comparison::Equal | Comparison::Ahead)
    }
}

/// The outcome of an attempt to start the uploads.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum ConnectOutcome {
    Uploading,
    /// Another instance owns the prefix, which has all commits of this store.
    StandingBy,
    /// This instance owns the prefix, but its store has been exchanged for one that lacks commits.
    /// The prefix's root is still the one that this instance wrote.
    StoreWasExchanged,
}

/// The result of `_maniac_remote_upload_diverged`.
#[derive(Deserialize)]
pub(crate) struct DivergedUpload {
    pub url: String,
    pub uploaded: bool,
}

/// The last comparison of a store with its prefix.
struct CachedComparison {
    /// The store's version at that time. It is NULL if the result must not be used again.
    version: Value,
    result: Comparison,
}

/// The result of `maniac_remote_verify`.
#[derive(Deserialize)]
struct BucketVerification {
    /// The objects that were uploaded again.
    repaired: Vec<String>,
}

/// How thoroughly [`verify_bucket`] checks the objects.
#[derive(Clone, Copy)]
pub(crate) enum Depth {
    /// Lists them.
    Quick,
    /// Downloads all of them.
    Full,
}

/// Probes, lists and repairs the store's bucket. Describes the repair, if one was needed.
pub(crate) fn verify_bucket(session: &Session, depth: Depth) -> Result<Option<String>> {
    let sql = match depth {
        Depth::Quick => "SELECT maniac_remote_verify('quick')",
        Depth::Full => "SELECT maniac_remote_verify()",
    };
    let BucketVerification { repaired } = session.json(sql, [])?;
    if repaired.is_empty() {
        return Ok(None);
    }
    Ok(Some(format!(
        "the lost or corrupt objects {} were uploaded again",
        json!(repaired)
    )))
}

/// A store's claim to a prefix, which is the location in a bucket that holds one store's backup.
///
/// The prefix's root is the one object that names all others, through an index. An instance becomes
/// the owner by replacing the root, which fences the previous writer. An instance that does not own
/// the prefix stands by.
///
/// Dropping this value releases the [`Lease`], so the store must be closed first. In a worker of
/// `maniac run`, the parent holds the lease instead.
pub(crate) struct Ownership {
    pub url: String,
    pub options: Option<String>,
    pub store: PathBuf,
    context: Context,
    /// Saves a standby the requests of a comparison while its store does not change.
    compared: Option<CachedComparison>,
}

impl Ownership {
    pub(crate) fn new(
        context: &Context,
        url: String,
        options: Option<String>,
        store: PathBuf,
    ) -> Ownership {
        Ownership {
            url,
            options,
            store,
            context: context.clone(),
            compared: None,
        }
    }

    /// Performs `action` on the lease, through the parent process if there is one.
    pub(crate) fn lease(&self, session: &Session, action: LeaseAction) -> Result<LeaseStatus> {
        if let Some(parent) = PARENT.get() {
            let call = ToParent::Lease {
                url: self.url.clone(),
                options: self.options.clone(),
                store: self.store.clone(),
                action,
            };
            // The parent's own requests may take any time, so the call has no timeout.
            return parent.call(call, Duration::MAX);
        }
        let parameters = (&self.url, utf8(&self.store)?, action.word(), &self.options);
        session.json("SELECT _maniac_remote_lease(?, ?, ?, ?)", parameters)
    }

    /// Returns true if this instance holds the lease, and no other has written to the prefix since
    /// this one. Fails with `Busy` while that is in doubt.
    pub(crate) fn owns_prefix(&self) -> Result<bool> {
        let status = self.lease(&Session::without_key()?, LeaseAction::Check)?;
        match (status.root, status.lease) {
            // This instance has never written the root, or another writer has replaced it.
            (RootState::Unclaimed | RootState::Foreign, _) => Ok(false),
            (_, Lease::Held | Lease::Requested { .. }) => Ok(true),
            // The lease names another instance, which has not yet shown that it runs.
            (_, Lease::Waiting { by }) => Err(self.doubt(&by)),
            _ => Ok(false),
        }
    }

    /// Returns true if the bucket answers, and no longer has all that this instance wrote.
    pub(crate) fn has_lost_writes(&self, session: &Session) -> bool {
        self.lease(session, LeaseAction::Check).is_ok_and(|status| {
            status.has_lost_writes
                // The root is missing, older than this instance's last upload, or another writer's.
                || matches!(status.root, RootState::Outdated | RootState::Foreign)
        })
    }

    /// Returns true if a store that lacks commits of the prefix is an earlier state of its own
    /// folder: a copy of it, or the directory that has written those commits itself.
    pub(crate) fn is_put_back(&self, session: &Session) -> Result<bool> {
        // A copy has the settings of a bucket but ignores them, so look for their file.
        let has_bucket = session.value("SELECT count(*) FROM maniac_remote", [])? == 1;
        if !has_bucket {
            return Ok(self.store.join("REMOTE").exists());
        }
        self.is_writer(session)
    }

    /// Returns true if the store's directory has written the prefix's root.
    pub(crate) fn is_writer(&self, session: &Session) -> Result<bool> {
        let parameters = (&self.url, &self.options);
        Ok(session.value("SELECT _maniac_remote_is_writer(?, ?)", parameters)? == 1)
    }

    /// Returns true if a history that the prefix had before has all commits of the store.
    pub(crate) fn is_in_replaced_history(&self, session: &Session) -> Result<bool> {
        for history in replaced_histories(session, &self.url, self.options.as_deref())? {
            let parameters = (&history.url, &self.options);
            let comparison = session.value("SELECT _maniac_remote_compare(?, ?)", parameters)?;
            if matches!(parse(comparison)?, Comparison::Equal | Comparison::Behind) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Records with the lease that this instance has started, finished or crashed.
    pub(crate) fn record(&self, milestone: LeaseAction) -> Result {
        // Use a new stop, because a signal must not keep the lease from learning this.
        Stop::default().enter(|| self.lease(&Session::without_key()?, milestone))?;
        Ok(())
    }

    /// Releases the lease, and logs a failure.
    pub(crate) fn release(&self) {
        // Use a new stop, so that the signal which ends the service does not interrupt the release.
        let released =
            Stop::default().enter(|| self.lease(&Session::without_key()?, LeaseAction::Release));
        if let Err(failure) = released {
            let message = format!("the lease stays until it expires: {}", failure.message);
            log(&self.context, "error", &self.url, &message);
        }
    }

    /// Discards the last comparison, because the store has been replaced.
    pub(crate) fn forget_comparison(&mut self) {
        self.compared = None;
    }

    /// Compares the store with the prefix. If a corrupt root or index prevents that, the prefix's
    /// owner first repairs it.
    pub(crate) fn compare(&self, session: &Session) -> Result<Comparison> {
        let compare = || {
            parse(session.value(
                "SELECT _maniac_remote_compare(?, ?)",
                (&self.url, &self.options),
            )?)
        };
        let comparison = match compare() {
            Err(failure) if failure.is(Kind::Corrupt) => {
                self.verify(session)?;
                compare()?
            }
            comparison => comparison?,
        };
        // A store that was rebuilt to replace this root counts as continuing it.
        if comparison == Comparison::Unrelated && self.root_to_replace(session)?.is_some() {
            return Ok(Comparison::Ahead);
        }
        Ok(comparison)
    }

    /// Returns the prefix's own history, if that has a version.
    pub(crate) fn current_history(&self, session: &Session) -> Result<Option<History>> {
        current_history(session, &self.url, self.options.as_deref())
    }

    /// Returns the checksum of the prefix's root, if the store was rebuilt to replace that root.
    fn root_to_replace(&self, session: &Session) -> Result<Option<String>> {
        // A rebuild from the file alone records the root that the new store may replace.
        let report = RebuildReport::read(&self.store);
        let Some(expected) = report.and_then(|report| report.replaces_root) else {
            return Ok(None);
        };
        let current = self.current_history(session)?;
        let root_checksum = current.and_then(|history| history.root_checksum);
        Ok(root_checksum.filter(|checksum| *checksum == expected))
    }

    /// Uploads the store beside the prefix's own history, as a diverged one.
    pub(crate) fn upload_diverged(&self, session: &Session) -> Result<DivergedUpload> {
        session.json(
            "SELECT _maniac_remote_upload_diverged(?, ?)",
            (&self.url, &self.options),
        )
    }

    /// Makes the store the prefix's writer, which fences the previous one.
    pub(crate) fn claim(&self, session: &Session) -> Result {
        if let Some(root_checksum) = self.root_to_replace(session)? {
            return self.replace_history(session, &root_checksum, "replaced");
        }
        session.value("SELECT maniac_remote(?, ?)", (&self.url, &self.options))?;
        // Record with the lease that the store has become the prefix's writer.
        self.lease(session, LeaseAction::Confirm)?;
        Ok(())
    }

    /// Uploads the store in place of one root's history, which is kept as a history of this `kind`.
    fn replace_history(&self, session: &Session, root_checksum: &str, kind: &str) -> Result {
        let parameters = (&self.url, root_checksum, kind, &self.options);
        session.value("SELECT _maniac_remote_replace(?, ?, ?, ?)", parameters)?;
        let message = format!(
            "the history was replaced by that of {}, so mirrors and publishers need a resync. The \
             earlier one is kept as a {kind} history: see `maniac histories {}`",
            self.store.display(),
            self.url
        );
        log(&self.context, "warning", &self.url, &message);
        self.lease(session, LeaseAction::Confirm)?;
        Ok(())
    }

    /// Makes a store that was exchanged the prefix's history. This is for a store that the
    /// application writes to directly, and that therefore cannot be rebuilt.
    pub(crate) fn adopt_store(&self, session: &Session) -> Result {
        let status = self.lease(session, LeaseAction::Check)?;
        // Only a root that no other writer has replaced may be overwritten. Its checksum makes the
        // replacement fail if it has changed since.
        match (status.root, status.root_checksum) {
            (RootState::Own | RootState::Outdated, Some(root_checksum)) => {
                self.replace_history(session, &root_checksum, "diverged")
            }
            _ => Err(Failure::new(
                Kind::Busy,
                format!("{} has changed during the comparison", self.url),
            )),
        }
    }

    /// Takes the lease, and starts the uploads. Fails with `Busy` or `Stale` if the service shall
    /// stand by and call again. Each call uploads a diverged store as a diverged history.
    pub(crate) fn connect(&mut self, session: &Session) -> Result<ConnectOutcome> {
        let is_first = self.compared.is_none();
        // A root is unclaimed until this instance has become the prefix's writer.
        let has_claimed = self.lease(session, LeaseAction::Status)?.root != RootState::Unclaimed;
        let version = session.value("SELECT latest_version FROM maniac_store", [])?;
        let comparison = match &self.compared {
            Some(cached) if cached.version == version && !has_claimed => cached.result,
            _ => self.compare(session)?,
        };
        self.compared = Some(CachedComparison {
            version,
            result: comparison,
        });

        // A store continues the prefix if it is `Equal` or `Ahead`.
        if !comparison.continues() {
            // The root is read after the comparison, so that it covers all that was compared.
            return match self.lease(session, LeaseAction::Check)?.root {
                // This instance wrote the root, so its store has been exchanged for another one.
                RootState::Own => {
                    self.require_lease(session)?;
                    Ok(ConnectOutcome::StoreWasExchanged)
                }
                // The bucket went back to before the store's log begins, or to another history.
                // Replace that history with the store's.
                RootState::Outdated => {
                    self.require_lease(session)?;
                    self.adopt_store(session)?;
                    Ok(ConnectOutcome::Uploading)
                }
                // Another instance has written the commits that the store lacks.
                RootState::Unclaimed | RootState::Foreign => {
                    Err(self.give_up(session, comparison, is_first && !has_claimed)?)
                }
            };
        }

        self.require_lease(session)?;
        // The previous owner may have uploaded since the comparison, so do not use it again.
        self.compared = Some(CachedComparison {
            version: Value::Null,
            result: comparison,
        });
        let has_uploaded = session.value("SELECT max(version) > 0 FROM maniac_remote", [])? == 1;
        match self.claim(session) {
            // A claim is refused as invalid if the prefix has changed since the comparison. The
            // decision then starts over.
            Err(failure) if failure.is(Kind::Input) && self.compare(session)? != comparison => {
                return self.connect(session);
            }
            claimed => claimed?,
        }
        // The store has uploaded before, so check that the bucket has not lost those objects.
        if has_uploaded {
            self.verify(session)?;
        }
        Ok(ConnectOutcome::Uploading)
    }

    /// Tries to take the lease, and fails with `Busy` if it names another instance.
    fn require_lease(&self, session: &Session) -> Result {
        let status = self.lease(session, LeaseAction::Acquire)?;
        match status.lease {
            // This instance was the writer, and the foreign lease may be an old one that the bucket
            // has gone back to.
            Lease::Waiting { by } if status.root != RootState::Unclaimed => Err(self.doubt(&by)),
            Lease::Waiting { by } | Lease::Taken { by } => Err(Failure::new(
                Kind::Busy,
                format!(
                    "standing by: {by} holds the lease of {}. If that instance has ended, this one takes \
                     over after `lease_timeout`, by default 30 seconds",
                    self.url
                ),
            )),
            _ => self.record(LeaseAction::Started),
        }
    }

    /// Releases the lease, because another instance has written commits that the store lacks.
    /// Uploads the store's own commits as a diverged history, and returns the error to report.
    fn give_up(
        &self,
        session: &Session,
        comparison: Comparison,
        is_first: bool,
    ) -> Result<Failure> {
        // The bucket has all of this store's commits, so there is nothing to upload.
        if comparison == Comparison::Behind {
            self.lease(session, LeaseAction::Release)?;
            let message = format!(
                "standing by: {} has newer commits than this copy. To continue here, stop the application, and \
                 start it with `maniac run`",
                self.url
            );
            return Ok(Failure::new(Kind::Stale, message));
        }
        // Without another instance, this is a mistake in the setup and not an overlap.
        let is_mistake =
            is_first && self.lease(session, LeaseAction::Acquire)?.lease == Lease::Held;
        self.lease(session, LeaseAction::Release)?;
        let failure = self.refusal(comparison, &self.upload_diverged(session)?);
        if is_mistake {
            return Ok(failure);
        }
        Ok(Failure::new(Kind::Stale, failure.message))
    }

    /// Verifies the bucket if the store uploads there, and logs the outcome. The status shows a
    /// lasting loss.
    fn verify(&self, session: &Session) -> Result {
        let sql = "SELECT count(*) FROM maniac_remote WHERE url = rtrim(?, '/')";
        let uploads_here = session.value(sql, [&self.url])? == 1;
        if uploads_here {
            let warning = match verify_bucket(session, Depth::Quick) {
                Ok(repair) => repair,
                Err(failure) => Some(format!(
                    "the bucket's verification has failed: {}",
                    failure.message
                )),
            };
            if let Some(message) = warning {
                log(&self.context, "warning", &self.url, &message);
            }
        }
        signals::check()
    }

    /// Fails if the service has to connect again. `remote` is the row of `maniac_remote`.
    pub(crate) fn check(&self, session: &Session, remote: Option<&RemoteRow>) -> Result {
        let mut status = self.lease(session, LeaseAction::Status)?;
        // Another process holds the lease for the same store, and may have ended since.
        if status.lease == Lease::Shared {
            // This makes no request while the other process lives.
            status = self.lease(session, LeaseAction::Acquire)?;
        }
        match (status.lease, status.root) {
            // `Taken` means that the other holder has renewed the lease or uploaded. With
            // `Waiting`, the lease only names it, and it may have ended.
            (Lease::Taken { by }, _) => return Err(self.loss(&by)),
            (Lease::Waiting { by }, _) => return Err(self.doubt(&by)),
            (_, RootState::Outdated) => {
                let message = format!(
                    "the root of {} is missing, unreadable or older than the last upload",
                    self.url
                );
                return Err(Failure::new(Kind::Unavailable, message));
            }
            (_, RootState::Foreign) => {
                let message = format!("the root of {} has another writer", self.url);
                return Err(Failure::new(Kind::Busy, message));
            }
            _ if status.has_lost_writes => {
                let message = format!("{} has lost its lease, and perhaps other objects", self.url);
                return Err(Failure::new(Kind::Unavailable, message));
            }
            _ => {}
        }

        match remote.and_then(|remote| remote.last_error.as_ref()) {
            // An upload has failed because the root is no longer the one that this store wrote.
            Some(_) if session.value("SELECT _maniac_remote_is_fenced()", [])? == 1 => {
                let message = format!(
                    "{} does not have the root that this store wrote last",
                    self.url
                );
                Err(Failure::new(Kind::Busy, message))
            }
            // With corrupt settings, no upload starts, and so none reports an error. A wait of zero
            // seconds brings that error to light.
            None if remote.is_some_and(|remote| remote.lag_versions > 0) => {
                match session.value("SELECT maniac_wait_remote(0, '0 seconds')", []) {
                    Err(failure) if failure.is(Kind::Input) => {
                        Err(Failure::new(Kind::Unavailable, failure.message))
                    }
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    /// Returns the error that the instance `by` has taken the lease.
    pub(crate) fn loss(&self, by: &str) -> Failure {
        Failure::new(Kind::Stale, format!("{by} has taken over {}", self.url))
    }

    /// Returns the error that the lease names the instance `by`, which may no longer run.
    fn doubt(&self, by: &str) -> Failure {
        let message = format!(
            "the lease of {} names {by}, which has not renewed it yet. This instance takes it back \
             unless that happens within the lease's timeout",
            self.url
        );
        Failure::new(Kind::Busy, message)
    }

    /// Waits until the lease is free, or its holder has renewed it. Returns at once unless the
    /// store has commits that it could upload with the lease.
    fn wait_for_lease(&self, session: &Session) -> Result {
        if self.compare(session)? != Comparison::Ahead {
            return Ok(());
        }
        let mut waits = ProblemLog::new(&self.context, self.url.clone());
        while let Lease::Waiting { by } = self.lease(session, LeaseAction::Acquire)?.lease {
            waits.waiting(format!("waiting for the lease of {by}"));
            signals::sleep(POLL_INTERVAL)?;
        }
        Ok(())
    }

    /// Connects before an exit. Commits that the prefix rejects are uploaded as a diverged history,
    /// and are an error.
    pub(crate) fn connect_finally(&mut self, session: &Session) -> Result<ConnectOutcome> {
        let mut connected = self.connect(session);
        // `Busy` means that the lease names another instance, which may no longer run.
        if connected
            .as_ref()
            .is_err_and(|failure| failure.is(Kind::Busy))
        {
            self.wait_for_lease(session)?;
            connected = self.connect(session);
        }
        let Err(failure) = connected else {
            return connected;
        };
        let stands_by = failure.is(Kind::Busy) || failure.is(Kind::Stale);
        if stands_by || failure.is(Kind::Corrupt) {
            self.rescue(session)?;
        }
        if stands_by {
            return Ok(ConnectOutcome::StandingBy);
        }
        Err(failure)
    }

    /// Uploads the store as a diverged history and fails, unless the prefix has all its commits.
    pub(crate) fn rescue(&self, session: &Session) -> Result {
        match self.compare(session) {
            Ok(Comparison::Equal | Comparison::Behind) => Ok(()),
            Ok(comparison) => Err(self.refusal(comparison, &self.upload_diverged(session)?)),
            Err(failure) if failure.is(Kind::Corrupt) => {
                let message = format!(
                    "{}. The store was uploaded to {}",
                    failure.message,
                    self.upload_diverged(session)?.url
                );
                Err(Failure::new(Kind::Corrupt, message))
            }
            Err(failure) => Err(failure),
        }
    }

    /// Returns the error for commits that were uploaded as a diverged history.
    pub(crate) fn refusal(&self, comparison: Comparison, diverged: &DivergedUpload) -> Failure {
        let cause = match comparison {
            Comparison::Unrelated => "has another store already",
            Comparison::Diverged => "has diverged from this store",
            _ => "does not accept uploads from this instance",
        };
        let advice = match comparison {
            Comparison::Unrelated => {
                " (if a current file has only lost its store, see --rebuild-store)"
            }
            _ => "",
        };
        let message = format!(
            "{} {cause}{advice}, so the commits of {} were uploaded as a diverged history. Restore them from {}",
            self.url,
            self.store.display(),
            diverged.url
        );
        Failure::new(Kind::Input, message)
    }
}

impl Drop for Ownership {
    fn drop(&mut self) {
        // In a worker, the lease belongs to the parent, and must outlast this process.
        if PARENT.get().is_none() {
            self.release();
        }
    }
}
