//! Decides what a transaction writes, and writes nothing.
//!
//! A [`Planner`] turns the mirror's state, [`Facts`] and one of these inputs into a [`Plan`]:
//!
//! ```text
//!   batch      commits of the source
//!     schema     their schema changes, for which `alter` finds the statements
//!   mappings   other mappings, or another selection of tables
//!     omissions  the changes of a mapping that must say what they reveal or lose
//!   load       a new mirror, a resync, or tables to repair
//! ```
//!
//! Some facts appear only during the execution. An [`Obstacle`] changes the plan of one table
//! within the transaction. An error rolls the transaction back, and `recovery` records what the
//! next plan must know.

mod alter;
mod batch;
mod evolutions;
mod facts;
mod histories;
mod load;
mod mappings;
mod omissions;
mod planner;
pub(crate) mod recovery;
mod schema;
mod steps;
#[cfg(test)]
mod support_for_tests;
#[cfg(test)]
mod tests;

pub(crate) use batch::{ChangedRows, ChangedTable};
pub(crate) use facts::Facts;
pub(crate) use histories::needs_own_batch;
pub(crate) use load::{Jump, OnFailedMapping};
pub(crate) use omissions::MappingChange;
pub(crate) use planner::{Planner, renames};
pub(crate) use steps::{
    HistoryEnd, HistoryWrite, Obstacle, Plan, SchemaStep, TablePlan, TableWrite, ViewStep,
    Watermark,
};
