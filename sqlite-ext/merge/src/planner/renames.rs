//! Proves renames between two snapshots. See docs/design/072-proving-renames.md.
//!
//! Two schemas alone only suggest a rename. A merge moves the other branch's values along it, so a
//! rename counts only if the statement, the data or the caller confirms it. Any other change is a
//! drop and an addition, which conflicts with the other branch's writes.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use maniac_base::{PageNo, PageSource, Value};
use maniac_diff::TableMatch;
use maniac_history::{HistoryError, each_row};
use maniac_sqlite_format::{Generated, Table, TableKind, TableText, same_statement};
use maniac_store::Snapshot;

use crate::error::MergeError;

/// The offset of the counter that every schema change increments (SQLite file format, 1.3.9).
const SCHEMA_COOKIE: usize = 40;

/// The number of rows that are sampled to compare two columns whose data differs.
const SAMPLE_ROWS: usize = 10_000;

/// A rename that the caller of a merge asserts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rename {
    /// `table` or `table.column`, as in the ancestor.
    pub from: String,
    /// The new name of the table or of the column.
    pub to: String,
}

impl Rename {
    /// Returns true if this is the rename of the pair's table.
    pub(super) fn is_of_table(&self, pair: &TableMatch) -> bool {
        let (Some(old), Some(new)) = (&pair.old, &pair.new) else { return false };
        old.name.eq_ignore_ascii_case(&self.from) && new.name.eq_ignore_ascii_case(&self.to)
    }

    /// Returns the old and the new index of the column, if this renames one in the pair's table.
    pub(super) fn column_in(&self, pair: &TableMatch) -> Option<(usize, usize)> {
        let (old, new) = (pair.old.as_ref()?, pair.new.as_ref()?);
        let from = old
            .columns
            .iter()
            .position(|column| format!("{}.{}", old.name, column.name).eq_ignore_ascii_case(&self.from))?;
        let to = new.columns.iter().position(|column| column.name.eq_ignore_ascii_case(&self.to))?;
        let is_key = |table: &Table, column| table.key_position(column) != 0;
        (pair.columns[to] == Some(from) || !is_key(old, from) && !is_key(new, to)).then_some((from, to))
    }
}

/// Returns true if the table or one of its columns appears to have been renamed, dropped or
/// reordered.
pub fn is_guessed(pair: &TableMatch) -> bool {
    let (Some(old), Some(new)) = (&pair.old, &pair.new) else { return false };
    let stayed = old.columns.iter().zip(&new.columns).take_while(|(old, new)| old.name == new.name).count();
    new.kind == TableKind::Ordinary && (old.name != new.name || stayed < old.columns.len())
}

/// Returns the old column of each new column, as far as that is proved; `None` if the table has
/// another name and is not proved to be the same table.
///
/// Fails if the data contradicts a column's name, unless `renames` has a column of the table.
pub fn prove(
    before: &Snapshot,
    after: &Snapshot,
    pair: &TableMatch,
    renames: &[Rename],
) -> Result<Option<Vec<Option<usize>>>, MergeError> {
    let (Some(old), Some(new)) = (&pair.old, &pair.new) else { return Ok(None) };
    if !is_guessed(pair) || is_one_statement(before, after) {
        return Ok(Some(pair.columns.clone()));
    }
    let (old_data, new_data) = digests((before, old), (after, new))?;
    let has_same_data = |from: usize, to: usize| old_data[from].sum == new_data[to].sum;
    let has_same_name = |from: usize, to: usize| old.columns[from].name.eq_ignore_ascii_case(&new.columns[to].name);
    let guesses = || pair.columns.iter().enumerate().filter_map(|(to, from)| Some(((*from)?, to)));
    if !old.name.eq_ignore_ascii_case(&new.name) {
        let is_evidence = |to| new.key_position(to) == 0 || new.key.len() == new.columns.len();
        if !guesses().any(|(from, to)| is_evidence(to) && !new_data[to].sample.is_empty() && has_same_data(from, to)) {
            return Ok(None);
        }
    }
    let mut columns = vec![None; new.columns.len()];
    for (from, to) in guesses() {
        let holds_no_own_data = new.key_position(to) != 0 || new.columns[to].generated != Generated::No;
        if holds_no_own_data || has_same_name(from, to) && has_same_data(from, to) {
            columns[to] = Some(from);
        }
    }
    let sources: Vec<usize> = (0..old.columns.len()).filter(|from| !columns.contains(&Some(*from))).collect();
    let targets: Vec<usize> = (0..columns.len()).filter(|to| columns[*to].is_none()).collect();
    for &to in targets.iter().filter(|to| new_data[**to].varies) {
        let matching: Vec<usize> = sources.iter().copied().filter(|from| has_same_data(*from, to)).collect();
        if let [from] = matching[..]
            && targets.iter().filter(|to| has_same_data(from, **to)).count() == 1
        {
            columns[to] = Some(from);
        }
    }
    let is_open = |&(from, to): &(usize, usize)| columns[to].is_none() && !columns.contains(&Some(from));
    let overlap = |(from, to): (usize, usize)| old_data[from].sample.intersection(&new_data[to].sample).count();
    let is_asserted = renames.iter().any(|rename| rename.column_in(pair).is_some());
    // Without values, only the column order reveals a renamed column whose old name was reused.
    let is_reused = |&(from, to): &(usize, usize)| {
        let is_last = columns[to + 1..].iter().all(Option::is_none);
        from < to
            && is_last
            && has_same_name(from, to)
            && columns[from].is_none()
            && has_same_data(from, from)
            && old.columns[from].declared_type.eq_ignore_ascii_case(&new.columns[from].declared_type)
            && !(0..old.columns.len()).any(|other| has_same_name(other, from))
    };
    if let Some((from, _)) = guesses().find(is_reused).filter(|_| !is_asserted) {
        let (name, to) = (old.columns[from].name.clone(), new.columns[from].name.clone());
        return Err(MergeError::AmbiguousRename { table: old.name.clone(), from: name.clone(), to, name });
    }
    for (from, to) in guesses().filter(|pair| !is_asserted && is_open(pair) && has_same_name(pair.0, pair.1)) {
        let rivals = sources.iter().map(|other| (*other, to)).chain(targets.iter().map(|other| (from, *other)));
        if let Some(rival) = rivals.filter(is_open).find(|rival| overlap(*rival) > overlap((from, to))) {
            return Err(MergeError::AmbiguousRename {
                table: old.name.clone(),
                from: old.columns[rival.0].name.clone(),
                to: new.columns[rival.1].name.clone(),
                name: old.columns[from].name.clone(),
            });
        }
    }
    for (from, to) in guesses() {
        let is_same = has_same_name(from, to) || is_altered_in_place((old, from), (new, to));
        if is_same && columns[to].is_none() && !columns.contains(&Some(from)) {
            columns[to] = Some(from);
        }
    }
    Ok(Some(columns))
}

