//! Matches the tables and columns of an old schema with those of a new one.
//!
//! Every consumer of a schema change must reach the same result, so it depends only on the schemas:
//!
//! - Tables with the same name match if they have the same key and agree on WITHOUT ROWID.
//! - A table was renamed if its old name has disappeared and a table with a new name has the same
//!   `sqlite_schema` rowid, the same key and at least half of the columns. A DROP and a CREATE in
//!   one transaction can look the same; the row changes are correct for that case too.
//! - Columns match by name if both or neither are generated. An unmatched column was renamed if the
//!   other table has an unmatched column of the same type between the same neighbours. Several
//!   ALTER TABLE statements in one transaction can be ambiguous; the row changes follow the match
//!   chosen here.
//!
//! An unmatched table was dropped or created.

use std::collections::HashMap;
use std::sync::Arc;

use maniac_sql::Name;
use maniac_sqlite_format::{Changed, Column, Generated, KeyForm, Schema, Table};

/// A table before and after a schema change. At least one side is present.
#[derive(Clone, Debug)]
pub struct TableMatch {
    /// The old table, or `None` if the table was created.
    pub old: Option<Arc<Table>>,
    /// The new table, or `None` if the table was dropped.
    pub new: Option<Arc<Table>>,
    /// For each column of the new table, the index of the matching old column.
    pub columns: Vec<Option<usize>>,
}

/// Matches the tables of two schemas. The result lists the new tables in schema order, followed by
/// the dropped ones.
pub fn match_tables(old: &Schema, new: &Schema) -> Vec<TableMatch> {
    match_lists(&old.tables, &new.tables)
}

/// Matches like [`match_tables`], but skips tables whose `Arc` both schemas share (see
/// [`Schema::with_changes`]).
pub fn match_changed(old: &Schema, new: &Schema) -> Vec<TableMatch> {
    match_changes(&differing(&old.tables, &new.tables, |table| {
        table.schema_rowid
    }))
}

/// Matches the tables that are known to have changed.
pub(crate) fn match_changes(tables: &[Changed<Table>]) -> Vec<TableMatch> {
    let old: Vec<_> = tables
        .iter()
        .filter_map(|table| table.old.clone())
        .collect();
    let new: Vec<_> = tables
        .iter()
        .filter_map(|table| table.new.clone())
        .collect();
    match_lists(&old, &new)
}

/// Returns the elements that two lists do not share by pointer. Both must be sorted by rowid.
pub(crate) fn differing<T>(
    old: &[Arc<T>],
    new: &[Arc<T>],
    rowid_of: fn(&T) -> i64,
) -> Vec<Changed<T>> {
    let mut changed = Vec::new();
    let mut olds = old.iter().peekable();
    let mut news = new.iter().peekable();
    loop {
        let rowid = match (olds.peek(), news.peek()) {
            (None, None) => return changed,
            (Some(old), Some(new)) if Arc::ptr_eq(old, new) => {
                olds.next();
                news.next();
                continue;
            }
            (Some(old), Some(new)) => rowid_of(old).min(rowid_of(new)),
            (Some(only), None) | (None, Some(only)) => rowid_of(only),
        };
        let old = olds.next_if(|old| rowid_of(old) == rowid).cloned();
        let new = news.next_if(|new| rowid_of(new) == rowid).cloned();
        changed.push(Changed { rowid, old, new });
    }
}

/// Matches two lists of tables. The new ones come first in the result, and then the dropped ones.
fn match_lists(olds: &[Arc<Table>], news: &[Arc<Table>]) -> Vec<TableMatch> {
    let older = TableLookup::of(olds);
    let newer = TableLookup::of(news);
    let mut matches = Vec::new();
    let mut taken = vec![false; olds.len()];
    for table in news {
        let (old, columns) = match older.find(&newer, table) {
            // An old table matches at most one new table.
            Some((i, columns)) if !taken[i] => {
                taken[i] = true;
                (Some(olds[i].clone()), columns)
            }
            _ => (None, vec![None; table.columns.len()]),
        };
        matches.push(TableMatch {
            old,
            new: Some(table.clone()),
            columns,
        });
    }
    for (table, taken) in olds.iter().zip(taken) {
        if !taken {
            matches.push(TableMatch {
                old: Some(table.clone()),
                new: None,
                columns: Vec::new(),
            });
        }
    }
    matches
}

