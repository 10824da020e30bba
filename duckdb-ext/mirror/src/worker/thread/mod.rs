//! Carries out the scheduler's actions and the callers' commands, and publishes the results.

mod standby;

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use maniac_base::{Kind, Version};
use maniac_disk::os::{lower_thread_priority, thread_cpu_time};
use maniac_disk::threads;
use maniac_duckdb_host::busy;
use maniac_duckdb_host::sessions::{Lease, Sessions};
use maniac_model::error::{Error, Result};
use maniac_model::source::{Commit, now_ms};
use maniac_sink::tiered::LoadSource;
use maniac_sink::{Continuity, MaintenanceRequest, MaintenanceStep, Wal};
use parking_lot::Mutex;

use crate::applier::Applier;
use crate::attach::reload;
use crate::evolution::driver::Evolver;
use crate::lake::maintenance;
use crate::mirror::{DesiredState, Mirror, WorkOutcome};
use crate::pipeline::Pipeline;
use crate::read::batch_reader::{BatchReader, NextBatch};
use crate::standby::adopt;
use crate::status::report::{OverdueWork, Retry, RunState, report_tables};
use crate::tiers;
use crate::tiers::lake_tier::InventoryTrigger;
use crate::worker::checkpoints;
use crate::worker::lake_watch::LakeWatch;
use crate::worker::overdue;
use crate::worker::scheduler::{
    Action, LAKE_POLL_INTERVAL, MAX_POLL_INTERVAL, PendingWork, Reaction, Scheduler,
};
use crate::worker::tier_loads::{await_lake, with_load_source};
use crate::worker::turn::{Turn, TurnEnd, Wakeup};

/// While commits accumulate, the worker counts them at most this often, so that a writer does not
/// have to wake it for each one.
const COUNT_INTERVAL: Duration = Duration::from_millis(10);

fn span(mirror: &Mirror) -> tracing::Span {
    tracing::error_span!(
        "mirror",
        mirror = mirror.name.as_str(),
        database = mirror.target.catalog.as_str()
    )
}

/// Publishes the materialized views, and wakes the callers that wait for the mirror.
fn report_views(mirror: &Mirror, applier: &Applier) {
    let views = applier.materialized_views();
    mirror.update(|report| report.materialized_views = views);
}

/// The reason why an action did not complete.
enum Abort {
    /// The process is exiting or the database has closed, so DuckDB must not be called.
    Shutdown,
    /// The worker's turn in a pool has ended.
    Parked(Wakeup),
    Failed(Error),
}

impl From<Error> for Abort {
    fn from(error: Error) -> Abort {
        Abort::Failed(error)
    }
}

type ActionResult<T = ()> = std::result::Result<T, Abort>;

/// Owns a mirror's pipeline, and drives it on a thread of its own or in turns on a pool's threads.
pub(crate) struct Worker {
    sessions: Weak<Sessions>,
    mirror: Arc<Mirror>,
    pipeline: Pipeline,
    scheduler: Scheduler,
    reader: BatchReader,
    lake_watch: LakeWatch,
    wal: Option<Wal>,
    /// The timeline of the source from which the tables were loaded.
    timeline: u64,
    /// Set while the worker runs in a pool, where it ends its turn instead of sleeping.
    turn: Option<Turn>,
    /// The worker has reported a pause, and not yet its end.
    is_paused: bool,
    /// A batch has been applied since the worker was last idle.
    has_idle_work: bool,
    has_panicked: bool,
}

impl Worker {
    /// Publishes the status of a mirror that has just been attached.
    pub(crate) fn new(
        sessions: &Arc<Sessions>,
        mirror: &Arc<Mirror>,
        pipeline: Pipeline,
    ) -> Result<Worker> {
        let applier = &pipeline.applier;
        let connection = applier.connection();
        // This is DuckDB's write-ahead log. The mirror forces checkpoints if it grows too large.
        let wal = Wal::find(connection)?;

        let at = applier.version();
        let state = mirror.initial_state(at);
        // This collects the status of the tables, and returns a function that stores it in a
        // report.
        let update_tables = report_tables(applier);
        let source_views = applier.source_views().list();
        report_views(mirror, applier);
        mirror.update(|report| {
            update_tables(report);
            report.views = source_views;
            report.applied = at;
            report.complete = at;
            report.state = state;
            report.copying = None;
        });

        // An interval of zero disables maintenance, which native tables do not need.
        let interval = applier
            .maintenance_settings()
            .map_or(Duration::ZERO, |settings| settings.every);
        span(mirror).in_scope(|| tracing::info!(version = at.0, "mirror started"));
        Ok(Worker {
            sessions: Arc::downgrade(sessions),
            mirror: mirror.clone(),
            scheduler: Scheduler::new(interval, Instant::now()),
            pipeline,
            reader: BatchReader::default(),
            lake_watch: LakeWatch::default(),
            wal,
            timeline: 0,
            turn: None,
            is_paused: false,
            has_idle_work: false,
            has_panicked: false,
        })
    }

