//! One mirror's tables and how far they are: applies batches, detaches. How it comes to be is in `attach`.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use maniac_base::Version;

use super::configured::Mapped;
use super::copy_cost::CopyCosts;
use super::placement::Placement;
use super::shadow::Building;
use super::views::{OfferedView, Views};
use crate::backoff::Backoff;
use crate::error::{Error, Result};
use crate::load::copy::{Copied, Tally, copy_table};
use crate::load::rejects::{self, Rejects};
use crate::materialized::MaintainedViews;
use crate::schema::{MirrorTable, Tables};
use crate::source::{Commit, Source, SourceTable, Wanted, parts};
use crate::target::netting::net;
use crate::target::state::{self, Terms};
use crate::target::{Batch, Committed, Connection, Done, MaintenanceSettings, Order, Prepared, Writer};

/// What applying a batch did, for the status.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Applied {
    /// Rows written or deleted, after netting.
    pub rows: u64,
    /// Columns widened to hold a value that did not fit.
    pub widened: u64,
    /// Values that were rounded to fit.
    pub rounded: u64,
    /// Values put aside that did not fit.
    pub rejected: u64,
    /// Failures of mappings' expressions.
    pub failed: u64,
    /// Tables copied anew because the mirror did not have the rows that it should.
    pub repaired: u64,
    /// Tables were made, altered or dropped.
    pub altered: bool,
}

impl Applied {
    fn count(&mut self, other: Applied) {
        self.rows += other.rows;
        self.widened += other.widened;
        self.rejected += other.rejected;
        self.failed += other.failed;
        self.repaired += other.repaired;
        self.altered |= other.altered;
    }

    pub(super) fn add(&mut self, copied: Copied) {
        self.rows += copied.rows;
        self.widened += copied.widened;
        self.rounded += copied.rounded;
        self.rejected += copied.rejected;
        self.failed += copied.failed;
    }
}

/// A column, by its names in the source, that is another one in the mirror than its declaration says.
#[derive(Clone, Debug, PartialEq)]
pub struct Differing {
    pub table: String,
    pub column: String,
    /// A rowid that is the key is called `_rowid_`, as another column may be.
    pub in_key: bool,
    /// Its types in order, if it has been widened.
    pub steps: Option<String>,
    /// Its table's name and its own, if the mirror has another.
    pub name: Option<String>,
}

/// Tables whose mappings fail with the batch under way, by their names after it in lower case, and why.
pub type FailedMappings = BTreeMap<String, String>;

/// What a batch's earlier attempts have shown.
#[derive(Default)]
pub(super) struct Learnt {
    /// DuckDB has refused the change of the schema: the tables concerned are copied.
    pub refused: bool,
    /// Tables that are not what the mirror has made: they are copied if anything changed in them.
    pub damaged: HashSet<String>,
    /// These stop.
    pub failed: FailedMappings,
}

/// What a transaction that has failed may have changed nevertheless. `make_sure` finds out.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Doubt {
    None,
    Version,
    /// Also where the version is the same.
    Configuration,
}

impl Doubt {
    pub fn raise(&mut self) {
        *self = Doubt::Version.max(*self);
    }
}

/// Applies one source to one target. Owned by one thread.
pub struct Applier {
    pub(super) source: Arc<dyn Source>,
    pub(super) writer: Box<dyn Writer>,
    pub(super) terms: Terms,
    /// The mirror's tables, and the version that they show.
    pub(super) tables: Tables,
    pub(super) version: Version,
    pub(super) doubt: Doubt,
    pub(super) rejects: Rejects,
    pub(super) views: Views,
    /// Those that are tables, and change with the rows they are made of.
    pub(super) maintained: MaintainedViews,
    pub(super) copy_costs: CopyCosts,
    pub(super) mapped: Arc<Mapped>,
    pub(super) building: Building,
    /// Schedules the next attempt to restart stopped tables.
    pub(super) restart: Backoff,
    /// Of the lake of a tiered mirror.
    pub(super) placement: Option<Placement>,
}

impl Applier {
    pub fn version(&self) -> Version {
        self.version
    }

    pub fn connection(&self) -> &Connection {
        self.writer.connection()
    }

    /// What was chosen for the mirror.
    pub fn terms(&self) -> &Terms {
        &self.terms
    }

    /// The columns that have been widened or have another name.
    pub fn differing(&self) -> Vec<Differing> {
        let columns = self.tables.iter().flat_map(|table| {
            table.columns.iter().enumerate().map(move |(place, column)| (table, table.key.contains(&place), column))
        });
        let told = columns.map(|(table, in_key, column)| {
            // What a mapping doesn't show has no name.
            let is_shown = table.projection.is_none() || table.shown().iter().any(|(name, _)| *name == column.name);
            let same = |one: &str, other: &str| one.eq_ignore_ascii_case(other);
            let other_name = is_shown && !(same(&table.source, &table.name) && same(&column.source, &column.name));
            Differing {
                table: table.source.clone(),
                column: column.source.clone(),
                in_key,
                steps: (!column.narrower.is_empty()).then(|| column.steps()),
                name: other_name.then(|| format!("{}.{}", table.name, column.name)),
            }
        });
        told.filter(|told| told.steps.is_some() || told.name.is_some()).collect()
    }

