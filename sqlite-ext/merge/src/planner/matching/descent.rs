//! Traces each table and column of a branch back to the common ancestor.
//!
//! Two schemas alone do not distinguish a renamed column from a drop and an addition. Both readings
//! give a valid diff, but a merge moves the other branch's values along a rename. So if something
//! appears renamed or dropped, the schema changes in the log are replayed one by one. `renames`
//! proves each step.
//!
//! A pair of tables is *guessed* if something in it seems renamed, dropped or reordered.

use std::collections::HashMap;
use std::sync::Arc;

use maniac_base::Version;
use maniac_changeset::Target;
use maniac_diff::{TableMatch, match_tables};
use maniac_sql::Name;
use maniac_sqlite_format::{Schema, Table};
use maniac_store::{Snapshot, StoreError, VersionRef};

use super::renames::{Rename, is_guessed, prove};
use crate::error::MergeError;
use crate::planner::diff::scan::append_table;
use crate::schema_cache::schema_of;
use crate::spool::Spool;

/// A snapshot and its schema.
#[derive(Clone, Copy)]
pub(crate) struct SchemaAt<'s> {
    snapshot: &'s Snapshot,
    schema: &'s Arc<Schema>,
}

impl<'s> SchemaAt<'s> {
    pub(crate) fn new(snapshot: &'s Snapshot, schema: &'s Arc<Schema>) -> SchemaAt<'s> {
        SchemaAt { snapshot, schema }
    }
}

/// What a table descends from.
struct TracedTable {
    /// The ancestor's table.
    table: Arc<Table>,
    /// The index in that table of each of the descendant's columns.
    columns: Vec<Option<usize>>,
}

/// The ancestor's tables, by the names that they have now.
type Traced = HashMap<Name, TracedTable>;

/// A pair of tables after tracing.
struct CheckedPair {
    pair: TableMatch,
    /// True if the pair differs from the one that the schemas alone suggest.
    is_corrected: bool,
}

/// The maximum number of earlier merges that a trace passes through.
const MAX_MERGES: usize = 64;

/// Pairs the tables of a side with the ancestor's. If tracing corrects a pair, that table's part of
/// `changeset` is derived again.
pub(crate) fn descent(
    base: SchemaAt<'_>,
    side: SchemaAt<'_>,
    renames: &[Rename],
    changeset: &mut Spool,
) -> Result<Vec<TableMatch>, MergeError> {
    let mut merges_left = MAX_MERGES;
    let pairs = pairs(base, side, renames, &mut merges_left)?;
    for CheckedPair { pair, is_corrected } in &pairs {
        if !is_corrected {
            continue;
        }
        let name = pair.new.as_ref().map_or("", |table| &table.name);
        *changeset = changeset.rewritten(&mut |out, header, change| {
            if Target::of(&header).table != name {
                out.push(&header, &change);
            }
        })?;
        append_table(base.snapshot, side.snapshot, pair, changeset)?;
    }
    Ok(pairs.into_iter().map(|checked| checked.pair).collect())
}

/// Pairs the tables by their schemas, and corrects the guessed pairs by tracing. `merges` is the
/// number of earlier merges that may still be traced through.
fn pairs(
    base: SchemaAt<'_>,
    side: SchemaAt<'_>,
    renames: &[Rename],
    merges: &mut usize,
) -> Result<Vec<CheckedPair>, MergeError> {
    let pairs = match_tables(base.schema, side.schema);
    let traced = if !pairs.iter().any(is_guessed) {
        None
    } else if is_reverted(base.snapshot, side.snapshot) {
        // The log leads from the side to the base here, so trace that way and invert the result.
        // With `None`, values that contradict a column's name are accepted.
        trace(side, base.snapshot, None, merges).map(|forward| inverted(forward, base.schema))
    } else {
        trace(base, side.snapshot, Some(renames), merges)
    };

    let mut checked = Vec::new();
    for mut pair in pairs {
        let mut is_corrected = false;
        if is_guessed(&pair) {
            match base_columns(
                base.snapshot,
                side.snapshot,
                &pair,
                traced.as_ref(),
                renames,
            )? {
                Some(columns) => {
                    is_corrected = columns != pair.columns;
                    pair.columns = columns;
                }
                // The table is not the ancestor's after all, so it counts as new.
                None => {
                    is_corrected = true;
                    pair.old = None;
                    pair.columns.fill(None);
                }
            }
        }
        checked.push(CheckedPair { pair, is_corrected });
    }
    Ok(checked)
}

