//! Starts, checks, restarts and replaces services of any kind.
//!
//! ```text
//!   waiting --> starting <--> running --> finishing
//! ```
//!
//! A service has a thread only while it starts or finishes, because those steps may wait for a
//! bucket or a cluster. The calling thread checks the running ones in rotation.
//!
//! Each service has a [`Stop`], which is a child of the supervisor's.

use std::collections::{HashMap, VecDeque};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use maniac_base::{Backoff, Kind};
use maniac_disk::threads;
use maniac_monitor::Observer;

use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::monitoring::Observers;
use crate::output::service_log::log;
use crate::signals;
use crate::stop::Stop;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const MAX_CHECKS_PER_INTERVAL: usize = 25;
/// The delay between two starts.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));
/// A start delays the next one by at most this time. Parallel starts add up their buffers.
const START_DELAY: Duration = Duration::from_millis(50);

/// The newest text of a file whose changes a service applies while it runs.
#[derive(Clone, Default)]
pub(crate) struct Revision(Arc<Mutex<Option<String>>>);

impl Revision {
    /// Stores a text, and returns the one that the service has not taken yet.
    pub(crate) fn replace(&self, text: Option<String>) -> Option<String> {
        let mut slot = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut slot, text)
    }
}

/// A service. Constructing one must have no effect, because a reload discards the unchanged ones.
pub(crate) trait Supervised: Send {
    /// Identifies the service. Two services of one name never run at once.
    fn name(&self) -> String;
    /// Returns a text that changes if the service must be replaced. It is never shown.
    fn settings(&self) -> String;
    /// Returns the part of the settings that can change without a replacement.
    fn revision(&self) -> Revision {
        Revision::default()
    }
    /// Returns the source of the service's metrics and health.
    fn observer(&self) -> Arc<dyn Observer>;
    /// Starts the service, or continues a start that has failed. A service that needs a thread may
    /// do all its work here, until `signals::check` fails.
    fn start(&mut self) -> Result;
    /// Fails if the service must be closed and started again.
    fn check(&mut self) -> Result {
        Ok(())
    }
    /// Reports a failure of `start` or `check`. An error stops all services.
    fn report(&mut self, failure: Failure) -> Result;
    /// Releases the service's resources after a failed check.
    fn close(&mut self) {}
    /// Ends the service, whether or not it has started. New sessions are not interrupted.
    fn finish(self: Box<Self>) -> Result {
        Ok(())
    }
}

pub(crate) type Services = Vec<Box<dyn Supervised>>;

/// A service that has been launched and has not ended.
struct Launched {
    settings: String,
    revision: Revision,
    stop: Stop,
    observer: Arc<dyn Observer>,
}

/// The outcome of a service's thread.
enum ServiceEvent {
    Started(Box<dyn Supervised>, Stop),
    Ended(String, Result),
}

/// Runs services until the stop of the thread that has created it.
pub(crate) struct Supervisor {
    context: Context,
    stop: Stop,
    observers: Observers,
    launched: HashMap<String, Launched>,
    waiting: Services,
    running: VecDeque<(Box<dyn Supervised>, Stop)>,
    sender: Sender<ServiceEvent>,
    events: Receiver<ServiceEvent>,
    /// The first failure of a service that has ended after the stop.
    failure: Option<Failure>,
}

impl Supervisor {
    /// `observers` will always hold those of the configured services.
    pub(crate) fn new(context: &Context, observers: Observers) -> Supervisor {
        let (sender, events) = mpsc::channel();
        Supervisor {
            context: context.clone(),
            stop: Stop::current().child(),
            observers,
            launched: HashMap::new(),
            waiting: Vec::new(),
            running: VecDeque::new(),
            sender,
            events,
            failure: None,
        }
    }

    /// Sets the services that shall run. Those with unchanged settings are not disturbed.
    pub(crate) fn update(&mut self, services: Services) {
        let mut obsolete: HashMap<_, _> = self.launched.iter().collect();
        let mut observers = Vec::new();
        self.waiting.clear();
        for service in services {
            // A service that is being stopped for a reload must be started again, even with the
            // same settings. During the final stop, it need not be.
            let is_current = |old: &&Launched| {
                old.settings == service.settings()
                    && (self.stop.is_requested() || !old.stop.is_requested())
            };
            if let Some(old) = self.launched.get(&service.name()).filter(is_current) {
                obsolete.remove(&service.name());
                old.revision.replace(service.revision().replace(None));
                observers.push(old.observer.clone());
            } else {
                observers.push(service.observer());
                self.waiting.push(service);
            }
        }
        for old in obsolete.values() {
            old.stop.request();
        }
        self.observers.replace(observers);
    }

