//! Carries out a plan, inside the transaction that the applier has begun.
//!
//! ```text
//!   run ─┬─ schema    the schema steps
//!        ├─ upsert    a table's changed rows, at once or in pieces
//!        ├─ load      a whole table, from the source (copy) or from a lake tier (lake_load)
//!        ├─ histories
//!        └─ error_views   in the place of stopped tables
//! ```

pub(crate) mod context;
pub(crate) mod copy;
pub(crate) mod error_views;
mod histories;
mod lake_load;
pub(crate) mod load;
pub(crate) mod missed_commits;
mod run;
pub(crate) mod schema;
pub(crate) mod stats;
mod upsert;

pub(crate) use run::{Executed, run};
