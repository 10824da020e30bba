//! Plans views against the current tables, views and renames of a mirror.

use std::sync::Arc;

use super::histories::with_histories;
use super::renames::Renames;
use super::view::{ALWAYS, View, ViewRequest, ViewState};
use crate::parse::error::{PlanError, PlanResult};
use crate::parse::functions::Functions;
use crate::parse::source::Relation;
use crate::plan::planner::Planner;
use crate::plan::view_plan::{Class, Plan, Shape, substitute_tables};
use maniac_model::schema::{MirrorTable, Tables};
use maniac_model::sql::sql;
use maniac_sink::Connection;

/// Resolves the function names and former table names in the queries of views.
#[derive(Clone, Debug, Default)]
pub struct Resolver {
    pub functions: Arc<Functions>,
    pub renames: Arc<Renames>,
}

impl Resolver {
    /// Plans a view that may read the mirror's tables and `views`.
    fn plan_of(
        &self,
        connection: &Connection,
        tables: &Tables,
        views: &[&View],
        request: &ViewRequest<'_>,
    ) -> PlanResult<Plan> {
        let Connection { session, target, .. } = connection;
        let of_table = |table: &Arc<MirrorTable>| Relation {
            name: table.name.clone(),
            columns: table.output_columns().into_iter().map(|(name, _)| name.to_string()).collect(),
            from: Some(target.table(&table.name)),
        };
        let mut relations: Vec<Relation> = with_histories(connection, tables).iter().map(of_table).collect();
        for view in views {
            let plan = view.plan.as_ref().filter(|_| matches!(view.state, ViewState::Live | ViewState::NeedsRebuild));
            let from = |plan: &Arc<Plan>| {
                let read = |index: usize| relations.iter().find(|relation| relation.name == plan.reads[index]);
                sql!(
                    "({})",
                    substitute_tables(&plan.query, &|index| read(index)
                        .and_then(|read| read.from.clone())
                        .unwrap_or_default())
                )
            };
            let columns = |plan: &Arc<Plan>| plan.columns.iter().map(|column| column.name.clone()).collect();
            relations.push(Relation {
                name: view.name.clone(),
                columns: plan.map_or(Vec::new(), columns),
                from: plan.map(from),
            });
        }
        let planner = Planner { executor: &**session, target, functions: &self.functions, relations: &relations };
        let sql = self.renames.apply(connection, request.sql, |name| {
            relations.iter().any(|relation| relation.name.eq_ignore_ascii_case(name))
        });
        let plan = planner.plan(sql.as_deref().unwrap_or(request.sql), request.refresh.is_some())?;
        if request.refresh == Some(ALWAYS) {
            let reason = "it stores no rows: its query runs each time it is read".to_string();
            return Ok(Plan { class: Class::Query, reason, joined: Vec::new(), shape: Shape::Whole, ..plan });
        }
        if let Some(reason) = plan.unsupported_type(target) {
            return Err(PlanError { reason: reason.to_string(), offset: None, is_final: true });
        }
        match views.iter().find(|view| !view.stores_rows() && plan.reads(&view.name)) {
            Some(View { name, .. }) => {
                let reason = format!("it reads {name}, which stores no rows: make that one with maniac_view first");
                Err(PlanError { reason, offset: None, is_final: true })
            }
            None => Ok(plan),
        }
    }

    /// Plans all views again after a schema change. A view is rebuilt if its plan has changed, and
    /// fails if it has no plan.
    pub fn replan(&self, views: &mut [View], connection: &Connection, tables: &Tables) {
        for index in 0..views.len() {
            let earlier: Vec<&View> = views[..index].iter().collect();
            let plan = self.plan_of(connection, tables, &earlier, &views[index].request());
            let view = &mut views[index];
            match plan {
                Ok(plan) => {
                    let same = view.plan.as_deref().is_none_or(|before| *before == plan)
                        && view.backing_table == plan.backing_table(&view.name, &connection.target);
                    // A view that has just failed would fail again.
                    let is_due = !same || matches!(view.state, ViewState::Stopped(_));
                    if is_due && !matches!(view.state, ViewState::Failed(_)) {
                        view.state = ViewState::NeedsRebuild;
                    }
                    view.plan = Some(Arc::new(plan));
                }
                Err(error) => {
                    let reason = error.message(&view.sql);
                    view.plan = None;
                    if view.state != ViewState::Stopped(reason.clone()) {
                        view.state = ViewState::Failed(reason);
                    }
                }
            }
        }
    }

    /// Plans a new view, or a new query for one of `views`.
    pub fn plan_request(
        &self,
        views: &[View],
        connection: &Connection,
        tables: &Tables,
        request: &ViewRequest<'_>,
    ) -> PlanResult<Plan> {
        // If other views read this one, it may read only earlier views. That rules out cycles.
        let known = views.iter().position(|view| view.is_named(request.name));
        let end = known.filter(|index| views.iter().any(|view| view.reads(&views[*index].name))).unwrap_or(views.len());
        let others = views.iter().take(end).filter(|view| !view.is_named(request.name) && !view.is_shadow_or_old());
        self.plan_of(connection, tables, &others.collect::<Vec<_>>(), request)
    }
}
