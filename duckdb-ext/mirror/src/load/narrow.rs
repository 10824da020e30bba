//! Restores the declared type of a column when the values that made it VARCHAR are gone.

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::schema::{ColumnType, MirrorColumn, MirrorTable, ValueProfile, fit};
use maniac_model::source::{Commit, RowChange, Source};

const ROWS_PER_READ: usize = 2048;

/// Returns the indexes of the widened VARCHAR columns from which the commits may have removed a
/// mismatched value. A column that an expression reads keeps the type that it was written for.
/// With `of_any_type`, other widened columns count too.
pub fn candidates(table: &MirrorTable, commits: &[Commit], of_any_type: bool) -> Vec<usize> {
    let is_candidate = |(index, column): &(usize, &MirrorColumn)| {
        let Some(declared) =
            column.narrower.first().filter(|_| of_any_type || column.column_type == ColumnType::Varchar)
        else {
            return false;
        };
        let removes_mismatch = |row: &RowChange| match row {
            RowChange::Insert(_) => false,
            RowChange::Delete(old) | RowChange::Update { old, .. } => {
                old.get(*index).and_then(Option::as_ref).is_some_and(|old| fit(old, *declared).is_none())
            }
        };
        let may_remove = |commit: &Commit| {
            let mut rows =
                commit.tables.iter().filter(|changes| changes.table == table.source).flat_map(|changes| &changes.rows);
            commit.schema.is_some()
                || commit.unfollowed().any(|name| *name == table.source)
                || rows.any(removes_mismatch)
        };
        let is_read = table
            .projection
            .as_ref()
            .is_some_and(|projection| projection.read.contains(&column.source.to_ascii_lowercase()));
        !is_read && commits.iter().any(may_remove)
    };
    table.columns.iter().enumerate().filter(is_candidate).map(|(index, _)| index).collect()
}

/// Returns the column with its declared type, unless its values at a version still need its type.
/// The scan ends at the first value that does.
pub fn narrowed(source: &dyn Source, at: Version, table: &MirrorTable, index: usize) -> Result<Option<MirrorColumn>> {
    let column_type = ColumnType::of_declared(&table.columns[index].declared);
    let column = MirrorColumn { column_type, narrower: Vec::new(), ..table.columns[index].clone() };
    let mut reader = source.scan(at, &table.source)?.reader(&[index]);
    let (mut census, mut fits) = (ValueProfile::of(column_type, None), true);
    let is_text = table.columns[index].column_type == ColumnType::Varchar;
    while fits || is_text && !census.is_decided() {
        let count = reader.read(ROWS_PER_READ, &mut |_, rows| {
            for value in (0..rows.len()).map(|row| rows.value(row, 0)) {
                fits &= fit(&value, column_type).is_some();
                census.count(&value);
            }
            Ok(())
        })?;
        if count == 0 {
            break;
        }
    }
    Ok((fits || is_text && census.next_type(&column, false) != ColumnType::Varchar).then_some(column))
}
