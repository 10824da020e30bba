//! Traces each table and column of a branch back to the common ancestor.
//!
//! Two schemas alone do not distinguish a renamed column from a drop and an addition. Both readings
//! give a valid diff, but a merge moves the other branch's values along a rename. So if something
//! appears renamed or dropped, the schema changes in the log are replayed one by one. `renames`
//! proves each step.

use std::collections::HashMap;
use std::sync::Arc;

use maniac_base::Version;
use maniac_changeset::Target;
use maniac_diff::{TableMatch, match_tables};
use maniac_sqlite_format::{Schema, Table};
use maniac_store::{Snapshot, StoreError, VersionRef};

use super::renames::{Rename, is_guessed, prove};
use crate::error::MergeError;
use crate::planner::diff::scan::append_table;
use crate::schema_cache::schema_of;
use crate::spool::Spool;

/// A snapshot and its schema.
pub(crate) type State<'s> = (&'s Snapshot, &'s Arc<Schema>);

/// Tables by their names, each with the ancestor's table and columns.
type Traced = HashMap<String, (Arc<Table>, Vec<Option<usize>>)>;

/// The maximum number of earlier merges that a trace passes through.
const MAX_MERGES: usize = 64;

/// Pairs the tables of a side with the ancestor's. If tracing corrects a pair, that table's part of
/// `changeset` is derived again.
pub(crate) fn descent(
    base: State<'_>,
    side: State<'_>,
    renames: &[Rename],
    changeset: &mut Spool,
) -> Result<Vec<TableMatch>, MergeError> {
    let pairs = pairs(base, side, renames, &mut { MAX_MERGES })?;
    for (pair, _) in pairs.iter().filter(|(_, is_corrected)| *is_corrected) {
        let name = pair.new.as_ref().map_or("", |table| &table.name);
        *changeset = changeset.rewritten(&mut |out, header, change| {
            if Target::of(&header).table != name {
                out.push(&header, &change);
            }
        })?;
        append_table(base.0, side.0, pair, changeset)?;
    }
    Ok(pairs.into_iter().map(|(pair, _)| pair).collect())
}

/// Returns the pairs of tables, each with true if tracing has corrected it. `merges` is the number
/// of earlier merges that may still be traced through.
fn pairs(
    base: State<'_>,
    side: State<'_>,
    renames: &[Rename],
    merges: &mut usize,
) -> Result<Vec<(TableMatch, bool)>, MergeError> {
    let pairs = match_tables(base.1, side.1);
    let traced = pairs
        .iter()
        .any(is_guessed)
        .then(|| {
            if is_reverted(base.0, side.0) {
                trace(side, base.0, None, merges).map(|forward| inverted(forward, base.1))
            } else {
                trace(base, side.0, Some(renames), merges)
            }
        })
        .flatten();
    let correct = |pair: TableMatch| {
        if !is_guessed(&pair) {
            return Ok((pair, false));
        }
        Ok(
            match origins(base.0, side.0, &pair, traced.as_ref(), renames)? {
                Some(columns) if columns == pair.columns => (pair, false),
                Some(columns) => (TableMatch { columns, ..pair }, true),
                None => (
                    TableMatch {
                        old: None,
                        columns: vec![None; pair.columns.len()],
                        ..pair
                    },
                    true,
                ),
            },
        )
    };
    pairs.into_iter().map(correct).collect()
}

/// Returns true if the side precedes the base, as the source of an undo does.
fn is_reverted(base: &Snapshot, side: &Snapshot) -> bool {
    side.version() < base.version() && !base.is_draft()
}

/// Turns a trace that ends at the `newer` schema into one that starts there.
fn inverted(forward: Traced, newer: &Schema) -> Traced {
    Traced::from_iter(forward.into_iter().filter_map(|(name, (old, columns))| {
        let columns =
            (0..old.columns.len()).map(|n| columns.iter().position(|from| *from == Some(n)));
        Some((
            old.name.clone(),
            (newer.table(&name)?.clone(), columns.collect()),
        ))
    }))
}

