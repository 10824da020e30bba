//! Carries mappings and materialized views through the source's migrations, seen or missed.

use std::sync::Arc;

use maniac_base::Version;

use super::Applier;
use crate::error::Result;
use crate::schema::{Lineage, Tables};
use crate::source::{SourceTable, TableChange};

/// Pairs of source tables: a table, and the one that succeeds it.
pub type Successors = Vec<(String, String)>;

impl Applier {
    pub fn lineage(&self) -> &Lineage {
        &self.mapped.lineage
    }

    /// Accepts the tables that exist when a mirror gets its first mapping. A mirror without mappings
    /// keeps no lineage.
    pub(super) fn start_lineage(&mut self, at: Version) -> Result<()> {
        match (self.mappings().is_empty(), self.lineage().is_empty()) {
            (false, true) => self.selected(at)?.iter().for_each(|table| self.accept(table)),
            (true, false) => Arc::make_mut(&mut self.mapped).lineage = Lineage::default(),
            _ => {}
        }
        Ok(())
    }

    pub(super) fn accept(&mut self, table: &SourceTable) {
        if !self.mappings().is_empty() {
            Arc::make_mut(&mut self.mapped).lineage.accept(table);
        }
    }

    /// Moves mappings for the schema changes of the commit `at`. A table that loses its mapping is
    /// added to the changes as dropped and created.
    pub(super) fn follow_migration(&mut self, changes: &mut Vec<TableChange>, at: Version) -> Result<Successors> {
        self.end_evolutions_of_renamed(changes)?;
        let kept =
            changes.iter().filter_map(|change| Some((change.before.clone()?, change.after.as_ref()?.name.clone())));
        let mut successors: Successors = kept.collect();
        if changes.is_empty() || self.mappings().is_empty() {
            return Ok(successors);
        }
        self.start_lineage(self.version)?;
        for (old, new) in self.move_mappings(changes) {
            if let Some(table) = self.selected(at)?.into_iter().find(|table| table.name.eq_ignore_ascii_case(&old)) {
                match changes.iter_mut().find(|change| change.after.as_ref() == Some(&table)) {
                    Some(change) => change.after = None,
                    None => changes.push(TableChange { before: Some(table.name.clone()), after: None }),
                }
                changes.push(TableChange { before: None, after: Some(table) });
            }
            successors.push((old, new));
        }
        Ok(successors)
    }

    /// Moves mappings to the tables of a version that the mirror reaches without its commits.
    pub(super) fn follow_missed_migrations(&mut self, at: Version) -> Result<Successors> {
        self.start_lineage(at)?;
        Ok(self.move_mappings(&self.lineage().changes_to(&self.selected(at)?)))
    }

    pub(super) fn move_mappings(&mut self, changes: &[TableChange]) -> Successors {
        if self.mappings().is_empty() {
            return Vec::new();
        }
        let mapped = Arc::make_mut(&mut self.mapped);
        mapped.lineage.follow(&mut mapped.config.tables, changes)
    }

    /// Informs the views of tables that have another name in the mirror than they had `before`.
    pub(super) fn note_renames<S: AsRef<str>>(
        &mut self,
        before: &Tables,
        successors: impl IntoIterator<Item = (S, S)>,
    ) -> Result<()> {
        for (old, new) in successors {
            // A table that has stopped is not among the tables.
            let target = self.mappings().get(new.as_ref()).and_then(|mapping| mapping.target.as_deref());
            let name = |tables: &Tables, source: &str| {
                tables.place(source).map_or(target.unwrap_or(source), |index| &tables[index].name).to_string()
            };
            let (from, to) = (name(before, old.as_ref()), name(&self.tables, new.as_ref()));
            if from != to {
                self.maintained.renamed(&mut *self.writer, &from, &to)?;
            }
        }
        Ok(())
    }
}
