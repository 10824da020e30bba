//! A `[[publish]]` of `maniac serve`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::Kind;
use maniac_monitor::{Observer, StoreReader};
use maniac_status::PublisherRow;
use serde::Deserialize;
use serde_json::Number;

use super::supervisor::Supervised;
use crate::args::{
    EVENT_FORMATS, MISMATCH_POLICIES, Publish, REPLACEMENTS, SNAPSHOT_MODES, TIME_UNITS,
};
use crate::context::{Context, Session, source_name};
use crate::failure::{Failure, Result};
use crate::monitoring::location;
use crate::publish::destination::Destination;
use crate::publish::progress::{Counters, PublisherProgress};
use crate::publish::publisher::Publisher;
use crate::signals;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The settings, which `docs/reference/options.md` describes.
#[derive(Clone, Debug, Deserialize)]
#[serde(transparent)]
pub(crate) struct PublishConfig {
    pub args: Publish,
    /// Identifies the publisher in logs and metrics. It has no credentials.
    #[serde(skip)]
    pub label: String,
    /// True if a `[[database]]` follows a file into the store.
    #[serde(skip)]
    pub is_followed_here: bool,
}

impl PublishConfig {
    /// Makes relative paths start at `directory`, and checks the settings.
    pub(crate) fn resolve(&mut self, directory: &Path) -> std::result::Result<(), String> {
        let args = &mut self.args;
        for (setting, value, choices) in [
            ("snapshot", &args.snapshot, &SNAPSHOT_MODES[..]),
            ("format", &args.format, &EVENT_FORMATS),
            ("on_mismatch", &args.on_mismatch, &MISMATCH_POLICIES),
            ("time_unit", &args.time_unit, &TIME_UNITS),
            ("replace_by", &args.replace_by, &REPLACEMENTS),
        ] {
            if value
                .as_deref()
                .is_some_and(|value| !choices.contains(&value))
            {
                return Err(format!(
                    "needs one of these as its `{setting}`: {}",
                    choices.join(", ")
                ));
            }
        }
        if args
            .keyfile
            .as_ref()
            .is_some_and(|path| path.as_os_str().is_empty())
        {
            return Err("has an empty `keyfile`".into());
        }
        if args.all_tables && !args.tables.is_empty() {
            return Err("has both `tables` and `all_tables`: remove one".into());
        }

        let kind = source_name(&args.store)
            .map_err(|failure| format!("has an invalid `store`: {}", failure.message))?
            .kind;
        if let Some(keyfile) = &mut args.keyfile {
            *keyfile = directory.join(&*keyfile);
        }
        if !kind.is_remote() {
            args.store = directory.join(&args.store);
        }

        let destination = match Destination::parse(&args.url) {
            Err(failure) => return Err(format!("has an invalid `url`: {}", failure.message)),
            Ok(Destination::Stdout) => {
                return Err("cannot resume on standard output: give a file or a broker".into());
            }
            Ok(Destination::File(path)) => {
                args.url = location(&directory.join(path));
                args.url.clone()
            }
            Ok(broker) => broker.to_string(),
        };
        self.label = format!(
            "{} to {destination}",
            args.name.clone().unwrap_or_else(|| location(&args.store))
        );
        Ok(())
    }
}

/// A publisher under the supervisor. It works in the thread that starts it.
#[derive(Clone)]
pub(crate) struct PublishService {
    config: PublishConfig,
    context: Context,
    progress: PublisherProgress,
    /// The position that the last attempt has reached.
    position: Option<String>,
}

impl PublishService {
    pub(crate) fn new(context: &Context, config: PublishConfig) -> PublishService {
        let context = context.with_key(config.args.keyfile.as_ref());
        PublishService {
            progress: PublisherProgress::new(&context, Some(config.label.clone())),
            config,
            context,
            position: None,
        }
    }

