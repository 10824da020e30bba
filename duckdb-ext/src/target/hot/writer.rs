//! Writes batches into the native half of a tiered mirror, and moves rows between it and the lake.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;

use maniac_base::Version;

use super::marks;
use super::merged::Merged;
use super::recent::Recent;
use crate::error::{Error, Result};
use crate::host::Loan;
use crate::schema::{MirrorTable, Step, Tables, fit};
use crate::source::{Commit, Row, RowChange, Source, TableScan, now_ms};
use crate::target::native::NativeWriter;
use crate::target::netting::{Net, NetTable};
use crate::target::ranges::{Ranges, rowid};
use crate::target::state::Moved;
use crate::target::tiering::{Axis, LakeTable, Link, Reads, Survey};
use crate::target::upsert::{Outcome, Search};
use crate::target::{Batch, Connection, Costs, Damage, Fork, Prepared, Writer, delta};

pub struct HotWriter {
    native: NativeWriter,
    link: Arc<Link>,
    /// By their names, and the same before the transaction under way.
    merged: Arc<BTreeMap<String, Merged>>,
    before: Arc<BTreeMap<String, Merged>>,
    /// Whether their lakes were looked for since the mirror was attached.
    is_checked: bool,
    recent: Recent,
    /// The last version of the batch under way.
    at: Version,
    /// The one that is acted on, and the tables that may have a step to do for it, by their names in the source.
    survey: Option<Arc<Survey>>,
    due: VecDeque<String>,
    /// Merged tables whose hot parts may keep much room for rows that are gone.
    bloated: HashSet<String>,
    /// Tables that stay hot for their keys, until they are copied anew.
    unmarkable: HashSet<String>,
    /// Where queries are counted, by the numbers of merged tables.
    reads: HashMap<i64, Loan>,
}

impl HotWriter {
    pub fn new(native: NativeWriter, merged: BTreeMap<String, Merged>, link: Arc<Link>) -> HotWriter {
        let writer = HotWriter {
            native,
            link,
            merged: Arc::new(merged),
            before: Arc::default(),
            is_checked: false,
            recent: Recent::default(),
            at: Version(0),
            survey: None,
            due: VecDeque::new(),
            bloated: HashSet::new(),
            unmarkable: HashSet::new(),
            reads: HashMap::new(),
        };
        writer.tell_snapshots();
        writer
    }

    fn tell_snapshots(&self) {
        let reading = self.merged.values().filter(|merged| !merged.ranges.is_empty());
        self.link.pin(reading.map(|merged| merged.snapshot).collect());
    }

    /// The tables as the native writer knows them.
    fn native_tables(&self, tables: &Tables) -> Tables {
        let mut native = tables.clone();
        if !self.merged.is_empty() {
            let hot = tables.iter().filter_map(|table| Some(self.merged.get(&table.name)?.hot_table(table)));
            hot.for_each(|table| native.add(table));
        }
        native
    }

    /// Writes a merged table down, and makes its view. Its queries are counted if its name in the source is given.
    fn show(&mut self, name: &str, source: Option<&str>, merged: Merged) -> Result<()> {
        let connection = self.native.connection();
        let reads = source.filter(|_| self.link.thermometer.is_some()).map(|source| {
            let (link, table) = (Arc::downgrade(&self.link), source.to_ascii_lowercase());
            let (columns, is_whole) = (merged.column_names(), merged.axis() == Some(Axis::Whole));
            connection.session.lend(Arc::new(Reads { link, table, columns, is_whole }))
        });
        merged.show(connection, &self.link.lake, name, reads.as_ref().map(|reads| reads.number))?;
        self.reads.extend(reads.map(|reads| (merged.number(), reads)));
        Arc::make_mut(&mut self.merged).insert(name.to_string(), merged);
        Ok(())
    }

    /// Takes a merged table's view away, and its delta, which leaves its hot part.
    fn dissolve(&mut self, name: &str) -> Result<Option<String>> {
        let Some(merged) = Arc::make_mut(&mut self.merged).remove(name) else { return Ok(None) };
        self.reads.remove(&merged.number());
        Merged::hide(self.native.connection(), name)?;
        self.native.drop_table(&merged.delta(), true)?;
        Ok(Some(merged.hot()))
    }

