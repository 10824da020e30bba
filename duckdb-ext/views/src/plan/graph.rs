//! The steps of a composed view, and the projection that users read.

use std::sync::Arc;

use super::step_plan::{Cost, StepPlan, substitute_tables};
use crate::parse::from_item::Size;
use maniac_model::sql::{Joined, Name, Sql, ident, sql};
use maniac_sink::Target;

/// The steps of a *composed* view, whose query is too complex for one step. Each reads only tables,
/// views and earlier steps. They are *hidden* from users, who read a SQL view with the
/// [`Projection`] of the last one.
#[derive(Clone, Debug, PartialEq)]
pub struct Graph {
    pub steps: Vec<HiddenStep>,
    /// The steps that depend on the current time. They follow `steps`, and store no rows.
    pub on_read: Vec<HiddenStep>,
    pub projection: Projection,
    /// The size of the last step.
    pub size: Size,
}

#[derive(Clone, Debug, PartialEq)]
pub struct HiddenStep {
    pub name: Name,
    pub query: Sql,
    pub plan: Arc<StepPlan>,
}

/// The columns and the order of a composed view, as expressions over its last step `_t0`.
#[derive(Clone, Debug, PartialEq)]
pub struct Projection {
    pub columns: Vec<Sql>,
    pub order: Vec<Sql>,
    /// The positions of the last step's keys among the columns, if all of them are there.
    pub key: Option<Vec<usize>>,
}

impl Graph {
    /// Returns the FROM item for the rows of the last step, in the view that users read.
    pub fn result(&self, target: &Target) -> Option<Sql> {
        let Some(last) = self.on_read.last() else {
            return Some(ident(&self.steps.last()?.name));
        };
        // Steps that run on read become WITH queries, and all other inputs are stored relations.
        let table = |name: &str| {
            if self.on_read.iter().any(|step| step.name == name) {
                ident(name)
            } else {
                target.table_in_view(name)
            }
        };
        let queries = self.on_read.iter().map(|HiddenStep { name, plan, .. }| {
            sql!(
                "{} AS ({})",
                ident(name),
                substitute_tables(&plan.query, &|index| table(&plan.reads[index]))
            )
        });
        Some(sql!(
            "(WITH {} FROM {})",
            queries.joined(", "),
            ident(&last.name)
        ))
    }

    /// Returns the highest cost of a step, and a description that names such a step.
    pub fn summary(&self) -> (Cost, String) {
        let count = if self.steps.len() == 1 {
            "1 step".to_string()
        } else {
            format!("{} steps", self.steps.len())
        };
        let cost = self
            .steps
            .iter()
            .map(|step| step.plan.cost)
            .max()
            .unwrap_or(Cost::Change);
        let quantity = match cost {
            Cost::Change => {
                let description = format!("it has {count}, whose cost follows the change");
                return (cost, description);
            }
            Cost::Matches => "the matches of a join",
            Cost::Group => "the size of a group",
            Cost::Data => "the data",
        };
        let earlier_steps = self
            .steps
            .iter()
            .take_while(|step| step.plan.cost != cost)
            .count();
        let step = earlier_steps + 1;
        let description = format!("it has {count}, and the cost of step {step} follows {quantity}");
        (cost, description)
    }
}
