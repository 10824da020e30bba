//! Table definitions and their record layout.

use maniac_base::PageNo;
use maniac_sql::Name;

use super::column::{Collation, Column, Generated, KeyPart, Selection};
use super::create_table::{parse, strict_affinity};
use super::default::constant;
use super::lexer::tokens;
use super::row::SchemaRow;
use crate::Encoding;

/// The names of the rowid. A column of the same name hides each.
pub const ROWID_NAMES: [&str; 3] = ["_rowid_", "rowid", "oid"];

/// The role of a table in the database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TableKind {
    /// A table created by the application.
    Ordinary,
    /// A table that stores the content of a virtual table. Its changes are captured as usual.
    ///
    /// It is named after that table with a suffix that depends on the module, such as `notes_data`
    /// for an FTS5 table `notes`.
    Shadow {
        /// The name of the virtual table.
        of: Name,
    },
    /// One of SQLite's own tables, such as `sqlite_sequence`. Its changes are not captured.
    Internal,
    /// A virtual table, which has no b-tree.
    Virtual {
        /// The name of its module.
        module: String,
    },
}

/// The way a table's rows are identified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyForm {
    /// By rowid, because no primary key is declared.
    Rowid,
    /// By the declared primary key.
    Declared {
        /// The key can contain NULL. A row with such a key is identified by its rowid.
        nullable: bool,
    },
}

/// A parsed table definition. Equal definitions also spell their names alike.
#[derive(Clone, Debug)]
pub struct Table {
    /// The name, without quotes.
    pub name: Name,
    /// The table's rowid in `sqlite_schema`, which a rename preserves.
    pub schema_rowid: i64,
    /// The root page, or 0 for a virtual table.
    pub root: PageNo,
    /// The table's role.
    pub kind: TableKind,
    /// The columns in declaration order. Empty for a virtual table.
    pub columns: Vec<Column>,
    /// The declared primary key in its own order. Empty without one, and for virtual tables.
    pub key: Vec<KeyPart>,
    /// The N in `sqlite_autoindex_TABLE_N`, if the primary key has a separate index.
    pub key_index: Option<usize>,
    /// The INTEGER PRIMARY KEY column of a rowid table.
    pub rowid_alias: Option<usize>,
    /// The table is declared WITHOUT ROWID.
    pub without_rowid: bool,
    /// The table is declared STRICT.
    pub strict: bool,
    /// The column index of each record field. A column appears twice if a WITHOUT ROWID key lists
    /// it with two collations.
    pub stored: Vec<usize>,
    /// The CREATE statement.
    pub sql: String,
}

impl PartialEq for Table {
    fn eq(&self, other: &Table) -> bool {
        let Table {
            name,
            schema_rowid,
            root,
            kind,
            columns,
            key,
            key_index,
            rowid_alias,
            without_rowid,
            strict,
            stored,
            sql,
        } = self;
        name.is_spelled(&other.name)
            && *schema_rowid == other.schema_rowid
            && *root == other.root
            && *kind == other.kind
            && *columns == other.columns
            && *key == other.key
            && *key_index == other.key_index
            && *rowid_alias == other.rowid_alias
            && *without_rowid == other.without_rowid
            && *strict == other.strict
            && *stored == other.stored
            && *sql == other.sql
    }
}

impl Table {
    /// Parses the definition in a row of `sqlite_schema`.
    ///
    /// # Errors
    /// Returns the reason if the statement is not a valid table definition.
    pub fn from_row(row: &SchemaRow, kind: TableKind, encoding: Encoding) -> Result<Table, String> {
        let sql = row.sql.as_deref().unwrap_or_default();
        let mut table = Table {
            name: row.name.clone(),
            schema_rowid: row.rowid,
            root: PageNo(row.root),
            kind,
            columns: Vec::new(),
            key: Vec::new(),
            key_index: None,
            rowid_alias: None,
            without_rowid: false,
            strict: false,
            stored: Vec::new(),
            sql: sql.to_string(),
        };
        if matches!(table.kind, TableKind::Virtual { .. }) {
            // Its module defines the columns, and it has no records.
            return Ok(table);
        }
        let definition = parse(sql)?;
        table.columns = definition.columns;
        table.strict = definition.strict;
        table.without_rowid = definition.without_rowid;
        if !definition.without_rowid {
            table.rowid_alias = definition.rowid_alias;
        }
        if table.without_rowid && !definition.has_key {
            return Err("WITHOUT ROWID without a primary key".into());
        }

        // Resolve the key's collations, and find its automatic index.
        let with_collation = |part: KeyPart| {
            let collation = match part.collation {
                Collation::Unset => table.columns[part.column].collation.clone(),
                named => named,
            };
            KeyPart { collation, ..part }
        };
        let unique: Vec<Vec<KeyPart>> = definition
            .unique
            .into_iter()
            .map(|parts| parts.into_iter().map(with_collation).collect())
            .collect();
        table.key = definition.key.into_iter().map(with_collation).collect();
        if table.rowid_alias.is_none()
            && !table.without_rowid
            && let Some((index, parts)) = index_of(&table.key, &unique)
        {
            table.key_index = Some(index);
            // The index may have been made for an earlier UNIQUE constraint, whose sort order it
            // has.
            table.key = parts.to_vec();
        }

        // Resolve the affinities before the defaults, which depend on them.
        if table.strict {
            for column in &mut table.columns {
                column.affinity = strict_affinity(column)?;
            }
        }
        for column in &mut table.columns {
            column.default = column
                .default_sql
                .as_deref()
                .and_then(|sql| constant(sql, column.affinity, encoding));
        }
        if table.strict || table.without_rowid {
            // These tables imply NOT NULL for their key, unless it is the rowid.
            for part in &table.key {
                if table.rowid_alias != Some(part.column) {
                    table.columns[part.column].not_null = true;
                }
            }
        }
        table.lay_out();
        Ok(table)
    }

