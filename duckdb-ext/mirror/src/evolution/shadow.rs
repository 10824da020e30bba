//! Builds a [`Shadow`] in short transactions between batches.
//!
//! Its phases are: fill from a snapshot, catch up with the mirror, verify against the source, and
//! catch up again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::Version;
use maniac_duckdb_host::{self as host, Session};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{MirrorTable, OnMismatch};
use maniac_model::source::{Commit, Extent, Reader, Row, Source, TableChange};
use maniac_model::sql::{Name, Sql, sql};
use maniac_sink::netting::{Net, NetTable, net};
use maniac_sink::upsert::Outcome;
use maniac_sink::{Changes, Connection, OldRows, Operation, RowsJob, Sink, repairs};

use crate::audit::compare::digest;
use crate::convert::rejects::{Rejects, Resolution, make_fit};
use crate::convert::transform::{reject_failed_rows, transform};
use crate::convert::whole_rows::{Patches, complete};
use crate::execute::copy::{InsertionOrder, prefer_order, widen};

/// A step reads for about this long, and at most one DuckDB row group.
const STEP_DURATION: Duration = Duration::from_millis(50);
const MAX_ROWS: usize = 122_880;
/// If one transaction changes more bytes of the table than this, the shadow table is reloaded
/// instead of updated incrementally.
const MAX_FOLLOWED_BYTES: u64 = 64 << 20;

/// A table that has an evolution's new mapping, and will replace the live table. It has a version
/// of its own.
pub(crate) struct Shadow {
    pub table: MirrorTable,
    /// The version that the shadow contains or is being filled from.
    pub version: Version,
    /// The source rows read by the current fill or verification.
    pub rows_read: u64,
    phase: Phase,
    /// The source's rows at `version` that the fill or the verification has yet to read.
    reader: Option<Box<dyn Reader>>,
    source: Arc<dyn Source>,
    on_mismatch: OnMismatch,
}

/// All that one step starts from. A lake repeats a transaction that has lost to another writer, so
/// each attempt of a step must start from the same state and write the same rows.
pub(crate) struct StepInput {
    table: MirrorTable,
    version: Version,
    phase: Phase,
    /// The next rows of a fill or a verification. None are left at the end of the table.
    rows: NetTable,
}

#[derive(Clone, Copy)]
enum Phase {
    /// The table must be created, or recreated.
    Empty,
    /// The rows of the shadow's version are being copied.
    Filling,
    /// Commits are being applied until the shadow has the mirror's version.
    Following { is_checked: bool },
    /// The source's rows are being read again and added to the checksum.
    Checking(Checksum),
}

/// A summary of rows that does not depend on their order.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Checksum {
    rows: u128,
    hash_sum: u128,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum StepOutcome {
    /// The table was created, or rows were written or only read.
    Advanced,
    /// The shadow is verified and has the mirror's version.
    Ready,
    /// The source table's changes cannot be applied row by row, so a new shadow is needed.
    Outdated,
}

impl Shadow {
    /// Creates a shadow. `exists` says that its table already has the rows of `version`.
    pub(crate) fn new(
        table: MirrorTable,
        version: Version,
        exists: bool,
        source: Arc<dyn Source>,
        on_mismatch: OnMismatch,
    ) -> Shadow {
        let phase = if exists {
            Phase::Following { is_checked: false }
        } else {
            Phase::Empty
        };
        Shadow {
            table,
            version,
            rows_read: 0,
            phase,
            reader: None,
            source,
            on_mismatch,
        }
    }

