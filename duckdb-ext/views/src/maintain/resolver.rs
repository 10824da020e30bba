//! Plans views against the current tables, views and renames of a mirror.
//!
//! A tiered mirror maintains most views in its hot tier, and the partitioned ones in its lake tier.

use std::sync::Arc;

use super::histories::with_histories;
use super::renames::Renames;
use super::view::{View, ViewRequest, ViewState};
use crate::parse::error::{PlanError, PlanResult};
use crate::parse::from_item::{Relation, Size};
use crate::parse::functions::Functions;
use crate::parse::parser::Parser;
use crate::partitioned::partitioned;
use crate::plan::planner::Planner;
use crate::plan::step_plan::Class;
use crate::view_plan::{Mode, ViewPlan};
use maniac_model::schema::{MirrorTable, Tables};
use maniac_model::sql::Name;
use maniac_sink::Connection;

/// Resolves the function names and former table names in the queries of views.
#[derive(Clone, Debug, Default)]
pub(crate) struct Resolver {
    pub functions: Arc<Functions>,
    pub renames: Arc<Renames>,
}

impl Resolver {
    /// Plans a view that may read the mirror's tables and the views in `readable`. `prefix` begins
    /// the names of its steps. A name in `all` that is not readable is refused, because it could
    /// form a cycle.
    fn plan_of(
        &self,
        connection: &Connection,
        tables: &Tables,
        readable: &[&View],
        all: &[View],
        request: &ViewRequest<'_>,
        prefix: &str,
    ) -> PlanResult<ViewPlan> {
        let Connection {
            session, target, ..
        } = connection;

        // Describe everything that the query may read.
        let of_table = |table: &Arc<MirrorTable>| Relation {
            name: table.name.clone(),
            columns: table
                .output_columns()
                .into_iter()
                .map(|(name, _)| name.clone())
                .collect(),
            from: Some(target.table(&table.name)),
            size: Size::Table,
        };
        let of_view = |view: &&View| match (&view.plan, &view.state) {
            (Some(plan), ViewState::Live | ViewState::NeedsRebuild) => plan.as_relation(&view.name),
            // Without a FROM item, the planner refuses the view as one that has stopped.
            _ => Relation {
                name: view.name.clone(),
                columns: Vec::new(),
                from: None,
                size: Size::Table,
            },
        };
        let relations: Vec<Relation> = with_histories(connection, tables)
            .iter()
            .map(of_table)
            .chain(readable.iter().map(of_view))
            .collect();
        let later_views: Vec<&Name> = all.iter().map(|view| &view.name).collect();
        let clock_views: Vec<&str> = readable
            .iter()
            .filter(|view| view.reads_clock())
            .map(|view| view.name.as_str())
            .collect();
        let executor = session;
        let functions = &self.functions;
        let planner = Planner {
            executor,
            parser: &Parser::new(executor)?,
            target,
            functions,
            relations: &relations,
            later_views: &later_views,
            clock_views: &clock_views,
        };

        // The query may still use the former names of tables that have been renamed.
        let sql = self.renames.apply(connection, request.sql, |name| {
            relations.iter().any(|relation| relation.name == name)
        });
        let mut plan = ViewPlan::new(
            &planner,
            sql.as_deref().unwrap_or(request.sql),
            request.mode(),
            prefix,
        )?;

        if !request.partition_by.is_empty() {
            // Add the partition keys, and a step that stores the view's own columns if one is
            // needed.
            plan = partitioned(&planner, tables, plan, request.partition_by, prefix)?;
            let is_in_lake = |name: &str| {
                tables.iter().any(|table| table.name == name)
                    || readable
                        .iter()
                        .any(|view| view.name == name && !view.partition_by.is_empty())
            };
            if let Some(name) = plan
                .definition
                .reads
                .iter()
                .find(|name| !target.is_lake() && !is_in_lake(name))
            {
                let reason = format!(
                    "it reads {name}, which only the hot tier maintains: with tiers, a partitioned view can read \
                     tables and other partitioned views"
                );
                return Err(PlanError::fatal(reason));
            }
        }

        // A plain view stores nothing, so the checks below do not apply.
        if request.mode() == Mode::Query {
            return Ok(plan);
        }

        // Refuse a plan whose rows cannot be stored, or whose inputs cannot be read.
        let mut stored = plan
            .steps(request.name)
            .into_iter()
            .filter(|(_, step)| step.class != Class::Query);
        if let Some(reason) = stored.find_map(|(_, step)| step.unsupported_type(target)) {
            return Err(PlanError::fatal(reason.to_string()));
        }
        for view in readable {
            if plan.definition.reads(&view.name) {
                check_readable(view, request)?;
            }
        }
        Ok(plan)
    }

