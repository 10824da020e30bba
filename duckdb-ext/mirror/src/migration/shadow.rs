//! Builds a shadow table, which has a new mapping and will replace a live table. The shadow has its
//! own version, and advances in short transactions between batches.
//!
//! Its phases are: fill from a snapshot, catch up with the mirror, verify against the source, and
//! catch up again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::Version;
use maniac_duckdb_host::Session;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{MirrorTable, OnMismatch};
use maniac_model::source::{Commit, Reader, Row, Source};
use maniac_model::sql::{Sql, sql};
use maniac_sink::netting::{Net, NetTable, net};
use maniac_sink::upsert::Outcome;
use maniac_sink::{Connection, RowsJob, Sink};

use crate::audit::compare::digest;
use crate::load::copy::{prefer_order, widen};
use crate::load::rejects::{Rejects, Resolution, make_fit};
use crate::load::transform::{reject_failed_rows, transform};
use crate::load::whole_rows::complete;

/// A step reads for about this long, and at most one DuckDB row group.
const STEP_DURATION: Duration = Duration::from_millis(50);
const MAX_ROWS: usize = 122_880;
/// If one transaction changes more bytes of the table than this, the shadow table is reloaded
/// instead of updated incrementally.
const MAX_FOLLOWED_BYTES: u64 = 64 << 20;

pub(crate) struct Shadow {
    pub table: MirrorTable,
    /// The version that the shadow contains or is being filled from.
    pub version: Version,
    /// The source rows read by the current fill or verification.
    pub rows_read: u64,
    phase: Phase,
    source: Arc<dyn Source>,
    on_mismatch: OnMismatch,
}

enum Phase {
    /// The table must be created, or recreated.
    Empty,
    Filling(Box<dyn Reader>),
    Following {
        is_checked: bool,
    },
    Checking(Box<dyn Reader>, Checksum),
}

