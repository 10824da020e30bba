//! Reads the events of one branch, and sends them to a sink in batches.

use std::path::PathBuf;
use std::time::Duration;

use maniac_base::Kind;
use serde_json::{Value, json};
use sqlite_maniac::rusqlite::{self, Row};

use super::destination::Destination;
use super::progress::PublisherProgress;
use super::sink::{Event, Sink, SinkState};
use crate::args::{Publish, Selection};
use crate::context::{Context, Session};
use crate::failure::{Failure, Result};
use crate::signals;

/// A batch ends with the transaction that gives it this many events.
const BATCH_EVENTS: usize = 1_000;
/// A larger transaction is divided into batches of this many events or bytes.
const MAX_BATCH_EVENTS: usize = 10_000;
const MAX_BATCH_BYTES: usize = 8 << 20;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// With `--once`, the publisher fails after this many retries in which it has sent nothing.
const MAX_RETRIES_ONCE: usize = 10;

pub(crate) struct Publisher<'a> {
    args: &'a Publish,
    session: Session,
    /// The store's directory.
    store: PathBuf,
    name: String,
    /// A JSON array.
    tables: Option<String>,
    /// The snapshot mode of the next query.
    mode: &'a str,
    /// The position of the sink's last event.
    position: Option<String>,
    /// The newest version whose events have been read.
    version: i64,
    progress: PublisherProgress,
    /// True once another publisher has taken the sink from this one.
    pub is_fenced: bool,
}

impl<'a> Publisher<'a> {
    /// Opens the store. `position` is the one that an earlier attempt with this `progress` has
    /// reached.
    pub(crate) fn open(
        context: &Context,
        args: &'a Publish,
        progress: PublisherProgress,
        position: Option<String>,
    ) -> Result<Self> {
        let selection = Selection {
            branch: args.branch.clone(),
            at: None,
        };
        let session = context.open(&args.store, &selection)?;
        // Record the plain file's commits in this session, in case no other process does.
        if args.store.is_file() && args.branch.as_ref().is_none_or(|branch| branch == "main") {
            session.follow(&args.store)?;
        }

        let tables = if args.all_tables {
            Some("*".to_owned())
        } else if args.tables.is_empty() {
            None
        } else {
            Some(json!(args.tables).to_string())
        };
        // The first event is on the topic NAME.transaction. Reading it also checks the name.
        let topic = session.value(
            "SELECT topic FROM maniac_events WHERE name = ? AND snapshot = 'no_data'",
            [&args.name],
        )?;
        let name = topic
            .as_str()
            .and_then(|topic| topic.split('.').next())
            .unwrap_or_default()
            .to_owned();
        let store = session
            .value("SELECT path FROM maniac_store", [])?
            .as_str()
            .unwrap_or_default()
            .into();
        let mode = args.snapshot.as_deref().unwrap_or("initial");
        Ok(Publisher {
            args,
            session,
            store,
            name,
            tables,
            mode,
            position,
            version: 0,
            progress,
            is_fenced: false,
        })
    }

    pub(crate) fn into_position(self) -> Option<String> {
        self.position
    }

    /// Publishes until a signal or a lasting failure, or with `--once` up to the head.
    pub(crate) fn run(&mut self, destination: &Destination) -> Result {
        let mut retries = 0;
        loop {
            let sent = self.progress.counters().events;
            let Err(failure) = self.attempt(destination) else {
                return Ok(());
            };
            // Count only the retries since the last progress.
            if self.progress.counters().events > sent {
                retries = 0;
            }
            retries += 1;

            // A broker may come back, and a full disk may be cleared. Other failures are final.
            let is_retriable = match destination {
                Destination::Broker(_) => failure.is(Kind::Unavailable),
                Destination::File(_) => failure.is(Kind::Full) && !self.args.once,
                Destination::Stdout => false,
            };
            if !is_retriable || (self.args.once && retries > MAX_RETRIES_ONCE) {
                return Err(failure);
            }
            self.progress.fail(&failure, "retrying");
            signals::sleep(RETRY_DELAY)?;
        }
    }