    /// Takes the worker's connection. It must not run until it has been given another.
    pub(crate) fn take_session(&mut self) -> Lease {
        self.pipeline.applier.context().sink.session_mut().take()
    }

    /// Moves a connection to the worker.
    pub(crate) fn give_session(&mut self, session: &mut Lease) {
        let sink = self.pipeline.applier.context().sink;
        let mut session = session.take();
        session.set_activity(self.mirror.activity.get_or_init(Arc::default).clone());
        *sink.session_mut() = session;
    }

    /// Runs until the turn ends. Without a turn, it runs until the mirror stops.
    pub(crate) fn run(&mut self, turn: Option<Turn>) -> TurnEnd {
        let _span = span(&self.mirror).entered();
        self.turn = turn;
        let outcome = threads::catch(|| self.run_until_parked());
        self.has_panicked = outcome.is_err();
        outcome.unwrap_or(TurnEnd::Stopped)
    }

    /// Runs commands and steps, until the worker parks or must end.
    fn run_until_parked(&mut self) -> TurnEnd {
        if self.mirror.role.is_lake_tier() {
            lower_thread_priority();
        }
        loop {
            // A command reports its own errors to its caller, so an error here is a shutdown.
            if self.run_command().is_err() {
                return TurnEnd::Stopped;
            }
            let outcome = match self.mirror.desired_state() {
                DesiredState::Running if !self.is_paused => self.step(),
                // `pause` also ends a pause, once the mirror is to run again.
                DesiredState::Running | DesiredState::Paused => self.pause(),
                DesiredState::Stopped => return TurnEnd::Stopped,
            };
            let outcome = match outcome {
                Err(Abort::Failed(error)) => self.handle_error(&error),
                outcome => outcome,
            };
            match outcome {
                Err(Abort::Parked(wakeup)) => return TurnEnd::Parked(wakeup),
                Err(Abort::Shutdown) => return TurnEnd::Stopped,
                Ok(()) | Err(Abort::Failed(_)) => {}
            }
        }
    }

    /// Runs `work` under the lake's lock, or returns `Shutdown` if DuckDB must not be called any
    /// more.
    fn with_duckdb<T>(&mut self, work: impl FnOnce(&mut Pipeline) -> Result<T>) -> ActionResult<T> {
        let outcome = self
            .mirror
            .with_duckdb(&self.sessions, || work(&mut self.pipeline))?;
        match outcome {
            WorkOutcome::Done(value) => Ok(value),
            WorkOutcome::ShuttingDown => Err(Abort::Shutdown),
        }
    }

    /// Runs work that may load tables. If a hot tier needs a large table from its lake, this waits
    /// for the lake tier outside any transaction, and then repeats the work.
    fn with_lake_tier<T>(&mut self, work: impl Fn(&mut Applier) -> Result<T>) -> ActionResult<T> {
        let mirror = self.mirror.clone();
        let Some((_, lake)) = mirror.tiers() else {
            return self.with_duckdb(|pipeline| work(&mut pipeline.applier));
        };
        let mut attempt = |source| {
            self.with_duckdb(|pipeline| with_load_source(&mut pipeline.applier, source, &work))
        };
        let version = match attempt(LoadSource::AwaitLake) {
            Err(Abort::Failed(Error::LakeBehind(version))) => version,
            outcome => return outcome,
        };
        match await_lake(&mirror, lake, version) {
            Ok(()) => attempt(LoadSource::Lake),
            Err(_) if mirror.desired_state() == DesiredState::Stopped => Err(Abort::Shutdown),
            Err(error) => {
                tracing::warn!(kind = ?error.kind(), "the lake is failing, so a table is loaded into native tables");
                attempt(LoadSource::Store)
            }
        }
    }

