//! Another mapping for a table while the mirror goes on: a shadow is built, takes the table's place in one transaction, and the
//! old table is kept for a while. To roll back is to do the same with that one. See docs/design/059-evolution.md.
//!
//! What is written down is only what was asked for, and how it has ended. A shadow that was under way when the mirror ended is
//! filled anew.

use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;

use super::Applier;
use super::configured::{Evolution, Stage};
use super::shadow::{Shadow, Site, Stepped};
use crate::error::{Error, Result};
use crate::host::columns;
use crate::load::expressions::{form, name_taken};
use crate::materialized::{OLD, Readiness, SHADOW};
use crate::schema::{Mapping, Mappings, MirrorTable, Names, Step, keep_widened};
use crate::source::{TableChange, now_ms};
use crate::target::{Connection, state};

/// An evolution fails when so many of its shadows have.
const ATTEMPTS: u32 = 3;

/// An evolution as it is told.
pub struct Evolving {
    pub evolution: Evolution,
    pub state: &'static str,
    /// Of a shadow that is under way: its version, and the rows that were read for it.
    pub progress: Option<(Version, u64)>,
}

impl Applier {
    /// Begins to give a table, by its name in the source, another mapping. What was kept of its last evolution goes.
    pub fn evolve(&mut self, table: &str, mapping: Mapping, keep: Duration) -> Result<()> {
        let new = Evolution { mapping, ..self.new_evolution(table, keep)? };
        self.check_alias(table, &new.mapping)?;
        let form = self.form_beside(&new)?;
        let is_own = self.name_of(table).is_some_and(|own| own.eq_ignore_ascii_case(&form.name));
        if form.projection.is_some() && !is_own && !self.tables.names().is_free(&form.name) {
            return Err(name_taken(form));
        }
        self.note_evolution(&new, &|applier| applier.drop_beside(table))
    }

    pub(super) fn new_evolution(&mut self, table: &str, keep: Duration) -> Result<Evolution> {
        self.make_sure()?;
        self.check_not_evolving(table)?;
        Ok(self.next_evolution(table, keep))
    }

    fn next_evolution(&mut self, table: &str, keep: Duration) -> Evolution {
        let mut number = self.mapped.evolutions.iter().map(|other| other.number).max().unwrap_or(0) + 1;
        while [SHADOW, OLD].iter().any(|name| !self.tables.names().is_free(&format!("{name}{number}"))) {
            number += 1;
        }
        let (table, keep_ms) = (table.to_string(), keep.as_millis().try_into().unwrap_or(i64::MAX));
        let (stage, mapping) = (Stage::Building, Mapping::default());
        Evolution { number, table, is_view: false, is_copy: false, stage, mapping, keep_ms, exchanged: None }
    }

    /// Has a table that stands over another mirror's copied between the batches, from within one. False for other tables, and
    /// where the last evolution is still to be told or rolled back: they have to be copied at once.
    pub(super) fn copy_in_background(&mut self, place: usize) -> Result<bool> {
        let table = self.tables[place].source.clone();
        match self.evolution_of(&table) {
            _ if !self.is_overlay(&table) => Ok(false),
            Some(Evolution { stage: Stage::Building, .. }) => Ok(true),
            Some(Evolution { stage: Stage::Failed(_) | Stage::Kept, .. }) => Ok(false),
            _ => {
                let mapping = self.mapping_of(&table);
                let copy = Evolution { is_copy: true, mapping, ..self.next_evolution(&table, Duration::ZERO) };
                self.writer.pin_schema();
                self.write_evolution(&copy).map(|()| true)
            }
        }
    }

    /// By its name in the source. Only overlays can't be altered.
    fn is_overlay(&self, table: &str) -> bool {
        self.tables.place(table).is_some_and(|place| !self.writer.can_alter(&self.tables[place].name))
    }

