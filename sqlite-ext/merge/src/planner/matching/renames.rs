//! Proves renames between two snapshots. See docs/design/merges.md#renames.
//!
//! Two schemas alone only suggest a rename. A merge moves the other branch's values along it, so a
//! rename counts only if the history or the caller confirms it. Any other change is a
//! drop and an addition, which conflicts with the other branch's writes.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use maniac_base::{PageNo, PageSource, Value};
use maniac_diff::TableMatch;
use maniac_history::{HistoryError, each_row};
use maniac_sql::Name;
use maniac_sqlite_format::{Generated, Table, TableKind, TableText, same_statement};
use maniac_store::Snapshot;

use crate::error::MergeError;
use crate::planner::diff::scan::count_rows;

/// The offset of the counter that every schema change increments (SQLite file format, 1.3.9).
const SCHEMA_COOKIE_OFFSET: usize = 40;

/// The number of rows that are sampled to compare two columns whose data differs.
const SAMPLE_ROWS: usize = 10_000;

/// A rename that the caller of a merge asserts.
#[derive(Clone, Debug)]
pub(crate) struct Rename {
    /// `table` or `table.column`, as in the ancestor.
    pub from: Name,
    /// The new name of the table or of the column.
    pub to: Name,
}

impl Rename {
    /// Returns true if this is the rename of the pair's table.
    pub(crate) fn is_of_table(&self, pair: &TableMatch) -> bool {
        let (Some(old), Some(new)) = (&pair.old, &pair.new) else {
            return false;
        };
        old.name == self.from && new.name == self.to
    }

    /// Returns the old and the new index of the column, if this renames one in the pair's table.
    pub(crate) fn column_in(&self, pair: &TableMatch) -> Option<(usize, usize)> {
        let old = pair.old.as_ref()?;
        let new = pair.new.as_ref()?;
        let from = old
            .columns
            .iter()
            .position(|column| format!("{}.{}", old.name, column.name) == self.from)?;
        let to = new.position(&self.to)?;
        let is_key = |table: &Table, column| table.key_position(column) != 0;
        // Rows are matched by their keys, so an assertion cannot pair a key column with another
        // one.
        let is_possible =
            pair.columns[to] == Some(from) || (!is_key(old, from) && !is_key(new, to));
        is_possible.then_some((from, to))
    }
}

/// Returns true if the table or one of its columns appears to have been renamed, dropped or
/// reordered.
pub(crate) fn is_guessed(pair: &TableMatch) -> bool {
    let (Some(old), Some(new)) = (&pair.old, &pair.new) else {
        return false;
    };
    // Columns that were only appended leave all old ones at their positions.
    let stayed = old
        .columns
        .iter()
        .zip(&new.columns)
        .take_while(|(old, new)| old.name.is_spelled(&new.name))
        .count();
    new.kind == TableKind::Ordinary
        && (!old.name.is_spelled(&new.name) || stayed < old.columns.len())
}

/// Returns the old column of each new column, as far as that is proved; `None` if the table has
/// another name and is not proved to be the same table.
///
/// Fails if the data contradicts a column's name, unless `renames` has a column of the table.
/// An undo passes `None`, because misplaced values may be the very mistake.
pub(crate) fn prove(
    before: &Snapshot,
    after: &Snapshot,
    pair: &TableMatch,
    renames: Option<&[Rename]>,
) -> Result<Option<Vec<Option<usize>>>, MergeError> {
    let (Some(old), Some(new)) = (&pair.old, &pair.new) else {
        return Ok(None);
    };
    if !is_guessed(pair) || is_one_statement(before, after) {
        return Ok(Some(pair.columns.clone()));
    }
    if old.name != new.name && !has_same_storage((before, old), (after, new))? {
        return Ok(None);
    }

    // Match the columns by name, and accept a guessed rename only where it is safe.
    let mut columns = Vec::from_iter(new.columns.iter().map(|new| old.position(&new.name)));
    for (to, from) in pair.columns.iter().enumerate() {
        let Some(from) = *from else {
            continue;
        };
        // The values of a key column only identify its row, and a generated column is computed, so
        // a wrong guess moves no data.
        let holds_no_own_data =
            new.key_position(to) != 0 || new.columns[to].generated != Generated::No;
        if (holds_no_own_data || is_altered_in_place((old, from), (new, to)))
            && columns[to].is_none()
            && !columns.contains(&Some(from))
        {
            columns[to] = Some(from);
        }
    }

    if let Some(renames) = renames
        && renames
            .iter()
            .all(|rename| rename.column_in(pair).is_none())
    {
        check_names((before, old), (after, new), &columns)?;
    }
    Ok(Some(columns))
}

