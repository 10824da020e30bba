//! What a batch does to the mirror's tables: the changes of the schema, then those of the rows, or a copy where they can't be
//! followed.

use std::collections::HashSet;
use std::sync::Arc;

use maniac_base::Version;

use super::applier::Learnt;
use super::{Applied, Applier};
use crate::error::Result;
use crate::host::columns;
use crate::load::copy::widen;
use crate::load::expressions::bind;
use crate::load::rejects::Settled;
use crate::load::transform::transform;
use crate::load::whole_rows::complete;
use crate::load::{changed_rows, narrow};
use crate::schema::{MirrorTable, OnMismatch, Step, plan};
use crate::source::{Commit, SourceTable, TableChange, Value};
use crate::target::netting::{NetTable, Nets};
use crate::target::state::{self, Moved};
use crate::target::upsert::Outcome;
use crate::target::{Connection, versions};

/// What a batch's commits come to.
struct Followed<'c> {
    rows: Vec<(String, NetTable)>,
    /// Tables that had changes which are not followed row by row.
    unfollowed: HashSet<&'c str>,
    /// Tables to be made and filled, by their names in lower case.
    copies: HashSet<String>,
    /// Whether tables were altered or dropped.
    altered: bool,
}

impl<'c> Followed<'c> {
    /// What commits come to that do not change the schema.
    fn rows(commits: &'c [Commit], rows: Vec<(String, NetTable)>) -> Followed<'c> {
        let unfollowed = commits.iter().flat_map(Commit::unfollowed).map(String::as_str).collect();
        Followed { rows, unfollowed, copies: HashSet::new(), altered: false }
    }
}

impl Applier {
    /// Writes a batch, in the transaction. `rows` are its net changes, if they are known.
    pub(super) fn write(
        &mut self,
        commits: &[Commit],
        rows: Option<Vec<(String, NetTable)>>,
        learnt: &Learnt,
    ) -> Result<Applied> {
        let Some(last) = commits.last() else { return Ok(Applied::default()) };
        let at = last.version;
        let (before, mapped) = (self.tables.clone(), self.mapped.clone());
        let mut applied = Applied::default();
        self.writer.check_owner()?;
        let Connection { session, target, .. } = self.writer.connection();
        let changes = commits.iter().flat_map(|commit| commit.schema.as_deref().unwrap_or_default());
        for table in changes.filter_map(|change| change.after.as_ref()) {
            self.views.make_room(session, target, &table.name)?;
        }
        let Followed { rows: mut netted, unfollowed, copies, altered } = match rows {
            Some(rows) => Followed::rows(commits, rows),
            None => self.follow(commits, learnt)?,
        };
        for (source, reason) in &learnt.failed {
            if self.tables.place(source).is_some() {
                self.stop(source, source, reason);
            }
        }
        let mut places: Vec<usize> = copies.iter().filter_map(|source| self.tables.place(source)).collect();
        places.sort_unstable();
        for place in places {
            self.narrow(place, commits, at)?;
            applied.add(self.copy_at(place, at, &|_| {})?);
        }
        let mut copied = copies;
        let keeps_schema = commits.iter().all(|commit| commit.schema.is_none());
        for name in &unfollowed {
            if !netted.iter().any(|(table, _)| table == name) {
                netted.push((name.to_string(), NetTable::default()));
            }
        }
        for (name, mut changes) in netted {
            // Tables that a mirror does not have are SQLite's own.
            let Some(place) = self.tables.place(&name) else { continue };
            // Rows are written by the places of their columns, which somebody may have renamed or given another type.
            let lost = learnt.damaged.contains(&self.tables[place].source)
                || !unfollowed.contains(name.as_str()) && !self.writer.is_intact(&self.tables[place]);
            // Rows without a key are found by nothing, and others cost more to follow than to copy.
            let copied_anew = self.narrow(place, commits, at)?
                || unfollowed.contains(name.as_str())
                || !lost
                    && self.writer.is_bloated(&self.tables[place], &changes)?
                    && !self.copy_in_background(place)?;
            let outcome = match copied_anew || lost {
                true => Outcome::Diverged,
                false => self.write_rows(place, &mut changes, at, keeps_schema, &mut applied)?,
            };
            match outcome {
                Outcome::Applied => {
                    applied.rows += changes.changes.len() as u64;
                    if self.tables[place].history().is_some() {
                        let keys: Vec<&[Value]> = changes.changes.iter().map(|(key, _)| key.as_slice()).collect();
                        self.record(place, at, Some(&keys))?;
                    }
                }
                outcome => {
                    self.writer.pin_schema();
                    let is_right = copied_anew || outcome != Outcome::Diverged;
                    self.writer.drop_table(&self.tables[place].name, is_right)?;
                    match outcome {
                        Outcome::Misfits(columns) => {
                            applied.widened += columns.len() as u64;
                            let table = self.tables.table(place);
                            let Connection { session, target, .. } = self.writer.connection();
                            widen(target, &*self.source, at, table, &columns, self.terms.on_mismatch)?;
                            bind(session, target, table)?;
                        }
                        _ if copied_anew => {}
                        _ => applied.repaired += 1,
                    }
                    applied.add(self.copy_at(place, at, &|_| {})?);
                    copied.insert(name);
                }
            }
        }
        self.end_histories(&before, &mapped, at)?;
        let reshaped = self.tables.unlike(&before).next().is_some() || before.unlike(&self.tables).next().is_some();
        let remade = self.maintained.finish(&mut *self.writer, &self.tables, reshaped)?;
        applied.altered = altered || remade || !copied.is_empty() || !Arc::ptr_eq(&mapped, &self.mapped);
        self.writer.advance(Moved { from: self.version, to: at, time_ms: last.time_ms }, applied.altered)?;
        let Connection { session, target, .. } = self.writer.connection();
        state::write_tables(session, target, &before, &self.tables)?;
        if !Arc::ptr_eq(&mapped, &self.mapped) {
            self.write_config()?;
        }
        self.writer.mark(&versions(commits), Some(at))?;
        Ok(applied)
    }

