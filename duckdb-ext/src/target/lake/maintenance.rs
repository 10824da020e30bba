//! What keeps a mirror in a lake small and fast: done by the applier, between two batches, step after step.
//!
//! ```text
//!   flush     inlined rows and deletions become files
//!   rewrite   files with many deleted rows become files without them
//!   merge     many small files become one
//!   move      old files of a tiered mirror go to cold storage
//!   expire    the mirror's own snapshots that are older than asked for go, and most of those of more than an hour ago
//!   clean     files that no snapshot has needed for a while are deleted
//! ```
//!
//! A rewrite while rows of the table are inlined makes the table's past wrong (design note 026), so that a flush
//! goes before it and nothing comes between them: the mirror's row says that the applier is compacting, and nobody takes
//! the mirror over meanwhile.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;

use super::applied_version;
use super::cold::move_file;
use super::connection::LakeConnection;
use super::ducklake_1_5::{
    SchemaPin, alter_nothing, altered, flush_drops, hold_for_flush, prepare_rewrite, read_versions, refresh_schema,
    start_over, was_stale,
};
use super::files::Catalogued;
use super::fold::{self, Fold};
use crate::error::{Error, Result};
use crate::host::TextRow;
use crate::schema::{COLUMNS_TABLE, MirrorTable, REJECTS_TABLE, STATE_TABLE, Tables, quote_text};
use crate::source::{Commit, now_ms};
use crate::target::tiering::{File, Link, Rules};
use crate::target::{Connection, Done, MaintenanceStep, Order};

/// How long every snapshot of the mirror's is kept; of older ones the last of each minute.
const KEEP_EVERY: Duration = Duration::from_secs(60 * 60);
/// How long a file that no snapshot needs is left for queries that began before.
const GRACE: Duration = Duration::from_secs(10 * 60);
/// Deleted rows that make a file worth a rewrite.
const DELETED_SHARE: f64 = 0.25;
/// Files with deletions, and files without, that make a table worth the work.
const MANY_FILES: u64 = 8;
/// So many tables are flushed in one transaction.
const FLUSHED_TOGETHER: usize = 100;
/// What every mirror has besides its source's tables.
const OWN_TABLES: [&str; 3] = [STATE_TABLE, COLUMNS_TABLE, REJECTS_TABLE];
/// Up to here a table with many deletions is rewritten as a whole.
const SMALL_TABLE: u64 = 64 << 20;

/// What is known of the work that there is.
pub struct Upkeep {
    /// Batches were applied since the mirror was last maintained as a whole.
    pub is_due: bool,
    /// Tables that may have rows or deletions in the catalog, by their names in the mirror.
    inlined: HashSet<String>,
    /// Of a tiered mirror.
    pub link: Option<Arc<Link>>,
}

impl Upkeep {
    /// Of a mirror that was just attached.
    pub fn new(link: Option<Arc<Link>>) -> Upkeep {
        Upkeep { is_due: true, inlined: HashSet::new(), link }
    }

    /// What the schedule has to do now: everything after batches, else only what time brings about.
    pub fn due(&self) -> Order {
        let steps = match self.is_due {
            true => MaintenanceStep::ALL.to_vec(),
            false => vec![MaintenanceStep::Move, MaintenanceStep::Expire, MaintenanceStep::Clean],
        };
        Order { steps, dry_run: false, older_than: None }
    }

    /// Notes that the tables of the commits may have rows or deletions in the catalog.
    pub fn note(&mut self, commits: &[Commit], tables: &Tables) {
        for commit in commits {
            for name in commit.tables.iter().map(|changes| &changes.table).chain(commit.unfollowed()) {
                let table = tables.place(name).map(|place| &tables[place]);
                if let Some(table) = table.filter(|table| !self.inlined.contains(&table.name)) {
                    self.inlined.insert(table.name.clone());
                }
            }
        }
    }