    /// Whether new rows may go past DuckLake, or why not; `None` for a native target.
    pub fn direct_writes(&self) -> Option<String> {
        self.writer.direct_writes()
    }

    /// Whether a batch may rename a table that it has altered.
    pub fn renames_altered(&self) -> bool {
        self.writer.renames_altered()
    }

    /// The source's views.
    pub fn views(&self) -> Vec<OfferedView> {
        self.views.offered()
    }

    /// What the target needs from time to time; `None` if that is nothing.
    pub fn upkeep(&self) -> Option<MaintenanceSettings> {
        self.writer.due().map(|_| self.terms.upkeep)
    }

    /// What the schedule has to do now.
    pub fn due(&self) -> Option<Order> {
        self.writer.due()
    }

    /// Does the steps of the order. Errors name the step; what was done before it stays done.
    pub fn maintain(&mut self, order: &Order) -> Result<Vec<Done>> {
        self.make_sure()?;
        let others = [self.maintained.tables(), self.histories(), self.tables_beside(), self.backup_tables()?].concat();
        self.writer.maintain(order, self.terms.upkeep.keep, (&self.tables, &others), self.version)
    }

    /// Applies commits that follow each other, which `Coalesce` has let join: in one transaction, or where that can't be, as many
    /// of them as can be, in several. Returns how many, at least one; afterwards the mirror shows the last of these, or on
    /// failure what it showed before.
    pub fn apply(&mut self, commits: &[Commit]) -> Result<(usize, Applied)> {
        let error = match self.apply_whole(commits) {
            Ok(applied) => return Ok((commits.len(), applied)),
            Err(error) if self.doubt != Doubt::None || error.is_interrupt() => return Err(error),
            Err(error) => error,
        };
        // What comes before a misfit can be applied, and so can what comes before a change of the schema that fails.
        let fitting = self.fitting(commits);
        let parts: Vec<&[Commit]> = match error {
            Error::Overtaken(_) | Error::Expired(_) => return Err(error),
            _ if commits.iter().any(|commit| commit.schema.is_some()) => parts(commits).collect(),
            Error::Misfit { .. } if fitting > 0 => vec![&commits[..fitting]],
            Error::Transform { .. } => commits.chunks(1).collect(),
            _ => return Err(error),
        };
        let (mut count, mut all) = (0, Applied::default());
        for part in parts.into_iter().filter(|part| part.len() < commits.len()) {
            match self.apply(part) {
                Ok((applied, what)) => {
                    count += applied;
                    all.count(what);
                    if applied < part.len() {
                        break;
                    }
                }
                Err(error) if count == 0 => return Err(error),
                Err(_) => break,
            }
        }
        if count > 0 { Ok((count, all)) } else { Err(error) }
    }

