//! Starts evolutions, and advances them one step at a time.
//!
//! A rollback treats the old table that is kept as the shadow, and swaps again.
//! `Evolution::exchanged` is set once the first swap has happened.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use maniac_base::Version;
use maniac_duckdb_host::sessions::PendingValue;
use maniac_model::error::{Error, Result};
use maniac_model::reload::ReloadReason;
use maniac_model::schema::{Mapping, Mappings, MirrorTable, Names, keep_widened};
use maniac_model::source::now_ms;
use maniac_model::sql::Name;
use maniac_sink::{Connection, Operation, indexes, state};
use maniac_views::{Functions, Readiness, ViewRequest};

use crate::applier::Applier;
use crate::convert::expressions::{claim, form, name_taken};
use crate::evolution::shadow::{Shadow, StepOutcome};
use crate::execute::context::{Context, ViewPlans};
use crate::execute::{error_views, schema};
use crate::replica::ReplicaRole;
use crate::state::evolution::{Evolution, Stage};
use crate::{history, plan};

/// An evolution is abandoned after this many failed steps.
const MAX_FAILURES: u32 = 3;
/// The longest time for which the verification of a view delays the next batch.
const CHECK_TIMEOUT: Duration = Duration::from_millis(10);

/// A row of `maniac_evolve_status`.
pub struct EvolutionStatus {
    /// The stored record.
    pub evolution: Evolution,
    /// The name of the current phase.
    pub state: &'static str,
    /// The version of the shadow that is being built, and the number of rows read for it.
    pub progress: Option<(Version, u64)>,
}

/// The in-memory progress of the evolution that is being built. Evolutions run one at a time.
#[derive(Default)]
pub struct Evolver {
    shadow: Option<Shadow>,
    failures: u32,
    /// The numbers of the rollbacks whose kept table still has the version of its swap. Steps
    /// advance that table without storing its version, so an earlier process's is filled again.
    unstarted_rollbacks: BTreeSet<u64>,
    /// The background query that verifies the rows of a view's shadow.
    view_check: Option<PendingValue>,
}

impl Evolver {
    /// Starts an online change of a source table's mapping, and drops the old table that its last
    /// evolution has kept. After the swap, the old table is kept for the duration `keep`.
    ///
    /// # Errors
    /// Fails if the table is unknown or evolving, with `Mapping` or `HeldBack` if the mapping is
    /// unusable, or with the error of the transaction.
    pub fn evolve(
        &mut self,
        applier: &mut Applier,
        table: &Name,
        mapping: Mapping,
        keep: Duration,
    ) -> Result<()> {
        let new = Evolution {
            mapping,
            ..begin_evolution(applier, table, keep)?
        };
        applier.check_alias(table, &new.mapping)?;
        let evolved = evolved_table(&applier.context(), &new)?;
        let mut mappings = applier.mappings().clone();
        mappings.set(table, new.mapping.clone());
        (applier.context()).plan(|planner| planner.check_omissions(&mappings))?;
        let keeps_name = applier
            .state()
            .name_of(table)
            .is_some_and(|name| name == evolved.name);
        // A mapping's name is never given a suffix, so refuse one that is taken now, and not at the
        // swap.
        if evolved.projection.is_some()
            && !keeps_name
            && !applier
                .context()
                .state
                .tables
                .names()
                .is_free(&evolved.name)
        {
            return Err(name_taken(evolved));
        }

        self.commit(applier, &new, &|cx| drop_shadow(cx, table))
    }

    /// Starts an online change of a view's query. Batches maintain the shadow view, which has the
    /// new query, like any other view.
    ///
    /// # Errors
    /// Fails if the view is unknown or evolving, the query is not supported, or the transaction
    /// fails.
    pub fn evolve_view(
        &mut self,
        applier: &mut Applier,
        asked: &ViewRequest<'_>,
        functions: Arc<Functions>,
        keep: Duration,
    ) -> Result<()> {
        let name = asked.name;
        let new = Evolution {
            is_view: true,
            ..begin_evolution(applier, asked.name, keep)?
        };
        let view = applier
            .materialized_views()
            .into_iter()
            .find(|view| view.name == name);
        let view = view.ok_or_else(|| {
            Error::not_found(format!(
                "the mirror has no view {name}: make it with maniac_view"
            ))
        })?;
        if view.is_deferred {
            return Err(Error::input(format!(
                "view {name} is deferred: maniac_view replaces its query in the background"
            )));
        }
        // The view keeps its partitions unless the call gives others.
        let partition_by = if asked.partition_by.is_empty() {
            &view.partition_by
        } else {
            asked.partition_by
        };
        let asked = &ViewRequest {
            partition_by,
            ..*asked
        };

        applier.context().state.views.set_functions(functions);
        let plan =
            applier
                .state()
                .views
                .plan(applier.connection(), &applier.state().tables, asked)?;
        self.commit(applier, &new, &|cx| {
            drop_shadow(cx, name)?;
            cx.state.views.add(
                &mut *cx.sink,
                &ViewRequest {
                    name: &new.shadow_name(),
                    ..*asked
                },
                plan.clone(),
            )?;
            cx.state.views.write(&mut *cx.sink)
        })
    }

