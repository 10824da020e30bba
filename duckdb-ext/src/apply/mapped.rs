//! Mapped tables: how they come to be, and what becomes of them when the source's schema changes.
//!
//! ```text
//!   a column that is not needed came or went      the table goes on as it is
//!   another change of its columns                 it is made anew
//!   the mapping uses what is gone                 it stops, and everything else goes on
//! ```
//!
//! A table that has stopped keeps the rows that it had. It is not among the applier's tables, and is made anew when its mapping
//! fits again.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::applier::Doubt;
use super::attach::Progress;
use super::configured::{Mapped, Stopped};
use super::{Applier, FailedMappings};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::load::copy::Attached;
use crate::load::expressions::{form, name_taken, project};
use crate::schema::{Mappings, MirrorTable, Tables};
use crate::source::{SourceTable, TableChange};
use crate::target::{Connection, state};

impl Applier {
    /// Why some mapped tables get no changes.
    pub fn stopped(&self) -> Vec<String> {
        self.mapped.stopped.values().map(|stopped| stopped.reason.clone()).collect()
    }

    /// The mappings of the mirror's tables.
    pub fn mappings(&self) -> &Mappings {
        &self.mapped.config.tables
    }

    pub fn config(&self) -> &Config {
        &self.mapped.config
    }

    /// Gives the mirror another configuration. Tables whose mappings change are made anew, at the version that the mirror shows, in
    /// one transaction; so are tables that had stopped, if their mappings fit now.
    pub fn configure(&mut self, config: Config, progress: Progress) -> Result<Vec<Attached>> {
        self.make_sure()?;
        let asked = |source: &str, before: &Mappings| config.tables.get(source) != before.get(source);
        self.reconfigure(&asked, |applier, failed| applier.make_mapped(config.clone(), failed, progress))
    }

    /// The same for a configuration that is written for the source's newest schema, which the mirror
    /// may have yet to reach. A table whose mapping fits only then stops until then, and one that is
    /// about to be dropped or renamed keeps its mapping. Of one that is about to change, no column
    /// appears that is left out now.
    pub(super) fn configure_ahead(&mut self, mut config: Config, progress: Progress) -> Result<Vec<Attached>> {
        let (present, newest) = (self.selected(self.version)?, self.selected(self.source.head()?)?);
        for source in newest.iter().filter(|source| !present.contains(source)) {
            let Connection { session, target, .. } = self.writer.connection();
            form(session, target, &config.tables, source, None)?;
        }
        let has = |tables: &[SourceTable], name: &str| tables.iter().any(|table| table.name.eq_ignore_ascii_case(name));
        for (name, mapping) in self.mappings().iter().filter(|(name, _)| has(&present, name) && !has(&newest, name)) {
            config.tables.set(name, mapping.clone());
        }
        let (settled, changing): (Vec<_>, Vec<_>) = present.into_iter().partition(|source| newest.contains(source));
        for source in &changing {
            let Some(former) = self.mappings().get(&source.name) else { continue };
            let mut mapping = config.tables.get(&source.name).cloned().unwrap_or_default();
            let (was, is) = (former.chosen(), mapping.chosen());
            let names = source.columns.iter().map(|column| &column.name);
            mapping.exclude.extend(names.filter(|name| is.has(name) && !was.has(name)).cloned());
            config.tables.set(&source.name, mapping);
        }
        let asked =
            |source: &str, before: &Mappings| has(&settled, source) && config.tables.get(source) != before.get(source);
        self.reconfigure(&asked, |applier, failed| applier.make_mapped(config.clone(), failed, progress))
    }

    /// Changes tables and what is written down of them in a transaction, as `stopping` does.
    pub(super) fn reconfigure<T>(
        &mut self,
        asked: &dyn Fn(&str, &Mappings) -> bool,
        work: impl Fn(&mut Applier, &FailedMappings) -> Result<T>,
    ) -> Result<T> {
        let made = self.stopping(asked, work);
        if made.is_err() {
            self.doubt = Doubt::Configuration;
        }
        let made = made?;
        self.writer.forget();
        self.writer.learn(&self.tables)?;
        self.writer.changed_tables(self.version);
        self.note_views(true);
        Ok(made)
    }

    /// Does something in a transaction. Mapped tables, and views, that make it fail stop, and it is done again without them; but not
    /// for tables that are `asked` for, by their names in the source and the mappings that there were.
    pub(super) fn stopping<T>(
        &mut self,
        asked: &dyn Fn(&str, &Mappings) -> bool,
        work: impl Fn(&mut Applier, &FailedMappings) -> Result<T>,
    ) -> Result<T> {
        let mut failed = FailedMappings::default();
        loop {
            let (tables, mapped, views) = (self.tables.clone(), self.mapped.clone(), self.maintained.clone());
            let version = self.version;
            let error = match self.transaction(|applier| work(applier, &failed)) {
                Err(error) => error,
                done => return done,
            };
            (self.tables, self.mapped, self.version) = (tables, mapped, version);
            let is_of_view = self.maintained.undo(&views, &error);
            let is_of_mapping = match error.stopped_table() {
                Some(table) if !asked(table, self.mappings()) => {
                    failed.insert(table.to_ascii_lowercase(), error.to_string()).is_none()
                }
                _ => false,
            };
            if !is_of_view && !is_of_mapping {
                return Err(error);
            }
        }
    }

