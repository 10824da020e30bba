//! Writes batches into a lake.

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::Version;

use super::catalog_writer::{CatalogWriter, Insertions, insertions};
use super::compaction::{FILE_BYTES, has_layout, is_by_rowids, order_by};
use super::connection::LakeConnection;
use super::ducklake_1_5::{Faults, FlushCheck, may_round, refresh_schema, repair_misplaced_tables, was_stale};
use super::inlining::{Inlining, changes_need_files, load_needs_files, rows_need_files};
use super::maintenance::{self, MaintenanceState};
use super::watermark::{self, Watermark};
use crate::forking::SharedTables;
use crate::netting::{Net, NetTable};
use crate::ranges::{Ranges, rowid};
use crate::state::{self, VersionChange};
use crate::tiered::TierLink;
use crate::traits::{Forking, Maintain, RowWriter, SchemaWriter, Sink, Transactional};
use crate::upsert::{self, Outcome, Search};
use crate::{
    Batch, Capabilities, Committed, Connection, Costs, Drift, Fork, MaintenanceRequest, Prepared, StepReport, versions,
};
use maniac_host::sessions::Lease;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{MirrorTable, Step, Tables};
use maniac_model::source::{Source, TableScan};
use maniac_model::sql::{AsSql, Sql, literal, sql};

/// The interval between checks of forks and overlays, each of which takes milliseconds in a lake.
const FORK_CHECK_INTERVAL: Duration = Duration::from_secs(5);

pub const COSTS: Costs = Costs { decode: 1_000, write: 4_500, copy: 300, table: 100_000_000 };

/// The sink for a DuckLake, including the lake tier of a tiered mirror.
pub struct DuckLakeSink {
    lake: LakeConnection,
    capabilities: Capabilities,
    inlining: Inlining,
    maintenance: MaintenanceState,
    flushes: FlushCheck,
    shared: SharedTables,
    /// The value of `shared` to restore on rollback.
    shared_before: SharedTables,
    last_check: Option<Instant>,
}

impl DuckLakeSink {
    /// Opens the sink. With a `link` it is a lake tier, which never inlines rows because its
    /// batches are few and large.
    pub fn new(connection: Connection, direct_writes: bool, link: Option<Arc<TierLink>>) -> Result<DuckLakeSink> {
        let inlines = link.is_none() && connection.target.inlines_rows();
        let inlining = Inlining::new(&connection.session, &connection.target, inlines)?;
        if !inlines && has_schema(&connection)? {
            set_file_options(&connection, link.is_some())?;
        }
        let (direct, direct_writes) = CatalogWriter::new(&connection, direct_writes && link.is_none());
        let faults = Faults::of(&connection.session.value("SELECT version()")?.unwrap_or_default());
        let mut shared = SharedTables::default();
        shared.read(&connection)?;
        Ok(DuckLakeSink {
            lake: LakeConnection {
                connection,
                applied: Watermark::default(),
                direct,
                faults,
                unknown_bounds: Default::default(),
            },
            capabilities: Capabilities {
                costs: &COSTS,
                renames_altered: !faults.forgets_alterations,
                direct_writes: Some(direct_writes),
            },
            inlining,
            maintenance: MaintenanceState::new(link),
            flushes: FlushCheck::default(),
            shared,
            shared_before: SharedTables::default(),
            last_check: None,
        })
    }

    fn is_tiered(&self) -> bool {
        self.maintenance.link.is_some()
    }

