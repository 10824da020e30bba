//! Describes a mirror's table with the columns that it has in SQLite.
//!
//! A mirror converts values to DuckDB's types, which can lose information. A [`ColumnProfile`] says
//! whether SQLite's values can be recovered.

use maniac_model::schema::{ColumnProfile, ColumnType, MirrorColumn, MirrorTable, Representation};
use maniac_model::sql::{Joined, Sql, ident, sql};
use maniac_sqlite_format::{Affinity, Generated, Table};

use crate::error::Outcome;
use crate::scope::{Column, Relation};
use crate::value::{Class, Storage, Value};

/// What is known about the values that a mirrored column has in SQLite.
pub enum ColumnFacts {
    /// Only their types in SQLite and in the mirror are known.
    Declared,
    /// They all have this representation.
    Stored(Representation),
    /// The mirror has NULL in place of some.
    HasRejects,
    /// They cannot be recovered from the mirror.
    Inexact,
}

impl From<&ColumnProfile> for ColumnFacts {
    fn from(profile: &ColumnProfile) -> ColumnFacts {
        profile
            .representation()
            .map_or(ColumnFacts::Inexact, ColumnFacts::Stored)
    }
}

/// Describes the unmapped mirror table `name`. `facts` gets the index of each of its columns, and
/// whether the types leave SQLite's values ambiguous.
///
/// # Errors
/// Returns the error of `facts`.
pub fn relation_of(
    name: &Sql,
    table: &MirrorTable,
    definition: &Table,
    facts: impl Fn(usize, bool) -> Outcome<ColumnFacts>,
) -> Outcome<Relation> {
    let stored = definition
        .columns
        .iter()
        .filter(|column| column.generated != Generated::Virtual);
    // A table without a declared key has its rowid first.
    let implicit_columns = table.columns.len().saturating_sub(stored.clone().count());
    let affinities = std::iter::repeat_n(Affinity::Integer, implicit_columns)
        .chain(stored.map(|column| column.affinity));

    // Select each column of the mirror as the value that it has in SQLite.
    let mut values = Vec::new();
    let mut list = Vec::new();
    for (index, (column, affinity)) in table.columns.iter().zip(affinities).enumerate() {
        let column = &MirrorColumn {
            column_type: column.column_type.without_zone(),
            ..column.clone()
        };
        let value = sqlite_value(column, affinity, |is_ambiguous| facts(index, is_ambiguous))?;
        list.push(sql!("{} AS c{index}", value.sql));
        values.push(Value {
            sql: sql!("c{index}"),
            affinity: Some(affinity),
            ..value
        });
    }

    let rowid = match table.key.first() {
        Some(key) if table.key_is_rowid => values[*key].clone(),
        _ => missing(),
    };
    let mut columns = declared_columns(definition, values.into_iter().skip(implicit_columns));
    if !definition.without_rowid {
        add_rowid_names(&mut columns, &rowid);
    }
    Ok(Relation::new(
        sql!(
            "(SELECT {} FROM {})",
            list.iter().joined(", "),
            without_zones(name, table)
        ),
        columns,
    ))
}

/// Returns a FROM item for the table in which instants are plain timestamps in UTC, so that no
/// expression depends on the reader's zone.
fn without_zones(name: &Sql, table: &MirrorTable) -> Sql {
    let columns = table.columns.iter();
    let replaced = columns
        .filter(|column| column.column_type.physical() == ColumnType::TimestampTz)
        .map(|column| sql!("make_timestamp(epoch_us({0})) AS {0}", ident(&column.name)))
        .joined(", ");
    if replaced.is_empty() {
        return name.clone();
    }
    sql!("(SELECT * REPLACE ({replaced}) FROM {name})")
}

/// Returns the value that a column of the mirror has in SQLite. `facts` gets whether the types
/// leave that ambiguous.
fn sqlite_value(
    column: &MirrorColumn,
    affinity: Affinity,
    facts: impl FnOnce(bool) -> Outcome<ColumnFacts>,
) -> Outcome<Value> {
    let declared = declared_value(column, affinity);
    // Such a type does not show what SQLite has stored, except for a blob, which is copied as it
    // is.
    let is_ambiguous = matches!(declared.class, Class::Unknown | Class::Ordered(_))
        && column.column_type != ColumnType::Blob;
    Ok(match facts(is_ambiguous)? {
        ColumnFacts::Declared => declared,
        ColumnFacts::Stored(representation) => recovered_value(column, representation),
        ColumnFacts::HasRejects => Value {
            class: Class::Incomplete,
            ..declared
        },
        ColumnFacts::Inexact => Value::new(Class::Inexact, "NULL"),
    })
}

