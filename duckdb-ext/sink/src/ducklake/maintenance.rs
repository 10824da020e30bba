//! Runs lake maintenance on the applier's thread, between batches. [`MaintenanceStep`] describes
//! the steps.
//!
//! Rewriting a table that has inlined rows corrupts its earlier snapshots (design note 026). A
//! flush therefore precedes every rewrite. Another applier may take over in between. So each
//! compaction checks the owner in its transaction, and commits only if no other commit has
//! intervened (design note 101).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;

use super::cold::move_file;
use super::compaction::{self, Compaction};
use super::connection::LakeConnection;
use super::ducklake_1_5::{
    altered, flush_drops, hold_for_flush, prepare_rewrite, read_versions, refresh_schema, touch_schema, was_stale,
    with_retries,
};
use super::expiry::Expiry;
use super::files::CatalogFiles;
use super::inlining::Inlining;
use super::pins::Pins;
use super::table_files::{Rewrite, TableFiles};
use crate::tiered::{DataFile, TierLink, TierRules};
use crate::{Connection, MaintenanceRequest, MaintenanceStep, StepReport, state};
use maniac_host::TextRow;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{COLUMNS_TABLE, MirrorTable, REJECTS_TABLE, STATE_TABLE, Tables};
use maniac_model::source::{Commit, now_ms};
use maniac_model::sql::{Joined, Sql, literal, sql};

/// The most snapshots to expire in one statement, which lists them.
const EXPIRED_TOGETHER: usize = 50_000;
/// Unreferenced files are kept this long for queries that are still running.
const GRACE: Duration = Duration::from_secs(10 * 60);
/// The share of deleted rows at which a file is rewritten.
const DELETED_SHARE: f64 = 0.25;
/// The most tables to flush in one transaction.
const FLUSHED_TOGETHER: usize = 100;
/// The metadata tables of every mirror.
const OWN_TABLES: [&str; 3] = [STATE_TABLE, COLUMNS_TABLE, REJECTS_TABLE];

/// Tracks pending maintenance work.
pub struct MaintenanceState {
    /// True if batches were applied since the last complete run.
    pub is_due: bool,
    /// The mirror names of the tables that may have inlined rows or deletions.
    inlined: HashSet<String>,
    /// The progress of thinning snapshots.
    pub expiry: Expiry,
    /// Present if the lake belongs to a tiered mirror.
    pub link: Option<Arc<TierLink>>,
}

impl MaintenanceState {
    pub fn new(link: Option<Arc<TierLink>>) -> MaintenanceState {
        MaintenanceState { is_due: true, inlined: HashSet::new(), expiry: Expiry::default(), link }
    }

    /// Returns all steps if batches were applied, and otherwise only the time-based steps.
    pub fn due(&self) -> MaintenanceRequest {
        let steps = match self.is_due {
            true => MaintenanceStep::ALL.to_vec(),
            false => vec![MaintenanceStep::Move, MaintenanceStep::Expire, MaintenanceStep::Clean],
        };
        MaintenanceRequest { steps, dry_run: false, older_than: None }
    }

    /// Marks the tables that the commits change as needing a flush.
    pub fn track(&mut self, commits: &[Commit], tables: &Tables) {
        for commit in commits {
            for name in commit.tables.iter().map(|changes| &changes.table).chain(commit.unfollowed()) {
                let table = tables.position(name).map(|index| &tables[index]);
                if let Some(table) = table.filter(|table| !self.inlined.contains(&table.name)) {
                    self.inlined.insert(table.name.clone());
                }
            }
        }
    }

    /// Marks new and altered tables as needing a flush.
    pub fn track_changed(&mut self, before: &Tables, tables: &Tables) {
        self.inlined.extend(tables.unlike(before).map(|table| table.name.clone()));
    }

    /// Marks all tables as needing a flush.
    pub fn track_all(&mut self, tables: &Tables) {
        self.inlined = tables.iter().map(|table| table.name.clone()).collect();
    }
}

/// Implements [`crate::Maintain::maintain`].
pub fn run(
    lake: &mut LakeConnection,
    maintenance: &mut MaintenanceState,
    inlining: &mut Inlining,
    request: &MaintenanceRequest,
    keep: Duration,
    (tables, views): (&Tables, &[String]),
    version: Version,
) -> Result<Vec<StepReport>> {
    let compacts = !request.dry_run && request.steps.iter().any(|step| step.compacts());
    let expires = !request.dry_run && request.steps.contains(&MaintenanceStep::Expire);
    // Persist the watermark first, because the snapshots that record it may expire.
    if compacts || expires && !lake.applied.is_closed() {
        lake.persist_watermark(version, compacts)?;
    }
    let own = OWN_TABLES.iter().map(|table| table.to_string()).chain(views.iter().cloned()).collect();
    let MaintenanceState { inlined, expiry, link, .. } = maintenance;
    let mut run = Run {
        lake,
        inlining,
        inlined,
        expiry,
        link: link.as_deref(),
        request,
        keep,
        tables,
        own,
        version,
        reports: Vec::new(),
    };
    let outcome = run.steps();
    let reports = run.reports;
    for StepReport { step, name, count, unit } in reports.iter().filter(|_| !request.dry_run) {
        tracing::info!(%step, name, count, unit, "maintenance step finished");
    }
    if compacts {
        lake.applied.invalidate_snapshot();
        lake.persist_watermark(version, false)?;
    }
    outcome?;
    if request.steps == MaintenanceStep::ALL && !request.dry_run {
        maintenance.is_due = false;
    }
    Ok(reports)
}