    /// `None` if the table's keys, as the source has them at the mirror's version, don't allow it.
    fn begin_merged(&mut self, table: &MirrorTable, source: &dyn Source, at: Version) -> Result<Option<Merged>> {
        if self.unmarkable.contains(&table.name) || !marks::has_plain_keys(source, table, at)? {
            self.unmarkable.insert(table.name.clone());
            return Ok(None);
        }
        // A table of the source may be called anything, but hardly by the time.
        let number = self.merged.values().map(|merged| merged.number() + 1).fold(now_ms(), i64::max);
        Merged::begin(self.native.connection(), table, number).map(Some)
    }

    /// The lake's table, if it can stand in for rows of the mirror's, and what their ranges are of. A history would read it in every
    /// batch. For another axis all rows have to come back first.
    fn in_lake<'s>(&self, survey: &'s Survey, table: &MirrorTable) -> Option<(&'s LakeTable, Axis)> {
        let lake = survey.table(&table.source).filter(|lake| has_same_rows(table, &lake.table))?;
        let reading = self.merged.get(&table.name).filter(|merged| !merged.ranges.is_empty());
        let axis = Axis::of(&self.link.rules, table).or_else(|| reading?.axis())?;
        let keeps_axis = reading.is_none_or(|merged| merged.axis() == Some(axis));
        (keeps_axis && table.history().is_none() && !self.native.is_shared(&table.name)).then_some((lake, axis))
    }

    /// A newer survey than the one that is acted on, if the mirror shows its version or a later one.
    fn news(&self, version: Version) -> Option<Arc<Survey>> {
        let is_known = |survey: &Arc<Survey>| self.survey.as_ref().is_some_and(|known| Arc::ptr_eq(known, survey));
        self.link.survey().filter(|survey| survey.version <= version && !is_known(survey))
    }

    /// Brings a table a slice nearer to what the survey wants, in the transaction. Returns whether there may be more to do.
    fn step(&mut self, survey: &Survey, table: &MirrorTable, source: &dyn Source, at: Version) -> Result<bool> {
        let known = self.merged.get(&table.name).cloned();
        let Some(changed) = self.recent.behind(&table.name, survey.version) else { return self.shrink(table) };
        let lake = self.in_lake(survey, table);
        let as_it_is = || known.as_ref().map(|known| known.ranges.clone());
        let wanted = lake.and_then(|(lake, _)| lake.old.clone().or_else(as_it_is)).unwrap_or_default();
        let stays_merged = !wanted.is_empty() || lake.is_some() && self.link.thermometer.is_some();
        let mut merged = match &known {
            Some(known) => known.clone(),
            None if !stays_merged => return Ok(false),
            None => {
                let Some(merged) = self.begin_merged(table, source, at)? else { return Ok(false) };
                self.native.alter(&Step::RenameTable { from: table.name.clone(), to: merged.hot() })?;
                merged
            }
        };
        let connection = self.native.connection();
        // Of one that has read nothing from it, the lake may be another one with such a snapshot.
        if let Some((lake, axis)) = lake.filter(|_| merged.ranges.is_empty() || merged.snapshot != survey.snapshot) {
            merged.pin(connection, table, (survey, lake, axis), &changed)?;
            self.bloated.extend((axis != Axis::Rowid).then(|| table.name.clone()));
        }
        // Marks begin now. No row can leave before the lake has the changes that are without one.
        if known.is_none() && !table.key_is_rowid && !changed.is_empty() {
            self.recent.forget(&table.name);
            return self.show(&table.name, Some(&table.source), merged).map(|()| false);
        }
        let sized = survey.table(&table.source).filter(|_| merged.axis() != Some(Axis::Whole));
        let sized = sized.and_then(|lake| Some((1 << lake.slice_bits(), lake.span()?)));
        let (keys, counted) = sized.unwrap_or((1, (0, -1)));
        let (evicted, fetched) = (wanted.without(&merged.ranges), merged.ranges.without(&wanted));
        if !evicted.is_empty() {
            merged.evict(connection, table, &evicted.beginning(keys, counted), &changed)?;
            self.bloated.insert(table.name.clone());
        } else if !fetched.is_empty() {
            merged.fetch(connection, &self.link.lake, &fetched.beginning(keys, counted))?;
        } else if !stays_merged {
            let hot = self.dissolve(&table.name)?.unwrap_or_default();
            // It may begin again with another axis.
            return self.native.alter(&Step::RenameTable { from: hot, to: table.name.clone() }).map(|()| true);
        }
        if known.as_ref() == Some(&merged) {
            return self.shrink(table);
        }
        self.show(&table.name, Some(&table.source), merged).map(|()| true)
    }

    /// The last step of a table: gives back the room of rows that have left its hot part.
    fn shrink(&mut self, table: &MirrorTable) -> Result<bool> {
        if let Some(merged) = self.merged.get(&table.name).filter(|_| self.bloated.remove(&table.name)) {
            self.native.shrink(&merged.hot_table(table))?;
        }
        Ok(false)
    }

    /// Remembers the keys of changes, and counts their rows.
    fn note(&mut self, table: &MirrorTable, changes: &NetTable) {
        let changes = changes.changes.iter();
        match table.key_is_rowid {
            true => self.recent.add(&table.name, self.at, changes.clone().filter_map(|(key, _)| rowid(key))),
            false => self.recent.add(&table.name, self.at, changes.clone().take(1).map(|_| 0)),
        }
        if let Some(thermometer) = &self.link.thermometer
            && let Some(axis) = Axis::of(&self.link.rules, table)
        {
            let positions = changes.filter_map(|change| axis.position_of(table, change));
            thermometer.lock().count_rows(&table.source.to_ascii_lowercase(), positions, true, now_ms());
        }
    }

    fn count_changed_columns(&self, commits: &[Commit], tables: &Tables) {
        let Some(thermometer) = &self.link.thermometer else { return };
        let mut changed = HashSet::new();
        for changes in commits.iter().flat_map(|commit| &commit.tables) {
            let Some(table) = tables.place(&changes.table) else { continue };
            for row in &changes.rows {
                let RowChange::Update { new, .. } = row else { continue };
                let columns = (0..new.len()).filter(|place| new[*place].is_some() && !changes.key.contains(place));
                changed.extend(columns.map(|column| (table, column)));
            }
        }
        for (table, column) in changed {
            if let Some(column) = tables[table].columns.get(column) {
                thermometer.lock().count_column(
                    &tables[table].source.to_ascii_lowercase(),
                    &column.name,
                    true,
                    now_ms(),
                );
            }
        }
    }
}

