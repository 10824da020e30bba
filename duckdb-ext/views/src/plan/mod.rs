//! Chooses how a view is maintained, and builds the statements. Nothing here writes to a database.
//!
//! A new additive aggregate is recognized in `calls` and gets its state in `aggregation`. The rules
//! for joins are in `delta`.

pub(crate) mod affected_keys;
pub(crate) mod aggregation;
pub(crate) mod average;
pub(crate) mod calls;
pub(crate) mod column;
pub(crate) mod delta;
pub(crate) mod float_sum;
pub(crate) mod graph;
pub(crate) mod keyed;
pub(crate) mod planner;
mod read_columns;
pub(crate) mod split;
pub(crate) mod statements;
pub(crate) mod step_plan;
pub(crate) mod top;

#[cfg(test)]
mod tests;
