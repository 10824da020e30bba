//! Publishes to a JetStream stream.
//!
//! The server stores a message only directly after the one that it expects: the first of a batch
//! expects a sequence number, and each other one expects the id of its predecessor. A lost message
//! or a second publisher can therefore cause neither a gap nor a repetition.
//!
//! Each message has its position in a header.

use std::error::Error;
use std::fmt::{self, Display};
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;

use async_nats::jetstream::context::{GetStreamByNameErrorKind, PublishError, PublishErrorKind};
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::stream::{Config, RawMessageErrorKind};
use async_nats::jetstream::{self, Context};
use async_nats::{ConnectErrorKind, ConnectOptions};
use maniac_base::Kind;
use percent_encoding::percent_decode_str;
use url::Url;

use super::sink::{Broker, Event, Executor, Opened, Sink, SinkState};
use crate::failure::{Failure, FailureKind, Result, at_path};

const DEFAULT_PORT: u16 = 4222;
const KEY_HEADER: &str = "Maniac-Key";
const POSITION_HEADER: &str = "Maniac-Position";
/// JetStream refuses a message with more than 64 KiB of headers, so a longer key is omitted.
const MAX_KEY_BYTES: usize = 60_000;
/// The number of messages that await their acknowledgement. The client allows 5,000.
const WINDOW: usize = 2_000;

/// A server's address and credentials. It displays without the latter.
struct NatsServer {
    url: Url,
}

pub(crate) fn parse(text: &str) -> Result<Box<dyn Broker>> {
    match Url::parse(text) {
        // The path may be a single slash at most.
        Ok(url) if url.has_host() && url.path().len() <= 1 && url.query().is_none() => {
            Ok(Box::new(NatsServer { url }))
        }
        _ => Err(Failure::new(
            FailureKind::Usage,
            "a NATS URL has the form nats://[USER:PASSWORD@]HOST[:PORT]",
        )),
    }
}

impl NatsServer {
    /// Returns the options from the URL, and from the variables that the `nats` command reads.
    async fn options(&self) -> Result<ConnectOptions> {
        let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let variable = |name| std::env::var(name).ok();
        let user = match decoded(self.url.username()) {
            user if user.is_empty() => variable("NATS_USER"),
            user => Some(user),
        };
        let password = self
            .url
            .password()
            .map(decoded)
            .or(variable("NATS_PASSWORD"));
        let mut options = match (user, password) {
            (Some(user), Some(password)) => ConnectOptions::with_user_and_password(user, password),
            // A user name without a password is a token.
            (Some(token), None) => ConnectOptions::with_token(token),
            (None, _) => ConnectOptions::new(),
        };
        if let Some(path) = variable("NATS_CREDS").map(PathBuf::from) {
            options = options
                .credentials_file(&path)
                .await
                .map_err(at_path(&path))?;
        }
        if let Some(path) = variable("NATS_CA") {
            options = options.add_root_certificates(path.into());
        }
        if let (Some(certificate), Some(key)) = (variable("NATS_CERT"), variable("NATS_KEY")) {
            options = options.add_client_certificate(certificate.into(), key.into());
        }
        Ok(options.name("maniac"))
    }
}

impl Display for NatsServer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let url = &self.url;
        write!(
            formatter,
            "{}://{}:{}",
            url.scheme(),
            url.host_str().unwrap_or_default(),
            url.port().unwrap_or(DEFAULT_PORT)
        )
    }
}

struct NatsSink {
    stream: EventStream,
    executor: Executor,
}

struct EventStream {
    context: Context,
    server: String,
    name: String,
    /// Starts the ids of this connection's messages. The server drops a message whose id it has
    /// seen recently, even after a purge, so the ids are not derived from the events.
    id_prefix: String,
    /// The stream's last sequence number, as far as this publisher knows.
    sequence: u64,
    has_written: bool,
}