    /// An evolution knows its table by a name, which another table may get after this commit.
    pub(super) fn end_evolutions_of_renamed(&mut self, changes: &[TableChange]) -> Result<()> {
        for change in changes {
            let (Some(before), Some(after)) = (&change.before, &change.after) else { continue };
            let is_renamed = |one: &Evolution| !one.is_view && !before.eq_ignore_ascii_case(&after.name);
            let Some(evolution) = self.evolution_of(before).filter(is_renamed) else { continue };
            let stage = match evolution.stage {
                Stage::Building => Stage::Failed(format!("the source has renamed {before} to {}", after.name)),
                Stage::Kept => Stage::Done,
                _ => continue,
            };
            self.building.shadow.take_if(|shadow| shadow.table.name == evolution.beside());
            self.writer.pin_schema();
            self.drop_beside(before)?;
            self.write_evolution(&Evolution { stage, ..evolution })?;
        }
        Ok(())
    }

    /// Drops what stands beside a table or view.
    pub(super) fn drop_beside(&mut self, table: &str) -> Result<()> {
        match self.evolution_of(table) {
            Some(one) if one.is_view => self.maintained.remove(&mut *self.writer, &one.beside()).map(drop),
            Some(one) => self.drop_named(&one.beside()),
            None => Ok(()),
        }
    }

    pub fn check_not_evolving(&self, table: &str) -> Result<()> {
        match self.evolution_of(table) {
            Some(Evolution { stage: Stage::Building, is_copy: false, .. }) => Err(Error::input(format!(
                "{table} is evolving: wait until maniac_evolve_status says that it has, or call maniac_evolve_rollback"
            ))),
            _ => Ok(()),
        }
    }

    /// Gives up an evolution that is under way, or begins to bring the old table back.
    pub fn roll_back(&mut self, table: &str) -> Result<()> {
        self.make_sure()?;
        match self.evolution_of(table) {
            Some(begun @ Evolution { stage: Stage::Building, exchanged: None, .. }) => {
                self.end(begun, Stage::RolledBack)
            }
            Some(Evolution { stage: Stage::Building, .. }) => Ok(()),
            Some(kept @ Evolution { stage: Stage::Kept, .. }) => {
                self.note_evolution(&Evolution { stage: Stage::Building, ..kept }, &|_| Ok(()))
            }
            _ => Err(Error::input(format!("no old form of {table} is kept: give it that form with maniac_evolve"))),
        }
    }

    pub fn evolutions(&self) -> Vec<Evolving> {
        let told = self.mapped.evolutions.iter().map(|evolution| {
            let shadow = self.building.shadow.as_ref().filter(|shadow| shadow.table.name == evolution.beside());
            let mut progress = shadow.map(|shadow| (shadow.version, shadow.rows_read));
            let state = match evolution.stage {
                Stage::Building if evolution.is_view => {
                    match self.maintained.readiness(&self.writer.connection().target, &evolution.beside()) {
                        Readiness::Filling(rows) => {
                            progress = Some((self.version, rows));
                            "Filling"
                        }
                        _ => "Checking",
                    }
                }
                Stage::Building => shadow.map_or("Waiting", Shadow::doing),
                Stage::Kept | Stage::Done => "Done",
                Stage::RolledBack => "RolledBack",
                Stage::Failed(_) => "Failed",
            };
            Evolving { evolution: evolution.clone(), state, progress }
        });
        told.collect()
    }

    /// The tables that there are beside the mirror's own.
    pub(super) fn tables_beside(&self) -> Vec<String> {
        let Connection { session, target, .. } = self.writer.connection();
        let names = self.mapped.evolutions.iter().filter(|one| !one.is_view).map(Evolution::beside);
        names.filter(|name| columns(session, &target.catalog, &target.schema, name).is_some()).collect()
    }

    /// The evolution that has a step to do. They are built one after the other.
    pub fn due_evolution(&self) -> Option<Evolution> {
        let is_due = |one: &&Evolution| {
            one.stage == Stage::Building || one.kept_until_ms().is_some_and(|until| until <= now_ms())
        };
        self.mapped.evolutions.iter().find(is_due).cloned()
    }

