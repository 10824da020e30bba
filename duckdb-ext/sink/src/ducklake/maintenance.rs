//! Runs lake maintenance on the applier's thread, between batches. [`MaintenanceStep`] describes
//! the steps.
//!
//! A step reads the files of all tables in one query, and then visits only the tables that need it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;
use maniac_model::config::TierRules;

use super::cold::move_file;
use super::compaction::{self, Compaction, MANY_FILES};
use super::connection::LakeConnection;
use super::contention::Contention;
use super::expiry::Expiry;
use super::file_pins::FilePins;
use super::file_size::FileSizes;
use super::files::{current_files, key_of};
use super::metadata::MetadataWriter;
use super::reinsert::CompactedTable;
use super::settings;
use super::statistics;
use crate::ranges::Ranges;
use crate::tiered::{DataFile, TierLink, time_column, time_within};
use crate::{
    Connection, MaintenanceRequest, MaintenanceSettings, MaintenanceStep, StepReport, state,
};
use maniac_duckdb_host::Fault;
use maniac_model::error::{DatabaseCause, Error, Result};
use maniac_model::schema::{COLUMNS_TABLE, MirrorTable, Pairs, REJECTS_TABLE, Tables};
use maniac_model::source::now_ms;
use maniac_model::sql::{Joined, Name, Sql, ident, literal, sql};

/// The most snapshots to expire in one statement, which lists them.
pub(super) const EXPIRED_TOGETHER: usize = 50_000;
/// Unreferenced files are kept at least this long for queries that are still running.
const GRACE: Duration = Duration::from_secs(10 * 60);
/// The share of deleted rows above which a file is rewritten.
const DELETED_SHARE: f64 = 0.25;
/// The metadata tables that may need a compaction. The state table always has one file.
const OWN_TABLES: [&str; 2] = [COLUMNS_TABLE, REJECTS_TABLE];

/// Tracks pending maintenance work.
pub(crate) struct MaintenanceState {
    /// True if batches were applied since the last complete run.
    pub is_due: bool,
    /// The number of batches that have deleted rows since the last compaction.
    pub deleting_batches: usize,
    /// The progress of thinning snapshots.
    pub expiry: Expiry,
    /// Present if the lake belongs to a tiered mirror.
    pub link: Option<Arc<TierLink>>,
}

impl MaintenanceState {
    pub(crate) fn new(link: Option<Arc<TierLink>>) -> MaintenanceState {
        MaintenanceState {
            is_due: true,
            deleting_batches: 0,
            expiry: Expiry::default(),
            link,
        }
    }

    /// Returns true if the small files should be compacted before the next scheduled run. A batch
    /// writes a delete file for each data file with a changed row, so every small file that an
    /// earlier batch has left makes it more expensive. The flushes of a tier are too rare for that.
    pub(crate) fn needs_compaction(&self) -> bool {
        self.link.is_none() && self.deleting_batches >= MANY_FILES
    }

    /// Returns all steps if batches were applied, and otherwise only the time-based steps.
    pub(crate) fn due(&self) -> MaintenanceRequest {
        let steps = if self.is_due {
            MaintenanceStep::ALL.to_vec()
        } else {
            vec![
                MaintenanceStep::Move,
                MaintenanceStep::Expire,
                MaintenanceStep::Clean,
            ]
        };
        MaintenanceRequest {
            steps,
            dry_run: false,
            older_than: None,
        }
    }
}

/// The tables that a mirror maintains.
pub struct MaintainedTables<'t> {
    /// The mirrored tables.
    pub tables: &'t Tables,
    /// The partitioned views, which age as tables do.
    pub views: &'t [MirrorTable],
    /// The names of all other tables, and of those views.
    pub others: &'t [Name],
}

