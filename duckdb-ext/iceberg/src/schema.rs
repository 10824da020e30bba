//! Iceberg's types, and their forms in JSON and in DuckDB's SQL.

use maniac_model::error::{Error, Result};
use maniac_model::sql::{Joined, Sql, ident, sql};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// A column, or a part of a nested column. Its id is the *field id*, which identifies it in Parquet
/// files, whatever its name is now.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Field {
    pub id: i32,
    pub name: String,
    pub kind: Type,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Type {
    Boolean,
    Int,
    Long,
    Float,
    Double,
    /// The precision and the scale.
    Decimal(u8, u8),
    Date,
    /// Only tables of format 1 have this type.
    Time,
    Timestamp,
    Timestamptz,
    String,
    /// Only tables of format 1 have this type.
    Uuid,
    Binary,
    List(Box<Field>),
    /// The key and the value.
    Map(Box<[Field; 2]>),
    Struct(Vec<Field>),
}

impl Type {
    /// Returns the type that holds every value of a primitive type of DuckDB or DuckLake.
    ///
    /// # Errors
    /// Returns an input error that names `column` if there is none.
    pub(crate) fn holding(name: &str, column: &str) -> Result<Type> {
        let lower = name.to_ascii_lowercase();
        let decimal = || {
            let (precision, scale) = lower
                .strip_prefix("decimal(")?
                .strip_suffix(')')?
                .split_once(',')?;
            Some(Type::Decimal(
                precision.trim().parse().ok()?,
                scale.trim().parse().ok()?,
            ))
        };
        Ok(match lower.as_str() {
            "boolean" => Type::Boolean,
            "int8" | "int16" | "int32" | "uint8" | "uint16" => Type::Int,
            "tinyint" | "smallint" | "integer" | "utinyint" | "usmallint" => Type::Int,
            "int64" | "uint32" | "bigint" | "uinteger" => Type::Long,
            "uint64" | "ubigint" => Type::Decimal(20, 0),
            // Only a view's sums have this type. The cast fails for a sum of more than 38 digits.
            "hugeint" => Type::Decimal(38, 0),
            "float32" | "float" => Type::Float,
            "float64" | "double" => Type::Double,
            "date" => Type::Date,
            "timestamp" | "timestamp_us" | "timestamp_ms" | "timestamp_s" => Type::Timestamp,
            "timestamptz" | "timestamp with time zone" => Type::Timestamptz,
            "varchar" | "json" => Type::String,
// Spark 3.5 refuses a table with a `time`, and its filters on a `uuid` lose rows, so
// both are published as strings.
            "time" | "uuid" => Type::String,
            "blob" => Type::Binary,
            _ if lower.starts_with("enum(") => Type::String,
            _ => decimal().ok_or_else(|| {
                Error::input(format!(
                    "column {column} has the type {}, which Iceberg's format version 2 cannot hold: cast it to \
                     another type, such as VARCHAR, in its mapping or view",
                    name.to_ascii_uppercase()
                ))
            })?,
        })
    }

    /// Returns true if Iceberg readers read a Parquet column of this DuckDB type as `self`. Trino
    /// reads unsigned integers as signed ones, and Spark cannot filter a column of JSON.
    pub(crate) fn reads(&self, stored: &str) -> bool {
        matches!((self, stored), (Type::Int, "TINYINT" | "SMALLINT")) || self.sql() == stored
    }

    pub(crate) fn children(&self) -> &[Field] {
        match self {
            Type::List(element) => std::slice::from_ref(element),
            Type::Map(fields) => &**fields,
            Type::Struct(fields) => fields,
            _ => &[],
        }
    }