    /// Runs the next command of a caller, if there is one, after a check of the lake.
    fn run_command(&mut self) -> ActionResult {
        let Some(command) = self.mirror.next_command() else {
            return Ok(());
        };
        self.lake_watch.expire();
        let mut checked = self.check_role_and_lake();
        if let Err(Abort::Failed(error)) = &checked
            && self.yields_to(error)
        {
            checked = self.follow_lake();
        }
        self.pipeline.lake_error = match checked {
            Err(Abort::Failed(error)) => Some(error),
            _ => None,
        };
        self.with_duckdb(|pipeline| {
            command(pipeline);
            Ok(())
        })?;
        // This also wakes the caller that waits for the command, so it must be the only update.
        let applier = &self.pipeline.applier;
        let views = applier.materialized_views();
        self.mirror.update(|report| {
            report.materialized_views = views;
            report.reloads.clone_from(&applier.state().reloads);
        });
        Ok(())
    }

    /// Compares the worker's state with its lake, before a command.
    fn check_role_and_lake(&mut self) -> ActionResult {
        if self.pipeline.applier.is_standby() {
            return self.follow_lake();
        }
        self.check_lake()?;
        self.check_lease()
    }

    /// Blocks until the mirror is resumed or stopped, or a command arrives.
    fn pause(&mut self) -> ActionResult {
        let mirror = &self.mirror;
        self.is_paused = true;
        self.pipeline.audit.suspend();
        // A worker in a pool gives up its thread instead of sleeping. Only a caller's request wakes
        // it.
        if !mirror.sleep_while_paused() {
            return Err(Abort::Parked(Wakeup::default()));
        }
        if mirror.desired_state() != DesiredState::Paused {
            self.is_paused = false;
            let state = mirror.initial_state(mirror.report().complete);
            mirror.update(|report| {
                report.state = state;
                report.retry = None;
            });
            self.scheduler.poll_at_once();
        }
        Ok(())
    }

    /// Runs one action of the scheduler, and the background work between actions.
    fn step(&mut self) -> ActionResult {
        let mirror = &self.mirror.clone();
        if self.pipeline.applier.is_standby()
            && let Some(replica) = &mirror.replica
        {
            return self.stand_by(replica);
        }
        if let Err(abort) = self.check_lake() {
            // Count a failed check as an attempt, so that waiting callers see its error.
            mirror.begin_attempt();
            return Err(abort);
        }
        self.sync_tiers()?;

        mirror.begin_attempt();
        self.adopt_definition()?;
        self.track_overdue_work()?;
        let version_before = self.pipeline.applier.version();
        let work = self.pending_work();
        let outcome = match self.scheduler.next(mirror.health(), work, Instant::now()) {
            Action::Maintain => self.maintain(),
            Action::Compact => self.compact(),
            Action::Sleep(time) => {
                mirror.sleep_until(Instant::now() + time);
                Ok(())
            }
            Action::Poll { after, timeout } if self.turn.is_none() => self.poll(after, timeout),
            Action::Poll { after, timeout } => self.poll_in_turn(after, timeout, work),
        };

        self.pipeline
            .evolver
            .discard_obsolete_shadow(&self.pipeline.applier);
        match outcome {
            // The commits that the mirror needs are gone, or cost more to download than a reload.
            Err(Abort::Failed(Error::HistoryPruned(_))) => self.reload()?,
            // An evolution advances by one step between two batches.
            Ok(()) if Evolver::is_due(&self.pipeline.applier) => self.evolve()?,
            outcome => outcome?,
        }

        let applier = &self.pipeline.applier;
        // Only a batch can have made a checkpoint overdue.
        if let Some(wal) = &self.wal
            && applier.version() != version_before
            && let Err(error) = checkpoints::run_if_overdue(
                &self.sessions,
                mirror,
                &applier.connection().session,
                wal,
            )
        {
            tracing::warn!(kind = ?error.kind(), "DuckDB checkpoint failed");
            mirror.update(|report| report.record_error(&error));
        }
        Ok(())
    }

    fn pending_work(&self) -> PendingWork {
        let applier = &self.pipeline.applier;
        let flush_in = self
            .mirror
            .role
            .lake_tier_link()
            .map(|link| link.until_flush());
        let timers = [applier.next_refresh(), self.pipeline.audit.next_due()];
        PendingWork {
            flush_in,
            refresh_in: timers.into_iter().flatten().min(),
            has_evolution_step: Evolver::is_due(applier),
            needs_compaction: applier.lake().is_some_and(|lake| lake.needs_compaction()),
        }
    }

