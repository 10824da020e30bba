//! Writes small inserts directly into a lake's catalog, bypassing the DuckLake extension.
//!
//! DuckLake runs eight catalog queries to commit an insert, and they take most of its time. If the
//! previous snapshot is this applier's and DuckLake inlined its rows, the catalog changes for the
//! next insert are predictable:
//!
//! ```text
//!   ducklake_snapshot             the next snapshot id, and one new file id per table
//!   ducklake_inlined_data_T_S     the rows, with the next row ids
//!   ducklake_table_stats          row counts
//!   ducklake_table_column_stats   NULL flag, minimum and maximum, if they change
//!   ducklake_snapshot_changes     inlined_insert:T, the message, the version
//! ```
//!
//! They are written in one transaction, which succeeds only if the newest snapshot is still the
//! applier's. No other client can then have changed rows, tables or the mirror's owner.
//!
//! Everything else goes through DuckLake: updates, deletes, more rows than it was observed to
//! inline, other catalog formats or databases, and other DuckDB versions. `maniac_status` reports
//! whether direct writes are on, and `direct_writes := false` disables them.
//!
//! An empty schema version (see `ducklake_1_5/schema_refresh`) is written under the same
//! conditions, as one row each in `ducklake_snapshot` and `ducklake_snapshot_changes`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::catalog::{self, CatalogState, InlinedTable, Inspection, ObservedInsert};
use super::column_stats::is_bounded;
use super::ducklake_1_5::Faults;
use super::inlining::{INLINED_BYTES, changes_need_files};
use super::watermark::AUTHOR;
use crate::CatalogLocation;
use crate::netting::{Net, NetTable};
use crate::rows_job::fitted;
use crate::{Batch, Connection};
use maniac_host::{Session, TableWriter};
use maniac_model::error::Result;
use maniac_model::schema::{Cell, Fitted, Tables};
use maniac_model::source::RowChange;
use maniac_model::sql::sql;

/// Larger batches are never written directly.
const MAX_ROWS: usize = 200;
/// Observations expire, because a user can change the inlining limit without creating a snapshot.
const OBSERVATION_TTL: Duration = Duration::from_secs(30);

/// Direct commits are several times faster than DuckLake's, which give up after ten conflicts, so a
/// steady stream could starve other clients. Batches less than `IDLE_GAP` apart are therefore
/// written directly for at most `MAX_BURST`, and then through DuckLake for `PAUSE`.
const IDLE_GAP: Duration = Duration::from_millis(50);
const MAX_BURST: Duration = Duration::from_millis(200);
const PAUSE: Duration = Duration::from_millis(100);
/// The writer suspends direct writes for this long after it detects another client's commit.
const BACKOFF: Duration = Duration::from_secs(10 * 60);

/// Performs direct writes. Its cached state can safely be discarded at any time.
#[derive(Default)]
pub struct CatalogWriter {
    /// The catalog's location, or `None` if direct writes are off.
    location: Option<CatalogLocation>,
    /// The row counts by table of the insert-only batch that is now going through DuckLake.
    expected: Option<Vec<(String, usize)>>,
    /// The previous batch, if it was insert-only and went through DuckLake.
    observed: Option<ObservedInsert>,
    /// For each mirror table, the most rows of one insert that DuckLake has inlined (stored in its
    /// catalog, not in a Parquet file) after the time `since`. Larger inserts go through DuckLake.
    max_rows: BTreeMap<String, usize>,
    since: Option<Instant>,
    state: Option<CatalogState>,
    /// The time of the last direct write.
    last: Option<Instant>,
    burst_start: Option<Instant>,
    /// Direct writes are suspended until this time.
    paused_until: Option<Instant>,
}

/// A batch's inserted rows, by table index.
pub type Insertions<'b> = Vec<(usize, &'b NetTable)>;

/// The rows of a direct write, and the catalog's state after it.
pub struct DirectInsert<'a> {
    after: CatalogState,
    tables: Vec<TableInsert<'a>>,
}

struct TableInsert<'a> {
    /// The index into `CatalogState::tables`.
    index: usize,
    rows: Vec<Vec<Fitted<'a>>>,
    /// The table's statistics before the write.
    before: InlinedTable,
}

/// Returns the batch's rows if it is small, not empty, and contains only inserts.
pub fn insertions<'b>(batch: &Batch<'b>) -> Option<Insertions<'b>> {
    let is_mirrored = |name: &String| batch.tables.position(name).is_some();
    if batch.commits.iter().any(|commit| commit.schema.is_some() || commit.unfollowed().any(is_mirrored)) {
        return None;
    }
    let changes = batch.commits.iter().flat_map(|commit| &commit.tables).flat_map(|changes| &changes.rows);
    for (count, change) in changes.enumerate() {
        if count == MAX_ROWS || !matches!(change, RowChange::Insert(_)) {
            return None;
        }
    }
    // Tables that the mirror lacks are internal to SQLite or not selected.
    let known = batch.rows.iter().filter_map(|(name, changes)| Some((batch.tables.position(name)?, changes)));
    let known: Insertions<'b> = known.collect();
    // Only DuckDB can evaluate the SQL expressions of a mapped table.
    if known.iter().any(|(index, _)| batch.tables[*index].projection.is_some()) {
        return None;
    }
    let small = |insertions: &Insertions<'_>| {
        !insertions.is_empty() && insertions.iter().all(|(_, changes)| changes.bytes() <= INLINED_BYTES)
    };
    Some(known).filter(small)
}