/// The stream's last message.
struct LastMessage {
    sequence: u64,
    state: SinkState,
    id: Option<String>,
}

impl Broker for NatsServer {
    /// Creates the stream `name` unless a stream has the subjects.
    fn open(&self, name: &str) -> Result<Opened> {
        let executor = Executor::new()?;
        // The first error is a signal, and the second is that of the connection.
        let (stream, state) = executor.run(EventStream::open(self, name))??;
        Ok((Box::new(NatsSink { stream, executor }), state))
    }
}

impl Sink for NatsSink {
    fn send(&mut self, events: Vec<Event>) -> Result {
        let mut events = events.into_iter().peekable();
        while events.peek().is_some() {
            self.executor
                .run(self.stream.publish(events.by_ref().take(WINDOW)))??;
        }
        Ok(())
    }
}

impl EventStream {
    async fn open(server: &NatsServer, name: &str) -> Result<(EventStream, SinkState)> {
        let client = server
            .options()
            .await?
            .connect(server.to_string())
            .await
            .map_err(|error| {
                let is_refused = matches!(
                    error.kind(),
                    ConnectErrorKind::Authentication
                        | ConnectErrorKind::AuthorizationViolation
                        | ConnectErrorKind::Tls
                );
                let kind = if is_refused {
                    Kind::Input
                } else {
                    Kind::Unavailable
                };
                Failure::new(kind, format!("{server}: {error}"))
            })?;

        let mut stream = EventStream {
            context: jetstream::new(client),
            server: server.to_string(),
            name: name.to_owned(),
            id_prefix: format!("{:016x}-", RandomState::new().hash_one(std::process::id())),
            sequence: 0,
            has_written: false,
        };
        stream.name = stream.find_or_create(name).await?;
        let last = stream.last().await?;
        stream.sequence = last.sequence;
        Ok((stream, last.state))
    }

    fn failure(&self, kind: Kind, problem: impl Display) -> Failure {
        Failure::new(
            kind,
            format!("{}: stream {}: {problem}", self.server, self.name),
        )
    }

    /// Returns the name of the stream that stores the subjects of `prefix`.
    async fn find_or_create(&self, prefix: &str) -> Result<String> {
        let subjects = vec![prefix.to_owned(), format!("{prefix}.>")];
        // Any of the publisher's subjects finds its stream, whose name may differ from the prefix.
        let name = match self
            .context
            .stream_by_subject(format!("{prefix}.transaction"))
            .await
        {
            Ok(name) => name,
            Err(error) if error.kind() == GetStreamByNameErrorKind::NotFound => prefix.to_owned(),
            Err(error) => {
                return Err(self.failure(
                    Kind::Unavailable,
                    format!("{error}. The server needs JetStream"),
                ));
            }
        };

        let config = Config {
            name: name.clone(),
            subjects: subjects.clone(),
            ..Config::default()
        };
        let stream = self.context.get_or_create_stream(config).await;
        let mut actual = stream
            .map_err(|error| self.failure(Kind::Unavailable, error))?
            .cached_info()
            .config
            .subjects
            .clone();
        actual.sort();
        if actual != subjects {
            let problem = format!(
                "{name} has the subjects {actual:?}. Give it exactly {subjects:?}, or use another --name"
            );
            return Err(Failure::new(
                Kind::Input,
                format!("{}: stream {problem}", self.server),
            ));
        }
        Ok(name)
    }

