//! Converts SQLite's table definitions to source tables.

use std::sync::Arc;

use maniac_changeset::ROWID_COLUMN;
use maniac_diff::match_changed;
use maniac_history::SchemaChange;
use maniac_history::relations::declared;
use maniac_sqlite_format::{Generated, KeyForm, Selection, Table, TableKind};

use maniac_model::source::{SourceColumn, SourceTable, TableChange, Value};

/// Returns true for an ordinary table, as opposed to a virtual or an internal one.
pub fn is_mirrored(table: &Table) -> bool {
    matches!(table.kind, TableKind::Ordinary)
}

/// Returns a table's stored columns, preceded by the rowid if it declares no key.
pub fn source_table(table: &Table) -> SourceTable {
    let by_rowid = matches!(table.key_form(), KeyForm::Rowid);
    let rowid = by_rowid.then(|| SourceColumn {
        name: ROWID_COLUMN.to_string(),
        declared: "INTEGER".to_string(),
        default: Some(Value::Null),
    });
    let mut key = if by_rowid { vec![0] } else { Vec::new() };
    let mut key_is_rowid = by_rowid;
    let mut columns: Vec<SourceColumn> = rowid.into_iter().collect();
    for (index, column) in table.selected_columns(Selection::Stored) {
        if !by_rowid && table.key_position(index) > 0 {
            key.push(columns.len());
            key_is_rowid |= table.rowid_alias == Some(index);
        }
        columns.push(SourceColumn {
            name: column.name.clone(),
            declared: declared(column),
            // Existing rows have no single known value for a generated or non-constant default.
            default: match (&column.default, &column.default_sql) {
                _ if column.generated != Generated::No => None,
                (None, Some(_)) => None,
                _ => Some(column.default_value()),
            },
        });
    }
    SourceTable { name: table.name.clone(), columns, key, key_is_rowid }
}

/// Returns the changed tables, paired in the same way as in the commit's changeset.
pub fn table_changes(schema: &SchemaChange) -> Vec<TableChange> {
    let pairs = match_changed(&schema.before, &schema.after).into_iter().map(|pair| {
        let mirrored = |table: &Arc<Table>| is_mirrored(table);
        TableChange {
            before: pair.old.filter(mirrored).map(|table| table.name.clone()),
            after: pair.new.filter(mirrored).map(|table| source_table(&table)),
        }
    });
    pairs.filter(|change| change.before.is_some() || change.after.is_some()).collect()
}
