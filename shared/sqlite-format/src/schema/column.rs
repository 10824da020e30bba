//! The columns of tables and keys.

use maniac_base::Value;

use super::affinity::Affinity;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Generated {
    No,
    /// In the record, like any column.
    Stored,
    /// Computed when read: not in the record.
    Virtual,
}

/// How text compares in a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Collation {
    /// As the column says.
    Unset,
    Binary,
    NoCase,
    Rtrim,
    /// One that the application brings.
    Other(String),
}

impl Collation {
    /// Returns the collation that a COLLATE clause names.
    pub fn named(name: &str) -> Collation {
        match name.to_ascii_lowercase().as_str() {
            "binary" => Collation::Binary,
            "nocase" => Collation::NoCase,
            "rtrim" => Collation::Rtrim,
            _ => Collation::Other(name.to_string()),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Column {
    pub name: String,
    /// As written, without quotes; empty where there is none.
    pub declared_type: String,
    pub affinity: Affinity,
    pub not_null: bool,
    /// The value of a constant default, as the column stores it.
    pub default: Option<Value<'static>>,
    /// The default as written.
    pub default_sql: Option<String>,
    pub collation: Collation,
    pub generated: Generated,
}

impl Column {
    /// What a row has that was written before the column was added.
    pub fn default_value(&self) -> Value<'static> {
        self.default.clone().unwrap_or_default()
    }
}

/// A column of the primary key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPart {
    /// Index into the table's columns.
    pub column: usize,
    pub collation: Collation,
    pub descending: bool,
}

/// Which columns of a table to read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Selection {
    /// Those that a changeset has: all but generated ones.
    #[default]
    Changeset,
    /// Those that a record has: stored generated ones too, virtual ones not.
    Stored,
}

impl Selection {
    pub fn has(self, column: &Column) -> bool {
        match self {
            Selection::Changeset => column.generated == Generated::No,
            Selection::Stored => column.generated != Generated::Virtual,
        }
    }
}