/// Returns true if the side precedes the base, as the source of an undo does.
fn is_reverted(base: &Snapshot, side: &Snapshot) -> bool {
    side.version() < base.version() && !base.is_draft()
}

/// Turns a trace that ends at the `newer` schema into one that starts there.
fn inverted(forward: Traced, newer: &Schema) -> Traced {
    let mut backward = Traced::new();
    for (name, ancestry) in forward {
        let Some(table) = newer.table(&name) else {
            continue;
        };
        let columns = (0..ancestry.table.columns.len())
            .map(|n| ancestry.columns.iter().position(|from| *from == Some(n)))
            .collect();
        backward.insert(
            ancestry.table.name.clone(),
            TracedTable {
                table: table.clone(),
                columns,
            },
        );
    }
    backward
}

/// Follows the ancestor's tables through each schema change. Returns `None` if the history is
/// pruned or unreadable.
/// `renames` is `None` for an undo, and `merges` is the number of merges that may still be traced.
fn trace(
    base: SchemaAt<'_>,
    side: &Snapshot,
    renames: Option<&[Rename]>,
    merges: &mut usize,
) -> Option<Traced> {
    // The log does not have the schema changes of a virtual merge, so give up if there are any.
    for snapshot in [base.snapshot, side] {
        if snapshot.is_draft()
            && schema_of(snapshot).ok()?.rows != schema_of(snapshot.original()).ok()?.rows
        {
            return None;
        }
    }

    let mut traced = unchanged(base.schema);
    let mut schema = base.schema.clone();
    let mut since = base.snapshot.version();

    // If the ancestor is on another branch, start at the merge that brought it here.
    if let Some(version) = side.merge_of(base.snapshot) {
        let merge = snapshot_at(side, version).ok()?;
        schema = schema_of(&merge).ok()?;
        since = version;
        let has_guesses = match_tables(base.schema, &schema).iter().any(is_guessed);
        if has_guesses && let Some(merged) = through_merge(base, (side, version), &schema, merges) {
            traced = merged;
        } else {
            traced = step(&traced, renames, base, SchemaAt::new(&merge, &schema))?;
        }
    }
    // A virtual base may be newer than the side, and then no log leads from it to the side.
    if side.version() < since {
        return None;
    }

    // Replay the schema changes, and remember the tables that each one drops.
    let mut dropped = Vec::new();
    let entries = side.store().entries(side.branch(), since).ok()?;
    // With `local`, pruned entries are an error, and are not read from the store's bucket.
    for entry in entries.local().up_to(side.version()).transactions() {
        let entry = entry.ok()?;
        // An entry without stored changes may have changed the schema too, unless it has the
        // positions of its rows.
        if !entry.schema.is_empty() || (entry.derived && entry.references.is_none()) {
            let before = snapshot_at(side, entry.base).ok()?;
            let after = snapshot_at(side, entry.version).ok()?;
            let next = schema_of(&after).ok()?;
            let kept = step(
                &traced,
                renames,
                SchemaAt::new(&before, &schema),
                SchemaAt::new(&after, &next),
            )?;
            // Only the tables that this change has dropped remain in `traced`.
            traced.retain(|_, ancestry| {
                !kept
                    .values()
                    .any(|other| Arc::ptr_eq(&ancestry.table, &other.table))
            });
            if !traced.is_empty() {
                dropped.push((traced, before, schema));
            }
            traced = kept;
            schema = next;
        }
    }

    // A table that was rebuilt in several transactions continues from its state before the drop.
    for (tables, before, old_schema) in dropped {
        let before = SchemaAt::new(&before, &old_schema);
        for (name, ancestry) in step(&tables, renames, before, SchemaAt::new(side, &schema))? {
            if tables.keys().any(|earlier| earlier.is_spelled(&name)) {
                traced.entry(name).or_insert(ancestry);
            }
        }
    }
    Some(traced)
}

/// Returns the start of a trace, in which each table and column descends from itself.
fn unchanged(schema: &Schema) -> Traced {
    let mut traced = Traced::new();
    for table in &schema.tables {
        let columns = (0..table.columns.len()).map(Some).collect();
        traced.insert(
            table.name.clone(),
            TracedTable {
                table: table.clone(),
                columns,
            },
        );
    }
    traced
}