/// Runs the requested steps of maintenance. `version` is the applied version, with which new
/// snapshots are labelled.
pub(crate) fn run(
    lake: &mut LakeConnection,
    MaintenanceState {
        is_due,
        deleting_batches,
        expiry,
        link,
    }: &mut MaintenanceState,
    request: &MaintenanceRequest,
    settings: MaintenanceSettings,
    MaintainedTables {
        tables,
        views,
        others,
    }: MaintainedTables<'_>,
    version: Version,
) -> Result<Vec<StepReport>> {
    // `deleting_batches` counts the batches that have deleted rows since the last rewrite.
    if request.steps.contains(&MaintenanceStep::Rewrite) && !request.dry_run {
        *deleting_batches = 0;
    }
    settings::check(&lake.connection)?;
    // If another process has taken over the mirror, its files and snapshots must be left alone.
    state::check_owner(&lake.connection)?;
    let auxiliary_tables = OWN_TABLES
        .iter()
        .map(|table| table.into())
        .chain(others.iter().cloned())
        .collect();

    let mut run = MaintenanceRun {
        lake,
        expiry,
        link: link.as_deref(),
        request,
        settings,
        tables,
        views,
        auxiliary_tables,
        version,
        reports: Vec::new(),
        is_starved: false,
    };
    // `try_all` continues after a failed step, unless the lake itself cannot be verified.
    let outcome = run.try_all(&request.steps, |run, step| run.step(*step));

    // The completed work is logged even if a step has failed.
    if !request.dry_run {
        for report in &run.reports {
            let StepReport {
                step,
                name,
                count,
                unit,
            } = report;
            tracing::info!(%step, name = name.as_str(), count, unit, "maintenance step finished");
        }
    }
    outcome?;
    if request.steps == MaintenanceStep::ALL && !request.dry_run {
        *is_due = false;
    }
    Ok(run.reports)
}

/// The execution of one maintenance request.
struct MaintenanceRun<'r> {
    lake: &'r mut LakeConnection,
    expiry: &'r mut Expiry,
    link: Option<&'r TierLink>,
    request: &'r MaintenanceRequest,
    settings: MaintenanceSettings,
    tables: &'r Tables,
    views: &'r [MirrorTable],
    /// The metadata tables and auxiliary tables, such as those of materialized views.
    auxiliary_tables: Vec<Name>,
    version: Version,
    reports: Vec<StepReport>,
    /// True once another writer has kept a compaction from committing.
    is_starved: bool,
}