    fn upsert(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<Outcome> {
        let Connection { session, .. } = &self.lake.connection;
        let (inlining, faults) = (&mut self.inlining, self.lake.faults);
        upsert::apply(&self.lake.connection, table, Search::Statistics, changes, &mut |completed, statement| {
            if inlining.is_on() && rows_need_files(faults, session, table, completed)? {
                inlining.set(session, false)?;
            }
            session.run(statement).map(drop)
        })
    }

    /// Runs DDL. Any rows that it copies for forks are written to files.
    fn change<T>(&mut self, change: impl FnOnce(&mut SharedTables, &Connection) -> Result<T>) -> Result<T> {
        let (connection, inlines) = (&self.lake.connection, self.inlining.is_on());
        self.inlining.set(&connection.session, inlines && self.shared.forks.tables().is_empty())?;
        let changed = change(&mut self.shared, connection)?;
        self.inlining.set(&connection.session, inlines)?;
        Ok(changed)
    }

    fn remove_idle_forks(&mut self, version: Version) -> Result<()> {
        let idle = self.shared.forks.idle(&self.lake.connection);
        if idle.is_empty() {
            return Ok(());
        }
        self.begin()?;
        let removed = self.check_owner().and_then(|()| {
            self.change(|shared, to| shared.forks.remove(to, &idle))?;
            self.set_commit_message("forks removed", Some(version))
        });
        self.end(removed.is_ok()).and(removed)?;
        self.invalidate();
        self.committed_schema_change(version);
        Ok(())
    }

    /// Tries to write the rows directly to the catalog; see `catalog_writer`.
    fn add(&mut self, rows: &Insertions<'_>, batch: &Batch<'_>) -> Result<Prepared> {
        let lake = &mut self.lake;
        let (Some(base), Some(last)) = (lake.applied.own(&lake.connection), batch.commits.last()) else {
            return Ok(Prepared::Ready);
        };
        if rows.iter().any(|(index, _)| (batch.has_side_effects)(&batch.tables[*index].name)) {
            return Ok(Prepared::Ready);
        }
        let Some(added) = lake.direct.prepare(&lake.connection, batch.tables, rows, base)? else {
            return Ok(Prepared::Ready);
        };
        let (message, extra) = lake.commit_labels(&versions(batch.commits), Some(last.version));
        match lake.transaction(|lake| lake.direct.write(&lake.connection.session, &added, &message, &extra)) {
            Ok(true) => {
                lake.direct.wrote(added);
                lake.applied.added(base);
                self.maintenance.is_due = true;
                Ok(Prepared::Written(rows.iter().map(|(_, changes)| changes.changes.len() as u64).sum()))
            }
            Ok(false) => {
                lake.direct.back_off();
                Ok(Prepared::Ready)
            }
            // Another client committed first, or the connection failed, possibly after the commit.
            // A retry through DuckLake reports any lasting error.
            Err(error) => {
                tracing::warn!(
                    version = last.version.0,
                    kind = ?error.kind(),
                    "outcome of a direct catalog write is unknown"
                );
                lake.direct.back_off();
                Ok(Prepared::InDoubt)
            }
        }
    }
}

impl SchemaWriter for DuckLakeSink {
    fn connection(&self) -> &Connection {
        &self.lake.connection
    }

    fn session_mut(&mut self) -> &mut Lease {
        &mut self.lake.connection.session
    }

    fn configure_session(&mut self) {
        self.inlining.reapply(&self.lake.connection.session);
    }

    fn is_intact(&self, table: &MirrorTable) -> bool {
        self.shared.is_intact(&self.lake.connection, table)
    }

    fn can_alter(&self, table: &str) -> bool {
        !self.shared.is_overlay(table)
    }

    fn is_composite(&self, table: &str) -> bool {
        self.shared.is_overlay(table)
    }

    fn alter(&mut self, step: &Step) -> Result<()> {
        self.change(|shared, connection| shared.alter(connection, step))
    }

    fn drop_table(&mut self, table: &str, is_valid: bool) -> Result<()> {
        self.change(|shared, connection| shared.drop_table(connection, table, is_valid))
    }