    /// Notes the same of tables that are not as they were.
    pub fn note_changed(&mut self, before: &Tables, tables: &Tables) {
        self.inlined.extend(tables.unlike(before).map(|table| table.name.clone()));
    }

    /// Notes the same of all tables.
    pub fn note_all(&mut self, tables: &Tables) {
        self.inlined = tables.iter().map(|table| table.name.clone()).collect();
    }
}

/// Does the steps of the order for a mirror that shows `version`. Errors name the step; what was done before it stays done.
/// `keep`: how long the mirror's own snapshots stay.
pub fn run(
    lake: &mut LakeConnection,
    upkeep: &mut Upkeep,
    order: &Order,
    keep: Duration,
    (tables, views): (&Tables, &[String]),
    version: Version,
) -> Result<Vec<Done>> {
    let compacts = !order.dry_run && order.steps.iter().any(|step| step.compacts());
    let expires = !order.dry_run && order.steps.contains(&MaintenanceStep::Expire);
    // Expired snapshots must not be needed to know the version.
    if compacts || expires && !lake.applied.is_settled() {
        lake.settle(version, compacts)?;
    }
    let own = OWN_TABLES.iter().map(|table| table.to_string()).chain(views.iter().cloned()).collect();
    let Upkeep { inlined, link, .. } = upkeep;
    let mut run = Run { lake, inlined, link: link.as_deref(), order, keep, tables, own, version, done: Vec::new() };
    let outcome = run.steps();
    let done = run.done;
    if compacts {
        lake.applied.lost_count();
        lake.settle(version, false)?;
    }
    outcome?;
    if order.steps == MaintenanceStep::ALL && !order.dry_run {
        upkeep.is_due = false;
    }
    Ok(done)
}

/// The steps of an order.
struct Run<'r> {
    lake: &'r mut LakeConnection,
    inlined: &'r mut HashSet<String>,
    link: Option<&'r Link>,
    order: &'r Order,
    keep: Duration,
    tables: &'r Tables,
    /// Others of the mirror: those of its own, and of views.
    own: Vec<String>,
    version: Version,
    done: Vec<Done>,
}