    /// Publishes through one connection.
    fn attempt(&mut self, destination: &Destination) -> Result {
        let mut sink = self.connect(destination)?;
        if self.args.once {
            return self.send_pending(&mut *sink);
        }
        let was_connected = std::mem::replace(&mut self.progress.counters().is_connected, true);
        if !was_connected {
            self.progress.log(
                "info",
                &format!("publishing {} to {destination}", self.name),
            );
        }
        loop {
            self.send_pending(&mut *sink)?;
            self.wait()?;
        }
    }

    /// Opens the sink, and takes the position from it.
    fn connect(&mut self, destination: &Destination) -> Result<Box<dyn Sink>> {
        let (sink, state) = destination.open(&self.name, &self.store)?;
        let has_published = self.progress.counters().events > 0;
        if let SinkState::Rotated { record, .. } = &state
            && self.position.is_none()
        {
            let message = format!(
                "{destination} is new, and continues its predecessor. To start over, delete it and {}",
                record.display()
            );
            self.progress.log("info", &message);
        }

        self.position = match resume_point(self.args, state, self.position.clone(), has_published) {
            Resume::After(position) => position,
            Resume::Snapshot => {
                self.mode = "always";
                // The snapshot takes its format from the position.
                self.position.take()
            }
            Resume::Lost => {
                let message = format!(
                    "{destination} has deleted the last event of {}, which had the position. Give --after with the \
                     position that the consumers have reached, or --snapshot when_needed --replace-by truncate for a \
                     new snapshot if they apply the operation t",
                    self.name
                );
                return Err(Failure::new(Kind::NotFound, message));
            }
        };
        Ok(sink)
    }

    /// Sends the events up to the head.
    fn send_pending(&mut self, sink: &mut dyn Sink) -> Result {
        // The two NULLs leave the last version open, and select the session's branch.
        const EVENTS: &str = "SELECT version, op, topic, key, value, position FROM maniac_events(?, NULL, NULL, ?, ?, ?, ?, ?, ?, ?)";
        let Publisher {
            args,
            session,
            name,
            tables,
            mode,
            position,
            version,
            progress,
            is_fenced,
            ..
        } = self;
        let explain = |error| session.explain(error);
        // The version is 0 until the first query, which reads at least up to the current head.
        if *version == 0 {
            *version = session.head()?;
        }

        let mut statement = session
            .connection()
            .prepare_cached(EVENTS)
            .map_err(explain)?;
        // A position begins with `e2:` and includes its format, unlike the version, time or tag
        // that `--after` may give. Pass the default format only if there is no such position.
        let has_format = position
            .as_ref()
            .is_some_and(|text| text.starts_with("e2:"));
        let format = match &args.format {
            Some(format) => Some(format.as_str()),
            None if has_format => None,
            None => Some("connect"),
        };
        let mut rows = statement
            .query((
                &*position,
                &*name,
                &*tables,
                *mode,
                format,
                &args.on_mismatch,
                &args.time_unit,
                &args.replace_by,
            ))
            .map_err(explain)?;

        let mut flush = |batch: &mut Batch| -> Result {
            let Some(last) = batch.events.last() else {
                return Ok(());
            };
            let last_position = last.position.clone();
            let count = batch.events.len();
            if let Err(failure) = sink.send(std::mem::take(&mut batch.events)) {
                // A sink reports `Busy` only if another publisher has taken it over.
                *is_fenced = failure.is(Kind::Busy);
                return Err(failure);
            }
            batch.bytes = 0;
            *position = Some(last_position);
            progress.counters().events += count;
            progress.counters().version = Some(batch.complete_version);
            // The snapshot has begun, so later queries must not start another.
            if *mode == "always" {
                *mode = "when_needed";
            }
            progress.recover();
            Ok(())
        };

        let mut batch = Batch::default();
        let outcome = loop {
            let row = match rows
                .next()
                .and_then(|row| row.map(EventRow::read).transpose())
            {
                Ok(Some(row)) => row,
                Ok(None) => break Ok(()),
                Err(error) => break Err(explain(error)),
            };
            *version = row.version.max(*version);
            // Until a batch is confirmed, report the version before the first event that is
            // pending.
            if batch.events.is_empty() {
                progress
                    .counters()
                    .version
                    .get_or_insert(0.max(row.version - 1));
            }
            // A batch preferably ends with a transaction, so the lower limit applies only there.
            let max_events = if row.ends_version {
                BATCH_EVENTS
            } else {
                MAX_BATCH_EVENTS
            };
            batch.push(row);
            if batch.events.len() >= max_events || batch.bytes >= MAX_BATCH_BYTES {
                flush(&mut batch)?;
            }
        };

        // The events before an error are valid, so send them before reporting it.
        flush(&mut batch)?;
        outcome?;
        progress.counters().version = Some(*version);
        Ok(())
    }

