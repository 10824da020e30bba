//! The interface of sinks, and the URLs that name them.

use std::fmt::{self, Display};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

use super::file::Lines;
use super::kafka::KafkaSink;
use super::nats::{NatsServer, NatsSink};
use crate::failure::{Failure, Result};
use crate::signals;

/// The interval at which a wait for a server checks for a signal.
const SIGNAL_INTERVAL: Duration = Duration::from_secs(1);

/// A row of `maniac_events`.
pub struct Event {
    pub topic: String,
    pub key: String,
    /// `None` for a tombstone.
    pub value: Option<String>,
    pub position: String,
}

/// Stores events in order, together with the position of the last one.
pub trait Sink {
    /// Returns when the sink has all the events. After an error it has some prefix of them, and
    /// must be opened again.
    ///
    /// # Errors
    /// `unavailable` if a retry can succeed, and `busy` if another publisher has taken over.
    fn send(&mut self, events: Vec<Event>) -> Result;
}

/// What a sink has when it is opened.
pub enum SinkState {
    /// It has never received an event.
    Empty,
    /// Its last event has this position.
    At(String),
    /// It has received events, and has deleted the last one since.
    Expired,
}

/// The URL argument. It displays without credentials.
pub enum Destination {
    Stdout,
    File(PathBuf),
    /// The bootstrap servers, separated by commas.
    Kafka(String),
    Nats(NatsServer),
}

impl Destination {
    pub fn parse(url: &str) -> Result<Destination> {
        match url.split_once("://") {
            None if url == "-" => Ok(Destination::Stdout),
            // The argument is not repeated, because a mistyped URL may have a password.
            None if url.split('/').next().is_some_and(|first| first.contains(':')) => Err(Failure::new(
                "usage",
                "the destination is not a URL: begin it with kafka:// or nats://, or with ./ if it is a file",
            )),
            None => Ok(Destination::File(url.into())),
            Some(("kafka", servers)) => match servers.trim_end_matches('/') {
                servers if servers.is_empty() || servers.contains(['@', '/', '?']) => Err(Failure::new(
                    "usage",
                    "a Kafka URL has only servers, as in kafka://one:9092,two:9092. Set KAFKA_SECURITY_PROTOCOL and \
                     the related variables for TLS and SASL",
                )),
                servers => Ok(Destination::Kafka(servers.to_owned())),
            },
            Some(("nats" | "tls", _)) => NatsServer::parse(url).map(Destination::Nats),
            Some((scheme, _)) => Err(Failure::new(
                "usage",
                format!("cannot publish to {scheme}://: give kafka://, nats://, the path of a file, or -"),
            )),
        }
    }

    pub fn is_server(&self) -> bool {
        matches!(self, Destination::Kafka(_) | Destination::Nats(_))
    }

    /// Opens the sink for the topics that start with `name`. `store` is the directory of the store.
    pub fn open(&self, name: &str, store: &Path) -> Result<(Box<dyn Sink>, SinkState)> {
        fn boxed((sink, state): (impl Sink + 'static, SinkState)) -> (Box<dyn Sink>, SinkState) {
            (Box::new(sink), state)
        }
        match self {
            Destination::Stdout => Ok(boxed((Lines::stdout()?, SinkState::Empty))),
            Destination::File(path) => Lines::open(path, name, store).map(boxed),
            Destination::Kafka(servers) => KafkaSink::open(Executor::new()?, servers, name).map(boxed),
            Destination::Nats(server) => NatsSink::open(Executor::new()?, server, name).map(boxed),
        }
    }
}

/// Runs a client's futures. Its worker thread answers the server's pings while the publisher waits
/// for commits.
pub struct Executor(Runtime);

impl Executor {
#[expect(clippy::disallowed_methods, reason = "its threads report panics")]
    pub fn new() -> Result<Executor> {
        Ok(Executor(Builder::new_multi_thread().worker_threads(1).on_thread_start(maniac_disk::threads::report_panics).enable_all().build()?))
    }

    /// Returns the future's output, or fails after a signal.
    pub fn run<T>(&self, future: impl Future<Output = T>) -> Result<T> {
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

impl Display for Destination {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Destination::Stdout => formatter.write_str("standard output"),
            Destination::File(path) => path.display().fmt(formatter),
            Destination::Kafka(servers) => write!(formatter, "kafka://{servers}"),
            Destination::Nats(server) => server.fmt(formatter),
        }
    }
}
