//! `maniac follow` and `maniac serve`: runs the services of a configuration, and reloads it.
//!
//! Each match of a pattern gets a service of its own.

pub(crate) mod database;
pub(crate) mod mirror;
mod once;
pub(crate) mod publisher;
pub(crate) mod supervisor;
pub(crate) mod verification;

use std::collections::{BTreeSet, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use maniac_http::Server;
use maniac_monitor::{Dashboard, Observer};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;
use signal_hook::consts::SIGHUP;

use self::database::{DatabaseService, run_once};
use self::mirror::MirrorService;
use self::publisher::PublishService;
use self::supervisor::{Services, Supervised, Supervisor};
use self::verification::Schedule;
use crate::args::{Follow, Serve};
use crate::config::Config;
use crate::context::{Context, Session};
use crate::database::rebuild::RebuildOptions;
use crate::database::settings::DatabaseSettings;
use crate::failure::{Failure, FailureKind, Result};
use crate::monitoring::{DashboardConfig, Observers, ServedPart, ServedStore, location};
use crate::output::service_log::{ProblemLog, log};
use crate::signals;
use crate::stop::Stop;

/// The highest soft limit of open files that macOS accepts (setrlimit(2)).
const OPEN_MAX: u64 = 10_240;

/// Makes `run` read its configuration file again.
static RELOAD: AtomicBool = AtomicBool::new(false);

pub(crate) fn follow(context: &Context, args: Follow) -> Result {
    let Follow {
        file,
        store,
        replace,
        remote,
        options,
        retention,
        enable_wal,
        rebuild_store,
        once,
    } = args;
    let service = DatabaseSettings {
        file: Some(file),
        store,
        retention,
        remote,
        remote_options: options,
        replaces: replace,
        enables_wal: enable_wal,
        // `--rebuild-store` declares that the file is current, and asks for an inspection of the
        // store. This instance has not become the writer of a bucket yet.
        rebuild: RebuildOptions {
            trusts_file: rebuild_store,
            checks_store: rebuild_store,
            is_owner: false,
        },
        ..DatabaseSettings::default()
    };
    let service = service.with_remembered_bucket()?;
    if rebuild_store && service.remote.is_none() {
        let message = "--rebuild-store needs a bucket, and the store remembers none: add --remote";
        return Err(Failure::new(FailureKind::Usage, message));
    }
    if !once {
        return run(context, Config::of(service));
    }
    let version = run_once(&service, context)?;
    context.output.done(
        &format!("{} has version {version}.", service.directory()?.display()),
        &json!({"version": version}),
    )
}

pub(crate) fn serve(context: &Context, args: &Serve) -> Result {
    signals::handle(&[SIGHUP], |_| RELOAD.store(true, Ordering::Relaxed))?;
    let config = Config::read(&args.config)?;
    if args.check {
        config.check_settings(context)?;
        let result = json!({"databases": config.database.len()});
        return context
            .output
            .done(&format!("{} is valid.", args.config.display()), &result);
    }
    if !args.once {
        return run(context, config);
    }
    Session::without_store(context)?;
    raise_file_limit(context);
    once::run(context, &config)?;
    let text = format!("Everything in {} is up to date.", args.config.display());
    context.output.done(&text, &json!({"up_to_date": true}))
}

/// Serves until this thread's stop. Succeeds only if the last commits are recorded and uploaded.
pub(crate) fn run(context: &Context, config: Config) -> Result {
    run_observed(context, config, |_| Ok(()))
}

/// Like `run`, but first passes the observers of the services to `observe`.
pub(crate) fn run_observed(
    context: &Context,
    config: Config,
    observe: impl FnOnce(Observers) -> Result,
) -> Result {
    // A signal must end the retries in order, even before any store is open.
    Stop::default().enter(|| Session::without_store(context))?;
    raise_file_limit(context);

    let observers = Observers::default();
    // There is no earlier listing yet.
    let matches = list_matches(&config, &[]);
    let mut supervisor = Supervisor::new(context, observers.clone());
    supervisor.update(services(context, &config, &matches)?);
    observe(observers.clone())?;

    let mut active = ActiveConfig {
        context,
        config,
        matches,
        observers,
        server: None,
    };
    active.server = active.listen(active.config.dashboard.as_ref())?;
    supervisor.run(|| active.changes())
}

/// Raises the soft limit of open files as far as possible, and logs a failure.
fn raise_file_limit(context: &Context) {
    let limit = getrlimit(Resource::Nofile);
    // macOS has no hard limit, but refuses a soft one above `OPEN_MAX`.
    let current = limit.maximum.or(limit.current.max(Some(OPEN_MAX)));
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current, ..limit }) {
        let message = format!("cannot raise the limit of open files: {error}");
        log(context, "error", "process", &message);
    }
}

/// Returns a service for each section of the configuration, and for each file of a pattern.
fn services(context: &Context, config: &Config, matches: &[Matches]) -> Result<Services> {
    let mut services = Services::new();

    // Serve each file and each store once. A database that is named precedes a pattern's match.
    let mut stores = HashSet::new();
    let mut files = HashSet::new();
    let named = config
        .database
        .iter()
        .filter(|service| service.pattern.is_none())
        .cloned();
    let patterns = config.database.iter().zip(matches);
    let matched = patterns
        .clone()
        .flat_map(|(service, listing)| listing.files.iter().map(|file| service.for_match(file)));
    for service in named.chain(matched) {
        let is_new_file = files.insert(service.file.as_deref().map(location));
        if (is_new_file || !service.is_from_pattern)
            && stores.insert(location(&service.directory()?))
        {
            services.push(Box::new(DatabaseService::new(context, service)?));
        }
    }

    if let Some(settings) = &config.verify {
        services.push(Box::new(Schedule::new(context, config, settings)));
    }
    for mirror in &config.mirror {
        services.push(Box::new(MirrorService::new(context, mirror.clone())));
    }
    for publish in &config.publish {
        services.push(Box::new(PublishService::new(context, publish.clone())));
    }
    // A pattern whose files cannot be listed gets a service that reports that failure.
    for (service, listing) in patterns {
        if let Some(pattern) = &service.file
            && let Some(failure) = &listing.failure
        {
            services.push(Box::new(FailedListing::new(
                context,
                pattern,
                failure.clone(),
            )));
        }
    }
    Ok(services)
}