impl<'r> MaintenanceRun<'r> {
    /// Runs `work` for each item, and returns the first error. It continues after an error, unless
    /// the lake itself cannot be verified.
    fn try_all<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        work: impl Fn(&mut Self, T) -> Result<()>,
    ) -> Result<()> {
        let mut outcome = Ok(());
        for item in items {
            let Err(error) = work(self, item) else {
                continue;
            };
            self.is_starved |= matches!(error, Error::Starved(_));
            if outcome.is_ok() {
                outcome = Err(error);
            }
            if self.lake.connection.verify().is_err() {
                break;
            }
        }
        outcome
    }

    /// Runs one step, and adds the names of the mirror and of the step to its error.
    fn step(&mut self, step: MaintenanceStep) -> Result<()> {
        let mut contention = Contention::default();
        let outcome = self.repeat_while_locked(step, &mut contention);
        contention.record_end(&self.lake.connection);
        outcome.map_err(|error| {
            tracing::warn!(%step, kind = ?error.kind(), "maintenance step failed");
            let mirror = self.lake.connection.target.display_name();
            let message = format!("maintenance of {mirror}, step {step}: {error}");
            match error {
                Error::Starved(_) => Error::Starved(message),
                _ => Error::with_kind(error.kind(), message),
            }
        })
    }

    /// Runs a step until no other writer's lock interrupts it, or until it is starved.
    ///
    /// SQLite does not let a transaction that has read the catalog wait for the write lock. Each
    /// attempt plans from the catalog again, so it does only the work that remains.
    fn repeat_while_locked(
        &mut self,
        step: MaintenanceStep,
        contention: &mut Contention,
    ) -> Result<()> {
        loop {
            let outcome = match step {
                MaintenanceStep::Rewrite => self.compact(step),
                MaintenanceStep::Merge => self.merge(),
                MaintenanceStep::Move => self.move_old(),
                MaintenanceStep::Expire => self.expire(),
                MaintenanceStep::Clean => self.clean(),
            };
            let cause = outcome.as_ref().err().and_then(Error::database_cause);
            if cause != Some(&DatabaseCause::CatalogLocked) {
                return outcome;
            }
            contention.record_loss(&self.lake.connection)?;
            contention.begin_attempt(&self.lake.connection)?;
        }
    }

    /// Runs the step `rewrite` or `merge` in each table.
    fn compact(&mut self, step: MaintenanceStep) -> Result<()> {
        let files = self.current_files()?;
        let sizes = FileSizes::read(&self.lake.connection)?;

        let auxiliary_tables = self.auxiliary_tables.clone();
        let mirrored = self
            .tables
            .iter()
            .map(|table| (&table.name, Some(&**table)));
        let auxiliary = auxiliary_tables.iter().map(|name| (name, None));
        self.try_all(mirrored.chain(auxiliary), |run, (name, table)| {
            // Each further table would only delay the batches and be starved too, so it is skipped.
            if run.is_starved {
                return Ok(());
            }
            // A table without data files has nothing to compact.
            let Some(files) = files.get(name) else {
                return Ok(());
            };

            let rules = run.link.map(TierLink::rules);
            let rules = rules.as_deref();
            let mut compacted = describe_table(name, table, rules, sizes.of(name));
            if let Some(view) = run.views.iter().find(|view| view.name == *name) {
                compacted.key = key_of(view).map(ident);
            }
            for compaction in plan_compactions(step, rules, table, files, compacted.file_bytes) {
                if !run.request.dry_run {
                    compacted.compact(run.lake, &compaction, run.version)?;
                }
                run.report_files(step, name, compaction.files());
            }
            Ok(())
        })
    }

    /// Merges small files, and then corrects the statistics, which all compactions have changed.
    fn merge(&mut self) -> Result<()> {
        self.compact(MaintenanceStep::Merge)?;
        if self.request.dry_run {
            return Ok(());
        }
        statistics::delete_those_of_superseded_files(&self.lake.connection)?;
        statistics::lower_inflated_row_counts(self.lake, self.version)
    }

    /// Moves the files whose rows are all old enough to cold storage, if the mirror has any.
    fn move_old(&mut self) -> Result<()> {
        // Only a tiered mirror has cold storage.
        let Some(link) = self.link else { return Ok(()) };
        let rules = link.rules();
        let Some((directory, age)) = &rules.cold else {
            return Ok(());
        };
        let cutoff_ms = now_ms() - age.as_millis() as i64;
        // A file is old if its newest row is, or if none of its rows has a time.
        let is_old = |file: &DataFile| {
            file.has_only_null_times || file.times.is_some_and(|(_, newest)| newest <= cutoff_ms)
        };

        let mut files = self.current_files()?;
        if !self.request.dry_run && self.split_by_age(&files, &rules, cutoff_ms, *age)? {
            files = self.current_files()?;
        }
        for table in self.aged_tables() {
            let files_of = |table: &MirrorTable| files.get(&table.name).into_iter().flatten();
            let mut due = Vec::from_iter(files_of(table).filter(|file| !file.is_in(directory)));
            match self.dating_table(table, &rules) {
                Some(first) => {
                    let recent = files_of(first).filter(|file| !is_old(file));
                    let recent = Vec::from_iter(recent.map(DataFile::key_range));
                    due.retain(|file| {
                        let (min, max) = file.key_range();
                        recent.iter().all(|keys| keys.1 < min || max < keys.0)
                    });
                }
                None => due.retain(|file| is_old(file)),
            }
            if !self.request.dry_run {
                let _bulk = self.lake.connection.session.activity().bulk_work();
                for file in &due {
                    move_file(&self.lake.connection, &table.name, file, directory)?;
                }
            }
            self.report_files(MaintenanceStep::Move, &table.name, due.len() as u64);
        }
        Ok(())
    }

    /// Returns the first table of a keyed view, if only that has an age column. The view's rows are
    /// then as old as those with their keys.
    fn dating_table(&self, view: &MirrorTable, rules: &TierRules) -> Option<&'r MirrorTable> {
        let has_age = |table: &MirrorTable| rules.age_column.get(&table.name).is_some();
        if !view.key_is_rowid || has_age(view) {
            return None;
        }
        let first = &*self.tables[self.tables.position(&view.source)?];
        has_age(first).then_some(first)
    }

    /// Separates the old rows of each warm file in which recent ones have held them back for a
    /// quarter of `age`, as after an import. Returns true if there was such a file.
    fn split_by_age(
        &mut self,
        files: &HashMap<Name, Vec<DataFile>>,
        rules: &TierRules,
        cutoff_ms: i64,
        age: Duration,
    ) -> Result<bool> {
        let overdue_ms = cutoff_ms - age.as_millis() as i64 / 4;
        let is_mixed = |file: &&DataFile| {
            let spans = |(oldest, newest)| oldest <= overdue_ms && newest > cutoff_ms;
            !file.is_cold() && file.times.is_some_and(spans)
        };
        let mut has_split = false;
        for table in self.aged_tables() {
            let column = rules.age_column.get(&table.name);
            let Some(time) = column.and_then(|column| time_column(table, column)) else {
                continue;
            };
            let (column, data_type) = &table.output_columns()[time];
            let is_old = time_within(&Ranges::up_to(Some(cutoff_ms)), &ident(column), data_type);
            for file in files
                .get(&table.name)
                .into_iter()
                .flatten()
                .filter(is_mixed)
            {
                let file_bytes = FileSizes::read(&self.lake.connection)?.of(&table.name);
                let split = Compaction::Split(file.clone(), is_old.clone());
                describe_table(&table.name, Some(table), Some(rules), file_bytes).compact(
                    self.lake,
                    &split,
                    self.version,
                )?;
                has_split = true;
            }
        }
        Ok(has_split)
    }

    /// Returns the tables and the views whose files may become cold.
    fn aged_tables(&self) -> Vec<&'r MirrorTable> {
        let tables = self.tables.iter().map(|table| &**table);
        tables.chain(self.views).collect()
    }

    /// Returns the current data files with their key and time bounds, by table name.
    fn current_files(&self) -> Result<HashMap<Name, Vec<DataFile>>> {
        let Connection {
            session, target, ..
        } = &self.lake.connection;
        let rules = self.link.map(TierLink::rules);
        let age_column = match &rules {
            Some(rules) => &rules.age_column,
            None => &Pairs::default(),
        };
        current_files(session, target, &self.aged_tables(), age_column)
    }

    /// Expires the mirror's old snapshots, apart from those that the views of a tiered mirror read.
    fn expire(&mut self) -> Result<()> {
        let in_use = self
            .link
            .map(TierLink::snapshots_to_keep)
            .unwrap_or_default();
        // The lake's own option can only lengthen the mirror's retention.
        let retention_of_lake = settings::interval(&self.lake.connection, "expire_older_than")?;
        let settings = MaintenanceSettings {
            keep: self.settings.keep.max(retention_of_lake),
            ..self.settings
        };
        let (expired, progress) = self.expiry.plan(
            &self.lake.connection,
            settings,
            self.request.older_than,
            |id| in_use.contains(&id),
        )?;

        // The snapshots prove that no other client has touched an indexed table, so they are
        // examined before they expire.
        if !expired.is_empty() {
            let Connection {
                session,
                target,
                locators,
                ..
            } = &self.lake.connection;
            locators.lake.validate(session, target)?;
        }
        for part in expired.chunks(EXPIRED_TOGETHER) {
            // After a takeover, the list may name snapshots that the successor needs, so the owner
            // is checked before each statement.
            state::check_owner(&self.lake.connection)?;
            let _bulk = self.lake.connection.session.activity().bulk_work();
            self.lake.connection.session.query(&sql!(
                "SELECT snapshot_id::VARCHAR \
                 FROM ducklake_expire_snapshots({}, versions => [{}], dry_run => {})",
                self.lake_name(),
                part.iter().joined(", "),
                self.request.dry_run
            ))?;
        }

        if !self.request.dry_run {
            *self.expiry = progress;
        }
        if !expired.is_empty() {
            self.report(MaintenanceStep::Expire, expired.len(), "snapshots");
        }
        Ok(())
    }

    /// Deletes the files that have been scheduled for deletion for longer than the grace period.
    fn clean(&mut self) -> Result<()> {
        let age = match self.request.older_than {
            Some(age) => age,
            None => settings::interval(&self.lake.connection, "delete_older_than")?.max(GRACE),
        };
        let Connection {
            session, target, ..
        } = &self.lake.connection;

        // Keep the cleanup away from files that Iceberg snapshots or running queries need.
        if let Some(catalog) = FilePins::find(session, target) {
            FilePins {
                session,
                catalog: &catalog,
            }
            .hold()?;
        }
        if target.is_in_sqlite() && Fault::SqliteCleanupIgnoresTime.is_present() {
            // DuckLake compares these times as text, so they must all have the same form.
            MetadataWriter::open(session, &target.metadata())?.normalize_deletion_times()?;
        }

        let _bulk = session.activity().bulk_work();
        let paths = session.query(&sql!(
            "SELECT path::VARCHAR FROM ducklake_cleanup_old_files({}, \
             older_than => now() - to_seconds({}), dry_run => {})",
            self.lake_name(),
            age.as_secs(),
            self.request.dry_run
        ))?;
        if !paths.is_empty() {
            self.report(MaintenanceStep::Clean, paths.len(), "files");
        }
        Ok(())
    }

    /// Reports a step that applies to the whole lake.
    fn report(&mut self, step: MaintenanceStep, count: usize, unit: &'static str) {
        let name = self.lake.connection.target.catalog.clone();
        self.reports.push(StepReport {
            step,
            name,
            count: count as u64,
            unit,
        });
    }

    fn lake_name(&self) -> Sql {
        literal(&self.lake.connection.target.catalog)
    }

    fn report_files(&mut self, step: MaintenanceStep, table: &str, count: u64) {
        if count == 0 {
            return;
        }
        self.reports.push(StepReport {
            step,
            name: table.into(),
            count,
            unit: "files",
        });
    }
}