    /// Checks the lake if that is due. Returns true if the mirror has resumed from another state.
    fn check_lake(&mut self) -> ActionResult<bool> {
        let Worker {
            mirror,
            sessions,
            pipeline,
            lake_watch,
            ..
        } = self;
        let has_failed = pipeline
            .applier
            .connection()
            .with_continuity(|continuity| continuity.has_failed());
        // A standby has no commits in its lake.
        if pipeline.applier.is_standby() {
            return Ok(false);
        }
        // Only a mirror in a lake has a continuity to check.
        let Some(has_failed) = has_failed else {
            return Ok(false);
        };
        if !has_failed && !lake_watch.is_due() {
            return Ok(false);
        }
        let checked = mirror.with_duckdb(sessions, || lake_watch.check(pipeline))?;
        let WorkOutcome::Done(discontinuity) = checked else {
            return Err(Abort::Shutdown);
        };
        let Some(reason) = discontinuity else {
            return Ok(false);
        };

        // The repair pauses other mirrors, so it must not run under `with_duckdb`'s work guard.
        {
            let _lake = mirror.lake_lock.as_deref().map(Mutex::lock);
            // Keep the database open, and delay the exit of the process, until the repair has
            // ended.
            let _open = sessions.upgrade().zip(busy()).ok_or(Abort::Shutdown)?;
            let _watch = mirror.watch_for_stalls();
            lake_watch.repair(pipeline, mirror, reason)?;
        }

        // The mirror may have gone back to an earlier version, so forget the estimates and the
        // version seen.
        self.reader = BatchReader::default();
        self.scheduler.poll_at_once();
        self.report_replaced_tables();
        if !self.is_paused {
            self.mirror
                .update(|report| report.record_success(RunState::CatchingUp));
        }
        Ok(true)
    }

    /// Reports an error, and then waits, retries or gives up as the scheduler decides.
    fn handle_error(&mut self, error: &Error) -> ActionResult {
        self.pipeline.audit.suspend();
        // The error may have been that of the connection to a lake's catalog, during a commit.
        if matches!(error, Error::Database { .. }) {
            self.pipeline
                .applier
                .connection()
                .with_continuity(Continuity::mark_in_doubt);
        }

        // A catalog that has gone back can cause any error, even one that looks like a takeover.
        // So check the lake before giving up, and continue if that has repaired the mirror.
        self.lake_watch.expire();
        let discontinuity = self
            .pipeline
            .applier
            .connection()
            .with_continuity(|continuity| continuity.discontinuity());
        if (error.is_final() || discontinuity.flatten().is_some())
            && matches!(self.check_lake(), Ok(true))
        {
            return Ok(());
        }
        if self.yields_to(error) {
            return Ok(());
        }

        let mirror = &self.mirror.clone();
        let failures = self.mirror.health().failures + 1;
        let reaction = self
            .scheduler
            .on_error(error, failures, mirror.has_request());
        tracing::warn!(kind = ?error.kind(), failures, ?reaction, "the mirror could not advance");
        // Log the stop only once, and not for each retry.
        let has_stopped = match reaction {
            Reaction::AwaitCommit(_) => !mirror.health().is_stuck,
            Reaction::RetryAfter(_) => failures == crate::status::report::TOLERATED_FAILURES,
            Reaction::GiveUp => true,
            Reaction::RetryNow => false,
        };
        if has_stopped {
            let is_retried = !matches!(reaction, Reaction::GiveUp);
            tracing::error!(
                reason = error.without_values(),
                is_retried,
                "the mirror has stopped"
            );
        }

        match reaction {
            Reaction::AwaitCommit(seen) => {
                // The worker cannot become idle before that commit.
                self.has_idle_work = false;
                mirror.update(|report| {
                    report.retry = None;
                    // The same unreadable commit counts as one error, however often it is read.
                    if report.stuck.replace(seen).is_none() {
                        report.errors += 1;
                    }
                    report.state = RunState::Error;
                    report.set_last_error(error);
                });
            }
            Reaction::RetryNow => {}
            Reaction::GiveUp => mirror.give_up(|report| report.record_failure(error, None)),
            Reaction::RetryAfter(delay) => {
                let retry = Retry {
                    failures,
                    at_ms: now_ms() + delay.as_millis() as i64,
                };
                mirror.update(|report| report.record_failure(error, Some(retry)));
                if self.turn.is_some() {
                    return Err(Abort::Parked(Wakeup::at(Instant::now() + delay)));
                }
                mirror.sleep_until(Instant::now() + delay);
            }
        }
        Ok(())
    }

