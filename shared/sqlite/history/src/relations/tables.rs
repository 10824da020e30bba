//! `maniac_tables`: a row per column of a branch's ordinary tables.

use maniac_changeset::ROWID_COLUMN;
use maniac_sqlite_format::{Column, Generated, KeyForm, Schema, Selection, Table, TableKind};

use super::{Field, Relation, Row, Rows, Type};

/// The declaration of `maniac_tables`.
pub const TABLES: Relation = Relation {
    name: "maniac_tables",
    description: "Lists the columns of a branch's tables.",
    columns: &[
        ("table_name", Type::Text),
        ("column_name", Type::Text),
        ("position", Type::Integer),
        ("declared_type", Type::Text),
        ("key_position", Type::Integer),
    ],
};

/// Returns a column's declared type, marked if it is generated so that it differs from an ordinary
/// one.
pub fn declared(column: &Column) -> String {
    match column.generated {
        Generated::No => column.declared_type.clone(),
        Generated::Stored | Generated::Virtual => {
            format!("{} {}", column.declared_type, Generated::SUFFIX)
                .trim()
                .to_string()
        }
    }
}

/// Returns the rows of `maniac_tables`. VIRTUAL columns come last and have no position, since their
/// values are not stored.
pub fn tables(schema: &Schema) -> Rows {
    let tables = schema
        .tables
        .iter()
        .filter(|table| matches!(table.kind, TableKind::Ordinary));
    let rows: Vec<Row> = tables.flat_map(|table| columns(table)).collect();
    Box::new(rows.into_iter().map(Ok))
}

/// Returns the rows for one table.
fn columns(table: &Table) -> Vec<Row> {
    let row = |column: &str, position: Field, declared: String, key: Field| {
        vec![
            Field::text(table.name.as_str()),
            Field::text(column),
            position,
            Field::Text(declared),
            key,
        ]
    };
    let by_rowid = matches!(table.key_form(), KeyForm::Rowid);
    let mut rows = Vec::new();
    // Without a declared key, the rowid is listed as an extra column, at position 0 and as the key.
    if by_rowid {
        rows.push(row(
            ROWID_COLUMN,
            Field::Integer(0),
            "INTEGER".into(),
            Field::Integer(1),
        ));
    }
    for (index, column) in table.selected_columns(Selection::Stored) {
        // The position in the key starts at 1, and is 0 for any other column.
        let key = if by_rowid {
            0
        } else {
            table.key_position(index)
        };
        let position = Field::Integer(rows.len() as i64);
        rows.push(row(
            &column.name,
            position,
            declared(column),
            Field::count(key),
        ));
    }
    let without_values = table
        .columns
        .iter()
        .filter(|column| column.generated == Generated::Virtual);
    rows.extend(
        without_values.map(|column| row(&column.name, Field::Null, declared(column), Field::Null)),
    );
    rows
}
