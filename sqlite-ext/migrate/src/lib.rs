//! Online migrations: a script runs on a branch, while the source branch keeps taking writes.
//!
//! ```text
//!   source   ──●──○──○──○──○──○──○──○──◆──○──       ○: the application's commits
//!               \        ↓ replay  ↓  ↗ fast-forward
//!   work         ●━━━━━━━━●━━━━━━━━●──●            ━: the script
//! ```
//!
//! - `script` splits and classifies the statements, and `plan` proves that they work row by row.
//! - `scratch` runs the script on a few rows in memory, and `replay` moves the result to the
//!   branch.
//! - `foreign_keys` checks the replayed rows against the foreign keys that the script adds.
//! - `undo` carries writes back across a cutover.
//! - `record` stores the state, and `driver` advances it.
//!
//! See docs/design/089-online-migrations.md.

#![warn(missing_docs)]

mod changes;
mod driver;
mod error;
mod foreign_keys;
mod layout;
mod plan;
mod record;
mod replay;
mod scratch;
mod script;
mod undo;
mod watchdog;

pub use driver::{Migration, Observer};
pub use error::MigrateError;

#[cfg(test)]
mod tests;
