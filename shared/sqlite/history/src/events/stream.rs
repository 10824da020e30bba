//! Chooses the steps that take a consumer from its position to a newer version.

use std::collections::VecDeque;
use std::sync::Arc;

use maniac_base::{Presence, Version};
use maniac_store::{Entry, Snapshot, StoreError};

use super::changes::Changes;
use super::envelope::{Event, EventStep};
use super::format::{Encoding, choose};
use super::position::{Position, StepId, StepOrigin};
use super::publication::Publication;
use super::scan::DatabaseVersion;
use super::selection::TableSelection;
use crate::difference::difference_in_pieces;
use crate::pieces::Pieces;
use crate::{Bookmark, HistoryError, Stream, StreamReader, commit_time, schema_of};

const PRUNED: &str = "the retention has pruned that part of the history";
const DIVERGED: &str =
    "the store has been restored or has lost commits, and no longer has that version";
const FOREIGN: &str = "the position is from another store or branch";
const OTHER_ENCODING: &str = "the earlier events have another format or on_mismatch or time_unit, which omitting the option keeps";
const INCOMPLETE: &str =
    "the consumer has a part of a transaction or snapshot whose other values do not fit";

const REPLACE: &str =
    "The snapshot mode when_needed replaces the consumer's tables with a new snapshot";
const TRUNCATE: &str = "The consumer's rows are unknown, so they cannot be deleted. Start an empty consumer on a new \
    sink. If the consumers apply the operation t, which Flink and Pathway do not, you can instead use the snapshot \
    mode when_needed or always with replace_by (--replace-by) 'truncate'";

/// When a consumer gets a snapshot. The names are those of Debezium's `snapshot.mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotMode {
    /// If it has no position.
    Initial,
    /// If it has no position, or the events cannot continue from there.
    WhenNeeded,
    /// Regardless of its position.
    Always,
    /// If it has no position, and without rows.
    NoData,
}

impl SnapshotMode {
    pub(crate) fn parse(text: &str) -> Result<SnapshotMode, HistoryError> {
        use SnapshotMode::{Always, Initial, NoData, WhenNeeded};
        let modes = [
            ("initial", Initial),
            ("when_needed", WhenNeeded),
            ("always", Always),
            ("no_data", NoData),
        ];
        choose("snapshot", text, &modes)
    }
}

/// How a new snapshot *replaces* what the consumer has, by first removing all of its rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplaceBy {
    /// A transaction deletes them first. That needs the consumer's version.
    Delete,
    /// Each table gets a `t`, which some consumers refuse or ignore.
    Truncate,
}

impl ReplaceBy {
    /// Only the format `stored` truncates by default, because Debezium's consumers do not read it.
    pub(crate) fn parse(text: Option<&str>, encoding: Encoding) -> Result<ReplaceBy, HistoryError> {
        let default = if encoding.is_typed() {
            "delete"
        } else {
            "truncate"
        };
        let text = text.unwrap_or(default);
        choose(
            "replace_by",
            text,
            &[
                ("delete", ReplaceBy::Delete),
                ("truncate", ReplaceBy::Truncate),
            ],
        )
    }
}

/// A step that precedes the next transaction.
#[derive(PartialEq)]
enum PlannedStep {
    /// Changes the selected tables to these.
    Selection(TableSelection),
    Snapshot,
}

/// What a consumer already has.
pub(crate) enum Start {
    /// Nothing.
    Snapshot,
    /// The tables at a version of the branch.
    Version(Version),
    /// The events up to a position.
    Position(Position),
}

/// Iterates over change events. It ends after an error.
pub(crate) struct Events {
    stream: Stream,
    publication: Publication,
    mode: SnapshotMode,
    replace_by: ReplaceBy,
    /// The requested encoding. The publication has the consumer's until its rows are deleted.
    encoding: Encoding,
    /// The newest version to report. Its snapshot keeps it readable during a long iteration.
    end: Arc<Snapshot>,
    /// The version that the consumer has after `step`.
    version: Version,
    step: Option<EventStep>,
    /// If present, it yields the transactions after `version`.
    reader: Option<StreamReader>,
    /// The steps that must be sent before the next transaction.
    planned: VecDeque<PlannedStep>,
    has_failed: bool,
}

fn is_pruned(error: &HistoryError) -> bool {
    matches!(
        error,
        HistoryError::Store(StoreError::HistoryPruned { .. } | StoreError::BeforeHistory { .. })
    )
}

