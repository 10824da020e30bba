//! Holds a plan while it is being made. The other files of this folder add the decisions.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use maniac_base::Version;
use maniac_model::error::{Error, Result};
use maniac_model::reload::ReloadReason;
use maniac_model::schema::{MirrorTable, Step, Tables};
use maniac_model::source::SourceTable;
use maniac_model::sql::Name;
use maniac_sink::state::StoredOptions;

use super::facts::Facts;
use super::recovery::FailedMappings;
use super::steps::{Plan, SchemaStep, TablePlan, TableWrite, ViewStep, Watermark};
use crate::state::MirrorState;
use crate::state::mapper::{Mapper, Successors};
use crate::state::stopped::StopCause;

/// Makes one [`Plan`].
pub(crate) struct Planner<'a> {
    /// The state before the transaction.
    pub(super) before: &'a MirrorState,
    pub(super) options: &'a StoredOptions,
    pub(super) facts: &'a mut dyn Facts,
    /// The tables as the decisions so far leave them.
    pub(super) tables: Tables,
    pub(super) mapper: Mapper,
    pub(super) schema: Vec<SchemaStep>,
    /// The tables that do not exist after the schema steps, by their source names.
    pub(super) loads: HashMap<Name, ReloadReason>,
    /// The tables that keep their rows through a schema change, by the same names.
    pub(super) altered: HashMap<Name, AlteredTable>,
}

/// A table that is altered in place.
pub(super) struct AlteredTable {
    /// The definition that the table has in the target, before the transaction.
    pub stored: Arc<MirrorTable>,
    pub steps: Vec<Step>,
}