/// Returns true if a single statement has changed the schema, which cannot both drop and add.
fn is_one_statement(before: &Snapshot, after: &Snapshot) -> bool {
    schema_cookie(before).zip(schema_cookie(after)).is_some_and(|(before, after)| after == before.wrapping_add(1))
}

/// Returns the counter that every schema change increments, unless the database is empty.
pub fn schema_cookie(snapshot: &Snapshot) -> Option<u32> {
    let page = snapshot.page(PageNo(1)).ok()?;
    Some(u32::from_be_bytes(*page.get(SCHEMA_COOKIE..)?.first_chunk()?))
}

/// Returns true if the table was not rebuilt, and the column has kept its position and definition.
fn is_altered_in_place((old, from): (&Table, usize), (new, to): (&Table, usize)) -> bool {
    let (Some(before), Some(after)) = (TableText::read(&old.sql), TableText::read(&new.sql)) else { return false };
    let (Some(before_column), Some(after_column)) = (before.columns.get(from), after.columns.get(to)) else {
        return false;
    };
    // ALTER TABLE adds columns at the end only, so a column before a surviving one was not added.
    let next_stayed =
        old.columns.get(from + 1).zip(new.columns.get(to + 1)).is_some_and(|(old, new)| old.name == new.name);
    (old.root, old.schema_rowid, from) == (new.root, new.schema_rowid, to)
        && next_stayed
        && same_statement(before_column.definition, after_column.definition)
}

/// Summarises one column over the rows that both snapshots have.
#[derive(Clone, Default)]
struct Digest {
    /// The sum of the hashes of key and value.
    sum: u64,
    first: Option<u64>,
    /// A sample of the key-and-value hashes: the first ones whose value is not NULL.
    sample: HashSet<u64>,
    /// True if the column's values are not all equal, so that they cannot come from a default.
    varies: bool,
}

fn digests(
    before: (&Snapshot, &Table),
    after: (&Snapshot, &Table),
) -> Result<(Vec<Digest>, Vec<Digest>), HistoryError> {
    let (mut old_keys, mut common) = (HashSet::new(), HashSet::new());
    digest(before, &mut |key| {
        old_keys.insert(key);
        false
    })?;
    let new = digest(after, &mut |key| old_keys.contains(&key) && common.insert(key))?;
    Ok((digest(before, &mut |key| common.remove(&key))?, new))
}

/// Digests each column over the rows whose key hash is selected. A rebuild renumbers the rows of a
/// table without a key, so their position serves as the key.
fn digest(
    (snapshot, table): (&Snapshot, &Table),
    select: &mut dyn FnMut(u64) -> bool,
) -> Result<Vec<Digest>, HistoryError> {
    let stored: Vec<usize> = table.changeset_columns().map(|(column, _)| column).collect();
    let key: Vec<usize> =
        table.key.iter().filter_map(|part| stored.iter().position(|column| *column == part.column)).collect();
    let (mut digests, mut position) = (vec![Digest::default(); table.columns.len()], 0);
    each_row(snapshot, table, &mut |_, values| {
        position += u64::from(key.is_empty());
        let key = key.iter().fold(position, |key, at| hash((key, hash_value(&values[*at]))));
        if !select(key) {
            return;
        }
        for (column, value) in stored.iter().zip(&values) {
            let (digest, hashed) = (&mut digests[*column], hash_value(value));
            digest.sum = digest.sum.wrapping_add(hash((key, hashed)));
            if !value.is_null() && digest.sample.len() < SAMPLE_ROWS {
                digest.sample.insert(hash((key, hashed)));
            }
            digest.varies |= *digest.first.get_or_insert(hashed) != hashed;
        }
    })?;
    Ok(digests)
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