impl Events {
    /// Returns the events after `start`, up to the branch's version `end` or else to its head.
    pub(crate) fn new(
        stream: &Stream,
        publication: Publication,
        start: Start,
        end: Option<Version>,
        mode: SnapshotMode,
        replace_by: ReplaceBy,
    ) -> Result<Events, HistoryError> {
        let (store, branch) = stream.source();
        let snapshot = match end {
            Some(end) => store.snapshot(branch, end)?,
            None => store.newest_snapshot(branch)?.1,
        };
        let mut events = Events {
            stream: stream.clone(),
            encoding: publication.encoding,
            publication,
            mode,
            replace_by,
            end: Arc::new(snapshot),
            version: Version(0),
            step: None,
            reader: None,
            planned: VecDeque::new(),
            has_failed: false,
        };

        // Check the tables that the consumer has not received before.
        let last = events.end.version();
        let already_selected = match &start {
            Start::Position(position) => events
                .publication
                .selection_of(&position.step)
                .unwrap_or_default(),
            _ => TableSelection::default(),
        };
        if already_selected != *events.publication.selection() {
            events.publication.check_selection(
                &*events.stream.schema(last)?,
                last,
                &already_selected,
            )?;
        }

        // Prepare the first step.
        match (start, mode) {
            // A truncation needs no knowledge of what the consumer has, so its position is ignored.
            (_, SnapshotMode::Always) if replace_by == ReplaceBy::Truncate => {
                events.restart(StepOrigin::Replacement)?
            }
            (Start::Snapshot, SnapshotMode::NoData) => events.restart(StepOrigin::Schema)?,
            (Start::Snapshot, _) => events.restart(StepOrigin::Snapshot)?,
            (Start::Version(from), _) if from > last => {
                return Err(HistoryError::Backwards { from, to: last });
            }
            (Start::Version(from), _) => {
                events.version = from;
                if mode == SnapshotMode::Always {
                    events.plan_replacement();
                }
            }
            // Without an explicit end, such a position is lost instead, which `resume` reports.
            (Start::Position(Position { step, .. }), _) if end.is_some() && step.version > last => {
                return Err(HistoryError::Backwards {
                    from: step.version,
                    to: last,
                });
            }
            (Start::Position(position), _) => {
                events.version = position.step.version;
                if let Err(error) = events.resume(position) {
                    events.recover(error)?;
                }
            }
        }
        Ok(events)
    }

    /// Returns the error for a lost position, with the remedy that applies to `replace_by`.
    fn position_lost(&self, reason: &'static str) -> HistoryError {
        let remedy = if self.replace_by == ReplaceBy::Truncate {
            REPLACE
        } else {
            TRUNCATE
        };
        HistoryError::PositionLost {
            version: self.version,
            reason,
            remedy,
        }
    }

    /// Plans to delete all of the consumer's rows, and then to send a new snapshot.
    fn plan_replacement(&mut self) {
        // Deselecting a table deletes its rows. If none is selected, that has already happened.
        if *self.publication.selection() != TableSelection::none() {
            self.planned
                .push_back(PlannedStep::Selection(TableSelection::none()));
        }
        self.planned.push_back(PlannedStep::Snapshot);
    }

    /// Starts a snapshot of the last version, with the requested tables and encoding.
    fn restart(&mut self, origin: StepOrigin) -> Result<(), HistoryError> {
        self.planned.clear();
        self.publication.encoding = self.encoding;
        self.publication.select(self.publication.requested());
        self.begin_snapshot(self.end.clone(), origin)
    }

    /// Starts a new snapshot if the error is a lost position and the mode allows it.
    fn recover(&mut self, error: HistoryError) -> Result<(), HistoryError> {
        let error = if is_pruned(&error) {
            self.position_lost(PRUNED)
        } else {
            error
        };
        let may_truncate =
            self.mode == SnapshotMode::WhenNeeded && self.replace_by == ReplaceBy::Truncate;
        match error {
            HistoryError::PositionLost {
                version, reason, ..
            } if may_truncate => {
                tracing::warn!(
                    version = version.0,
                    reason,
                    "events cannot continue; taking a new snapshot"
                );
                self.restart(StepOrigin::Replacement)
            }
            // The rows that precede a new snapshot cannot be written, so they cannot be deleted
            // either.
            HistoryError::EventMismatch { .. } | HistoryError::EventTimeUnit { .. }
                if self.planned.contains(&PlannedStep::Snapshot) =>
            {
                Err(self.position_lost(INCOMPLETE))
            }
            error => Err(error),
        }
    }

