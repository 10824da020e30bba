//! `maniac run`: runs an application while this process owns the prefixes of its databases.

use maniac_base::Kind;
use maniac_disk::threads;

use crate::application::{Application, check_program, run_as_init};
use crate::args::Run;
use crate::config::Config;
use crate::context::{Context, Session};
use crate::failure::{Failure, FailureKind, Result};
use crate::ownership::Lease;
use crate::serve;
use crate::service::Service;
use crate::service_log::{ProblemLog, log};
use crate::stop::Stop;
use crate::takeover::Takeover;

/// Returns the application's exit code, provided that all its commits are uploaded.
pub fn run(context: &Context, args: &Run) -> Result<u8> {
    if let Some(code) = run_as_init()? {
        return Ok(code);
    }
    let session = Session::without_store(&Context { keyfile: None, ..*context })?;
    let config = config(args)?;
    let takeovers = config.database.iter().filter_map(|service| Takeover::new(context, service).transpose());
    let mut takeovers = takeovers.collect::<Result<Vec<_>>>()?;
    // All instances take their leases in the same order, which prevents a deadlock.
    takeovers.sort_by(|one, other| one.ownership.url.cmp(&other.ownership.url));
    check_program(args.command[0].as_ref())?;
    takeovers.iter().try_for_each(|takeover| takeover.check(&session, args.handover))?;
    takeovers.iter().try_for_each(|takeover| takeover.acquire(&session, args.handover))?;
    takeovers.iter().try_for_each(|takeover| takeover.restore(&session))?;

    let (mut application, stop) = (Application::start(&args.command)?, Stop::default());
    let services = threads::spawn("maniac-serve", {
        let (context, stop) = (context.clone(), stop.clone());
        move || stop.enter(|| serve::run(&context, config))
    })?;
    let mut refusals = ProblemLog::new(context, "handover".into());
    let mut watch = || -> Result {
        while !application.poll()?
            && !services.is_finished()
            && !is_requested(context, &session, &takeovers, &mut refusals)?
        {}
        Ok(())
    };
    let (watched, code) = (watch(), application.stop());
    stop.request();
    let served = services.join().unwrap_or_else(|_| Err(Failure::new(Kind::Internal, "the services have panicked")));
    takeovers.iter().for_each(Takeover::warn_if_unused);
    served.and(watched).and(code)
}

fn config(args: &Run) -> Result<Config> {
    match (args.file.extension().is_some_and(|extension| extension == "toml"), &args.remote) {
        (true, None) => Config::read(&args.file),
        (false, Some(_)) => {
            let service = Service {
                file: Some(args.file.clone()),
                remote: args.remote.clone(),
                remote_options: args.options.clone(),
                retention: args.retention.clone(),
                ..Service::default()
            };
            let mut config = Config { database: vec![service], ..Config::default() };
            config.resolve("".as_ref()).map_err(|problem| Failure::new(Kind::Input, problem))?;
            Ok(config)
        }
        _ => Err(Failure::new(FailureKind::Usage, "give a database with --remote, or a .toml file without it")),
    }
}

/// Returns true if a successor asks for a handover. Fails if a prefix has been lost.
fn is_requested(
    context: &Context,
    session: &Session,
    takeovers: &[Takeover],
    refusals: &mut ProblemLog,
) -> Result<bool> {
    for Takeover { ownership, .. } in takeovers {
        match ownership.lease(session, "status")? {
            Lease::Held => (),
            Lease::Requested { by } => {
                let obstacle =
                    |takeover: &Takeover| takeover.obstacle().unwrap_or_else(|failure| Some(failure.message));
                if let Some(reason) = takeovers.iter().find_map(obstacle) {
                    refusals.set(vec![format!("{by} must wait, because it would miss commits: {reason}")]);
                    continue;
                }
                log(context, "info", &ownership.url, &format!("stopping the application for a handover to {by}"));
                return Ok(true);
            }
            Lease::Taken { by, .. } => return Err(ownership.loss(&by)),
            Lease::Released | Lease::Shared => return Err(ownership.loss("another instance")),
        }
    }
    Ok(false)
}