impl Run<'_> {
    fn steps(&mut self) -> Result<()> {
        let (has_cold, mut first) = (self.link.is_some_and(|link| link.rules.cold.is_some()), Ok(()));
        for step in &self.order.steps {
            match self.step_or_refresh(*step) {
                // While cold storage is away, snapshots and files still have to go.
                outcome if has_cold && *step != MaintenanceStep::Flush => first = first.and(outcome),
                outcome => outcome?,
            }
        }
        first
    }

    fn step_or_refresh(&mut self, step: MaintenanceStep) -> Result<()> {
        let mut outcome = self.step(step);
        if outcome.as_ref().is_err_and(|error| was_stale(self.lake, error)) {
            self.lake.applied.lost_count();
            outcome = refresh_schema(self.lake, self.version).and_then(|()| self.step(step));
        }
        let shown = || self.lake.connection.target.shown();
        outcome.map_err(|error| Error::input(format!("maintenance of {}, step {step}: {error}", shown())))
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

    /// Tables that have changed are flushed together: DuckLake reads all tables of the lake after each flush that drops some.
    fn flush(&mut self) -> Result<()> {
        let (own, inlined) = (self.own.clone(), &self.inlined);
        let tables = self.tables.iter().map(|table| table.name.clone()).filter(|table| inlined.contains(table));
        let altered = altered(self.lake)?;
        let (together, alone): (Vec<_>, Vec<_>) = tables.chain(own).partition(|table| altered.contains(table));
        let mut parts = together.chunks(FLUSHED_TOGETHER).chain(alone.chunks(1));
        parts.try_for_each(|tables| self.flush_tables(tables))
    }

    /// Flushes tables in one transaction. If that fails, as beside a client that commits to the lake all the time, each has one of
    /// its own.
    fn flush_tables(&mut self, tables: &[String]) -> Result<()> {
        if !self.order.dry_run {
            self.lake.prepare_inserts()?;
        }
        read_versions(self.lake, tables)?;
        let drops = flush_drops(self.lake, tables)?;
        let statement = |table: &String| {
            format!(
                "SELECT table_name::VARCHAR, rows_flushed::VARCHAR FROM \
                 ducklake_flush_inlined_data({}, schema_name => {}, table_name => {})",
                self.lake_name(),
                self.schema_name(),
                quote_text(table)
            )
        };
        let statements: Vec<String> = tables.iter().map(statement).collect();
        match self.compact(MaintenanceStep::Flush, &statements, "rows", drops) {
            Err(error) if tables.len() > 1 && !was_stale(self.lake, &error) => {
                return tables.chunks(1).try_for_each(|table| self.flush_tables(table));
            }
            outcome => outcome?,
        }
        if drops && !self.order.dry_run {
            // DuckLake drops in a transaction of its own, before which somebody may have read the new version.
            self.lake.applied.lost_count();
            refresh_schema(self.lake, self.version)?;
        }
        if !self.order.dry_run {
            tables.iter().for_each(|table| _ = self.inlined.remove(table));
        }
        Ok(())
    }

    fn rewrite(&mut self) -> Result<()> {
        if !self.order.dry_run && !self.order.steps.contains(&MaintenanceStep::Flush) {
            self.flush()?;
        }
        for (table, files) in self.fold(MaintenanceStep::Rewrite)? {
            let whole = files.deletions >= MANY_FILES && files.bytes <= SMALL_TABLE;
            if files.deletions > 0 && prepare_rewrite(self.lake, &table, self.order.dry_run)? {
                let share = if whole { 0.0 } else { self.link.map_or(DELETED_SHARE, |link| link.rules.dirty_ratio) };
                let sql = format!(
                    "SELECT table_name::VARCHAR, files_processed::VARCHAR FROM \
                     ducklake_rewrite_data_files({}, {}, schema => {}, delete_threshold => {share})",
                    self.lake_name(),
                    quote_text(&table),
                    self.schema_name()
                );
                self.compact(MaintenanceStep::Rewrite, &[sql], "files", false)?;
            }
        }
        Ok(())
    }

    fn merge(&mut self) -> Result<()> {
        for (table, files) in self.fold(MaintenanceStep::Merge)? {
            if files.all - files.deletions.min(files.all) >= MANY_FILES {
                let sql = format!(
                    "SELECT table_name::VARCHAR, files_processed::VARCHAR \
                     FROM ducklake_merge_adjacent_files({}, {}, schema => {})",
                    self.lake_name(),
                    quote_text(&table),
                    self.schema_name()
                );
                self.compact(MaintenanceStep::Merge, &[sql], "files", false)?;
            }
        }
        Ok(())
    }

    /// Rewrites or merges the tables that are folded here. Gives those that are left to DuckLake, the mirror's own among them,
    /// with what they are stored in.
    fn fold(&mut self, step: MaintenanceStep) -> Result<Vec<(String, Files)>> {
        let mut catalogued = self.link.map(|link| self.catalogued(link)).transpose()?.unwrap_or_default();
        let mut left = Vec::new();
        for table in self.tables.iter() {
            let files = catalogued.remove(&table.name).unwrap_or_default();
            let rules = self.link.map(|link| &link.rules);
            let Some((rules, folds)) = rules.and_then(|rules| Some((rules, folds(step, rules, table, &files)?))) else {
                left.push(table.name.clone());
                continue;
            };
            for fold in folds.into_iter().filter(|fold| fold.is_possible(table)) {
                if !self.order.dry_run {
                    fold.run(self.lake, rules, table, self.version)?;
                }
                self.done.push(Done { step, name: table.name.clone(), count: fold.files(), unit: "files" });
            }
        }
        left.extend(self.own.iter().cloned());
        read_versions(self.lake, &left)?;
        left.into_iter().map(|table| self.files_of(&table).map(|files| (table, files))).collect()
    }

    fn move_old(&mut self) -> Result<()> {
        let Some(link) = self.link else { return Ok(()) };
        let Some((directory, age)) = &link.rules.cold else { return Ok(()) };
        let young_ms = now_ms() - age.as_millis() as i64;
        let is_old = |file: &File| file.is_ageless || file.times.is_some_and(|(_, newest)| newest <= young_ms);
        let is_due = |file: &&File| !file.is_in(directory) && is_old(file);
        let files = self.catalogued(link)?;
        for table in self.tables.iter() {
            let due: Vec<&File> = files.get(&table.name).into_iter().flatten().filter(is_due).collect();
            if !self.order.dry_run {
                due.iter().try_for_each(|file| move_file(self.lake, &table.name, file, directory))?;
            }
            let (step, name, count) = (MaintenanceStep::Move, table.name.clone(), due.len() as u64);
            self.done.extend((count > 0).then_some(Done { step, name, count, unit: "files" }));
        }
        Ok(())
    }

    fn catalogued(&self, link: &Link) -> Result<HashMap<String, Vec<File>>> {
        let Connection { session, target, .. } = &self.lake.connection;
        Ok(Catalogued::read(session, target, self.tables, &link.rules.age_by, 0)?.files)
    }

    fn expire(&mut self) -> Result<()> {
        let mut old = self.old_snapshots()?;
        let in_use = self.link.map(Link::snapshots_in_use).unwrap_or_default();
        old.retain(|snapshot| !snapshot.parse().is_ok_and(|snapshot| in_use.contains(&snapshot)));
        if !old.is_empty() {
            self.lake.connection.session.query(&format!(
                "SELECT snapshot_id::VARCHAR \
                 FROM ducklake_expire_snapshots({}, versions => [{}], dry_run => {})",
                self.lake_name(),
                old.join(", "),
                self.order.dry_run
            ))?;
            self.note_done(MaintenanceStep::Expire, old.len(), "snapshots");
        }
        Ok(())
    }

    fn clean(&mut self) -> Result<()> {
        let age = self.order.older_than.unwrap_or(GRACE);
        let paths = self.lake.connection.session.query(&format!(
            "SELECT path::VARCHAR FROM ducklake_cleanup_old_files({}, \
             older_than => now() - to_seconds({}), dry_run => {})",
            self.lake_name(),
            age.as_secs(),
            self.order.dry_run
        ))?;
        if !paths.is_empty() {
            self.note_done(MaintenanceStep::Clean, paths.len(), "files");
        }
        Ok(())
    }

    /// Notes what was done to the lake as a whole.
    fn note_done(&mut self, step: MaintenanceStep, count: usize, unit: &'static str) {
        let name = self.lake.connection.target.catalog.clone();
        self.done.push(Done { step, name, count: count as u64, unit });
    }

    fn lake_name(&self) -> String {
        quote_text(&self.lake.connection.target.catalog)
    }

    fn schema_name(&self) -> String {
        quote_text(&self.lake.connection.target.schema)
    }

    /// Runs a compaction of DuckLake's, which is a transaction without other changes, except that a flush which `drops`
    /// tables renews the version of the schema. A dry run is rolled back, and DuckLake takes back its files.
    fn compact(&mut self, step: MaintenanceStep, statements: &[String], unit: &'static str, drops: bool) -> Result<()> {
        let (version, commit) = (self.version, !self.order.dry_run);
        let renews = drops && commit;
        let rows = start_over(self.lake, |lake| {
            let mut pin = SchemaPin::default();
            let Connection { session, .. } = &lake.connection;
            lake.connection.begin()?;
            let mut hold = None;
            let run = |sql: &String| {
                if drops {
                    hold_for_flush(lake, &mut hold)?;
                }
                session.query(sql)
            };
            let rows = statements.iter().map(run).collect::<Result<Vec<_>>>();
            drop(hold);
            let outcome = rows.and_then(|rows| {
                let rows: Vec<TextRow> = rows.into_iter().flatten().collect();
                if renews {
                    alter_nothing(lake, &mut pin)?;
                }
                if (!rows.is_empty() || renews) && commit {
                    lake.mark(&format!("{step}, at version {version}"), Some(version))?;
                }
                Ok(rows)
            });
            let ended = lake.connection.end(outcome.is_ok() && commit);
            Ok((outcome?, ended))
        })?;
        for row in rows {
            let mut row = row.into_iter().map(Option::unwrap_or_default);
            let (name, count) = (row.next().unwrap_or_default(), row.next().unwrap_or_default());
            self.done.push(Done { step, name, count: count.parse().unwrap_or(0), unit });
        }
        Ok(())
    }

    fn files_of(&self, table: &str) -> Result<Files> {
        let rows = self.lake.connection.session.query(&format!(
            "SELECT count(*)::VARCHAR, count(delete_file)::VARCHAR, ifnull(sum(data_file_size_bytes), 0)::VARCHAR \
             FROM ducklake_list_files({}, {}, schema => {})",
            self.lake_name(),
            quote_text(table),
            self.schema_name()
        ))?;
        let row = rows.into_iter().next().unwrap_or_default();
        let mut numbers = row.into_iter().map(|number| number.and_then(|number| number.parse().ok()).unwrap_or(0));
        let mut next = || numbers.next().unwrap_or(0);
        Ok(Files { all: next(), deletions: next(), bytes: next() })
    }

    /// Snapshots that this mirror made and need not be kept, without the lake's newest.
    fn old_snapshots(&self) -> Result<Vec<String>> {
        let Connection { session, target, branch, .. } = &self.lake.connection;
        let own = applied_version::marked_by(target, branch, "TRY_CAST(commit_extra_info AS JSON)");
        let keep = self.keep;
        let (least, old) = match self.order.older_than {
            Some(age) => (age, "true".to_string()),
            None => (keep.min(KEEP_EVERY), format!("newer > 0 OR age >= {}", keep.as_secs())),
        };
        // `newer`: the mirror's newer snapshots of the same minute. Only old ones are looked at, which there are few of.
        let rows = session.query(&format!(
            "SELECT snapshot_id::VARCHAR FROM (SELECT snapshot_id, epoch(now()) - epoch(snapshot_time) AS age, \
             row_number() OVER (PARTITION BY epoch(snapshot_time) // 60 ORDER BY snapshot_id DESC) - 1 AS newer \
             FROM {} WHERE snapshot_time <= now() - to_seconds({}) AND {own}) \
             WHERE ({old}) AND snapshot_id < (SELECT id FROM {}())",
            applied_version::history(session, target),
            least.as_secs(),
            target.function("current_snapshot")
        ))?;
        Ok(rows.into_iter().flatten().flatten().collect())
    }
}

/// What a step has to fold of a table of a tiered mirror; `None` if that is DuckLake's to do. It can't with cold files, whose
/// paths don't name their partitions.
fn folds(step: MaintenanceStep, rules: &Rules, table: &MirrorTable, files: &[File]) -> Option<Vec<Fold>> {
    let (rewrites, ratio) = (step == MaintenanceStep::Rewrite, rules.dirty_ratio);
    if fold::is_by_rowids(table) {
        return Some(if rewrites { fold::dirty(files, ratio) } else { fold::small(files) });
    }
    let is_sorted_here = !fold::has_layout(table) && fold::shows_files(table);
    match (rewrites, is_sorted_here) {
        (_, false) if !files.iter().any(File::is_cold) => None,
        (true, true) => Some(fold::dirty_around(files, ratio)),
        (true, false) => Some(fold::dirty_files(files, ratio)),
        (false, _) => Some(fold::small_files(files)),
    }
}

/// What a table is stored in.
struct Files {
    all: u64,
    /// Those of them with deleted rows.
    deletions: u64,
    bytes: u64,
}
