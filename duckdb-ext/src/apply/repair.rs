//! What becomes of tables that somebody else has damaged: they are made anew, in one transaction, from the source, and the
//! mirror's own tables from what the applier knows.

use std::collections::HashSet;

use super::attach::Progress;
use super::{Applier, FailedMappings};
use crate::error::Result;
use crate::load::rejects::Rejects;
use crate::schema::{COLUMNS_TABLE, REJECTS_TABLE, STATE_TABLE, Tables};
use crate::target::{Connection, Damage, state};

impl Applier {
    /// Looks now and then for damage, and repairs it. Returns how many tables were made anew.
    pub fn repair_damage(&mut self) -> Result<u64> {
        self.make_sure()?;
        let damage = self.find_damage()?;
        if damage.is_none() {
            return Ok(0);
        }
        let tables = self.tables.clone();
        match self.transaction(|applier| applier.undo(&damage)) {
            Ok(repaired) => {
                self.writer.forget();
                self.writer.learn(&self.tables)?;
                self.writer.changed_tables(self.version);
                self.finish_maintained(true)?;
                Ok(repaired)
            }
            Err(error) => {
                self.tables = tables;
                self.doubt.raise();
                Err(error)
            }
        }
    }

    pub(super) fn find_damage(&mut self) -> Result<Damage> {
        let mut damage = self.writer.damage(&self.tables, self.version)?;
        if damage.rejects {
            let tables = self.tables.iter().filter(|table| self.rejects.may_have(&table.name));
            damage.tables.extend(tables.map(|table| table.source.clone()));
        }
        Ok(damage)
    }

    fn undo(&mut self, damage: &Damage) -> Result<u64> {
        self.writer.check_owner()?;
        self.writer.pin_schema();
        let mut repaired = self.renew_own_tables(damage.memory, damage.rejects)?;
        let stored = if damage.memory { Tables::default() } else { self.tables.clone() };
        repaired += self.copy_damaged(&damage.tables, &|_, _| {})?;
        state::settle(self.writer.connection(), self.version, false)?;
        let Connection { session, target, .. } = self.writer.connection();
        state::write_tables(session, target, &stored, &self.tables)?;
        self.writer.mark(&format!("repaired after a flush at version {}", self.version), Some(self.version))?;
        Ok(repaired)
    }

    /// Copies the tables that somebody has dropped or altered, as they are at the version that the others show. `stored` are the
    /// tables as the mirror remembers them.
    pub(super) fn repair(
        &mut self,
        damaged: &HashSet<String>,
        failed: &FailedMappings,
        stored: &Tables,
        progress: Progress,
    ) -> Result<()> {
        for (source, reason) in failed {
            self.stop(source, source, reason);
        }
        state::settle(self.writer.connection(), self.version, false)?;
        self.copy_damaged(damaged, progress)?;
        let Connection { session, target, .. } = self.writer.connection();
        state::write_tables(session, target, stored, &self.tables)?;
        if !self.mapped.stopped.is_empty() {
            self.write_config()?;
        }
        self.writer.mark(&format!("repaired at version {}", self.version), Some(self.version))
    }

    /// Makes tables anew, by their names in the source. Returns how many there were.
    fn copy_damaged(&mut self, damaged: &HashSet<String>, progress: Progress) -> Result<u64> {
        let is_damaged = |place: &usize| damaged.contains(&self.tables[*place].source);
        let places: Vec<usize> = (0..self.tables.len()).filter(is_damaged).collect();
        for place in &places {
            self.writer.pin_schema();
            let name = self.tables[*place].name.clone();
            self.writer.drop_table(&name, false)?;
            self.copy_at(*place, self.version, &|tally| progress(&name, tally))?;
        }
        Ok(places.len() as u64)
    }

    /// Makes those of the mirror's own tables anew that are damaged; the columns are still to be written.
    pub(super) fn renew_own_tables(&mut self, memory: bool, rejects: bool) -> Result<u64> {
        let Connection { session, target, .. } = self.writer.connection();
        let drop_table = |name: &str| session.run(&format!("DROP TABLE {}", target.table(name)));
        let mut renewed = 0;
        if memory {
            drop_table(STATE_TABLE)?;
            drop_table(COLUMNS_TABLE)?;
            state::create(self.writer.connection(), self.version, &self.terms)?;
            renewed += 2;
        }
        if rejects {
            drop_table(REJECTS_TABLE)?;
            Rejects::create(session, target)?;
            renewed += 1;
        }
        self.writer.pin_schema();
        Ok(renewed)
    }
}
