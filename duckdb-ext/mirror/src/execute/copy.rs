//! Copies a whole table from the source at one version, for initial loads and reloads.
//!
//! DuckDB's threads read and convert the rows: `INSERT INTO t FROM _maniac_copy(job)`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use maniac_base::Version;
use maniac_duckdb_host::{Activity, Handle, Session};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{ColumnType, MirrorTable, OnMismatch, ValueProfile};
use maniac_model::source::{BorrowedValue, Source, TableScan, Value};
use maniac_model::sql::{Name, Sql, sql};
use maniac_sink::{Connection, OldRows, Operation, Sink, Target};
use parking_lot::Mutex;

use crate::convert::expressions::bind;
use crate::convert::failed_rows::SourceRows;
use crate::convert::narrow::narrowed;
use crate::convert::rejects;
use crate::convert::rejects::Rejects;
use crate::convert::transform::reject_failed_rows;
use crate::execute::stats::WriteStats;

/// The row counter and the cancellation flag of a table load.
#[derive(Debug, Default)]
pub struct CopyProgress {
    rows: AtomicU64,
    is_cancelled: AtomicBool,
}

impl CopyProgress {
    /// Returns the number of rows read so far.
    pub fn rows(&self) -> u64 {
        self.rows.load(Ordering::Relaxed)
    }

    /// Makes the load fail at its next chunk of rows.
    pub(crate) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }
}

/// The state that the threads of one `_maniac_copy` call share.
pub struct CopyJob {
    /// The source rows.
    pub scan: Arc<dyn TableScan>,
    /// The table to whose column types the rows are converted.
    pub table: MirrorTable,
    /// The kind of rows to return.
    pub output: CopyOutput,
    on_mismatch: OnMismatch,
    counter: Arc<CopyProgress>,
    /// The number of values that were rounded to fit their column's type.
    rounded: AtomicU64,
    findings: Vec<Findings>,
    /// The first error that has aborted the copy.
    failure: Mutex<Option<Error>>,
    /// The activity of the session that loads a mirror's table, if this is such a load.
    activity: Option<Arc<Activity>>,
}

/// The kinds of values that a copy has met in one column.
#[derive(Default)]
struct Findings {
    needs_wider_type: AtomicBool,
    has_rejects: AtomicBool,
    has_numeric_times: AtomicBool,
}

/// The result of a `_maniac_copy` call.
pub enum CopyOutput {
    /// The table's rows, with NULL for mismatched values.
    Rows,
    /// One row per mismatched value in the columns with these indexes.
    Mismatches(Vec<usize>),
}

impl CopyJob {
    /// Creates a job that returns the table's rows.
    pub(crate) fn of_rows(
        scan: Arc<dyn TableScan>,
        table: &MirrorTable,
        on_mismatch: OnMismatch,
    ) -> CopyJob {
        CopyJob {
            scan,
            table: table.clone(),
            output: CopyOutput::Rows,
            on_mismatch,
            counter: Arc::default(),
            rounded: AtomicU64::new(0),
            findings: table.columns.iter().map(|_| Findings::default()).collect(),
            failure: Mutex::new(None),
            activity: None,
        }
    }

    /// Returns a FROM item for one statement, which is valid until the handle is dropped.
    pub(crate) fn register(self: Arc<Self>, session: &Session) -> (Handle, Sql) {
        let handle = session.register(self);
        let from = sql!("_maniac_copy({})", handle.number);
        (handle, from)
    }

    /// Returns the indexes of the columns in which this finding is set.
    fn columns_with(&self, flag: fn(&Findings) -> &AtomicBool) -> Vec<usize> {
        (0..self.findings.len())
            .filter(|index| flag(&self.findings[*index]).load(Ordering::Relaxed))
            .collect()
    }

    /// Returns the indexes of the columns that need a wider type.
    pub(crate) fn columns_to_widen(&self) -> Vec<usize> {
        self.columns_with(|findings| &findings.needs_wider_type)
    }