    /// Applies the commits in one transaction.
    fn apply_whole(&mut self, commits: &[Commit]) -> Result<Applied> {
        let Some(last) = commits.last() else { return Ok(Applied::default()) };
        let to = last.version;
        let mut changed = commits
            .iter()
            .flat_map(|commit| commit.tables.iter().map(|changes| &changes.table).chain(commit.unfollowed()));
        if !self.mapped.stopped.is_empty()
            && changed.any(|table| self.mapped.stopped.contains_key(&table.to_ascii_lowercase()))
        {
            self.restart.schedule();
        }
        let changes_schema = commits.iter().any(|commit| commit.schema.is_some());
        let rows = if changes_schema { Vec::new() } else { net(commits) };
        self.maintained.add_indexes(self.writer.connection());
        let sought = |table: &MirrorTable| {
            let others = rows.iter().filter(|(source, _)| *source != table.source);
            let others = others.filter_map(|(source, net)| Some((&self.tables[self.tables.place(source)?], net)));
            others.filter(|(other, _)| self.maintained.seek(&other.name, table)).map(|(_, net)| net.changes.len()).sum()
        };
        let has_more = |table: &str| self.rejects.may_have(table) || self.maintained.read(table);
        let batch = Batch { commits, rows: &rows, tables: &self.tables, has_more: &has_more, sought: &sought };
        match self.writer.prepare(&batch)? {
            Prepared::Ready => {}
            Prepared::Written(rows) => {
                self.version = to;
                return Ok(Applied { rows, ..Applied::default() });
            }
            Prepared::Unsure => {
                self.doubt.raise();
                self.make_sure()?;
                if self.version == to {
                    return Ok(Applied::default());
                }
            }
        }
        let (before, mapped, mut views) = (self.tables.clone(), self.mapped.clone(), self.maintained.clone());
        // What is netted already serves the first try.
        let mut rows = (!changes_schema).then_some(rows);
        let mut learnt = Learnt::default();
        let mut mended = false;
        let mut repaired = 0;
        loop {
            let rows = rows.take();
            match self.transaction(|applier| applier.write(commits, rows, &learnt)) {
                Ok(mut applied) => {
                    self.version = to;
                    applied.repaired += repaired;
                    let Applied { rows, altered, .. } = applied;
                    let (before, tables) = (&before, &self.tables);
                    self.writer.committed(&Committed { rows: rows > 0, altered, version: to, before, tables });
                    return Ok(applied);
                }
                Err(error) => {
                    (self.tables, self.mapped) = (before.clone(), mapped.clone());
                    let is_of_view = self.maintained.undo(&views, &error);
                    // The connection may have failed after the commit was done.
                    self.doubt.raise();
                    self.make_sure()?;
                    if self.version == to {
                        self.writer.learn(&self.tables)?;
                        return Ok(Applied { altered: true, ..Applied::default() });
                    }
                    if !mended && self.writer.mend(&error, self.version)? {
                        mended = true;
                        continue;
                    }
                    if is_of_view {
                        repaired += 1;
                        views = self.maintained.clone();
                        continue;
                    }
                    if let Error::KeyTaken { table, .. } = &error
                        && learnt.damaged.insert(table.clone())
                    {
                        continue;
                    }
                    let is_whole = !changes_schema || commits.len() == 1;
                    if let Some(table) = error.stopped_table()
                        && is_whole
                        && learnt.failed.insert(table.to_ascii_lowercase(), error.to_string()).is_none()
                    {
                        continue;
                    }
                    let is_new = !learnt.refused && learnt.damaged.is_empty();
                    if !matches!(error, Error::Database { .. }) || !is_new || !is_whole {
                        return Err(error);
                    }
                    // DuckDB refuses some statements that SQLite allows, such as dropping a column before an indexed one. The
                    // tables concerned are copied instead.
                    learnt.refused = changes_schema;
                    learnt.damaged = self.damaged(commits);
                    if !learnt.refused && learnt.damaged.is_empty() {
                        return Err(error);
                    }
                }
            }
        }
    }

    /// How many of the commits come before the first that has a value which its column cannot hold.
    fn fitting(&self, commits: &[Commit]) -> usize {
        let misfit = |commit: &Commit| commit.tables.iter().any(|changes| rejects::has_misfit(&self.tables, changes));
        commits.iter().position(misfit).unwrap_or(commits.len())
    }

    /// Whether `settle` has something to write.
    pub fn is_open(&self) -> bool {
        self.writer.is_open()
    }

    /// Writes the version into the state row, if it stands elsewhere so far.
    pub fn settle(&mut self) -> Result<()> {
        self.make_sure()?;
        self.writer.settle(self.version)
    }

    /// Leaves the mirror for the next applier to take up.
    pub fn detach(mut self) -> Result<()> {
        self.make_sure()?;
        self.transaction(|applier| {
            state::release(applier.writer.connection(), applier.version)?;
            applier.writer.mark("detached", Some(applier.version))
        })
    }

    pub(super) fn transaction<T>(&mut self, work: impl FnOnce(&mut Applier) -> Result<T>) -> Result<T> {
        self.writer.begin()?;
        let outcome = work(self);
        let ended = self.writer.end(outcome.is_ok());
        outcome.and_then(|value| ended.map(|()| value))
    }

    /// Which tables the mirror asks for.
    pub fn wanted(&self) -> Wanted {
        let selection = self.terms.selection.clone();
        Arc::new(move |table| selection.has(table))
    }

    /// The source's tables that the mirror has.
    pub(super) fn selected(&self, at: Version) -> Result<Vec<SourceTable>> {
        let mut tables = self.source.tables(at)?;
        tables.retain(|table| self.terms.selection.has(&table.name));
        Ok(tables)
    }

    /// Makes and fills a table, which is not in the target now.
    pub(super) fn copy_at(&mut self, place: usize, at: Version, progress: &dyn Fn(Arc<Tally>)) -> Result<Copied> {
        let table = self.tables.table(place);
        let Connection { session, target, .. } = self.writer.connection();
        self.views.make_room(session, target, &table.name)?;
        self.rejects.forget(session, target, &table.name)?;
        let on_mismatch = self.terms.on_mismatch;
        let copied = copy_table(&mut *self.writer, &*self.source, &mut self.rejects, at, table, on_mismatch, progress)?;
        self.maintained.copied(&table.name);
        if copied.rejected > 0 {
            self.rejects.note(&table.name);
        }
        self.record(place, at, None)?;
        Ok(copied)
    }
}
