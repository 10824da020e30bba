//! Logs a publisher's problems, and shares its progress with the monitor.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde_json::json;

use crate::context::Context;
use crate::failure::Failure;
use crate::output::service_log::log;

#[derive(Clone, Default)]
pub(crate) struct Counters {
    /// The newest version whose events the sink has, once that is known.
    pub version: Option<i64>,
    /// The number of events that the sink has confirmed.
    pub events: usize,
    pub errors: u64,
    pub is_connected: bool,
    pub problem: Option<Failure>,
}

#[derive(Clone)]
pub(crate) struct PublisherProgress {
    context: Context,
    /// Names the publisher in the log of `maniac serve`.
    subject: Option<String>,
    counters: Arc<Mutex<Counters>>,
}

impl PublisherProgress {
    pub(crate) fn new(context: &Context, subject: Option<String>) -> PublisherProgress {
        PublisherProgress {
            context: context.clone(),
            subject,
            counters: Arc::default(),
        }
    }

    pub(crate) fn counters(&self) -> MutexGuard<'_, Counters> {
        self.counters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn log(&self, level: &str, message: &str) {
        match &self.subject {
            Some(subject) => log(&self.context, level, subject, message),
            None if self.context.output.json => {
                eprintln!("{}", json!({"level": level, "message": message}))
            }
            None => eprintln!("maniac: {level}: {message}"),
        }
    }

    /// Records a problem, and logs it unless it is a repetition. `next` says what happens now.
    pub(crate) fn fail(&self, failure: &Failure, next: &str) {
        self.counters().errors += 1;
        let previous = self.counters().problem.replace(failure.clone());
        if previous.as_ref() != Some(failure) {
            self.log("error", &format!("{}; {next}", failure.message));
        }
    }

    /// Ends the current problem, and logs that if there was one.
    pub(crate) fn recover(&self) {
        if self.counters().problem.take().is_some() {
            self.log("info", "recovered");
        }
    }
}
