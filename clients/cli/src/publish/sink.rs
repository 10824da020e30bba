//! The interface of sinks.

use std::fmt::Display;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

use crate::failure::Result;
use crate::signals;

/// The interval at which a wait for a server checks for a signal.
const SIGNAL_INTERVAL: Duration = Duration::from_secs(1);

/// A row of `maniac_events`.
pub(crate) struct Event {
    pub topic: String,
    pub key: String,
    /// `None` for a tombstone.
    pub value: Option<String>,
    /// The text that identifies the event, and from which `maniac_events` resumes after it.
    pub position: String,
}

/// The place to which change events are sent: standard output, a file or a broker.
///
/// It stores events in order, together with the position of the last one.
pub(crate) trait Sink {
    /// Returns when the sink has all the events. After an error it has some prefix of them, and
    /// must be opened again.
    ///
    /// # Errors
    /// `unavailable` if a retry can succeed, and `busy` if another publisher has taken over.
    fn send(&mut self, events: Vec<Event>) -> Result;
}

/// The address of a message broker. It displays without credentials.
pub(crate) trait Broker: Display {
    /// Connects, and opens the sink for the topics that start with `name`.
    fn open(&self, name: &str) -> Result<Opened>;
}

pub(crate) type Opened = (Box<dyn Sink>, SinkState);

/// What a sink has when it is opened.
pub(crate) enum SinkState {
    /// It has never received an event.
    Empty,
    /// Its last event has this position.
    At(String),
    /// It is a new file. The last event of its predecessor had `position`, as kept in `record`.
    Rotated { position: String, record: PathBuf },
    /// It has received events, and has deleted the last one since.
    Expired,
}

/// Runs a client's futures. Its worker thread answers the server's pings while the publisher waits
/// for commits.
pub(crate) struct Executor(Runtime);

impl Executor {
    #[expect(clippy::disallowed_methods, reason = "its threads report panics")]
    pub(crate) fn new() -> Result<Executor> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .on_thread_start(maniac_disk::threads::report_panics)
            .enable_all()
            .build()?;
        Ok(Executor(runtime))
    }

    /// Returns the future's output, or fails after a signal.
    pub(crate) fn run<T>(&self, future: impl Future<Output = T>) -> Result<T> {
        let mut future = pin!(future);
        self.0.block_on(async {
            loop {
                match tokio::time::timeout(SIGNAL_INTERVAL, &mut future).await {
                    Ok(output) => return Ok(output),
                    Err(_) => signals::check()?,
                }
            }
        })
    }
}
