//! Describes a mirror's table with the columns that it has in SQLite.

use maniac_model::schema::{ColumnType, MirrorTable};
use maniac_model::sql::ident;
use maniac_sqlite_format::{Affinity, Generated, Table};

use crate::scope::{Column, Relation};
use crate::value::{Class, Value};

/// Describes an unmapped mirror table with the mirror's types, given its definition in SQLite.
pub fn relation_of(table: &MirrorTable, definition: &Table) -> Relation {
    use ColumnType as T;
    let columns = columns_of(table, definition, |index, affinity| {
        let class = match (table.columns[index].column_type, affinity) {
            (T::Boolean, _) => Class::Boolean,
            (T::BigInt, _) => Class::Integer,
            (T::Double, Affinity::Real) => Class::Real,
            (T::Double | T::Decimal { .. } | T::HugeInt, _) => Class::Numeric,
            (T::Varchar, Affinity::Text) => Class::Text,
            (T::Varchar | T::Untyped | T::Json | T::Wkb | T::Vector(_), _) => Class::Unknown,
            (other, _) => Class::Ordered(other),
        };
        Value::new(class, ident(&table.columns[index].name))
    });
    Relation::new(ident(&table.name), columns)
}

/// Returns the declared columns and the names of the rowid. `value` gets an index into the
/// mirror's columns.
pub fn columns_of(table: &MirrorTable, definition: &Table, value: impl Fn(usize, Affinity) -> Value) -> Vec<Column> {
    let (mut stored, missing) = ((0..table.columns.len()).rev(), || Value::new(Class::Missing, ""));
    let declared = definition.columns.iter().rev().map(|column| {
        let index = (column.generated != Generated::Virtual).then(|| stored.next()).flatten();
        let value = index.map_or_else(missing, |index| value(index, column.affinity));
        Column::new(&column.name, Value { collation: Some(column.collation.clone()), ..value })
    });
    let mut columns: Vec<Column> = declared.collect();
    columns.reverse();
    let rowid =
        table.key.first().filter(|_| table.key_is_rowid).map_or_else(missing, |key| value(*key, Affinity::Integer));
    for name in ["rowid", "oid", "_rowid_"] {
        if !definition.without_rowid && !columns.iter().any(|column| column.is_named(name)) {
            columns.push(Column { is_hidden: true, ..Column::new(name, rowid.clone()) });
        }
    }
    columns
}
