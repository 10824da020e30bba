//! Defines the status of a mirror, as `maniac_status` reports it.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use maniac_base::{Kind, Version};
use maniac_model::error::Error;
use maniac_model::schema::{Lineage, Mappings};
use maniac_model::source::now_ms;
use maniac_model::sql::Name;
use maniac_sink::{MaintenanceRequest, MaintenanceStep};
use maniac_views::MaterializedView;

use crate::applier::Applier;
use crate::execute::copy::CopyProgress;
use crate::execute::stats::WriteStats;
use crate::source_views::SourceView;
use crate::state::AlteredColumn;
use crate::state::reloads::Reloads;
use crate::state::stopped::StoppedTable;
use crate::status::warnings::{self, Warning};

/// The state of a mirror. The variant names are visible in SQL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RunState {
    /// The mirror is being attached, which may include its initial load.
    #[default]
    Copying,
    /// The mirror keeps up with its source.
    Streaming,
    /// The mirror is applying a backlog.
    CatchingUp,
    /// The user has paused the mirror.
    Paused,
    /// The last attempt to advance has failed.
    Error,
    /// The worker has exited.
    Detached,
}

impl fmt::Display for RunState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// A kind of work that became due while no process ran the mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OverdueWork {
    /// The pending commits, which precede all other work.
    CatchUp,
    /// The maintenance of a lake.
    Maintenance,
    /// The refresh of a materialized view.
    Refresh,
    /// A move of rows between the tiers.
    TierMove,
    /// The comparison of a large table or a view with the source.
    Comparison,
}

impl fmt::Display for OverdueWork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            OverdueWork::CatchUp => "applying commits",
            OverdueWork::Maintenance => "maintaining the lake",
            OverdueWork::Refresh => "refreshing materialized views",
            OverdueWork::TierMove => "moving rows between the tiers",
            OverdueWork::Comparison => "comparing tables with the source",
        })
    }
}

/// Waiting callers get an error after this many consecutive failures. Fewer failures are probably
/// transient conflicts.
pub(crate) const TOLERATED_FAILURES: u32 = 5;

/// A scheduled retry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retry {
    /// The number of consecutive failures.
    pub failures: u32,
    /// When the thread tries again, in ms since 1970.
    pub at_ms: i64,
}

/// A snapshot of a mirror's status. Counters start when the mirror is attached.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The worker's state. Users see [`Report::visible_state`].
    pub state: RunState,
    /// The version of the last applied commit.
    pub applied: Version,
    /// The store version up to which all of the branch's commits are applied. Commits on other
    /// branches make it higher than `applied`.
    pub complete: Version,
    /// The timeline of the source to which these versions belong.
    pub(crate) timeline: u64,
    /// Source transactions applied.
    pub transactions: u64,
    /// Rows written or deleted by batches.
    pub rows: u64,
    /// Batches applied.
    pub batches: u64,
    /// Columns widened.
    pub widened: u64,
    /// The columns that are widened or renamed, including by earlier attachments.
    pub altered_columns: Vec<AlteredColumn>,
    /// What the readers of the tables must know, in order of the tables' names.
    pub warnings: Vec<Warning>,
    /// Increases whenever the mirror's tables or columns may have changed.
    pub(crate) table_changes: u64,
    /// The source's views.
    pub views: Vec<SourceView>,
    /// The materialized views.
    pub materialized_views: Vec<MaterializedView>,
    /// Values rounded to fit their column.
    pub rounded: u64,
    /// Values moved to the rejects table.
    pub rejected: u64,
    /// Failures of mappings' expressions.
    pub failed: u64,
    /// The tables that receive no changes, by their lower-case names in the source.
    pub stopped: BTreeMap<Name, StoppedTable>,
    /// The mappings by the names of their source tables.
    pub mappings: Mappings,
    /// The record of the tables and columns that the user has seen.
    pub lineage: Arc<Lineage>,
    /// Tables and views rebuilt after drift or an error.
    pub repaired: u64,
    /// The tables that were written again, and the reasons.
    pub reloads: Reloads,
    /// Errors, including those that a retry has overcome.
    pub errors: u64,
    /// The message of the latest error. A later success does not clear it.
    pub last_error: Option<String>,
    /// The kind of `last_error`.
    pub last_error_kind: Option<Kind>,
    /// True if `last_error` says that other writers of the lake keep committing first.
    is_last_error_starvation: bool,
    /// True while the worker waits for an overdue statement.
    is_stalled: bool,
    /// The number of rounds in which the worker has tried to advance the mirror, including those
    /// that found no commits.
    attempts: u64,
    /// The number of the last attempt that failed.
    failed_attempt: u64,
    /// Set while a transient failure is being retried.
    pub(crate) retry: Option<Retry>,
    /// Set if all pending commits up to this store version are unreadable.
    pub(crate) stuck: Option<Version>,
    /// The table that is being loaded, and its row counter.
    pub copying: Option<(String, Arc<CopyProgress>)>,
    /// What the worker is doing of the work that was overdue at the attach.
    pub overdue_work: Option<OverdueWork>,
    /// The time of the last successful maintenance, in ms since 1970.
    pub maintained_ms: Option<i64>,
    /// The time of the next scheduled maintenance in ms since 1970, if the last one has failed.
    pub(crate) maintenance_retry_ms: Option<i64>,
    /// True if the last attempt to publish to Iceberg has failed.
    is_iceberg_failing: bool,
    /// The time and the transaction count of each batch within `RATE_WINDOW`.
    recent: VecDeque<(Instant, u64)>,
}

