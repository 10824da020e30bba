//! Defines the resources that an applier passes to an operation.
//!
//! - The *applier* runs a mirror's transactions, and holds its state in memory.
//! - The *sink* writes the mirror's tables, either in a DuckDB database or in a DuckLake (a
//!   *lake*).
//! - The *selection* is the choice of tables that the options `tables` and `exclude_tables` make.
//! - A *retired* table is about to be dropped. A lake reuses it if the transaction creates its name
//!   again.

use std::sync::Arc;

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::schema::Tables;
use maniac_model::source::{Source, SourceTable, TableFilter};
use maniac_sink::state::StoredOptions;
use maniac_sink::{Sink, state};

use crate::apply::source_views::SourceViews;
use crate::apply::state::MirrorState;
use crate::load::rejects::Rejects;

/// The resources of one operation. In a transaction, `state` is a draft that replaces the applier's
/// state on commit. `rejects` and `source_views` are not rolled back.
pub(crate) struct Context<'a> {
    pub source: &'a dyn Source,
    pub sink: &'a mut dyn Sink,
    pub options: &'a StoredOptions,
    pub state: &'a mut MirrorState,
    pub rejects: &'a mut Rejects,
    pub source_views: &'a mut SourceViews,
}

impl Context<'_> {
    /// Returns the source tables at a version that the mirror's selection includes.
    pub(crate) fn selected_tables(&self, at: Version) -> Result<Vec<SourceTable>> {
        let mut tables = self.source.tables(at)?;
        let lineage = self.state.mapper.lineage();
        tables.retain(|table| lineage.selects(&self.options.selection, table));
        Ok(tables)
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
            .tier()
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
        self.state.mapper.write(self.sink)
    }

    /// Labels the transaction with a message and the state's version.
    pub(crate) fn set_commit_message(&self, message: &str) -> Result<()> {
        self.sink
            .set_commit_message(message, Some(self.state.version))
    }

    /// Brings the materialized views up to date. `replan` says that their inputs may have other
    /// columns now. Returns true if a view was recreated.
    pub(crate) fn finish_views(&mut self, replan: bool) -> Result<bool> {
        // A view must not find a table that is about to be dropped.
        self.sink.drop_retired()?;
        self.state.views.finish(
            &mut *self.sink,
            &self.state.tables,
            replan,
            self.state.version,
        )
    }
}

/// Returns a test for the source tables that the mirror's selection includes.
pub(crate) fn table_filter(options: &StoredOptions) -> TableFilter {
    let selection = options.selection.clone();
    Arc::new(move |table, is_virtual| selection.has_table(table, is_virtual))
}