    /// Checks that the position belongs to this history, and skips the delivered events of its
    /// step.
    fn resume(&mut self, Position { step: id, progress }: Position) -> Result<(), HistoryError> {
        let selection = self
            .publication
            .selection_of(&id)
            .ok_or_else(|| self.position_lost(FOREIGN))?;

        // Take up the consumer's tables and encoding, and plan the change to the requested ones.
        // A consumer without any table was interrupted between the deletion and the new snapshot.
        let mut replaces = self.mode == SnapshotMode::Always || selection == TableSelection::none();
        // The requested encoding would write some row differently, so all rows must be replaced.
        if !self.encoding.continues(id.encoding) {
            replaces |=
                self.mode == SnapshotMode::WhenNeeded && self.replace_by == ReplaceBy::Delete;
            if !replaces {
                let version = self.version;
                return Err(HistoryError::PositionLost {
                    version,
                    reason: OTHER_ENCODING,
                    remedy: REPLACE,
                });
            }
            // The deletions must have the keys that the consumer knows, so keep its encoding for
            // them.
            self.publication.encoding = id.encoding;
        }
        let requested = self.publication.select(selection);
        if replaces {
            self.plan_replacement();
        } else if requested != *self.publication.selection() {
            self.planned.push_back(PlannedStep::Selection(requested));
        }

        if id.version > self.end.version() || self.has_diverged(&id)? {
            return Err(self.position_lost(DIVERGED));
        }
        let Some(progress) = progress else {
            // The position is at the end of its step.
            return Ok(());
        };

        // The consumer has a part of the step, so generate that part again, and compare checksums.
        match progress.origin.clone() {
            StepOrigin::Version(from) => {
                self.version = from;
                self.begin_transaction(self.snapshot(id.version)?)?;
            }
            origin => self.begin_snapshot(self.snapshot(id.version)?, origin)?,
        }
        if let Some(step) = &mut self.step
            && self.version == id.version
        {
            while step.progress().events < progress.events {
                if step.next(&mut self.publication)?.is_none() {
                    break;
                }
            }
            if step.progress() == progress {
                return Ok(());
            }
        }
        Err(self.position_lost("the delivered part of its transaction differs from the store's"))
    }

    /// Returns true if the branch has another transaction at the step's version, or none.
    fn has_diverged(&self, id: &StepId) -> Result<bool, HistoryError> {
        let (store, branch) = self.stream.source();
        let bookmark = Bookmark {
            store: store.id(),
            branch,
            version: id.version,
            // A position has the time 0 if the commit's entry had been pruned.
            time_ms: (id.time_ms != 0).then_some(id.time_ms),
        };
        match bookmark.find_in(store)? {
            // The commit's time cannot be compared, so require only that the branch has that
            // version.
            Presence::Unknown => Ok(self.snapshot(id.version)?.version() != id.version),
            presence => Ok(presence != Presence::Present),
        }
    }

    fn commit_time(&self, version: Version) -> Result<Option<i64>, HistoryError> {
        let (store, branch) = self.stream.source();
        commit_time(store, branch, version)
    }

    fn snapshot(&self, version: Version) -> Result<Arc<Snapshot>, HistoryError> {
        if version == self.end.version() {
            Ok(self.end.clone())
        } else {
            self.stream.snapshot(version).map(Arc::new)
        }
    }

    /// Makes the changes the current step. `time_ms` is `None` if the commit's entry has been
    /// pruned.
    fn begin(
        &mut self,
        version: Version,
        time_ms: Option<i64>,
        origin: StepOrigin,
        changes: Changes,
    ) {
        let id = self.publication.step_id(version, time_ms.unwrap_or(0));
        let time_ms = time_ms.unwrap_or_else(|| self.end.store().now_ms());
        self.step = Some(EventStep::new(
            &self.publication,
            &id,
            time_ms,
            origin,
            changes,
        ));
        self.version = version;
    }

    /// Starts a step that reads its rows from one snapshot.
    fn begin_snapshot(
        &mut self,
        snapshot: Arc<Snapshot>,
        origin: StepOrigin,
    ) -> Result<(), HistoryError> {
        let version = snapshot.version();
        let schema = schema_of(&snapshot)?;
        let state = DatabaseVersion { snapshot, schema };
        let changes = match &origin {
            StepOrigin::Selection { previous, has_rows } => {
                Changes::of_selection(&self.publication, &state, previous, *has_rows)
            }
            origin => Changes::of_snapshot(&mut self.publication, &state, origin),
        };
        self.reader = None;
        self.begin(version, self.commit_time(version)?, origin, changes);
        Ok(())
    }

    /// Changes the consumer's tables at the version that it has.
    fn begin_selection(&mut self, requested: TableSelection) -> Result<(), HistoryError> {
        let previous = self.publication.select(requested);
        let has_rows = self.mode != SnapshotMode::NoData;
        self.begin_snapshot(
            self.snapshot(self.version)?,
            StepOrigin::Selection { previous, has_rows },
        )
    }

