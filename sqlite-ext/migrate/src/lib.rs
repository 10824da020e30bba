//! Online migrations: a script runs on a branch, while the source branch keeps taking writes.
//!
//! ```text
//!   source   ──●──○──○──○──○──○──○──○──◆──○──       ○: the application's commits
//!               \        ↓ replay  ↓  ↗ fast-forward
//!   work         ●━━━━━━━━●━━━━━━━━●──●            ━: the script
//! ```
//!
//! Start from [`Migration`]. [`Migration::create`] analyzes a script, [`Migration::prepare`] runs
//! it and catches up, [`Migration::cut_over`] switches the source, and [`Migration::roll_back`]
//! undoes that. The crate leaves the SQL functions that call these to the extension, the stored
//! record to `maniac-history`, and connections to `maniac-sqlite-host`.
//!
//! The crate uses these terms:
//!
//! - The *source* is the branch to migrate, which the application keeps writing to. It has the
//!   schema from before the *script*, the migration's SQL.
//! - The script runs on a fork of the source, the *work branch*. See
//!   [`Role`](maniac_history::migration::Role) for all branches of a migration.
//! - The *replay* migrates the source's newer writes, in *rounds* that delete old rows from the
//!   work branch and insert new ones.
//! - A *run* executes the script on some of the source's rows, in memory.
//! - The *cutover* is the commit that gives the source the work branch's pages. A migration is
//!   *held* while a rejected row keeps it from its cutover.
//! - A *rollback* carries the writes since the cutover back to the old schema.
//!
//! The modules, in the order of a migration:
//!
//! - `sections` and `script` find the statements. `analysis` derives a `plan` from them, whose
//!   `link`s say which rows belong together.
//! - `slice` follows the links from changed rows, `scratch` runs the script on those rows in
//!   memory, and `replay` moves the result to the branch. `clock` gives all runs the same time.
//! - `foreign_keys` checks the replayed rows against the keys that the script adds or enforces.
//! - `undo` carries writes back across a cutover. `effect` finds out whether one was undone.
//! - `migration_record` stores the state, and `driver` advances it.
//!
//! See docs/design/migrations.md.

#![warn(missing_docs)]

mod analysis;
mod changes;
mod clock;
mod driver;
mod effect;
mod error;
mod foreign_keys;
mod layout;
mod link;
mod migration_record;
mod plan;
mod replay;
mod scratch;
mod script;
mod sections;
mod slice;
mod undo;
mod watchdog;

pub use clock::script_time_ms;
pub use driver::{Migration, Observer};
pub use error::MigrateError;

#[cfg(test)]
mod tests;
