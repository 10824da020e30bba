//! Takes over an existing mirror, and continues it at its applied version or reloads it.

use std::collections::BTreeSet;
use std::sync::Arc;

use maniac_base::{Kind, Version};
use maniac_model::error::{Error, Result};
use maniac_model::reload::ReloadReason;
use maniac_model::schema::{Names, VIEWS_TABLE, renew};
use maniac_model::source::SourceTable;
use maniac_sink::state::{self, StateRow};
use maniac_sink::{Connection, Drift, MissingFiles, Operation, indexes, upsert};
use maniac_views::Functions;

use super::found::{StoredState, await_commit};
use super::plan::Reopening;
use super::summary::count_rows;
use super::{reload, salvage, upgrade};
use crate::applier::Applier;
use crate::convert::rejects::Rejects;
use crate::execute;
use crate::execute::load::LoadObserver;
use crate::execute::stats::LoadedTable;
use crate::read::table_filter;

/// How often a takeover is tried while batches of the previous owner commit first.
const TAKEOVER_ATTEMPTS: u32 = 10;

/// Continues a mirror whose mappings the applier has read.
pub(super) fn run(
    applier: &mut Applier,
    reopening: Reopening<'_>,
    missing: &MissingFiles,
    progress: LoadObserver,
) -> Result<Vec<LoadedTable>> {
    let reload = |applier: &mut Applier| {
        reload::start_over(applier, None, ReloadReason::MissedCommits, progress)
    };
    let (state, loaded) = match reopening {
        // This recreates the state row, which then needs no upgrade.
        Reopening::Salvage { version } => {
            return salvage::rebuild(applier, version, missing, progress);
        }
        Reopening::Resync { state, common } => {
            Takeover::run(applier, state, missing)?;
            let loaded = reload::start_over(applier, common, ReloadReason::Resync, progress)?;
            (state, loaded)
        }
        Reopening::Reload(state) => {
            Takeover::run(applier, state, missing)?.settle(applier)?;
            (state, reload(applier)?)
        }
        Reopening::Resume(state) => {
            let takeover = Takeover::run(applier, state, missing)?;
            let loaded = match takeover.settle(applier)? {
                Some(sources) => takeover.keep_tables(applier, &sources, progress)?,
                None => reload(applier)?,
            };
            (state, loaded)
        }
    };
    upgrade::finish(applier, &state.row)?;
    Ok(loaded)
}

/// A mirror that this applier owns, and what is left to repair in it.
struct Takeover<'t> {
    /// The state row before the takeover.
    stored: &'t StateRow,
    missing: &'t MissingFiles,
    /// The tables that have inlined rows.
    inlined: BTreeSet<String>,
    /// The indexes that DuckDB cannot have damaged while the mirror was detached.
    trusted_indexes: Vec<String>,
}

impl<'t> Takeover<'t> {
    /// Fences the previous owner, and removes what no continuation can use.
    fn run(
        applier: &mut Applier,
        state: &'t StoredState,
        missing: &'t MissingFiles,
    ) -> Result<Takeover<'t>> {
        let stored = &state.row;
        take_ownership(applier, stored, state.applied)?;
        let trusted_indexes = drop_untrusted_indexes(applier)?;
        let inlined = if missing.is_empty() {
            upgrade::replace_inlined_tables(applier, stored)?
        } else {
            BTreeSet::new()
        };
        Ok(Takeover {
            stored,
            missing,
            inlined,
            trusted_indexes,
        })
    }

    /// Finds the version at which the previous owner was fenced. Returns the source's tables at
    /// that version, or `None` if only a reload gives a known state.
    fn settle(&self, applier: &mut Applier) -> Result<Option<Vec<SourceTable>>> {
        // Another process may have advanced a lake until then, and so its hot tier too.
        if applier.sink().target().ends_in_parquet() {
            match applier.reread_state() {
                // The snapshots that recorded the applied version are gone.
                Err(Error::Expired(_)) => return Ok(None),
                outcome => outcome?,
            }
        }
        if applier.replica.is_some() {
            await_commit(applier.source(), applier.version())?;
        }
        upgrade::close_state_row(applier, self.stored)?;
        salvage::drop_derived_tables(applier, self.missing)?;

        match applier.selected_tables(applier.version()) {
            // The mirror was detached for longer than the store's retention.
            Err(Error::HistoryPruned(_)) => Ok(None),
            sources => sources.map(Some),
        }
    }

    /// Reloads the tables that cannot continue, and loads those that are selected but absent.
    fn keep_tables(
        &self,
        applier: &mut Applier,
        sources: &[SourceTable],
        progress: LoadObserver,
    ) -> Result<Vec<LoadedTable>> {
        let version = applier.version();
        let mut cx = applier.context();
        let mut drift = cx.find_drift()?;
        for table in cx.state.tables.iter() {
            let name = table.name.as_str();
            if self.missing.contains_key(name) || self.inlined.contains(name) {
                drift.insert(table.source.clone());
            }
        }
        validate_tables(applier, sources, drift, progress)?;

        // Restore the layouts of a lake, and the indexes of native tables.
        let tables = applier.state().tables.clone();
        if let Some(lake) = applier.context().sink.as_lake_mut() {
            lake.restore_layouts(&tables, version)?;
        }
        for table in tables.iter() {
            if !indexes::are_present(table, &self.trusted_indexes) {
                applier.transaction(|cx| cx.sink.execute(Operation::Reindex(table)))?;
            }
        }

        let has_new_selection = applier.options().selection != self.stored.selection;
        if has_new_selection {
            let wanted = table_filter(applier.options());
            applier.source().check_readable(version, wanted)?;
        }
        // The lineage changes with the option `admit`.
        let mapper = &applier.state().mapper;
        let mut updated = mapper.clone();
        let rules = applier.options().admission_rules();
        updated.update_lineage(rules, version, || applier.source().tables(version))?;
        let has_new_lineage = !updated.is_unchanged_since(mapper);
        // Applying the same mappings again loads the missing tables, and retries the stopped ones.
        if has_new_selection || has_new_lineage || !mapper.stopped().is_empty() {
            applier.configure(applier.mappings().clone(), progress)?;
        }
        upgrade::load_virtual_tables(applier, self.stored, progress)?;
        row_counts(applier)
    }
}