    /// Does that step, and says whether the mirror has another table now. What goes wrong with a shadow doesn't stop the mirror.
    pub fn step_evolution(&mut self) -> Result<bool> {
        self.make_sure()?;
        let Some(evolution) = self.due_evolution() else { return Ok(false) };
        // The table may have been copied meanwhile, or have got another mapping.
        let is_wanted = || self.is_overlay(&evolution.table) && self.mapping_of(&evolution.table) == evolution.mapping;
        if evolution.stage == Stage::Kept || evolution.is_copy && !is_wanted() {
            return self.end(evolution, Stage::Done).map(|()| false);
        }
        let built = if evolution.is_view { self.build_view(&evolution) } else { self.build(&evolution) };
        let error = match built {
            Ok(has_exchanged) => return Ok(has_exchanged),
            Err(error) => error,
        };
        self.doubt.raise();
        self.make_sure()?;
        // The connection may have failed after the exchange was committed.
        if self.evolution_of(&evolution.table).as_ref() != Some(&evolution) {
            return Ok(true);
        }
        self.building.failures += 1;
        if !self.writer.mend(&error, self.version)? && error.is_about_a_value() || self.building.failures >= ATTEMPTS {
            let reason = error.to_string().replace(&evolution.beside(), &evolution.table);
            self.end(evolution, Stage::Failed(reason))?;
        }
        Ok(false)
    }

    fn build(&mut self, evolution: &Evolution) -> Result<bool> {
        let mut shadow = match self.building.shadow.take().filter(|shadow| shadow.table.name == evolution.beside()) {
            Some(shadow) => shadow,
            None => self.begin_shadow(evolution, self.building.failures == 0)?,
        };
        let stepped = self.transaction(|applier| {
            applier.writer.check_owner()?;
            let Applier { source, writer, rejects, terms, version, .. } = applier;
            let (on_mismatch, version) = (terms.on_mismatch, *version);
            let stepped =
                shadow.step(&mut Site { source: &**source, writer: &mut **writer, rejects, on_mismatch, version })?;
            writer.mark(&format!("{} evolves", evolution.table), Some(version))?;
            Ok(stepped)
        })?;
        self.writer.forget();
        match stepped {
            Stepped::Ready => return self.exchange(evolution, &shadow.table).map(|()| true),
            Stepped::Outdated => shadow = self.begin_shadow(evolution, false)?,
            Stepped::Made => self.writer.changed_tables(self.version),
            Stepped::On => {}
        }
        self.building.shadow = Some(shadow);
        Ok(false)
    }

    /// `trusts_old`: a table that was kept goes on from where it was left.
    fn begin_shadow(&self, evolution: &Evolution, trusts_old: bool) -> Result<Shadow> {
        let table = MirrorTable { name: evolution.beside(), ..self.form_beside(evolution)? };
        let kept = evolution.exchanged.filter(|_| trusts_old && self.writer.is_intact(&table));
        Ok(Shadow::new(table, kept.map_or(self.version, |(version, _)| Version(version)), kept.is_some()))
    }

    /// The table that an evolution's mapping makes of the source's, under the name that it would have in the mirror.
    fn form_beside(&self, evolution: &Evolution) -> Result<MirrorTable> {
        let Evolution { table, mapping, .. } = evolution;
        let source = self.selected(self.version)?.into_iter().find(|source| source.name.eq_ignore_ascii_case(table));
        let source = source
            .ok_or_else(|| Error::input(format!("the mirror has no table {table} at version {}", self.version)))?;
        let mut mappings = Mappings::default();
        mappings.set(table, mapping.clone());
        if let Some(reason) = self.lineage().leak(&mappings, &source) {
            return Err(Error::HeldBack { table: source.name, reason });
        }
        let Connection { session, target, .. } = self.writer.connection();
        let former = self.tables.place(&source.name).map(|place| &*self.tables[place]);
        Ok(form(session, target, &mappings, &source, former)?.unwrap_or_else(|| {
            let mut plain = MirrorTable::of_source(&source, &mut Names::default(), &target.reserved_names());
            // Columns that a mapping had no use for had no types of their own.
            if let Some(former) = former.filter(|former| former.projection.is_none()) {
                keep_widened(former, &mut plain);
            }
            plain
        }))
    }

