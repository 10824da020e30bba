//! Explains how a query would be maintained, for `maniac_view_plan`.
//!
//! Nothing is created here: the statements are only printed, for a view that is called `NAME`.

use std::sync::Arc;

use super::histories::with_histories;
use super::materialized_views::{MaterializedViews, pending_delta};
use super::view::ViewRequest;
use crate::plan::delta::{DELTA, Fill, TableDelta};
use crate::plan::statements::Statements;
use crate::plan::step_plan::{Class, Cost, substitute_tables};
use maniac_model::schema::Tables;
use maniac_model::sql::{Sql, ident, sql};
use maniac_sink::Connection;

/// One step of a planned view, or the reason why the query has no incremental plan.
#[derive(Clone, Debug)]
pub struct PlannedStep {
    /// The maintenance class, or `None` if the query cannot be a view.
    pub class: Option<Class>,
    /// The quantity that the cost of maintenance grows with.
    pub cost: Option<Cost>,
    /// The reason for the class or the rejection.
    pub reason: String,
    /// The step's query, in which earlier steps are named `step_1`, `step_2`, ...
    pub query: Option<Sql>,
    /// Pairs of a phase and a statement that runs in that phase.
    pub statements: Vec<(String, Sql)>,
}

impl MaterializedViews {
    /// Returns the steps that would maintain `sql`, in order.
    pub fn explain(&self, connection: &Connection, tables: &Tables, sql: &str) -> Vec<PlannedStep> {
        const NAME: &str = "NAME";
        let target = &connection.target;
        let request = ViewRequest {
            name: "",
            sql,
            refresh: None,
            is_deferred: false,
            partition_by: &[],
        };
        let plan = match self
            .resolver
            .plan_request(&self.list, connection, tables, &request)
        {
            Ok(plan) => plan,
            Err(error) => {
                // A query that is not incremental can still be recomputed at an interval.
                let may_be_refreshed = !error.is_final;
                return vec![PlannedStep {
                    class: may_be_refreshed.then_some(Class::Whole),
                    cost: may_be_refreshed.then_some(Cost::Data),
                    reason: error.message(sql),
                    query: None,
                    statements: Vec::new(),
                }];
            }
        };

        // List the stored steps, and then those that run when the view is read.
        let mut steps = plan.steps(NAME);
        let stored_count = steps.len();
        if let Some(graph) = &plan.graph {
            steps.extend(
                graph
                    .on_read
                    .iter()
                    .map(|step| (step.name.as_str(), &step.plan)),
            );
        }

        // A step may read tables, other views and earlier steps.
        let views = self
            .list
            .iter()
            .filter_map(|view| Some(view.plan.as_ref()?.as_table(&view.name)));
        let stored = views
            .chain(steps.iter().map(|(name, step)| step.as_table(name)))
            .map(Arc::new);
        let inputs: Vec<_> = with_histories(connection, tables)
            .into_iter()
            .chain(stored)
            .collect();
        let label = |name: &str| match steps.iter().position(|(step_name, _)| *step_name == name) {
            Some(index) => format!("step_{}", index + 1),
            None => name.to_string(),
        };

        let explained = steps.iter().enumerate().map(|(index, (name, step))| {
            let rows = Statements {
                target,
                name,
                plan: step,
            };
            // The view has no position among the others, so its temporary tables are shown with the
            // number 0.
            let changes = pending_delta(0, index);
            let mut creation = rows.creation();
            // In a view of several steps, the SQL view that users read is created after the last
            // stored one.
            if let Some(output) = plan.output(NAME, target)
                && plan.graph.is_some()
                && index + 1 == stored_count
            {
                creation.push(sql!("CREATE VIEW {} AS {output}", target.table(NAME)));
            }
            let mut phases = vec![("made".to_string(), creation)];
            for table in inputs.iter().filter(|table| step.reads(&table.name)) {
                let delta = TableDelta {
                    target,
                    table,
                    delta: DELTA,
                };
                let propagation = rows.propagate(&delta, &changes, Fill::Create);
                phases.push((format!("{} changes", label(&table.name)), propagation));
            }
            phases.push(("end of a batch".to_string(), rows.explain_update(&changes)));
            if !step.joined.is_empty() {
                phases.push((
                    "recomputing is cheaper".to_string(),
                    rows.explain_rewrite(&rows.all_rows(), None),
                ));
            }
            if step.class == Class::Query {
                // Such a step stores nothing, so none of the phases above applies.
                let query = substitute_tables(&step.query, &|index| ident(&step.reads[index]));
                phases = vec![("each read".to_string(), vec![query])];
            }

            let statements = phases
                .into_iter()
                .flat_map(|(phase, list)| list.into_iter().map(move |sql| (phase.clone(), sql)));
            PlannedStep {
                class: Some(step.class),
                cost: (step.class != Class::Query).then_some(step.cost),
                reason: step.reason.clone(),
                query: Some(substitute_tables(&step.query, &|index| {
                    ident(&label(&step.reads[index]))
                })),
                statements: statements.collect(),
            }
        });
        explained.collect()
    }
}