    /// Polls if there is something to do, and otherwise ends the turn.
    fn poll_in_turn(
        &mut self,
        after: Version,
        timeout: Duration,
        work: PendingWork,
    ) -> ActionResult {
        let now = Instant::now();
        let at = if timeout.is_zero() {
            Some(now)
        } else {
            self.scheduler.next_timer(work, self.has_idle_work, now)
        };
        let wakeup = Wakeup {
            at,
            after: Some(after),
        };
        let linger = self.scheduler.linger(now);
        // `next_poll` returns the events to wait for if the turn should end.
        if let Some(turn) = &mut self.turn
            && let Some(wakeup) = turn.next_poll(&self.mirror, wakeup, linger)?
        {
            return Err(Abort::Parked(wakeup));
        }
        self.poll(after, Duration::ZERO)
    }

    /// Waits for commits and applies at most one batch.
    fn poll(&mut self, after: Version, timeout: Duration) -> ActionResult {
        let mirror = &self.mirror.clone();
        let applier = &self.pipeline.applier;
        // A request, rows to move between tiers, or the writer's definition end the wait early.
        let head = mirror.source.wait(after, timeout, &|| {
            mirror.has_request()
                || tiers::has_tier_move(applier)
                || adopt::pending(applier).is_some()
        })?;
        if mirror.has_request() {
            return Ok(());
        }

        // Let more commits accumulate until the batch interval has passed.
        let state = mirror.health().state;
        // A failed batch has waited for its retry delay instead of a fixed interval.
        let interval = match mirror.batch_interval() {
            Some(interval) if mirror.health().failures == 0 => Some(interval),
            _ => None,
        };
        if let Some(deadline) = self
            .scheduler
            .batch_deadline(state, interval, Instant::now())
        {
            // Evolutions and moves between tiers use the time until the next batch.
            if (Evolver::is_due(applier) || tiers::has_tier_move(applier)) && !mirror.is_urgent() {
                return Ok(());
            }
            // So does overdue work, for which an attach may be waiting.
            if self.pipeline.overdue_work.is_some() && !mirror.is_urgent() {
                mirror.sleep_unless_urgent(Instant::now() + COUNT_INTERVAL);
                return self.prepare_tables();
            }
            // Return now and then during a long interval, so that the lake is still checked and
            // maintained.
            let until = deadline.min(Instant::now() + MAX_POLL_INTERVAL);
            let is_due = self.accumulate_commits(until)? || until == deadline;
            if !is_due || mirror.has_request() {
                return Ok(());
            }
        }

        // Resolve a transaction that may have committed, run the due refreshes, and repair drift.
        self.prepare_tables()?;
        // Read the batch. It is useless if the source has changed its timeline meanwhile.
        let batch = self.reader.read(
            &self.pipeline.applier,
            mirror.settings().batch_size,
            state == RunState::CatchingUp,
        );
        if mirror.source.timeline() != self.timeline {
            return self.reload();
        }
        // Nothing up to `head` can be read, so the next poll waits for a later commit.
        if matches!(batch, Err(Error::Unreadable { .. })) {
            self.scheduler.record_seen(head);
        }
        let NextBatch { commits, has_more } = batch?;
        if commits.is_empty() {
            self.idle(head)
        } else {
            self.apply(&commits, has_more, head)
        }
    }

    /// Waits for more commits until the deadline passes, the batch is full, or a caller is waiting.
    /// Returns false in the first case.
    fn accumulate_commits(&self, deadline: Instant) -> ActionResult<bool> {
        let mirror = &self.mirror.clone();
        let mut seen = self.pipeline.applier.version();
        // This counts the versions of the whole store, so commits of other branches fill the batch
        // too.
        let full = Version(seen.0.saturating_add(mirror.settings().batch_size as u64));
        let has_waiter = || mirror.has_request() || mirror.is_urgent();
        let must_yield = || self.turn.as_ref().is_some_and(Turn::is_contended);
        loop {
            let timeout = deadline.saturating_duration_since(Instant::now());
            seen = mirror
                .source
                .wait(seen, timeout, &|| has_waiter() || must_yield())?;
            // Another worker needs the thread, so spend the rest of the interval parked.
            if seen < full && !has_waiter() && must_yield() {
                return Err(Abort::Parked(Wakeup::at(deadline)));
            }
            if seen < full {
                let pause = COUNT_INTERVAL.max(timeout / 20);
                mirror.sleep_unless_urgent(deadline.min(Instant::now() + pause));
            }
            if seen >= full || Instant::now() >= deadline || has_waiter() {
                return Ok(seen >= full || has_waiter());
            }
        }
    }

