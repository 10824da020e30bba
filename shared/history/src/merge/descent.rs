//! Which table and column of the ancestor each one of a branch descends from.
//!
//! Two schemas alone can't tell a column that was renamed from one that was dropped while another one was added. For a
//! difference either reading is true, but a merge moves the other branch's values by it. So where something seems to be renamed
//! or dropped, the branch's changes of the schema are followed one by one, as far as the log has them.

use std::collections::HashMap;
use std::sync::Arc;

use maniac_base::Version;
use maniac_changeset::{ChangesetError, Item, Reader, Target, Writer};
use maniac_diff::{TableMatch, match_tables, table_changes};
use maniac_sqlite_format::{Schema, Table, TableKind};
use maniac_store::{Moment, Snapshot};

use crate::{HistoryError, schema_of};

/// A snapshot and its schema.
pub type State<'s> = (&'s Snapshot, &'s Arc<Schema>);

/// Tables by their names, each with the ancestor's table and columns.
type Traced = HashMap<String, (Arc<Table>, Vec<Option<usize>>)>;

/// How many earlier merges are looked behind.
const MERGES: usize = 64;

/// Pairs the tables of a side with the ancestor's. Where the log knows better than the schemas, the `changeset` between the two
/// is corrected as well.
pub fn descent(base: State<'_>, side: State<'_>, changeset: &mut Vec<u8>) -> Result<Vec<TableMatch>, HistoryError> {
    let mut pairs = match_tables(base.1, side.1);
    let Some(traced) = pairs.iter().any(is_guessed).then(|| trace(base, side.0, MERGES)).flatten() else {
        return Ok(pairs);
    };
    let version = side.0.version();
    for pair in pairs.iter_mut().filter(|pair| is_guessed(pair)) {
        let Some(known) = corrected(pair, &traced) else { continue };
        let name = known.new.as_ref().map_or("", |table| &table.name);
        *changeset = without(changeset, name).map_err(|source| HistoryError::Changeset { version, source })?;
        let changes = table_changes(base.0, side.0, &known);
        changeset.extend(changes.map_err(|source| HistoryError::Diff { version, source })?);
        *pair = known;
    }
    Ok(pairs)
}

/// Whether more has happened to a table than that columns were added behind the others.
fn is_guessed(pair: &TableMatch) -> bool {
    let (Some(old), Some(new)) = (&pair.old, &pair.new) else { return false };
    let stayed = old.columns.iter().zip(&new.columns).take_while(|(old, new)| old.name == new.name).count();
    new.kind == TableKind::Ordinary && (old.name != new.name || stayed < old.columns.len())
}

/// Follows the ancestor's tables through each change of the schema. Nothing if the store doesn't keep all of them.
fn trace((base, base_schema): State<'_>, side: &Snapshot, merges: usize) -> Option<Traced> {
    let itself =
        |table: &Arc<Table>| (table.name.clone(), (table.clone(), (0..table.columns.len()).map(Some).collect()));
    let (mut traced, mut schema): (Traced, _) = (base_schema.tables.iter().map(itself).collect(), base_schema.clone());
    let mut since = base.version();
    // An ancestor on another branch has come to this side with a merge.
    if let Some(version) = side.merge_of(base) {
        (since, schema) = (version, schema_at(side, version)?);
        let is_plain = !match_tables(base_schema, &schema).iter().any(is_guessed);
        let merged = (!is_plain).then(|| through_merge((base, base_schema), (side, version), &schema, merges));
        traced = merged.flatten().unwrap_or_else(|| step(&traced, base_schema, &schema));
    }
    for entry in side.store().entries(side.branch(), since).ok()?.up_to(side.version()).transactions() {
        let entry = entry.ok()?;
        if !entry.schema.is_empty() || entry.derived {
            let next = schema_at(side, entry.version)?;
            (traced, schema) = (step(&traced, &schema, &next), next);
        }
    }
    Some(traced)
}

fn snapshot_at(line: &Snapshot, version: Version) -> Option<Snapshot> {
    let (store, branch) = (line.store(), line.branch());
    store.snapshot(branch, store.resolve(branch, Moment::Version(version)).ok()?).ok()
}

fn schema_at(line: &Snapshot, version: Version) -> Option<Arc<Schema>> {
    schema_of(&snapshot_at(line, version)?).ok()
}

