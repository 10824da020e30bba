//! The steps of a worker whose replica is a standby, and those that change its role.

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_duckdb_host::busy;
use maniac_model::error::Error;
use maniac_sink::state;
use maniac_sink::tiered::StoredDefinition;
use maniac_views::Functions;
use parking_lot::Mutex;

use super::{Abort, ActionResult, Worker};
use crate::attach::run::take_over;
use crate::audit::Audit;
use crate::evolution::driver::Evolver;
use crate::options::BatchOptions;
use crate::pipeline::FollowedLake;
use crate::read::batch_reader::BatchReader;
use crate::replica::{Replica, ReplicaRole};
use crate::standby::adopt;
use crate::standby::follow::{Progress, announce_definition, follow};
use crate::status::report::{OverdueWork, RunState};
use crate::tiers::lake_tier::InventoryTrigger;
use crate::worker::lake_watch::LakeWatch;
use crate::worker::scheduler::{LAKE_POLL_INTERVAL, Scheduler};

/// The time between two reads of the lake while a caller waits for a version.
const URGENT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After a takeover has failed, the other replicas get this long to take the lease.
const ABSTENTION: Duration = Duration::from_secs(5);

impl Worker {
    /// Takes over if the replica has the lease. Otherwise follows the lake, and sleeps.
    pub(super) fn stand_by(&mut self, replica: &Replica) -> ActionResult {
        let mirror = &self.mirror.clone();
        mirror.begin_attempt();
        let has_lease = replica.membership().has_lease;
        if has_lease {
            return self.take_over(replica);
        }
        self.follow_lake()?;
        // Rows leave each hot tier by its own decision, as often as the writer maintains the lake.
        if self.scheduler.is_maintenance_due(Instant::now()) {
            self.scheduler.record_maintenance(Instant::now());
            self.evaluate_tier_rules()?;
        }
        self.pipeline.overdue_work = None;
        mirror.update(|report| {
            report.overdue_work = None;
            report.record_success(RunState::Streaming);
        });

        let mut pause = LAKE_POLL_INTERVAL;
        if mirror.is_urgent() {
            // Only the newest commit shows that the lake lacks none up to the caller's version.
            replica.request(mirror.source.head()?);
            pause = URGENT_POLL_INTERVAL;
        }
        mirror.sleep_until(Instant::now() + pause);
        Ok(())
    }

    /// Reads what the writer has committed, and reports it.
    pub(super) fn follow_lake(&mut self) -> ActionResult {
        let mirror = &self.mirror.clone();
        let progress = self.with_duckdb(|pipeline| follow(pipeline, mirror))?;
        if progress == Progress::Metadata {
            self.report_replaced_tables();
            // A new table has no ranges yet, for which the hot tier may be waiting.
            self.evaluate_tier_rules()?;
        }
        if self.pipeline.followed.snapshot.is_none() {
            return Ok(());
        }

        // The store's head is read first, so that the branch has no later commit up to it.
        let applied = self.pipeline.applier.version();
        let source = &mirror.source;
        let store_head = source.wait(applied, Duration::ZERO, &|| true)?;
        let is_current = source.head()? <= applied;
        mirror.update(|report| {
            report.applied = applied;
            report.complete = report.complete.max(applied);
            if is_current {
                report.complete = report.complete.max(store_head);
            }
            report.timeline = source.timeline();
        });
        Ok(())
    }

    /// A rule that fails only keeps its table hot, and the writer reports it.
    fn evaluate_tier_rules(&mut self) -> ActionResult {
        let trigger = InventoryTrigger::Maintenance;
        if let Err(error) = self.with_duckdb(|pipeline| Ok(pipeline.publish_inventory(trigger)))? {
            tracing::warn!(kind = ?error.kind(), "a tiering rule has failed");
        }
        Ok(())
    }

    fn take_over(&mut self, replica: &Replica) -> ActionResult {
        let mirror = &self.mirror.clone();
        tracing::info!("taking over the lake");
        replica.membership().role = ReplicaRole::TakingOver;
        let timeline = mirror.source.timeline();
        let outcome = {
            // Like an attach, this pauses other mirrors, so it must not run under a work guard.
            let _lake = mirror.lake_lock.as_deref().map(Mutex::lock);
            let _open = self.sessions.upgrade().zip(busy()).ok_or(Abort::Shutdown)?;
            let _watch = mirror.watch_for_stalls();
            take_over(&mut self.pipeline, mirror)
        };
        if let Err(error) = outcome {
            self.step_down(replica);
            let mut membership = replica.membership();
            membership.has_lease = false;
            membership.abstains_until = Some(Instant::now() + ABSTENTION);
            return Err(error.into());
        }

        let interval = self.pipeline.applier.options().maintenance.every;
        self.scheduler = Scheduler::new(interval, Instant::now());
        self.reader = BatchReader::default();
        self.lake_watch = LakeWatch::default();
        self.timeline = timeline;
        self.pipeline.overdue_work = Some(OverdueWork::CatchUp);
        self.report_replaced_tables();
        mirror.update(|report| {
            report.timeline = timeline;
            report.record_success(RunState::CatchingUp);
        });
        if mirror.role.is_lake_tier() {
            // The hot tier completes the takeover, once it has this definition.
            announce_definition(&mut self.pipeline, mirror, true);
            self.evaluate_tier_rules()?;
        } else {
            replica.membership().role = ReplicaRole::Writer;
        }
        Ok(())
    }