    /// Sends the events up to the store's present head.
    pub(crate) fn run_once(&self) -> Result {
        let args = Publish {
            once: true,
            ..self.config.args.clone()
        };
        let mut publisher = Publisher::open(&self.context, &args, self.progress.clone(), None)?;
        publisher.run(&Destination::parse(&args.url)?)
    }

    /// Returns true once `main` has a version after the empty version 0.
    fn has_commit(&self) -> Result<bool> {
        let branch = self
            .context
            .locate(&self.config.args.store)?
            .read(None, None)?;
        Ok(Session::new(branch).head()? != 0)
    }

    /// Returns the age of the first version after `version`, or 0 if there is none.
    fn lag_ms(&self, version: i64) -> Result<Number> {
        // The difference of two Julian days is converted to milliseconds.
        const LAG: &str = "SELECT ifnull((SELECT max(0, round((julianday() - julianday(time)) * 86400000)) \
                           FROM maniac_log WHERE version > ? LIMIT 1), 0)";
        let branch = self
            .context
            .locate(&self.config.args.store)?
            .read(self.config.args.branch.as_deref(), None)?;
        let lag_ms = Session::uninterruptible(branch).value(LAG, [version])?;
        serde_json::from_value(lag_ms).map_err(|error| Failure::new(Kind::Internal, error))
    }
}

impl Supervised for PublishService {
    fn name(&self) -> String {
        format!("publisher {}", self.config.label)
    }

    fn settings(&self) -> String {
        // The path of a default store changes when its file appears, because links are resolved.
        // Resolve them here too, so that this does not count as a change.
        let store = self
            .config
            .args
            .store
            .canonicalize()
            .unwrap_or_else(|_| location(&self.config.args.store).into());
        let args = Publish {
            store,
            ..self.config.args.clone()
        };
        format!("{:?}", (args, self.config.is_followed_here))
    }

    fn observer(&self) -> Arc<dyn Observer> {
        Arc::new(self.clone())
    }

    fn start(&mut self) -> Result {
        // If a `[[database]]` records a file in this store (`is_followed_here`), wait for the
        // file's first copy, so that the snapshot has its rows. That service reports any delay.
        while self.config.is_followed_here && !self.has_commit().unwrap_or(false) {
            signals::sleep(POLL_INTERVAL)?;
        }
        let mut args = self.config.args.clone();
        // A retry is not a new start, so it must not send another snapshot.
        if args.snapshot.as_deref() == Some("always") && self.progress.counters().events > 0 {
            args.snapshot = Some("when_needed".into());
        }
        let mut publisher = Publisher::open(
            &self.context,
            &args,
            self.progress.clone(),
            self.position.clone(),
        )?;
        let outcome = publisher.run(&Destination::parse(&args.url)?);
        let is_fenced = publisher.is_fenced;
        self.position = publisher.into_position();
        match outcome {
            // Two publishers that retried would take the sink from each other forever, so this one
            // waits for its stop.
            Err(failure) if is_fenced => {
                self.progress
                    .fail(&failure, "restart the service to publish from here again");
                signals::sleep(Duration::MAX)
            }
            outcome => outcome,
        }
    }

    fn report(&mut self, failure: Failure) -> Result {
        self.progress.fail(&failure, "retrying");
        Ok(())
    }
}

impl Observer for PublishService {
    fn stores(&self) -> Vec<Box<dyn StoreReader>> {
        Vec::new()
    }

    fn publishers(&self) -> Vec<PublisherRow> {
        let Counters {
            version,
            events,
            errors,
            is_connected,
            mut problem,
        } = self.progress.counters().clone();
        if problem.is_none() && !is_connected {
            problem = Some(Failure::new(Kind::Busy, "the publisher is starting"));
        }
        vec![PublisherRow {
            publisher: self.config.label.clone(),
            version,
            lag_ms: version.and_then(|version| self.lag_ms(version).ok()),
            events,
            errors,
            error_kind: problem
                .as_ref()
                .map(|problem| problem.kind.name().to_owned()),
            last_error: problem.map(|problem| problem.message),
        }]
    }
}