/// Deletions of the keys that came and went, but for those that no table of this form can have.
fn transient(table: &MirrorTable, changes: &NetTable) -> NetTable {
    let fits = |key: &&Row| key.iter().zip(table.key_columns()).all(|(part, of)| fit(part, of.column_type).is_some());
    let changes = changes.transient.iter().filter(fits).map(|key| (key.clone(), Net::Delete));
    NetTable { changes: changes.collect(), ..NetTable::default() }
}

/// Whether two tables that show the same version have the same rows, be it under other names. Their mirrors see other versions on
/// their ways, so that one may have widened a column and the other not.
fn has_same_rows(one: &MirrorTable, other: &MirrorTable) -> bool {
    let made_by = |table: &MirrorTable| {
        table.projection.as_ref().map(|projection| {
            let shown = projection.shown.iter().map(|column| (column.expression.clone(), column.data_type.clone()));
            (projection.inputs.clone(), projection.condition.clone(), shown.collect::<Vec<_>>())
        })
    };
    let are_alike = one.key == other.key && one.types() == other.types() && made_by(one) == made_by(other);
    one.key_is_rowid == other.key_is_rowid && (are_alike || one.shows_the_same(other))
}

impl Writer for HotWriter {
    fn connection(&self) -> &Connection {
        self.native.connection()
    }