/// The period over which the rate of transactions is averaged.
const RATE_WINDOW: Duration = Duration::from_secs(10);

impl Report {
    pub(crate) fn begin_attempt(&mut self) {
        self.attempts += 1;
    }

    /// Returns the number of the latest attempt, which may still be running.
    pub(crate) fn latest_attempt(&self) -> u64 {
        self.attempts
    }

    /// Returns true if a caller that began to wait during attempt `since` should keep waiting:
    /// there were few failures, or no later attempt has failed.
    pub(crate) fn may_have_recovered(&self, since: u64) -> bool {
        self.retry.is_some_and(|retry| {
            retry.failures < TOLERATED_FAILURES || self.failed_attempt <= since
        })
    }

    /// Records an error that keeps the mirror from advancing.
    pub(crate) fn record_failure(&mut self, error: &Error, retry: Option<Retry>) {
        self.record_error(error);
        self.retry = retry;
        self.failed_attempt = self.attempts;
        self.stuck = None;
        self.state = RunState::Error;
    }

    /// Records an error without changing the state.
    pub(crate) fn record_error(&mut self, error: &Error) {
        self.errors += 1;
        self.set_last_error(error);
    }

    pub(crate) fn set_last_error(&mut self, error: &Error) {
        self.last_error = Some(error.to_string());
        self.last_error_kind = Some(error.kind());
        self.is_last_error_starvation = matches!(error, Error::Starved(_));
    }

    /// Returns the error if batches or maintenance are failing because of another writer of the
    /// lake.
    pub fn starvation(&self) -> Option<String> {
        let is_starved = self.is_last_error_starvation && self.visible_state().0 == RunState::Error;
        if is_starved {
            self.last_error.clone()
        } else {
            None
        }
    }

    /// Adds an overdue statement, which the blocked worker cannot report itself.
    pub(crate) fn include_stall(&mut self, message: String) {
        self.is_stalled = true;
        self.last_error_kind = Some(Kind::Busy);
        self.last_error = Some(message);
    }

    /// Adds the errors of publishing. An error that stops the mirror takes precedence.
    pub(crate) fn include_iceberg(&mut self, iceberg: maniac_iceberg::Status) {
        self.errors += iceberg.errors;
        self.is_iceberg_failing = iceberg.error.is_some();
        if let Some((kind, message)) = iceberg.error
            && self.state != RunState::Error
        {
            self.last_error_kind = Some(kind);
            self.last_error = Some(message);
        }
    }

