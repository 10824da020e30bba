//! Plans the loads that no commit asks for: those of a new mirror, of a resync and of a repair.

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::reload::ReloadReason;
use maniac_model::schema::{MirrorTable, NextSchema, Step, Tables};
use maniac_model::source::SourceTable;
use maniac_sink::Drift;

use super::planner::Planner;
use super::recovery::FailedMappings;
use super::schema::successors_in;
use super::steps::{HistoryEnd, Plan, SchemaStep, TablePlan, TableWrite, ViewStep, Watermark};
use crate::convert::expressions::name_taken;
use crate::state::mapper::Successors;
use crate::state::stopped::StopCause;

/// Says where the mappings and histories are that must reach another version without its commits.
#[derive(Clone, Copy)]
pub(crate) struct Jump {
    /// The version that they have.
    pub from: Version,
    /// If the source has diverged from that version, the last one that both share.
    pub common: Option<Version>,
}

/// Says what a mapping does that does not fit its table, or whose table name is in use.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum OnFailedMapping {
    /// The plan fails, because the caller has given the mapping and can correct it.
    Fail,
    /// The table stops, or its name gets a numeric suffix.
    Continue,
}

impl Planner<'_> {
    /// Plans a new mirror at the version `at`. It has a `jump` if it inherits the definition of
    /// another mirror at another version.
    pub(crate) fn initial_load(
        mut self,
        at: Version,
        jump: Option<Jump>,
        on_failure: OnFailedMapping,
        failed_mappings: &FailedMappings,
    ) -> Result<Plan<'static>> {
        let mut history_ends = Vec::new();
        if let Some(jump) = jump {
            history_ends = self.abandon_versions(jump);
            for (from, to) in self.skip_versions(jump, at)? {
                self.schema.push(SchemaStep::RenameInViews { from, to });
            }
        }
        self.update_lineage(at)?;
        self.load_all(at, ReloadReason::NewTable, failed_mappings, on_failure)?;

        let writes = self.load_plans();
        Ok(Plan {
            version: at,
            stored_tables: Some(Tables::default()),
            history_ends,
            watermark: Watermark::Create,
            ..self.finish(writes, format!("copied at version {at}"))
        })
    }

    /// Replaces all tables with those at the version `at`, and keeps the mirror's definition. If
    /// the source has diverged from the mirror, `common` is the last version that both share.
    pub(crate) fn resync(
        mut self,
        at: Version,
        common: Option<Version>,
        reason: ReloadReason,
        failed_mappings: &FailedMappings,
    ) -> Result<Plan<'static>> {
        self.schema.push(SchemaStep::DropSourceViews);
        // The tables of the views stay if their change feeds must continue.
        let views = if self.facts.target().is_lake() {
            self.schema.push(SchemaStep::InvalidateViews);
            ViewStep::Replan
        } else {
            self.schema.push(SchemaStep::DropViews);
            ViewStep::Postpone
        };

        let jump = Jump {
            from: self.before.version,
            common,
        };
        let mut history_ends = self.abandon_versions(jump);
        let successors = self.skip_versions(jump, at)?;
        self.drop_all_but(&self.selected_tables(at)?);
        self.load_all(at, reason, failed_mappings, OnFailedMapping::Continue)?;
        self.rename_in_views(&self.before.tables, &successors);
        history_ends.extend(self.histories_of_dropped_tables());

        let writes = self.load_plans();
        Ok(Plan {
            version: at,
            stored_tables: None,
            history_ends,
            views,
            watermark: Watermark::Rebase,
            ..self.finish(writes, format!("copied at version {at}"))
        })
    }

    /// Reloads the tables that have drifted.
    pub(crate) fn repair(
        mut self,
        drift: &Drift,
        failed_mappings: &FailedMappings,
    ) -> Plan<'static> {
        self.stop_failed(failed_mappings);
        let mut writes = Vec::new();
        for (index, table) in self.tables.iter().enumerate() {
            if drift.contains(&table.source) {
                let write = TableWrite::Reload(ReloadReason::Drift);
                writes.push(TablePlan::whole(index, table, write));
            }
        }
        let label = format!("repaired at version {}", self.before.version);
        self.finish(writes, label)
    }

    /// Replaces the tables that do not stop with the selected ones of the version `at`.
    fn load_all(
        &mut self,
        at: Version,
        reason: ReloadReason,
        failed_mappings: &FailedMappings,
        on_failure: OnFailedMapping,
    ) -> Result<()> {
        let is_strict = on_failure == OnFailedMapping::Fail;
        let mut mapped_tables = Vec::new();
        let mut unmapped_sources = Vec::new();
        for source in self.selected_tables(at)? {
            if let Some(failure) = failed_mappings.get(&source.name) {
                self.stop(&source.name, failure);
                continue;
            }
            let mapped = match self.map(&source, None) {
                Ok(mapped) => mapped,
                Err(error) if !is_strict && error.stopped_table().is_some() => {
                    self.stop(&source.name, &StopCause::of(&error));
                    continue;
                }
                Err(error) => return Err(error),
            };
            // A table that can be mirrored again replaces its stopped copy.
            self.drop_stopped(&source.name);
            match mapped {
                Some(mapped) => mapped_tables.push(mapped),
                None => unmapped_sources.push(source),
            }
        }

        // All names become free, except those of views and of stopped tables.
        for table in std::mem::take(&mut self.tables).iter() {
            let table = table.name.clone();
            self.schema.push(SchemaStep::Table(Step::Drop { table }));
        }
        self.before.views.reserve_names(&mut self.tables);
        self.mapper.reserve_stopped_names(&mut self.tables);

        // Mapped tables claim their names first.
        for mapped in mapped_tables {
            let mut unmapped = unmapped_sources.iter();
            let is_taken = unmapped.any(|other| other.name == mapped.name);
            let name = self.tables.names().claim(&mapped.name);
            if is_strict && (is_taken || name != mapped.name) {
                return Err(name_taken(mapped));
            }
            self.add_load(MirrorTable { name, ..mapped }, reason);
        }
        for source in unmapped_sources {
            let table = self.unmapped(&source);
            self.add_load(table, reason);
        }
        Ok(())
    }

    /// Returns the histories that have rows of versions which the source no longer has.
    fn abandon_versions(&mut self, jump: Jump) -> Vec<HistoryEnd> {
        let Some(common) = jump.common else {
            return Vec::new();
        };
        // No history is ahead of the source any more, and later rows must not get times before now.
        self.mapper.set_history_start(0, self.facts.now_ms());
        let histories = self.mapper.mappings().histories();
        histories
            .map(|history| HistoryEnd::VersionsLost(history, common))
            .collect()
    }

    /// Takes the lineage, the mappings and the histories to the version `at`, without the commits
    /// in between.
    fn skip_versions(&mut self, jump: Jump, at: Version) -> Result<Successors> {
        let Jump { from, common } = jump;
        let rules = self.options.admission_rules();
        let mut successors = Vec::new();
        if self.mapper.keeps_lineage(rules.selection) {
            let tables = self.facts.source_tables(at)?;
            // Renames can be proved only if the source's history has the version to start from.
            let renames = if common.is_none() && from < at {
                self.facts.source_renames(from, at)?
            } else {
                Vec::new()
            };
            let seen = self.seen_tables(&tables);
            self.mapper.start_lineage(rules.selection, || Ok(seen))?;

            let next = NextSchema {
                tables: &tables,
                renames: &renames,
                commit: None,
            };
            let after = if common.is_some() { at } else { from };
            let moves = self.mapper.follow(rules, next, after);
            successors = successors_in(&self.selected_changes(&renames));
            successors.extend(moves);
        }
        self.mapper.add_gaps(common.unwrap_or(from), at);
        Ok(successors)
    }

    /// Returns the tables from which a lineage starts when the mirror skips versions, given the
    /// `newest` ones. The user has seen those that the mirror has, or all if it is new.
    fn seen_tables(&self, newest: &[SourceTable]) -> Vec<SourceTable> {
        let mirrored = &self.before.tables;
        if mirrored.is_empty() {
            return newest.to_vec();
        }
        let earlier = self.facts.source_tables(self.before.version);
        let mut tables = earlier.unwrap_or_else(|_| newest.to_vec());
        tables.retain(|table| {
            mirrored.position(&table.name).is_some() || self.mapper.is_stopped(&table.name)
        });
        tables
    }
}