    /// Puts a shadow in the place of its table.
    fn exchange(&mut self, evolution: &Evolution, shadow: &MirrorTable) -> Result<()> {
        let (source, at, rolls_back) = (&shadow.source, self.version, evolution.exchanged.is_some());
        let mapping = self.mapping_of(source);
        let next = Evolution { mapping, ..evolution.exchanged_at(at) };
        self.note_evolution(&next, &|applier| {
            let stored = applier.tables.clone();
            applier.drop_stopped(source)?;
            match applier.tables.take(source) {
                Some(old) if !rolls_back && applier.writer.can_alter(&old.name) && applier.writer.is_intact(&old) => {
                    applier.tables.names().release(&old.name);
                    applier.rename(&old.name, &next.beside())?;
                }
                Some(old) => applier.drop_named(&old.name)?,
                None => {}
            }
            let name = evolution.mapping.target.as_ref().unwrap_or(source).clone();
            let table = match shadow.projection {
                Some(_) => applier.claim(MirrorTable { name, ..shadow.clone() })?,
                None => MirrorTable { name: applier.tables.names().claim(&name), ..shadow.clone() },
            };
            applier.rename(&shadow.name, &table.name)?;
            applier.maintained.copied(&table.name);
            applier.tables.add(table);
            applier.tables.place(source).map_or(Ok(()), |place| applier.record(place, at, None))?;
            Arc::make_mut(&mut applier.mapped).config.tables.set(source, evolution.mapping.clone());
            applier.start_lineage(at)?;
            applier.selected(at)?.iter().filter(|table| table.name == *source).for_each(|table| applier.accept(table));
            applier.note_renames(&stored, [(source, source)])?;
            let Connection { session, target, .. } = applier.writer.connection();
            state::write_tables(session, target, &stored, &applier.tables)?;
            applier.maintained.finish(&mut *applier.writer, &applier.tables, true).map(drop)
        })
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<()> {
        let Connection { session, target, .. } = self.writer.connection();
        self.views.make_room(session, target, to)?;
        self.rejects.rename(session, target, from, to)?;
        self.writer.alter(&Step::RenameTable { from: from.to_string(), to: to.to_string() })
    }

    /// Ends an evolution, without the table beside the mirror's own.
    fn end(&mut self, evolution: Evolution, stage: Stage) -> Result<()> {
        let name = evolution.beside();
        self.building.shadow.take_if(|shadow| shadow.table.name == name);
        let ended = Evolution { stage, ..evolution };
        self.note_evolution(&ended, &|applier| applier.drop_beside(&ended.table))
    }

    /// Writes down how an evolution stands, in one transaction with what makes it so.
    pub(super) fn note_evolution(
        &mut self,
        evolution: &Evolution,
        work: &dyn Fn(&mut Applier) -> Result<()>,
    ) -> Result<()> {
        self.reconfigure(&|_, _| true, |applier, _| {
            applier.writer.check_owner()?;
            applier.writer.pin_schema();
            work(applier)?;
            applier.write_evolution(evolution)?;
            state::settle(applier.writer.connection(), applier.version, false)?;
            applier.write_config()?;
            applier.writer.mark(&format!("{} evolves", evolution.table), Some(applier.version))
        })?;
        (self.building.failures, self.building.view_check) = (0, None);
        Ok(())
    }

    fn write_evolution(&mut self, evolution: &Evolution) -> Result<()> {
        let evolutions = &mut Arc::make_mut(&mut self.mapped).evolutions;
        evolutions.retain(|other| !other.table.eq_ignore_ascii_case(&evolution.table));
        evolutions.push(evolution.clone());
        let Connection { session, target, .. } = self.writer.connection();
        state::write_evolutions(session, target, &serde_json::to_string(evolutions).map_err(Error::source)?)
    }

    fn mapping_of(&self, table: &str) -> Mapping {
        self.mappings().get(table).cloned().unwrap_or_default()
    }

    fn evolution_of(&self, table: &str) -> Option<Evolution> {
        self.mapped.evolutions.iter().find(|evolution| evolution.table.eq_ignore_ascii_case(table)).cloned()
    }

    /// What the mirror calls a table of the source, also one that has stopped.
    fn name_of(&self, table: &str) -> Option<String> {
        let stopped = || self.mapped.stopped.get(&table.to_ascii_lowercase())?.table.clone();
        self.tables.place(table).map(|place| self.tables[place].name.clone()).or_else(stopped)
    }
}
