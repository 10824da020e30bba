//! The columns of tables and keys.

use maniac_base::Value;
use maniac_sql::Name;

use super::affinity::Affinity;

/// Whether and how a column is generated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Generated {
    /// An ordinary column.
    No,
    /// Computed on write and stored in the record.
    Stored,
    /// Computed on read and not stored.
    Virtual,
}

impl Generated {
    /// The words that follow a generated column's declared type in `maniac_tables` and in mirrors.
    pub const SUFFIX: &str = "GENERATED ALWAYS";
}

/// A collating sequence for text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Collation {
    /// The key names no collation, so the column's applies.
    Unset,
    /// Compares bytes.
    Binary,
    /// Ignores the case of ASCII letters.
    NoCase,
    /// Ignores trailing spaces.
    Rtrim,
    /// An application-defined collation with this name.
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

    /// Returns the name for a COLLATE clause, without quotes.
    pub fn name(&self) -> &str {
        match self {
            Collation::Unset | Collation::Binary => "BINARY",
            Collation::NoCase => "NOCASE",
            Collation::Rtrim => "RTRIM",
            Collation::Other(name) => name,
        }
    }
}

/// The definition of a table column. Equal definitions also spell the name alike.
#[derive(Clone, Debug)]
pub struct Column {
    /// The name, without quotes.
    pub name: Name,
    /// The type as written, without quotes. It is empty if none was declared.
    pub declared_type: String,
    /// The type affinity.
    pub affinity: Affinity,
    /// The column is NOT NULL, explicitly or as part of a STRICT or WITHOUT ROWID table's key.
    pub not_null: bool,
    /// The value of a constant default, as the column stores it.
    pub default: Option<Value<'static>>,
    /// The default as written.
    pub default_sql: Option<String>,
    /// The declared collation, BINARY by default.
    pub collation: Collation,
    /// Whether the column is generated.
    pub generated: Generated,
}

impl PartialEq for Column {
    fn eq(&self, other: &Column) -> bool {
        let Column {
            name,
            declared_type,
            affinity,
            not_null,
            default,
            default_sql,
            collation,
            generated,
        } = self;
        name.is_spelled(&other.name)
            && *declared_type == other.declared_type
            && *affinity == other.affinity
            && *not_null == other.not_null
            && *default == other.default
            && *default_sql == other.default_sql
            && *collation == other.collation
            && *generated == other.generated
    }
}

impl Column {
    /// Returns the column's value in rows that were written before it was added.
    pub fn default_value(&self) -> Value<'static> {
        self.default.clone().unwrap_or_default()
    }
}

/// A column of the primary key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPart {
    /// Index into the table's columns.
    pub column: usize,
    /// The collation that the key uses for the column.
    pub collation: Collation,
    /// The column is declared DESC.
    pub descending: bool,
}

/// Which columns of a table to read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Selection {
    /// The columns of a changeset: all except generated columns.
    #[default]
    Changeset,
    /// The columns of a record: all except virtual generated columns.
    Stored,
    /// The columns of a changeset, after the rowid, which is the key of every table that has one.
    ByRowid,
}

impl Selection {
    /// Returns true if the selection includes the column.
    pub fn has(self, column: &Column) -> bool {
        match self {
            Selection::Changeset | Selection::ByRowid => column.generated == Generated::No,
            Selection::Stored => column.generated != Generated::Virtual,
        }
    }
}