/// Goes on from one schema to the next.
fn step(traced: &Traced, before: &Schema, after: &Schema) -> Traced {
    let follow = |pair: TableMatch| {
        let (origin, columns) = traced.get(&pair.old?.name)?;
        let columns = pair.columns.iter().map(|before| columns[(*before)?]).collect();
        Some((pair.new?.name.clone(), (origin.clone(), columns)))
    };
    match_tables(before, after).into_iter().filter_map(follow).collect()
}

/// From what a version has merged to its own schema. All has kept its name, but for what this side had renamed before.
fn through_merge(
    (source, source_schema): State<'_>,
    (side, version): (&Snapshot, Version),
    merged: &Schema,
    merges: usize,
) -> Option<Traced> {
    let before = snapshot_at(side, Version(version.0 - 1))?;
    let (ancestor, own) = (before.common_ancestor(source).ok()?, schema_of(&before).ok()?);
    let earlier = trace((&ancestor, &schema_of(&ancestor).ok()?), &before, merges.checked_sub(1)?)?;
    let old_name = |name: &str| Some(&*earlier.get(name)?.0.name);
    let tables = namesakes(&merged.tables, &source_schema.tables, |table| &table.name, old_name);
    let follow = |(table, from): (&Arc<Table>, Option<usize>)| {
        let from = &source_schema.tables[from?];
        // The source may have renamed the table.
        let own = own.table(&table.name).or(own.table(&from.name));
        let old_name = |name: &str| {
            let (own, (origin, columns)) = (own?, earlier.get(&own?.name)?);
            Some(&*origin.columns[columns[own.columns.iter().position(|column| column.name == name)?]?].name)
        };
        let columns = namesakes(&table.columns, &from.columns, |column| &column.name, old_name);
        Some((table.name.clone(), (from.clone(), columns)))
    };
    Some(merged.tables.iter().zip(tables).filter_map(follow).collect())
}

/// For each of `new`, the one of `old` that has the name which it had before, or else its own name.
fn namesakes<'n, T>(
    new: &[T],
    old: &[T],
    name: fn(&T) -> &String,
    old_name: impl Fn(&str) -> Option<&'n str>,
) -> Vec<Option<usize>> {
    let place = |sought: &str| old.iter().position(|one| name(one) == sought);
    let renamed = new.iter().map(|one| old_name(name(one)).filter(|before| before != name(one)).and_then(place));
    let renamed: Vec<Option<usize>> = renamed.collect();
    let by_name = |one: &T| place(name(one)).filter(|at| !renamed.contains(&Some(*at)));
    new.iter().zip(&renamed).map(|(one, renamed)| renamed.or_else(|| by_name(one))).collect()
}

/// The pair as the log tells it, if that differs. What was made anew under its old name, as migrations do, stays the same table
/// or column.
fn corrected(pair: &TableMatch, traced: &Traced) -> Option<TableMatch> {
    let (old, new) = (pair.old.as_ref()?, pair.new.as_ref()?);
    let Some((_, known)) = traced.get(&new.name).filter(|(origin, _)| Arc::ptr_eq(origin, old)) else {
        let made = TableMatch { old: None, new: Some(new.clone()), columns: vec![None; new.columns.len()] };
        return (!old.name.eq_ignore_ascii_case(&new.name)).then_some(made);
    };
    let by_name = |at: usize| {
        let is_namesake = |before: &usize| old.columns[*before].name.eq_ignore_ascii_case(&new.columns[at].name);
        pair.columns[at].filter(|before| is_namesake(before) && !known.contains(&Some(*before)))
    };
    let columns: Vec<Option<usize>> = known.iter().enumerate().map(|(at, known)| known.or(by_name(at))).collect();
    (columns != pair.columns).then(|| TableMatch { columns, ..pair.clone() })
}

/// A changeset without the changes of a table.
fn without(changeset: &[u8], table: &str) -> Result<Vec<u8>, ChangesetError> {
    let (mut writer, mut is_kept) = (Writer::new(), false);
    for item in Reader::new(changeset) {
        match item? {
            Item::Table(header) => {
                is_kept = Target::of(&header).table != table;
                if is_kept {
                    writer.table(&header);
                }
            }
            Item::Change(change) if is_kept => writer.change(&change),
            Item::Change(_) => {}
        }
    }
    Ok(writer.take())
}
