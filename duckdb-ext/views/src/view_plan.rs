//! The plan of a whole view: one step, a graph of hidden steps, or a periodic refresh.

use std::sync::Arc;

use crate::decompose::{Freedom, decompose};
use crate::parse::error::{PlanError, PlanResult, refuse};
use crate::parse::from_item::{Relation, Size};
use crate::parse::functions::{ClockUse, FunctionKind, check_functions};
use crate::parse::select::PLACEHOLDER;
use crate::parse::syntax::{FunctionCall, Modifier, Statement};
use crate::parse::tree::{aliases, calls, has_collation, has_table_function, rewrite_method_calls};
use crate::plan::affected_keys::AffectedKeys;
use crate::plan::column::Column;
use crate::plan::delta::{DELTA, WEIGHT};
use crate::plan::graph::{Graph, Projection};
use crate::plan::planner::{Planner, Recomputation};
use crate::plan::step_plan::{Class, RUNS_ON_READ, StepPlan};
use maniac_model::schema::MirrorTable;
use maniac_model::sql::{Joined, Name, Sql, ident, sql};
use maniac_sink::Target;

/// The delta of a composed view's last step, projected to the view's columns `r0`, `r1`, ...
pub(crate) const PROJECTED: &Sql = &Sql::new("temp.main._maniac_projected");

/// Describes how a view is maintained. A view whose plan changes is rebuilt.
#[derive(Clone, Debug, PartialEq)]
pub struct ViewPlan {
    /// The query as the user wrote it. Without a `graph`, it is also the view's only step.
    pub definition: Arc<StepPlan>,
    pub graph: Option<Graph>,
    /// In a partitioned view, the step that stores the projection of `graph` under the view's name.
    pub table: Option<Arc<StepPlan>>,
    /// True if the result may change although no table of the mirror does, for example because the
    /// view reads another table.
    pub is_volatile: bool,
    /// True if each read evaluates the current time. Such a view has no delta for other views.
    pub reads_clock: bool,
    /// True if a refresh must replace all rows, because a difference would lose their order, or
    /// miss a change between texts that are equal under a collation, or between equal intervals.
    pub replaces_all: bool,
}

/// The maintenance that the user has asked for.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Mode {
    Incremental,
    /// Incremental if possible. Otherwise the view is *refreshed*: recomputed at an interval.
    MayRefresh,
    /// A *deferred* view is refreshed whatever its query is, and even its first computation runs in
    /// the background.
    Deferred,
    /// A *plain* view stores no rows.
    Query,
}