    /// Resolves an in-doubt transaction, runs the refreshes that are due, and repairs drift.
    fn prepare_tables(&mut self) -> ActionResult {
        self.with_duckdb(|pipeline| pipeline.applier.reconcile())?;
        if self.pipeline.applier.next_refresh() == Some(Duration::ZERO) {
            self.with_duckdb(|pipeline| pipeline.applier.refresh())?;
            let source_views = self.pipeline.applier.source_views().list();
            self.mirror.update(|report| report.views = source_views);
            self.mirror.update(report_tables(&self.pipeline.applier));
            report_views(&self.mirror, &self.pipeline.applier);
        }

        let mut repaired = self.with_duckdb(|pipeline| pipeline.applier.repair_drift())?;
        if self.pipeline.audit.next_due() == Some(Duration::ZERO) {
            let is_repaired =
                self.with_duckdb(|Pipeline { audit, applier, .. }| audit.step(applier))?;
            repaired += u64::from(is_repaired);
        }
        if repaired > 0 {
            let update_tables = report_tables(&self.pipeline.applier);
            self.mirror.update(|report| {
                report.repaired += repaired;
                update_tables(report);
            });
        }
        Ok(())
    }

    /// Schedules the work that earlier processes have left, once the mirror has caught up, and
    /// reports what remains of it. The ordinary steps do the work.
    fn track_overdue_work(&mut self) -> ActionResult {
        let Some(reported) = self.pipeline.overdue_work else {
            return Ok(());
        };
        if reported == OverdueWork::CatchUp {
            if self.mirror.health().state != RunState::Streaming {
                return Ok(());
            }
            let age = self.with_duckdb(|pipeline| overdue::schedule(&mut pipeline.applier))?;
            self.scheduler.backdate_maintenance(age, Instant::now());
        }

        let remaining = if self.scheduler.is_maintenance_due(Instant::now()) {
            Some(OverdueWork::Maintenance)
        } else {
            overdue::remaining(&self.pipeline)
        };
        self.pipeline.overdue_work = remaining;
        self.mirror.update(|report| report.overdue_work = remaining);
        Ok(())
    }

