//! Decides whether a store may write to its prefix, and what becomes of its commits if it may not.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use maniac_base::Kind;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::context::{Context, Session, utf8};
use crate::failure::{Failure, Result};
use crate::link::{PARENT, ToParent};
use crate::output::service_log::log;
use crate::signals;
use crate::stop::Stop;

/// The interval at which an instance that waits reads the lease.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The result of `_maniac_remote_lease`.
#[derive(Deserialize, PartialEq, Serialize)]
#[serde(tag = "state", rename_all = "lowercase")]
pub enum Lease {
    Released,
    Held,
    Requested { by: String },
    Shared,
    Taken { by: String, timeout_ms: u64 },
}

/// The result of `_maniac_remote_compare`.
#[derive(Clone, Copy, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
pub enum Comparison {
    Equal,
    Ahead,
    Behind,
    Diverged,
    Unrelated,
}

/// The result of `_maniac_remote_upload_diverged`.
#[derive(Deserialize)]
pub struct DivergedUpload {
    pub url: String,
    pub uploaded: bool,
}

fn parse<T: DeserializeOwned>(value: Value) -> Result<T> {
    serde_json::from_value(value).map_err(|error| Failure::new(Kind::Internal, error))
}

/// Probes, lists and repairs the store's bucket. Describes the repair, if one was needed. Unless it
/// `is_quick`, it downloads all objects.
pub fn verify_bucket(session: &Session, is_quick: bool) -> Result<Option<String>> {
    let sql = if is_quick {
        "SELECT maniac_remote_verify('quick')"
    } else {
        "SELECT maniac_remote_verify()"
    };
    let repaired = &session.json(sql, [])?["repaired"];
    Ok(repaired
        .get(0)
        .map(|_| format!("the lost or corrupt objects {repaired} were uploaded again")))
}

/// A store's claim to a prefix. Dropping it releases the lease, so the store must be closed first.
/// In a worker of `maniac run`, the parent holds the lease instead.
pub struct Ownership {
    pub url: String,
    pub options: Option<String>,
    pub store: PathBuf,
    context: Context,
    /// The store's version at the last comparison, and its result, which spare a standby the requests.
    compared: Option<(Value, Comparison)>,
}