impl ViewPlan {
    /// Plans the user's query. The names of its steps, if it needs any, begin with `prefix`.
    pub fn new(planner: &Planner<'_>, sql: &str, mode: Mode, prefix: &str) -> PlanResult<ViewPlan> {
        if let Some(index) = sql.find(PLACEHOLDER) {
            let reason = format!("names that contain {PLACEHOLDER} are reserved");
            return Err(PlanError {
                reason,
                offset: Some(index),
                is_final: true,
            });
        }
        let mut statement = planner.parser.read(sql)?;
        let Recomputation { whole, foreign } = planner.recomputation(&statement)?;
        rewrite_method_calls(&mut statement);
        check_names(&whole.columns)?;

        // Find out whether the result depends on anything but the rows of the mirror.
        let aliases = Vec::from_iter(aliases(&statement).into_iter().map(Name::from));
        let is_column = |name: &str| {
            planner.relations.iter().any(|relation| relation.has(name))
                || aliases.iter().any(|alias| alias == name)
        };
        let check = |clock| check_functions(planner.functions, &is_column, clock, &statement);
        let clock_view = planner.clock_views.iter().find(|view| whole.reads(view));
        // This check allows neither the clock nor columns that are named like `current_date`, so it
        // errs towards calling the result volatile.
        let is_volatile = foreign.is_some()
            || clock_view.is_some()
            || check_functions(planner.functions, &|_| false, ClockUse::Refused, &statement)
                .is_err();
        // Any function that is not deterministic sets this. Planning then refuses all but those of
        // the clock.
        let reads_clock = mode == Mode::Incremental
            && (clock_view.is_some() || check(ClockUse::Refused).is_err());
        let replaces_all = replaces_all(planner, &statement, &whole.columns, foreign.is_some());

        let single = |plan| ViewPlan {
            definition: Arc::new(plan),
            graph: None,
            table: None,
            is_volatile,
            reads_clock,
            replaces_all,
        };
        let refreshed = |class, reason: &str| {
            single(StepPlan {
                class,
                reason: reason.to_string(),
                ..whole.clone()
            })
        };

        // The mode may leave no choice.
        match mode {
            Mode::Query => {
                return Ok(refreshed(
                    Class::Query,
                    "it stores no rows: its query runs each time it is read",
                ));
            }
            Mode::Deferred => {
                return Ok(refreshed(
                    Class::Whole,
                    "it is deferred, and recomputed in the background",
                ));
            }
            Mode::Incremental | Mode::MayRefresh => {}
        }

        let composed = |freedom| -> PlanResult<ViewPlan> {
            let graph = decompose(planner, &statement, &whole.columns, prefix, freedom)?;
            let (cost, mut reason) = graph.summary();
            if reads_clock {
                reason.push_str("; each read applies the current time");
            }
            let definition = StepPlan {
                class: Class::Composed,
                reason,
                cost,
                ..whole.clone()
            };
            Ok(ViewPlan {
                graph: Some(graph),
                ..single(definition)
            })
        };
        let plan_incrementally = || -> PlanResult<ViewPlan> {
            if let Some(error) = foreign {
                return Err(error);
            }
            check(if reads_clock {
                ClockUse::Allowed
            } else {
                ClockUse::Refused
            })?;

            // Store the steps that do not depend on the time. If none of them reads a table, the
            // whole query runs on each read.
            if reads_clock {
                return Ok(match composed(Freedom::ReadClock) {
                    Ok(plan) if plan.has_step_with_inputs() => plan,
                    _ => refreshed(Class::Query, RUNS_ON_READ),
                });
            }
            if let Some(view) = clock_view {
                return refuse(format!(
                    "it reads {view}, which depends on the current time"
                ));
            }

            // Try a single step first, and then the decomposition.
            let refusal = match planner.incremental(&statement, whole.clone()) {
                Ok(plan) if plan.class != Class::Whole => return Ok(single(plan)),
                // A single step that every change recomputes may still be split into cheaper ones.
                Ok(_) => None,
                Err(error) if error.is_final => return Err(error),
                Err(error) => Some(error),
            };
            // Without a refresh interval, a step may scan whole tables. With one, the refresh is
            // used instead.
            let freedom = if mode == Mode::Incremental {
                Freedom::ScanTables
            } else {
                Freedom::None
            };
            // The error of a step has no position in the user's text. If the single step was
            // refused for the same reason, return that error instead.
            composed(freedom).map_err(|error| match refusal {
                Some(located) if located.reason == error.reason => located,
                _ => error,
            })
        };
        // If the view has a refresh interval, that takes the place of an incremental plan. A
        // final error rules out a refresh too.
        match plan_incrementally() {
            Err(error) if mode == Mode::MayRefresh && !error.is_final => {
                Ok(refreshed(Class::Whole, &error.message(sql)))
            }
            plan => plan,
        }
    }

    /// Returns true if a stored hidden step reads a table, a view or another step.
    fn has_step_with_inputs(&self) -> bool {
        self.graph
            .as_ref()
            .is_some_and(|graph| graph.steps.iter().any(|step| !step.plan.reads.is_empty()))
    }

    /// Returns true if the view is recomputed instead of maintained, or stores no rows.
    pub fn is_whole(&self) -> bool {
        matches!(self.definition.class, Class::Whole | Class::Query)
    }