    /// Cancels an evolution that is being built, or starts to restore the old table.
    ///
    /// # Errors
    /// Returns `Input` if there is nothing to roll back, or the error of the transaction.
    pub fn roll_back(&mut self, applier: &mut Applier, table: &str) -> Result<()> {
        applier.reconcile()?;
        match applier.state().mapper.evolution_of(table) {
            Some(evolution) if evolution.stage == Stage::Building => {
                if evolution.exchanged.is_some() {
                    // The rollback has already begun.
                    return Ok(());
                }
                self.end(applier, evolution, Stage::RolledBack)
            }
            Some(evolution) if evolution.stage == Stage::Kept => {
                // The kept table becomes the shadow, which catches up and is then swapped back.
                let rollback = Evolution {
                    stage: Stage::Building,
                    ..evolution
                };
                self.commit(applier, &rollback, &|_| Ok(()))?;
                self.unstarted_rollbacks.insert(rollback.number);
                Ok(())
            }
            _ => Err(Error::input(format!(
                "no old form of {table} is kept: give it that form with maniac_evolve"
            ))),
        }
    }

    /// Checks that a table or view may be redefined.
    ///
    /// # Errors
    /// Returns `Input` if an evolution that the user has started is being built for it.
    pub fn check_not_evolving(applier: &Applier, table: &str) -> Result<()> {
        match applier.state().mapper.evolution_of(table) {
            Some(Evolution {
                stage: Stage::Building,
                is_copy: false,
                ..
            }) => Err(Error::input(format!(
                "{table} is evolving: wait until maniac_evolve_status says that it has, or call maniac_evolve_rollback"
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the status of the latest evolution of each table and view.
    pub fn statuses(&self, applier: &Applier) -> Vec<EvolutionStatus> {
        let statuses = applier.state().mapper.evolutions().iter().map(|evolution| {
            let shadow = self
                .shadow
                .as_ref()
                .filter(|shadow| shadow.table.name == evolution.shadow_name());
            let mut progress = shadow.map(|shadow| (shadow.version, shadow.rows_read));
            let state = match evolution.stage {
                Stage::Building if evolution.is_view => {
                    let target = &applier.connection().target;
                    match applier
                        .state()
                        .views
                        .readiness(target, &evolution.shadow_name())
                    {
                        Readiness::Filling(rows) => {
                            progress = Some((applier.version(), rows));
                            "Filling"
                        }
                        _ => "Checking",
                    }
                }
                // Evolutions run one at a time, so one without a shadow is waiting for its turn.
                Stage::Building => shadow.map_or("Waiting", Shadow::phase_name),
                Stage::Kept | Stage::Done => "Done",
                Stage::RolledBack => "RolledBack",
                Stage::Failed(_) => "Failed",
            };
            EvolutionStatus {
                evolution: evolution.clone(),
                state,
                progress,
            }
        });
        statuses.collect()
    }

    /// Returns true if `step` has work to do.
    pub(crate) fn is_due(applier: &Applier) -> bool {
        due_evolution(applier).is_some()
    }

    /// Releases the shadow, and its snapshot of the source, if a batch has ended its evolution.
    pub(crate) fn discard_obsolete_shadow(&mut self, applier: &Applier) {
        let mut building = applier
            .state()
            .mapper
            .evolutions()
            .iter()
            .filter(|evolution| evolution.stage == Stage::Building);
        self.shadow.take_if(|shadow| {
            building.all(|evolution| evolution.shadow_name() != shadow.table.name)
        });
    }

    /// Runs one step, and returns true if it has swapped a table or view. The failure of a shadow
    /// is recorded in its evolution and does not stop the mirror.
    pub(crate) fn step(&mut self, applier: &mut Applier) -> Result<bool> {
        applier.reconcile()?;
        let Some(evolution) = due_evolution(applier).cloned() else {
            return Ok(false);
        };
        // `is_copy` marks an evolution that the mirror has started itself, to replace a large
        // overlay with a full copy. It is obsolete if the table has since been reloaded or
        // remapped.
        let is_wanted = || {
            is_overlay(applier, &evolution.table)
                && applier.state().mapper.mapping_of(&evolution.table) == evolution.mapping
        };
        // A kept table is due only when its time has expired.
        if evolution.stage == Stage::Kept || (evolution.is_copy && !is_wanted()) {
            self.end(applier, evolution, Stage::Done)?;
            return Ok(false);
        }

        let built = if evolution.is_view {
            self.build_view(applier, &evolution)
        } else {
            self.build(applier, &evolution)
        };
        let error = match built {
            Ok(has_exchanged) => return Ok(has_exchanged),
            Err(error) => error,
        };

        applier.mark_in_doubt();
        applier.reconcile()?;
        // The connection may have failed after the swap was committed. The stored record has then
        // changed, and the step has succeeded.
        let stored = applier.state().mapper.evolution_of(&evolution.table);
        if stored.as_ref() != Some(&evolution) {
            return Ok(true);
        }
        self.failures += 1;
        tracing::warn!(kind = ?error.kind(), table = evolution.table.as_str(), failures = self.failures, "evolution step failed");
        // A value on which the mapping fails would fail again, so it gets no retry.
        let is_of_row = error.is_value_error() || matches!(error, Error::Row { .. });
        if is_of_row || self.failures >= MAX_FAILURES {
            // The user knows the table by its own name, and not by that of its shadow.
            let reason = error
                .to_string()
                .replace(evolution.shadow_name().as_str(), &evolution.table);
            self.end(applier, evolution, Stage::Failed(reason))?;
        }
        Ok(false)
    }

    /// Runs one step for a table, and returns true if that was the swap.
    fn build(&mut self, applier: &mut Applier, evolution: &Evolution) -> Result<bool> {
        let mut shadow = match self
            .shadow
            .take()
            .filter(|shadow| shadow.table.name == evolution.shadow_name())
        {
            Some(shadow) => shadow,
            None => {
                let reuses_old = self.unstarted_rollbacks.remove(&evolution.number);
                begin_shadow(&applier.context(), evolution, reuses_old)?
            }
        };

        let input = shadow.prepare_step()?;
        let outcome = applier.transaction(|cx| {
            state::check_owner(cx.sink.connection())?;
            let outcome = shadow.step(&input, cx.sink, cx.rejects, cx.state.version)?;
            cx.set_commit_message(&format!("{} evolves", evolution.table))?;
            Ok(outcome)
        })?;
        match outcome {
            StepOutcome::Ready => {
                self.swap(applier, evolution, &shadow.table)?;
                return Ok(true);
            }
            // The shadow cannot follow the source's changes, so a new one is filled from scratch.
            StepOutcome::Outdated => shadow = begin_shadow(&applier.context(), evolution, false)?,
            StepOutcome::Advanced => {}
        }
        self.shadow = Some(shadow);
        Ok(false)
    }

    /// Runs one step for a view, and returns true if that was the swap.
    fn build_view(&mut self, applier: &mut Applier, evolution: &Evolution) -> Result<bool> {
        let shadow = evolution.shadow_name();
        let check = self.view_check.take();
        let Connection {
            session, target, ..
        } = applier.connection();
        let check = match applier.state().views.readiness(target, &shadow) {
            Readiness::Stopped(reason) => return Err(Error::input(reason)),
            // The query compares the shadow's rows with its definition, and returns `true` if they
            // agree.
            Readiness::Filled(query) => match check {
                Some(running) => running,
                None => session.query_in_background(query)?,
            },
            // Each step adds the rows of one more range of keys.
            Readiness::Filling(_) => {
                let message = format!("{} evolves", evolution.table);
                applier.change_views(&message, Some(&shadow), |cx| {
                    cx.state
                        .views
                        .backfill_slice(&mut *cx.sink, &cx.state.tables, &shadow)?;
                    cx.finish_views(ViewPlans::Keep)
                })?;
                return Ok(false);
            }
        };

        // The shadow is filled. Wait briefly for its verification, or look again in the next step.
        let answer = match check.recv_timeout(CHECK_TIMEOUT) {
            Err(RecvTimeoutError::Timeout) => {
                self.view_check = Some(check);
                return Ok(false);
            }
            answer => answer.map_err(Error::source)??,
        };
        if answer.as_deref() != Some("true") {
            return Err(Error::source(format!(
                "the rows of {shadow} are not those of its query"
            )));
        }

        let next = evolution.exchanged_at(applier.version());
        // The first swap keeps the old view under this name. A rollback keeps none.
        let kept_as = evolution.exchanged.is_none().then(|| next.shadow_name());
        self.commit(applier, &next, &|cx| {
            cx.state
                .views
                .swap(&mut *cx.sink, &evolution.table, &shadow, kept_as.as_deref())?;
            // The swapped view may have other columns.
            cx.finish_views(ViewPlans::Renew)?;
            Ok(())
        })?;
        Ok(true)
    }

    /// Replaces a table with its shadow.
    fn swap(
        &mut self,
        applier: &mut Applier,
        evolution: &Evolution,
        shadow: &MirrorTable,
    ) -> Result<()> {
        let source = &shadow.source;
        let at = applier.version();
        let rolls_back = evolution.exchanged.is_some();
        // The record holds the mapping of the table that is not live, which is the old one from now
        // on.
        let mapping = applier.state().mapper.mapping_of(source);
        let next = Evolution {
            mapping,
            ..evolution.exchanged_at(at)
        };
        self.commit(applier, &next, &|cx| {
            let stored = cx.state.tables.clone();

            // Keep the live table for a rollback if possible, and drop it otherwise.
            if let Some(stopped) = cx.state.mapper.take_stopped(source) {
                error_views::remove_obsolete(cx, &[])?;
                schema::drop_table(cx, &stopped)?;
            }
            match cx.state.tables.take(source) {
                Some(old)
                    if !rolls_back
                        && cx.sink.storage(&old.name).can_alter
                        && cx.sink.is_intact(&old) =>
                {
                    cx.state.tables.names().release(&old.name);
                    // DuckDB cannot rename a table that has indexes.
                    indexes::remove(cx.sink.connection(), &old)?;
                    schema::move_rows(cx, &old, &next.shadow_name())?;
                }
                Some(old) => schema::drop_table(cx, &old.name)?,
                None => {}
            }

            // Give the shadow its final name.
            let name = Name::from(evolution.mapping.target.as_deref().unwrap_or(source));
            // A mapping's name must be free, whereas an unmapped table may get a suffix.
            let table = match shadow.projection {
                Some(_) => claim(
                    cx.state.tables.names(),
                    MirrorTable {
                        name,
                        ..shadow.clone()
                    },
                )?,
                None => MirrorTable {
                    name: cx.state.tables.names().claim(&name),
                    ..shadow.clone()
                },
            };
            schema::move_rows(cx, shadow, &table.name)?;
            cx.sink.execute(Operation::Reindex(&table))?;
            cx.state.views.table_reloaded(&table.name);
            let reason = if evolution.is_copy {
                ReloadReason::LargeOverlay
            } else {
                ReloadReason::MappingChange
            };
            cx.state.reloads.record(&table.name, reason);
            cx.state.tables.add(table);
            // The old mapping's history ends here, unless the new one continues it.
            cx.state.mapper.open_gap(source, at);

            // Record the new mapping, which also says what its history keeps.
            let mapper = &mut cx.state.mapper;
            mapper.mappings_mut().set(source, evolution.mapping.clone());
            mapper.update_lineage(cx.options.admission_rules(), at, || cx.source.tables(at))?;
            if let Some(index) = cx.state.tables.position(source) {
                // The mapping may change any row, so `None` makes the table's history compare all
                // rows.
                history::rows::record(cx.sink, cx.state, index, at, None)?;
            }
            let successors = vec![(source.clone(), source.clone())];
            for (from, to) in
                plan::renames(&cx.state.mapper, &stored, &cx.state.tables, &successors)
            {
                cx.state.views.table_renamed(cx.sink, &from, &to)?;
            }
            cx.write_tables(&stored)?;
            // The new table may have other columns.
            cx.finish_views(ViewPlans::Renew)?;
            Ok(())
        })
    }

    /// Ends an evolution and drops its shadow.
    fn end(&mut self, applier: &mut Applier, evolution: Evolution, stage: Stage) -> Result<()> {
        let name = evolution.shadow_name();
        self.shadow.take_if(|shadow| shadow.table.name == name);
        let ended = Evolution { stage, ..evolution };
        self.commit(applier, &ended, &|cx| drop_shadow(cx, &ended.table))
    }

    /// Runs `work` and stores an evolution's record in the same transaction.
    fn commit(
        &mut self,
        applier: &mut Applier,
        evolution: &Evolution,
        work: &dyn Fn(&mut Context) -> Result<()>,
    ) -> Result<()> {
        // Every mapping is required to work, so a failure is returned instead of stopping its
        // table.
        applier.reconfigure(&|_, _| true, |cx, _| {
            work(cx)?;
            cx.state.mapper.set_evolution(evolution.clone());
            cx.state.mapper.write_evolutions(cx.sink.connection())?;
            // Writing the unchanged version fails if another process has taken the mirror over.
            state::write_version(cx.sink.connection(), cx.state.version)?;
            cx.set_commit_message(&format!("{} evolves", evolution.table))
        })?;
        self.failures = 0;
        self.view_check = None;
        tracing::info!(
            table = evolution.table.as_str(),
            is_swapped = evolution.exchanged.is_some(),
            "evolution changed its stage"
        );
        Ok(())
    }
}

/// Returns a new record for a table or view, unless it is evolving already.
fn begin_evolution(applier: &mut Applier, table: &str, keep: Duration) -> Result<Evolution> {
    applier.reconcile()?;
    Evolver::check_not_evolving(applier, table)?;
    let state = applier.context().state;
    Ok(state.mapper.new_evolution(&mut state.tables, table, keep))
}

/// Drops the shadow, or the kept old version, of a table or view.
pub(crate) fn drop_shadow(cx: &mut Context, table: &str) -> Result<()> {
    let Some(evolution) = cx.state.mapper.evolution_of(table) else {
        return Ok(());
    };
    if evolution.is_view {
        cx.state.views.remove(cx.sink, &evolution.shadow_name())?;
        Ok(())
    } else {
        schema::drop_table(cx, &evolution.shadow_name())
    }
}

/// Returns true if a source table is mirrored as an overlay, the only view that cannot be altered.
fn is_overlay(applier: &Applier, source: &Name) -> bool {
    let tables = &applier.state().tables;
    tables
        .position(source)
        .map(|index| applier.sink().storage(&tables[index].name))
        .is_some_and(|storage| storage.is_composite && !storage.can_alter)
}

/// Returns the first evolution that is being built, or whose old table has expired.
fn due_evolution(applier: &Applier) -> Option<&Evolution> {
    let is_due = |evolution: &&Evolution| {
        evolution.stage == Stage::Building
            || evolution
                .kept_until_ms()
                .is_some_and(|until| until <= now_ms())
    };
    // A standby adopts the result of the writer's evolution.
    let due = applier.state().mapper.evolutions().iter().find(is_due)?;
    (applier.role() == ReplicaRole::Writer).then_some(due)
}

/// Creates a shadow. With `reuses_old`, a kept old table resumes at the version of the swap.
fn begin_shadow(cx: &Context, evolution: &Evolution, reuses_old: bool) -> Result<Shadow> {
    let table = MirrorTable {
        name: evolution.shadow_name(),
        ..evolved_table(cx, evolution)?
    };
    let (version, is_filled) = match evolution.exchanged {
        Some((swapped_at, _)) if reuses_old && cx.sink.is_intact(&table) => {
            (Version(swapped_at), true)
        }
        _ => (cx.state.version, false),
    };
    Ok(Shadow::new(
        table,
        version,
        is_filled,
        cx.sink.connection().source.clone(),
        cx.options.on_mismatch,
    ))
}

/// Returns the mirror table that an evolution's mapping produces, with its name after the swap.
fn evolved_table(cx: &Context, evolution: &Evolution) -> Result<MirrorTable> {
    let Evolution { table, mapping, .. } = evolution;
    let source = cx
        .selected_tables(cx.state.version)?
        .into_iter()
        .find(|source| source.name == *table);
    let source = source.ok_or_else(|| {
        Error::not_found(format!(
            "the mirror has no table {table} at version {}",
            cx.state.version
        ))
    })?;

    let mut mappings = Mappings::default();
    mappings.set(table, mapping.clone());
    let lineage = cx.state.mapper.lineage();
    if let Some(reason) = lineage.held_back(&mappings, table) {
        return Err(Error::HeldBack {
            table: source.name.into(),
            reason,
        });
    }

    let Connection {
        session, target, ..
    } = cx.sink.connection();
    let former = cx
        .state
        .tables
        .position(&source.name)
        .map(|index| &*cx.state.tables[index]);
    // `form` returns `None` for an empty mapping, which turns the table back into a plain copy.
    let mapping = lineage.recorded_mapping(&mappings, table);
    if let Some(mapped) = form(session, target, mapping, &source, former)? {
        return Ok(mapped);
    }

    let mut plain = target.define(&source, &mut Names::default());
    // The unused columns of a mapped table have no meaningful types, so keep only the widened types
    // of an unmapped one.
    if let Some(former) = former
        && former.projection.is_none()
    {
        keep_widened(former, &mut plain);
    }
    Ok(plain)
}