impl CatalogWriter {
    /// Checks whether direct writes are possible. Also returns their status for `maniac_status`.
    pub fn new(connection: &Connection, wanted: bool) -> (CatalogWriter, String) {
        let location = match wanted {
            true => catalog::find(connection),
            false => Err("direct_writes := false".to_string()),
        };
        let status = location.as_ref().map_or_else(|why| format!("off: {why}"), |_| "on".to_string());
        (CatalogWriter { location: location.ok(), ..CatalogWriter::default() }, status)
    }

    /// Records that a batch is about to go through DuckLake. `insertions` is `None` unless the
    /// batch is insert-only.
    pub fn expect_insert(&mut self, faults: Faults, insertions: Option<&Insertions<'_>>, tables: &Tables) {
        self.expected = None;
        let Some(insertions) = insertions else { return };
        let bounded =
            |index: &usize| tables[*index].columns.iter().all(|column| is_bounded(column.column_type.physical()));
        if self.location.is_none() || !insertions.iter().all(|(index, _)| bounded(index)) {
            return;
        }
        // Rows that are forced into files reveal nothing about the inlining limit.
        let inlined =
            insertions.iter().filter(|(index, changes)| !changes_need_files(faults, &tables[*index], changes));
        let rows = inlined.map(|(index, changes)| (tables[*index].name.clone(), changes.changes.len()));
        self.expected = Some(rows.collect());
    }

    /// Records that DuckLake committed the expected batch, as `snapshot` if that is known.
    pub fn observe(&mut self, snapshot: Option<i64>) {
        let expected = self.expected.take();
        self.invalidate();
        let (Some(snapshot), Some(rows)) = (snapshot, expected) else { return };
        if self.paused_until.is_some_and(|paused_until| Instant::now() < paused_until) {
            return;
        }
        if self.since.is_none_or(|since| since.elapsed() > OBSERVATION_TTL) {
            self.max_rows.clear();
            self.since = Some(Instant::now());
        }
        self.observed = Some(ObservedInsert { snapshot, rows });
    }

    /// Discards the cached state because the lake may have changed.
    pub fn invalidate(&mut self) {
        self.expected = None;
        self.observed = None;
        self.state = None;
    }

    /// Suspends direct writes because another client writes to the lake.
    pub fn back_off(&mut self) {
        tracing::debug!("another client may be writing to the lake; suspending direct writes");
        self.invalidate();
        self.paused_until = Some(Instant::now() + BACKOFF);
    }

    /// Adds a snapshot that only increments the schema version, in the caller's transaction.
    /// DuckLake would read all tables twice for that. Returns false if `base` is not the newest
    /// snapshot. A concurrent commit makes the transaction fail.
    pub fn renew(
        &self,
        Connection { session, target, .. }: &Connection,
        base: i64,
        message: &str,
        extra: &str,
    ) -> Result<bool> {
        let Some(location) = &self.location else { return Ok(false) };
        let Some([version, next_catalog, next_file, state, now]) = catalog::newest(session, target, location, base)?
        else {
            return Ok(false);
        };
        let snapshot = [base + 1, now, version + 1, next_catalog, next_file];
        append(session, location, "ducklake_snapshot", [snapshot.map(Cell::Integer)])?;
        let changes = format!("altered_table:{state}");
        append_snapshot_changes(session, location, base + 1, &changes, message, extra)?;
        Ok(true)
    }