/// A row count and the sum of the rows' hashes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Checksum(u128, u128);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum StepOutcome {
    /// Rows were written, or only read.
    Advanced,
    /// The shadow table was created.
    Created,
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
            source,
            on_mismatch,
        }
    }

    pub(crate) fn phase_name(&self) -> &'static str {
        match self.phase {
            Phase::Empty | Phase::Filling(_) => "Filling",
            Phase::Following { .. } => "CatchingUp",
            Phase::Checking(..) => "Checking",
        }
    }

    /// Runs one step in the current transaction. `applied` is the mirror's version. After a
    /// failure, the shadow must be discarded.
    pub(crate) fn step(
        &mut self,
        sink: &mut dyn Sink,
        rejects: &mut Rejects,
        applied: Version,
    ) -> Result<StepOutcome> {
        // A step that sets no phase restarts the shadow.
        match std::mem::replace(&mut self.phase, Phase::Empty) {
            Phase::Empty => {
                rejects.delete(sink.connection(), &self.table.name)?;
                sink.drop_table(&self.table.name, true)?;
                sink.create_table(
                    &self.table,
                    &self.source.scan(self.version, &self.table.source)?,
                )?;
                self.phase = Phase::Filling(self.reader()?);
                Ok(StepOutcome::Created)
            }
            Phase::Filling(reader) => self.fill(sink, rejects, reader),
            Phase::Following { is_checked } => self.follow(sink, rejects, applied, is_checked),
            Phase::Checking(reader, checksum) => self
                .check(sink.connection(), reader, checksum)
                .map(|()| StepOutcome::Advanced),
        }
    }

    fn reader(&mut self) -> Result<Box<dyn Reader>> {
        self.rows_read = 0;
        let all: Vec<usize> = (0..self.table.columns.len()).collect();
        Ok(self
            .source
            .scan(self.version, &self.table.source)?
            .reader(&all))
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
                changes.push((
                    self.table
                        .key
                        .iter()
                        .map(|index| row[*index].clone())
                        .collect(),
                    Net::Insert(row),
                ));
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
        sink: &mut dyn Sink,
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

    fn fill(
        &mut self,
        sink: &mut dyn Sink,
        rejects: &mut Rejects,
        mut reader: Box<dyn Reader>,
    ) -> Result<StepOutcome> {
        let mut rows = self.read(&mut *reader)?;
        if rows.changes.is_empty() {
            // DuckDB cannot rename a table with indexes, so the swap sorts and indexes it.
            if !self.table.has_indexes() {
                self.sort(sink.connection())?;
                sink.filled(&self.table, self.rows_read)?;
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
            self.phase = Phase::Filling(reader);
        }
        Ok(StepOutcome::Advanced)
    }

    /// Sorts the rows as the mapping asks, unless the sink sorts them itself.
    fn sort(&self, connection: &Connection) -> Result<()> {
        let Connection {
            session, target, ..
        } = connection;
        let order = self
            .table
            .projection
            .as_ref()
            .and_then(|projection| projection.order());
        let Some(order) = order.filter(|_| !target.has_layouts()) else {
            return Ok(());
        };
        let name = target.table(&self.table.name);
        prefer_order(session, true)?;
        session.run(&sql!(
            "CREATE OR REPLACE TABLE {name} AS FROM {name}{order}"
        ))?;
        Ok(())
    }

    fn follow(
        &mut self,
        sink: &mut dyn Sink,
        rejects: &mut Rejects,
        applied: Version,
        is_checked: bool,
    ) -> Result<StepOutcome> {
        let (commits, has_all) = self.commits(applied)?;
        let is_ours = |name: &String| name.eq_ignore_ascii_case(&self.table.source);
        let mut altered = commits
            .iter()
            .flat_map(|commit| commit.schema.as_deref().unwrap_or_default());
        if altered.any(|change| {
            change
                .before
                .iter()
                .chain(change.after.as_ref().map(|after| &after.name))
                .any(is_ours)
        }) {
            return Ok(StepOutcome::Outdated);
        }
        let is_unclear = |commit: &Commit| commit.unreadable.is_some() || commit.version > applied;
        if commits
            .iter()
            .any(|commit| is_unclear(commit) || commit.unfollowed().any(is_ours))
        {
            return Ok(StepOutcome::Outdated);
        }
        let changes = net(&commits).into_iter().find(|(table, _)| is_ours(table));
        self.version = commits
            .last()
            .filter(|_| !has_all)
            .map_or(applied, |last| last.version);
        if let Some((_, mut changes)) = changes {
            complete(
                &*self.source,
                &self.table,
                sink.is_composite(&self.table.name),
                &mut changes,
                self.version,
            )?;
            if !self.resolve_mismatches(sink, rejects, &mut changes)? {
                return Ok(StepOutcome::Advanced);
            }
            let _handle = transform(
                sink.connection(),
                &self.table,
                rejects,
                &mut changes,
                self.on_mismatch,
                self.version,
            )?;
            if sink.write(&self.table, &changes)? != Outcome::Applied {
                return Err(Error::source(format!(
                    "the rows of {} do not match the source",
                    self.table.name
                )));
            }
        }
        self.phase = if has_all && !is_checked {
            Phase::Checking(self.reader()?, Checksum::default())
        } else {
            Phase::Following { is_checked }
        };
        Ok(if has_all && is_checked {
            StepOutcome::Ready
        } else {
            StepOutcome::Advanced
        })
    }

    /// Returns the commits for one step, and whether they reach the mirror's version.
    fn commits(&self, applied: Version) -> Result<(Vec<Commit>, bool)> {
        let name = self.table.source.clone();
        let wanted = Arc::new(move |table: &str, _: bool| table.eq_ignore_ascii_case(&name));
        let began = Instant::now();
        let mut commits = Vec::new();
        let mut stream = self.source.commits(self.version, wanted.clone())?;
        while let Some(commit) = stream.next(&mut |_, table, extent| {
            wanted(table, false) && extent.bytes <= MAX_FOLLOWED_BYTES
        })? && commit.first <= applied
        {
            let is_last = commit.version >= applied;
            commits.push(commit);
            if is_last || began.elapsed() >= STEP_DURATION {
                return Ok((commits, is_last));
            }
        }
        Ok((commits, true))
    }

    fn check(
        &mut self,
        connection: &Connection,
        mut reader: Box<dyn Reader>,
        expected: Checksum,
    ) -> Result<()> {
        let Connection {
            session, target, ..
        } = connection;
        let mut rows = self.read(&mut *reader)?;
        if !rows.changes.is_empty() {
            make_fit(&self.table, &mut rows, self.on_mismatch);
            let (_handle, from) = RowsJob::take(&self.table, &mut rows).register(session);
            let more = self.checksum(session, &self.table.rows_of(&from))?;
            self.phase =
                Phase::Checking(reader, Checksum(expected.0 + more.0, expected.1 + more.1));
            return Ok(());
        }
        let found = self.checksum(session, &target.table(&self.table.name))?;
        if found != expected {
            let name = &self.table.name;
            let version = self.version;
            return Err(Error::source(format!(
                "the {} rows of {name} are not the {} that the source has at version {version}",
                found.0, expected.0
            )));
        }
        self.phase = Phase::Following { is_checked: true };
        Ok(())
    }

    fn checksum(&self, session: &Session, rows: &Sql) -> Result<Checksum> {
        let sums = session.query(&digest(&self.table, rows))?.concat();
        // The sum over no rows is NULL.
        let number = |index: usize| {
            sums[index]
                .as_deref()
                .unwrap_or("0")
                .parse()
                .map_err(Error::source)
        };
        Ok(Checksum(number(0)?, number(1)?))
    }
}