/// Returns the state that the branch of `on_branch` had at a version of the store.
pub(crate) fn snapshot_at(on_branch: &Snapshot, version: Version) -> Result<Snapshot, StoreError> {
    let store = on_branch.store();
    let branch = on_branch.branch();
    store.snapshot(
        branch,
        store.refs().resolve(branch, VersionRef::Version(version))?,
    )
}

/// Returns `since`, or the start of the retained history if the commits after `since` are pruned.
pub(crate) fn retained_since(head: &Snapshot, since: Version) -> Result<Version, StoreError> {
    let store = head.store();
    let start = since.max(store.log().start()?);
    let first = store
        .entries(head.branch(), start)
        .and_then(|entries| entries.local().up_to(head.version()).next().transpose());
    match first {
        // The log is pruned in whole segments, so it can begin before the oldest checkpoint.
        Err(StoreError::HistoryPruned { oldest, .. }) => Ok(oldest),
        Err(error) => Err(error),
        Ok(_) => Ok(start),
    }
}

/// Advances the trace across one schema change.
/// Returns `None` if a proof fails with an error.
fn step(
    traced: &Traced,
    renames: Option<&[Rename]>,
    before: SchemaAt<'_>,
    after: SchemaAt<'_>,
) -> Option<Traced> {
    let mut next = Traced::new();
    for pair in match_tables(before.schema, after.schema) {
        if let Some(old) = &pair.old
            && let Some(new) = &pair.new
            && let Some(ancestry) = traced.get(&old.name)
            && let Some(proved) = prove(before.snapshot, after.snapshot, &pair, renames).ok()?
        {
            let table = ancestry.table.clone();
            let columns = proved
                .iter()
                .map(|before| ancestry.columns[(*before)?])
                .collect();
            next.insert(new.name.clone(), TracedTable { table, columns });
        }
    }
    Some(next)
}

/// A table that both sides of a merge have inherited from their common ancestor.
struct InheritedTable<'p> {
    ancestor: &'p Arc<Table>,
    ours: &'p Arc<Table>,
    /// The ancestor's index of each of our columns.
    our_columns: &'p [Option<usize>],
    theirs: &'p Arc<Table>,
    /// The ancestor's index of each of their columns.
    their_columns: &'p [Option<usize>],
}

impl<'p> InheritedTable<'p> {
    /// Returns the table of `theirs`, if both sides still have it.
    fn find(ours: &'p [CheckedPair], theirs: &'p TableMatch) -> Option<InheritedTable<'p>> {
        let ancestor = theirs.old.as_ref()?;
        let ours = ours.iter().map(|checked| &checked.pair).find(|pair| {
            pair.old
                .as_ref()
                .is_some_and(|old| Arc::ptr_eq(old, ancestor))
        })?;
        Some(InheritedTable {
            ancestor,
            ours: ours.new.as_ref()?,
            our_columns: &ours.columns,
            theirs: theirs.new.as_ref()?,
            their_columns: &theirs.columns,
        })
    }

    /// Returns their name of each column that our side has renamed, by our name.
    fn renamed_columns(&self) -> HashMap<&'p str, &'p str> {
        let mut renamed = HashMap::new();
        for (column, base_column) in self.ours.columns.iter().zip(self.our_columns) {
            if let Some(base_column) = *base_column
                && !self.ancestor.columns[base_column]
                    .name
                    .is_spelled(&column.name)
                && let Some(theirs) = self
                    .their_columns
                    .iter()
                    .position(|other| *other == Some(base_column))
            {
                renamed.insert(
                    column.name.as_str(),
                    self.theirs.columns[theirs].name.as_str(),
                );
            }
        }
        renamed
    }
}