/// Tables indexed by name and by `sqlite_schema` rowid.
struct TableLookup<'s> {
    tables: &'s [Arc<Table>],
    by_name: HashMap<&'s Name, usize>,
    by_rowid: HashMap<i64, usize>,
}

impl<'s> TableLookup<'s> {
    fn of(tables: &'s [Arc<Table>]) -> TableLookup<'s> {
        let numbered = || tables.iter().enumerate();
        TableLookup {
            tables,
            by_name: numbered().map(|(i, table)| (&table.name, i)).collect(),
            by_rowid: numbered()
                .map(|(i, table)| (table.schema_rowid, i))
                .collect(),
        }
    }

    fn by_name(&self, name: &Name) -> Option<usize> {
        self.by_name.get(name).copied()
    }

    /// Returns the index of the old table that matches the new `table`, and the column mapping.
    fn find(&self, newer: &TableLookup<'_>, table: &Table) -> Option<(usize, Vec<Option<usize>>)> {
        if let Some(i) = self.by_name(&table.name) {
            let columns = match_columns(&self.tables[i], table);
            return same_row_identity(&self.tables[i], table, &columns).then_some((i, columns));
        }
        // No old table has this name, so check whether one was renamed.
        let i = *self.by_rowid.get(&table.schema_rowid)?;
        let before = &self.tables[i];
        let columns = match_columns(before, table);
        let shared = columns.iter().flatten().count();
        let renamed = newer.by_name(&before.name).is_none()
            && shared * 2 >= columns.len().max(before.columns.len())
            && same_row_identity(before, table, &columns);
        renamed.then_some((i, columns))
    }
}

/// Returns, for each column of `new`, the index of the matching column of `old`.
fn match_columns(old: &Table, new: &Table) -> Vec<Option<usize>> {
    let is_generated = |column: &Column| column.generated != Generated::No;
    // ALTER TABLE cannot make a column generated or ordinary. If that differs under the same name,
    // columns were renamed, so they do not match by name.
    let match_by_name = |after: &Column| {
        old.columns.iter().position(|before| {
            before.name == after.name && is_generated(before) == is_generated(after)
        })
    };
    let mut columns: Vec<Option<usize>> = new.columns.iter().map(match_by_name).collect();

    // Unmatched columns between the same matched neighbours are taken as renamed.
    let mut next_old_column = 0;
    for i in 0..columns.len() {
        if let Some(matched) = columns[i] {
            next_old_column = matched + 1;
            continue;
        }
        let gap =
            (next_old_column..old.columns.len()).take_while(|&old| !columns.contains(&Some(old)));
        let has_same_type = |&before: &usize| {
            let before = &old.columns[before];
            let after = &new.columns[i];
            before.declared_type == after.declared_type && before.generated == after.generated
        };
        if let Some(renamed) = gap.into_iter().find(has_same_type) {
            columns[i] = Some(renamed);
            next_old_column = renamed + 1;
        }
    }
    columns
}

/// Returns true if both tables are of the same kind and identify their rows by the same key.
/// `columns` has the matching old column for each new one.
fn same_row_identity(old: &Table, new: &Table, columns: &[Option<usize>]) -> bool {
    let keyed = |table: &Table| table.key_form() != KeyForm::Rowid;
    // A table is tracked if its rows appear in changesets. `rowid_alias` is its INTEGER PRIMARY
    // KEY.
    old.is_tracked() == new.is_tracked()
        && std::mem::discriminant(&old.kind) == std::mem::discriminant(&new.kind)
        && old.without_rowid == new.without_rowid
        && keyed(old) == keyed(new)
        && old.key.len() == new.key.len()
        && new
            .key
            .iter()
            .zip(&old.key)
            .all(|(after, before)| columns[after.column] == Some(before.column))
        && new.rowid_alias.map(|column| columns[column]) == old.rowid_alias.map(Some)
}

#[cfg(test)]
mod tests {
    use maniac_sqlite_format::{Encoding, SchemaRow};

