//! Makes the result of a view a real, partitioned table of a lake.

use std::sync::Arc;

use super::view_plan::ViewPlan;
use crate::parse::error::{PlanError, PlanResult};
use crate::parse::from_item::Size;
use crate::plan::column::stored_type;
use crate::plan::graph::{Graph, HiddenStep, Projection};
use crate::plan::planner::Planner;
use crate::plan::step_plan::{Class, Shape, StepPlan};
use maniac_model::schema::partition_keys;
use maniac_model::sql::{Sql, ident, sql};

/// Returns a plan whose last step stores the view's own columns under the view's own name. A view
/// that stores the state of aggregates, or has hidden steps, gets one more step for that.
pub(crate) fn partitioned(
    planner: &Planner<'_>,
    mut plan: ViewPlan,
    terms: &[String],
    prefix: &str,
) -> PlanResult<ViewPlan> {
    let refusal = |reason: &str| PlanError::fatal(format!("partition_by: {reason}"));
    if !planner.target.has_partitions() {
        return Err(refusal(
            "only tables in a lake have partitions: attach the mirror with lake := '...'",
        ));
    }
    if plan.reads_clock || plan.definition.class == Class::Query {
        return Err(refusal(
            "the view is computed when it is read: give it a refresh interval, so that it stores its rows",
        ));
    }
    let mut columns = plan.definition.columns.clone();
    for column in columns.iter_mut() {
        column.data_type = stored_type(planner.target, &column.data_type).clone()
    }
    let typed: Vec<(&str, Sql)> = columns
        .iter()
        .map(|column| (column.name.as_str(), column.data_type.clone()))
        .collect();
    let partitions = Some(partition_keys(terms, &typed).map_err(|error| refusal(&error.message))?);
    if plan.graph.is_none() && matches!(plan.definition.shape, Shape::Aggregation(_)) {
        let step = HiddenStep {
            name: format!("{prefix}1"),
            query: plan.definition.query.clone(),
            plan: plan.definition.clone(),
        };
        let names = columns
            .iter()
            .map(|column| sql!("_t0.{}", ident(&column.name)))
            .collect();
        let projection = Projection {
            columns: names,
            order: Vec::new(),
            key: None,
        };
        plan.graph = Some(Graph {
            steps: vec![step],
            on_read: Vec::new(),
            projection,
            size: Size::Groups,
        });
    }
    Arc::make_mut(&mut plan.definition).columns = columns;
    let Some((graph, last)) = plan
        .graph
        .as_ref()
        .and_then(|graph| Some((graph, graph.steps.last()?)))
    else {
        Arc::make_mut(&mut plan.definition).partitions = partitions;
        return Ok(plan);
    };
    let query = sql!(
        "SELECT {} FROM {} AS _t0",
        plan.projected(&graph.projection, &|_, name| ident(name)),
        ident(&last.name)
    );
    let step = Planner {
        relations: &[last.plan.as_relation(&last.name, graph.size)],
        ..*planner
    }
    .step(&query);
    let step = step.map_err(|error| refusal(&error.reason))?;
    Ok(ViewPlan {
        table: Some(Arc::new(StepPlan { partitions, ..step })),
        ..plan
    })
}
