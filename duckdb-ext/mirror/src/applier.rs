//! Runs a mirror's transactions, and keeps its in-memory state consistent with their outcome.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{Backoff, Version};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{Mapping, Mappings, MirrorTable};
use maniac_model::source::{Commit, Source, SourceTable};
use maniac_sink::state::StoredOptions;
use maniac_sink::tiered::TieredSink;
use maniac_sink::{
    Batch, Connection, Continuity, Drift, DuckLakeSink, MaintenanceSettings, Sink, repeat_aborted,
    state, upgrade,
};
use maniac_views::{MaterializedView, Refresh, Refreshes};

use crate::convert::rejects;
use crate::convert::rejects::Rejects;
use crate::execute::context::{Context, ViewPlans};
use crate::execute::load::LoadObserver;
use crate::execute::stats::{LoadedTable, WriteStats};
use crate::execute::{self, Executed};
use crate::plan::recovery::{self, Decision, FailedMappings, Recovery};
use crate::plan::{ChangedRows, ChangedTable};
use crate::privacy::wal::PrivateWal;
use crate::read::changes::changed_tables;
use crate::replica::{Replica, ReplicaRole};
use crate::source_views::{SourceView, SourceViews};
use crate::state::MirrorState;
use crate::state::mapper::Mapper;
use crate::state::record_file::RecordFile;
use crate::state::stopped::StopCause;

/// The state that a transaction in doubt may have changed. A transaction is *in doubt* if it has
/// reported an error but may have committed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum InDoubt {
    Nothing,
    /// The state has changed if and only if the sink has a different version.
    Version,
    /// The state may have changed even if the version has not.
    Configuration,
}

/// Identifies the contents of a mirror. It changes whenever they may have changed.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Revision(u64);

/// Applies one source to one sink: it runs a mirror's transactions, and holds its state in memory.
/// Only one thread at a time uses an applier.
///
/// Between calls no transaction is open, and the state describes the sink's committed contents
/// unless a transaction is in doubt. In that case the state is reread before the next change. For a
/// mirror in a lake, callers hold [`Mirror::lake_lock`](crate::Mirror::lake_lock) while they write.
pub struct Applier {
    source: Arc<dyn Source>,
    sink: Sink,
    options: StoredOptions,
    state: MirrorState,
    in_doubt: InDoubt,
    rejects: Rejects,
    source_views: SourceViews,
    refreshes: Refreshes,
    /// Schedules the next attempt to restart stopped tables.
    restart: Backoff,
    /// The number of transactions begun.
    transactions: u64,
    /// Set if the mirror's database is not open to all users.
    pub(crate) private_wal: Option<PrivateWal>,
    /// Set for a served mirror in memory.
    pub(crate) record: Option<RecordFile>,
    /// Set if the mirror can have several replicas.
    pub(crate) replica: Option<Arc<Replica>>,
}

impl Applier {
    pub(crate) fn new(sink: Sink, options: StoredOptions) -> Applier {
        Applier {
            source: sink.connection().source.clone(),
            sink,
            options,
            state: MirrorState::default(),
            in_doubt: InDoubt::Nothing,
            rejects: Rejects::default(),
            source_views: SourceViews::default(),
            refreshes: Refreshes::default(),
            restart: Backoff::default(),
            transactions: 0,
            private_wal: None,
            record: None,
            replica: None,
        }
    }

    /// Discards everything that was read from the sink or written to it.
    pub(crate) fn reset(&mut self) -> Result<()> {
        self.state = MirrorState {
            reloads: self.state.reloads.clone(),
            ..MirrorState::default()
        };
        self.rejects = Rejects::default();
        self.source_views = SourceViews::default();
        self.refreshes = Refreshes::default();
        self.in_doubt = InDoubt::Nothing;
        // The locators map keys to DuckDB's row ids. Like the cached plans, they describe the old
        // tables.
        self.connection().locators.clear();
        self.connection().session.forget_plans();
        match self.sink.as_lake_mut() {
            Some(lake) => lake.reset(),
            None => Ok(()),
        }
    }

    /// Returns the source version that the mirror contains.
    pub fn version(&self) -> Version {
        self.state.version
    }

    /// Returns true if the applier is in a lake that another replica writes. It then runs no
    /// transaction, and its state is that of the last snapshot that it has followed.
    pub(crate) fn is_standby(&self) -> bool {
        self.lake().is_some() && self.role() == ReplicaRole::Standby
    }