impl<'a> Planner<'a> {
    pub(crate) fn new(
        before: &'a MirrorState,
        options: &'a StoredOptions,
        facts: &'a mut dyn Facts,
    ) -> Planner<'a> {
        Planner {
            before,
            options,
            facts,
            tables: before.tables.clone(),
            mapper: before.mapper.clone(),
            schema: Vec::new(),
            loads: HashMap::new(),
            altered: HashMap::new(),
        }
    }

    /// Returns the plan of the decisions so far, for a transaction that keeps the version and
    /// leaves the views alone. The caller replaces the fields that differ from that.
    pub(super) fn finish(self, writes: Vec<TablePlan>, label: String) -> Plan<'static> {
        Plan {
            version: self.before.version,
            commits: &[],
            tables: self.tables,
            mapper: self.mapper,
            stored_tables: Some(self.before.tables.clone()),
            schema: self.schema,
            writes,
            history_ends: Vec::new(),
            views: ViewStep::Postpone,
            watermark: Watermark::Keep,
            label,
        }
    }

    /// Returns the loads of the tables that do not exist after the schema steps.
    pub(super) fn load_plans(&self) -> Vec<TablePlan> {
        let mut plans = Vec::new();
        for (source, reason) in &self.loads {
            // The table has stopped if it is missing here.
            if let Some(index) = self.tables.position(source) {
                let write = TableWrite::Load(*reason);
                plans.push(TablePlan::whole(index, &self.tables[index], write));
            }
        }
        plans.sort_unstable_by_key(|plan| plan.index);
        plans
    }

    /// Returns the source's tables at a version that the mirror includes.
    pub(super) fn selected_tables(&self, at: Version) -> Result<Vec<SourceTable>> {
        let tables = self.facts.source_tables(at)?;
        Ok(self.mapper.select(&self.options.selection, tables))
    }

    /// Applies the present mappings and options to the lineage, at the version that it has.
    pub(super) fn update_lineage(&mut self, at: Version) -> Result<()> {
        let rules = self.options.admission_rules();
        self.mapper
            .update_lineage(rules, at, || self.facts.source_tables(at))
    }

    /// Returns the mirror table for a source table, without reserving its name, or `None` if it has
    /// no mapping. Fails with `HeldBack` if the lineage holds the table back. Columns that were
    /// widened in `former` stay widened.
    pub(super) fn map(
        &self,
        source: &SourceTable,
        former: Option<&MirrorTable>,
    ) -> Result<Option<MirrorTable>> {
        let mapped = match self.mapper.applied_mapping(&source.name) {
            Some(mapping) => Some(self.facts.bind(&mapping, source, former)?),
            None => None,
        };
        let lineage = self.mapper.lineage();
        match lineage.held_back(self.mapper.mappings(), &source.name) {
            Some(reason) => Err(Error::HeldBack {
                table: source.name.to_string(),
                reason,
            }),
            None => Ok(mapped),
        }
    }

    /// Adds a table whose name has been claimed, and which must be loaded.
    pub(super) fn add_load(&mut self, table: MirrorTable, reason: ReloadReason) {
        self.loads.insert(table.source.clone(), reason);
        self.tables.add(table);
    }

    /// Defines a table without a mapping, and claims a name for it.
    pub(super) fn unmapped(&mut self, source: &SourceTable) -> MirrorTable {
        self.facts.target().define(source, self.tables.names())
    }

    /// Stops a table that keeps its name in the source.
    pub(super) fn stop(&mut self, source: &Name, cause: &StopCause) {
        self.mapper.stop(
            &mut self.tables,
            self.before.version,
            [source, source],
            cause,
        );
    }

    /// Stops the tables whose mappings have failed in an earlier attempt at the transaction.
    pub(super) fn stop_failed(&mut self, failed_mappings: &FailedMappings) {
        for (source, cause) in failed_mappings {
            if self.tables.position(source).is_some() {
                self.stop(&source.folded().into(), cause);
            }
        }
    }

    /// Drops a table by its name in the mirror, and releases the name.
    pub(super) fn drop_table(&mut self, name: &Name) {
        self.tables.names().release(name);
        let table = name.clone();
        self.schema.push(SchemaStep::Table(Step::Drop { table }));
    }

    /// Drops the mirror table of a source table, if that table has stopped.
    pub(super) fn drop_stopped(&mut self, source: &Name) {
        if let Some(name) = self.mapper.take_stopped(source) {
            self.drop_table(&name);
        }
    }

    /// Drops the mirror table of a source table, stopped or not, if there is one.
    pub(super) fn drop_mirror_of(&mut self, source: &Name) {
        self.drop_stopped(source);
        if let Some(table) = self.tables.take(source) {
            self.drop_table(&table.name);
        }
    }

    /// Drops the tables, stopped or not, that are not among `sources`.
    pub(super) fn drop_all_but(&mut self, sources: &[SourceTable]) {
        let kept: HashSet<&Name> = sources.iter().map(|source| &source.name).collect();
        let live = self.tables.iter().map(|table| table.source.clone());
        let mirrored = live.chain(self.mapper.stopped().keys().cloned());
        let obsolete: Vec<Name> = mirrored.filter(|source| !kept.contains(source)).collect();
        for source in obsolete {
            self.drop_mirror_of(&source);
        }
    }

    /// Lets the materialized views follow the tables whose names differ from those in `before`.
    pub(super) fn rename_in_views(&mut self, before: &Tables, successors: &Successors) {
        for (from, to) in renames(&self.mapper, before, &self.tables, successors) {
            self.schema.push(SchemaStep::RenameInViews { from, to });
        }
    }
}

/// Returns the old and the new name in the mirror of each table whose name there has changed.
pub(crate) fn renames(
    mapper: &Mapper,
    before: &Tables,
    after: &Tables,
    successors: &Successors,
) -> Vec<(Name, Name)> {
    let mut renames = Vec::new();
    for (old, new) in successors {
        // A stopped table is not among the tables, so its name comes from its mapping.
        let target = mapper
            .mappings()
            .get(new)
            .and_then(|mapping| mapping.target.as_deref());
        let name = |tables: &Tables, source: &Name| match tables.position(source) {
            Some(index) => tables[index].name.clone(),
            None => target.unwrap_or(source).into(),
        };
        let from = name(before, old);
        let to = name(after, new);
        if !from.is_spelled(&to) {
            renames.push((from, to));
        }
    }
    renames
}
