//! Traces the renames of tables between two snapshots, also into the branches that were merged.
//!
//! Two schemas alone hide a rename if the table has changed further, or if a merge has written it
//! again. So each schema change in between is matched by itself. The changes are found by
//! bisection, which reads no log entries, and so also works on a branch that has been dropped.

use std::sync::Arc;

use maniac_base::Version;
use maniac_diff::match_tables;
use maniac_sql::Name;
use maniac_sqlite_format::Schema;
use maniac_store::{Snapshot, StoreError};

use crate::{HistoryError, sound_schema_of};

/// The maximum depth of merges within merged branches that a trace enters.
const MAX_MERGE_DEPTH: u32 = 16;

/// A table that has another name in a later snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableRename {
    /// The earlier name, which no table has in the later snapshot.
    pub from: Name,
    /// The later name.
    pub to: Name,
}

/// Returns the tables of `before` that `after` has under other names, as far as the retained
/// versions show that. If `before` is not in the lineage of `after`, only the two are compared.
///
/// # Errors
/// `Store` if the log cannot be read, and `Schema` if `sqlite_schema` is unreadable at a version.
pub fn renamed_tables(
    before: &Snapshot,
    after: &Snapshot,
) -> Result<Vec<TableRename>, HistoryError> {
    trace(&SchemaAt::read(before)?, &SchemaAt::read(after)?, 0)
}

/// A snapshot and its schema.
#[derive(Clone)]
struct SchemaAt {
    snapshot: Snapshot,
    schema: Arc<Schema>,
}

impl SchemaAt {
    fn read(snapshot: &Snapshot) -> Result<SchemaAt, HistoryError> {
        Ok(SchemaAt {
            snapshot: snapshot.clone(),
            schema: sound_schema_of(snapshot)?,
        })
    }

    /// Returns the same branch at an earlier version, or `None` if that is pruned.
    fn earlier(&self, version: Version) -> Result<Option<SchemaAt>, HistoryError> {
        let snapshot = self.snapshot.ancestor((self.snapshot.branch(), version))?;
        snapshot.as_ref().map(SchemaAt::read).transpose()
    }

    fn has_same_schema(&self, other: &SchemaAt) -> bool {
        self.schema.rows == other.schema.rows
    }
}

/// Follows each table of `before` through the schema changes up to `after`. `depth` is the number
/// of merges that the trace has entered.
fn trace(
    before: &SchemaAt,
    after: &SchemaAt,
    depth: u32,
) -> Result<Vec<TableRename>, HistoryError> {
    let mut tables = Vec::new();
    for table in &before.schema.tables {
        tables.push(TableRename {
            from: table.name.clone(),
            to: table.name.clone(),
        });
    }

    let is_in_lineage = after.snapshot.fork_point(&before.snapshot) >= before.snapshot.version();
    let mut current = before.clone();
    while !current.has_same_schema(after) {
        let next = if is_in_lineage {
            next_change(&current, after)?
        } else {
            after.clone()
        };
        let renames = renames_in_change(&current, &next, depth)?;
        // A name stays in the trace while its table is missing, because a migration may drop a
        // table and then give its name to the replacement.
        for table in &mut tables {
            let is_of_table = |rename: &&TableRename| rename.from == table.to;
            if let Some(rename) = renames.iter().find(is_of_table) {
                table.to.clone_from(&rename.to);
            }
        }
        current = next;
    }

    let exists = |name: &str| after.schema.table(name).is_some();
    tables.retain(|table| !exists(&table.from) && exists(&table.to));
    Ok(tables)
}

/// Returns a retained version after `before` whose schema differs, although the version before it
/// has the schema of `before` or is pruned. The schema of `after` must differ.
fn next_change(before: &SchemaAt, after: &SchemaAt) -> Result<SchemaAt, HistoryError> {
    let mut unchanged = before.snapshot.version();
    let mut changed = after.clone();
    while unchanged.next() < changed.snapshot.version() {
        let middle = Version(unchanged.0.midpoint(changed.snapshot.version().0));
        match after.earlier(middle)? {
            Some(earlier) if !earlier.has_same_schema(before) => changed = earlier,
            _ => unchanged = middle,
        }
    }
    Ok(changed)
}

/// Returns the renames in one schema change.
fn renames_in_change(
    before: &SchemaAt,
    after: &SchemaAt,
    depth: u32,
) -> Result<Vec<TableRename>, HistoryError> {
    let mut renames = Vec::new();
    let mut dropped = Vec::new();
    let mut created = Vec::new();
    for pair in match_tables(&before.schema, &after.schema) {
        match (pair.old, pair.new) {
            (Some(old), Some(new)) if !old.name.is_spelled(&new.name) => {
                renames.push(TableRename {
                    from: old.name.clone(),
                    to: new.name.clone(),
                })
            }
            (Some(old), None) => dropped.push(old.name.clone()),
            (None, Some(new)) => created.push(new.name.clone()),
            _ => {}
        }
    }
    if dropped.is_empty() || created.is_empty() || depth == MAX_MERGE_DEPTH {
        return Ok(renames);
    }

    // A merge may carry out the rename of its source by dropping the table and creating another.
    for rename in renames_of_merged_branch(before, after, depth)? {
        if dropped.iter().any(|name| name.is_spelled(&rename.from))
            && created.iter().any(|name| name.is_spelled(&rename.to))
        {
            renames.push(rename);
        }
    }
    Ok(renames)
}

/// Returns the renames on the branch that the commit of `after` has merged into `before`, if any.
fn renames_of_merged_branch(
    before: &SchemaAt,
    after: &SchemaAt,
    depth: u32,
) -> Result<Vec<TableRename>, HistoryError> {
    let Some(source) = after.snapshot.merged()? else {
        return Ok(Vec::new());
    };
    let base = match before.snapshot.merge_bases(&source) {
        Ok(bases) => bases.newest,
        Err(StoreError::HistoryPruned { .. }) => return Ok(Vec::new()),
        Err(error) => return Err(error.into()),
    };
    // The source may have the base only through a merge, so start where their lineages part.
    let Some(start) = source.ancestor((source.branch(), source.fork_point(&base)))? else {
        return Ok(Vec::new());
    };
    trace(
        &SchemaAt::read(&start)?,
        &SchemaAt::read(&source)?,
        depth + 1,
    )
}