    /// Reports that nothing is pending up to `head`. In an idle mirror, also builds indexes until
    /// the next commit.
    fn idle(&mut self, head: Version) -> ActionResult {
        let mirror = &self.mirror.clone();
        self.scheduler.record_seen(head);
        mirror.update(|report| {
            report.complete = report.complete.max(head);
            report.record_success(RunState::Streaming);
        });
        if self.scheduler.is_idle(Instant::now()) {
            self.has_idle_work = false;
            // A request or a new commit cancels the building of an index.
            let has_work =
                || mirror.has_request() || !mirror.source.head().is_ok_and(|newest| newest <= head);
            let wal = self.wal.clone();
            self.with_duckdb(|pipeline| {
                pipeline.applier.build_indexes(&has_work);
                checkpoints::persist_indexes(&pipeline.applier, wal.as_ref());
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Applies a batch, or a prefix of it, and publishes the result in the mirror's report.
    fn apply(&mut self, commits: &[Commit], has_more: bool, head: Version) -> ActionResult {
        let mirror = &self.mirror.clone();
        let start = Instant::now();
        let cpu_before = thread_cpu_time();
        // A hot tier that needs a large table from its lake waits for the lake tier, and tries
        // again.
        let outcome = self.with_lake_tier(|applier| applier.apply(commits));
        self.scheduler
            .record_batch(start, thread_cpu_time().saturating_sub(cpu_before));
        // Reading the batch again, row by row, lets the mirror stop exactly before the transaction
        // that has introduced a bad value.
        if let Err(Abort::Failed(error)) = &outcome
            && self.reader.should_reread(commits, error)
        {
            tracing::debug!(kind = ?error.kind(), "rereading the batch to find the failing transaction");
            return Ok(());
        }

        let (count, stats) = outcome?;
        self.has_idle_work = true;
        let has_more = has_more || count < commits.len();
        let commits = &commits[..count];
        let last = commits.last().map_or(Version(0), |commit| commit.version);
        tracing::trace!(
            version = last.0,
            commits = count,
            rows = stats.rows,
            "batch applied"
        );
        if !has_more {
            self.scheduler.record_seen(head.max(last));
        }

        // Update the translations of the source's views.
        if stats.altered || commits.iter().any(|commit| commit.schema.is_some()) {
            self.pipeline.applier.context().source_views.invalidate();
        }
        // This is true if the new values change how a view is translated, as a timestamp in another
        // format can.
        let has_new_formats = self
            .pipeline
            .applier
            .context()
            .source_views
            .observe(commits);
        // Source views wait for the end of a backlog, unless their columns have changed.
        let source_views = if !has_more || has_new_formats || stats.widened + stats.rejected > 0 {
            self.with_duckdb(|pipeline| Ok(pipeline.applier.refresh_source_views()))?
        } else {
            None
        };

        // Wake the lake tier if this batch makes a flush due.
        if let Some((link, lake)) = mirror.tiers()
            && link.record_batch(last, stats.rows)
            && mirror.is_writer()
        {
            lake.expedite(last);
        }

        let update_tables = (stats.altered || source_views.is_some())
            .then(|| report_tables(&self.pipeline.applier));
        let views = self.pipeline.applier.materialized_views();
        mirror.update(|report| {
            report.materialized_views = views;
            if let Some(update_tables) = update_tables {
                update_tables(report);
            }
            if let Some(views) = source_views {
                report.views = views;
            }
            report.applied = last;
            // With nothing left to read, the mirror is complete up to the head, which may be
            // another branch's commit.
            report.complete = if has_more { last } else { head.max(last) };
            report.record_batch(
                commits.iter().map(|commit| commit.transactions).sum(),
                stats,
            );
            report.record_success(if has_more {
                RunState::CatchingUp
            } else {
                RunState::Streaming
            });
        });
        Ok(())
    }

    /// Synchronizes this tier with the other one. A failure is reported, and batches continue.
    fn sync_tiers(&mut self) -> ActionResult {
        let mirror = &self.mirror.clone();
        if mirror.role.link().is_none() {
            return Ok(());
        }

        let is_lake_tier = mirror.role.is_lake_tier();
        match self.with_duckdb(|pipeline| Ok(pipeline.sync_tiers()))? {
            Ok(()) if is_lake_tier => {
                // The tier may have adopted a mapping, which reloads its table.
                let reloads = &self.pipeline.applier.state().reloads;
                mirror.update(|report| report.reloads.clone_from(reloads));
                // Wake the hot tier, so that it reads the new inventory.
                mirror.source.interrupt();
            }
            Ok(()) => {}
            Err(error @ Error::Fenced(_)) if self.lake_replica().is_some() => {
                return Err(error.into());
            }
            Err(error) => {
                tracing::warn!(kind = ?error.kind(), "tier synchronization failed");
                mirror.update(|report| report.record_error(&error));
                // A lake tier pauses, so that a persistent failure does not make it spin.
                if is_lake_tier {
                    mirror.sleep_until(Instant::now() + LAKE_POLL_INTERVAL);
                }
            }
        }
        Ok(())
    }

    /// Runs one step of an evolution, and reports the new tables and views after a swap.
    fn evolve(&mut self) -> ActionResult {
        let views_after_swap = self.with_duckdb(|pipeline| {
            let has_swapped = pipeline.evolver.step(&mut pipeline.applier)?;
            if !has_swapped {
                return Ok(None);
            }
            Ok(Some(pipeline.applier.refresh_source_views()))
        })?;
        let Some(source_views) = views_after_swap else {
            return Ok(());
        };
        let update_tables = report_tables(&self.pipeline.applier);
        self.mirror.update(|report| {
            update_tables(report);
            report.views = source_views.unwrap_or_default();
        });
        report_views(&self.mirror, &self.pipeline.applier);
        Ok(())
    }

    /// Reloads all tables, because the store has pruned the commits that the mirror needs next.
    fn reload(&mut self) -> ActionResult {
        tracing::info!("the source has pruned commits that the mirror has not applied");
        let timeline = self.mirror.source.timeline();
        let applier = &self.pipeline.applier;
        // A reload would leave a gap in the histories, so first try to download the commits.
        if timeline == self.timeline
            && applier.state().mapper.has_histories()
            && !applier.source().is_cached(applier.version())
        {
            applier.source().fetch_history()?;
            if applier.source().is_cached(applier.version()) {
                return Ok(());
            }
        }

        self.with_lake_tier(reload::catch_up)?;
        self.report_replaced_tables();
        self.timeline = timeline;
        self.mirror.update(|report| {
            report.timeline = timeline;
            report.complete = report.applied;
        });
        self.scheduler.poll_at_once();
        Ok(())
    }

    /// Publishes the tables, the views and the version after they have been replaced.
    fn report_replaced_tables(&self) {
        let applier = &self.pipeline.applier;
        report_views(&self.mirror, applier);
        let version = applier.version();
        let update_tables = report_tables(applier);
        self.mirror.update(|report| {
            report.views = applier.source_views().list();
            update_tables(report);
            report.applied = version;
            report.complete = report.complete.max(version);
        });
    }

    /// Runs scheduled maintenance. After a transient failure, batches continue until the next run.
    fn maintain(&mut self) -> ActionResult {
        let Some(lake) = self.pipeline.applier.lake() else {
            return Ok(());
        };
        let request = lake.due_maintenance();
        let outcome = self.with_duckdb(|pipeline| {
            // Publish the inventory even if the maintenance has failed.
            let maintained = pipeline.maintain(&request);
            let published = pipeline.publish_inventory(InventoryTrigger::Maintenance);
            Ok(maintained.and(published))
        })?;

        let next_in = self.scheduler.record_maintenance(Instant::now());
        match outcome {
            Ok(()) => self.mirror.update(|report| {
                report.record_maintenance(&request);
                report.maintenance_retry_ms = None;
            }),
            // An error that needs the user, such as a takeover, stops the batches too.
            Err(error) if error.is_final() => return Err(error.into()),
            // An interrupt, as at the exit of the process, is no failure of the maintenance.
            Err(error) if error.kind() == Kind::Interrupted => return Err(error.into()),
            Err(error) => {
                tracing::error!(kind = ?error.kind(), "scheduled maintenance failed");
                self.mirror.update(|report| {
                    report.record_error(&error);
                    report.maintenance_retry_ms = Some(now_ms() + next_in.as_millis() as i64);
                });
            }
        }
        Ok(())
    }

    /// Compacts small files between two scheduled runs of maintenance.
    fn compact(&mut self) -> ActionResult {
        let request = MaintenanceRequest {
            steps: vec![MaintenanceStep::Rewrite, MaintenanceStep::Merge],
            dry_run: false,
            older_than: None,
        };
        match self.with_duckdb(|pipeline| Ok(maintenance::run(&mut pipeline.applier, &request)))? {
            Ok(_) => {}
            Err(error) if error.is_final() => return Err(error.into()),
            // The next scheduled run repeats these steps, and reports their failure.
            Err(error) => {
                tracing::warn!(kind = ?error.kind(), "a compaction between batches failed");
                self.scheduler.record_failed_compaction();
            }
        }
        Ok(())
    }

    /// Detaches, and moves the connection to `returned` if it belongs to a pool. If the process is
    /// exiting, DuckDB must not be called, and a connection of the worker's own leaks.
    pub(crate) fn finish(self, returned: Option<&mut Lease>) {
        let Worker {
            sessions,
            mirror,
            mut pipeline,
            mut has_panicked,
            ..
        } = self;
        let _span = span(&mirror).entered();
        let lake = mirror.lake_lock.as_deref().map(Mutex::lock);
        let sessions = sessions.upgrade();
        // Both guards are `None` if the process is exiting, and `work` also if the database has
        // closed.
        let may_call = busy();
        let work = sessions.as_ref().and_then(|sessions| sessions.work());

        if work.is_some() && !has_panicked {
            let _watch = mirror.watch_for_stalls();
            match threads::catch(|| pipeline.detach()) {
                Ok(Ok(())) => {}
                Ok(Err(error)) => mirror.update(|report| report.set_last_error(&error)),
                Err(_) => has_panicked = true,
            }
        }
        if has_panicked && may_call.is_some() {
            // The next user of the connection must not inherit a transaction, so roll back. Ignore
            // a failure, because there may be no transaction.
            drop(pipeline.applier.connection().session.run("ROLLBACK"));
        }

        if let Some(returned) = returned {
            *returned = pipeline.applier.context().sink.session_mut().take();
        }
        match may_call {
            Some(_busy) => has_panicked |= threads::catch(|| drop(pipeline)).is_err(),
            None => std::mem::forget(pipeline),
        }
        drop(work);
        drop(lake);
        if let Some(replica) = &mirror.replica
            && mirror.target.is_lake()
        {
            replica.leave();
        }

        mirror.update(|report| {
            report.state = RunState::Detached;
            if has_panicked {
                report.record_error(&Error::source(
                    "the mirror's thread panicked; this is a defect",
                ));
            }
        });
    }
}