    /// Plans all views again after a schema change. A view is rebuilt if its plan has changed, and
    /// fails if it has no plan.
    pub(crate) fn replan(&self, views: &mut [View], connection: &Connection, tables: &Tables) {
        for index in 0..views.len() {
            let earlier: Vec<&View> = views[..index].iter().collect();
            // Keep the prefix of the view's existing steps, so that their names stay the same.
            let prefix = match views[index].step_names().next() {
                Some(name) => name.trim_end_matches(char::is_numeric).to_string(),
                None => unused_prefix(views),
            };
            let plan = self.plan_of(
                connection,
                tables,
                &earlier,
                views,
                &views[index].request(),
                &prefix,
            );
            let view = &mut views[index];
            match plan {
                Ok(plan) => view.set_plan(plan, &connection.target),
                Err(error) => {
                    let reason = error.message(&view.sql);
                    view.plan = None;
                    // Nothing reports that a missing table outside the mirror has appeared, so try
                    // again later.
                    if matches!(view.request().mode(), Mode::MayRefresh | Mode::Deferred) {
                        view.restart.schedule();
                    }
                    // A view that has already stopped for this reason need not be stopped again.
                    if view.state != ViewState::Stopped(reason.clone()) {
                        view.state = ViewState::Failed(reason);
                    }
                }
            }
        }
    }

    /// Plans a new view, or a new query for one of `views`.
    pub(crate) fn plan_request(
        &self,
        views: &[View],
        connection: &Connection,
        tables: &Tables,
        request: &ViewRequest<'_>,
    ) -> PlanResult<ViewPlan> {
        // A view must not read the views that depend on it. That rules out cycles.
        let mut dependents: Vec<&View> = Vec::new();
        let mut others: Vec<&View> = Vec::new();
        // Nor may it read a replacement that is still being built, or a retained former view.
        for view in views.iter().filter(|view| !view.is_shadow_or_old()) {
            if view.is_named(request.name) || dependents.iter().any(|input| view.reads(&input.name))
            {
                dependents.push(view)
            } else {
                others.push(view)
            }
        }
        self.plan_of(
            connection,
            tables,
            &others,
            views,
            request,
            &unused_prefix(views),
        )
    }
}

/// Fails if the requested view must not read the view `input`.
fn check_readable(input: &View, request: &ViewRequest<'_>) -> PlanResult<()> {
    let name = &input.name;
    if input.request().mode() == Mode::Query {
        return Err(PlanError::fatal(format!(
            "it reads {name}, which stores no rows: make that one with maniac_view first"
        )));
    }
    if input.is_deferred && !request.is_deferred {
        return Err(PlanError::fatal(format!(
            "it reads {name}, which is deferred: give deferred := true for both or for neither"
        )));
    }
    Ok(())
}

/// Returns a prefix for the names of steps that none of `views` has.
fn unused_prefix(views: &[View]) -> String {
    let names = || {
        views
            .iter()
            .flat_map(|view| view.step_names().chain([view.name.as_str()]))
    };
    let is_unused = |prefix: &String| !names().any(|name| name.starts_with(prefix));
    (1..)
        .map(|number| format!("_maniac_step_{number}_"))
        .find(is_unused)
        .unwrap_or_default()
}
