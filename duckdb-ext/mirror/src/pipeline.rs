//! Groups the parts of an attached mirror that its worker thread owns.

use maniac_host::columns;
use maniac_model::error::Result;
use maniac_sink::{MaintenanceRequest, StepReport, state};

use crate::apply::applier::Applier;
use crate::apply::context::Context;
use crate::apply::mapper::Evolution;
use crate::migration::driver::Migration;
use crate::tiers;
use crate::tiers::backup;
use crate::tiers::lake_tier::{InventoryTrigger, LakeTier};

/// An applier, and the background activities that use it between batches.
pub struct Pipeline {
    /// Applies batches and runs all transactions.
    pub applier: Applier,
    /// Changes mappings and view queries online.
    pub migration: Migration,
    lake_tier: Option<LakeTier>,
}

impl Pipeline {
    pub(crate) fn new(applier: Applier, lake_tier: Option<LakeTier>) -> Pipeline {
        Pipeline { applier, migration: Migration::default(), lake_tier }
    }

    /// Runs maintenance on all of the mirror's tables, including views, histories and shadows.
    ///
    /// # Errors
    /// The error names the step that failed. Earlier steps remain done.
    pub fn maintain(&mut self, request: &MaintenanceRequest) -> Result<Vec<StepReport>> {
        self.applier.reconcile()?;
        let Context { sink, state, options, .. } = self.applier.context();
        let mut shadows: Vec<String> =
            state.mapper.evolutions().iter().filter(|one| !one.is_view).map(Evolution::shadow_name).collect();
        shadows.retain(|name| columns(sink.session(), &sink.target().catalog, &sink.target().schema, name).is_some());
        let others =
            [state.views.tables(), state.history_names(), shadows, backup::table_names(sink.connection())?].concat();
        let Some(sink) = sink.maintenance_mut() else { return Ok(Vec::new()) };
        sink.maintain(request, options.maintenance.keep, (&state.tables, &others), state.version)
    }

    /// Runs a tier's work between batches. The lake tier adopts the hot tier's mappings and
    /// publishes its flushes. The hot tier makes one move of rows between the tiers.
    ///
    /// # Errors
    /// Fails if DuckDB or a mapping fails. The work may have been committed; calling again is safe.
    pub fn sync_tiers(&mut self) -> Result<()> {
        self.applier.reconcile()?;
        match &mut self.lake_tier {
            Some(lake_tier) => lake_tier.sync(&mut self.applier),
            None => tiers::make_move(&mut self.applier),
        }
    }

    /// In a lake tier, publishes the lake's current contents to the hot tier.
    ///
    /// # Errors
    /// Fails if the lake cannot be read, or if a table's tiering rule fails. In the second case the
    /// inventory is still published, and the other tables' rules take effect.
    pub fn publish_inventory(&mut self, trigger: InventoryTrigger) -> Result<()> {
        match &mut self.lake_tier {
            Some(lake_tier) => lake_tier.publish_inventory(&mut self.applier, trigger),
            None => self.applier.reconcile(),
        }
    }

    /// In a lake tier, updates the backup of the hot tier's definition and histories.
    ///
    /// # Errors
    /// Fails if the transaction fails. The next flush tries again.
    pub fn back_up_hot_tier(&mut self) -> Result<()> {
        self.lake_tier.as_ref().map_or(Ok(()), |lake_tier| backup::update(&mut self.applier, lake_tier.hot_target()))
    }

    /// Releases the mirror, so that another process can attach it.
    ///
    /// # Errors
    /// Fails if the state row cannot be updated. It then still names this process as the owner.
    pub fn detach(&mut self) -> Result<()> {
        let release = |cx: &mut Context| {
            state::release(cx.sink.connection(), cx.state.version)?;
            cx.set_commit_message("detached")
        };
        let released = self.applier.reconcile().and_then(|()| self.applier.transaction(release));
        match &released {
            Ok(()) => tracing::info!(version = self.applier.version().0, "mirror detached"),
            Err(error) => tracing::warn!(kind = ?error.kind(), "could not release the mirror"),
        }
        released
    }
}