/// Fails if the values of a column that has kept its name seem to be in another column.
/// `columns` has the old index of each new column.
fn check_names(
    before @ (_, old): (&Snapshot, &Table),
    after @ (_, new): (&Snapshot, &Table),
    columns: &[Option<usize>],
) -> Result<(), MergeError> {
    let old_data = sample(before)?;
    let new_data = sample(after)?;
    // This is the number of sampled rows in which an old and a new column have the same value.
    let overlap = |(from, to): (usize, usize)| old_data[from].intersection(&new_data[to]).count();
    let differ = |from: usize, to: usize| old_data[from] != new_data[to];
    for (to, from) in columns.iter().enumerate() {
        let Some(from) = *from else {
            continue;
        };
        // A rival pairs one of the two columns with a column that has no equal counterpart.
        let sources = (0..old.columns.len()).filter(|other| {
            columns
                .iter()
                .position(|base_column| *base_column == Some(*other))
                .is_none_or(|to| differ(*other, to))
        });
        let targets = (0..columns.len())
            .filter(|other| columns[*other].is_none_or(|from| differ(from, *other)));
        let mut rivals = sources
            .map(|other| (other, to))
            .chain(targets.map(|other| (from, other)));
        // Without values, only the column order reveals a renamed column whose old name was reused.
        let is_reused = from < to
            && columns[to + 1..].iter().all(Option::is_none)
            && columns[from].is_none()
            && !differ(from, from)
            && old.columns[from]
                .declared_type
                .eq_ignore_ascii_case(&new.columns[from].declared_type);
        let overlap_by_name = overlap((from, to));
        let rival = if is_reused {
            Some((from, from))
        } else {
            rivals.find(|rival| overlap(*rival) > overlap_by_name)
        };
        if let Some((rival_from, rival_to)) = rival {
            return Err(MergeError::AmbiguousRename {
                table: old.name.to_string(),
                from: old.columns[rival_from].name.to_string(),
                to: new.columns[rival_to].name.to_string(),
                name: old.columns[from].name.to_string(),
            });
        }
    }
    Ok(())
}

/// Returns true if a table has kept its row of the schema and its root page, which a drop clears.
fn has_same_storage(
    (before, old): (&Snapshot, &Table),
    (after, new): (&Snapshot, &Table),
) -> Result<bool, MergeError> {
    // The root pages of all empty tables are equal, so only a table with rows proves anything.
    Ok((old.root, old.schema_rowid) == (new.root, new.schema_rowid)
        && count_rows(before, old, 1)? > 0
        && before.page(old.root).ok() == after.page(new.root).ok())
}

/// Returns true if a single statement has changed the schema, which cannot both drop and add.
fn is_one_statement(before: &Snapshot, after: &Snapshot) -> bool {
    schema_cookie(before)
        .zip(schema_cookie(after))
        .is_some_and(|(before, after)| after == before.wrapping_add(1))
}

/// Returns the counter that every schema change increments, unless the database is empty.
pub(crate) fn schema_cookie(snapshot: &Snapshot) -> Option<u32> {
    let page = snapshot.page(PageNo(1)).ok()?;
    Some(u32::from_be_bytes(
        *page.get(SCHEMA_COOKIE_OFFSET..)?.first_chunk()?,
    ))
}

/// Returns true if the table was not rebuilt, and the column has kept its position and definition.
fn is_altered_in_place((old, from): (&Table, usize), (new, to): (&Table, usize)) -> bool {
    let (Some(before), Some(after)) = (TableText::read(&old.sql), TableText::read(&new.sql)) else {
        return false;
    };
    let (Some(before_column), Some(after_column)) =
        (before.columns.get(from), after.columns.get(to))
    else {
        return false;
    };
    // ALTER TABLE adds columns at the end only, so a column before a surviving one was not added.
    let next_stayed = old
        .columns
        .get(from + 1)
        .zip(new.columns.get(to + 1))
        .is_some_and(|(old, new)| old.name.is_spelled(&new.name));
    (old.root, old.schema_rowid, from) == (new.root, new.schema_rowid, to)
        && next_stayed
        && same_statement(before_column.definition, after_column.definition)
}

/// Returns for each column the hashes of key and value of its first values that are not NULL. A
/// rebuild renumbers the rows of a table without a key, so their position serves as the key.
fn sample((snapshot, table): (&Snapshot, &Table)) -> Result<Vec<HashSet<u64>>, HistoryError> {
    let stored: Vec<usize> = table
        .changeset_columns()
        .map(|(column, _)| column)
        .collect();
    let key: Vec<usize> = table
        .key
        .iter()
        .filter_map(|part| stored.iter().position(|column| *column == part.column))
        .collect();
    let mut samples = vec![HashSet::new(); table.columns.len()];
    let mut position = 0;
    each_row(snapshot, table, &mut |_, values| {
        if key.is_empty() {
            position += 1;
        }
        let key = key
            .iter()
            .fold(position, |key, at| hash((key, hash_value(&values[*at]))));
        for (column, value) in stored.iter().zip(&values) {
            if !value.is_null() && samples[*column].len() < SAMPLE_ROWS {
                samples[*column].insert(hash((key, hash_value(value))));
            }
        }
    })?;
    Ok(samples)
}

/// Hashes a value as text, because a new column type may turn 5 into '5' or 5.0.
fn hash_value(value: &Value<'_>) -> u64 {
    match value {
        Value::Null => 0,
        Value::Integer(number) => hash(number.to_string().as_bytes()),
        Value::Real(number) => hash(number.to_string().as_bytes()),
        Value::Text(bytes) | Value::Blob(bytes) => hash(&bytes[..]),
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