    /// Runs until the stop, and returns the first failure to finish a service. `changes` returns
    /// new services for `update`. It is called at each check, and once more after the stop.
    pub(crate) fn run(mut self, mut changes: impl FnMut() -> Option<Services>) -> Result {
        let mut checked_at = Instant::now();
        let mut is_stopping = false;
        loop {
            if !is_stopping && (self.stop.is_requested() || checked_at.elapsed() >= CHECK_INTERVAL)
            {
                is_stopping = self.stop.is_requested();
                if let Some(services) = changes() {
                    self.update(services);
                }
                self.receive(Duration::ZERO);
                self.check()?;
                checked_at = Instant::now();
            }

            self.launch()?;
            self.finish_stopped()?;

            if is_stopping && self.launched.is_empty() && self.waiting.is_empty() {
                return match self.failure {
                    Some(failure) => Err(failure),
                    None => Ok(()),
                };
            }
            if is_stopping || !self.waiting.is_empty() {
                self.receive(START_DELAY);
            } else {
                self.stop.sleep(CHECK_INTERVAL);
            }
        }
    }

    /// Starts the waiting services whose predecessors have ended.
    fn launch(&mut self) -> Result {
        for service in std::mem::take(&mut self.waiting) {
            // Its predecessor of the same name is still finishing.
            if self.launched.contains_key(&service.name()) {
                self.waiting.push(service);
                continue;
            }
            let stop = self.stop.child();
            let launched = Launched {
                settings: service.settings(),
                revision: service.revision(),
                stop: stop.clone(),
                observer: service.observer(),
            };
            self.launched.insert(service.name(), launched);
            // This is a first start, so there is no failed check to report.
            self.start(service, stop, None)?;
            self.receive(START_DELAY);
        }
        Ok(())
    }

    /// Starts a service on a thread of its own. `failure` is that of its last check. If the start
    /// fails for good, all services are stopped.
    fn start(
        &self,
        mut service: Box<dyn Supervised>,
        stop: Stop,
        failure: Option<Failure>,
    ) -> Result {
        let stop_of_all = self.stop.clone();
        self.spawn(move || {
            match stop.enter(|| without_panic(|| start_with_retries(&mut *service, failure))) {
                Ok(()) => ServiceEvent::Started(service, stop),
                Err(failure) => {
                    stop_of_all.request();
                    ServiceEvent::Ended(service.name(), Err(failure))
                }
            }
        })
    }

    /// Checks the services whose last check is oldest, and restarts those that fail.
    fn check(&mut self) -> Result {
        let due: Vec<_> = self
            .running
            .drain(..self.running.len().min(MAX_CHECKS_PER_INTERVAL))
            .collect();
        for (mut service, stop) in due {
            let outcome = stop.enter(|| {
                signals::check()?;
                without_panic(|| service.check())
            });
            match outcome {
                // A failure during a stop causes no restart. `finish_stopped` ends that service.
                Err(failure) if !stop.is_requested() => self.start(service, stop, Some(failure))?,
                _ => self.running.push_back((service, stop)),
            }
        }
        Ok(())
    }

    /// Finishes each running service whose stop is requested, on a thread of its own.
    fn finish_stopped(&mut self) -> Result {
        let (stopped, running): (VecDeque<_>, VecDeque<_>) = self
            .running
            .drain(..)
            .partition(|(_, stop)| stop.is_requested());
        self.running = running;
        for (service, _) in stopped {
            self.spawn(|| {
                let name = service.name();
                // A new stop lets the service upload its last commits without an interrupt.
                let outcome = Stop::default().enter(|| without_panic(|| service.finish()));
                ServiceEvent::Ended(name, outcome)
            })?;
        }
        Ok(())
    }

    fn spawn(&self, work: impl FnOnce() -> ServiceEvent + Send + 'static) -> Result {
        let sender = self.sender.clone();
        threads::spawn("maniac-service", move || {
            // This fails only if the supervisor has ended, and no longer needs the event.
            let _ = sender.send(work());
        })?;
        Ok(())
    }

    /// Handles the pending events, after waiting up to `timeout` for the first.
    fn receive(&mut self, mut timeout: Duration) {
        while let Ok(event) = self.events.recv_timeout(timeout) {
            timeout = Duration::ZERO;
            match event {
                ServiceEvent::Started(service, stop) => self.running.push_back((service, stop)),
                ServiceEvent::Ended(name, outcome) => {
                    self.launched.remove(&name);
                    match outcome {
                        // The first failure after the stop decides the exit code, and all others
                        // are logged.
                        Err(failure) if self.stop.is_requested() && self.failure.is_none() => {
                            self.failure = Some(failure)
                        }
                        Err(failure) => log(&self.context, "error", &name, &failure.to_string()),
                        Ok(()) => {}
                    }
                }
            }
        }
    }
}

/// Runs `work`, and turns a panic into a failure.
fn without_panic(work: impl FnOnce() -> Result) -> Result {
    threads::catch(work)
        .map_err(|panic| Failure::new(Kind::Internal, panic))
        .flatten()
}

/// Returns when the service has started or is stopped. `failure` is that of its last check.
fn start_with_retries(service: &mut dyn Supervised, mut failure: Option<Failure>) -> Result {
    if failure.is_some() {
        service.close();
    }
    let mut backoff = BACKOFF;
    while signals::check().is_ok() {
        if let Some(failure) = failure {
            service.report(failure)?;
            if signals::sleep(backoff.next_delay()).is_err() {
                break;
            }
        }
        // The start has succeeded.
        let Err(next) = without_panic(|| service.start()) else {
            break;
        };
        failure = Some(next);
    }
    Ok(())
}