    /// Returns the role of the applier's replica. A mirror that cannot have several is the writer.
    pub(crate) fn role(&self) -> ReplicaRole {
        match &self.replica {
            Some(replica) => replica.role(),
            None => ReplicaRole::Writer,
        }
    }

    /// Fails if the applier [is a standby](Applier::is_standby).
    pub(crate) fn check_not_standby(&self) -> Result<()> {
        match &self.replica {
            Some(replica) if self.is_standby() => {
                let name = &self.sink.target().schema;
                replica.membership().check_writer(name)
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn revision(&self) -> Revision {
        Revision(self.transactions)
    }

    /// Returns the options that are stored in the mirror's state row.
    pub fn options(&self) -> &StoredOptions {
        &self.options
    }

    /// Returns the mappings by the names of their source tables.
    pub fn mappings(&self) -> &Mappings {
        self.state.mapper.mappings()
    }

    /// Returns the maintenance settings, or `None` if the sink needs no maintenance.
    pub(crate) fn maintenance_settings(&self) -> Option<MaintenanceSettings> {
        self.lake()?;
        Some(self.options.maintenance)
    }

    pub(crate) fn options_mut(&mut self) -> &mut StoredOptions {
        &mut self.options
    }

    pub(crate) fn source(&self) -> &dyn Source {
        &*self.source
    }

    pub(crate) fn sink(&self) -> &Sink {
        &self.sink
    }

    /// Returns the sink if it writes to a lake.
    pub(crate) fn lake(&self) -> Option<&DuckLakeSink> {
        self.sink.as_lake()
    }

    /// Returns the sink if it is the hot tier of a tiered mirror.
    pub(crate) fn hot_tier(&self) -> Option<&TieredSink> {
        self.sink.as_hot_tier()
    }

    pub(crate) fn connection(&self) -> &Connection {
        self.sink.connection()
    }

    pub(crate) fn state(&self) -> &MirrorState {
        &self.state
    }

    /// Returns the source tables at a version that the mirror's selection includes.
    pub(crate) fn selected_tables(&self, at: Version) -> Result<Vec<SourceTable>> {
        let tables = self.source.tables(at)?;
        Ok(self.state.mapper.select(&self.options.selection, tables))
    }

    /// Makes the sink read the tables as they are now.
    pub(crate) fn refresh_sink(&mut self) -> Result<()> {
        self.sink.refresh(&self.state.tables)
    }

    pub(crate) fn rejects(&self) -> &Rejects {
        &self.rejects
    }

    pub(crate) fn materialized_views(&self) -> Vec<MaterializedView> {
        self.state.views.statuses(&self.connection().target)
    }

    pub(crate) fn source_views(&self) -> &SourceViews {
        &self.source_views
    }

    /// Returns a `Context` for work outside a transaction. Its changes to the state take effect at
    /// once.
    pub(crate) fn context(&mut self) -> Context<'_> {
        let Applier {
            source,
            sink,
            options,
            state,
            rejects,
            source_views,
            ..
        } = self;
        Context {
            source: &**source,
            sink,
            options,
            state,
            rejects,
            source_views,
        }
    }

    /// Runs `work` in a transaction on a working copy of the state, which replaces it on commit.
    /// Also returns the discarded state: the previous one on success, and the copy on failure.
    fn try_commit<T>(
        &mut self,
        mut work: impl FnMut(&mut Context) -> Result<T>,
    ) -> (Result<T>, MirrorState) {
        if let Err(error) = self.check_not_standby() {
            return (Err(error), self.state.clone());
        }
        self.transactions += 1;
        if let Some(wal) = &self.private_wal {
            wal.prepare();
        }
        let record = self.record.clone();
        let Context {
            source,
            sink,
            options,
            state,
            rejects,
            source_views,
        } = self.context();
        let mut working = None;
        // `repeat_aborted` repeats a transaction that has lost to another writer of a lake. Each
        // attempt starts from a fresh copy of the state.
        let outcome = repeat_aborted(|| {
            let working = working.insert(state.clone());
            sink.in_transaction(|sink| {
                let mut cx = Context {
                    source,
                    sink,
                    options,
                    state: working,
                    rejects,
                    source_views,
                };
                let value = work(&mut cx)?;
                cx.write_mapper(state)?;
                // The source cannot supply a history table's rows again, so the lake must protect
                // its files during the commit.
                sink.connection().with_continuity(|continuity| {
                    continuity
                        .files()
                        .histories
                        .extend(working.history_names().into_iter().map(String::from))
                });
                Ok(value)
            })
        });
        let mut working = working.expect("the transaction has been attempted");

        // Even a commit that has reported an error may have changed what the lake must store.
        if let Some(tier) = sink.as_hot_tier()
            && !working.mapper.is_unchanged_since(&state.mapper)
        {
            tier.link().record_definition_change();
        }
        if outcome.is_ok() {
            std::mem::swap(state, &mut working);
            // An outdated record only makes more wait after a restart, so the mirror continues.
            if let Some(record) = record
                && !state.mapper.is_unchanged_since(&working.mapper)
                && let Err(error) = record.write(state)
            {
                tracing::error!(%error, "cannot update the record of a mirror in memory");
            }
        }
        // DuckDB may have committed although it reports an error, so mark the outcome as unknown.
        if matches!(outcome, Err(Error::Database { .. })) {
            self.connection().with_continuity(Continuity::mark_in_doubt);
        }
        (outcome, working)
    }

    /// Returns true if a materialized view caused the error of a failed transaction. The applier
    /// then recomputes or stops that view.
    fn blame_view(&mut self, mut discarded: MirrorState, error: &Error) -> bool {
        // `undo` returns the views to their committed state, but remembers which one has failed.
        let has_view_failed = discarded.views.undo(&self.state.views, error);
        self.state.views = discarded.views;
        has_view_failed
    }

    /// Runs `work`, which must not compute views, in one transaction.
    pub(crate) fn transaction<T>(
        &mut self,
        work: impl FnMut(&mut Context) -> Result<T>,
    ) -> Result<T> {
        let (outcome, discarded) = self.try_commit(work);
        if outcome.is_err() {
            // The commit may have succeeded, so the views that it made stale must remain stale.
            self.state.views = discarded.views;
        }
        outcome
    }

    /// Runs `work` in a transaction. If a mapping or a view fails, stops it and retries.
    /// `is_required` gets a source table and the committed mappings; if it returns true, a failure
    /// of that table's mapping is returned.
    pub(crate) fn transaction_isolating_failures<T>(
        &mut self,
        is_required: &dyn Fn(&str, &Mappings) -> bool,
        work: impl Fn(&mut Context, &FailedMappings) -> Result<T>,
    ) -> Result<T> {
        let mut failed_mappings = FailedMappings::default();
        loop {
            let (outcome, discarded) = self.try_commit(|cx| work(cx, &failed_mappings));
            let Err(error) = outcome else { return outcome };
            // If a materialized view has caused the error, this has it recomputed or stopped.
            let has_view_failed = self.blame_view(discarded, &error);
            // `table` is the source table to stop, if the error concerns only one that may stop.
            let table = error
                .stopped_table()
                .filter(|table| !is_required(table, self.mappings()));
            // Retry only once for each mapping, so that the loop ends.
            let is_new_failure = match table {
                Some(table) => failed_mappings
                    .insert(table.into(), StopCause::of(&error))
                    .is_none(),
                None => false,
            };
            if !has_view_failed && !is_new_failure {
                return Err(error);
            }
            tracing::debug!(kind = ?error.kind(), table, "retrying a transaction after a mapping or view failed");
        }
    }

    /// Runs `transaction_isolating_failures` for work that changes tables but not the version.
    pub(crate) fn reconfigure<T>(
        &mut self,
        is_required: &dyn Fn(&str, &Mappings) -> bool,
        work: impl Fn(&mut Context, &FailedMappings) -> Result<T>,
    ) -> Result<T> {
        let outcome = self.transaction_isolating_failures(is_required, work);
        if outcome.is_err() {
            self.in_doubt = InDoubt::Configuration;
        }
        let value = outcome?;
        // Tables may have been created or dropped, so make the sink read them again.
        self.sink.refresh(&self.state.tables)?;
        self.source_views.invalidate();
        Ok(value)
    }

    /// Changes materialized views in a transaction, whose commit `message` labels. Retries if a
    /// view other than `required_view` fails.
    pub(crate) fn change_views<T>(
        &mut self,
        message: &str,
        required_view: Option<&str>,
        change: impl Fn(&mut Context) -> Result<T>,
    ) -> Result<T> {
        loop {
            let (outcome, discarded) = self.try_commit(|cx| {
                state::check_owner(cx.sink.connection())?;
                let value = change(cx)?;
                cx.set_commit_message(message)?;
                Ok(value)
            });
            let Err(error) = outcome else {
                return outcome;
            };

            self.mark_in_doubt();
            let has_required_failed =
                required_view.is_some_and(|view| discarded.views.has_failed(view));
            let has_other_failed = self.blame_view(discarded, &error) && !has_required_failed;
            self.reconcile()?;
            if !has_other_failed {
                // There is no retry, so read the views that are really stored.
                self.state.read_views(self.sink.connection())?;
                return Err(error);
            }
            tracing::debug!(kind = ?error.kind(), "retrying a transaction after another view failed");
        }
    }

    /// Records that a failed transaction may have committed.
    pub(crate) fn mark_in_doubt(&mut self) {
        self.in_doubt = self.in_doubt.max(InDoubt::Version);
    }

    /// Reads the mirror's state again if a transaction is [in doubt](InDoubt).
    pub(crate) fn reconcile(&mut self) -> Result<()> {
        if self.in_doubt == InDoubt::Nothing || self.is_standby() {
            Ok(())
        } else {
            self.reread_state()
        }
    }

    /// Reads the applied version from the sink, and the rest of the state if it may have changed.
    /// Fails with `Fenced` after a takeover, and with `Expired` if the version is unknown.
    pub(crate) fn reread_state(&mut self) -> Result<()> {
        self.check_not_standby()?;
        // In a lake, check that the catalog has not lost any of the mirror's commits.
        self.connection().verify()?;
        // The transaction may have changed row ids, so forget the cached ones.
        self.sink.connection().locators.clear();
        let connection @ Connection {
            session,
            target,
            owner,
            branch,
            ..
        } = self.sink.connection();
        let stored = state::read(session, target)?;
        if stored.owner != owner.token() {
            return Err(state::fenced(target));
        }
        let version = upgrade::applied_version(session, target, branch, &stored)?.ok_or_else(|| {
            Error::Expired(format!(
                "the snapshots of the lake that recorded which version {} shows are gone: detach it and attach it again, \
                 which reloads the tables",
                target.display_name()
            ))
        })?;

        if version != self.state.version || self.in_doubt == InDoubt::Configuration {
            tracing::info!(version = version.0, "rereading the mirror's state");
            // If one of these reads fails, the next call must repeat them all.
            self.state.version = version;
            self.in_doubt = InDoubt::Configuration;
            // A mirror that has never had mappings has stored none.
            if let Some(mut mapper) = Mapper::read(session, target)? {
                mapper.keep_failed_rows_of(&self.state.mapper);
                self.state.mapper = mapper;
            }
            self.state.read_tables(connection)?;
            self.state.apply_mappings(connection)?;
            self.state.read_views(connection)?;
            self.source_views.invalidate();
            self.sink.refresh(&self.state.tables)?;
        }
        self.in_doubt = InDoubt::Nothing;
        Ok(())
    }

    /// Applies consecutive commits that `Coalesce` has accepted as one batch. If one transaction
    /// fails, applies as long a prefix as possible in several. Returns the length of the prefix.
    pub(crate) fn apply(&mut self, commits: &[Commit]) -> Result<(usize, WriteStats)> {
        let error = match self.apply_atomically(commits) {
            Ok(stats) => return Ok((commits.len(), stats)),
            // The batch may have committed, so applying a part of it again would be wrong.
            Err(error) if self.in_doubt != InDoubt::Nothing => return Err(error),
            Err(error) => error,
        };

        // A column without a declared type is always widened, so its values cannot have stopped the
        // batch.
        let has_mismatch = |commit: &Commit| {
            commit.tables.iter().any(|changes| {
                rejects::has_mismatch(&self.state.tables, changes, |column| !column.is_inferred())
            })
        };
        let mut prefix_length = 0;
        let mut total = WriteStats::default();
        // `split` returns no parts if smaller batches would fail in the same way.
        for part in recovery::split(commits, &error, has_mismatch) {
            let (applied, stats) = match self.apply(part) {
                Ok(applied) => applied,
                // After some progress, the error is dropped. The next batch meets it again if it
                // persists.
                Err(error) if prefix_length == 0 => return Err(error),
                Err(error) => {
                    tracing::debug!(kind = ?error.kind(), count = prefix_length, "applied only a prefix of the batch");
                    break;
                }
            };
            prefix_length += applied;
            total += stats;
            if applied < part.len() {
                break;
            }
        }
        if prefix_length > 0 {
            Ok((prefix_length, total))
        } else {
            Err(error)
        }
    }

    fn apply_atomically(&mut self, commits: &[Commit]) -> Result<WriteStats> {
        let Some(&Commit { version, .. }) = commits.last() else {
            return Ok(WriteStats::default());
        };
        // The changes may have removed the row that has stopped a table, so try it again soon.
        for (table, stopped) in self.state.mapper.stopped() {
            let may_end_stop = |commit| stopped.cause.may_end_with(table, commit);
            if commits.iter().any(may_end_stop) {
                self.restart.schedule();
            }
        }

        // The first attempt consumes these net changes. A retry computes them again.
        let changed = changed_tables(commits);
        self.prepare(commits, &changed)?;
        let mut unused_changes = Some(changed);

        let mut recovery = Recovery::new(commits);
        loop {
            let (outcome, discarded) = self.try_commit(|cx| {
                let changed = unused_changes
                    .take()
                    .unwrap_or_else(|| changed_tables(commits));
                let plan = cx.plan(|planner| planner.batch(commits, changed, &recovery))?;
                // No caller watches the progress of a load inside a batch.
                execute::run(cx, plan, &|_, _| ())
            });
            let error = match outcome {
                Ok(Executed { mut stats, .. }) => {
                    stats.repaired += recovery.repaired_views();
                    return Ok(stats);
                }
                Err(error) => error,
            };

            // After these errors the transaction is known to have been rolled back, and the caller
            // decides when to try again.
            if matches!(error, Error::Starved(_) | Error::LakeBehind(_)) {
                return Err(error);
            }
            let has_view_failed = self.blame_view(discarded, &error);
            if self.has_committed(version)? {
                tracing::warn!(kind = ?error.kind(), "a batch committed although its commit reported an error");
                self.sink.refresh(&self.state.tables)?;
                return Ok(WriteStats {
                    altered: true,
                    ..WriteStats::default()
                });
            }

            match recovery.decide(&error, has_view_failed, || self.drifted_tables(commits)) {
                Decision::Retry => {
                    tracing::warn!(kind = ?error.kind(), version = version.0, "retrying a batch")
                }
                Decision::Fail => {
                    tracing::warn!(kind = ?error.kind(), version = version.0, "a batch has failed");
                    return Err(error);
                }
            }
        }
    }

    /// Does the work that must precede a batch's transaction.
    fn prepare(&mut self, commits: &[Commit], changed: &[ChangedTable]) -> Result<()> {
        self.connection().locators.begin_batch(self.state.version);
        // Freeing dead rows and building indexes for views must happen between transactions.
        self.state.views.maintain_tables(&mut self.sink);

        // Counts the changes of other tables for which a view looks up a row of `table` by its key.
        let MirrorState { tables, views, .. } = &self.state;
        let view_lookups = |table: &MirrorTable| {
            let mut lookups = 0;
            for other in changed.iter().filter(|other| other.source != table.source) {
                if let ChangedRows::Decoded(net) = &other.rows
                    && let Some(index) = tables.position(&other.source)
                    && views.joins_by_key(&tables[index].name, table)
                {
                    lookups += net.changes.len();
                }
            }
            lookups
        };
        self.sink.prepare(&Batch {
            commits,
            tables,
            view_lookups: &view_lookups,
        })
    }

    /// Returns the source names of the batch's tables that another client has dropped or altered.
    fn drifted_tables(&self, commits: &[Commit]) -> Drift {
        let tables = &self.state.tables;
        let names = commits.iter().flat_map(Commit::changed_tables);
        let indexes: HashSet<usize> = names.filter_map(|name| tables.position(name)).collect();
        let changed = indexes.into_iter().map(|index| &tables[index]);
        changed
            .filter(|table| !self.sink.is_intact(table))
            .map(|table| table.source.clone())
            .collect()
    }

    /// Finds out whether a batch whose outcome is unknown has brought the sink to `version`.
    fn has_committed(&mut self, version: Version) -> Result<bool> {
        self.mark_in_doubt();
        self.reconcile()?;
        Ok(self.state.version == version)
    }

    /// Replaces the configuration. In one transaction, reloads the tables whose mappings change,
    /// and the stopped tables whose mappings now work. Returns the reloaded tables.
    ///
    /// # Errors
    /// Returns `Mapping` or `HeldBack` if a changed mapping is unusable; nothing has changed then.
    /// After a DuckDB error the transaction may have committed.
    pub fn configure(
        &mut self,
        mappings: Mappings,
        progress: LoadObserver,
    ) -> Result<Vec<LoadedTable>> {
        self.reconcile()?;
        let is_changed =
            |source: &str, before: &Mappings| mappings.get(source) != before.get(source);
        self.reconfigure(&is_changed, |cx, failed_mappings| {
            change_mappings(cx, mappings.clone(), failed_mappings, progress)
        })
    }

    /// Replaces the mapping of one table, as [`Applier::configure`] does. If the table is held back
    /// as a possible successor of a lost one, an empty mapping releases it too.
    ///
    /// # Errors
    /// Fails as `configure` does.
    pub fn map_table(
        &mut self,
        table: &str,
        mapping: Mapping,
        progress: LoadObserver,
    ) -> Result<Vec<LoadedTable>> {
        self.reconcile()?;
        if mapping == Mapping::default() && self.state.mapper.lineage().is_suspect(table) {
            return self.admit(&[table.to_owned()], progress);
        }
        let mut mappings = self.mappings().clone();
        mappings.set(table, mapping);
        let is_changed =
            |source: &str, before: &Mappings| mappings.get(source) != before.get(source);
        self.reconfigure(&is_changed, |cx, failed_mappings| {
            change_mappings(cx, mappings.clone(), failed_mappings, progress)
        })
    }

    /// Admits the waiting tables and columns that match the patterns, and releases the tables that
    /// they name exactly. Returns the tables that this has loaded.
    ///
    /// # Errors
    /// After a DuckDB error the transaction may have committed.
    pub fn admit(
        &mut self,
        patterns: &[String],
        progress: LoadObserver,
    ) -> Result<Vec<LoadedTable>> {
        self.reconcile()?;
        self.reconfigure(&|_, _| false, |cx, failed_mappings| {
            let plan = cx.plan(|planner| planner.admit(patterns, failed_mappings))?;
            let has_admitted = plan.mapper.lineage() != cx.state.mapper.lineage();
            let loaded = execute::run(cx, plan, progress)?.loaded;
            if has_admitted {
                cx.revise_definition();
            }
            Ok(loaded)
        })
    }

    /// Checks that the name which a mapping wants in another schema is available.
    ///
    /// # Errors
    /// Returns `Input` if a table or view other than this mirror's alias has that name.
    pub fn check_alias(&self, source: &str, mapping: &Mapping) -> Result<()> {
        self.source_views
            .check_alias(self.connection(), source, mapping)
    }

    /// Updates the source views and aliases, and returns their status. Returns `None` if the schema
    /// has not changed since the last call.
    pub fn refresh_source_views(&mut self) -> Option<Vec<SourceView>> {
        match self.rejects.refresh(self.sink.connection()) {
            Ok(true) => self.source_views.invalidate(),
            Ok(false) => {}
            Err(error) => tracing::warn!(kind = ?error.kind(), "cannot read the rejects"),
        }
        self.source_views.refresh(
            &mut self.sink,
            &self.state,
            &self.rejects,
            &self.options.selection,
        )
    }

    /// Returns the time until `refresh` has work to do.
    pub(crate) fn next_refresh(&self) -> Option<Duration> {
        let views = &self.state.views;
        [
            views.next_rebuild(),
            self.refreshes.next_due(views),
            self.restart.remaining(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Restarts the stopped tables, and refreshes or rebuilds the views, whose timers have expired.
    pub(crate) fn refresh(&mut self) -> Result<()> {
        if self.restart.take_due() {
            self.restart_tables()?;
        }
        // A refreshed view is computed on another connection. Store the results that are ready.
        while let Some(refresh) = self.refreshes.take_finished(&self.state.views) {
            if let Err(error) = self.apply_refresh(&refresh) {
                refresh.fail(
                    &mut self.state.views,
                    self.sink.connection(),
                    &self.state.tables,
                    &error,
                );
            }
            self.reconcile()?;
        }

        // Then retry the stopped views whose delay has passed, recompute the stale ones, and start
        // the next refreshes.
        self.state.views.restart(Backoff::take_due);
        self.recompute_stale_views(ViewPlans::Keep)?;
        self.state.views.maintain_tables(&mut self.sink);
        self.refreshes.start_due(
            &mut self.state.views,
            self.sink.connection(),
            self.state.version,
        );
        Ok(())
    }

    /// Writes the result of a finished background refresh to its view, in one transaction.
    fn apply_refresh(&mut self, refresh: &Refresh) -> Result<()> {
        refresh.outcome()?;
        let message = format!("view {} refreshed", refresh.view());
        self.change_views(&message, Some(refresh.view()), |cx| {
            refresh.apply(&mut cx.state.views, &mut *cx.sink)?;
            cx.finish_views(ViewPlans::Keep)?;
            cx.state.views.write(&mut *cx.sink)
        })
    }

    /// Restarts the stopped tables and views without waiting for their timers, if their rows have
    /// changed.
    pub(crate) fn restart_now(&mut self) -> Result<()> {
        if self.is_standby() {
            return Ok(());
        }
        if self.restart.take_scheduled() {
            self.restart_tables()?;
        }
        self.state.views.restart(Backoff::take_scheduled);
        self.recompute_stale_views(ViewPlans::Keep)
    }

    fn restart_tables(&mut self) -> Result<()> {
        if self.context().plan(|planner| planner.can_restart())? {
            // Applying the same mappings again reloads the stopped tables that now work. No caller
            // watches its progress.
            let restarted = self.configure(self.mappings().clone(), &|_, _| ());
            if restarted.is_err() {
                // The row may not change again, so nothing else would cause another attempt.
                self.restart.schedule();
            }
            restarted?;
            self.refresh_source_views();
        }
        if self.state.mapper.stopped().is_empty() {
            self.restart = Backoff::default();
        }
        Ok(())
    }

    /// Recomputes stale views outside a batch.
    pub(crate) fn recompute_stale_views(&mut self, plans: ViewPlans) -> Result<()> {
        if !self.state.views.has_pending_work() {
            return Ok(());
        }
        self.change_views("views recomputed", None, |cx| {
            cx.finish_views(plans).map(drop)
        })
    }

    /// Repairs the drift that the sink reports, and returns the number of recreated tables.
    pub(crate) fn repair_drift(&mut self) -> Result<u64> {
        self.reconcile()?;
        let drift = self.context().find_drift()?;
        if drift.is_empty() {
            self.recompute_stale_views(ViewPlans::Keep)?;
            Ok(0)
        } else {
            self.repair(&drift)
        }
    }

    /// Reloads the tables that `drift` names, recomputes their views, and returns the number of
    /// tables.
    pub(crate) fn repair(&mut self, drift: &Drift) -> Result<u64> {
        let outcome = self.transaction_isolating_failures(&|_, _| false, |cx, failed_mappings| {
            let plan = cx.plan(|planner| planner.repair(drift, failed_mappings));
            execute::run(cx, plan, &|_, _| ())
        });
        if outcome.is_err() {
            self.mark_in_doubt();
        }
        let repaired = outcome?.stats.repaired;
        self.sink.refresh(&self.state.tables)?;
        self.recompute_stale_views(ViewPlans::Renew)?;
        Ok(repaired)
    }

    /// Builds the indexes that have become worthwhile, until `is_cancelled` returns true.
    pub(crate) fn build_indexes(&mut self, is_cancelled: &(dyn Fn() -> bool + Sync)) {
        self.sink.maintain(&self.state.tables, is_cancelled);
    }
}

/// Replaces the mappings in the current transaction, and returns the tables that this has loaded.
pub(crate) fn change_mappings(
    cx: &mut Context,
    mappings: Mappings,
    failed_mappings: &FailedMappings,
    progress: LoadObserver,
) -> Result<Vec<LoadedTable>> {
    let plan = cx.plan(|planner| planner.change_mappings(mappings, failed_mappings))?;
    Ok(execute::run(cx, plan, progress)?.loaded)
}
