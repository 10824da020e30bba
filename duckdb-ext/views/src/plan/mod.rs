//! Chooses how a view is maintained, and builds the statements. Nothing here writes to a database.
//!
//! A new additive aggregate is recognized in `calls` and gets its state in `aggregation`. The rules
//! for joins are in `delta`.

pub mod affected_keys;
pub mod aggregation;
pub mod average;
pub mod calls;
pub mod column;
pub mod delta;
pub mod float_sum;
pub mod graph;
pub mod planner;
mod read_columns;
pub mod split;
pub mod statements;
pub mod step_plan;
pub mod top;

#[cfg(test)]
mod tests;