/// Describes a table for its compactions. An auxiliary table has no `table`, and only the lake of a
/// tiered mirror has `rules`.
pub(super) fn describe_table<'t>(
    name: &'t str,
    table: Option<&MirrorTable>,
    rules: Option<&TierRules>,
    file_bytes: u64,
) -> CompactedTable<'t> {
    let mut order = Vec::new();
    if let (Some(table), Some(rules)) = (table, rules) {
        let columns = table.output_columns();
        for index in compaction::order(rules, table) {
            order.push(ident(columns[index].0));
        }
    }
    CompactedTable {
        name,
        key: table.and_then(key_of).map(ident),
        order,
        file_bytes,
    }
}

/// Plans the step `rewrite` or `merge` for a table, which [`describe_table`] takes too.
fn plan_compactions(
    step: MaintenanceStep,
    rules: Option<&TierRules>,
    table: Option<&MirrorTable>,
    files: &[DataFile],
    file_bytes: u64,
) -> Vec<Compaction> {
    // A tiered mirror keeps the key ranges of a table's files apart, unless it has a layout.
    let ordered_table = match (rules, table) {
        (Some(_), Some(table)) if !compaction::has_layout(table) => Some(table),
        _ => None,
    };
    let ratio = rules.map_or(DELETED_SHARE, |rules| rules.dirty_ratio);

    if step == MaintenanceStep::Rewrite {
        match ordered_table {
            Some(table) if table.key_is_rowid => compaction::dirty(files, ratio),
            Some(_) => compaction::dirty_around(files, ratio),
            None => compaction::dirty_files(files, ratio, file_bytes),
        }
    } else {
        match ordered_table {
            Some(table) if table.key_is_rowid => compaction::small(files, file_bytes),
            _ => compaction::small_files(files, file_bytes),
        }
    }
}