    pub(crate) fn record_success(&mut self, state: RunState) {
        self.retry = None;
        self.stuck = None;
        self.state = state;
    }

    /// Returns true if the mirror is paused, or has failed and has no retry scheduled.
    pub(crate) fn is_suspended(&self) -> bool {
        match self.state {
            RunState::Error => self.retry.is_none(),
            state => state == RunState::Paused,
        }
    }

    /// Returns the state that users see, and the time of the next retry in ms since 1970. Failing
    /// maintenance or publishing counts as `Error`, although batches continue.
    pub fn visible_state(&self) -> (RunState, Option<i64>) {
        match (self.state, self.maintenance_retry_ms) {
            (RunState::Streaming | RunState::CatchingUp, Some(at_ms)) => {
                (RunState::Error, Some(at_ms))
            }
            (RunState::Streaming | RunState::CatchingUp, None) if self.is_iceberg_failing => {
                (RunState::Error, None)
            }
            // A stalled statement is still running, so it counts as a retry that is due now.
            (RunState::Streaming | RunState::CatchingUp | RunState::Paused, _)
                if self.is_stalled =>
            {
                (RunState::Error, Some(now_ms()))
            }
            (state, _) => (state, self.retry.map(|retry| retry.at_ms)),
        }
    }

    /// Returns true if the mirror has stopped at an error that the user must resolve.
    pub fn has_given_up(&self) -> bool {
        // A mirror that is stuck at an unreadable commit may recover with a later one.
        self.state == RunState::Error && self.retry.is_none() && self.stuck.is_none()
    }

    /// Returns the warnings about one table or about all, if there are any.
    pub fn warnings_of(&self, table: Option<&str>) -> Option<String> {
        let warnings = self
            .warnings
            .iter()
            .filter(|warning| table.is_none_or(|table| warning.table.is_spelled(table)));
        warnings
            .map(|warning| warning.message.clone())
            .reduce(|all, message| all + "; " + &message)
    }

    /// Checks that all tables and materialized views receive changes.
    ///
    /// # Errors
    /// Returns `Input` with the name of each stopped table or view, and the reason.
    pub fn check_tables(&self) -> Result<(), Error> {
        const MAX_SHOWN_CAUSES: usize = 5;

        let causes = Vec::from_iter(self.stopped.values().map(|table| &table.cause));
        if !causes.is_empty() {
            let shown = causes.iter().take(MAX_SHOWN_CAUSES);
            let reasons = Vec::from_iter(shown.map(|cause| cause.with_values()));
            let mut message = format!(
                "a table has stopped, and lacks later commits: {}",
                reasons.join("; ")
            );
            if causes.len() > MAX_SHOWN_CAUSES {
                let count = causes.len();
                message += &format!(". maniac_status() lists all {count} stopped tables");
            }
            // The error of a row has its own remedy.
            if causes.iter().any(|cause| cause.row.is_none()) {
                message += ". A table restarts when its mapping is corrected, with maniac_map or in the \
                            configuration";
            }
            return Err(Error::input(message));
        }
        let views = self.stopped_views();
        let reasons = Vec::from_iter(views.map(|view| format!("{}: {}", view.name, view.reason)));
        if reasons.is_empty() {
            return Ok(());
        }
        Err(Error::input(format!(
            "a view has stopped: {}. It restarts when its rows or its query are corrected, and \
             maniac_view_drop removes it. A served mirror's view is corrected in the file that declares it",
            reasons.join("; ")
        )))
    }

    /// Returns the materialized views that have stopped.
    pub fn stopped_views(&self) -> impl Iterator<Item = &MaterializedView> {
        let views = self.materialized_views.iter();
        views.filter(|view| view.has_stopped)
    }

    /// Returns why the stopped tables have stopped, if there are any. Each reason names its table, and
    /// has no value of a row.
    pub fn stop_reasons(&self) -> Option<String> {
        let reasons: Vec<&str> = self
            .stopped
            .values()
            .map(|table| table.cause.reason.as_str())
            .collect();
        if reasons.is_empty() {
            return None;
        }
        Some(reasons.join("; "))
    }