    /// Narrows the columns that no longer need VARCHAR. Returns true if the table must be recopied.
    fn narrow(&mut self, index: usize, commits: &[Commit], at: Version) -> Result<bool> {
        let mut has_narrowed = false;
        if matches!(self.terms.on_mismatch, OnMismatch::Widen | OnMismatch::Round) {
            // A wider number is harmless unless it has stopped a view, and a history may still need it.
            let of_any_type = self.maintained.has_stopped() && self.tables[index].history().is_none();
            for column in narrow::candidates(&self.tables[index], commits, of_any_type) {
                let Some(narrow) = narrow::narrowed(&*self.source, at, &self.tables[index], column)? else { continue };
                let (Connection { session, target, .. }, table) = (self.writer.connection(), self.tables.table(index));
                table.columns[column] = narrow;
                bind(session, target, table)?;
                has_narrowed = true;
            }
        }
        Ok(has_narrowed)
    }

    /// Writes the changes of a table, and has its views follow.
    fn write_rows(
        &mut self,
        place: usize,
        changes: &mut NetTable,
        at: Version,
        keeps_schema: bool,
        applied: &mut Applied,
    ) -> Result<Outcome> {
        let (table, on_mismatch) = (&self.tables[place], self.terms.on_mismatch);
        complete(&*self.source, table, self.writer.is_in_parts(&table.name), changes, at)?;
        self.writer.choose_storage(table, changes)?;
        let Connection { session, target, .. } = self.writer.connection();
        let (rounded, rejected) = match self.rejects.settle(session, target, table, changes, on_mismatch, at)? {
            Settled::Widen(columns) => return Ok(Outcome::Misfits(columns)),
            Settled::Fitting { rounded, rejected } => (rounded, rejected),
        };
        // Then a value that the source has kept may be another one here.
        if !keeps_schema || self.rejects.may_have(&table.name) {
            changes.unchanged.clear();
        }
        let for_views = keeps_schema && self.maintained.follow_any(&table.name);
        let known =
            for_views.then(|| changed_rows::lend(session, &*self.source, table, changes, self.version)).flatten();
        if known.is_none() {
            self.maintained.before(self.writer.connection(), table, changes)?;
        }
        let mapped = transform(session, target, table, &mut self.rejects, changes, on_mismatch, at)?;
        applied.failed += mapped.as_ref().map_or(0, |(_, failed)| *failed);
        let outcome = self.writer.write(table, changes).map_err(|error| error.of_rows(&table.source))?;
        if outcome == Outcome::Applied {
            match &known {
                Some([(_, old), (_, new)]) => {
                    self.maintained.changed(self.writer.connection(), table, changes, [old, new])?
                }
                None => self.maintained.after(self.writer.connection(), table, changes)?,
            }
            applied.rounded += rounded;
            applied.rejected += rejected;
        }
        Ok(outcome)
    }

