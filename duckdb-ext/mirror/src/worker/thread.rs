//! Carries out the scheduler's actions and the callers' commands, and publishes the results.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use maniac_base::Version;
use maniac_disk::os::{ReopenGuard, lower_thread_priority, thread_cpu_time};
use maniac_host::busy;
use maniac_host::sessions::Sessions;
use maniac_model::error::{Error, Result};
use maniac_model::source::{Commit, now_ms};
use maniac_sink::Wal;
use parking_lot::Mutex;

use crate::apply::applier::Applier;
use crate::bootstrap::reload;
use crate::migration::driver::Migration;
use crate::mirror::{DesiredState, Mirror, TierRole};
use crate::pipeline::Pipeline;
use crate::report::{Retry, State, report_tables};
use crate::tiers;
use crate::tiers::lake_tier::InventoryTrigger;
use crate::worker::batch_reader::BatchReader;
use crate::worker::checkpoints;
use crate::worker::scheduler::{Action, LAKE_POLL_INTERVAL, PendingWork, Reaction, Scheduler};

/// While commits accumulate, the worker counts them at this interval, so that a writer does not
/// have to wake it for each one.
const COUNT_INTERVAL: Duration = Duration::from_millis(10);

/// Starts the worker thread of a mirror that has just been attached.
///
/// # Errors
/// Fails if DuckDB cannot be queried for the database's file, or if the thread cannot be spawned.
pub fn start(sessions: &Arc<Sessions>, mirror: &Arc<Mirror>, pipeline: Pipeline) -> Result<()> {
    let applier = &pipeline.applier;
    let connection = applier.connection();
    let wal = Wal::find(connection)?;
    mirror.activity.get_or_init(|| connection.session.activity().clone());
    let guard = connection.target.file(&connection.session)?.and_then(|path| ReopenGuard::new(path.as_ref()));
    let at = applier.version();
    let state = mirror.initial_state(at);
    let (tables, direct_writes) = (report_tables(applier), applier.sink().capabilities().direct_writes.clone());
    let source_views = applier.source_views().list();
    report_views(mirror, applier);
    mirror.update(|report| {
        tables(report);
        report.views = source_views;
        report.direct_writes = direct_writes;
        report.applied = at;
        report.complete = at;
        report.state = state;
        report.copying = None;
    });
    let interval = applier.maintenance_settings().map_or(Duration::ZERO, |settings| settings.every);
    let scheduler = Scheduler::new(interval, mirror.target.keeps_snapshots(), Instant::now());
    let (sessions, shared) = (Arc::downgrade(sessions), mirror.clone());
    let thread = std::thread::Builder::new()
        .name(format!("maniac {}", mirror.name))
        .spawn(move || {
            let _span =
                tracing::error_span!("mirror", mirror = shared.name, database = shared.target.catalog).entered();
            tracing::info!(version = at.0, "mirror started");
            let reader = BatchReader::default();
            let worker = Worker { sessions, mirror: &shared, pipeline, scheduler, reader, wal };
            let outcome = catch_unwind(AssertUnwindSafe(|| worker.run()));
            drop(guard);
            shared.update(|report| {
                report.state = State::Detached;
                if outcome.is_err() {
                    tracing::error!("the mirror's thread panicked");
                    report.record_error(&Error::source("the mirror's thread panicked; this is a defect"));
                }
            });
        })
        .map_err(|error| Error::input(format!("cannot start a thread: {error}")))?;
    mirror.set_thread(thread);
    Ok(())
}

/// Publishes the materialized views, and wakes the callers that wait for the mirror.
fn report_views(mirror: &Mirror, applier: &Applier) {
    let views = applier.materialized_views();
    mirror.update(|report| report.maintained_views = views);
}

/// The reason why an action did not complete.
enum Abort {
    /// The process is exiting or the database has closed, so DuckDB must not be called.
    Shutdown,
    Failed(Error),
}

impl From<Error> for Abort {
    fn from(error: Error) -> Abort {
        Abort::Failed(error)
    }
}

type ActionResult<T = ()> = std::result::Result<T, Abort>;

struct Worker<'a> {
    sessions: Weak<Sessions>,
    mirror: &'a Mirror,
    pipeline: Pipeline,
    scheduler: Scheduler,
    reader: BatchReader,
    wal: Option<Wal>,
}