impl Ownership {
    pub fn new(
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

    pub fn lease(&self, session: &Session, action: &str) -> Result<Lease> {
        let parameters = (&self.url, utf8(&self.store)?, action, &self.options);
        if let Some(parent) = PARENT.get() {
            let (url, options, store) =
                (self.url.clone(), self.options.clone(), self.store.clone());
            return parent.call(
                ToParent::Lease {
                    url,
                    options,
                    store,
                    action: action.into(),
                },
                Duration::MAX,
            );
        }
        parse(session.json("SELECT _maniac_remote_lease(?, ?, ?, ?)", parameters)?)
    }

    /// Returns true if the last renewal has found no other holder.
    pub fn holds_lease(&self) -> bool {
        let lease = Session::without_key().and_then(|session| self.lease(&session, "status"));
        matches!(lease, Ok(Lease::Held | Lease::Requested { .. }))
    }

    /// Releases the lease, and logs a failure.
    pub fn release(&self) {
        if let Err(failure) =
            Stop::default().enter(|| self.lease(&Session::without_key()?, "release"))
        {
            log(
                &self.context,
                "error",
                &self.url,
                &format!("the lease stays until it expires: {}", failure.message),
            );
        }
    }

    /// Discards the last comparison, because the store has been replaced.
    pub fn forget_comparison(&mut self) {
        self.compared = None;
    }

    /// Compares the store with the prefix. The owner first repairs a root or index that prevents that.
    pub fn compare(&self, session: &Session) -> Result<Comparison> {
        let compare = || {
            parse(session.value(
                "SELECT _maniac_remote_compare(?, ?)",
                (&self.url, &self.options),
            )?)
        };
        match compare() {
            Err(failure) if failure.is(Kind::Corrupt) => {
                self.verify(session).and_then(|()| compare())
            }
            comparison => comparison,
        }
    }

    pub fn upload_diverged(&self, session: &Session) -> Result<DivergedUpload> {
        parse(session.json(
            "SELECT _maniac_remote_upload_diverged(?, ?)",
            (&self.url, &self.options),
        )?)
    }

    /// Makes the store the prefix's writer, which fences the previous one.
    pub fn claim(&self, session: &Session) -> Result {
        session
            .value("SELECT maniac_remote(?, ?)", (&self.url, &self.options))
            .map(drop)
    }

    /// Takes the lease, and starts the uploads. Fails with `Busy` or `Stale` if the service shall
    /// stand by and call again. Each call uploads a diverged store as a diverged history.
    pub fn connect(&mut self, session: &Session) -> Result {
        let (version, is_first) = (
            session.value("SELECT latest_version FROM maniac_store", [])?,
            self.compared.is_none(),
        );
        let comparison = match &self.compared {
            Some((compared, comparison)) if *compared == version => *comparison,
            _ => self.compare(session)?,
        };
        self.compared = Some((version, comparison));
        if comparison == Comparison::Behind {
            self.lease(session, "release")?;
            let message = format!(
                "standing by: {} has newer commits than this copy. To continue here, stop the application, and \
                 start it with `maniac run`",
                self.url
            );
            return Err(Failure::new(Kind::Stale, message));
        } else if matches!(comparison, Comparison::Diverged | Comparison::Unrelated) {
            // Without another instance, this is a mistake in the setup and not an overlap.
            let is_mistake = is_first && self.lease(session, "acquire")? == Lease::Held;
            self.lease(session, "release")?;
            let failure = self.refusal(comparison, &self.upload_diverged(session)?);
            return Err(if is_mistake {
                failure
            } else {
                Failure::new(Kind::Stale, failure.message)
            });
        } else if let Lease::Taken { by, .. } = self.lease(session, "acquire")? {
            return Err(Failure::new(
                Kind::Busy,
                format!("standing by: {by} holds the lease of {}", self.url),
            ));
        }
        // The previous owner may have uploaded since the comparison.
        self.compared = Some((Value::Null, comparison));
        let has_uploaded = session.value("SELECT max(version) > 0 FROM maniac_remote", [])? == 1;
        match self.claim(session) {
            Err(failure) if failure.is(Kind::Input) && self.compare(session)? != comparison => {
                self.connect(session)
            }
            claimed => claimed.and_then(|()| {
                if has_uploaded {
                    self.verify(session)
                } else {
                    Ok(())
                }
            }),
        }
    }

    /// Verifies the bucket if the store uploads there, and logs the outcome. The status shows a
    /// lasting loss.
    fn verify(&self, session: &Session) -> Result {
        if session.value(
            "SELECT count(*) FROM maniac_remote WHERE url = rtrim(?, '/')",
            [&self.url],
        )? == 1
        {
            let failed = |failure: Failure| {
                Some(format!(
                    "the bucket's verification has failed: {}",
                    failure.message
                ))
            };
            if let Some(message) = verify_bucket(session, true).unwrap_or_else(failed) {
                log(&self.context, "warning", &self.url, &message);
            }
        }
        signals::check()
    }

    /// Fails if the service has to connect again. `remote` is the row of `maniac_remote`.
    pub fn check(&self, session: &Session, remote: &Value) -> Result {
        let lease = match self.lease(session, "status")? {
            // This makes no request while the other process lives.
            Lease::Shared => self.lease(session, "acquire")?,
            lease => lease,
        };
        match (lease, remote["last_error"].as_str()) {
            (Lease::Taken { by, .. }, _) => Err(self.loss(&by)),
            (_, Some(error)) if session.value("SELECT _maniac_remote_is_fenced()", [])? == 1 => {
                Err(Failure::new(Kind::Stale, error))
            }
            // With corrupt settings, no upload starts, and so none reports an error.
            (_, None) if remote["lag_versions"].as_u64() > Some(0) => {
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

    pub fn loss(&self, by: &str) -> Failure {
        Failure::new(Kind::Stale, format!("{by} has taken over {}", self.url))
    }

    /// Takes the lease if it is released or expires within its timeout, and the store could use it.
    pub fn wait_for_lease(&self, session: &Session) -> Result {
        let mut since = None::<Instant>;
        if self.compare(session)? != Comparison::Ahead {
            return Ok(());
        }
        while let Lease::Taken { by, timeout_ms } = self.lease(session, "acquire")? {
            if since.is_none() {
                log(
                    &self.context,
                    "info",
                    &self.url,
                    &format!("waiting for the lease of {by}"),
                );
            }
            if since.get_or_insert_with(Instant::now).elapsed()
                > Duration::from_millis(timeout_ms) + POLL_INTERVAL
            {
                break;
            }
            signals::sleep(POLL_INTERVAL)?;
        }
        Ok(())
    }

    /// Connects before an exit. Returns false if the store stands by and has nothing to upload.
    /// Commits that the prefix rejects are uploaded as a diverged history, and are an error.
    pub fn connect_finally(&mut self, session: &Session) -> Result<bool> {
        let Err(failure) = self.connect(session) else {
            return Ok(true);
        };
        let stands_by = failure.is(Kind::Busy) || failure.is(Kind::Stale);
        if stands_by || failure.is(Kind::Corrupt) {
            self.rescue(session)?;
        }
        if stands_by { Ok(false) } else { Err(failure) }
    }

    /// Uploads the store as a diverged history and fails, unless the prefix has all its commits.
    pub fn rescue(&self, session: &Session) -> Result {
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
    pub fn refusal(&self, comparison: Comparison, diverged: &DivergedUpload) -> Failure {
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
        if PARENT.get().is_none() {
            self.release();
        }
    }
}
