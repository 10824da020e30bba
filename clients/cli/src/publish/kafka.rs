//! Publishes to Kafka, in one Kafka transaction per batch.
//!
//! Each transaction also writes its last position to the compacted topic `NAME.offsets`. Opening
//! the producer fences an earlier one with the same name, and aborts its open transaction.

use std::collections::HashSet;
use std::fmt::{self, Display};
use std::time::{Duration, Instant};

use krafka::admin::{CreateTopicsOptions, DescribeTopicsOptions, NewTopic};
use krafka::auth::AuthConfig;
use krafka::consumer::{Consumer, IsolationLevel};
use krafka::error::ErrorCode;
use krafka::producer::TransactionalProducer;
use krafka::{Kafka, KrafkaError, Record};
use maniac_base::Kind;

use super::sink::{Broker, Event, Executor, Opened, Sink, SinkState};
use crate::failure::{Failure, FailureKind, Result};

const POSITION_HEADER: &str = "Maniac-Position";
/// The client's limit in bytes, high enough that the broker's own limit decides.
const MAX_REQUEST_BYTES: usize = 100 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The replication factor that selects the broker's default.
const DEFAULT_REPLICATION: i16 = -1;

struct KafkaSink {
    topics: Topics,
    servers: String,
    executor: Executor,
}

struct Topics {
    kafka: Kafka,
    producer: TransactionalProducer,
    name: String,
    offsets: String,
    /// The topics that are known to exist.
    existing: HashSet<String>,
    /// The topic that an error concerns.
    current: String,
}

/// The bootstrap servers, separated by commas.
struct Servers(String);

/// Parses the part of a URL after `kafka://`.
pub(crate) fn parse(servers: &str) -> Result<Box<dyn Broker>> {
    let servers = servers.trim_end_matches('/');
    if servers.is_empty() || servers.contains(['@', '/', '?']) {
        let message = "a Kafka URL has only servers, as in kafka://one:9092,two:9092. Set KAFKA_SECURITY_PROTOCOL and \
                       the related variables for TLS and SASL";
        return Err(Failure::new(FailureKind::Usage, message));
    }
    Ok(Box::new(Servers(servers.to_owned())))
}

impl Display for Servers {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "kafka://{}", self.0)
    }
}

impl Broker for Servers {
    fn open(&self, name: &str) -> Result<Opened> {
        let executor = Executor::new()?;
        let servers = self.0.as_str();
        let open = async {
            let builder = Kafka::builder(servers)
                .client_id("maniac")
                .security(AuthConfig::from_env()?);
            let kafka = builder.connect().await?;
            let producer = kafka.producer().metrics_push(false).linger(Duration::ZERO);
            let producer = producer
                .max_request_size(MAX_REQUEST_BYTES)
                .buffer_memory(2 * MAX_REQUEST_BYTES);
            let producer = producer
                .build_transactional(format!("maniac-{name}"))
                .await?;

            let mut topics = Topics {
                kafka,
                producer,
                name: name.to_owned(),
                offsets: format!("{name}.offsets"),
                existing: HashSet::new(),
                current: String::new(),
            };
            topics.create(&topics.offsets.clone()).await?;
            let state = topics.state().await?;
            Ok((topics, state))
        };
        let (topics, state) = executor
            .run(open)?
            .map_err(|error| failure(&self.to_string(), &error))?;
        let sink = KafkaSink {
            topics,
            servers: servers.to_owned(),
            executor,
        };
        Ok((Box::new(sink), state))
    }
}

impl Sink for KafkaSink {
    fn send(&mut self, events: Vec<Event>) -> Result {
        let Err(error) = self.executor.run(self.topics.send(events))? else {
            return Ok(());
        };
        if !error.is_fatal() {
            // An open transaction would hold up consumers until its timeout or the next start, so
            // try to abort it.
            let abort =
                async { tokio::time::timeout(ABORT_TIMEOUT, self.topics.producer.abort()).await };
            let _ = self.executor.run(abort);
        }
        Err(failure(
            &format!("kafka://{}: topic {}", self.servers, self.topics.current),
            &error,
        ))
    }
}

/// Classifies an error, and prefixes its message with `subject`.
fn failure(subject: &str, error: &KrafkaError) -> Failure {
    let (kind, advice) = match error {
        KrafkaError::Fenced { .. } => (Kind::Busy, ". Another publisher has taken over"),
        // A partition's leader reports a fenced producer like this. Treat it as one, because a
        // retry would fence the successor.
        KrafkaError::TransactionAbortable { message, .. }
            if message.contains("InvalidProducerEpoch") =>
        {
            (
                Kind::Busy,
                ". Another publisher has taken over, or the transaction has timed out",
            )
        }
        KrafkaError::Broker {
            code: ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge,
            ..
        } => (Kind::Input, ". Raise the topic's max.message.bytes"),
        KrafkaError::Auth { .. } | KrafkaError::Config { .. } => (Kind::Input, ""),
        _ => (Kind::Unavailable, ""),
    };
    Failure::new(kind, format!("{subject}: {error}{advice}"))
}