    /// Returns true if a value that does not fit its column belongs in the rejects table.
    pub fn rejects(&self, column: usize, value: &BorrowedValue<'_>) -> bool {
        self.on_mismatch.rejects(&self.table, column, value)
    }

    /// Records whether the column reads one of these values as a time although it is a number.
    pub fn find_numeric_times<'v>(
        &self,
        index: usize,
        mut values: impl Iterator<Item = BorrowedValue<'v>>,
    ) {
        let column = &self.table.columns[index];
        let flag = &self.findings[index].has_numeric_times;
        if column.column_type.is_temporal()
            && !flag.load(Ordering::Relaxed)
            && values.any(|value| column.is_numeric_time(&value))
        {
            flag.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the error that has aborted the copy, if any.
    pub(crate) fn take_failure(&self) -> Result<()> {
        match self.failure.lock().take() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Returns the replacement for a value that does not fit its column: a rounded value, or NULL.
    ///
    /// # Errors
    /// Fails if the policy is `error`.
    pub fn on_mismatched_value<'v, K: Iterator<Item = BorrowedValue<'v>>>(
        &self,
        column: usize,
        value: &BorrowedValue<'_>,
        key: impl FnOnce() -> K,
    ) -> Result<Value> {
        if let Some(rounded) = self.on_mismatch.rounded(
            &self.table.columns[column],
            self.table.in_key(column),
            value,
        ) {
            self.rounded.fetch_add(1, Ordering::Relaxed);
            return Ok(rounded);
        }

        // A column that must be widened gets NULL only for now, because the table will be copied
        // again.
        if self.on_mismatch.of(&self.table.columns[column]) != OnMismatch::Error {
            let Findings {
                has_rejects,
                needs_wider_type,
                ..
            } = &self.findings[column];
            let flag = if self.rejects(column, value) {
                has_rejects
            } else {
                needs_wider_type
            };
            flag.store(true, Ordering::Relaxed);
            return Ok(Value::Null);
        }
        self.abort(rejects::mismatch_error(&self.table, column, value, key()))
    }

    /// Adds to the row counter.
    ///
    /// # Errors
    /// Fails if the load has been cancelled.
    pub fn count(&self, rows: u64) -> Result<()> {
        self.counter.rows.fetch_add(rows, Ordering::Relaxed);
        if let Some(activity) = &self.activity {
            activity.add_loaded_rows(rows);
        }
        if self.counter.is_cancelled.load(Ordering::Relaxed) {
            self.abort(Error::input(format!(
                "the mirror was detached while table {} was copied: attach it again to start over",
                self.table.source
            )))
        } else {
            Ok(())
        }
    }

    fn abort<T>(&self, error: Error) -> Result<T> {
        // DuckDB returns only the text of one thread's error, so keep the typed error here.
        let copy = Error::with_kind(error.kind(), &error);
        self.failure.lock().get_or_insert(error);
        Err(copy)
    }
}

/// Widens `columns` to types that hold all their values, and binds the mapping again. Fails with
/// `Row` if the policy stops the table instead.
pub(crate) fn widen(
    session: &Session,
    target: &Target,
    source: &dyn Source,
    at: Version,
    table: &mut MirrorTable,
    columns: &[usize],
    on_mismatch: OnMismatch,
) -> Result<()> {
    let mut reader = source.scan(at, &table.source)?.reader(columns);
    // A profile gathers the statistics of a column's values, as the policy would round or reject
    // them.
    let profile = |index: &usize| {
        let column = &table.columns[*index];
        ValueProfile::of(
            column.column_type,
            on_mismatch.rounds(column, table.in_key(*index)),
        )
        .under(on_mismatch, table, *index)
    };
    let mut profiles: Vec<ValueProfile> = columns.iter().map(profile).collect();
    ValueProfile::count_all(&mut profiles, &mut *reader)?;

    for (index, profile) in columns.iter().zip(profiles) {
        let column = &table.columns[*index];
        let keeps_numbers = on_mismatch.keeps_numbers(column);
        let mut wider = match column.column_type {
            // An expression of the mapping that reads the column may have been written for strings,
            // as a hash is, and must keep its meaning.
            ColumnType::Untyped | ColumnType::Blob if table.is_read(*index) && !keeps_numbers => {
                ColumnType::Varchar
            }
            _ => profile.next_type(column, target.has_hugeint()),
        };
        // One transaction may have converted all values back, as from milliseconds to texts. So
        // try the declared type before settling for VARCHAR. A history table may have old values
        // that need the wide type.
        let keeps_type = table.is_read(*index) || table.history().is_some();
        let may_narrow = !column.narrower.is_empty() && (keeps_numbers || !keeps_type);
        if wider == ColumnType::Varchar
            && may_narrow
            && let Some(declared) = narrowed(source, at, table, *index)?
        {
            table.columns[*index] = declared;
            continue;
        }
        if wider == ColumnType::Varchar && keeps_numbers {
            SourceRows { source, at, table }.check_has_no_number(*index)?;
            // This text refuses numbers, so that the first one leads here again.
            wider = ColumnType::Untyped;
        }
        table.columns[*index].widen(target.time_zone.apply(wider));
    }
    match bind(session, target, table) {
        Err(error) if on_mismatch == OnMismatch::Stop => {
            Err(SourceRows { source, at, table }.blame_widened(columns, error)?)
        }
        outcome => outcome,
    }
}

/// Creates and fills a table in the current transaction, and records widened columns in `table`.
/// The table must have no rejects. `progress` receives the row counter of each pass.
pub(crate) fn copy_table(
    sink: &mut Sink,
    source: &dyn Source,
    rejects: &mut Rejects,
    at: Version,
    table: &mut MirrorTable,
    on_mismatch: OnMismatch,
    progress: &dyn Fn(Arc<CopyProgress>),
) -> Result<WriteStats> {
    let mut copied = WriteStats::default();
    // A lake will reuse this table, so avoid changing its types twice.
    if sink.storage(&table.name).is_retired {
        copied.widened = widen_before_reuse(sink.connection(), source, at, table, on_mismatch)?;
    }

    // Each pass copies all rows, and finds the columns that need a wider type for the next pass.
    loop {
        let scan = source.scan(at, &table.source)?;
        sink.execute(Operation::Create(table, &scan))?;
        let job = Arc::new(CopyJob {
            activity: Some(sink.connection().session.activity().clone()),
            ..CopyJob::of_rows(scan, table, on_mismatch)
        });
        progress(job.counter.clone());
        let Connection {
            session, target, ..
        } = sink.connection();
        let (_handle, from) = job.clone().register(session);
        let rows = table.rows_of(&from);
        // A lake sorts the rows itself, by the order that its table declares.
        let order = match &table.projection {
            Some(projection) if !target.is_lake() => projection.order(),
            _ => None,
        };
        // DuckDB reads the pages in parallel only if it need not preserve their order.
        let insertion_order = match order {
            Some(_) => InsertionOrder::Preserved,
            None => InsertionOrder::Any,
        };
        prefer_order(session, insertion_order)?;
        let order = order.unwrap_or_default();
        let fill = sql!(
            "INSERT INTO {} FROM {rows}{order}",
            target.table(&table.name)
        );
        let filled = sink.fill(table, &fill);
        // A failure of the scan explains more than the error that DuckDB makes of it, so it comes
        // first.
        job.take_failure()?;
        copied.rows = filled?;

        let rejected = job.columns_with(|findings| &findings.has_rejects);
        let widened = job.columns_to_widen();
        if widened.is_empty() {
            SourceRows { source, at, table }.check_placeholders(sink.target())?;
            for (column, findings) in table.columns.iter_mut().zip(&job.findings) {
                column.has_numeric_times = findings.has_numeric_times.load(Ordering::Relaxed);
            }
            copied.rounded = job.rounded.load(Ordering::Relaxed);
            // This lets the sink finish the table, for example by building its primary key.
            sink.execute(Operation::FinishLoad(table, copied.rows))?;

            // The copy has written NULL for rejected values. Scan again to record them.
            let Connection {
                session, target, ..
            } = sink.connection();
            let rescan = |output| {
                let job = CopyJob::of_rows(source.scan(at, &table.source)?, table, on_mismatch);
                Ok(Arc::new(CopyJob { output, ..job }).register(session))
            };
            // A user of this policy queries the rejects, so the table must exist while it is empty.
            if on_mismatch == OnMismatch::Null || !rejected.is_empty() {
                rejects.create_table(session, target)?;
            }
            if !rejected.is_empty() {
                let (_handle, from) = rescan(CopyOutput::Mismatches(rejected))?;
                copied.rejected = session.run(&rejects::fill(target, table, at, &from))?;
            }
            // A mapping's expression that failed has given NULL too. Record those failures.
            let rows = || rescan(CopyOutput::Rows);
            copied.failed =
                reject_failed_rows(sink.connection(), table, rejects, on_mismatch, at, &rows)?;
            return Ok(copied);
        }

        copied.widened += widened.len() as u64;
        let Connection {
            session, target, ..
        } = sink.connection();
        widen(session, target, source, at, table, &widened, on_mismatch)?;
        // Start again with the wider types. The old rows are valid, so the mirrors of other
        // branches keep any that they share with this table.
        sink.execute(Operation::Retire(&table.name, OldRows::Valid))?;
    }
}

/// Finds the types that a load will need, if they may be those that the lake's table has already.
/// Returns the number of widened columns.
///
/// A load that starts from the declared types would replace a widened column twice, and the change
/// feed would lose its values although its type stays.
fn widen_before_reuse(
    connection: &Connection,
    source: &dyn Source,
    at: Version,
    table: &mut MirrorTable,
    on_mismatch: OnMismatch,
) -> Result<u64> {
    let Connection {
        session, target, ..
    } = connection;
    let present = target.describe(session, &table.name)?;
    let changes_type = |(name, new_type): &(&Name, Sql)| {
        present
            .iter()
            .any(|(other, data_type)| other.is_spelled(name) && data_type != new_type.as_str())
    };
    let mut widened = 0;
    while table.output_columns().iter().any(changes_type) {
        let job = Arc::new(CopyJob::of_rows(
            source.scan(at, &table.source)?,
            table,
            on_mismatch,
        ));
        let (_handle, from) = job.clone().register(session);
        // The scan may take minutes, and must not be reported as a stall meanwhile.
        let _bulk = session.activity().bulk_work();
        // Reading every column makes the job meet all mismatches. The counts are not used.
        let scanned = session.run(&sql!("SELECT count(COLUMNS(*)) FROM {from}"));
        job.take_failure()?;
        scanned?;

        let columns = job.columns_to_widen();
        if columns.is_empty() {
            break;
        }
        widened += columns.len() as u64;
        widen(session, target, source, at, table, &columns, on_mismatch)?;
    }
    Ok(widened)
}

/// The order in which DuckDB stores the rows that a statement inserts.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum InsertionOrder {
    Preserved,
    Any,
}

/// Sets `preserve_insertion_order`, unless the configuration is locked. That affects only speed.
pub(crate) fn prefer_order(session: &Session, order: InsertionOrder) -> Result<()> {
    let is_locked = session.value("SELECT current_setting('lock_configuration')::VARCHAR")?;
    if is_locked.as_deref() == Some("true") {
        return Ok(());
    }
    session.set(
        "preserve_insertion_order",
        order == InsertionOrder::Preserved,
    )
}