    fn make_mapped(&mut self, config: Config, failed: &FailedMappings, progress: Progress) -> Result<Vec<Attached>> {
        self.writer.check_owner()?;
        self.writer.pin_schema();
        let stored = self.tables.clone();
        let former = std::mem::replace(&mut Arc::make_mut(&mut self.mapped).config, config).tables;
        let (mut made, sources) = (Vec::new(), self.selected(self.version)?);
        self.start_lineage(self.version)?;
        self.drop_all_but(&sources)?;
        for source in sources {
            let differs = self.mappings().get(&source.name) != former.get(&source.name);
            let key = source.name.to_ascii_lowercase();
            if let Some(reason) = failed.get(&key) {
                self.stop(&source.name, &source.name, reason);
                continue;
            }
            if differs {
                self.accept(&source);
            } else if self.tables.place(&key).is_some() {
                continue;
            }
            match self.form(&source, None) {
                Ok(form) => made.push((source, form)),
                Err(error) if !differs && error.stopped_table().is_some() => {
                    if !self.mapped.stopped.contains_key(&key) {
                        self.stop(&key, &key, &error.to_string());
                    }
                }
                Err(error) => return Err(error),
            }
        }
        // All of them first: tables may change names with each other.
        for (source, _) in &made {
            self.accept(source);
            self.drop_stopped(&source.name)?;
            if let Some(table) = self.tables.take(&source.name) {
                self.drop_named(&table.name)?;
            }
        }
        made.sort_by_key(|(_, form)| form.is_none());
        let reserved = self.writer.connection().target.reserved_names();
        let mut attached = Vec::new();
        for (source, form) in made {
            let table = match form {
                Some(form) => self.claim(form)?,
                None => MirrorTable::of_source(&source, self.tables.names(), &reserved),
            };
            let name = table.name.clone();
            self.tables.add(table);
            let Some(place) = self.tables.place(&source.name) else { continue };
            let copied = self.copy_at(place, self.version, &|tally| progress(&name, tally))?;
            attached.push(Attached { table: name, copied });
        }
        self.note_renames(&stored, stored.iter().map(|table| (&*table.source, &*table.source)))?;

        state::rebase(self.writer.connection(), self.version, &self.terms.selection)?;
        let Connection { session, target, .. } = self.writer.connection();
        state::write_tables(session, target, &stored, &self.tables)?;
        self.write_config()?;
        self.maintained.finish(&mut *self.writer, &self.tables, true)?;
        self.writer.mark(&format!("mapped at version {}", self.version), Some(self.version))?;
        Ok(attached)
    }

    /// A table of the source in the form that its mapping gives it, if it has one; its name is not claimed yet.
    pub(super) fn form(&self, source: &SourceTable, former: Option<&MirrorTable>) -> Result<Option<MirrorTable>> {
        let Connection { session, target, .. } = self.writer.connection();
        let form = form(session, target, self.mappings(), source, former)?;
        match self.mapped.lineage.leak(self.mappings(), source) {
            Some(reason) => Err(Error::HeldBack { table: source.name.clone(), reason }),
            None => Ok(form),
        }
    }

    /// Claims the name that a mapping gives to its table.
    pub(super) fn claim(&mut self, form: MirrorTable) -> Result<MirrorTable> {
        match self.tables.names().claim(&form.name) == form.name {
            true => Ok(form),
            false => Err(name_taken(form)),
        }
    }

    /// Reads the mirror's tables from the target.
    pub(super) fn read_tables(&mut self) -> Result<()> {
        let Connection { session, target, .. } = self.writer.connection();
        let mut tables = state::read_tables(session, target)?;
        self.claim_stopped(&mut tables);
        self.tables = tables;
        Ok(())
    }

    /// Keeps others from taking the names of tables that have stopped.
    pub(super) fn claim_stopped(&self, tables: &mut Tables) {
        for table in self.mapped.stopped.values().filter_map(|stopped| stopped.table.as_ref()) {
            tables.names().keep(table);
        }
    }

    /// Gives tables that were read from the target the forms of their mappings. Those that can't have them stop.
    pub(super) fn map_stored(&mut self) -> Result<()> {
        for source in self.tables.iter().map(|table| table.source.clone()).collect::<Vec<_>>() {
            let (Some(mapping), Some(place)) = (self.mapped.config.tables.get(&source), self.tables.place(&source))
            else {
                continue;
            };
            let Connection { session, target, .. } = self.writer.connection();
            match project(session, target, mapping, self.tables.table(place)) {
                Err(error @ Error::Mapping { .. }) => self.stop(&source, &source, &error.to_string()),
                done => done?,
            }
        }
        Ok(())
    }

