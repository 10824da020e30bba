//! Defines the resources that an applier passes to an operation.

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::schema::Tables;
use maniac_model::source::{Source, SourceTable};
use maniac_sink::state::StoredOptions;
use maniac_sink::{Drift, Operation, Sink, state};

use crate::convert::rejects::Rejects;
use crate::plan::Planner;
use crate::privacy::mask;
use crate::read::facts::MirrorFacts;
use crate::source_views::SourceViews;
use crate::state::MirrorState;

/// Says what happens to the plans of materialized views when the views are brought up to date.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ViewPlans {
    /// The views' inputs have kept their columns.
    Keep,
    /// Their inputs may have other columns now, so the views are planned again.
    Renew,
}

/// The resources of one operation. In a transaction, `state` is a working copy that replaces the
/// applier's state on commit. `rejects` and `source_views` are not rolled back.
pub(crate) struct Context<'a> {
    pub source: &'a dyn Source,
    pub sink: &'a mut Sink,
    pub options: &'a StoredOptions,
    pub state: &'a mut MirrorState,
    pub rejects: &'a mut Rejects,
    pub source_views: &'a mut SourceViews,
}

impl Context<'_> {
    /// Returns the source tables at a version that the mirror's selection includes.
    pub(crate) fn selected_tables(&self, at: Version) -> Result<Vec<SourceTable>> {
        let tables = self.source.tables(at)?;
        Ok(self.state.mapper.select(&self.options.selection, tables))
    }

    /// Lets `decide` make a plan from the present state, and from the facts about the mirror.
    pub(crate) fn plan<T>(&mut self, decide: impl FnOnce(Planner<'_>) -> T) -> T {
        let mut facts = MirrorFacts {
            source: self.source,
            sink: self.sink,
            rejects: self.rejects,
        };
        decide(Planner::new(self.state, self.options, &mut facts))
    }

    /// Writes the column metadata of the tables that differ from `stored`.
    pub(crate) fn write_tables(&self, stored: &Tables) -> Result<()> {
        state::write_tables(
            self.sink.session(),
            self.sink.target(),
            stored,
            &self.state.tables,
        )
    }

    /// Raises the number of the mirror's definition. A hot tier counts from the number that its
    /// lake has, so that the changes which it could not store there never outnumber a stored one.
    pub(crate) fn revise_definition(&mut self) {
        let in_lake = self
            .sink
            .as_hot_tier()
            .and_then(|tier| tier.link().stored_number());
        let stored = in_lake.unwrap_or(self.state.mapper.number());
        self.state.mapper.raise_number(stored);
    }

    /// Stores the mapper if the transaction has changed it or the definition since `before`.
    pub(crate) fn write_mapper(&mut self, before: &MirrorState) -> Result<()> {
        let is_revised = self.state.mapper.number() != before.mapper.number();
        if !is_revised && !self.state.has_same_definition(before) {
            self.revise_definition();
        }
        if self.state.mapper.is_unchanged_since(&before.mapper) {
            return Ok(());
        }
        let mapper = &mut self.state.mapper;
        let key = mask::key_to_record(mapper.mappings(), mapper.lineage());
        if key != mapper.lineage().mask_key {
            mapper.edit_lineage(|lineage| lineage.mask_key = key);
        }
        mapper.write(self.sink)
    }

    /// Labels the transaction with a message and the state's version.
    pub(crate) fn set_commit_message(&mut self, message: &str) -> Result<()> {
        self.sink
            .execute(Operation::Label(message, Some(self.state.version)))
    }

    /// Returns the tables that must be reloaded, and schedules the same for views.
    pub(crate) fn find_drift(&mut self) -> Result<Drift> {
        let drift = self
            .sink
            .find_drift(&self.state.tables, self.state.version)?;
        if let Some(tier) = self.sink.as_hot_tier_mut() {
            for view in tier.take_lost_views() {
                self.state.views.request_rebuild(&view);
            }
        }
        Ok(drift)
    }

    /// Brings the materialized views up to date. Returns true if a view was recreated.
    pub(crate) fn finish_views(&mut self, plans: ViewPlans) -> Result<bool> {
        let replan = plans == ViewPlans::Renew;
        // A view must not find a table that is about to be dropped.
        self.sink.execute(Operation::DropRetired)?;
        self.state.views.finish(
            &mut *self.sink,
            &self.state.tables,
            replan,
            self.state.version,
        )
    }
}