    /// Makes the batch's changes of the schema, but for tables that are to be copied, and nets those of the rows.
    fn follow<'c>(&mut self, commits: &'c [Commit], learnt: &Learnt) -> Result<Followed<'c>> {
        let (mut nets, mut unfollowed) = (Nets::default(), HashSet::new());
        let (mut copies, mut altered) = (HashSet::new(), false);
        for commit in commits {
            let mut changes = self.selected_changes(commit.schema.as_deref().unwrap_or_default());
            let successors = self.follow_migration(&mut changes, commit.version)?;
            let before = successors.iter().any(|(old, new)| old != new).then(|| self.tables.clone());
            let mapped = self.map_changes(&mut changes, &learnt.failed)?;
            self.keep_taken_names(&changes);
            // Rejects name tables and columns, and are right again after a copy.
            let rejects = &self.rejects;
            let writer = &self.writer;
            let to_copy =
                |table: &MirrorTable| learnt.refused || rejects.may_have(&table.name) || !writer.can_alter(&table.name);
            let reserved = self.writer.connection().target.reserved_names();
            let steps = plan(&mut self.tables, &mut copies, &changes, &mapped, &to_copy, &reserved);
            // Rows of a table that is dropped, or copied whatever they were.
            for before in changes.iter().filter_map(|change| change.before.as_deref()) {
                nets.discard(before);
                unfollowed.remove(before);
            }
            altered |= !steps.is_empty();
            steps.iter().try_for_each(|step| self.make(step))?;
            before.map_or(Ok(()), |before| self.note_renames(&before, successors))?;
            let is_copied = |name: &str| copies.contains(&name.to_ascii_lowercase());
            commit.tables.iter().filter(|changes| !is_copied(&changes.table)).for_each(|changes| nets.add(changes));
            unfollowed.extend(commit.unfollowed().map(String::as_str).filter(|name| !is_copied(name)));
        }
        Ok(Followed { rows: nets.finish(), unfollowed, copies, altered })
    }

    /// Keeps tables from getting the name of one that is in the schema for another reason, such as a history.
    fn keep_taken_names(&mut self, changes: &[TableChange]) {
        let Connection { session, target, .. } = self.writer.connection();
        let has_new_name =
            |change: &&TableChange| change.before.as_ref() != change.after.as_ref().map(|after| &after.name);
        for SourceTable { name, .. } in changes.iter().filter(has_new_name).filter_map(|change| change.after.as_ref()) {
            if self.tables.names().is_free(name) && columns(session, &target.catalog, &target.schema, name).is_some() {
                self.tables.names().keep(name);
            }
        }
    }

    /// The changes as far as the mirror has the tables.
    fn selected_changes(&self, changes: &[TableChange]) -> Vec<TableChange> {
        let selected = |change: &TableChange| {
            let after = change.after.clone().filter(|table| self.terms.selection.has(&table.name));
            TableChange { before: change.before.clone(), after }
        };
        changes.iter().map(selected).collect()
    }

    fn make(&mut self, step: &Step) -> Result<()> {
        step.changed().into_iter().for_each(|table| self.maintained.copied(table));
        if let Step::Drop { table } = step {
            let Connection { session, target, .. } = self.writer.connection();
            self.rejects.forget(session, target, table)?;
        }
        self.writer.alter(step)
    }

    /// The source's names of the tables with changes in the commits that somebody else has dropped or altered in the mirror.
    pub(super) fn damaged(&self, commits: &[Commit]) -> HashSet<String> {
        let names = commits
            .iter()
            .flat_map(|commit| commit.tables.iter().map(|changes| &changes.table).chain(commit.unfollowed()));
        let places: HashSet<usize> = names.filter_map(|name| self.tables.place(name)).collect();
        let tables = places.into_iter().map(|place| &self.tables[place]);
        let damaged = tables.filter(|table| !self.writer.is_intact(table));
        damaged.map(|table| table.source.clone()).collect()
    }
}
