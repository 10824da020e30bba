//! Translated expressions, and the conversions between them (<https://sqlite.org/datatype3.html>).

use maniac_sqlite_format::{Affinity, Collation, Column};

use crate::schema::{ColumnType, MirrorColumn};
use crate::sql::{Joined, Sql, ident, sql};

/// A translation, or the reason why there is none.
pub type Outcome<T> = Result<T, String>;

pub const UPPER: &str = "'ABCDEFGHIJKLMNOPQRSTUVWXYZ'";
pub const LOWER: &str = "'abcdefghijklmnopqrstuvwxyz'";

/// What is known about an expression's storage class in SQLite.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Class {
    Null,
    /// 0 or 1 in SQLite, and a BOOLEAN in DuckDB.
    Boolean,
    Integer,
    Real,
    /// An integer in some rows, and a real in others.
    Numeric,
    Text,
    /// A type whose values can only be compared with each other, such as a timestamp.
    Ordered(ColumnType),
    /// The mirror has not kept the storage class, as in a column without a type.
    Unknown,
    /// The mirror does not have the column.
    Missing,
}

impl Class {
    pub fn is_integer(self) -> bool {
        matches!(self, Class::Null | Class::Boolean | Class::Integer)
    }

    pub fn is_number(self) -> bool {
        self.is_integer() || matches!(self, Class::Real | Class::Numeric)
    }

    /// Returns the class that holds the values of both.
    pub fn union(self, other: Class) -> Outcome<Class> {
        match (self, other) {
            (Class::Null, class) | (class, Class::Null) => Ok(class),
            _ if self == other => Ok(self),
            _ if self.is_integer() && other.is_integer() => Ok(Class::Integer),
            _ if self.is_number() && other.is_number() => Ok(Class::Numeric),
            _ => Err(format!("it combines {} with {}", self.describe(), other.describe())),
        }
    }

    pub fn describe(self) -> String {
        match self {
            Class::Null => "NULL".into(),
            Class::Boolean | Class::Integer => "an integer".into(),
            Class::Real => "a real".into(),
            Class::Numeric => "a number that may be an integer or a real".into(),
            Class::Text => "a text".into(),
            Class::Ordered(column_type) => format!("a {column_type}"),
            Class::Unknown | Class::Missing => "a value of no fixed type".into(),
        }
    }
}

/// An expression in DuckDB's SQL. Its text needs no further parentheses.
#[derive(Clone, Debug, PartialEq)]
pub struct Value {
    pub sql: Sql,
    pub class: Class,
    /// `None` unless the expression is a column or has a COLLATE clause.
    pub collation: Option<Collation>,
    pub has_collate_clause: bool,
}

impl Value {
    pub fn new(class: Class, sql: impl Into<Sql>) -> Value {
        Value { sql: sql.into(), class, collation: None, has_collate_clause: false }
    }

    pub fn of_column(mirrored: &MirrorColumn, definition: &Column) -> Value {
        use ColumnType as T;
        let class = match (mirrored.column_type, definition.affinity) {
            (T::Boolean, _) => Class::Boolean,
            (T::BigInt, _) => Class::Integer,
            (T::Double, Affinity::Real) => Class::Real,
            (T::Double | T::Decimal { .. } | T::HugeInt, _) => Class::Numeric,
            (T::Varchar, Affinity::Text) => Class::Text,
            (T::Varchar | T::Json, _) => Class::Unknown,
            (other, _) => Class::Ordered(other),
        };
        Value { collation: Some(definition.collation.clone()), ..Value::new(class, ident(&mirrored.name)) }
    }

    /// Converts the value to a class that `Class::union` has returned for it.
    pub fn as_class(&self, class: Class) -> Sql {
        match class {
            Class::Integer if self.class != class => sql!("CAST({} AS BIGINT)", self.sql),
            Class::Real | Class::Numeric if self.class != Class::Real => sql!("CAST({} AS DOUBLE)", self.sql),
            Class::Text if self.class != class => sql!("CAST({} AS VARCHAR)", self.sql),
            _ => self.sql.clone(),
        }
    }

    /// Returns the value as a BIGINT or a DOUBLE.
    pub fn number(&self) -> Outcome<Value> {
        let class = if self.class.is_integer() { Class::Integer } else { self.class };
        self.require(class.is_number(), "a number").map(|()| Value::new(class, self.as_class(class)))
    }

    pub fn integer(&self) -> Outcome<Sql> {
        self.require(self.class.is_integer(), "an integer").map(|()| self.as_class(Class::Integer))
    }

    pub fn real(&self) -> Outcome<Sql> {
        self.number().map(|_| self.as_class(Class::Real))
    }

    pub fn text(&self) -> Outcome<Sql> {
        match self.class {
            Class::Text => Ok(self.sql.clone()),
            class => self.require(class.is_integer(), "a text").and_then(|()| Ok(self.number()?.as_class(Class::Text))),
        }
    }

    pub fn condition(&self) -> Outcome<Sql> {
        match self.class {
            Class::Boolean => Ok(self.sql.clone()),
            _ => Ok(sql!("({} <> 0)", self.number()?.sql)),
        }
    }

    /// Returns an expression that sorts and groups as the value does in SQLite.
    pub fn sort_key(&self) -> Outcome<Sql> {
        self.collated(self.class, self.collation.as_ref())
    }

    /// Converts the value to `class` for a comparison under `collation`.
    pub fn collated(&self, class: Class, collation: Option<&Collation>) -> Outcome<Sql> {
        let sql = self.as_class(class);
        match (class, collation) {
            (Class::Unknown, _) => Err(format!("it compares {}", class.describe())),
            (Class::Text, Some(Collation::NoCase)) => Ok(ascii_lower(&sql)),
            (Class::Text, Some(Collation::Rtrim)) => Ok(sql!("rtrim({sql}, ' ')")),
            (Class::Text, Some(Collation::Other(name))) => Err(format!("it uses the application's collation {name}")),
            _ => Ok(sql),
        }
    }

    /// Returns the two operands of a comparison.
    pub fn compared_with(&self, right: &Value) -> Outcome<(Sql, Sql)> {
        let class = self.class.union(right.class)?;
        let [first, second] =
            if right.has_collate_clause && !self.has_collate_clause { [right, self] } else { [self, right] };
        let collation = first.collation.as_ref().or(second.collation.as_ref());
        Ok((self.collated(class, collation)?, right.collated(class, collation)?))
    }

    fn require(&self, holds: bool, expected: &str) -> Outcome<()> {
        holds.then_some(()).ok_or_else(|| format!("it uses {} as {expected}", self.class.describe()))
    }
}

/// Returns the class that holds all the values.
pub fn common_class<'v>(values: impl IntoIterator<Item = &'v Value>) -> Outcome<Class> {
    values.into_iter().try_fold(Class::Null, |class, value| class.union(value.class))
}

/// SQLite folds the case of ASCII letters only.
pub fn ascii_lower(sql: &Sql) -> Sql {
    sql!("translate({sql}, {UPPER}, {LOWER})")
}

/// Translates each item, and joins the results with commas.
pub fn list<T>(items: impl IntoIterator<Item = T>, each: impl FnMut(T) -> Outcome<Sql>) -> Outcome<Sql> {
    Ok(items.into_iter().map(each).collect::<Outcome<Vec<_>>>()?.iter().joined(", "))
}
