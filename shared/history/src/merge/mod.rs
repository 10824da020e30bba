//! Three-way merge by row: what another branch changed since the common ancestor, for this branch to take over.
//!
//! ```text
//!             ancestor
//!      O ↙             ↘ T          O, T: differences
//!     ours               theirs
//! ```
//!
//! - `plan` is what comes of it: what is to be done, and what stands in the way.
//! - `descent` says which table of a branch is which of the ancestor, and `lines` which of the other branch.
//! - `tables` decides what becomes of each; `columns` merges two shapes of one.
//! - `schema` does the same for indexes, views and triggers, and writes the statements.
//! - `moves` finds rows without a key that have other rowids than in the ancestor.
//! - `rows` brings T's rows into the merged shapes, which are those of `shape`. Where a row is in O too and not changed to the same, it is contested.

mod columns;
mod descent;
mod key;
mod lines;
mod moves;
mod plan;
mod renames;
mod rows;
mod scan;
mod schema;
mod settings;
mod shape;
mod tables;
mod virtual_tables;
mod written_columns;

use std::collections::HashSet;

use maniac_diff::whole_tables;
use maniac_sqlite_format::{Database, Encoding, Table};
use maniac_store::Snapshot;

use self::descent::descent;
use self::lines::Schemas;
pub use self::plan::{
    Contested, Index, IndexStep, KeyCollision, MergePlan, Prefer, Refusal, SchemaConflict, SchemaObject, Statement,
};
pub use self::renames::Rename;
use self::tables::{Edited, edited};
pub use self::virtual_tables::{Raw, Translated, content_query, translate};
use self::written_columns::WrittenColumns;
use crate::{HistoryError, difference, schema_of};

/// What it takes to bring into `ours` what `theirs` changed since `base`, the ancestor of both. A table of another shape is
/// filled with the rows of `ours`, but for those in `theirs_first`: the rows of `ours` need not be what its constraints take
/// before they are changed as in `theirs`.
pub fn merge_plan(
    base: &Snapshot,
    ours: &Snapshot,
    theirs: &Snapshot,
    prefer: Prefer,
    renames: &[Rename],
    theirs_first: &HashSet<String>,
) -> Result<MergePlan, HistoryError> {
    let mut their_changes = difference(base, theirs)?;
    let mut plan = MergePlan::default();
    let settings = settings::Sides::read(base, ours, theirs)?;
    if their_changes.changeset.is_empty() && their_changes.schema.is_empty() && !settings.changed_there() {
        return Ok(plan);
    }
    plan.source_changed = true;
    let mut our_changes = difference(base, ours)?;
    let mut schemas = Schemas { base: schema_of(base)?, ours: schema_of(ours)?, theirs: schema_of(theirs)? };
    let our_tables = descent((base, &schemas.base), (ours, &schemas.ours), renames, &mut our_changes.changeset)?;
    let their_tables =
        descent((base, &schemas.base), (theirs, &schemas.theirs), renames, &mut their_changes.changeset)?;
    let is_used = |rename: &&Rename| {
        our_tables.iter().chain(&their_tables).any(|pair| {
            rename.is_of_table(pair) || rename.column_in(pair).is_some_and(|(from, to)| pair.columns[to] == Some(from))
        })
    };
    if let Some(Rename { from, to }) = renames.iter().find(|rename| !is_used(rename)).cloned() {
        return Err(HistoryError::BadRename { from, to });
    }
    let written = |changes: &[u8], schema, side: &Snapshot| {
        WrittenColumns::read(changes, schema)
            .map_err(|source| HistoryError::Changeset { version: side.version(), source })
    };
    let edited = Edited {
        columns_here: written(&our_changes.changeset, &schemas.ours, ours)?,
        columns_there: written(&their_changes.changeset, &schemas.theirs, theirs)?,
        here: edited(&our_changes.changeset, &schemas.ours, ours)?,
        there: edited(&their_changes.changeset, &schemas.theirs, theirs)?,
    };
    let mut lines = lines::lines(&schemas.base, our_tables, their_tables);
    let mut decisions =
        tables::decide(&lines, &edited, prefer, theirs_first, encoding(ours)?, &mut plan.schema_conflicts);
    plan.redefined_by_loser = tables::redefined_by_loser(&lines, &decisions, prefer);
    if !edited.there.is_empty() {
        plan.young = schema::unique_here_alone(&schemas);
    }
    if !their_changes.schema.is_empty() || !plan.schema_conflicts.is_empty() || !plan.young.is_empty() {
        schema::plan(&schemas, &lines, &decisions, prefer, &mut plan);
    }
    let merge = virtual_tables::Merge {
        schemas: &mut schemas,
        base,
        ours,
        theirs,
        changed_here: &edited.here,
        changed_there: &edited.there,
        lines: &mut lines,
        decisions: &mut decisions,
        plan: &mut plan,
    };
    let replaced = merge.run()?;
    let theirs_whole = |name: &str| {
        let named = |table: &Table| table.name.eq_ignore_ascii_case(name);
        let line = lines.iter().position(|line| line.theirs.as_ref().is_some_and(|side| named(&side.table)));
        line.is_some_and(|n| decisions[n].rows.is_whole())
    };
    let version = theirs.version();
    let whole = match decisions.iter().any(|decision| decision.rows.is_whole()) {
        true => whole_tables(theirs, &|table| table.is_tracked() && theirs_whole(&table.name))
            .map_err(|source| HistoryError::Diff { version, source })?,
        false => Vec::new(),
    };
    let changeset = |source| HistoryError::Changeset { version, source };
    let whole = replaced.whole(&whole).map_err(changeset)?;
    let base_to_theirs = replaced.base_to_theirs(&their_changes.changeset).map_err(changeset)?;
    let base_to_ours = replaced.base_to_ours(&our_changes.changeset).map_err(changeset)?;
    let moves = moves::taken_out(&lines, (ours, base_to_ours), (theirs, base_to_theirs))?;
    let sides = rows::Sides {
        schemas: &schemas,
        lines: &lines,
        decisions: &decisions,
        moves: &moves,
        whole: &whole,
        replaced: &replaced,
    };
    rows::plan(&sides, &mut plan).map_err(changeset)?;
    settings.numbers(&mut plan);
    settings.counters(&lines, &decisions, &mut plan);
    Ok(plan)
}

fn encoding(snapshot: &Snapshot) -> Result<Encoding, HistoryError> {
    let version = snapshot.version();
    let database = Database::open(snapshot).map_err(|source| HistoryError::Schema { version, source })?;
    Ok(database.map(|database| database.header().encoding).unwrap_or_default())
}
