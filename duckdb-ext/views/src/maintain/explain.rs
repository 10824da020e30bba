//! Explains how a query would be maintained, for `maniac_view_plan`.

use std::sync::Arc;

use super::histories::with_histories;
use super::materialized_views::{MaterializedViews, pending_delta};
use super::view::ViewRequest;
use crate::plan::delta::{DELTA, TableDelta};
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
                let (class, cost) = (!error.is_final)
                    .then_some((Class::Whole, Cost::Data))
                    .unzip();
                return vec![PlannedStep {
                    class,
                    cost,
                    reason: error.message(sql),
                    query: None,
                    statements: Vec::new(),
                }];
            }
        };
        let mut steps = plan.steps(NAME);
        let stored_count = steps.len();
        steps.extend(
            plan.graph
                .iter()
                .flat_map(|graph| &graph.on_read)
                .map(|step| (step.name.as_str(), &step.plan)),
        );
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
        let label = |name: &str| match steps.iter().position(|(own, _)| *own == name) {
            Some(index) => format!("step_{}", index + 1),
            None => name.to_string(),
        };
        let explained = steps.iter().enumerate().map(|(index, (name, step))| {
            let rows = Statements {
                target,
                name,
                plan: step,
            };
            let changes = pending_delta(0, index);
            let mut phases = vec![("made".to_string(), rows.creation())];
            if let Some(output) = plan
                .output(NAME, target)
                .filter(|_| plan.graph.is_some() && index + 1 == stored_count)
            {
                phases[0]
                    .1
                    .push(sql!("CREATE VIEW {} AS {output}", target.table(NAME)));
            }
            for table in inputs.iter().filter(|table| step.reads(&table.name)) {
                let propagation = rows.propagate(
                    &TableDelta {
                        target,
                        table,
                        delta: DELTA,
                    },
                    &changes,
                    true,
                );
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
                phases = vec![(
                    "each read".to_string(),
                    vec![substitute_tables(&step.query, &|index| {
                        ident(&step.reads[index])
                    })],
                )];
            }
            let statements = phases
                .into_iter()
                .flat_map(|(phase, list)| list.into_iter().map(move |sql| (phase.clone(), sql)));
            PlannedStep {
                class: Some(step.class),
                cost: Some(step.cost).filter(|_| step.class != Class::Query),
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