/// The files that the pattern of one `[[database]]` matches.
#[derive(Default, PartialEq)]
struct Matches {
    files: BTreeSet<PathBuf>,
    failure: Option<Failure>,
}

/// Lists the files of each `[[database]]`. An incomplete listing keeps the `previous` files.
fn list_matches(config: &Config, previous: &[Matches]) -> Vec<Matches> {
    let list = |(index, service): (usize, &DatabaseSettings)| {
        let mut matches = Matches::default();
        if let Some(pattern) = &service.pattern {
            for entry in pattern.list() {
                match entry {
                    Ok(file) => {
                        matches.files.insert(file);
                    }
                    Err(failure) => matches.failure = Some(failure),
                }
            }
        }
        if matches.failure.is_some()
            && let Some(previous) = previous.get(index)
        {
            matches.files.extend(previous.files.iter().cloned());
        }
        matches
    };
    config.database.iter().enumerate().map(list).collect()
}

/// The configuration that is being served.
struct ActiveConfig<'a> {
    context: &'a Context,
    config: Config,
    matches: Vec<Matches>,
    observers: Observers,
    server: Option<Server>,
}

impl ActiveConfig<'_> {
    /// Returns all services after a reload, or if a pattern matches other files than before.
    fn changes(&mut self) -> Option<Services> {
        // Without a configuration file, there is nothing to reload, and there are no patterns.
        let path = self.config.path.clone()?;
        let context = self.context;
        let log = |level, message: &str| log(context, level, &path.display().to_string(), message);
        if RELOAD.swap(false, Ordering::Relaxed) && signals::check().is_ok() {
            match self.reload(&path) {
                Ok(services) => {
                    log("info", "reloaded");
                    return Some(services);
                }
                Err(failure) => log(
                    "error",
                    &format!("{failure}; the previous configuration stays in effect"),
                ),
            }
        }

        let matches = list_matches(&self.config, &self.matches);
        if matches == self.matches {
            return None;
        }
        match services(context, &self.config, &matches) {
            Ok(services) => {
                self.matches = matches;
                Some(services)
            }
            Err(failure) => {
                log("error", &failure.to_string());
                None
            }
        }
    }

    /// Reads the file again, and returns its services. A failure keeps the previous configuration.
    fn reload(&mut self, path: &Path) -> Result<Services> {
        let config = Config::read(path)?;
        config.check_settings(self.context)?;
        config.check_keys()?;
        let matches = list_matches(&config, &[]);
        let services = services(self.context, &config, &matches)?;

        if config.dashboard != self.config.dashboard {
            // The new server may need the port of the old one, so close that first.
            self.server = None;
            match self.listen(config.dashboard.as_ref()) {
                Ok(server) => self.server = server,
                Err(failure) => {
                    // Open the previous server again.
                    self.server = self.listen(self.config.dashboard.as_ref())?;
                    return Err(failure);
                }
            }
        }
        self.config = config;
        self.matches = matches;
        Ok(services)
    }

    fn listen(&self, dashboard: Option<&DashboardConfig>) -> Result<Option<Server>> {
        let Some(dashboard) = dashboard else {
            return Ok(None);
        };
        let pages = Dashboard::start(self.observers.clone())?;
        dashboard
            .listen(self.context, move |request| pages.respond(request))
            .map(Some)
    }
}

/// Stands in for the files that a pattern cannot list, in the log, the health and the exit code.
struct FailedListing {
    name: String,
    failure: Failure,
    store: ServedStore,
    log: ProblemLog,
    /// The stop of all services. Before it, this service ends because the listing has recovered.
    stop: Stop,
}

impl FailedListing {
    fn new(context: &Context, pattern: &Path, cause: Failure) -> FailedListing {
        let name = location(pattern);
        // The monitor shows the pattern as a store that has failed, and that is not a node.
        let store = ServedStore::new(context.database(pattern), false);
        let failure = Failure::new(
            cause.kind,
            format!("cannot list the files of the pattern: {}", cause.message),
        );
        store.set_failure(ServedPart::Store, failure.clone());
        FailedListing {
            log: ProblemLog::new(context, name.clone()),
            name,
            failure,
            store,
            stop: Stop::current(),
        }
    }
}

impl Supervised for FailedListing {
    fn name(&self) -> String {
        self.name.clone()
    }

    fn settings(&self) -> String {
        self.failure.to_string()
    }

    fn observer(&self) -> Arc<dyn Observer> {
        Arc::new(self.store.clone())
    }

    fn start(&mut self) -> Result {
        Err(self.failure.clone())
    }

    fn report(&mut self, failure: Failure) -> Result {
        self.log.set(vec![format!("{failure}; retrying")]);
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result {
        // A directory that does not exist has no commits, so none can have been missed.
        if self.stop.is_requested() && !self.failure.is(maniac_base::Kind::NotFound) {
            Err(self.failure)
        } else {
            Ok(())
        }
    }
}