    /// Waits for a commit. Meanwhile it reports the problems of a followed file.
    fn wait(&mut self) -> Result {
        loop {
            signals::check()?;
            // SQLite has resolved the links in the path, so the connection cannot notice that one
            // of them has changed. Check that here.
            if let Ok(path) = self.args.store.canonicalize()
                && path.is_dir()
                && path != self.store
            {
                let message = format!(
                    "{} now leads to another store: open it again",
                    self.args.store.display()
                );
                return Err(Failure::new(Kind::NotFound, message));
            }

            let explain = |error| self.session.explain(error);
            let statement = self
                .session
                .connection()
                .prepare_cached("SELECT maniac_wait_commit(?, '1 second')");
            let head: i64 = statement
                .and_then(|mut statement| statement.query_row([self.version], |row| row.get(0)))
                .map_err(explain)?;
            if head > self.version {
                self.version = head;
                return Ok(());
            }

            if let Value::String(error) = self
                .session
                .value("SELECT max(last_error) FROM maniac_capture", [])?
            {
                self.progress
                    .fail(&Failure::new(Kind::Unavailable, error), "waiting");
            } else {
                self.progress.recover();
            }
        }
    }
}

/// Where a publisher continues.
#[derive(Debug, PartialEq)]
pub(crate) enum Resume {
    /// After this position, or from the beginning if there is none.
    After(Option<String>),
    /// With a new snapshot, because the position is lost.
    Snapshot,
    /// Nowhere: the position is lost, and continuing could skip events.
    Lost,
}

/// Decides where to continue in a sink. `reached` is the position that this publisher has reached.
pub(crate) fn resume_point(
    args: &Publish,
    state: SinkState,
    reached: Option<String>,
    has_published: bool,
) -> Resume {
    // The consumers' rows are unknown without a position, so they cannot be deleted. A new snapshot
    // is then possible only if it truncates.
    let truncates = match &args.replace_by {
        Some(operation) => operation == "truncate",
        None => args.format.as_deref() == Some("stored"),
    };
    match state {
        SinkState::At(position) | SinkState::Rotated { position, .. } => {
            Resume::After(Some(position))
        }
        // A sink that is empty although this publisher has written to it has lost those events.
        SinkState::Empty if !has_published => Resume::After(args.after.clone()),
        // The sink has deleted its last event, but this publisher still knows that position.
        SinkState::Expired if has_published => Resume::After(reached),
        SinkState::Expired if args.after.is_some() => Resume::After(args.after.clone()),
        _ if truncates && matches!(args.snapshot.as_deref(), Some("when_needed" | "always")) => {
            Resume::Snapshot
        }
        _ => Resume::Lost,
    }
}

/// A row of the query for events.
struct EventRow {
    version: i64,
    /// True if the event is the last one of its version.
    ends_version: bool,
    event: Event,
}

impl EventRow {
    fn read(row: &Row<'_>) -> rusqlite::Result<EventRow> {
        // The operation `end` closes a transaction, and `heartbeat` stands for a version that
        // changes no published table.
        let ends_version = matches!(row.get_ref(1)?.as_bytes(), Ok(b"end" | b"heartbeat"));
        Ok(EventRow {
            version: row.get(0)?,
            ends_version,
            event: Event {
                topic: row.get(2)?,
                key: row.get(3)?,
                value: row.get(4)?,
                position: row.get(5)?,
            },
        })
    }
}

/// The events that have been read but not sent.
#[derive(Default)]
struct Batch {
    events: Vec<Event>,
    /// The total size of their values.
    bytes: usize,
    /// The newest version that has no events after these.
    complete_version: i64,
}

impl Batch {
    fn push(&mut self, row: EventRow) {
        self.bytes += row.event.value.as_ref().map_or(0, String::len);
        self.complete_version = if row.ends_version {
            row.version
        } else {
            row.version - 1
        };
        self.events.push(row.event);
    }
}