impl Worker<'_> {
    fn run(mut self) {
        if self.mirror.lake_tier_link().is_some() {
            lower_thread_priority();
        }
        loop {
            let outcome = match self.run_command().map(|()| self.mirror.desired_state()) {
                Ok(DesiredState::Running) => self.step(),
                Ok(DesiredState::Paused) => {
                    self.pause();
                    continue;
                }
                Ok(DesiredState::Stopped) | Err(_) => break,
            };
            match outcome {
                Ok(()) => {}
                Err(Abort::Failed(error)) => self.handle_error(&error),
                Err(Abort::Shutdown) => break,
            }
        }
        self.detach();
    }

    fn with_duckdb<T>(&mut self, work: impl FnOnce(&mut Pipeline) -> Result<T>) -> ActionResult<T> {
        self.mirror.with_duckdb(&self.sessions, || work(&mut self.pipeline))?.continue_value().ok_or(Abort::Shutdown)
    }

    fn run_command(&mut self) -> ActionResult {
        let Some(command) = self.mirror.next_command() else { return Ok(()) };
        self.with_duckdb(|pipeline| {
            command(pipeline);
            Ok(())
        })?;
        // This also wakes the caller that waits for the command.
        report_views(self.mirror, &self.pipeline.applier);
        Ok(())
    }

    /// Blocks until the mirror is resumed or stopped, or a command arrives.
    fn pause(&mut self) {
        let mirror = self.mirror;
        mirror.sleep_while_paused();
        if mirror.desired_state() != DesiredState::Paused {
            let state = mirror.initial_state(mirror.report().complete);
            mirror.update(|report| {
                report.state = state;
                report.retry = None;
            });
            self.scheduler.poll_at_once();
        }
    }

    /// Runs one action of the scheduler, and the background work between actions.
    fn step(&mut self) -> ActionResult {
        let mirror = self.mirror;
        self.sync_tiers()?;
        mirror.begin_attempt();
        let before = self.pipeline.applier.version();
        let work = PendingWork {
            flush_in: mirror.lake_tier_link().map(|link| link.until_flush()),
            refresh_in: self.pipeline.applier.next_refresh(),
            has_migration_step: Migration::is_due(&self.pipeline.applier),
        };
        let outcome = match self.scheduler.next(mirror.health(), work, Instant::now()) {
            Action::Maintain => self.maintain(),
            Action::Sleep(time) => {
                mirror.sleep_until(Instant::now() + time);
                Ok(())
            }
            Action::Poll { after, timeout } => self.poll(after, timeout),
        };
        self.pipeline.migration.discard_obsolete_shadow(&self.pipeline.applier);
        match outcome {
            Err(Abort::Failed(Error::HistoryPruned(_))) => self.reload()?,
            Ok(()) if Migration::is_due(&self.pipeline.applier) => self.migrate()?,
            outcome => outcome?,
        }
        let applier = &self.pipeline.applier;
        if let Some(wal) = self.wal.as_ref().filter(|_| applier.version() != before)
            && let Err(error) = checkpoints::run_if_overdue(&self.sessions, mirror, &applier.connection().session, wal)
        {
            tracing::warn!(kind = ?error.kind(), "DuckDB checkpoint failed");
            mirror.update(|report| report.record_error(&error));
        }
        Ok(())
    }

    fn handle_error(&mut self, error: &Error) {
        let (mirror, failures) = (self.mirror, self.mirror.health().failures + 1);
        let reaction = self.scheduler.on_error(error, failures, mirror.has_request());
        tracing::warn!(kind = ?error.kind(), failures, ?reaction, "the mirror could not advance");
        match reaction {
            Reaction::AwaitCommit(seen) => mirror.update(|report| {
                report.retry = None;
                if report.stuck.replace(seen).is_none() {
                    report.errors += 1;
                }
                report.state = State::Error;
                report.set_last_error(error);
            }),
            Reaction::RetryNow => {}
            Reaction::GiveUp => mirror.give_up(|report| report.record_failure(error, None)),
            Reaction::RetryAfter(delay) => {
                let retry = Retry { failures, at_ms: now_ms() + delay.as_millis() as i64 };
                mirror.update(|report| report.record_failure(error, Some(retry)));
                mirror.sleep_until(Instant::now() + delay);
            }
        }
    }

    /// Waits for commits and applies at most one batch.
    fn poll(&mut self, after: Version, timeout: Duration) -> ActionResult {
        let (mirror, applier) = (self.mirror, &self.pipeline.applier);
        let head = mirror.source.wait(after, timeout, &|| mirror.has_request() || tiers::has_move(applier))?;
        if mirror.has_request() {
            return Ok(());
        }
        let state = mirror.health().state;
        if let Some(deadline) = self.scheduler.batch_deadline(state, mirror.settings().batch_timeout, Instant::now()) {
            // Migrations and moves between tiers use the time until the next batch.
            if (Migration::is_due(applier) || tiers::has_move(applier)) && !mirror.is_urgent() {
                return Ok(());
            }
            self.accumulate_commits(deadline)?;
            if mirror.has_request() {
                return Ok(());
            }
        }
        self.prepare_tables()?;
        let batch = self.reader.read(&self.pipeline.applier, mirror.settings().batch_size, state == State::CatchingUp);
        if matches!(batch, Err(Error::Unreadable { .. })) {
            self.scheduler.record_seen(head);
        }
        let (commits, has_more) = batch?;
        if commits.is_empty() { self.idle(head) } else { self.apply(&commits, has_more, head) }
    }

    /// Waits for more commits until the deadline passes, the batch is full, or a caller is waiting.
    fn accumulate_commits(&self, deadline: Instant) -> Result<()> {
        let (mirror, mut seen) = (self.mirror, self.pipeline.applier.version());
        let full = Version(seen.0.saturating_add(mirror.settings().batch_size as u64));
        let has_waiter = || mirror.has_request() || mirror.is_urgent();
        loop {
            seen = mirror.source.wait(seen, deadline.saturating_duration_since(Instant::now()), &has_waiter)?;
            if seen < full {
                mirror.sleep_unless_urgent(deadline.min(Instant::now() + COUNT_INTERVAL));
            }
            if seen >= full || Instant::now() >= deadline || has_waiter() {
                return Ok(());
            }
        }
    }

    /// Resolves an in-doubt transaction, runs the refreshes that are due, and repairs drift.
    fn prepare_tables(&mut self) -> ActionResult {
        self.with_duckdb(|pipeline| pipeline.applier.reconcile())?;
        if self.pipeline.applier.next_refresh() == Some(Duration::ZERO) {
            self.with_duckdb(|pipeline| pipeline.applier.refresh())?;
            self.mirror.update(report_tables(&self.pipeline.applier));
            report_views(self.mirror, &self.pipeline.applier);
        }
        let repaired = self.with_duckdb(|pipeline| pipeline.applier.repair_drift())?;
        if repaired > 0 {
            let tables = report_tables(&self.pipeline.applier);
            self.mirror.update(|report| {
                report.repaired += repaired;
                tables(report);
            });
        }
        Ok(())
    }

    /// Reports that nothing is pending up to `head`. In an idle mirror, also writes the applied
    /// version (the watermark) to the state row, and builds indexes until the next commit.
    fn idle(&mut self, head: Version) -> ActionResult {
        let mirror = self.mirror;
        self.scheduler.record_seen(head);
        let report_complete = || {
            mirror.update(|report| {
                report.complete = report.complete.max(head);
                report.record_success(State::Streaming);
            });
        };
        // Callers need not wait for the watermark, unless writing it may be what failed before.
        let is_retry = mirror.health().failures > 0;
        if !is_retry {
            report_complete();
        }
        let is_pending = self.pipeline.applier.sink().maintenance().is_some_and(|sink| sink.has_pending_watermark());
        if is_pending && self.scheduler.is_idle(Instant::now()) {
            self.with_duckdb(|pipeline| pipeline.applier.persist_watermark())?;
        }
        if is_retry {
            report_complete();
        }
        if self.scheduler.is_idle(Instant::now()) {
            let has_work = || mirror.has_request() || !mirror.source.head().is_ok_and(|newest| newest <= head);
            self.with_duckdb(|pipeline| {
                pipeline.applier.build_indexes(&has_work);
                Ok(())
            })?;
        }
        Ok(())
    }

    fn apply(&mut self, commits: &[Commit], has_more: bool, head: Version) -> ActionResult {
        let (mirror, start, cpu_before) = (self.mirror, Instant::now(), thread_cpu_time());
        let outcome = self.with_duckdb(|pipeline| pipeline.applier.apply(commits));
        self.scheduler.record_batch(start, thread_cpu_time().saturating_sub(cpu_before));
        if let Err(Abort::Failed(error)) = &outcome
            && self.reader.should_reread(commits, error)
        {
            tracing::debug!(kind = ?error.kind(), "rereading the batch to find the failing transaction");
            return Ok(());
        }
        let (count, stats) = outcome?;
        let (has_more, commits) = (has_more || count < commits.len(), &commits[..count]);
        let (last, time_ms) = commits.last().map_or((Version(0), 0), |commit| (commit.version, commit.time_ms));
        tracing::trace!(version = last.0, commits = count, rows = stats.rows, "batch applied");
        if !has_more {
            self.scheduler.record_seen(head.max(last));
        }
        if stats.altered || commits.iter().any(|commit| commit.schema.is_some()) {
            self.pipeline.applier.context().source_views.invalidate();
        }
        // Source views wait for the end of a backlog, unless their column types have changed.
        let source_views = match !has_more || stats.widened > 0 {
            true => self.with_duckdb(|pipeline| Ok(pipeline.applier.refresh_source_views()))?,
            false => None,
        };
        if let Some((_, lake)) = mirror.tiers().filter(|(link, _)| link.record_batch(last, stats.rows)) {
            lake.expedite(last);
        }
        let tables = stats.altered.then(|| report_tables(&self.pipeline.applier));
        if stats.altered {
            report_views(mirror, &self.pipeline.applier);
        }
        mirror.update(|report| {
            if let Some(tables) = tables {
                tables(report);
            }
            if let Some(views) = source_views {
                report.views = views;
            }
            report.applied = last;
            report.applied_time_ms = time_ms;
            report.complete = if has_more { last } else { head.max(last) };
            report.record_batch(commits.iter().map(|commit| commit.transactions).sum(), stats);
            report.record_success(if has_more { State::CatchingUp } else { State::Streaming });
        });
        Ok(())
    }

    /// Synchronizes this tier with the other one. A failure is reported, and batches continue.
    fn sync_tiers(&mut self) -> ActionResult {
        let (mirror, applier) = (self.mirror, &self.pipeline.applier);
        match &mirror.tier_role {
            None => return Ok(()),
            Some(TierRole::Hot(link, lake)) if link.set_mappings(applier.mappings(), applier.version()) => {
                lake.expedite(applier.version());
            }
            Some(_) => {}
        }
        let is_lake_tier = mirror.lake_tier_link().is_some();
        match self.with_duckdb(|pipeline| Ok(pipeline.sync_tiers()))? {
            // Wake the hot tier, so that it reads the new inventory.
            Ok(()) if is_lake_tier => mirror.source.interrupt(),
            Ok(()) => {}
            Err(error) => {
                tracing::warn!(kind = ?error.kind(), "tier synchronization failed");
                mirror.update(|report| report.record_error(&error));
                if is_lake_tier {
                    mirror.sleep_until(Instant::now() + LAKE_POLL_INTERVAL);
                }
            }
        }
        Ok(())
    }

    fn migrate(&mut self) -> ActionResult {
        let swapped = self.with_duckdb(|Pipeline { applier, migration, .. }| {
            Ok(migration.step(applier)?.then(|| applier.refresh_source_views()))
        })?;
        let Some(source_views) = swapped else { return Ok(()) };
        let tables = report_tables(&self.pipeline.applier);
        self.mirror.update(|report| {
            tables(report);
            report.views = source_views.unwrap_or_default();
        });
        report_views(self.mirror, &self.pipeline.applier);
        Ok(())
    }

    /// Reloads all tables, because the store has pruned the commits that the mirror needs next.
    fn reload(&mut self) -> ActionResult {
        tracing::info!("the source has pruned commits that the mirror has not applied");
        self.with_duckdb(|pipeline| reload::catch_up(&mut pipeline.applier))?;
        let applier = &self.pipeline.applier;
        report_views(self.mirror, applier);
        let (version, tables) = (applier.version(), report_tables(applier));
        self.mirror.update(|report| {
            report.views = applier.source_views().list();
            tables(report);
            report.applied = version;
            report.complete = report.complete.max(version);
        });
        Ok(())
    }

    /// Runs scheduled maintenance. After a transient failure, batches continue until the next run.
    fn maintain(&mut self) -> ActionResult {
        let Some(request) = self.pipeline.applier.sink().maintenance().map(|sink| sink.due()) else { return Ok(()) };
        let outcome = self.with_duckdb(|pipeline| {
            let maintained = pipeline.maintain(&request);
            Ok(maintained.and(pipeline.publish_inventory(InventoryTrigger::Maintenance)))
        })?;
        let next_in = self.scheduler.record_maintenance(Instant::now());
        match outcome {
            Ok(()) => self.mirror.update(|report| {
                report.record_maintenance(&request);
                report.maintenance_retry_ms = None;
            }),
            Err(error) if error.is_final() => return Err(error.into()),
            Err(error) => {
                tracing::warn!(kind = ?error.kind(), "scheduled maintenance failed");
                self.mirror.update(|report| {
                    report.record_error(&error);
                    report.maintenance_retry_ms = Some(now_ms() + next_in.as_millis() as i64);
                });
            }
        }
        Ok(())
    }

    /// Detaches. If the process is exiting, DuckDB must not be called, and the connection leaks.
    fn detach(self) {
        let Worker { sessions, mirror, pipeline, .. } = self;
        let _lake = mirror.lake_lock.as_deref().map(Mutex::lock);
        let Some(sessions) = sessions.upgrade() else {
            // Dropping the pipeline closes its connection.
            match busy() {
                Some(_busy) => drop(pipeline),
                None => std::mem::forget(pipeline),
            }
            return;
        };
        let Some(_work) = sessions.work() else {
            std::mem::forget(pipeline);
            return;
        };
        if let Err(error) = pipeline.detach() {
            mirror.update(|report| report.set_last_error(&error));
        }
    }
}
