//! Turns the changes of a step into messages. Their members are those that Debezium's manual lists
//! under "Data change events", "Schema change topic" and "Transaction metadata".

use std::collections::HashMap;

use maniac_base::{Checksum, Version};
use maniac_disk::os::ProcessLocal;

use super::changes::Changes;
use super::connect::{self, TopicTypes};
use super::format::Format;
use super::json::{push_integer, quoted};
use super::position::{StepId, StepOrigin, StepProgress};
use super::publication::Publication;
use super::rows::{Change, ChangeKind};
use super::table::EventTable;
use crate::HistoryError;

/// One message.
pub(crate) struct Event {
    /// The version to which the event's transaction or snapshot leads.
    pub version: Version,
    /// Debezium's `r`, `c`, `u`, `d` or `t`, or else `tombstone`, `schema`, `begin`, `end` or
    /// `heartbeat`.
    pub op: &'static str,
    pub topic: String,
    /// A JSON object.
    pub key: String,
    /// A JSON object, or `None` for a tombstone.
    pub value: Option<String>,
    pub position: String,
}

/// The kind of event that a step yields next.
enum Phase {
    Begin,
    Changes,
    /// The topic and the key of the row that was just deleted.
    Tombstone(String, String),
    Done,
}

/// Yields the events of one transaction or snapshot.
pub(crate) struct EventStep {
    version: Version,
    /// Milliseconds since the Unix epoch.
    time_ms: i64,
    /// The position after the last event.
    position: String,
    /// The state from which the step starts.
    origin: StepOrigin,
    /// True if each message is wrapped with its Kafka Connect schema.
    has_schemas: bool,
    changes: Changes,
    phase: Phase,
    events: u64,
    /// The checksum of the changes so far, by which a resumed step is verified.
    checksum: Checksum,
    /// The members of `source` that are the same for all events.
    source: String,
    /// The members from `ts_ms` to the id of `transaction`.
    trailer: String,
    /// The number of data events, in all and for each table's name as a JSON string.
    total: u64,
    counts: Vec<(String, u64)>,
    /// Indexes into `counts`: of each table, and of the latest one.
    indexes: HashMap<String, usize>,
    latest: usize,
}

impl EventStep {
    /// `time_ms` is the time that the events show.
    pub(crate) fn new(
        publication: &Publication,
        id: &StepId,
        time_ms: i64,
        origin: StepOrigin,
        changes: Changes,
    ) -> EventStep {
        let name = &publication.name;
        let branch = quoted(&publication.branch);
        let version = id.version.0;
        let source = format!(
            r#""source":{{"version":"{}","connector":"maniac","name":"{name}","ts_ms":{time_ms},"db":"{name}","schema":"main","branch":{branch},"txId":{version}"#,
            env!("CARGO_PKG_VERSION")
        );
        EventStep {
            version: id.version,
            time_ms,
            position: id.text(),
            origin,
            has_schemas: id.encoding.format == Format::Connect,
            changes,
            phase: Phase::Begin,
            events: 0,
            checksum: Checksum::default(),
            source,
            trailer: format!(
                r#"","ts_ms":{time_ms},"transaction":{{"id":"{version}","total_order":"#
            ),
            total: 0,
            counts: Vec::new(),
            indexes: HashMap::new(),
            latest: 0,
        }
    }

    /// Returns what the events so far amount to.
    pub(crate) fn progress(&self) -> StepProgress {
        StepProgress {
            origin: self.origin.clone(),
            events: self.events,
            // A position has only the low 32 bits.
            checksum: self.checksum.value() & u64::from(u32::MAX),
        }
    }

    fn is_snapshot(&self) -> bool {
        // A change of the selected tables is sent like a transaction.
        !matches!(
            self.origin,
            StepOrigin::Version(_) | StepOrigin::Selection { .. }
        )
    }