    /// Returns the steps of the view `name` with their names, in dependency order.
    pub fn steps<'p>(&'p self, name: &'p str) -> Vec<(&'p str, &'p Arc<StepPlan>)> {
        match &self.graph {
            Some(graph) => graph
                .steps
                .iter()
                .map(|step| (step.name.as_str(), &step.plan))
                .chain(self.table.iter().map(|table| (name, table)))
                .collect(),
            None => vec![(name, &self.definition)],
        }
    }

    /// Returns the graph, if its projection is computed when the view is read.
    pub(crate) fn projected_graph(&self) -> Option<&Graph> {
        if self.table.is_some() {
            return None;
        }
        self.graph.as_ref()
    }

    /// Returns the plan of the relation that has the view's name.
    fn named(&self) -> &StepPlan {
        self.table.as_ref().unwrap_or(&self.definition)
    }

    /// Returns the name of the table that stores the result of the view `name`.
    pub(crate) fn backing_table(&self, name: &str, target: &Target) -> Name {
        self.steps(name)
            .pop()
            .map(|(name, plan)| plan.backing_table(name, target))
            .unwrap_or_default()
    }

    /// Returns the query of the DuckDB view that users read, or `None` if they read a table.
    pub fn output(&self, name: &str, target: &Target) -> Option<Sql> {
        let Some(graph @ Graph { projection, .. }) = self.projected_graph() else {
            return self.named().output(name, target);
        };
        let order = projection.order.iter().joined(", ");
        let order = if order.is_empty() {
            order
        } else {
            sql!(" ORDER BY {order}")
        };
        Some(sql!(
            "SELECT {} FROM {} AS _t0{order}",
            self.projected(projection, &|_, name| ident(name)),
            graph.result(target)?
        ))
    }

    /// Returns the select list of `projection`. `name_of` maps the index and the name of each of
    /// the view's columns to its alias.
    pub(super) fn projected(
        &self,
        projection: &Projection,
        name_of: &dyn Fn(usize, &str) -> Sql,
    ) -> Sql {
        let columns = projection
            .columns
            .iter()
            .zip(&self.definition.columns)
            .enumerate();
        columns
            .map(|(index, (text, Column { name, data_type }))| {
                sql!("CAST({text} AS {data_type}) AS {}", name_of(index, name))
            })
            .joined(", ")
    }

    /// Describes the view as an input of other views.
    pub(crate) fn as_table(&self, name: &str) -> MirrorTable {
        MirrorTable {
            key: self.key(),
            ..self.named().as_table(name)
        }
    }

    fn key(&self) -> Vec<usize> {
        let projected = self
            .projected_graph()
            .and_then(|graph| graph.projection.key.clone());
        projected.unwrap_or_else(|| self.named().delta_keys())
    }

    /// Returns the names of the columns that identify a row.
    pub(crate) fn key_columns(&self) -> Vec<Name> {
        let name = |index: usize| self.definition.columns[index].name.clone();
        self.key().into_iter().map(name).collect()
    }

    /// Describes the view to the planner of other views.
    pub(crate) fn as_relation(&self, name: &str) -> Relation {
        let size = match &self.graph {
            Some(graph) => graph.size.max(Size::Groups),
            None if self.definition.is_aggregated() => Size::Groups,
            None => Size::Table,
        };
        self.definition.as_relation(name, size)
    }

    /// Returns the statement that turns the last step's `DELTA` into `PROJECTED`.
    pub(crate) fn project_delta(&self, projection: &Projection) -> Sql {
        let columns = self.projected(projection, &|index, _| sql!("r{index}"));
        sql!(
            "CREATE OR REPLACE TEMP TABLE {PROJECTED} AS SELECT {columns}, {WEIGHT} AS w FROM {DELTA} AS _t0"
        )
    }

    /// Returns the statement that turns `PROJECTED` into the view's `DELTA`, which must have all
    /// old and all new rows of each changed key. `affected` is needed if the step's keys are
    /// hidden: the view may then have unchanged copies of a changed row.
    pub(crate) fn complete_delta(&self, view: &Sql, affected: Option<&AffectedKeys>) -> Sql {
        let names: Vec<Sql> = self
            .definition
            .columns
            .iter()
            .map(|column| ident(&column.name))
            .collect();
        let numbered = (0..names.len()).map(|index| sql!("r{index}")).joined(", ");
        // The view already has its new rows. The old copies of a row are the new ones minus the net
        // change.
        let rows = affected.map_or(PROJECTED.clone(), |affected| {
            let condition = affected.condition(&names.iter().map(|name| sql!("v.{name}")).collect::<Vec<_>>());
            sql!(
                "(WITH _maniac_new({numbered}) AS (SELECT * FROM {view} AS v WHERE {condition}) SELECT *, 1 AS w FROM _maniac_new \
                 UNION ALL SELECT {numbered}, -1 FROM (SELECT {numbered}, unnest(range(CAST(sum(w) AS BIGINT))) \
                 FROM (SELECT *, 1 AS w FROM _maniac_new UNION ALL SELECT {numbered}, -w FROM {PROJECTED}) GROUP BY {numbered}))"
            )
        });
        let columns = names
            .iter()
            .enumerate()
            .map(|(index, name)| sql!("r{index} AS {name}"))
            .joined(", ");
        sql!("CREATE OR REPLACE TEMP TABLE {DELTA} AS SELECT {columns}, w AS {WEIGHT} FROM {rows}")
    }
}

/// Computes [`ViewPlan::replaces_all`]. A collation may also come from a table outside the mirror,
/// a table function or a macro.
fn replaces_all(
    planner: &Planner<'_>,
    statement: &Statement,
    columns: &[Column],
    reads_foreign_table: bool,
) -> bool {
    let modifiers = &statement.node.modifiers;
    let is_ordered = modifiers
        .iter()
        .any(|modifier| matches!(modifier, Modifier::Order(_)));
    let is_macro = |call: &FunctionCall| {
        planner.functions.kind(&call.function_name, 0) == Some(FunctionKind::Macro)
    };
    let may_collate = reads_foreign_table
        || has_table_function(statement)
        || has_collation(statement)
        || calls(statement).any(is_macro);
    let has_text = columns
        .iter()
        .any(|column| column.data_type.contains("VARCHAR"));
    is_ordered || (may_collate && has_text) || columns.iter().any(Column::has_intervals)
}

/// Refuses duplicate column names, and the name `rowid`, by which maintenance deletes stored rows.
fn check_names(columns: &[Column]) -> PlanResult<()> {
    for (index, column) in columns.iter().enumerate() {
        let is_duplicate = columns[..index]
            .iter()
            .any(|other| other.name == column.name);
        if is_duplicate || column.name == "rowid" {
            let reason = format!(
                "a column called {} needs another name: give it one with AS",
                column.name
            );
            return Err(PlanError::fatal(reason));
        }
    }
    Ok(())
}