    fn costs(&self) -> &'static Costs {
        self.native.costs()
    }

    fn learn(&mut self, tables: &Tables) -> Result<()> {
        let Connection { session, target, .. } = self.native.connection();
        self.merged = Arc::new(Merged::read(session, target)?);
        self.tell_snapshots();
        self.native.learn(&self.native_tables(tables))
    }

    fn prepare(&mut self, batch: &Batch<'_>) -> Result<Prepared> {
        self.at = batch.commits.last().map_or(self.at, |last| last.version);
        batch.commits.iter().for_each(|commit| self.recent.skip(commit.first..commit.version));
        // Surveys know tables by their names in the source, which may change without a step here.
        let changes = batch.commits.iter().flat_map(|commit| commit.schema.as_deref().unwrap_or_default());
        for place in changes.filter_map(|change| batch.tables.place(change.before.as_ref()?)) {
            self.recent.forget(&batch.tables[place].name);
        }
        self.count_changed_columns(batch.commits, batch.tables);
        self.native.prepare(&Batch { tables: &self.native_tables(batch.tables), ..*batch })
    }

    fn begin(&mut self) -> Result<()> {
        self.before = self.merged.clone();
        self.native.begin()
    }

    fn end(&mut self, commit: bool) -> Result<()> {
        let (ended, before) = (self.native.end(commit), std::mem::take(&mut self.before));
        if !commit || ended.is_err() {
            self.merged = before;
        } else if !Arc::ptr_eq(&before, &self.merged) {
            self.tell_snapshots();
        }
        ended
    }

    fn is_intact(&self, table: &MirrorTable) -> bool {
        self.merged
            .get(&table.name)
            .map_or_else(|| self.native.is_intact(table), |merged| self.native.is_intact(&merged.hot_table(table)))
    }

    fn can_alter(&self, table: &str) -> bool {
        self.native.can_alter(table)
    }

    fn is_in_parts(&self, table: &str) -> bool {
        self.merged.contains_key(table)
    }

    /// When the mirror is attached: merged tables whose lakes are not what they were.
    fn damage(&mut self, tables: &Tables, version: Version) -> Result<Damage> {
        let mut damage = self.native.damage(tables, version)?;
        if !std::mem::replace(&mut self.is_checked, true) {
            for table in tables.iter() {
                let Some(merged) = self.merged.get(&table.name).cloned() else { continue };
                // The lake may have been attached under another name.
                let is_sound = merged.has_its_lake(self.connection(), &self.link.lake)
                    && self.show(&table.name, Some(&table.source), merged).is_ok();
                damage.tables.extend((!is_sound).then(|| table.source.clone()));
            }
        }
        Ok(damage)
    }

    fn alter(&mut self, step: &Step) -> Result<()> {
        let name = step.table();
        self.recent.forget(name);
        let Some(mut merged) = self.merged.get(name).cloned() else { return self.native.alter(step) };
        // Its queries are counted again after the next flush.
        match step {
            Step::Drop { .. } => self.drop_table(name, true),
            Step::RenameTable { to, .. } => {
                Merged::hide(self.connection(), name)?;
                Arc::make_mut(&mut self.merged).remove(name);
                self.show(to, None, merged)
            }
            _ => {
                merged.alter(step).iter().try_for_each(|step| self.native.alter(step))?;
                self.show(name, None, merged)
            }
        }
    }

    fn drop_table(&mut self, table: &str, is_right: bool) -> Result<()> {
        self.recent.forget(table);
        let hot = self.dissolve(table)?;
        self.native.drop_table(hot.as_deref().unwrap_or(table), is_right)
    }

    fn fork(&mut self, _: &MirrorTable, _: &str, _: &Arc<()>) -> Result<Fork> {
        Err(Error::input("over := ... can't name a tiered mirror: leave over out, which copies the tables"))
    }

    fn lay_over(&mut self, fork: &Fork, table: &MirrorTable) -> Result<()> {
        self.native.lay_over(fork, table)
    }

    fn lay_over_lake(&mut self, table: &mut MirrorTable, source: &dyn Source, at: Version) -> Result<Option<u64>> {
        let Some(survey) = self.link.survey().filter(|survey| survey.version == at) else { return Ok(None) };
        let is_of_use = |lake: &&LakeTable| lake.has_old() && !lake.has_rejects;
        let Some(lake) = survey.table(&table.source).filter(is_of_use) else { return Ok(None) };
        if table.projection.is_none() && lake.table.projection.is_none() {
            for (column, there) in table.columns.iter_mut().zip(&lake.table.columns) {
                (column.column_type, column.narrower) = (there.column_type, there.narrower.clone());
            }
        }
        let Some((_, axis)) = self.in_lake(&survey, table) else { return Ok(None) };
        let Some(mut merged) = self.begin_merged(table, source, at)? else { return Ok(None) };
        let (hot, connection) = (merged.hot_table(table), self.native.connection());
        let Connection { session, target, .. } = connection;
        session.run(&target.create_table(&hot, &[]))?;
        merged.pin(connection, table, (&survey, lake, axis), &[])?;
        merged.ranges = Ranges::default().others();
        let fetched = merged.fetch(connection, &self.link.lake, &lake.old.clone().unwrap_or_default().others())?;
        let there = format!("{} AT (VERSION => {})", self.link.lake.table(&lake.table.name), survey.snapshot);
        let rows = session.value(&format!("SELECT count(*)::VARCHAR FROM {there}"))?;
        self.native.filled(&hot, fetched)?;
        self.recent.forget(&table.name);
        self.show(&table.name, Some(&table.source), merged)?;
        Ok(rows.and_then(|rows| rows.parse().ok()).or(Some(0)))
    }

    fn create_table(&mut self, table: &MirrorTable, scan: &Arc<dyn TableScan>) -> Result<()> {
        self.recent.forget(&table.name);
        self.unmarkable.remove(&table.name);
        self.native.create_table(table, scan)
    }

    fn fill(&mut self, table: &MirrorTable, source: &dyn Source, at: Version, statement: &str) -> Result<u64> {
        self.native.fill(table, source, at, statement)
    }

    fn filled(&mut self, table: &MirrorTable, rows: u64) -> Result<()> {
        self.native.filled(table, rows)
    }

    /// Of a merged table only the hot part is made anew, after the batch; all of it for a key that no mark can stand for.
    fn is_bloated(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<bool> {
        let Some(merged) = self.merged.get(&table.name) else { return self.native.is_bloated(table, changes) };
        let hot = match table.key_is_rowid {
            true => merged.ranges.others().part_of(table, changes),
            false if marks::changes_plain_keys(table, changes) => Some(Cow::Borrowed(changes)),
            false => return Ok(true),
        };
        if let Some(hot) = hot
            && self.native.is_bloated(&merged.hot_table(table), &hot)?
            && self.bloated.insert(table.name.clone())
        {
            self.due.push_back(table.source.clone());
        }
        Ok(false)
    }

    fn write(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<Outcome> {
        // The lake may show a version within the batch, at which it has rows that came and went.
        let transient = transient(table, changes);
        [&transient, changes].into_iter().for_each(|changes| self.note(table, changes));
        let Some(merged) = self.merged.get(&table.name) else { return self.native.write(table, changes) };
        let (connection, hot, delta) = (self.native.connection(), merged.hot_table(table), merged.delta());
        let Connection { session, target, .. } = connection;
        for changes in [&transient, changes] {
            let outcome = match table.key_is_rowid.then(|| merged.ranges.part_of(table, changes)) {
                None => marks::write(connection, &hot, &delta, changes, self.at)?,
                Some(None) => Outcome::Applied,
                Some(Some(others)) => delta::write(session, target, table, &delta, Search::Recurring, &others)?,
            };
            if outcome != Outcome::Applied {
                return Ok(outcome);
            }
        }
        let changes = table.key_is_rowid.then(|| merged.ranges.others().part_of(table, changes)).flatten();
        changes.map_or(Ok(Outcome::Applied), |changes| self.native.write(&hot, &changes))
    }

    fn advance(&mut self, moved: Moved, altered: bool) -> Result<()> {
        self.native.advance(moved, altered)
    }

    fn has_move(&self, version: Version) -> bool {
        !self.due.is_empty() || self.news(version).is_some()
    }

    /// A table whose step fails is left as it is until the next survey.
    fn make_move(&mut self, tables: &Tables, source: &dyn Source, version: Version) -> Result<()> {
        self.recent.watch(tables, version);
        if let Some(survey) = self.news(version) {
            self.recent.forget_up_to(survey.version);
            let may_merge = |lake: &LakeTable| lake.has_old() || self.link.thermometer.is_some();
            for table in tables.iter() {
                let is_due =
                    self.merged.contains_key(&table.name) || survey.table(&table.source).is_some_and(may_merge);
                if is_due && !self.due.contains(&table.source) {
                    self.due.push_back(table.source.clone());
                }
            }
            self.survey = Some(survey);
        }
        let place = self.due.pop_front().and_then(|name| tables.place(&name));
        let (Some(place), Some(survey)) = (place, self.survey.clone()) else { return Ok(()) };
        self.begin()?;
        let stepped = self.step(&survey, &tables[place], source, version);
        let ended = self.end(stepped.is_ok());
        // A move makes tables and views, after which DuckDB has no use for older plans.
        self.connection().session.forget_plans();
        if stepped.and_then(|has_more| ended.map(|()| has_more))? {
            self.due.push_back(tables[place].source.clone());
        }
        Ok(())
    }

    fn native_parts(&self, table: &str) -> Option<[String; 2]> {
        self.merged.get(table).map(|merged| [merged.hot(), merged.delta()])
    }
}
