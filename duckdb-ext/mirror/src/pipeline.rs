//! Groups the parts of an attached mirror that its worker thread owns.

use std::time::Instant;

use maniac_model::error::{Error, Result};
use maniac_sink::{Continuity, MaintenanceRequest, MaintenanceStep, StepReport, state};

use crate::applier::Applier;
use crate::audit::Audit;
use crate::definition::Definition;
use crate::evolution::driver::Evolver;
use crate::execute::context::Context;
use crate::lake::iceberg::IcebergExport;
use crate::lake::maintenance;
use crate::replica::ReplicaRole;
use crate::role::Role;
use crate::status::report::OverdueWork;
use crate::tiers;
use crate::tiers::lake_tier::{InventoryTrigger, LakeTier};

/// An applier, and the background activities that use it between batches.
pub struct Pipeline {
    /// Applies batches and runs all transactions.
    pub applier: Applier,
    /// Changes mappings and view queries online.
    pub evolver: Evolver,
    pub(crate) audit: Audit,
    pub(crate) lake_tier: Option<LakeTier>,
    pub(crate) iceberg: Option<IcebergExport>,
    /// The error of the check of the lake that preceded the current command.
    pub(crate) lake_error: Option<Error>,
    /// Set from the end of the attach until the work that earlier processes have left is done.
    pub(crate) overdue_work: Option<OverdueWork>,
    pub(crate) followed: FollowedLake,
}

/// What a standby has read of its lake.
#[derive(Default)]
pub(crate) struct FollowedLake {
    /// The snapshot that the applier's state describes.
    pub snapshot: Option<i64>,
    /// The lake's newest snapshot at the last complete read, which may be another client's.
    pub examined: Option<i64>,
    /// The definition that the lake stores for its tiers.
    pub definition: Option<Definition>,
    /// The time at which the publication to Iceberg was last read.
    pub listed_at: Option<Instant>,
}

impl Pipeline {
    /// Creates a pipeline that neither audits nor publishes.
    pub(crate) fn new(applier: Applier, role: &Role) -> Pipeline {
        Pipeline {
            applier,
            evolver: Evolver::default(),
            audit: Audit::default(),
            lake_tier: role.lake_tier_link().cloned().map(LakeTier::new),
            iceberg: None,
            lake_error: None,
            overdue_work: None,
            followed: FollowedLake::default(),
        }
    }

    /// Runs maintenance on all of the mirror's tables, including views, histories and shadows.
    /// A mirror that publishes to Iceberg then does so, and shows a failure in its status.
    ///
    /// # Errors
    /// The error names the first step that failed. The other steps still run.
    pub fn maintain(&mut self, request: &MaintenanceRequest) -> Result<Vec<StepReport>> {
        self.applier.check_not_standby()?;
        let outcome = maintenance::run(&mut self.applier, request);
        let Some(iceberg) = &mut self.iceberg else {
            return outcome;
        };
        if request.dry_run {
            return outcome;
        }

        // Publish even if the maintenance has failed. The status shows a failure to publish.
        let has = |step| request.steps.contains(&step);
        // If the call expires the lake's snapshots by an age, that age applies to Iceberg's too.
        let retention = if has(MaintenanceStep::Expire) {
            request.older_than
        } else {
            None
        };
        drop(iceberg.publish(&mut self.applier, retention));

        let mut reports = outcome?;
        if retention.is_some() && has(MaintenanceStep::Clean) {
            // The snapshots that have just expired may have released files that are old enough, so
            // clean once more.
            let clean = MaintenanceRequest {
                steps: vec![MaintenanceStep::Clean],
                ..*request
            };
            reports.extend(maintenance::run(&mut self.applier, &clean)?);
        }
        Ok(reports)
    }

    /// Publishes the lake to Iceberg, if the mirror does that.
    ///
    /// # Errors
    /// The error names the tables that failed. The others have been published.
    pub fn publish_to_iceberg(&mut self) -> Result<()> {
        let Some(iceberg) = &mut self.iceberg else {
            return Ok(());
        };
        iceberg.invalidate();
        iceberg.publish(&mut self.applier, None)
    }

    /// Runs a tier's work between batches. The lake tier stores the hot tier's definition and
    /// publishes its flushes. The hot tier makes one move of rows between the tiers.
    ///
    /// # Errors
    /// Fails if DuckDB or a mapping fails. The work may have been committed; calling again is safe.
    pub fn sync_tiers(&mut self) -> Result<()> {
        self.applier.reconcile()?;
        let Some(lake_tier) = &mut self.lake_tier else {
            return tiers::make_tier_move(&mut self.applier);
        };
        // The hot tier of any other replica follows the lake's definition, and must not replace it.
        let synced = match self.applier.role() {
            ReplicaRole::Standby => return Ok(()),
            ReplicaRole::TakingOver => lake_tier.publish_flush(&mut self.applier),
            ReplicaRole::Writer => lake_tier.sync(&mut self.applier),
        };
        if let Some(iceberg) = &mut self.iceberg
            && iceberg.is_due(&self.applier)
        {
            // The status shows a failure, and the next flush or maintenance retries.
            drop(iceberg.publish(&mut self.applier, None));
        }
        synced
    }

    /// In a lake tier, publishes the lake's current contents to the hot tier.
    ///
    /// # Errors
    /// Fails if the lake cannot be read, or if a table's tiering rule fails. In the second case the
    /// inventory is still published, and the other tables' rules take effect.
    pub fn publish_inventory(&mut self, trigger: InventoryTrigger) -> Result<()> {
        let Some(lake_tier) = &mut self.lake_tier else {
            return self.applier.reconcile();
        };
        if !self.applier.is_standby() {
            return lake_tier.publish_inventory(&mut self.applier, trigger);
        }
        match self.followed.snapshot {
            Some(snapshot) => lake_tier.publish_snapshot(&self.applier, snapshot, trigger),
            // The standby's first read of the lake publishes one.
            None => Ok(()),
        }
    }

    /// In a lake tier, stores the hot tier's definition and the newest rows of its histories.
    ///
    /// # Errors
    /// Fails if the transaction fails. The next flush tries again.
    pub fn store_hot_tier(&mut self) -> Result<()> {
        match &self.lake_tier {
            Some(lake_tier) if self.applier.role() == ReplicaRole::Writer => {
                lake_tier.store_definition(&mut self.applier)
            }
            _ => Ok(()),
        }
    }

    /// Releases the mirror, so that another process can attach it.
    ///
    /// # Errors
    /// Fails if the state row cannot be updated. It then still names this process as the owner.
    pub fn detach(&mut self) -> Result<()> {
        // Cancel a comparison with the source that may be running on another connection.
        self.audit.suspend();
        if self.applier.is_standby() {
            return Ok(());
        }
        let release = |cx: &mut Context| {
            state::release(cx.sink.connection(), cx.state.version)?;
            cx.set_commit_message("detached")
        };
        let mut released = match self.applier.reconcile() {
            Ok(()) => self.applier.transaction(release),
            Err(error) => Err(error),
        };

        // The next attach in this process must not find the schemas of lost commits cached. So
        // restart after a discontinuity, even if the release has failed.
        let connection = self.applier.connection();
        let restart = |continuity: &mut Continuity| match continuity.discontinuity() {
            Some(_) => continuity.restart(&connection.session),
            None => Ok(()),
        };
        if let Some(Err(error)) = connection.with_continuity(restart) {
            released = Err(error);
        }

        match &released {
            Ok(()) => tracing::info!(version = self.applier.version().0, "mirror detached"),
            Err(error) => tracing::warn!(kind = ?error.kind(), "could not release the mirror"),
        }
        released
    }
}