/// Reads the mirror's metadata, and fences its previous owner.
fn take_ownership(applier: &mut Applier, state: &StateRow, applied: Version) -> Result<()> {
    let cx = applier.context();
    cx.state.version = applied;
    cx.state.read_tables(cx.sink.connection())?;
    if state::has_table(cx.sink.session(), cx.sink.target(), VIEWS_TABLE)? {
        let functions = cx.sink.session().with_lakes_paused(Functions::read)?;
        cx.state.views.set_functions(Arc::new(functions));
        cx.state.read_views(cx.sink.connection())?;
    }

    // In a PostgreSQL catalog, a batch of the previous owner can make the claim conflict. Try
    // again.
    for attempt in 1.. {
        match claim(applier, state) {
            Ok(()) => break,
            Err(error)
                if attempt < TAKEOVER_ATTEMPTS
                    && error.kind() == Kind::Busy
                    && applier.sink().target().is_in_postgres() => {}
            Err(error) => return Err(error),
        }
    }
    *applier.context().rejects = Rejects::open(applier.sink().session(), applier.sink().target())?;
    Ok(())
}

/// Writes this applier's token into the state row, which fences the previous owner.
fn claim(applier: &mut Applier, state: &StateRow) -> Result<()> {
    applier.transaction(|cx| {
        upgrade::prepare_claim(cx.sink.connection(), state)?;
        state::claim(cx.sink.connection(), state, cx.options)?;
        cx.sink.execute(Operation::Label("attached", None))
    })
}

/// Compares the stored tables with the source and the sink, and reloads those that differ.
fn validate_tables(
    applier: &mut Applier,
    sources: &[SourceTable],
    drift: Drift,
    progress: LoadObserver,
) -> Result<()> {
    let cx = applier.context();
    let stored = cx.state.tables.clone();
    let target = cx.sink.target();
    // A table keeps its name in the mirror, so it claims one only from a throwaway set.
    let define = |source: &SourceTable| target.define(source, &mut Names::default());
    // `renew` redefines the tables whose stored columns differ from the source's, and names them.
    let renewed = renew(&mut cx.state.tables, sources, define);
    let tables_before = cx.state.tables.len();
    cx.state.apply_mappings(cx.sink.connection())?;
    // Plan the views again, because they may read columns that mappings compute.
    cx.state.read_views(cx.sink.connection())?;
    let Connection {
        session, target, ..
    } = cx.sink.connection();
    let mut drifted = session
        .with_lakes_paused(|session| upsert::drifted_tables(session, target, &cx.state.tables))?;
    drifted.extend(renewed);
    drifted.extend(drift);
    // Fewer tables than before mean that a mapping has failed, and the stop must be stored. A
    // mapping that fails during the repair only stops its table too.
    if !drifted.is_empty() || cx.state.tables.len() < tables_before {
        applier.transaction_isolating_failures(&|_, _| false, |cx, failed_mappings| {
            let mut plan = cx.plan(|planner| planner.repair(&drifted, failed_mappings));
            // The definitions and the stops above have changed the state outside a transaction.
            plan.stored_tables = Some(stored.clone());
            if !plan.mapper.stopped().is_empty() {
                plan.mapper.mark_changed();
            }
            execute::run(cx, plan, progress)
        })?;
    }
    Ok(())
}

/// Returns the indexes that remain. Views create theirs again in the next batch. Before that, it
/// drops those that DuckDB may have damaged while the mirror was detached.
fn drop_untrusted_indexes(applier: &Applier) -> Result<Vec<String>> {
    let views = applier.state().views.tables();
    let may_have_any = !views.is_empty()
        || applier
            .mappings()
            .iter()
            .any(|(_, mapping)| !mapping.indexes.is_empty());
    if may_have_any && applier.sink().target().is_native() {
        indexes::drop_untrusted(applier.connection(), &views)
    } else {
        Ok(Vec::new())
    }
}

pub(super) fn row_counts(applier: &Applier) -> Result<Vec<LoadedTable>> {
    count_rows(
        applier.sink().session(),
        applier.sink().target(),
        &applier.state().tables,
    )
}