    /// Parses the definition of an ordinary table whose pages will not be read.
    ///
    /// # Errors
    /// See [`Table::from_row`].
    pub fn from_sql(name: &str, sql: &str, encoding: Encoding) -> Result<Table, String> {
        let row = SchemaRow {
            rowid: 0,
            kind: "table".into(),
            name: name.into(),
            table_name: name.into(),
            root: 0,
            sql: Some(sql.into()),
        };
        Table::from_row(&row, TableKind::Ordinary, encoding)
    }

    /// Returns the index of the column with this case-insensitive name.
    pub fn position(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|column| column.name == name)
    }

    /// Returns true if the table has a foreign key to the table with this name.
    pub fn refers_to(&self, parent: &str) -> bool {
        let tokens = tokens(&self.sql).unwrap_or_default();
        tokens
            .windows(2)
            .any(|pair| pair[0].is("references") && pair[1].name() == parent)
    }

    /// Computes `stored`: declaration order, but with the key first in a WITHOUT ROWID table.
    fn lay_out(&mut self) {
        let mut parts: Vec<KeyPart> = Vec::new();
        if self.without_rowid {
            for part in &self.key {
                let is_duplicate =
                    |seen: &KeyPart| seen.column == part.column && seen.collation == part.collation;
                if !parts.iter().any(is_duplicate) {
                    parts.push(part.clone());
                }
            }
            self.stored = parts.iter().map(|part| part.column).collect();
        }
        for (i, column) in self.columns.iter().enumerate() {
            if column.generated != Generated::Virtual && !parts.iter().any(|part| part.column == i)
            {
                self.stored.push(i);
            }
        }
        if self.without_rowid {
            self.key = parts;
        }
    }

    /// Returns the distinct columns of the declared key, in key order.
    pub fn key_columns(&self) -> Vec<usize> {
        let mut columns = Vec::new();
        for part in &self.key {
            if !columns.contains(&part.column) {
                columns.push(part.column);
            }
        }
        columns
    }

    /// Returns how the table's rows are identified.
    pub fn key_form(&self) -> KeyForm {
        if self.key.is_empty() {
            return KeyForm::Rowid;
        }
        let can_be_null = |part: &KeyPart| !self.columns[part.column].not_null;
        let nullable =
            self.rowid_alias.is_none() && !self.without_rowid && self.key.iter().any(can_be_null);
        KeyForm::Declared { nullable }
    }

    /// Returns true if changes to the table's rows appear in changesets.
    pub fn is_tracked(&self) -> bool {
        matches!(self.kind, TableKind::Ordinary | TableKind::Shadow { .. })
    }

    /// Iterates over the non-generated columns, with their indexes.
    pub fn changeset_columns(&self) -> impl Iterator<Item = (usize, &Column)> {
        self.selected_columns(Selection::Changeset)
    }

    /// Iterates over the selected columns, with their indexes.
    pub fn selected_columns(&self, selection: Selection) -> impl Iterator<Item = (usize, &Column)> {
        self.columns
            .iter()
            .enumerate()
            .filter(move |(_, column)| selection.has(column))
    }

    /// Returns a column's 1-based position in the declared key, or 0, as in a changeset header.
    pub fn key_position(&self, column: usize) -> u8 {
        let position = self.key.iter().position(|part| part.column == column);
        position.map_or(0, |i| u8::try_from(i + 1).unwrap_or(u8::MAX))
    }
}

/// Returns the 1-based number and the columns of the key's automatic index. Constraints with the
/// same columns and collations share one index, which has the sort order of the first.
fn index_of<'a>(key: &[KeyPart], unique: &'a [Vec<KeyPart>]) -> Option<(usize, &'a [KeyPart])> {
    let same = |a: &[KeyPart], b: &[KeyPart]| {
        a.iter()
            .map(|part| (part.column, &part.collation))
            .eq(b.iter().map(|part| (part.column, &part.collation)))
    };
    let is_first = |index: &usize| {
        !unique[..*index]
            .iter()
            .any(|parts| same(parts, &unique[*index]))
    };
    let index = unique.iter().position(|parts| same(parts, key))?;
    // Only the first of equal constraints has an index, so only those are counted.
    Some(((0..=index).filter(is_first).count(), &unique[index]))
}
