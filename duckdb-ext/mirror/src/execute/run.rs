//! Executes the parts of a plan in their order.

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::reload::ReloadReason;
use maniac_model::schema::{COLUMNS_TABLE, Tables};
use maniac_model::sql::sql;
use maniac_sink::Operation;
use maniac_sink::state::{self, VersionChange};

use super::context::{Context, ViewPlans};
use super::load::{self, LoadObserver};
use super::stats::{LoadedTable, WriteStats};
use super::upsert::Upsert;
use super::{error_views, histories, schema};
use crate::plan::{Obstacle, Plan, TablePlan, TableWrite, ViewStep, Watermark};

/// The work that a plan has done.
#[derive(Default)]
pub(crate) struct Executed {
    pub stats: WriteStats,
    /// The tables that were loaded or reloaded.
    pub loaded: Vec<LoadedTable>,
}

/// Executes a plan. `cx.state` then describes the mirror as the transaction's commit will leave it.
pub(crate) fn run(
    cx: &mut Context,
    mut plan: Plan<'_>,
    progress: LoadObserver,
) -> Result<Executed> {
    let at = plan.version;
    store_version(cx, plan.watermark, at)?;

    // Change the definitions and the schema.
    let tables_before = std::mem::replace(&mut cx.state.tables, plan.tables);
    let mapper_before = std::mem::replace(&mut cx.state.mapper, plan.mapper);
    if cx.state.mapper.evolutions() != mapper_before.evolutions() {
        cx.state.mapper.write_evolutions(cx.sink.connection())?;
    }
    error_views::remove_obsolete(cx, &plan.schema)?;
    for step in &plan.schema {
        schema::apply(cx, step)?;
    }

    // Write the tables, and then their histories.
    let mut writer = TableWriter {
        at,
        keeps_schema: plan.commits.iter().all(|commit| commit.schema.is_none()),
        counts_loads: plan.watermark != Watermark::Create,
        progress,
        executed: Executed::default(),
    };
    for table in &mut plan.writes {
        writer.write(cx, table)?;
    }
    let mut executed = writer.executed;
    histories::record_missed(cx, &plan.writes, &mapper_before, at)?;
    histories::write(cx, &plan.history_ends, &plan.writes, plan.commits, at)?;
    if !cx.state.mapper.stopped().is_empty() {
        // A retired table may still have the name that an error view needs.
        cx.sink.execute(Operation::DropRetired)?;
        error_views::create_missing(cx, at)?;
    }
    for source in cx.state.mapper.stopped().keys() {
        if !mapper_before.is_stopped(source) {
            let table = source.as_str();
            tracing::error!(table, "stopping a table; maniac_status has the reason");
        }
    }

    // Update the materialized views. The writes may have widened columns, so only now is it known
    // whether a definition has changed.
    let is_reshaped = cx.state.tables.unlike(&tables_before).next().is_some()
        || tables_before.unlike(&cx.state.tables).next().is_some();
    cx.state.version = at;
    let has_recreated_view = match plan.views {
        ViewStep::Update if is_reshaped => cx.finish_views(ViewPlans::Renew)?,
        ViewStep::Update => cx.finish_views(ViewPlans::Keep)?,
        ViewStep::Replan => cx.finish_views(ViewPlans::Renew)?,
        ViewStep::Postpone => false,
    };

    // Record the metadata that has changed, and the version of a batch.
    executed.stats.altered = cx.rejects.take_created()
        || !plan.schema.is_empty()
        || !executed.loaded.is_empty()
        || is_reshaped
        || has_recreated_view
        || !cx.state.mapper.is_unchanged_since(&mapper_before);
    if let Watermark::Advance { from, time_ms } = plan.watermark {
        cx.sink.execute(Operation::Advance(VersionChange {
            from,
            to: at,
            time_ms,
            is_altered: executed.stats.altered,
        }))?;
    }
    store_columns(cx, plan.stored_tables)?;
    cx.set_commit_message(&plan.label)?;
    Ok(executed)
}

/// Writes the version of a transaction that is no batch. That comes first, so that a fenced applier
/// fails before it loads a table.
fn store_version(cx: &Context, watermark: Watermark, at: Version) -> Result<()> {
    let connection = cx.sink.connection();
    match watermark {
        Watermark::Create => state::create(connection, at, cx.options),
        Watermark::Rebase => state::rebase(connection, at, &cx.options.selection),
        Watermark::Keep => state::write_version(connection, at),
        Watermark::Advance { .. } => Ok(()),
    }
}

/// Stores the column metadata of the tables that differ from `stored`, or else of all.
fn store_columns(cx: &Context, stored: Option<Tables>) -> Result<()> {
    if stored.is_none() {
        let columns = cx.sink.target().table(COLUMNS_TABLE);
        cx.sink.session().run(&sql!("DELETE FROM {columns}"))?;
    }
    cx.write_tables(&stored.unwrap_or_default())
}

/// Writes the tables of one plan, and adds up the work.
struct TableWriter<'p> {
    at: Version,
    /// True if no commit changes the schema.
    keeps_schema: bool,
    /// False for a new mirror, whose loads are no reloads.
    counts_loads: bool,
    progress: LoadObserver<'p>,
    executed: Executed,
}

impl TableWriter<'_> {
    fn write(&mut self, cx: &mut Context, plan: &mut TablePlan) -> Result<()> {
        let index = plan.index;
        let upsert = Upsert {
            index,
            at: self.at,
            keeps_schema: self.keeps_schema,
        };
        let stats = &mut self.executed.stats;
        let obstacle = match &mut plan.write {
            TableWrite::Keep => None,
            TableWrite::Upsert(changes) => upsert.write(cx, changes, stats)?,
            TableWrite::UpsertInPieces => {
                let source = &cx.state.tables[index].source;
                match cx.source.table_changes(cx.state.version, self.at, source)? {
                    Some(pieces) => upsert.write_pieces(cx, pieces, stats)?,
                    None => Some(Obstacle::NoPieces),
                }
            }
            TableWrite::Load(reason) => return self.load(cx, index, *reason),
            TableWrite::Reload(reason) => {
                *stats += load::retire(cx, index, *reason)?;
                return self.load(cx, index, *reason);
            }
        };

        // The changes could not be written, so let the plan decide again.
        let Some(obstacle) = obstacle else {
            return Ok(());
        };
        if let Obstacle::Mismatches(columns) = &obstacle {
            *stats += load::widen_columns(cx, index, columns, self.at)?;
        }
        plan.overcome(&obstacle);
        self.write(cx, plan)
    }

    fn load(&mut self, cx: &mut Context, index: usize, reason: ReloadReason) -> Result<()> {
        let table = cx.state.tables[index].name.clone();
        tracing::info!(
            table = table.as_str(),
            reason = reason.name(),
            "loading a table"
        );
        let copied = load::load(cx, index, self.at, &|rows| (self.progress)(&table, rows))?;
        if self.counts_loads {
            cx.state.reloads.record(&table, reason);
        }
        self.executed.stats += copied;
        self.executed.loaded.push(LoadedTable { table, copied });
        Ok(())
    }
}
