//! Plans a change of the mappings or of the selection, at the version that the mirror has.

use std::collections::HashSet;

use maniac_model::error::Result;
use maniac_model::reload::ReloadReason;
use maniac_model::schema::{Mapping, Mappings};
use maniac_model::source::SourceTable;
use maniac_model::sql::Name;

use super::omissions::MappingChange;
use super::planner::Planner;
use super::recovery::FailedMappings;
use super::steps::{Plan, SchemaStep, ViewStep, Watermark};
use crate::convert::expressions::claim;
use crate::state::mapper::Mapper;
use crate::state::stopped::StopCause;

impl Planner<'_> {
    /// Replaces the mappings with the user's, and continues as [`Planner::follow_mapper`] does.
    pub(crate) fn change_mappings(
        mut self,
        mappings: Mappings,
        failed_mappings: &FailedMappings,
    ) -> Result<Plan<'static>> {
        let former = &self.before.mapper;
        let version = self.before.version;
        former
            .lineage()
            .check_renames(former.mappings(), &mappings)?;
        self.check_omissions(&mappings)?;
        // End the histories of the changed mappings with an open gap, because one may continue.
        for (table, former_mapping) in former.mappings().iter() {
            if mappings.get(table) != Some(former_mapping) {
                self.mapper.open_gap(table, version);
            }
        }
        *self.mapper.mappings_mut() = mappings;

        for source in self.facts.source_tables(version)? {
            let name = &source.name;
            let is_unchanged = self.mapper.mappings().get(name) == former.mappings().get(name);
            if is_unchanged || failed_mappings.contains_key(name) {
                continue;
            }
            // The mapping of a lost table has moved if the user has repeated it for this one.
            let mapping = self.mapper.mapping_of(name);
            if let Some(lost) = former
                .lineage()
                .continued_by(former.mappings(), name, &mapping)
            {
                self.mapper.mappings_mut().set(lost, Mapping::default());
                self.schema.push(SchemaStep::RenameInViews {
                    from: former
                        .mapping_of(lost)
                        .target
                        .as_deref()
                        .unwrap_or(lost)
                        .into(),
                    to: mapping.target.as_deref().unwrap_or(name).into(),
                });
            }
            // The new mapping is written for this very table, so that need not be held back.
            self.mapper.edit_lineage(|lineage| lineage.trust(&source));
        }
        self.mapper.forget_unmapped_lost_tables(former);
        self.update_lineage(version)?;
        self.follow_mapper(former, failed_mappings)
    }

    /// Admits what the patterns name (see `Lineage::admit`), and loads it.
    pub(crate) fn admit(
        mut self,
        patterns: &[String],
        failed_mappings: &FailedMappings,
    ) -> Result<Plan<'static>> {
        let before = self.before;
        let tables = self.facts.source_tables(before.version)?;
        self.mapper
            .edit_lineage(|lineage| lineage.admit(patterns, &tables));
        self.update_lineage(before.version)?;
        self.follow_mapper(&before.mapper, failed_mappings)
    }

    /// Fails if `given` mappings, in place of the present ones, would reveal or lose values without
    /// saying so.
    pub(crate) fn check_omissions(&self, given: &Mappings) -> Result<()> {
        let mapper = &self.before.mapper;
        if given == mapper.mappings() {
            return Ok(());
        }
        let has_snapshots = self.facts.target().ends_in_parquet();
        let change = MappingChange {
            lineage: mapper.lineage(),
            former: mapper.mappings(),
            given,
            newest: &self.facts.newest_tables()?,
        };
        for table in self.selected_tables(self.before.version)? {
            change.check_revealed(&table)?;
            change.check_history(&table, |history| self.facts.columns(history))?;
            if has_snapshots && self.before.has_rows_of(&table.name) {
                change.check_snapshots(&table)?;
            }
        }
        Ok(())
    }

    /// Loads the tables that are missing, or that `former` has mapped in another way than the
    /// present mapper does. The tables in `failed_mappings` have failed before, and stop.
    pub(crate) fn follow_mapper(
        mut self,
        former: &Mapper,
        failed_mappings: &FailedMappings,
    ) -> Result<Plan<'static>> {
        let version = self.before.version;
        let sources = self.selected_tables(version)?;
        // The history of a table that is no longer selected ends with an open gap.
        let selected: HashSet<&Name> = sources.iter().map(|source| &source.name).collect();
        for table in self.before.tables.iter() {
            if !selected.contains(&table.source) {
                self.mapper.open_gap(&table.source, version);
            }
        }
        self.drop_all_but(&sources);

        // Find the tables to load, and stop those whose unchanged mappings fail.
        let mut to_load = Vec::new();
        for source in sources {
            let key = Name::from(source.name.folded());
            if let Some(cause) = failed_mappings.get(&key) {
                self.stop(&source.name, cause);
                continue;
            }
            let Some(reason) = self.reason_to_load(&key, former) else {
                continue;
            };
            // A mapping that the caller has just changed must work, so its failure is returned.
            let is_unchanged = self.mapper.mappings().get(&key) == former.mappings().get(&key);
            match self.map(&source, None) {
                Ok(mapped) => to_load.push((source, mapped, reason)),
                Err(error) if is_unchanged && error.stopped_table().is_some() => {
                    if !self.mapper.is_stopped(&key) {
                        self.stop(&key, &StopCause::of(&error));
                    }
                }
                Err(error) => return Err(error),
            }
        }

        // Drop all tables before creating any, because tables may swap names.
        for (source, ..) in &to_load {
            self.drop_mirror_of(&source.name);
        }
        // Mapped tables come first, because their names are fixed. The others take what is left.
        to_load.sort_by_key(|(_, mapped, _)| mapped.is_none());
        for (source, mapped, reason) in to_load {
            let table = match mapped {
                Some(mapped) => claim(self.tables.names(), mapped)?,
                None => self.unmapped(&source),
            };
            self.add_load(table, reason);
        }

        // A new mapping may give a table another name in the mirror, although its source name
        // stays.
        let before = &self.before.tables;
        let successors = before
            .iter()
            .map(|table| (table.source.clone(), table.source.clone()));
        self.rename_in_views(before, &successors.collect());

        let writes = self.load_plans();
        Ok(Plan {
            views: ViewStep::Replan,
            // The state row stores the selection too.
            watermark: Watermark::Rebase,
            ..self.finish(writes, format!("mapped at version {version}"))
        })
    }

    /// Returns the reason why a source table must be loaded, or `None` if it stays as it is.
    fn reason_to_load(&self, source: &Name, former: &Mapper) -> Option<ReloadReason> {
        let has_same_mapping = self.mapper.mappings().get(source) == former.mappings().get(source);
        // An admission changes the columns, but not the user's mapping.
        let has_same_columns =
            self.mapper.applied_mapping(source) == former.applied_mapping(source);
        let held_back = self
            .mapper
            .lineage()
            .held_back(self.mapper.mappings(), source);
        if !has_same_mapping || !has_same_columns || held_back.is_some() {
            Some(ReloadReason::MappingChange)
        } else if self.mapper.is_stopped(source) {
            Some(ReloadReason::Restart)
        } else if self.tables.position(source).is_none() {
            Some(ReloadReason::NewTable)
        } else {
            None
        }
    }

    /// Returns true if the mapping of a stopped table fits its columns. The rows that have stopped
    /// it may be gone.
    pub(crate) fn can_restart(self) -> Result<bool> {
        let may_restart = |source: &SourceTable| {
            self.tables.position(&source.name).is_none() && self.map(source, None).is_ok()
        };
        let sources = self.selected_tables(self.before.version)?;
        Ok(sources.iter().any(may_restart))
    }
}