    use super::*;

    fn schema(tables: &[(i64, &str)]) -> Schema {
        let row = |&(rowid, sql): &(i64, &str)| {
            let name = sql.split(['(', ' ']).nth(2).unwrap_or_default();
            let root = rowid as u32 + 1;
            SchemaRow {
                rowid,
                kind: "table".into(),
                table_name: name.into(),
                name: name.into(),
                root,
                sql: Some(sql.into()),
            }
        };
        Schema::from_rows(tables.iter().map(row).collect(), Encoding::Utf8).unwrap()
    }

    /// A table's name before and after, and its columns.
    type Matched = (Option<String>, Option<String>, Vec<Option<usize>>);

    fn matched(old: &[(i64, &str)], new: &[(i64, &str)]) -> Vec<Matched> {
        let name = |table: &Option<Arc<Table>>| table.as_ref().map(|table| table.name.to_string());
        let matches = match_tables(&schema(old), &schema(new));
        matches
            .iter()
            .map(|pair| (name(&pair.old), name(&pair.new), pair.columns.clone()))
            .collect()
    }

    fn columns(old: &str, new: &str) -> Vec<Option<usize>> {
        let [(Some(_), Some(_), columns)] = &matched(&[(1, old)], &[(1, new)])[..] else {
            panic!("{old} {new}")
        };
        columns.clone()
    }

    #[test]
    fn tables_match_by_name_or_schema_rowid() {
        let name = |name: &str| Some(name.to_string());
        let old = [
            (1, "CREATE TABLE a(x INTEGER PRIMARY KEY, y)"),
            (2, "CREATE TABLE b(x, y)"),
        ];
        let new = [
            (1, "CREATE TABLE c(x INTEGER PRIMARY KEY, y)"),
            (5, "CREATE TABLE B(x, y)"),
        ];
        let both = vec![Some(0), Some(1)];
        assert_eq!(
            matched(&old, &new),
            [
                (name("a"), name("c"), both.clone()),
                (name("b"), name("B"), both)
            ]
        );
        let unlike = [(
            1,
            "CREATE TABLE c(p INTEGER PRIMARY KEY, q INT, r INT, s INT)",
        )];
        let expected = [(None, name("c"), vec![None; 4]), (name("a"), None, vec![])];
        assert_eq!(matched(&old[..1], &unlike), expected);
    }

    #[test]
    fn a_table_with_another_key_is_another_table() {
        for new in [
            "CREATE TABLE t(a INT PRIMARY KEY, b)",
            "CREATE TABLE t(a, b)",
            "CREATE TABLE t(a INTEGER PRIMARY KEY, b) WITHOUT ROWID",
            "CREATE TABLE t(a, b INTEGER PRIMARY KEY)",
        ] {
            let matches = matched(
                &[(1, "CREATE TABLE t(a INTEGER PRIMARY KEY, b)")],
                &[(1, new)],
            );
            assert_eq!(matches.len(), 2, "{new}");
        }
    }

    #[test]
    fn columns_by_name_then_by_neighbours() {
        assert_eq!(
            columns("CREATE TABLE t(a, b, c)", "CREATE TABLE t(c, A)"),
            [Some(2), Some(0)]
        );
        assert_eq!(
            columns("CREATE TABLE t(a, b)", "CREATE TABLE t(a, z, n)"),
            [Some(0), Some(1), None]
        );
        assert_eq!(
            columns("CREATE TABLE t(d, a, x)", "CREATE TABLE t(a, y)"),
            [Some(1), Some(2)]
        );
        assert_eq!(
            columns("CREATE TABLE t(a, b INT)", "CREATE TABLE t(a, z TEXT)"),
            [Some(0), None]
        );
        let swapped = columns(
            "CREATE TABLE t(a INT, b AS (a))",
            "CREATE TABLE t(b INT, a AS (b))",
        );
        assert_eq!(swapped, [Some(0), Some(1)]);
    }
}