/// The execution of one maintenance request.
struct Run<'r> {
    lake: &'r mut LakeConnection,
    inlined: &'r mut HashSet<String>,
    inlining: &'r mut Inlining,
    expiry: &'r mut Expiry,
    link: Option<&'r TierLink>,
    request: &'r MaintenanceRequest,
    keep: Duration,
    tables: &'r Tables,
    /// The metadata tables and auxiliary tables, such as those of materialized views.
    own: Vec<String>,
    version: Version,
    reports: Vec<StepReport>,
}

impl Run<'_> {
    fn steps(&mut self) -> Result<()> {
        let (has_cold, mut first) = (self.link.is_some_and(|link| link.rules.cold.is_some()), Ok(()));
        for step in &self.request.steps {
            match self.step_or_refresh(*step) {
                // Expiry and cleanup must still run while cold storage is unavailable.
                outcome if has_cold && *step != MaintenanceStep::Flush => first = first.and(outcome),
                outcome => outcome?,
            }
        }
        first
    }

    fn step_or_refresh(&mut self, step: MaintenanceStep) -> Result<()> {
        let mut outcome = self.step(step);
        if outcome.as_ref().is_err_and(|error| was_stale(self.lake, error)) {
            self.lake.applied.invalidate_snapshot();
            outcome = refresh_schema(self.lake, self.version).and_then(|()| self.step(step));
        }
        if let Err(error) = &outcome {
            tracing::warn!(
                %step,
                kind = ?error.kind(),
                "maintenance step failed"
            );
        }
        let mirror_name = || self.lake.connection.target.display_name();
        outcome.map_err(|error| {
            Error::with_kind(error.kind(), format!("maintenance of {}, step {step}: {error}", mirror_name()))
        })
    }

    fn step(&mut self, step: MaintenanceStep) -> Result<()> {
        match step {
            MaintenanceStep::Flush => self.flush(),
            MaintenanceStep::Rewrite => self.rewrite(),
            MaintenanceStep::Merge => self.merge(),
            MaintenanceStep::Move => self.move_old(),
            MaintenanceStep::Expire => self.expire(),
            MaintenanceStep::Clean => self.clean(),
        }
    }

    /// Flushes inlined data. Altered tables share a transaction, because DuckLake reloads all
    /// tables after each flush that drops an inlined data table.
    fn flush(&mut self) -> Result<()> {
        let (own, inlined) = (self.own.clone(), &self.inlined);
        let tables = self.tables.iter().map(|table| table.name.clone()).filter(|table| inlined.contains(table));
        let altered = altered(self.lake)?;
        let (together, alone): (Vec<_>, Vec<_>) = tables.chain(own).partition(|table| altered.contains(table));
        let mut parts = together.chunks(FLUSHED_TOGETHER).chain(alone.chunks(1));
        parts.try_for_each(|tables| self.flush_tables(tables))
    }

    /// Flushes the tables in one transaction. If that fails, for example because of conflicts with
    /// a busy client, flushes them one at a time.
    fn flush_tables(&mut self, tables: &[String]) -> Result<()> {
        if !self.request.dry_run {
            self.lake.prepare_inserts()?;
        }
        read_versions(self.lake, tables)?;
        let drops = flush_drops(self.lake, tables)?;
        let statement = |table: &String| {
            sql!(
                "SELECT table_name::VARCHAR, rows_flushed::VARCHAR FROM \
                 ducklake_flush_inlined_data({}, schema_name => {}, table_name => {})",
                self.lake_name(),
                self.schema_name(),
                literal(table)
            )
        };
        let statements: Vec<Sql> = tables.iter().map(statement).collect();
        self.lake.connection.with_continuity(|continuity| continuity.files().flushed = tables.to_vec());
        let outcome = self.compact(MaintenanceStep::Flush, &statements, "rows", drops);
        self.lake.connection.with_continuity(|continuity| continuity.files().flushed.clear());
        match outcome {
            Err(error) if tables.len() > 1 && !was_stale(self.lake, &error) => {
                tracing::debug!(kind = ?error.kind(), "flush failed; retrying table by table");
                return tables.chunks(1).try_for_each(|table| self.flush_tables(table));
            }
            outcome => outcome?,
        }
        if drops && !self.request.dry_run {
            // DuckLake commits the drop separately, and a reader may have cached the new schema
            // version before that.
            self.lake.applied.invalidate_snapshot();
            refresh_schema(self.lake, self.version)?;
        }
        if !self.request.dry_run {
            tables.iter().for_each(|table| _ = self.inlined.remove(table));
        }
        Ok(())
    }

    fn rewrite(&mut self) -> Result<()> {
        if !self.request.dry_run && !self.request.steps.contains(&MaintenanceStep::Flush) {
            self.flush()?;
        }
        for (table, files) in self.compact_tiered(MaintenanceStep::Rewrite)? {
            let Rewrite { threshold, by_name } =
                files.rewrite(self.link.map_or(DELETED_SHARE, |link| link.rules.dirty_ratio));
            if let Some(share) = threshold {
                prepare_rewrite(self.lake, &table, self.request.dry_run)?;
                let sql = sql!(
                    "SELECT table_name::VARCHAR, files_processed::VARCHAR FROM \
                     ducklake_rewrite_data_files({}, {}, schema => {}, delete_threshold => {share})",
                    self.lake_name(),
                    literal(&table),
                    self.schema_name()
                );
                self.compact(MaintenanceStep::Rewrite, &[sql], "files", false)?;
            }
            by_name.iter().try_for_each(|paths| self.rewrite_by_name(&table, paths))?;
        }
        Ok(())
    }

    fn rewrite_by_name(&mut self, table: &str, paths: &[String]) -> Result<()> {
        if !self.request.dry_run {
            // An option of the lake may inline the rows in spite of the session's setting.
            self.inlined.insert(table.to_string());
            self.inlining.set(&self.lake.connection.session, false)?;
            let outcome =
                compaction::reinsert(self.lake, table, &compaction::is_in(paths), &Sql::default(), self.version);
            outcome.and(self.inlining.set(&self.lake.connection.session, true))?;
        }
        let (step, name) = (MaintenanceStep::Rewrite, table.to_string());
        self.reports.push(StepReport { step, name, count: paths.len() as u64, unit: "files" });
        Ok(())
    }

    fn merge(&mut self) -> Result<()> {
        for (table, files) in self.compact_tiered(MaintenanceStep::Merge)? {
            if let Some(bytes) = files.merge_below() {
                let sql = sql!(
                    "SELECT table_name::VARCHAR, files_processed::VARCHAR \
                     FROM ducklake_merge_adjacent_files({}, {}, schema => {}, max_file_size => {bytes})",
                    self.lake_name(),
                    literal(&table),
                    self.schema_name()
                );
                self.compact(MaintenanceStep::Merge, &[sql], "files", false)?;
            }
        }
        Ok(())
    }

    /// Runs targeted compaction on the tables that support it. Returns the remaining tables, which
    /// DuckLake must compact, with their files.
    fn compact_tiered(&mut self, step: MaintenanceStep) -> Result<Vec<(String, TableFiles)>> {
        let mut catalog_files = self.link.map(|link| self.catalog_files(link)).transpose()?.unwrap_or_default();
        let mut left = Vec::new();
        for table in self.tables.iter() {
            let files = catalog_files.remove(&table.name).unwrap_or_default();
            let rules = self.link.map(|link| &link.rules);
            let Some((rules, jobs)) =
                rules.and_then(|rules| Some((rules, plan_compactions(step, rules, table, &files)?)))
            else {
                left.push(table.name.clone());
                continue;
            };
            for job in jobs.into_iter().filter(|job| job.is_possible(table)) {
                if !self.request.dry_run {
                    job.run(self.lake, rules, table, self.version)?;
                }
                self.reports.push(StepReport { step, name: table.name.clone(), count: job.files(), unit: "files" });
            }
        }
        left.extend(self.own.iter().cloned());
        read_versions(self.lake, &left)?;
        let mut files = TableFiles::read(&self.lake.connection)?;
        Ok(left
            .into_iter()
            .filter_map(|table| files.remove(&table.to_ascii_lowercase()).map(|files| (table, files)))
            .collect())
    }

    fn move_old(&mut self) -> Result<()> {
        let Some(link) = self.link else { return Ok(()) };
        let Some((directory, age)) = &link.rules.cold else { return Ok(()) };
        let young_ms = now_ms() - age.as_millis() as i64;
        let is_old =
            |file: &DataFile| file.has_only_null_times || file.times.is_some_and(|(_, newest)| newest <= young_ms);
        let is_due = |file: &&DataFile| !file.is_in(directory) && is_old(file);
        let files = self.catalog_files(link)?;
        for table in self.tables.iter() {
            let due: Vec<&DataFile> = files.get(&table.name).into_iter().flatten().filter(is_due).collect();
            if !self.request.dry_run {
                due.iter().try_for_each(|file| move_file(self.lake, &table.name, file, directory))?;
            }
            let (step, name, count) = (MaintenanceStep::Move, table.name.clone(), due.len() as u64);
            self.reports.extend((count > 0).then_some(StepReport { step, name, count, unit: "files" }));
        }
        Ok(())
    }

    fn catalog_files(&self, link: &TierLink) -> Result<HashMap<String, Vec<DataFile>>> {
        Ok(CatalogFiles::read(
            &self.lake.connection.session,
            &self.lake.connection.target,
            self.tables,
            &link.rules.age_by,
            0,
        )?
        .files)
    }

    fn expire(&mut self) -> Result<()> {
        let in_use = self.link.map(TierLink::snapshots_in_use).unwrap_or_default();
        let (old, progress) =
            self.expiry.plan(&self.lake.connection, self.keep, self.request.older_than, |id| in_use.contains(&id))?;
        for part in old.chunks(EXPIRED_TOGETHER) {
            // After a takeover, the list may name snapshots that the successor needs.
            self.lake.check_owner()?;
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
        if !old.is_empty() {
            self.report(MaintenanceStep::Expire, old.len(), "snapshots");
        }
        Ok(())
    }

    fn clean(&mut self) -> Result<()> {
        let age = self.request.older_than.unwrap_or(GRACE);
        let Connection { session, target, .. } = &self.lake.connection;
        if let Some(catalog) = Pins::find(session, target) {
            Pins { session, catalog: &catalog }.hold()?;
        }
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
        self.reports.push(StepReport { step, name, count: count as u64, unit });
    }

    fn lake_name(&self) -> Sql {
        literal(&self.lake.connection.target.catalog)
    }

    fn schema_name(&self) -> Sql {
        literal(&self.lake.connection.target.schema)
    }

    /// Runs DuckLake's compaction statements in their own transaction. A flush that `drops` inlined
    /// data tables also increments the schema version. A dry run is rolled back, which makes
    /// DuckLake delete the new files.
    fn compact(&mut self, step: MaintenanceStep, statements: &[Sql], unit: &'static str, drops: bool) -> Result<()> {
        let (version, commit) = (self.version, !self.request.dry_run);
        let renews = drops && commit;
        let rows = with_retries(self.lake, |lake| {
            lake.connection.begin()?;
            let mut hold = None;
            let run = |sql: &Sql| {
                if drops {
                    hold_for_flush(lake, &mut hold)?;
                }
                lake.connection.session.query(sql)
            };
            let Connection { session, target, owner, .. } = &lake.connection;
            let owned = state::check_owner(session, target, owner);
            let rows = owned.and_then(|()| statements.iter().map(run).collect::<Result<Vec<_>>>());
            drop(hold);
            let outcome = rows.and_then(|rows| {
                let rows: Vec<TextRow> = rows.into_iter().flatten().collect();
                if renews {
                    touch_schema(lake)?;
                }
                // A flush of deletions alone returns no rows. Without a label its snapshot would
                // never expire.
                if commit {
                    lake.set_commit_message(&format!("{step}, at version {version}"), Some(version))?;
                }
                Ok(rows)
            });
            let ended = lake.connection.end(outcome.is_ok() && commit);
            Ok((if ended.is_ok() { outcome? } else { outcome.unwrap_or_default() }, ended))
        })?;
        for row in rows {
            let mut row = row.into_iter().map(Option::unwrap_or_default);
            let (name, count) = (row.next().unwrap_or_default(), row.next().unwrap_or_default());
            self.reports.push(StepReport { step, name, count: count.parse().unwrap_or(0), unit });
        }
        Ok(())
    }
}

/// Plans a step for a tiered table, or returns `None` to leave it to DuckLake. DuckLake cannot
/// compact cold files, because their paths do not contain their partitions.
fn plan_compactions(
    step: MaintenanceStep,
    rules: &TierRules,
    table: &MirrorTable,
    files: &[DataFile],
) -> Option<Vec<Compaction>> {
    let (rewrites, ratio) = (step == MaintenanceStep::Rewrite, rules.dirty_ratio);
    if compaction::is_by_rowids(table) {
        return Some(if rewrites { compaction::dirty(files, ratio) } else { compaction::small(files) });
    }
    let is_sorted_here = !compaction::has_layout(table) && compaction::has_filename_column(table);
    match (rewrites, is_sorted_here) {
        (_, false) if !files.iter().any(DataFile::is_cold) => None,
        (true, true) => Some(compaction::dirty_around(files, ratio)),
        (true, false) => Some(compaction::dirty_files(files, ratio)),
        (false, _) => Some(compaction::small_files(files)),
    }
}
