//! Narrows a widened column: restores its declared type when the values that made it VARCHAR are
//! gone. That needs a reload of the table.

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::schema::{ColumnType, MirrorColumn, MirrorTable, OnMismatch, ValueProfile, fit};
use maniac_model::source::{Commit, RowChange, Source, Value};

/// The widened columns that are worth a reload.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Widened {
    ToVarchar,
    ToAnyType,
}

/// Returns the indexes of the widened columns from which the commits may have removed a
/// mismatched value. A column that an expression reads keeps the type that it was written for.
pub(crate) fn candidates(table: &MirrorTable, commits: &[Commit], widened: Widened) -> Vec<usize> {
    let is_candidate = |(index, column): &(usize, &MirrorColumn)| {
        // A column without earlier types has never been widened.
        let Some(&declared) = column.narrower.first() else {
            return false;
        };
        // A history may still have the keys that have widened the column.
        if table.in_key(*index) && table.history().is_some() {
            return false;
        }
        let is_text = column.has_become_text();
        let is_wide = match declared {
            ColumnType::Untyped => is_text,
            _ => is_text || widened == Widened::ToAnyType,
        };
        let has_bytes = |value: &Value| matches!(value, Value::Text(_) | Value::Blob(_));
        let may_narrow = |row: &RowChange| {
            let old = row.old_value(*index);
            let retained = if row.removes(*index) { None } else { old };
            let new = row.new_value(*index).or(retained);
            let removes_bytes = old.is_some_and(has_bytes) && !new.is_some_and(has_bytes);
            match declared {
                // Without its texts, the column may hold only numbers, and could get a numeric
                // type.
                ColumnType::Untyped => removes_bytes,
                // Numbers may have replaced all blobs, or blobs all numbers.
                ColumnType::Blob if is_text && removes_bytes => true,
                ColumnType::Blob if !is_text && new.is_some_and(has_bytes) => true,
                // The old value was one that the declared type cannot hold.
                _ => is_wide && old.is_some_and(|old| fit(old, declared).is_none()),
            }
        };
        // After a schema change, or if the changed rows were not decoded, any value may be gone.
        let may_remove = |commit: &Commit| {
            let mut rows = commit.rows_of(&table.source);
            commit.schema.is_some()
                || commit.unfollowed().any(|name| *name == table.source)
                || rows.any(may_narrow)
        };
        (is_wide || declared == ColumnType::Blob)
            && !table.is_read(*index)
            && commits.iter().any(may_remove)
    };
    table
        .columns
        .iter()
        .enumerate()
        .filter(is_candidate)
        .map(|(index, _)| index)
        .collect()
}

/// Returns the column with its declared type, unless its values at a version still need its type.
/// The scan ends at the first value that does.
pub(crate) fn narrowed(
    source: &dyn Source,
    at: Version,
    table: &MirrorTable,
    index: usize,
) -> Result<Option<MirrorColumn>> {
    let column_type = table.columns[index].first_type();
    let column = MirrorColumn {
        column_type,
        narrower: Vec::new(),
        ..table.columns[index].clone()
    };
    let mut reader = source.scan(at, &table.source)?.reader(&[index]);
    // The profile gathers the statistics of the values, from which `next_type` chooses a type.
    let mut profile = ValueProfile::of(column_type, None).under(OnMismatch::Widen, table, index);
    // An inferred column declares no type, and takes that of its values. If they are texts, it is a
    // VARCHAR either way, so only numbers are worth a reload.
    let mut fits = !column.is_inferred();
    let is_text = table.columns[index].has_become_text();
    reader.read_while(&mut |rows| {
        // The reader has only this column, so its index is 0.
        for value in (0..rows.len()).map(|row| rows.value(row, 0)) {
            // A value that goes to the rejects table, such as an empty text among numbers, need not
            // fit.
            fits &= fit(&value, column_type).is_some()
                || OnMismatch::Widen.rejects(table, index, &value);
            profile.count(&value);
        }
        // Continue while the declared type, or for a VARCHAR some narrower type, is still possible.
        fits || (is_text && !profile.is_decided())
    })?;

    // The reload widens the column again as far as necessary. The `false` leaves HUGEINT out, which
    // a lake lacks.
    let can_narrow = fits || (is_text && profile.next_type(&column, false) != ColumnType::Varchar);
    Ok(can_narrow.then_some(column))
}
