//! `maniac serve --once`: does the work of a configuration's services one after the other, and
//! exits.

use maniac_base::Kind;

use super::database::run_once;
use super::mirror::MirrorService;
use super::publisher::PublishService;
use super::verification::Schedule;
use crate::config::Config;
use crate::context::{Context, Session};
use crate::database::settings::DatabaseSettings;
use crate::failure::{Failure, Result};
use crate::output::service_log::log;
use crate::signals;
use crate::verify::drill::databases;

/// Records and uploads each database, brings each mirror and publisher up to date, and verifies
/// them if that is due. A part that fails does not keep the others from running.
pub(super) fn run(context: &Context, config: &Config) -> Result {
    if config
        .database
        .iter()
        .any(|service| service.cluster.is_some())
    {
        let message = "a node of a cluster must keep running: leave out --once, or its `cluster`";
        return Err(Failure::new(Kind::Input, message));
    }
    let mut parts = Parts {
        context,
        failures: Vec::new(),
    };

    let has_readers = !config.mirror.is_empty() || config.verify.is_some();
    let mut captures = Vec::new();
    for service in databases(config) {
        let name = match &service {
            Ok(service) => service.directory()?.display().to_string(),
            Err(_) => "pattern".to_owned(),
        };
        captures.extend(parts.run(&name, || {
            let service = service?;
            let context = context.with_key(service.keyfile.as_ref());
            run_once(&service, &context)?;
            if has_readers {
                keep_following(&context, &service)
            } else {
                Ok(None)
            }
        })?);
    }

    // The mirrors' processes stay until the verification has compared them.
    let mut mirrors = Vec::new();
    for settings in &config.mirror {
        let service = MirrorService::new(context, settings.clone());
        mirrors.extend(parts.run(&format!("mirror {}", settings.name), || service.run_once())?);
    }
    for publish in &config.publish {
        let service = PublishService::new(context, publish.clone());
        parts.run(&format!("publisher {}", publish.label), || {
            service.run_once()
        })?;
    }
    if let Some(settings) = &config.verify {
        let schedule = Schedule::new(context, config, settings);
        if schedule.time_until_due().is_zero() {
            parts.run("verify", || schedule.verify())?;
        }
    }

    for mirror in mirrors {
        parts.run(&mirror.name(), || mirror.detach())?;
    }
    drop(captures);
    parts.finish()
}

/// Keeps a file's capture running. Without it, a mirror could not prove that it is current while
/// the application writes.
fn keep_following(context: &Context, service: &DatabaseSettings) -> Result<Option<Session>> {
    let Some(file) = &service.file else {
        return Ok(None);
    };
    let session = context.open_store(&service.directory()?)?;
    session.follow(file)?;
    Ok(Some(session))
}

/// Runs the parts of a configuration, and collects their failures.
struct Parts<'a> {
    context: &'a Context,
    failures: Vec<(String, Failure)>,
}

impl Parts<'_> {
    /// Returns `None` if the part fails, and an error only after a signal.
    fn run<T>(&mut self, name: &str, part: impl FnOnce() -> Result<T>) -> Result<Option<T>> {
        let outcome = part();
        signals::check()?;
        match outcome {
            Ok(value) => Ok(Some(value)),
            Err(failure) => {
                log(self.context, "error", name, &failure.message);
                self.failures.push((name.to_owned(), failure));
                Ok(None)
            }
        }
    }

    /// Fails with the kind of the first failure, and the names of all parts that have failed.
    fn finish(self) -> Result {
        let Some((_, first)) = self.failures.first() else {
            return Ok(());
        };
        let names = Vec::from_iter(self.failures.iter().map(|(name, _)| name.as_str()));
        let message = format!(
            "these parts are not up to date, for the reasons above: {}",
            names.join(", ")
        );
        Err(Failure::new(first.kind, message))
    }
}