    /// Starts the next transaction. There is one up to `limit`.
    ///
    /// The difference of two snapshots replaces transactions that were pruned, or that left a table
    /// unreadable.
    fn begin_transaction(&mut self, limit: Arc<Snapshot>) -> Result<(), HistoryError> {
        let mut reader = match self.reader.take() {
            Some(reader) => reader,
            // The consumer has this version, so its tables need not be checked for readability.
            None => self.stream.follow(self.version)?.assume_readable(),
        };
        let mut deferred = None;
        loop {
            let (entry, pieces) = match reader.next_in_pieces() {
                Some(Ok((entry, pieces))) if entry.version <= limit.version() => (entry, pieces),
                Some(Err(error)) if is_pruned(&error) => return self.begin_difference(limit),
                Some(Err(error)) => return Err(error),
                // No usable transaction is left up to the limit.
                _ => return Err(deferred.unwrap_or_else(|| self.position_lost(DIVERGED))),
            };
            if let Some(unreadable) = entry.unreadable.first() {
                // Skip the transaction. It is an error only if no later one repairs the table.
                let what = match &unreadable.table {
                    Some(name) => format!("table {name}"),
                    None => "the database".into(),
                };
                let version = entry.version;
                let reason = unreadable.reason.clone();
                deferred.get_or_insert(HistoryError::EventsDeferred {
                    version,
                    what,
                    reason,
                });
            } else if deferred.is_some() || entry.base > self.version || entry.reaches != entry.base
            // The entry does not cover exactly the step from the consumer's version: transactions
            // were skipped, or it also has the changes of a table that was unreadable earlier.
            {
                return self.begin_difference(self.snapshot(entry.version)?);
            } else {
                self.reader = Some(reader);
                return self.begin_entry(&entry, pieces);
            }
        }
    }

    /// Starts the transaction of one log entry, whose row changes are `pieces`.
    fn begin_entry(&mut self, entry: &Entry, pieces: Pieces) -> Result<(), HistoryError> {
        // The older version is needed only if the schema has changed.
        let (before, schema) = match self.stream.schema_change(entry)? {
            Some(change) => (
                Some(DatabaseVersion {
                    snapshot: self.snapshot(self.version)?,
                    schema: change.before,
                }),
                change.after,
            ),
            None => (None, self.stream.schema(entry.version)?),
        };
        let after = DatabaseVersion {
            snapshot: self.snapshot(entry.version)?,
            schema,
        };
        let changes =
            Changes::of_transaction(&mut self.publication, before.as_ref(), after, pieces);
        self.begin(
            entry.version,
            Some(entry.time_ms),
            StepOrigin::Version(self.version),
            changes,
        );
        Ok(())
    }

    /// Starts one transaction with the net changes from the consumer's version to `newer`.
    fn begin_difference(&mut self, newer: Arc<Snapshot>) -> Result<(), HistoryError> {
        let state = |snapshot: Arc<Snapshot>| {
            schema_of(&snapshot).map(|schema| DatabaseVersion { snapshot, schema })
        };
        let version = newer.version();
        let before = state(self.snapshot(self.version)?)?;
        let after = state(newer)?;
        let (_, pieces) = difference_in_pieces(&before.snapshot, &after.snapshot)?;
        let changes = Changes::of_transaction(&mut self.publication, Some(&before), after, pieces);
        self.begin(
            version,
            self.commit_time(version)?,
            StepOrigin::Version(self.version),
            changes,
        );
        Ok(())
    }

    /// Returns the next event, and starts further steps as needed. Returns `None` at the end.
    fn read(&mut self) -> Result<Option<Event>, HistoryError> {
        loop {
            let next = match &mut self.step {
                Some(step) => step.next(&mut self.publication),
                None => Ok(None),
            };
            let begun = match next {
                Ok(Some(event)) => return Ok(Some(event)),
                Err(error) => Err(error),
                Ok(None) => match self.planned.pop_front() {
                    Some(PlannedStep::Selection(requested)) => self.begin_selection(requested),
                    Some(PlannedStep::Snapshot) => self.restart(StepOrigin::Snapshot),
                    None if self.version >= self.end.version() => return Ok(None),
                    None => self.begin_transaction(self.end.clone()),
                },
            };
            if let Err(error) = begun {
                self.recover(error)?;
            }
        }
    }
}

impl Iterator for Events {
    type Item = Result<Event, HistoryError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_failed {
            return None;
        }
        let event = self.read();
        self.has_failed = event.is_err();
        event.transpose()
    }
}
