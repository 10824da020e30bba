//! The child process that prepares the databases, and then runs their services.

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
    // A service manager may signal all processes, but this one must outlast the application.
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
    parent.call(ToParent::Finished(worker.work(parent, args)), Duration::MAX)
}

struct Worker {
    context: Context,
    stop: Stop,
    serving: OnceLock<(Config, Option<Dashboard>)>,
}

impl Worker {
    fn work(&self, parent: &Link, args: &Run) -> Result {
        let mut assignment: Assignment = parent.call(ToParent::Assignment, Duration::MAX)?;
        let mut config = assignment.config(args)?;
        let mut options = RebuildOptions {
            trusts_file: args.rebuild_store,
            checks_store: assignment.checks_stores,
            is_owner: false,
        };
        if !assignment.has_started {
            for service in config.database.iter_mut() {
                service.rebuild = options;
            }
            assignment.is_offline = self.stop.enter(|| self.prepare(&config, args))?;
            parent.call::<()>(
                ToParent::Prepared {
                    is_offline: assignment.is_offline,
                },
                Duration::MAX,
            )?;
            options.checks_store &= assignment.is_offline;
        }
        for service in &mut config.database {
            service.rebuild = RebuildOptions {
                is_owner: !assignment.is_offline,
                ..options
            };
            if options.checks_store {
                // This precedes the other services, which could die of the same page. After a
                // failure, the database's service tries again and reports it.
                let rebuild =
                    || DatabaseService::new(&self.context, service.clone())?.rebuild_if_needed();
                service.rebuild.checks_store = self.stop.enter(rebuild).is_err();
            }
        }
        let has_dashboard = config.dashboard.take().is_some();
        let publish = |observers| {
            let dashboard = has_dashboard
                .then(|| Dashboard::start(observers))
                .transpose()?;
            self.serving.get_or_init(|| (config.clone(), dashboard));
            Ok(())
        };
        let served = self
            .stop
            .enter(|| serve::run_observed(&self.context, config.clone(), publish));
        self.takeovers(&config)
            .iter()
            .flatten()
            .for_each(Takeover::warn_if_unused);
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
        for takeover in online.iter() {
            takeover.check(&session, args.handover)?;
        }
        for takeover in online.iter() {
            takeover.acquire(&session, args.handover)?;
        }
        for takeover in online.iter() {
            takeover.restore(&session)?;
        }
        Ok(online.len() < all.len())
    }

    fn takeovers(&self, config: &Config) -> Result<Vec<Takeover>> {
        let takeovers = config
            .database
            .iter()
            .filter_map(|service| Takeover::new(&self.context, service).transpose());
        let mut takeovers = takeovers.collect::<Result<Vec<_>>>()?;
        // All instances take their leases in the same order, which prevents a deadlock.
        takeovers.sort_by(|one, other| one.ownership.url.cmp(&other.ownership.url));
        Ok(takeovers)
    }

    fn answer(&self, call: ToWorker) -> Result<Value> {
        match (call, self.serving.get()) {
            (ToWorker::Stop, _) => self.stop.request(),
            (ToWorker::CheckHandover, Some((config, _))) => {
                self.takeovers(config)?
                    .iter()
                    .try_for_each(Takeover::check_handover)?;
            }
            (
                ToWorker::Http {
                    target,
                    is_authenticated,
                },
                Some((_, Some(dashboard))),
            ) => {
                let request = Request::forwarded(&target, is_authenticated);
                let response = dashboard.respond(
                    &request.ok_or_else(|| Failure::new(Kind::Input, "the path is invalid"))?,
                );
                let (status, media_type, body) = response.parts();
                return Ok(json!([status, media_type, String::from_utf8_lossy(body)]));
            }
            _ => return Err(Failure::new(Kind::Busy, "the services are starting")),
        }
        Ok(Value::Null)
    }
}