    /// The forms of the mapped tables among those that a commit changes, by their names after it in lower case. Takes changes of
    /// tables whose mappings are known to fail out: these stop.
    pub(super) fn map_changes(
        &mut self,
        changes: &mut Vec<TableChange>,
        failed: &FailedMappings,
    ) -> Result<HashMap<String, MirrorTable>> {
        let mut forms = HashMap::new();
        if self.mappings().is_empty() {
            return Ok(forms);
        }
        // A table that was made anew in one commit comes as two changes: what was there goes first.
        changes.sort_by_key(|change| change.after.is_some());
        for change in std::mem::take(changes) {
            let reason = change.after.as_ref().and_then(|after| failed.get(&after.name.to_ascii_lowercase()));
            if let (Some(reason), Some(after)) = (reason, &change.after) {
                match change.before.as_deref().or(self.mappings().get(&after.name).map(|_| after.name.as_str())) {
                    Some(before) => self.stop(before, &after.name, reason),
                    // A new table that is held back does not keep the rows of an earlier one with its name.
                    None => {
                        let stopped = Stopped { table: None, reason: reason.clone() };
                        Arc::make_mut(&mut self.mapped).stopped.insert(after.name.to_ascii_lowercase(), stopped);
                    }
                }
                continue;
            }
            if let Some(before) = &change.before {
                self.drop_stopped(before)?;
            }
            changes.push(change);
        }
        for change in changes {
            let Some(after) = &change.after else { continue };
            let former = change.before.as_ref().and_then(|before| self.tables.place(before));
            if let Some(form) = self.form(after, former.map(|place| &*self.tables[place]))? {
                forms.insert(after.name.to_ascii_lowercase(), form);
            }
            self.accept(after);
        }
        Ok(forms)
    }

    /// Leaves a table as it is, which the source has called `before` and calls `after` now.
    pub(super) fn stop(&mut self, before: &str, after: &str, reason: &str) {
        let stopped = &mut Arc::make_mut(&mut self.mapped).stopped;
        let known = stopped.remove(&before.to_ascii_lowercase()).and_then(|stopped| stopped.table);
        let table = self.tables.take(before).map(|table| table.name.clone()).or(known);
        stopped.insert(after.to_ascii_lowercase(), Stopped { table, reason: reason.to_string() });
    }

    /// Drops the tables, stopped or not, that are not among `sources`.
    pub(super) fn drop_all_but(&mut self, sources: &[SourceTable]) -> Result<()> {
        let kept: HashSet<String> = sources.iter().map(|source| source.name.to_ascii_lowercase()).collect();
        let known = self
            .tables
            .iter()
            .map(|table| table.source.to_ascii_lowercase())
            .chain(self.mapped.stopped.keys().cloned());
        for source in known.filter(|source| !kept.contains(source)).collect::<Vec<_>>() {
            self.drop_stopped(&source)?;
            self.tables.take(&source).map_or(Ok(()), |table| self.drop_named(&table.name))?;
        }
        Ok(())
    }

    /// Restarts the stopped tables whose mappings fit, since the rows that stopped them may be gone.
    pub(super) fn restart_stopped(&mut self) -> Result<()> {
        let may_restart =
            |source: &SourceTable| self.tables.place(&source.name).is_none() && self.form(source, None).is_ok();
        if self.selected(self.version)?.iter().any(may_restart) {
            self.configure(self.config().clone(), &|_, _| ())?;
        }
        if self.mapped.stopped.is_empty() {
            self.restart = Default::default();
        }
        Ok(())
    }

    /// Drops a table that has stopped, if the source's table of that name is one.
    pub(super) fn drop_stopped(&mut self, source: &str) -> Result<()> {
        let key = source.to_ascii_lowercase();
        if !self.mapped.stopped.contains_key(&key) {
            return Ok(());
        }
        let stopped = Arc::make_mut(&mut self.mapped).stopped.remove(&key);
        stopped.and_then(|stopped| stopped.table).map_or(Ok(()), |table| self.drop_named(&table))
    }

    /// Drops a table by its name in the mirror, which is free then.
    pub(super) fn drop_named(&mut self, name: &str) -> Result<()> {
        self.tables.names().release(name);
        let Connection { session, target, .. } = self.writer.connection();
        self.rejects.forget(session, target, name)?;
        self.writer.drop_table(name, true)
    }

    /// Writes down what is configured and what has stopped.
    pub(super) fn write_config(&mut self) -> Result<()> {
        self.writer.pin_schema();
        let Connection { session, target, .. } = self.writer.connection();
        let stopped = serde_json::to_string(&*self.mapped).map_err(Error::source)?;
        state::write_config(session, target, &self.mapped.config.to_text(), &stopped)?;
        self.writer.pin_schema();
        Ok(())
    }

    /// Reads what `write_config` wrote.
    pub(super) fn read_config(&mut self) -> Result<()> {
        let Connection { session, target, .. } = self.writer.connection();
        if let Some(mapped) = Mapped::find(session, target)? {
            self.mapped = Arc::new(mapped);
        }
        Ok(())
    }
}