/// Traces the source of an earlier merge to its result. Tables and columns keep the source's names,
/// except those that this side had renamed before that merge.
fn through_merge(
    source: SchemaAt<'_>,
    (side, version): (&Snapshot, Version),
    merged: &Schema,
    merges: &mut usize,
) -> Option<Traced> {
    // The limit bounds the recursion through `pairs`.
    *merges = merges.checked_sub(1)?;
    // Repeat the matching of that merge: this side just before it, and the source.
    let before = snapshot_at(side, Version(version.0 - 1)).ok()?;
    let ancestor = before.merge_bases(source.snapshot).ok()?.newest;
    let ancestor_schema = schema_of(&ancestor).ok()?;
    let our_schema = schema_of(&before).ok()?;
    let ancestor = SchemaAt::new(&ancestor, &ancestor_schema);
    // The renames that were asserted for that merge are not recorded, so none are passed.
    let ours = pairs(ancestor, SchemaAt::new(&before, &our_schema), &[], merges).ok()?;
    let theirs = pairs(ancestor, source, &[], merges).ok()?;
    let inherited = Vec::from_iter(
        theirs
            .iter()
            .filter_map(|theirs| InheritedTable::find(&ours, &theirs.pair)),
    );

    // Find each merged table in the source.
    let renamed_tables = inherited
        .iter()
        .filter(|table| !table.ours.name.is_spelled(&table.ancestor.name))
        .map(|table| (table.ours.name.as_str(), table.theirs.name.as_str()))
        .collect();
    let source_indexes = namesakes(
        &merged.tables,
        &source.schema.tables,
        |table| &table.name,
        &renamed_tables,
    );

    // Find each of its columns in the source's table.
    let mut traced = Traced::new();
    for (table, source_index) in merged.tables.iter().zip(source_indexes) {
        let Some(source_index) = source_index else {
            continue;
        };
        let source_table = &source.schema.tables[source_index];
        let renamed_columns = inherited
            .iter()
            .find(|table| Arc::ptr_eq(table.theirs, source_table))
            .map(InheritedTable::renamed_columns)
            .unwrap_or_default();
        let columns = namesakes(
            &table.columns,
            &source_table.columns,
            |column| &column.name,
            &renamed_columns,
        );
        traced.insert(
            table.name.clone(),
            TracedTable {
                table: source_table.clone(),
                columns,
            },
        );
    }
    Some(traced)
}

/// Returns the index in `old` of each item of `new`, matching by `renamed` first and then by name.
/// A change of case is a rename too, so this compares spellings.
fn namesakes<T>(
    new: &[T],
    old: &[T],
    name: fn(&T) -> &str,
    renamed: &HashMap<&str, &str>,
) -> Vec<Option<usize>> {
    let index_of = |sought: &str| old.iter().position(|one| name(one) == sought);
    let by_rename: Vec<Option<usize>> = new
        .iter()
        .map(|one| index_of(renamed.get(name(one))?))
        .collect();
    let by_name = |one: &T| index_of(name(one)).filter(|at| !by_rename.contains(&Some(*at)));
    new.iter()
        .zip(&by_rename)
        .map(|(one, by_rename)| by_rename.or_else(|| by_name(one)))
        .collect()
}

/// Returns the ancestor's column for each column. The evidence, in order of precedence, is the
/// caller's renames, the log and the name. Returns `None` if the table does not descend
/// from the ancestor's.
fn base_columns(
    base: &Snapshot,
    side: &Snapshot,
    pair: &TableMatch,
    traced: Option<&Traced>,
    renames: &[Rename],
) -> Result<Option<Vec<Option<usize>>>, MergeError> {
    let (Some(old), Some(new)) = (&pair.old, &pair.new) else {
        return Ok(None);
    };
    let proved = match traced.and_then(|traced| traced.get(&new.name)) {
        Some(ancestry) if Arc::ptr_eq(&ancestry.table, old) => Some(ancestry.columns.clone()),
        // The log shows that the table was created under its new name.
        _ if traced.is_some() && old.name != new.name => None,
        // Otherwise compare the two versions directly. In an undo the side precedes the base, and
        // `None` accepts values that contradict a column's name.
        _ if is_reverted(base, side) => prove(base, side, pair, None)?,
        _ => prove(base, side, pair, Some(renames))?,
    };
    if proved.is_none() && !renames.iter().any(|rename| rename.is_of_table(pair)) {
        return Ok(None);
    }

    // Assign the columns by precedence, so that no column is used twice.
    let numbered = |columns: Vec<Option<usize>>| {
        columns
            .into_iter()
            .enumerate()
            .filter_map(|(to, from)| Some((from?, to)))
    };
    // A key column keeps its identity under any name, since the rows are matched by it.
    let is_namesake = |&(from, to): &(usize, usize)| {
        new.key_position(to) != 0 || old.columns[from].name == new.columns[to].name
    };
    let asserted = renames.iter().filter_map(|rename| rename.column_in(pair));
    let mut columns = vec![None; new.columns.len()];
    for (from, to) in asserted
        .chain(numbered(proved.unwrap_or_default()))
        .chain(numbered(pair.columns.clone()).filter(is_namesake))
    {
        if columns[to].is_none() && !columns.contains(&Some(from)) {
            columns[to] = Some(from);
        }
    }
    Ok(Some(columns))
}