    pub(crate) fn phase_name(&self) -> &'static str {
        match self.phase {
            Phase::Empty | Phase::Filling => "Filling",
            Phase::Following { .. } => "CatchingUp",
            Phase::Checking(..) => "Checking",
        }
    }

    /// Reads the source's rows for the next step, before its transaction begins.
    pub(crate) fn prepare_step(&mut self) -> Result<StepInput> {
        let mut rows = NetTable::default();
        // The reader holds a snapshot of the source, so it is dropped once its phase has ended.
        if let Some(mut reader) = self.reader.take()
            && matches!(self.phase, Phase::Filling | Phase::Checking(_))
        {
            rows = self.read(&mut *reader)?;
            self.reader = Some(reader);
        }
        Ok(StepInput {
            table: self.table.clone(),
            version: self.version,
            phase: self.phase,
            rows,
        })
    }

    /// Runs one step in the current transaction. `applied` is the mirror's version. If the
    /// transaction is rolled back, the step must be repeated with the same `input`, or the shadow
    /// must be discarded.
    pub(crate) fn step(
        &mut self,
        input: &StepInput,
        sink: &mut Sink,
        rejects: &mut Rejects,
        applied: Version,
    ) -> Result<StepOutcome> {
        // An earlier attempt may have widened a column, or advanced the version.
        self.table = input.table.clone();
        self.version = input.version;
        // A step that sets no phase restarts the shadow.
        self.phase = Phase::Empty;
        match input.phase {
            Phase::Empty => {
                rejects.delete(sink.connection(), &self.table.name)?;
                // An earlier attempt may have left a table with this name.
                sink.execute(Operation::Drop(&self.table.name, OldRows::Valid))?;
                sink.execute(Operation::Create(
                    &self.table,
                    &self.source.scan(self.version, &self.table.source)?,
                ))?;
                self.start_reading()?;
                self.phase = Phase::Filling;
                Ok(StepOutcome::Advanced)
            }
            Phase::Filling => self.fill(sink, rejects, input.rows.clone()),
            Phase::Following { is_checked } => self.follow(sink, rejects, applied, is_checked),
            Phase::Checking(checksum) => {
                self.check(sink.connection(), input.rows.clone(), checksum)?;
                Ok(StepOutcome::Advanced)
            }
        }
    }

    /// Starts to read all rows of the source table at the shadow's version.
    fn start_reading(&mut self) -> Result<()> {
        self.rows_read = 0;
        let all_columns: Vec<usize> = (0..self.table.columns.len()).collect();
        let scan = self.source.scan(self.version, &self.table.source)?;
        self.reader = Some(scan.reader(&all_columns));
        Ok(())
    }

    /// Reads the rows for one step. An empty result marks the end of the table.
    fn read(&mut self, reader: &mut dyn Reader) -> Result<NetTable> {
        let began = Instant::now();
        let mut changes = Vec::new();
        reader.read_while(&mut |rows| {
            for n in 0..rows.len() {
                let row: Row = (0..self.table.columns.len())
                    .map(|column| rows.value(n, column).into_owned())
                    .collect();
                let key = self
                    .table
                    .key
                    .iter()
                    .map(|index| row[*index].clone())
                    .collect();
                changes.push((key, Net::Insert(row)));
            }
            changes.len() < MAX_ROWS && began.elapsed() < STEP_DURATION
        })?;
        self.rows_read += changes.len() as u64;
        Ok(NetTable {
            changes,
            ..NetTable::default()
        })
    }

    /// Applies the mismatch policy. Returns false if it has widened a column, in which case the
    /// table must be recreated.
    fn resolve_mismatches(
        &mut self,
        sink: &mut Sink,
        rejects: &mut Rejects,
        changes: &mut NetTable,
    ) -> Result<bool> {
        let Connection {
            session, target, ..
        } = sink.connection();
        let resolution = rejects.resolve_mismatches(
            sink.connection(),
            &self.table,
            changes,
            self.on_mismatch,
            self.version,
        )?;
        let Resolution::Widen(columns) = resolution else {
            return Ok(true);
        };
        widen(
            session,
            target,
            &*self.source,
            self.version,
            &mut self.table,
            &columns,
            self.on_mismatch,
        )?;
        Ok(false)
    }

    /// Copies the next rows into the shadow, and ends the phase after the last. If a column had to
    /// be widened, it sets no phase, so that the shadow starts over.
    fn fill(
        &mut self,
        sink: &mut Sink,
        rejects: &mut Rejects,
        mut rows: NetTable,
    ) -> Result<StepOutcome> {
        if rows.changes.is_empty() {
            // DuckDB cannot rename a table with indexes, so the swap sorts and indexes it.
            if !self.table.has_indexes() {
                self.sort(sink.connection())?;
                sink.execute(Operation::FinishLoad(&self.table, self.rows_read))?;
            }
            self.phase = Phase::Following { is_checked: false };
        } else if self.resolve_mismatches(sink, rejects, &mut rows)? {
            let Connection {
                session, target, ..
            } = sink.connection();
            let table = &self.table;
            let job = RowsJob::take(&self.table, &mut rows);
            reject_failed_rows(
                sink.connection(),
                table,
                rejects,
                self.on_mismatch,
                self.version,
                &|| Ok(job.register(session)),
            )?;
            let (_handle, from) = job.register(session);
            let fill = sql!(
                "INSERT INTO {} FROM {}",
                target.table(&table.name),
                table.rows_of(&from)
            );
            sink.fill(table, &fill)?;
            self.phase = Phase::Filling;
        }
        Ok(StepOutcome::Advanced)
    }

    /// Sorts the rows as the mapping asks, unless the sink sorts them itself.
    fn sort(&self, connection: &Connection) -> Result<()> {
        let Connection {
            session, target, ..
        } = connection;
        // The clause is `None` if the mapping has no `sort_by`.
        let order = self
            .table
            .projection
            .as_ref()
            .and_then(|projection| projection.order());
        let Some(order) = order else {
            return Ok(());
        };
        if target.is_lake() {
            return Ok(());
        }
        let name = target.table(&self.table.name);
        prefer_order(session, InsertionOrder::Preserved)?;
        session.run(&sql!(
            "CREATE OR REPLACE TABLE {name} AS FROM {name}{order}"
        ))?;
        Ok(())
    }

    /// Applies the next commits to the shadow. Once it has the mirror's version, starts its
    /// verification, or reports that it is ready.
    fn follow(
        &mut self,
        sink: &mut Sink,
        rejects: &mut Rejects,
        applied: Version,
        is_checked: bool,
    ) -> Result<StepOutcome> {
        let (commits, is_caught_up) = self.commits(applied)?;

        // Give up if the commits alter the table or do not contain its changes row by row.
        let is_source_table = |name: &Name| *name == self.table.source;
        let alters_table = |change: &TableChange| {
            change.before.as_ref().is_some_and(is_source_table)
                || change
                    .after
                    .as_ref()
                    .is_some_and(|after| is_source_table(&after.name))
        };
        let mut schema_changes = commits
            .iter()
            .flat_map(|commit| commit.schema.as_deref().unwrap_or_default());
        if schema_changes.any(alters_table) {
            return Ok(StepOutcome::Outdated);
        }
        // A commit beyond the mirror's version stands for several, and cannot be applied in part.
        let is_unclear = |commit: &Commit| commit.unreadable.is_some() || commit.version > applied;
        if commits
            .iter()
            .any(|commit| is_unclear(commit) || commit.unfollowed().any(is_source_table))
        {
            return Ok(StepOutcome::Outdated);
        }

        let changes = net(&commits)
            .into_iter()
            .find(|(table, _)| is_source_table(table));
        self.version = match commits.last() {
            Some(last) if !is_caught_up => last.version,
            _ => applied,
        };
        if let Some((_, mut changes)) = changes {
            // An update has only its changed columns, so read the others from the source.
            complete(
                &*self.source,
                &self.table,
                Patches::in_storage(sink.storage(&self.table.name)),
                &mut changes,
                self.version,
            )?;
            // A column was widened. The phase stays `Empty`, so the shadow starts over.
            if !self.resolve_mismatches(sink, rejects, &mut changes)? {
                return Ok(StepOutcome::Advanced);
            }
            // The handle keeps the mapped rows available until they are written.
            let _handle = transform(
                sink.connection(),
                &self.table,
                rejects,
                &mut changes,
                self.on_mismatch,
                self.version,
            )?;
            let outcome = sink.write(&self.table, Changes::All(&changes))?;
            if outcome == Outcome::Diverged {
                repairs::report(
                    sink.target(),
                    &self.table.name,
                    "a batch has found wrong rows",
                );
            }
            if outcome != Outcome::Applied {
                return Err(Error::source(format!(
                    "the rows of {} do not match the source",
                    self.table.name
                )));
            }
        }

        self.phase = if is_caught_up && !is_checked {
            self.start_reading()?;
            Phase::Checking(Checksum::default())
        } else {
            Phase::Following { is_checked }
        };
        Ok(if is_caught_up && is_checked {
            StepOutcome::Ready
        } else {
            StepOutcome::Advanced
        })
    }

    /// Returns the commits for one step, and whether they reach the mirror's version.
    fn commits(&self, applied: Version) -> Result<(Vec<Commit>, bool)> {
        let name = self.table.source.clone();
        let is_source_table = Arc::new(move |table: &str, _: bool| name == table);
        let began = Instant::now();
        let mut commits = Vec::new();
        let mut stream = self.source.commits(self.version, is_source_table.clone())?;
        // The changes of other tables are not decoded. The filter ignores its second argument,
        // which says whether a table is virtual.
        let mut needs_rows = |_, table: &str, extent: Extent| {
            is_source_table(table, false) && extent.bytes <= MAX_FOLLOWED_BYTES
        };
        while let Some(commit) = stream.next(&mut needs_rows)? {
            if commit.first > applied {
                break;
            }
            let is_last = commit.version >= applied;
            commits.push(commit);
            if is_last || began.elapsed() >= STEP_DURATION {
                return Ok((commits, is_last));
            }
        }
        Ok((commits, true))
    }

    /// Adds the next source rows to the checksum. After the last, compares it with the shadow's.
    fn check(
        &mut self,
        connection: &Connection,
        mut rows: NetTable,
        expected: Checksum,
    ) -> Result<()> {
        let Connection {
            session, target, ..
        } = connection;
        if !rows.changes.is_empty() {
            // Round or remove the values that do not fit their columns, as the fill has done.
            make_fit(&self.table, &mut rows, self.on_mismatch);
            let (_handle, from) = RowsJob::take(&self.table, &mut rows).register(session);
            let more = self.checksum(session, &self.table.rows_of(&from))?;
            let expected = Checksum {
                rows: expected.rows + more.rows,
                hash_sum: expected.hash_sum + more.hash_sum,
            };
            self.phase = Phase::Checking(expected);
            return Ok(());
        }

        let actual = self.checksum(session, &target.table(&self.table.name))?;
        if actual != expected {
            let name = &self.table.name;
            let version = self.version;
            repairs::report(target, name, "it differs from its source");
            return Err(Error::source(format!(
                "the {} rows of {name} are not the {} that the source has at version {version}",
                actual.rows, expected.rows
            )));
        }
        self.phase = Phase::Following { is_checked: true };
        Ok(())
    }

    /// Computes the checksum of the rows of a FROM item.
    fn checksum(&self, session: &Session, rows: &Sql) -> Result<Checksum> {
        let mut row = host::Row::from(session.query(&digest(&self.table, rows))?.concat());
        Ok(Checksum {
            rows: row.get()?,
            // The sum over no rows is NULL.
            hash_sum: row.optional()?.unwrap_or(0),
        })
    }
}