    fn create_table(&mut self, table: &MirrorTable, _: &Arc<dyn TableScan>) -> Result<()> {
        let Connection { session, target, .. } = &self.lake.connection;
        session.run(&target.create_table(table, &[]))?;
        for layout in table.projection.iter().flat_map(|projection| projection.lake_layout()) {
            session.run(&sql!("ALTER TABLE {} {layout}", target.table(&table.name)))?;
        }
        Ok(())
    }
}

impl RowWriter for DuckLakeSink {
    fn fill(&mut self, table: &MirrorTable, source: &dyn Source, at: Version, statement: &Sql) -> Result<u64> {
        let session = &self.lake.connection.session;
        if let Some(link) = self.maintenance.link.as_ref().filter(|_| !has_layout(table)) {
            return session.run(&sql!("{statement}{}", order_by(&link.rules, table)));
        }
        // The values that a mapping computes cannot be inspected in advance.
        let load_needs_files = table.projection.is_some() || load_needs_files(self.lake.faults, source, at, table)?;
        self.inlining.set(session, !load_needs_files)?;
        let rows = session.run(statement)?;
        self.inlining.set(session, true)?;
        Ok(rows)
    }

    fn is_bloated(&mut self, table: &MirrorTable, _: &NetTable) -> Result<bool> {
        self.shared.is_worth_copying(&self.lake.connection, &table.name)
    }

