//! Runs the verification of a configuration at its interval.
//!
//! Each run is a [`Drill`].

use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use maniac_base::Backoff;
use maniac_monitor::{Observer, StoreReader};
use maniac_status::VerificationRow;

use super::supervisor::Supervised;
use crate::config::{Config, VerifySettings};
use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::output::service_log::log;
use crate::signals;
use crate::verify::drill::{Drill, databases};

/// The other services get this time to start.
const START_DELAY: Duration = Duration::from_secs(60);
/// The delay after a failure. It doubles, because each attempt downloads all backups.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(300), Duration::MAX);

/// The service that verifies the databases and mirrors at an interval.
pub(crate) struct Schedule {
    context: Context,
    config: Config,
    settings: VerifySettings,
    status: Arc<SharedOutcome>,
}

/// The outcome of the verifications so far.
#[derive(Clone, Default)]
struct Outcome {
    last_success: Option<SystemTime>,
    /// The failure since that success.
    failure: Option<Failure>,
}

/// Shares the outcome with the dashboard's threads.
#[derive(Default)]
struct SharedOutcome(Mutex<Outcome>);

impl SharedOutcome {
    fn lock(&self) -> MutexGuard<'_, Outcome> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Observer for SharedOutcome {
    fn stores(&self) -> Vec<Box<dyn StoreReader>> {
        Vec::new()
    }

    fn verifications(&self) -> Vec<VerificationRow> {
        let Outcome {
            last_success,
            failure,
        } = self.lock().clone();
        let seconds = last_success
            .and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok())
            .unwrap_or_default();
        vec![VerificationRow {
            last_success: seconds.as_secs(),
            last_error: failure.map(|failure| failure.message),
        }]
    }
}

impl Schedule {
    pub(crate) fn new(context: &Context, config: &Config, settings: &VerifySettings) -> Schedule {
        Schedule {
            context: context.clone(),
            config: config.clone(),
            settings: settings.clone(),
            status: Arc::default(),
        }
    }

    /// Returns the files whose modification times keep the last success across restarts.
    fn markers(&self) -> impl Iterator<Item = PathBuf> {
        let stores = databases(&self.config)
            .into_iter()
            .filter_map(|service| service.ok()?.directory().ok());
        stores.map(|store| store.join("VERIFIED"))
    }

    /// Returns the last success of the store that was verified longest ago.
    fn last_success(&self) -> Option<SystemTime> {
        self.markers()
            .filter_map(|marker| marker.metadata().ok()?.modified().ok())
            .min()
    }

    /// Returns the time until one interval has passed since the last success.
    pub(crate) fn time_until_due(&self) -> Duration {
        match self.last_success().and_then(|time| time.elapsed().ok()) {
            Some(age) => self.settings.interval.saturating_sub(age),
            None => Duration::ZERO,
        }
    }

    /// Runs one verification, and records its success.
    pub(crate) fn verify(&self) -> Result {
        let mut drill = Drill::new(self.settings.directory.as_deref());
        drill.configuration(&self.context, &self.config);
        signals::check()?;
        drill.finish()?;

        // Ignore a failed write: a store without its marker is only verified earlier after a
        // restart.
        for marker in self.markers() {
            let _ = fs::write(marker, "\n");
        }
        *self.status.lock() = Outcome {
            last_success: Some(SystemTime::now()),
            failure: None,
        };
        log(&self.context, "info", "verify", "passed");
        Ok(())
    }
}

impl Supervised for Schedule {
    fn name(&self) -> String {
        "verify".into()
    }

    fn settings(&self) -> String {
        format!(
            "{:?}",
            (&self.settings, &self.config.database, &self.config.mirror)
        )
    }

    fn observer(&self) -> Arc<dyn Observer> {
        self.status.clone()
    }

    fn start(&mut self) -> Result {
        self.status.lock().last_success = self.last_success();
        let interval = self.settings.interval;
        let mut delay = self.time_until_due().max(START_DELAY);
        let mut backoff = BACKOFF;

        while signals::sleep(delay.min(interval)).is_ok() {
            match self.verify() {
                Ok(()) => {
                    delay = interval;
                    backoff = BACKOFF;
                }
                // An interrupted verification has neither passed nor failed.
                Err(_) if signals::check().is_err() => break,
                Err(failure) => {
                    self.report(failure)?;
                    delay = backoff.next_delay();
                }
            }
        }
        Ok(())
    }

    fn report(&mut self, failure: Failure) -> Result {
        log(&self.context, "error", "verify", &failure.to_string());
        self.status.lock().failure = Some(failure);
        Ok(())
    }
}