    /// Returns DuckDB's name of the type.
    pub(crate) fn sql(&self) -> Sql {
        Sql::new(match self {
            Type::Boolean => "BOOLEAN",
            Type::Int => "INTEGER",
            Type::Long => "BIGINT",
            Type::Float => "FLOAT",
            Type::Double => "DOUBLE",
            Type::Date => "DATE",
            Type::Time => "TIME",
            Type::Timestamp => "TIMESTAMP",
            Type::Timestamptz => "TIMESTAMP WITH TIME ZONE",
            Type::String => "VARCHAR",
            Type::Uuid => "UUID",
            Type::Binary => "BLOB",
            Type::Decimal(precision, scale) => return sql!("DECIMAL({precision},{scale})"),
            Type::List(element) => return sql!("{}[]", element.kind.sql()),
            Type::Map(fields) => {
                return sql!("MAP({}, {})", fields[0].kind.sql(), fields[1].kind.sql());
            }
            Type::Struct(fields) => {
                let fields = fields
                    .iter()
                    .map(|field| sql!("{} {}", ident(&field.name), field.kind.sql()));
                return sql!("STRUCT({})", fields.joined(", "));
            }
        })
    }

    /// Returns the type's JSON (Iceberg specification, appendix C).
    fn json(&self) -> Value {
        match self {
            Type::Decimal(precision, scale) => format!("decimal({precision}, {scale})").into(),
            Type::List(element) => {
                json!({"type": "list", "element-id": element.id, "element": element.kind.json(), "element-required": false})
            }
            Type::Map(fields) => {
                let [key, value] = &**fields;
                json!({
                    "type": "map", "key-id": key.id, "key": key.kind.json(),
                    "value-id": value.id, "value": value.kind.json(), "value-required": false,
                })
            }
            Type::Struct(fields) => struct_json(fields),
            // The names of these variants are Iceberg's names of the types.
            primitive => format!("{primitive:?}").to_lowercase().into(),
        }
    }
}

impl Field {
    /// Returns true if `test` holds for every primitive field within this one.
    pub(crate) fn all_leaves(&self, test: &impl Fn(&Field) -> bool) -> bool {
        match self.kind.children() {
            [] => test(self),
            children => children.iter().all(|child| child.all_leaves(test)),
        }
    }
}

fn struct_json(fields: &[Field]) -> Value {
    let field = |field: &Field| json!({"id": field.id, "name": field.name, "required": false, "type": field.kind.json()});
    json!({"type": "struct", "fields": fields.iter().map(field).collect::<Vec<_>>()})
}

/// Returns the largest id of the fields and their parts.
pub(crate) fn last_id(fields: &[Field]) -> i32 {
    fields
        .iter()
        .map(|field| field.id.max(last_id(field.kind.children())))
        .max()
        .unwrap_or(0)
}

/// Returns the value of the option `FIELD_IDS` for a `COPY` of these fields.
pub(crate) fn field_ids(fields: &[Field]) -> Sql {
    fn members(fields: &[Field]) -> Sql {
        let member = |Field { id, name, kind }: &Field| match kind.children() {
            [] => sql!("{}: {id}", ident(name)),
            children => sql!(
                "{}: {{__duckdb_field_id: {id}, {}}}",
                ident(name),
                members(children)
            ),
        };
        fields.iter().map(member).joined(", ")
    }
    sql!("{{{}}}", members(fields))
}

/// One version of a table's columns.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Schema {
    pub id: i32,
    pub fields: Vec<Field>,
}

impl Schema {
    pub(crate) fn json(&self) -> Value {
        let mut json = struct_json(&self.fields);
        json["schema-id"] = self.id.into();
        json
    }

    /// Returns true if Iceberg allows a table to change from this schema to `fields`: every id
    /// keeps its meaning, or is above `last_id`. Without `may_rename`, another name means that an
    /// id was reused.
    pub(crate) fn evolves_to(&self, fields: &[Field], last_id: i32, may_rename: bool) -> bool {
        let is_allowed = |new: &Field| match self.fields.iter().find(|old| old.id == new.id) {
            Some(old) => old.kind == new.kind && (may_rename || old.name == new.name),
            None => new.id > last_id,
        };
        fields.iter().all(is_allowed)
    }
}