    /// Fails with `Fenced` if a writer without the lease has lost the lake too. An idle one would
    /// not notice otherwise.
    pub(super) fn check_lease(&mut self) -> ActionResult {
        let Some(replica) = self.lake_replica() else {
            return Ok(());
        };
        if replica.membership().has_lease {
            return Ok(());
        }
        self.with_duckdb(|pipeline| state::check_owner(pipeline.applier.connection()))
    }

    /// Makes a writer a standby if the error says that it has lost the lake. Returns true if so.
    pub(super) fn yields_to(&mut self, error: &Error) -> bool {
        let Some(replica) = self.lake_replica() else {
            return false;
        };
        if !matches!(error, Error::Fenced(_)) || self.pipeline.applier.is_standby() {
            return false;
        }
        tracing::info!("another replica has taken over the lake");
        self.step_down(&replica);
        // The lease may have been lost since the last renewal.
        replica.membership().has_lease = false;
        true
    }

    fn step_down(&mut self, replica: &Replica) {
        replica.membership().demote();
        let pipeline = &mut self.pipeline;
        pipeline.audit.suspend();
        pipeline.audit = Audit::default();
        pipeline.iceberg = None;
        pipeline.evolver = Evolver::default();
        pipeline.followed = FollowedLake::default();
        self.mirror
            .update(|report| report.maintenance_retry_ms = None);
    }

    /// Returns the replica, if this is the worker of its part in the lake.
    pub(super) fn lake_replica(&self) -> Option<Arc<Replica>> {
        self.pipeline.applier.lake()?;
        self.mirror.replica.clone()
    }

    /// Gives the hot tier of a standby the lake's definition, and completes a takeover.
    pub(super) fn adopt_definition(&mut self) -> ActionResult {
        let mirror = &self.mirror.clone();
        let pending = adopt::pending(&self.pipeline.applier);
        let (Some(followed), Some(replica), Some(link)) =
            (pending, &mirror.replica, mirror.role.link())
        else {
            return Ok(());
        };
        mirror.set_settings(BatchOptions::of(&followed.options));
        let adopted = replica.membership().adopted.clone();
        let is_needed = self.with_duckdb(|pipeline| {
            adopt::is_needed(&pipeline.applier, &followed, adopted.as_deref())
        })?;

        if is_needed {
            tracing::info!("adopting the definition of the writer");
            if !followed.definition.views.is_empty() {
                self.read_functions()?;
            }
            if !self.with_lake_tier(|applier| adopt::run(applier, &link.lake, &followed))? {
                // The lake tier will announce the newer definition.
                let mut membership = replica.membership();
                (membership.followed).take_if(|current| Arc::ptr_eq(current, &followed));
                return Ok(());
            }
            self.with_duckdb(|pipeline| Ok(pipeline.applier.refresh_source_views()))?;
            self.pipeline.evolver = Evolver::default();
            self.report_replaced_tables();
        }

        link.record_stored(StoredDefinition {
            number: followed.definition.number,
            changes: link.definition_changes(),
        });
        let mut membership = replica.membership();
        let current = membership.followed.as_ref();
        if followed.is_final && current.is_some_and(|current| Arc::ptr_eq(current, &followed)) {
            // The hot tier may have followed migrations and commits that the lake must now store.
            link.record_definition_change();
            membership.role = ReplicaRole::Writer;
        }
        membership.adopted = Some(followed);
        Ok(())
    }

    /// Reads DuckDB's functions, with which views are planned. That pauses all mirrors.
    fn read_functions(&mut self) -> ActionResult {
        let _open = self.sessions.upgrade().zip(busy()).ok_or(Abort::Shutdown)?;
        let cx = self.pipeline.applier.context();
        let functions = cx.sink.session().with_writers_paused(Functions::read);
        cx.state.views.set_functions(Arc::new(functions?));
        Ok(())
    }
}
