//! Makes the result of a view a real, partitioned table of a lake.
//!
//! Users normally read a SQL view that projects the last step of a
//! [`Graph`], which is called `_t0` there. Partitions need a table
//! instead.

use std::sync::Arc;

use super::view_plan::ViewPlan;
use crate::parse::error::{PlanError, PlanResult};
use crate::parse::from_item::Size;
use crate::plan::column::stored_type;
use crate::plan::graph::{Graph, HiddenStep, Projection};
use crate::plan::planner::Planner;
use crate::plan::step_plan::{Class, Shape, StepPlan};
use maniac_model::schema::{
    ColumnType, MirrorColumn, MirrorTable, OutputColumn, Projection as TableProjection, Tables,
    partition_keys,
};
use maniac_model::sql::{Name, Sql, ident, sql};

/// Returns a plan whose last step stores the view's own columns under the view's own name. It is
/// [keyed](crate::plan::keyed) if possible. Any other view that stores the state of aggregates, or
/// has hidden steps, gets one more step. `terms` are the user's partition keys, and `prefix` begins
/// the names of hidden steps.
pub(crate) fn partitioned(
    planner: &Planner<'_>,
    tables: &Tables,
    mut plan: ViewPlan,
    terms: &[String],
    prefix: &str,
) -> PlanResult<ViewPlan> {
    let refusal = |reason: &str| PlanError::fatal(format!("partition_by: {reason}"));
    if !planner.target.ends_in_parquet() {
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
    let typed: Vec<(&Name, Sql)> = columns
        .iter()
        .map(|column| (&column.name, column.data_type.clone()))
        .collect();
    let partitions = Some(partition_keys(terms, &typed).map_err(|error| refusal(&error.message))?);

    if plan.graph.is_none() {
        let stored = StepPlan {
            columns: columns.clone(),
            ..(*plan.definition).clone()
        };
        if let Some(keyed) = planner.keyed(&stored, &|name| rowid_column(tables, name))? {
            plan.definition = Arc::new(keyed);
        }
    }

    // An aggregation stores the state of its aggregates, so turn it into a hidden step.
    if plan.graph.is_none() && matches!(plan.definition.shape, Shape::Aggregation(_)) {
        let step = HiddenStep {
            name: format!("{prefix}1").into(),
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

    let last_step = plan
        .graph
        .as_ref()
        .and_then(|graph| Some((graph, graph.steps.last()?)));
    let Some((graph, last)) = last_step else {
        // The view's only step already stores its columns, and can be partitioned itself.
        Arc::make_mut(&mut plan.definition).partitions = partitions;
        return Ok(plan);
    };

    // Add the step that stores the projection of the last hidden one.
    let query = sql!(
        "SELECT {} FROM {} AS _t0",
        plan.projected(&graph.projection, &|_, name| ident(name)),
        ident(&last.name)
    );
    let planner = Planner {
        relations: &[last.plan.as_relation(&last.name, graph.size)],
        ..*planner
    };
    let step = planner
        .step(&query)
        .map_err(|error| refusal(&error.reason))?;
    Ok(ViewPlan {
        table: Some(Arc::new(StepPlan { partitions, ..step })),
        ..plan
    })
}

fn rowid_column(tables: &Tables, name: &Name) -> Option<Name> {
    let table = tables.iter().find(|table| table.name == *name)?;
    if !table.key_is_rowid {
        return None;
    }
    let key = table.key_columns().next()?;
    let columns = table.output_columns();
    let is_shown = columns.iter().any(|(name, _)| **name == key.name);
    is_shown.then(|| key.name.clone())
}

/// Describes a partitioned view as a table, to which the rules of tiers apply. That of a keyed view
/// has a rowid, and the source name of its first table. The columns of groups count as computed.
pub(crate) fn as_tiered_table(plan: &ViewPlan, name: &Name, tables: &Tables) -> MirrorTable {
    let step = &plan.definition;
    let outputs = step.columns.iter().map(|column| OutputColumn {
        name: column.name.clone(),
        expression: ident(&column.name),
        is_computed: step.is_aggregated(),
        data_type: column.data_type.clone(),
    });
    let projection = TableProjection {
        outputs: outputs.collect(),
        ..TableProjection::default()
    };
    let mut table = MirrorTable {
        name: name.clone(),
        projection: Some(Arc::new(projection)),
        ..MirrorTable::default()
    };
    if let Some(key) = &step.row_key
        && let first = &step.joined[0].sources[0].table
        && let Some(first) = tables.iter().find(|table| table.name == *first)
    {
        table.source = first.source.clone();
        table.columns = vec![MirrorColumn {
            name: step.columns[key.column].name.clone(),
            column_type: ColumnType::BigInt,
            ..MirrorColumn::default()
        }];
        table.key = vec![0];
        table.key_is_rowid = true;
    }
    table
}
