//! Which table and column of the ancestor each one of a branch descends from.
//!
//! Two schemas alone can't tell a column that was renamed from one that was dropped while another one was added. For a
//! difference either reading is true, but a merge moves the other branch's values by it. So where something seems to be renamed
//! or dropped, the branch's changes of the schema are followed one by one, as far as the log has them.

use std::collections::HashMap;
use std::sync::Arc;

use maniac_changeset::{ChangesetError, Item, Reader, Target, Writer};
use maniac_diff::{TableMatch, match_tables, table_changes};
use maniac_sqlite_format::{Schema, Table, TableKind};
use maniac_store::Snapshot;

use crate::{HistoryError, schema_of};

/// A snapshot and its schema.
pub type State<'s> = (&'s Snapshot, &'s Arc<Schema>);

/// Tables by their names, each with the ancestor's table and columns.
type Traced = HashMap<String, (Arc<Table>, Vec<Option<usize>>)>;

/// Pairs the tables of a side with the ancestor's. Where the log knows better than the schemas, the `changeset` between the two
/// is corrected as well.
pub fn descent(base: State<'_>, side: State<'_>, changeset: &mut Vec<u8>) -> Result<Vec<TableMatch>, HistoryError> {
    let mut pairs = match_tables(base.1, side.1);
    let Some(traced) = pairs.iter().any(is_guessed).then(|| trace(base, side.0)).flatten() else { return Ok(pairs) };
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
fn trace((base, base_schema): State<'_>, side: &Snapshot) -> Option<Traced> {
    let itself =
        |table: &Arc<Table>| (table.name.clone(), (table.clone(), (0..table.columns.len()).map(Some).collect()));
    let (mut traced, mut schema): (Traced, _) = (base_schema.tables.iter().map(itself).collect(), base_schema.clone());
    // An ancestor on another branch has come to this side in one step, with a merge.
    let first = side.merge_of(base).unwrap_or(base.version());
    let entries = side.store().entries(side.branch(), base.version()).ok()?.up_to(side.version());
    for entry in entries.transactions() {
        let entry = entry.ok()?;
        if entry.version < first || entry.version > first && entry.schema.is_empty() && !entry.derived {
            continue;
        }
        let next = schema_of(&side.store().snapshot(side.branch(), entry.version).ok()?).ok()?;
        let step = |pair: TableMatch| {
            let (origin, columns) = traced.get(&pair.old?.name)?;
            let columns = pair.columns.iter().map(|before| columns[(*before)?]).collect();
            Some((pair.new?.name.clone(), (origin.clone(), columns)))
        };
        traced = match_tables(&schema, &next).into_iter().filter_map(step).collect();
        schema = next;
    }
    Some(traced)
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