    /// Reads the stream's last message, whose header has the position.
    async fn last(&self) -> Result<LastMessage> {
        let stream = self
            .context
            .get_stream(&self.name)
            .await
            .map_err(|error| self.failure(Kind::Unavailable, error))?;
        let sequence = stream.cached_info().state.last_sequence;
        // Sequence numbers start at 1, so the stream has never had a message.
        if sequence == 0 {
            return Ok(LastMessage {
                sequence,
                state: SinkState::Empty,
                id: None,
            });
        }

        let headers = match stream.get_raw_message(sequence).await {
            Ok(message) => message.headers,
            // The stream has had messages, but the last one has been deleted.
            Err(error) if error.kind() == RawMessageErrorKind::NoMessageFound => {
                return Ok(LastMessage {
                    sequence,
                    state: SinkState::Expired,
                    id: None,
                });
            }
            Err(error) => return Err(self.failure(Kind::Unavailable, error)),
        };
        let foreign = || {
            self.failure(
                Kind::Input,
                format!("message {sequence} is not an event: delete it"),
            )
        };
        let position = headers.get(POSITION_HEADER).ok_or_else(foreign)?;
        let id = headers.get(async_nats::header::NATS_MESSAGE_ID);
        Ok(LastMessage {
            sequence,
            state: SinkState::At(position.to_string()),
            id: id.map(ToString::to_string),
        })
    }

    /// Sends the events, and then waits for their acknowledgements.
    async fn publish(&mut self, events: impl Iterator<Item = Event>) -> Result {
        let mut acknowledgements = Vec::new();
        let mut refused = None;
        for (previous, event) in (self.sequence..).zip(events) {
            let Event {
                topic,
                key,
                value,
                position,
            } = event;
            let id = |sequence: u64| format!("{}{sequence}", self.id_prefix);
            let message = PublishMessage::build().message_id(id(previous + 1));
            let message = if acknowledgements.is_empty() {
                message.expected_last_sequence(previous)
            } else {
                message.expected_last_message_id(id(previous))
            };
            let message = if key.len() <= MAX_KEY_BYTES {
                message.header(KEY_HEADER, key)
            } else {
                message
            };
            let message = message
                .header(POSITION_HEADER, position)
                .payload(value.unwrap_or_default().into());
            match self.context.send_publish(topic.clone(), message).await {
                Ok(acknowledgement) => acknowledgements.push((topic, acknowledgement)),
                Err(error) => {
                    refused = Some((topic, error));
                    break;
                }
            }
        }

        for (topic, acknowledgement) in acknowledgements {
            match acknowledgement.await {
                Ok(stored) => {
                    self.sequence = stored.sequence;
                    self.has_written = true;
                }
                Err(error) => return Err(self.explain(&topic, &error).await),
            }
        }
        match refused {
            Some((topic, error)) => Err(self.explain(&topic, &error).await),
            None => Ok(()),
        }
    }

    /// Classifies the failure to publish an event of `topic`.
    async fn explain(&self, topic: &str, error: &PublishError) -> Failure {
        let code = error
            .source()
            .and_then(|source| source.downcast_ref::<jetstream::Error>())
            .map(|source| source.error_code());
        if code == Some(jetstream::ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM) {
            let problem =
                format!("an event of {topic} is too large. Raise the stream's max_msg_size");
            return self.failure(Kind::Input, problem);
        }

        match error.kind() {
            PublishErrorKind::TimedOut => {
                let problem = format!(
                    "an event of {topic} was not acknowledged: check that the user may publish it"
                );
                self.failure(Kind::Unavailable, problem)
            }
            PublishErrorKind::MaxPayloadExceeded => self.failure(
                Kind::Input,
                format!(
                    "an event of {topic} is too large: {error}. Raise the server's max_payload"
                ),
            ),
            // A publisher that has not written yet may have raced with its killed predecessor, so
            // only one that has written can conclude that it was replaced.
            PublishErrorKind::WrongLastSequence | PublishErrorKind::WrongLastMessageId
                if self.has_written =>
            {
                match self.last().await {
                    Ok(LastMessage { id: Some(id), .. }) if !id.starts_with(&self.id_prefix) => {
                        self.failure(Kind::Busy, "another publisher has taken over")
                    }
                    _ => self.failure(Kind::Unavailable, error),
                }
            }
            _ => self.failure(
                Kind::Unavailable,
                format!("an event of {topic} was not stored: {error}"),
            ),
        }
    }
}
