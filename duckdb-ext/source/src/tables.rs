//! Converts SQLite's table definitions to source tables.

use std::sync::Arc;

use maniac_changeset::ROWID_COLUMN;
use maniac_diff::match_changed;
use maniac_history::SchemaChange;
use maniac_history::relations::declared;
use maniac_sqlite_format::{Generated, KeyForm, Schema, Selection, Table, TableKind};

use super::virtual_tables::{VirtualTable, define};
use maniac_model::schema::ColumnType;
use maniac_model::source::{SourceColumn, SourceTable, TableChange, TableFilter, Value};

/// Returns true for an ordinary table, as opposed to a virtual or an internal one.
pub(crate) fn is_mirrored(table: &Table) -> bool {
    matches!(table.kind, TableKind::Ordinary)
}

/// Returns the definition of a virtual table whose rows can be read.
pub(crate) fn virtual_table(schema: &Schema, table: &Table) -> Option<Arc<VirtualTable>> {
    if !matches!(table.kind, TableKind::Virtual { .. }) {
        return None;
    }
    define(schema, table).ok().map(Arc::new)
}

/// Returns true if the table is wanted, or stores a wanted virtual table. The filter's second
/// argument says whether the name is that of a virtual table.
pub(crate) fn is_needed(schema: &Schema, name: &str, wanted: &TableFilter) -> bool {
    let kind = schema.table(name).map(|table| &table.kind);
    wanted(name, false) || matches!(kind, Some(TableKind::Shadow { of }) if wanted(of, true))
}

/// See `Source::refusal`. It returns why a table or view cannot be mirrored, or `None` if it can be
/// or does not exist.
pub(crate) fn refusal(schema: &Schema, name: &str) -> Option<String> {
    let Some(table) = schema.table(name) else {
        let is_view = schema
            .rows
            .iter()
            .any(|row| row.kind == "view" && row.name == name);
        return is_view.then(|| {
            format!("{name} is a view, which stores no rows: name the tables that it reads")
        });
    };
    match &table.kind {
        TableKind::Ordinary => None,
        TableKind::Internal => Some(format!(
            "{name} is internal to SQLite: leave it out, and query it in SQLite"
        )),
        TableKind::Shadow { of } => Some(format!(
            "{name} is a shadow table of the virtual table {of}: name {of} instead"
        )),
        TableKind::Virtual { .. } => define(schema, table)
            .err()
            .map(|why| format!("the virtual table {name} cannot be read, because {why}")),
    }
}

/// Returns a table's stored columns, preceded by the rowid if it declares no key.
pub(crate) fn source_table(table: &Table) -> SourceTable {
    let by_rowid = matches!(table.key_form(), KeyForm::Rowid);
    let mut columns = Vec::new();
    let mut key = Vec::new();
    if by_rowid {
        key.push(0);
        columns.push(SourceColumn {
            name: ROWID_COLUMN.into(),
            declared: "INTEGER".to_string(),
            default: Some(Value::Null),
        });
    }
    let mut key_is_rowid = by_rowid;
    // Virtual generated columns are left out, because no record has their values.
    for (index, column) in table.selected_columns(Selection::Stored) {
        // The position in the key counts from 1, and is 0 for other columns.
        if !by_rowid && table.key_position(index) > 0 {
            key.push(columns.len());
            // An INTEGER PRIMARY KEY is another name for the rowid.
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

    // Core Data begins each table of an entity with these columns. Its timestamps have an epoch of
    // their own, so they get a type of their own.
    let first_names = columns.iter().take(3).map(|column| column.name.as_str());
    if first_names.eq(["Z_PK", "Z_ENT", "Z_OPT"]) {
        for column in &mut columns {
            if column.declared == "TIMESTAMP" {
                column.declared = ColumnType::CORE_DATA_TIME.into();
            }
        }
    }

    for index in &key {
        // DuckDB cannot index a list, so a vector in the key stays a blob.
        if matches!(
            ColumnType::of_declared(&columns[*index].declared),
            ColumnType::Vector(_)
        ) {
            columns[*index].declared = "BLOB".to_string();
        }
    }
    SourceTable {
        name: table.name.clone(),
        columns,
        key,
        key_is_rowid,
        is_virtual: false,
        schema_rowid: table.schema_rowid,
    }
}

/// Returns the changed tables, paired in the same way as in the commit's changeset.
pub(crate) fn table_changes(schema: &SchemaChange) -> Vec<TableChange> {
    let mirrored = |table: &Arc<Table>| is_mirrored(table);
    let mut changes = Vec::new();
    for pair in match_changed(&schema.before, &schema.after) {
        let before = pair.old.filter(mirrored).map(|table| table.name.clone());
        let after = pair.new.filter(mirrored).map(|table| source_table(&table));
        // A pair without an ordinary table on either side is left out.
        if before.is_some() || after.is_some() {
            changes.push(TableChange { before, after });
        }
    }
    changes
}