    /// Returns the next event, or `None` after the step's last one.
    pub(crate) fn next(
        &mut self,
        publication: &mut Publication,
    ) -> Result<Option<Event>, HistoryError> {
        let event = match std::mem::replace(&mut self.phase, Phase::Changes) {
            Phase::Done => {
                self.phase = Phase::Done;
                return Ok(None);
            }
            Phase::Begin if self.is_snapshot() || self.changes.has_next(publication)? => self
                .boundary(
                    publication,
                    "begin",
                    r#""event_count":null,"data_collections":null"#,
                ),
            // The transaction has no published change. The consumer's position must still advance,
            // or the retention would overtake it, so send a heartbeat.
            Phase::Begin => {
                self.phase = Phase::Done;
                let name = &publication.name;
                let key = format!(r#"{{"serverName":"{name}"}}"#);
                let value = format!(r#"{{"ts_ms":{}}}"#, self.time_ms);
                self.metadata(
                    "heartbeat",
                    format!("{name}.heartbeat"),
                    &connect::HEARTBEAT,
                    key,
                    value,
                )
            }
            Phase::Tombstone(topic, key) => self.event("tombstone", topic, key, None),
            Phase::Changes => match self.changes.next(publication)? {
                Some(change) => self.changed(publication, change)?,
                None => self.end(publication),
            },
        };
        Ok(Some(event))
    }

    /// Counts an event, and gives it its position.
    fn event(
        &mut self,
        op: &'static str,
        topic: String,
        key: String,
        value: Option<String>,
    ) -> Event {
        self.events += 1;
        let position = match self.phase {
            // After the last event, the position names only the step, without any progress in it.
            Phase::Done => std::mem::take(&mut self.position),
            _ => self.progress().text(&self.position),
        };
        Event {
            version: self.version,
            op,
            topic,
            key,
            value,
            position,
        }
    }

    /// Returns an event that has no row.
    fn metadata(
        &mut self,
        op: &'static str,
        topic: String,
        types: &ProcessLocal<TopicTypes>,
        key: String,
        value: String,
    ) -> Event {
        if self.has_schemas {
            self.event(
                op,
                topic,
                connect::wrap(&types.key, &key),
                Some(connect::wrap(&types.value, &value)),
            )
        } else {
            self.event(op, topic, key, Some(value))
        }
    }

    /// Returns the event that begins or ends the step.
    fn boundary(&mut self, publication: &Publication, op: &'static str, counts: &str) -> Event {
        let status = op.to_ascii_uppercase();
        let version = self.version.0;
        let time_ms = self.time_ms;
        let snapshot = self.is_snapshot();
        let value = format!(
            r#"{{"status":"{status}","id":"{version}","ts_ms":{time_ms},"snapshot":{snapshot},{counts}}}"#
        );
        let key = format!(r#"{{"id":"{version}"}}"#);
        self.metadata(
            op,
            format!("{}.transaction", publication.name),
            &connect::TRANSACTION,
            key,
            value,
        )
    }

    /// Returns the last event, which has the number of data events for each table.
    fn end(&mut self, publication: &Publication) -> Event {
        self.phase = Phase::Done;
        // The name is a JSON string. `main.` goes after its opening quote.
        let collection = |(name, count): &(String, u64)| {
            format!(
                r#"{{"data_collection":"main.{},"event_count":{count}}}"#,
                &name[1..]
            )
        };
        let collections = self
            .counts
            .iter()
            .map(collection)
            .collect::<Vec<_>>()
            .join(",");
        let counts = format!(
            r#""event_count":{},"data_collections":[{collections}]"#,
            self.total
        );
        self.boundary(publication, "end", &counts)
    }

    /// Returns the event for a change of a row or of a table's definition.
    fn changed(
        &mut self,
        publication: &mut Publication,
        Change { table, kind }: Change,
    ) -> Result<Event, HistoryError> {
        // These are Debezium's values for `source.snapshot`. A row that is read outside a snapshot
        // belongs to a newly selected table.
        let snapshot = if self.is_snapshot() {
            if self.changes.has_next(publication)? {
                "true"
            } else {
                "last"
            }
        } else if matches!(kind, ChangeKind::Data { op: "r", .. }) {
            "incremental"
        } else {
            "false"
        };
        let source = [
            &self.source,
            r#","snapshot":""#,
            snapshot,
            r#"","table":"#,
            &table.name,
            "}",
        ];
        let (op, key, before, after) = match kind {
            ChangeKind::Data {
                op,
                key,
                before,
                after,
            } => (op, key, before, after),
            ChangeKind::Schema(members) => {
                let name = &publication.name;
                let source = source.concat();
                let time_ms = self.time_ms;
                let database = format!(r#""databaseName":"{name}""#);
                let value = format!(
                    r#"{{{source},"ts_ms":{time_ms},{database},"schemaName":"main",{members}}}"#
                );
                self.checksum.with(members.as_bytes());
                return Ok(self.metadata(
                    "schema",
                    name.clone(),
                    &connect::SCHEMA_CHANGE,
                    format!("{{{database}}}"),
                    value,
                ));
            }
        };

        // Write the envelope. Only its rows go into the position's checksum.
        let before_kind = before.as_ref().map_or(&table.row_kind, |row| &row.kind);
        let after_kind = after.as_ref().map_or(&table.row_kind, |row| &row.kind);
        let before = before.as_ref().map_or("null", |row| &row.json);
        let after = after.as_ref().map_or("null", |row| &row.json);
        let mut value = String::with_capacity(
            before.len() + after.len() + self.source.len() + table.name.len() + 200,
        );
        value.extend([r#"{"before":"#, before, r#","after":"#, after, ","]);
        self.checksum
            .with(table.name.as_bytes())
            .with(value.as_bytes());
        value.extend(source);
        value.extend([r#","op":""#, op, &self.trailer]);
        let order = self.count(&table);
        push_integer(&mut value, self.total);
        value.push_str(r#","data_collection_order":"#);
        push_integer(&mut value, order);
        value.push_str("}}");
        // The kinds are the rows' types in Kafka Connect, which only that format has.
        if let Some(before_kind) = before_kind
            && let Some(after_kind) = after_kind
        {
            value = connect::wrap_envelope(&table.topic, before_kind, after_kind, &value);
        }

        if op == "d" {
            self.phase = Phase::Tombstone(table.topic.clone(), key.clone());
        }
        Ok(self.event(op, table.topic.clone(), key, Some(value)))
    }

    /// Counts a data event, and returns its number among those of its table, from 1.
    fn count(&mut self, table: &EventTable) -> u64 {
        let latest = self.counts.get(self.latest);
        if latest.is_none_or(|(name, _)| *name != table.name) {
            self.latest = *self
                .indexes
                .entry(table.name.clone())
                .or_insert(self.counts.len());
            if self.latest == self.counts.len() {
                self.counts.push((table.name.clone(), 0));
            }
        }
        self.total += 1;
        self.counts[self.latest].1 += 1;
        self.counts[self.latest].1
    }
}