/// Follows the ancestor's tables through each schema change. Returns `None` if the history is
/// pruned or unreadable.
fn trace(
    (base, base_schema): State<'_>,
    side: &Snapshot,
    renames: Option<&[Rename]>,
    merges: &mut usize,
) -> Option<Traced> {
    // The log does not have the schema changes of a virtual merge.
    for draft in [base, side]
        .into_iter()
        .filter(|snapshot| snapshot.is_draft())
    {
        if schema_of(draft).ok()?.rows != schema_of(draft.original()).ok()?.rows {
            return None;
        }
    }
    let itself = |table: &Arc<Table>| {
        (
            table.name.clone(),
            (table.clone(), (0..table.columns.len()).map(Some).collect()),
        )
    };
    let mut traced: Traced = base_schema.tables.iter().map(itself).collect();
    let mut schema = base_schema.clone();
    let mut since = base.version();
    // If the ancestor is on another branch, start at the merge that brought it here.
    if let Some(version) = side.merge_of(base) {
        let merge = snapshot_at(side, version).ok()?;
        (since, schema) = (version, schema_of(&merge).ok()?);
        let is_plain = !match_tables(base_schema, &schema).iter().any(is_guessed);
        let merged = (!is_plain)
            .then(|| through_merge((base, base_schema), (side, version), &schema, merges));
        traced = merged
            .flatten()
            .or_else(|| step(&traced, renames, (base, base_schema), (&merge, &schema)))?;
    }
    // A virtual base may be newer than the side.
    if side.version() < since {
        return None;
    }
    let mut dropped = Vec::new();
    for entry in side
        .store()
        .entries(side.branch(), since)
        .ok()?
        .local()
        .up_to(side.version())
        .transactions()
    {
        let entry = entry.ok()?;
        if !entry.schema.is_empty() || (entry.derived && entry.references.is_none()) {
            let before = snapshot_at(side, entry.base).ok()?;
            let after = snapshot_at(side, entry.version).ok()?;
            let next = schema_of(&after).ok()?;
            let kept = step(&traced, renames, (&before, &schema), (&after, &next))?;
            traced.retain(|_, (origin, _)| {
                !kept.values().any(|(other, _)| Arc::ptr_eq(origin, other))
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
        for (name, origin) in step(&tables, renames, (&before, &old_schema), (side, &schema))? {
            if tables.contains_key(&name) {
                traced.entry(name).or_insert(origin);
            }
        }
    }
    Some(traced)
}

/// Returns the state that the branch of `lineage` had at a version of the store.
pub(crate) fn snapshot_at(lineage: &Snapshot, version: Version) -> Result<Snapshot, StoreError> {
    let store = lineage.store();
    let branch = lineage.branch();
    store.snapshot(
        branch,
        store.refs().resolve(branch, VersionRef::Version(version))?,
    )
}

/// Advances the trace across one schema change.
fn step(
    traced: &Traced,
    renames: Option<&[Rename]>,
    before: State<'_>,
    after: State<'_>,
) -> Option<Traced> {
    let mut next = Traced::new();
    for pair in match_tables(before.1, after.1) {
        if let (Some((origin, columns)), Some(new)) = (
            pair.old.as_ref().and_then(|old| traced.get(&old.name)),
            &pair.new,
        ) && let Some(proved) = prove(before.0, after.0, &pair, renames).ok()?
        {
            next.insert(
                new.name.clone(),
                (
                    origin.clone(),
                    proved.iter().map(|before| columns[(*before)?]).collect(),
                ),
            );
        }
    }
    Some(next)
}

/// Traces the source of an earlier merge to its result. Tables and columns keep the source's names,
/// except those that this side had renamed before that merge.
fn through_merge(
    source: State<'_>,
    (side, version): (&Snapshot, Version),
    merged: &Schema,
    merges: &mut usize,
) -> Option<Traced> {
    *merges = merges.checked_sub(1)?;
    let before = snapshot_at(side, Version(version.0 - 1)).ok()?;
    let ancestor = before.merge_bases(source.0).ok()?.newest;
    let ancestor = (&ancestor, &schema_of(&ancestor).ok()?);
    let own = (&before, &schema_of(&before).ok()?);
    let own = pairs(ancestor, own, &[], merges).ok()?;
    let theirs = pairs(ancestor, source, &[], merges).ok()?;
    // The tables that both sides inherited from their common ancestor.
    let both = theirs.iter().filter_map(|(theirs, _)| {
        let old = theirs.old.as_ref()?;
        let (own, _) = own
            .iter()
            .find(|(own, _)| own.old.as_ref().is_some_and(|its| Arc::ptr_eq(its, old)))?;
        Some((
            old,
            (own.new.as_ref()?, &own.columns),
            (theirs.new.as_ref()?, &theirs.columns),
        ))
    });
    let both: Vec<_> = both.collect();
    let renamed = both.iter().filter(|(old, own, _)| own.0.name != old.name);
    let renamed = renamed
        .map(|(_, own, theirs)| (&own.0.name, &theirs.0.name))
        .collect();
    let tables = namesakes(
        &merged.tables,
        &source.1.tables,
        |table| &table.name,
        &renamed,
    );
    let follow = |(table, from): (&Arc<Table>, Option<usize>)| {
        let from = &source.1.tables[from?];
        let mut renamed = HashMap::new();
        if let Some((old, own, theirs)) =
            both.iter().find(|(.., theirs)| Arc::ptr_eq(theirs.0, from))
        {
            for (column, origin) in own.0.columns.iter().zip(own.1) {
                let origin = origin.filter(|origin| old.columns[*origin].name != column.name);
                let there =
                    origin.and_then(|origin| theirs.1.iter().position(|its| *its == Some(origin)));
                renamed.extend(there.map(|there| (&column.name, &from.columns[there].name)));
            }
        }
        let columns = namesakes(
            &table.columns,
            &from.columns,
            |column| &column.name,
            &renamed,
        );
        Some((table.name.clone(), (from.clone(), columns)))
    };
    Some(
        merged
            .tables
            .iter()
            .zip(tables)
            .filter_map(follow)
            .collect(),
    )
}

/// Returns the index in `old` of each item of `new`, matching by `renamed` first and then by name.
fn namesakes<T>(
    new: &[T],
    old: &[T],
    name: fn(&T) -> &String,
    renamed: &HashMap<&String, &String>,
) -> Vec<Option<usize>> {
    let index_of = |sought: &String| old.iter().position(|one| name(one) == sought);
    let known: Vec<Option<usize>> = new
        .iter()
        .map(|one| index_of(renamed.get(name(one))?))
        .collect();
    let by_name = |one: &T| index_of(name(one)).filter(|at| !known.contains(&Some(*at)));
    new.iter()
        .zip(&known)
        .map(|(one, known)| known.or_else(|| by_name(one)))
        .collect()
}

/// Returns the ancestor's column for each column. The evidence, in order of precedence, is the
/// caller's renames, the log and the name. Returns `None` if the table does not descend
/// from the ancestor's.
fn origins(
    base: &Snapshot,
    side: &Snapshot,
    pair: &TableMatch,
    traced: Option<&Traced>,
    renames: &[Rename],
) -> Result<Option<Vec<Option<usize>>>, MergeError> {
    let (Some(old), Some(new)) = (&pair.old, &pair.new) else {
        return Ok(None);
    };
    let known = match traced
        .and_then(|traced| traced.get(&new.name))
        .filter(|(origin, _)| Arc::ptr_eq(origin, old))
    {
        Some((_, known)) => Some(known.clone()),
        // The log shows that the table was created under its new name.
        None if traced.is_some() && !old.name.eq_ignore_ascii_case(&new.name) => None,
        None => prove(
            base,
            side,
            pair,
            (!is_reverted(base, side)).then_some(renames),
        )?,
    };
    if known.is_none() && !renames.iter().any(|rename| rename.is_of_table(pair)) {
        return Ok(None);
    }
    let numbered = |columns: Vec<Option<usize>>| {
        columns
            .into_iter()
            .enumerate()
            .filter_map(|(to, from)| Some((from?, to)))
    };
    let is_namesake = |&(from, to): &(usize, usize)| {
        new.key_position(to) != 0
            || old.columns[from]
                .name
                .eq_ignore_ascii_case(&new.columns[to].name)
    };
    let asserted = renames.iter().filter_map(|rename| rename.column_in(pair));
    let mut columns = vec![None; new.columns.len()];
    for (from, to) in asserted
        .chain(numbered(known.unwrap_or_default()))
        .chain(numbered(pair.columns.clone()).filter(is_namesake))
    {
        if columns[to].is_none() && !columns.contains(&Some(from)) {
            columns[to] = Some(from);
        }
    }
    Ok(Some(columns))
}