    /// The choice between inlining and files also applies to the rejects table, which may contain
    /// the same large values.
    fn choose_storage(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<()> {
        self.inlining.set(&self.lake.connection.session, !changes_need_files(self.lake.faults, table, changes))
    }

    fn choose_view_storage(&mut self, has_floats: bool) -> Result<()> {
        self.inlining.set(&self.lake.connection.session, !may_round(self.lake.faults, has_floats))
    }

    fn write(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<Outcome> {
        let session = &self.lake.connection.session;
        let (inlining, faults) = (&mut self.inlining, self.lake.faults);
        if self.shared.has(&table.name) {
            let inlines = inlining.is_on();
            inlining.set(session, inlines && !may_round(faults, table.has_floats()))?;
            if let Some(outcome) = self.shared.write(&self.lake.connection, table, changes)? {
                return Ok(outcome);
            }
            inlining.set(session, inlines)?;
        }
        if !self.is_tiered() || !is_by_rowids(table) {
            return self.upsert(table, changes);
        }
        // Write appended keys and updated rows separately, to get a base file and a delta file.
        let known = changes.changes.iter().filter(|(_, net)| !matches!(net, Net::Insert(_)));
        let old = Ranges::up_to(known.filter_map(|(key, _)| rowid(key)).max());
        for part in [old.complement(), old].iter().rev().filter_map(|ranges| ranges.part_of(table, changes)) {
            if self.upsert(table, &part)? != Outcome::Applied {
                return Ok(Outcome::Diverged);
            }
        }
        Ok(Outcome::Applied)
    }
}

impl Transactional for DuckLakeSink {
    fn begin(&mut self) -> Result<()> {
        self.shared_before = self.shared.clone();
        self.lake.prepare_inserts()?;
        self.lake.connection.begin()
    }

    fn end(&mut self, commit: bool) -> Result<()> {
        let ended = self.lake.connection.end(commit);
        if !commit || ended.is_err() {
            if let Err(error) = self.inlining.set(&self.lake.connection.session, true) {
                tracing::warn!(
                    kind = ?error.kind(),
                    "could not restore inlining after a rollback"
                );
            }
            self.shared = std::mem::take(&mut self.shared_before);
        }
        self.flushes.ended(commit && ended.is_ok());
        ended
    }

    fn check_owner(&mut self) -> Result<()> {
        self.lake.check_owner()
    }

    fn fence(&mut self, tables: &Tables) -> Result<()> {
        let Connection { session, .. } = &self.lake.connection;
        session
            .with_writers_paused(|_| watermark::fence_tables(&self.lake.connection, tables, &self.shared.tables()))?;
        Ok(())
    }

    fn advance(&mut self, change: VersionChange, altered: bool) -> Result<()> {
        if self.is_tiered() {
            return state::advance_closed(&self.lake.connection, change);
        }
        self.inlining.set(&self.lake.connection.session, true)?;
        self.lake.applied.advance(&self.lake.connection, change, altered)
    }

    fn set_commit_message(&self, description: &str, version: Option<Version>) -> Result<()> {
        self.lake.set_commit_message(description, version)
    }

    fn committed(&mut self, batch: &Committed<'_>) {
        let lake = &mut self.lake;
        // A lake tier updates its state row in every batch, so there is always a snapshot.
        lake.applied.committed(&lake.connection, batch.rows || self.maintenance.link.is_some());
        if lake.applied.has_other_writers() {
            lake.direct.back_off();
        }
        match batch.altered {
            true => lake.direct.invalidate(),
            false => lake.direct.observe(lake.applied.last()),
        }
        self.maintenance.is_due = true;
        if batch.altered {
            self.maintenance.track_changed(batch.before, batch.tables);
            self.committed_schema_change(batch.version);
        }
    }

    fn committed_views(&mut self) {
        self.lake.direct.invalidate();
        self.lake.applied.renewed();
    }

    /// Protects later transactions from a stale or wrong schema. Failures are only logged, because
    /// the mirror's own change has already been committed.
    fn committed_schema_change(&mut self, version: Version) {
        let since = self.lake.applied.last().map_or(0, |last| last - 1);
        if let Err(error) = repair_misplaced_tables(&mut self.lake, since) {
            tracing::warn!(kind = ?error.kind(), "could not check for misplaced tables");
        }
        if let Err(error) = refresh_schema(&mut self.lake, version) {
            tracing::warn!(kind = ?error.kind(), "could not refresh the schema version");
        }
    }

    fn recover(&mut self, error: &Error, version: Version) -> Result<bool> {
        let stale = was_stale(&self.lake, error);
        if stale {
            tracing::warn!("cached lake schema is stale; refreshing it");
            refresh_schema(&mut self.lake, version)?;
        }
        Ok(stale)
    }
}

impl Sink for DuckLakeSink {
    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    fn reload(&mut self, tables: &Tables) -> Result<()> {
        self.maintenance.track_all(tables);
        self.maintenance.expiry = Default::default();
        self.shared.read(&self.lake.connection)
    }

    fn invalidate(&mut self) {
        self.lake.applied = Watermark::default();
        self.lake.direct.invalidate();
    }

    fn reset(&mut self) -> Result<()> {
        self.invalidate();
        (self.flushes, self.lake.unknown_bounds, self.shared) = Default::default();
        self.maintenance.is_due = true;
        self.shared.read(&self.lake.connection)
    }

    fn base_snapshot(&self) -> Option<i64> {
        Some(self.lake.applied.base())
    }

    /// Uses a separate transaction, because DuckLake cannot set options on an uncommitted schema.
    fn create_schema(&mut self) -> Result<bool> {
        let Connection { session, target, .. } = &self.lake.connection;
        session.with_writers_paused(|session| {
            session.in_transaction(|| {
                session.run(&sql!("CREATE SCHEMA {}", target.schema_name()))?;
                self.lake.set_commit_message("schema made", None)
            })?;
            // Parquet version 2 delta-encodes integers, which then take a quarter to a half of the
            // space. A failure only results in larger files.
            if let Err(error) = set_default_option(&self.lake.connection, "parquet_version", "2") {
                tracing::warn!(kind = ?error.kind(), "could not set parquet_version");
            }
            if self.is_tiered() || !target.inlines_rows() {
                set_file_options(&self.lake.connection, self.is_tiered())?;
            }
            Ok(true)
        })
    }

    fn prepare(&mut self, batch: &Batch<'_>) -> Result<Prepared> {
        self.maintenance.track(batch.commits, batch.tables);
        self.shared.batch_version = batch.commits.last().map(|last| last.version);
        let is_shared = |index: usize| self.shared.has(&batch.tables[index].name);
        let rows = insertions(batch).filter(|rows| !rows.iter().any(|(index, _)| is_shared(*index)));
        let prepared = rows.as_ref().map_or(Ok(Prepared::Ready), |rows| self.add(rows, batch))?;
        if !matches!(prepared, Prepared::Written(_)) {
            self.lake.direct.expect_insert(self.lake.faults, rows.as_ref(), batch.tables);
        }
        Ok(prepared)
    }

    fn find_drift(&mut self, tables: &Tables, version: Version) -> Result<Drift> {
        let mut lost = Default::default();
        if self.last_check.is_none_or(|last_check| last_check.elapsed() >= FORK_CHECK_INTERVAL) {
            self.last_check = Some(Instant::now());
            self.remove_idle_forks(version)?;
            lost = self.shared.lost(&self.lake.connection, tables, true)?;
        }
        let mut drift = self.flushes.check(&mut self.lake, tables, version)?;
        drift.tables.extend(lost);
        Ok(drift)
    }

    fn maintenance(&self) -> Option<&dyn Maintain> {
        Some(self)
    }

    fn maintenance_mut(&mut self) -> Option<&mut dyn Maintain> {
        Some(self)
    }

    fn forking(&mut self) -> Result<&mut dyn Forking> {
        Ok(self)
    }
}

impl Maintain for DuckLakeSink {
    fn due(&self) -> MaintenanceRequest {
        self.maintenance.due()
    }

    fn maintain(
        &mut self,
        request: &MaintenanceRequest,
        keep: Duration,
        (tables, others): (&Tables, &[String]),
        version: Version,
    ) -> Result<Vec<StepReport>> {
        let (mut stored, others) = (tables.clone(), [others, &self.shared.tables()].concat());
        for overlay in tables.iter().filter(|table| self.shared.is_overlay(&table.name)) {
            stored.take(&overlay.source);
        }
        maintenance::run(
            &mut self.lake,
            &mut self.maintenance,
            &mut self.inlining,
            request,
            keep,
            (&stored, &others),
            version,
        )
    }

    fn has_pending_watermark(&self) -> bool {
        self.lake.applied.is_open()
    }

    fn persist_watermark(&mut self, version: Version) -> Result<()> {
        self.lake.persist_watermark(version, false)
    }
}

impl Forking for DuckLakeSink {
    fn fork(&mut self, table: &MirrorTable, reader: &str, guard: &Arc<()>) -> Result<Fork> {
        self.change(|shared, to| shared.forks.add(to, table, reader, guard))
    }

    fn create_overlay(&mut self, fork: &Fork, table: &MirrorTable) -> Result<()> {
        self.change(|shared, to| shared.overlays.add(to, table, fork))
    }
}

/// Sets an option for the mirror's schema, unless it is already set there or globally.
fn set_default_option(
    Connection { session, target, .. }: &Connection,
    option: &'static str,
    value: impl AsSql,
) -> Result<()> {
    let (schema, options, set) = (literal(&target.schema), target.function("options"), target.function("set_option"));
    let chosen = session.value(&sql!(
        "SELECT value FROM {options}() WHERE option_name = '{option}' AND (scope = 'GLOBAL' OR scope_entry = {schema})"
    ))?;
    if chosen.is_none() {
        session.run(&sql!("CALL {set}('{option}', {value}, schema => {schema})"))?;
    }
    Ok(())
}

/// Sets the options of a schema whose rows are all in files.
fn set_file_options(connection: &Connection, is_tier: bool) -> Result<()> {
    // With a nonzero limit, every schema version of a table gets an inlined data table, even if
    // unused. Any flush drops the outdated ones, which can permanently break queries on the
    // snapshots that the hot tier's views read (design note 035).
    let (schema, set) = (literal(&connection.target.schema), connection.target.function("set_option"));
    connection.session.run(&sql!("CALL {set}('data_inlining_row_limit', 0, schema => {schema})"))?;
    if !is_tier {
        return Ok(());
    }
    set_default_option(connection, "parquet_compression", "'zstd'")?;
    set_default_option(connection, "target_file_size", &sql!("'{FILE_BYTES}B'"))
}

fn has_schema(Connection { session, target, .. }: &Connection) -> Result<bool> {
    let (lake, schema) = (literal(&target.catalog), literal(&target.schema));
    let sql = sql!(
        "SELECT 'yes' FROM duckdb_schemas() WHERE database_name = {lake} AND lower(schema_name) = lower({schema})"
    );
    Ok(session.value(&sql)?.is_some())
}
