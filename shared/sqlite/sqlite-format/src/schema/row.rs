//! Rows of `sqlite_schema`.

use maniac_sql::Name;

use super::compare::has_keyword;
use super::create_table::virtual_module;

/// A row of `sqlite_schema`. Equal rows also spell their names alike.
#[derive(Clone, Debug, Eq)]
pub struct SchemaRow {
    /// The rowid in `sqlite_schema`.
    pub rowid: i64,
    /// `table`, `index`, `view` or `trigger`.
    pub kind: String,
    /// The name of the object.
    pub name: Name,
    /// The table that an index or trigger belongs to; the name itself for the others.
    pub table_name: Name,
    /// The root page, 0 for views, triggers and virtual tables.
    pub root: u32,
    /// The CREATE statement, or `None` for an automatic index.
    pub sql: Option<String>,
}

impl PartialEq for SchemaRow {
    fn eq(&self, other: &SchemaRow) -> bool {
        let SchemaRow {
            rowid,
            kind,
            name,
            table_name,
            root,
            sql,
        } = self;
        *rowid == other.rowid
            && *kind == other.kind
            && name.is_spelled(&other.name)
            && table_name.is_spelled(&other.table_name)
            && *root == other.root
            && *sql == other.sql
    }
}

impl SchemaRow {
    pub(super) fn is_table(&self) -> bool {
        self.kind == "table"
    }

    /// Returns true for a unique index, which every automatic index is.
    pub fn is_unique_index(&self) -> bool {
        self.kind == "index"
            && self
                .sql
                .as_ref()
                .is_none_or(|sql| has_keyword(sql, "unique"))
    }

    /// Returns the module name, if the row defines a virtual table.
    pub(super) fn module(&self) -> Option<String> {
        if !self.is_table() {
            return None;
        }
        virtual_module(self.sql.as_deref()?)
    }
}

/// A row of `sqlite_schema` that cannot be interpreted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidSchemaRow {
    /// The rowid in `sqlite_schema`.
    pub rowid: i64,
    /// The name of the object, or empty if it is missing.
    pub name: Name,
    /// The object is a table, or its type is unknown.
    pub is_table: bool,
    /// The root page, or 0 if it is missing or invalid.
    pub root: u32,
    /// A message that describes the problem.
    pub reason: String,
}