    /// Records a successful maintenance run.
    pub fn record_maintenance(&mut self, request: &MaintenanceRequest) {
        if !request.dry_run {
            self.maintained_ms = Some(now_ms());
            // A run of only some steps does not show that the failed step works again.
            if request.steps == MaintenanceStep::ALL {
                self.maintenance_retry_ms = None;
            }
        }
    }

    /// Counts the values of a load or a batch that did not fit their columns.
    pub fn record_mismatches(&mut self, stats: WriteStats) {
        self.widened += stats.widened;
        self.rounded += stats.rounded;
        self.rejected += stats.rejected;
        self.failed += stats.failed;
    }

    /// Adds a batch to the counters, and to the window from which `rate` is computed.
    pub(crate) fn record_batch(&mut self, transactions: u64, applied: WriteStats) {
        let now = Instant::now();
        self.transactions += transactions;
        self.rows += applied.rows;
        self.batches += 1;
        self.record_mismatches(applied);
        self.repaired += applied.repaired;

        self.recent.push_back((now, transactions));
        while let Some((at, _)) = self.recent.front()
            && now.duration_since(*at) > RATE_WINDOW
        {
            self.recent.pop_front();
        }
    }

    /// Returns the transactions applied per second over the last ten seconds.
    pub fn rate(&self) -> f64 {
        let now = Instant::now();
        let recent = self
            .recent
            .iter()
            .filter(|(at, _)| now.duration_since(*at) <= RATE_WINDOW);
        let transactions: u64 = recent.map(|(_, transactions)| *transactions).sum();
        transactions as f64 / RATE_WINDOW.as_secs_f64()
    }
}

/// The sum of `Report::table_changes` over all mirrors that the process has had.
pub(crate) static TABLE_CHANGES: AtomicU64 = AtomicU64::new(0);

/// Collects the status of an applier's tables, and returns a function that stores it in a report.
pub fn report_tables(applier: &Applier) -> impl FnOnce(&mut Report) + use<> {
    let altered_columns = applier.state().altered_columns();
    let mapper = &applier.state().mapper;
    let stopped = mapper.stopped().clone();
    let mappings = mapper.mappings().clone();
    let lineage = Arc::new(mapper.lineage().clone());
    let reloads = applier.state().reloads.clone();
    let warnings = warnings::collect(applier);
    move |report| {
        report.warnings = warnings;
        report.table_changes += 1;
        TABLE_CHANGES.fetch_add(1, Ordering::SeqCst);
        report.altered_columns = altered_columns;
        report.stopped = stopped;
        report.mappings = mappings;
        report.lineage = lineage;
        report.reloads = reloads;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_that_began_before_the_wait_is_not_reported() {
        let fail = |report: &mut Report| {
            let failures = report.retry.map_or(0, |retry| retry.failures) + 1;
            report.record_failure(
                &Error::input("it is detached"),
                Some(Retry { failures, at_ms: 0 }),
            );
        };
        let mut report = Report::default();
        for _ in 0..10 {
            report.begin_attempt();
            fail(&mut report);
        }
        // A caller fixes the cause and starts to wait.
        let since = report.latest_attempt();
        assert!(report.may_have_recovered(since));
        report.begin_attempt();
        fail(&mut report);
        assert!(!report.may_have_recovered(since), "that try came after it");

        report.begin_attempt();
        let since = report.latest_attempt();
        fail(&mut report);
        assert!(report.may_have_recovered(since), "that try was under way");
        report.begin_attempt();
        assert!(
            report.may_have_recovered(since),
            "the next one is about to tell"
        );
        fail(&mut report);
        assert!(!report.may_have_recovered(since));
    }

    #[test]
    fn a_few_failures_are_tolerated() {
        let mut report = Report::default();
        for failures in 1..=TOLERATED_FAILURES {
            report.begin_attempt();
            report.record_failure(
                &Error::input("another client committed first"),
                Some(Retry { failures, at_ms: 0 }),
            );
            assert_eq!(report.may_have_recovered(0), failures < TOLERATED_FAILURES);
        }
    }
}