impl Topics {
    /// Creates a topic with one partition, unless it exists.
    async fn create(&mut self, topic: &str) -> krafka::Result<()> {
        if self.existing.contains(topic) {
            return Ok(());
        }
        topic.clone_into(&mut self.current);
        // A user who may not create topics can still write to those that exist, so look first.
        let admin = self.kafka.admin();
        let described = admin
            .describe_topics([topic], DescribeTopicsOptions::default())
            .await?;
        if !described.values().any(|description| description.is_ok()) {
            let mut new = NewTopic::new(topic, 1, DEFAULT_REPLICATION)?;
            if topic == self.offsets {
                new.configs
                    .insert("cleanup.policy".into(), "compact".into());
            }
            let results = admin
                .create_topics([new], CreateTopicsOptions::default())
                .await?;
            for result in results.into_values() {
                match result {
                    // Another client may have created the topic meanwhile.
                    Ok(_)
                    | Err(KrafkaError::Broker {
                        code: ErrorCode::TopicAlreadyExists,
                        ..
                    }) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        self.existing.insert(topic.to_owned());
        Ok(())
    }

    /// Finds the last committed position, by reading ever longer suffixes of the offsets topic.
    async fn state(&self) -> krafka::Result<SinkState> {
        let consumer = self
            .kafka
            .consumer_without_group()
            .isolation_level(IsolationLevel::ReadCommitted);
        let consumer = consumer
            .fetch_max_wait(POLL_INTERVAL)
            .enable_auto_commit(false)
            .build()
            .await?;
        // Positions are written only to partition 0.
        consumer.assign(&self.offsets, vec![0]).await?;

        let (first, end) = consumer.fetch_watermarks(&self.offsets, 0).await?;
        let mut start = end;
        let mut length = 16;
        let mut position = None;
        while position.is_none() && start > first {
            start = first.max(end - length);
            length *= 8;
            position = self.last_position(&consumer, start, end).await?;
        }
        consumer.close().await?;

        // Without a position, a topic that still starts at offset 0 has never had one. Otherwise,
        // it was deleted.
        Ok(match position {
            Some(position) => SinkState::At(position),
            None if first == 0 => SinkState::Empty,
            None => SinkState::Expired,
        })
    }

    /// Returns the last committed position between two offsets of the offsets topic.
    async fn last_position(
        &self,
        consumer: &Consumer,
        start: i64,
        end: i64,
    ) -> krafka::Result<Option<String>> {
        consumer.seek(&self.offsets, 0, start).await?;
        let mut position = None;
        let deadline = Instant::now() + READ_TIMEOUT;
        while consumer
            .position(&self.offsets, 0)
            .await
            .is_none_or(|next| next < end)
        {
            if Instant::now() > deadline {
                return Err(KrafkaError::timeout(format!(
                    "reading the end of {}",
                    self.offsets
                )));
            }
            let values = consumer
                .poll(POLL_INTERVAL)
                .await?
                .into_iter()
                .filter_map(|record| record.value);
            if let Some(value) = values.last() {
                position = Some(String::from_utf8_lossy(&value).into_owned());
            }
        }
        Ok(position)
    }

    /// Sends the events and the last one's position in one transaction.
    async fn send(&mut self, events: Vec<Event>) -> krafka::Result<()> {
        let Some(last) = events.last().map(|event| event.position.clone()) else {
            return Ok(());
        };
        for event in &events {
            self.create(&event.topic).await?;
        }

        self.producer.begin()?;
        let tables = format!("{}.main.", self.name);
        let mut deliveries = Vec::with_capacity(events.len());
        let mut refused = None;
        for Event {
            topic,
            key,
            value,
            position,
        } in events
        {
            let record = match value {
                Some(value) => Record::new(&topic, value).key(key),
                None => Record::tombstone(&topic, key),
            };
            // Schema changes and transaction boundaries go to one partition, so that they keep
            // their order in a partitioned topic too.
            let record = if topic.starts_with(&tables) {
                record
            } else {
                record.partition(0)
            };
            match self
                .producer
                .enqueue(record.header(POSITION_HEADER, position))
                .await
            {
                Ok(delivery) => deliveries.push((topic, delivery)),
                Err(error) => {
                    refused = Some((topic, error));
                    break;
                }
            }
        }

        // The first failed delivery explains why later events were refused, so report it first.
        for (topic, delivery) in deliveries {
            if let Err(error) = delivery.await {
                self.current = topic;
                return Err(error);
            }
        }
        if let Some((topic, error)) = refused {
            self.current = topic;
            return Err(error);
        }

        // The position follows the events, so that a broker that ignores aborts loses none of them.
        self.current.clone_from(&self.offsets);
        let record = Record::new(&self.offsets, last)
            .key(self.name.clone())
            .partition(0);
        let _ = self.producer.send(record).await?;
        self.producer.commit().await
    }
}
