//! The child process that prepares the databases, and then runs their services.
//!
//! A [`Takeover`] prepares each database that has a bucket. A database starts offline if its bucket
//! does not answer.

use std::io;
use std::os::fd::AsFd;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use maniac_base::Kind;
use maniac_http::Request;
use maniac_monitor::Dashboard;
use serde_json::{Value, json};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};

use super::assignment::Assignment;
use super::takeover::Takeover;
use crate::args::Run;
use crate::config::Config;
use crate::context::{Context, Session};
use crate::database::rebuild::RebuildOptions;
use crate::failure::{Failure, INTERRUPTED, Result};
use crate::link::{Link, PARENT, ToParent, ToWorker};
use crate::serve::database::DatabaseService;
use crate::stop::Stop;
use crate::{serve, signals};

/// Reports its outcome to the parent, whose link is the standard input.
pub(crate) fn run(context: &Context, args: &Run) -> Result {
    // A service manager may signal all processes, but this one must outlast the application, so it
    // ignores the signals.
    signals::handle(&[SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2], drop)?;
    let worker = Arc::new(Worker {
        context: context.clone(),
        stop: Stop::default(),
        serving: OnceLock::new(),
    });
    let stream = io::stdin().as_fd().try_clone_to_owned()?.into();
    let answering = worker.clone();
    #[allow(
        clippy::disallowed_methods,
        reason = "nothing may upload after the lease's holder has ended"
    )]
    let link = Link::start(
        stream,
        move |call| answering.answer(call),
        || std::process::exit(INTERRUPTED.into()),
    )?;
    let parent = PARENT.get_or_init(|| link);
    let outcome = worker.work(parent, args);
    parent.call(ToParent::Finished(outcome), Duration::MAX)
}

struct Worker {
    context: Context,
    stop: Stop,
    /// Set once the services have started.
    serving: OnceLock<Serving>,
}

/// What the worker needs to answer the parent while the services run.
struct Serving {
    config: Config,
    dashboard: Option<Dashboard>,
}

impl Worker {
    /// Prepares the databases unless the application runs already, and serves them until the stop.
    fn work(&self, parent: &Link, args: &Run) -> Result {
        let mut assignment: Assignment = parent.call(ToParent::Assignment, Duration::MAX)?;
        let mut config = assignment.config(args)?;
        let mut options = RebuildOptions {
            trusts_file: args.rebuild_store,
            checks_store: assignment.checks_stores,
            is_owner: false,
        };

        // Only a worker before the application's start may change its files.
        if !assignment.has_started {
            for service in config.database.iter_mut() {
                service.rebuild = options;
            }
            assignment.is_offline = self.stop.enter(|| self.prepare(&config, args))?;
            let prepared = ToParent::Prepared {
                is_offline: assignment.is_offline,
            };
            // This returns once the parent has started the application.
            parent.call::<()>(prepared, Duration::MAX)?;
            // The preparation has checked the stores, unless it had to skip a database.
            if !assignment.is_offline {
                options.checks_store = false;
            }
        }

        for service in &mut config.database {
            service.rebuild = RebuildOptions {
                is_owner: !assignment.is_offline,
                ..options
            };
            if options.checks_store {
                // Rebuild now, because a corrupt page could end this process as soon as another
                // service reads it. After a failure, the database's service tries again.
                let rebuild =
                    || DatabaseService::new(&self.context, service.clone())?.rebuild_if_needed();
                service.rebuild.checks_store = self.stop.enter(rebuild).is_err();
            }
        }

        // The parent listens on the dashboard's port, and forwards the requests.
        let has_dashboard = config.dashboard.take().is_some();
        let publish = |observers| {
            let dashboard = if has_dashboard {
                Some(Dashboard::start(observers)?)
            } else {
                None
            };
            self.serving.get_or_init(|| Serving {
                config: config.clone(),
                dashboard,
            });
            Ok(())
        };
        let served = self
            .stop
            .enter(|| serve::run_observed(&self.context, config.clone(), publish));

        // Warn about each file that the application has exited without creating.
        if let Ok(takeovers) = self.takeovers(&config) {
            for takeover in &takeovers {
                takeover.warn_if_unused();
            }
        }
        served
    }

    /// Returns true if a database starts without an answer from its bucket.
    fn prepare(&self, config: &Config, args: &Run) -> Result<bool> {
        let session = Session::without_key()?;
        let all = self.takeovers(config)?;
        let mut online = Vec::new();
        for takeover in &all {
            if takeover.probe(&session, args.start_offline)? {
                online.push(takeover);
            }
        }

        // Finish each phase for all databases before the next, so that no owner is disturbed
        // unless all checks have passed.
        for takeover in online.iter() {
            takeover.check(&session, args.handover)?;
        }
        for takeover in online.iter() {
            if args.handover {
                takeover.acquire_by_handover(&session)?;
            } else {
                takeover.acquire(&session)?;
            }
        }
        for takeover in online.iter() {
            takeover.restore(&session)?;
        }
        Ok(online.len() < all.len())
    }

    fn takeovers(&self, config: &Config) -> Result<Vec<Takeover>> {
        let mut takeovers = Vec::new();
        for service in &config.database {
            // A database without a bucket, or in a cluster, needs no takeover.
            if let Some(takeover) = Takeover::new(&self.context, service)? {
                takeovers.push(takeover);
            }
        }
        // All instances take their leases in the same order, which prevents a deadlock.
        takeovers.sort_by(|one, other| one.ownership.url.cmp(&other.ownership.url));
        Ok(takeovers)
    }

    fn answer(&self, call: ToWorker) -> Result<Value> {
        let starting = || Failure::new(Kind::Busy, "the services are starting");
        match call {
            ToWorker::Stop { is_signalled } => {
                if is_signalled {
                    signals::record_termination();
                }
                // The application has ended, so it needs no reserve of disk space any more.
                let waived = Stop::default()
                    .enter(|| Session::without_key()?.value("SELECT _maniac_waive_min_free()", []));
                self.stop.request();
                waived
            }
            ToWorker::CheckHandover => {
                let serving = self.serving.get().ok_or_else(starting)?;
                for takeover in &self.takeovers(&serving.config)? {
                    takeover.check_handover()?;
                }
                Ok(Value::Null)
            }
            ToWorker::Http {
                target,
                is_authenticated,
            } => {
                let serving = self.serving.get().ok_or_else(starting)?;
                let dashboard = serving.dashboard.as_ref().ok_or_else(starting)?;
                let request = Request::forwarded(&target, is_authenticated)
                    .ok_or_else(|| Failure::new(Kind::Input, "the path is invalid"))?;
                let response = dashboard.respond(&request);
                let (status, media_type, body) = response.parts();
                Ok(json!([status, media_type, String::from_utf8_lossy(body)]))
            }
        }
    }
}