    /// Prepares a direct write on top of `base`, the applier's last snapshot. Returns `None` if the
    /// batch must go through DuckLake.
    pub fn prepare<'a>(
        &mut self,
        connection: &Connection,
        tables: &Tables,
        insertions: &Insertions<'a>,
        base: i64,
    ) -> Result<Option<DirectInsert<'a>>> {
        let now = Instant::now();
        if self.last.is_none_or(|last| now - last >= IDLE_GAP) {
            self.burst_start = Some(now);
        } else if self.burst_start.is_some_and(|burst_start| now - burst_start >= MAX_BURST) {
            self.invalidate();
            self.paused_until = Some(now + PAUSE);
            return Ok(None);
        }
        if self.state.as_ref().is_none_or(|state| state.snapshot != base) {
            self.state = None;
            let Some(observed) = self.observed.take() else { return Ok(None) };
            let Some(location) = &self.location else { return Ok(None) };
            let mut max_rows = std::mem::take(&mut self.max_rows);
            for (name, rows) in &observed.rows {
                let known = max_rows.entry(name.clone()).or_default();
                *known = (*known).max(*rows);
            }
            if max_rows.is_empty() {
                return Ok(None);
            }
            match catalog::inspect(connection, location, tables, &max_rows, &observed, base)? {
                Inspection::Ready(state) => {
                    self.state = Some(state);
                    self.max_rows = max_rows;
                }
                Inspection::Superseded => self.back_off(),
                Inspection::Unsupported => {}
            }
        }
        Ok(self.state.as_ref().and_then(|state| state.with(tables, insertions)))
    }

    /// Writes the rows in the caller's transaction. Returns false if another client has created a
    /// snapshot. A concurrent commit makes the transaction fail.
    pub fn write(&self, session: &Session, added: &DirectInsert<'_>, message: &str, extra: &str) -> Result<bool> {
        let Some(location) = &self.location else { return Ok(false) };
        let after = &added.after;
        let newest = session.query(&sql!(
            "SELECT max(snapshot_id)::VARCHAR, epoch_us(now())::VARCHAR FROM {}",
            location.table("ducklake_snapshot")
        ))?;
        let numbers = newest.iter().flatten().map(|text| text.as_ref()?.parse().ok()).collect::<Option<Vec<i64>>>();
        let Some(&[newest, now]) = numbers.as_deref() else { return Ok(false) };
        if newest != after.snapshot - 1 {
            return Ok(false);
        }
        // The appender is cheaper than INSERT. A concurrent snapshot causes a duplicate key.
        let snapshot = [after.snapshot, now, after.schema_version, after.next_catalog, after.next_file];
        append(session, location, "ducklake_snapshot", [snapshot.map(Cell::Integer)])?;
        let mut changes = Vec::new();
        for part in &added.tables {
            let table = &after.tables[part.index];
            let rows = part.rows.iter().zip(part.before.next_row..).map(|(row, number)| {
                let own = [Cell::Integer(number), Cell::Integer(after.snapshot), Cell::Null];
                own.into_iter().chain(row.iter().map(Fitted::cell))
            });
            append(session, location, &table.data_table, rows)?;
            for statement in table.statistics_since(location, &part.before) {
                session.run(&statement)?;
            }
            changes.push(format!("inlined_insert:{}", table.id));
        }
        append_snapshot_changes(session, location, after.snapshot, &changes.join(","), message, extra)?;
        Ok(true)
    }

    /// Records that the direct write was committed.
    pub fn wrote(&mut self, added: DirectInsert<'_>) {
        self.state = Some(added.after);
        self.last = Some(Instant::now());
    }
}

fn append_snapshot_changes(
    session: &Session,
    location: &CatalogLocation,
    snapshot: i64,
    changes: &str,
    message: &str,
    extra: &str,
) -> Result<()> {
    let texts = [changes, AUTHOR, message, extra].map(|text| Cell::Bytes(text.as_bytes()));
    append(session, location, "ducklake_snapshot_changes", [[Cell::Integer(snapshot)].into_iter().chain(texts)])
}

fn append<'a>(
    session: &Session,
    location: &CatalogLocation,
    table: &str,
    rows: impl IntoIterator<Item = impl IntoIterator<Item = Cell<'a>>>,
) -> Result<()> {
    let mut writer = TableWriter::open(session, &location.catalog, &location.schema, table)?;
    for row in rows {
        writer.push(row)?;
    }
    writer.finish()
}

impl CatalogState {
    /// Applies the insertions to a copy of this state. Returns `None` unless DuckLake would
    /// certainly produce the same result.
    fn with<'a>(&self, tables: &Tables, insertions: &Insertions<'a>) -> Option<DirectInsert<'a>> {
        let mut added = DirectInsert { after: self.clone(), tables: Vec::new() };
        added.after.snapshot += 1;
        for &(table, changes) in insertions {
            let table = &tables[table];
            let index = self.tables.iter().position(|inlined| inlined.name == table.name)?;
            let (before, after) = (&self.tables[index], &mut added.after.tables[index]);
            let types = table.types();
            let mut rows = Vec::with_capacity(changes.changes.len());
            for (_, change) in &changes.changes {
                let Net::Insert(row) = change else { return None };
                let row = fitted(table, row.iter().map(Some), &types).ok()?;
                for (bounds, value) in after.bounds.iter_mut().zip(&row) {
                    bounds.add(&value.cell())?;
                }
                rows.push(row);
            }
            if rows.len() > before.max_rows || rows.iter().any(|row| row.len() != before.bounds.len()) {
                return None;
            }
            after.rows += rows.len() as i64;
            after.next_row += rows.len() as i64;
            added.after.next_file += 1;
            added.tables.push(TableInsert { index, rows, before: before.clone() });
        }
        Some(added)
    }
}