/// Returns the value of a column that the mirror lacks. It refuses the query that reads it.
fn missing() -> Value {
    Value::new(Class::Missing, "")
}

/// Gives the values of the stored columns SQLite's names and collations.
fn declared_columns(definition: &Table, mut stored: impl Iterator<Item = Value>) -> Vec<Column> {
    let mut columns = Vec::new();
    for column in &definition.columns {
        // The mirror does not have virtual generated columns.
        let mut value = if column.generated == Generated::Virtual {
            missing()
        } else {
            stored.next().unwrap_or_else(missing)
        };
        value.collation = Some(column.collation.clone());
        columns.push(Column::new(&column.name, value));
    }
    columns
}

/// Adds SQLite's three names for the rowid. A declared column takes precedence over each.
fn add_rowid_names(columns: &mut Vec<Column>, rowid: &Value) {
    for name in ["rowid", "oid", "_rowid_"] {
        if !columns.iter().any(|column| column.is_named(name)) {
            columns.push(Column {
                is_hidden: true,
                ..Column::new(name, rowid.clone())
            });
        }
    }
}

/// Returns the column with the mirror's type.
fn declared_value(column: &MirrorColumn, affinity: Affinity) -> Value {
    use ColumnType as T;
    let class = match (column.column_type, affinity) {
        (T::Boolean, _) => Class::Boolean,
        (T::BigInt, _) => Class::Integer,
        (T::Double, Affinity::Real) => Class::Real,
        // Without REAL affinity, SQLite may hold integers as well as reals in such a column.
        (T::Double | T::Decimal { .. } | T::HugeInt, _) => Class::Numeric,
        (T::Varchar, Affinity::Text) => Class::Text,
        (T::Varchar | T::Untyped | T::Json | T::Wkb | T::Vector(_), _) => Class::Unknown,
        // SQLite stores some of these times as numbers, so their storage class is not fixed.
        _ if column.has_numeric_times => Class::Unknown,
        (other, _) => Class::Ordered(other),
    };
    // These affinities store each whole number as an integer.
    let storage = if matches!(affinity, Affinity::Integer | Affinity::Numeric) {
        Storage::ByValue
    } else {
        Storage::Unknown
    };
    Value {
        storage,
        ..Value::new(class, ident(&column.name))
    }
}

/// Returns the column with SQLite's values.
fn recovered_value(column: &MirrorColumn, representation: Representation) -> Value {
    let stored = ident(&column.name);
    let cast = |class, to| {
        let sql = if column.column_type == to {
            stored.clone()
        } else {
            sql!("CAST({stored} AS {to})")
        };
        (class, sql)
    };
    let (class, sql) = match representation {
        Representation::Text => cast(Class::Text, ColumnType::Varchar),
        Representation::Integer => cast(Class::Integer, ColumnType::BigInt),
        Representation::Real => cast(Class::Real, ColumnType::Double),
        Representation::Numeric => cast(Class::Numeric, ColumnType::Double),
        Representation::Blob => (Class::Ordered(ColumnType::Blob), stored),
        Representation::Time(format) => (Class::Time(format), stored),
        Representation::Instant => (Class::Instant, stored),
        Representation::UnixSeconds => (Class::Integer, sql!("epoch_us({stored}) // 1000000")),
    };
    Value {
        storage: Storage::ByValue,
        ..Value::new(class, sql)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_column_is_ambiguous_unless_its_types_show_the_storage_class() {
        use ColumnType as T;
        for (column_type, affinity, class, expected) in [
            (T::BigInt, Affinity::Integer, Class::Integer, false),
            (T::Double, Affinity::Real, Class::Real, false),
            (T::Double, Affinity::Numeric, Class::Numeric, false),
            (T::Varchar, Affinity::Text, Class::Text, false),
            (T::Varchar, Affinity::Integer, Class::Unknown, true),
            (T::Date, Affinity::Numeric, Class::Ordered(T::Date), true),
            (T::Blob, Affinity::Blob, Class::Ordered(T::Blob), false),
        ] {
            let column = MirrorColumn {
                column_type,
                ..MirrorColumn::default()
            };
            let value = sqlite_value(&column, affinity, |is_ambiguous| {
                assert_eq!(is_ambiguous, expected, "{column_type}, {affinity:?}");
                Ok(ColumnFacts::Declared)
            });
            assert_eq!(value.unwrap().class, class, "{column_type}, {affinity:?}");
        }
    }
}
