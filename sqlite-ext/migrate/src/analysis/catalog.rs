//! Reads the schema that a statement of the script meets, and the statement's compiled program.
//!
//! The analysis runs on an empty copy of the schema, and needs to know which tables and functions
//! each statement uses.

use std::collections::BTreeSet;

use maniac_sql::{AsSql, Name, sql};
use maniac_sqlite_format::{Affinity, Collation, Encoding, Generated, ROWID_NAMES, Table};
use maniac_sqlite_host::Connection;
use rusqlite::OptionalExtension;

use crate::script::with_actions;

/// The objects of both schemas. `db` is the schema's number in a program.
pub(crate) const OBJECTS: &str =
    "(SELECT 1 AS db, * FROM temp.sqlite_master UNION ALL SELECT 0, * FROM main.sqlite_master)";

/// Why the result of a statement for a row may depend on all other rows.
pub(crate) type Reason = &'static str;

/// A column, or the hidden rowid.
#[derive(Clone, PartialEq)]
pub(crate) struct Column {
    pub name: Name,
    pub affinity: Affinity,
    pub collation: Collation,
    pub is_not_null: bool,
    pub is_generated: bool,
    pub has_random_default: bool,
}

/// An ordinary table.
#[derive(Clone)]
pub(crate) struct Definition {
    pub name: Name,
    pub sql: String,
    pub columns: Vec<Column>,
    /// The INTEGER PRIMARY KEY or the hidden rowid.
    pub rowid: Option<Column>,
    pub primary_key: Vec<Name>,
}

impl Definition {
    /// Returns `None` for a view, a virtual table or a missing table.
    pub(crate) fn read(db: &Connection, name: &Name) -> Option<Definition> {
        let query =
            sql!("SELECT sql FROM {OBJECTS} WHERE type = 'table' AND rootpage AND lower(name) = ?");
        let sql: String = db
            .query_row(&query, [name.folded()], |row| row.get(0))
            .ok()?;
        let name = name.clone();
        let table = Table::from_sql(&name, &sql, Encoding::Utf8).ok()?;
        let columns = Vec::from_iter(table.columns.iter().enumerate().map(|(n, column)| Column {
            name: column.name.clone(),
            affinity: column.affinity,
            collation: column.collation.clone(),
            is_not_null: column.not_null || table.rowid_alias == Some(n),
            is_generated: matches!(column.generated, Generated::Stored | Generated::Virtual),
            has_random_default: column.default_sql.as_deref().is_some_and(calls_random),
        }));
        let rowid = match table.rowid_alias {
            Some(n) => Some(columns[n].clone()),
            None if table.without_rowid => None,
            // This is `None` too if columns have taken all names of the rowid.
            None => hidden_rowid(&columns),
        };
        let primary_key = table
            .key_columns()
            .into_iter()
            .map(|n| columns[n].name.clone())
            .collect();
        Some(Definition {
            name,
            sql,
            columns,
            rowid,
            primary_key,
        })
    }

    /// Finds a column by its name, or the rowid by any of its names.
    pub(crate) fn column(&self, name: &Name) -> Option<&Column> {
        if let Some(column) = self.columns.iter().find(|column| column.name == *name) {
            return Some(column);
        }
        if ROWID_NAMES.iter().any(|rowid| name == rowid) {
            self.rowid.as_ref()
        } else {
            None
        }
    }

    pub(crate) fn stored_columns(&self) -> impl Iterator<Item = &Column> {
        self.columns.iter().filter(|column| !column.is_generated)
    }

    /// Returns the rowid, if the table has one that is not a column.
    pub(crate) fn hidden_rowid(&self) -> Option<&Column> {
        self.rowid
            .as_ref()
            .filter(|rowid| !self.columns.contains(rowid))
    }

    pub(crate) fn has_keyword(&self, keyword: &str) -> bool {
        maniac_sqlite_format::has_keyword(&self.sql, keyword)
    }
}

/// Describes the rowid under the first of its names that no column has taken.
fn hidden_rowid(columns: &[Column]) -> Option<Column> {
    let name = ROWID_NAMES
        .iter()
        .find(|rowid| columns.iter().all(|column| column.name != **rowid))?;
    Some(Column {
        name: Name::from(name),
        affinity: Affinity::Integer,
        collation: Collation::Binary,
        is_not_null: true,
        is_generated: false,
        has_random_default: false,
    })
}

pub(crate) fn is_random(function: &str) -> bool {
    ["random", "randomblob"].contains(&function)
}

pub(crate) fn calls_random(sql: &str) -> bool {
    let tokens = maniac_sqlite_format::tokens(sql).unwrap_or_default();
    tokens
        .windows(2)
        .any(|call| is_random(&call[0].name().folded()) && call[1].is_sign("("))
}

/// One row of `EXPLAIN` (<https://sqlite.org/opcode.html>).
struct Instruction {
    opcode: String,
    p1: i64,
    p2: i64,
    p3: i64,
    p4: String,
}

impl Instruction {
    fn read(row: &rusqlite::Row<'_>) -> rusqlite::Result<Instruction> {
        Ok(Instruction {
            opcode: row.get("opcode")?,
            p1: row.get("p1")?,
            p2: row.get("p2")?,
            p3: row.get("p3")?,
            p4: row.get("p4").unwrap_or_default(),
        })
    }
}

/// What a statement uses, including through views, defaults, triggers and foreign keys.
#[derive(Default)]
pub(crate) struct Program {
    /// The tables that it reads or writes, except SQLite's own.
    pub opened: BTreeSet<Name>,
    pub written: BTreeSet<Name>,
    pub functions: BTreeSet<String>,
    /// The addresses of its virtual tables.
    pub virtual_tables: BTreeSet<String>,
}

/// The setting under which a statement is compiled.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ForeignKeys {
    Off,
    /// The program includes the checks and the actions of foreign keys.
    Enforced,
}

impl Program {
    /// Reads what a statement uses from its bytecode, without running it.
    pub(crate) fn compile(
        db: &Connection,
        sql: impl AsSql,
        foreign_keys: ForeignKeys,
    ) -> rusqlite::Result<Program> {
        // `with_actions` enables triggers, so that their programs are listed too.
        let has_foreign_keys = foreign_keys == ForeignKeys::Enforced;
        let instructions: Vec<Instruction> = with_actions(db, has_foreign_keys, || {
            db.prepare(&sql!("EXPLAIN {sql}"))?
                .query_map([], Instruction::read)?
                .collect()
        })?;

        // A new table's root page is in a register, so the `OpenWrite` of a statement that creates
        // a table cannot be resolved.
        let creates_table = instructions
            .iter()
            .any(|instruction| instruction.opcode == "CreateBtree");
        let mut owner = db.prepare(&sql!(
            "SELECT tbl_name FROM {OBJECTS} WHERE (rootpage, db) = (?, ?)"
        ))?;
        let mut program = Program::default();
        for Instruction {
            opcode,
            p1,
            p2,
            p3,
            p4,
        } in instructions
        {
            let (root_and_schema, is_write) = match opcode.as_str() {
                "OpenRead" | "ReopenIdx" => ((p2, p3), false),
                "OpenWrite" if !creates_table => ((p2, p3), true),
                // A DELETE without a condition empties the b-tree without opening it.
                "Clear" => ((p1, p2), true),
                "Function" => {
                    // The operand has the form `name(argument count)`.
                    let name = p4.split_once('(').map_or(p4.as_str(), |(name, _)| name);
                    program.functions.insert(name.to_ascii_lowercase());
                    continue;
                }
                "VOpen" | "VUpdate" => {
                    program.virtual_tables.insert(p4);
                    continue;
                }
                _ => continue,
            };
            let table: Option<String> = owner
                .query_row(root_and_schema, |row| row.get(0))
                .optional()?;
            if let Some(table) = table.map(Name::from)
                && !table.has_prefix("sqlite_")
            {
                if is_write {
                    program.written.insert(table.clone());
                }
                program.opened.insert(table);
            }
        }
        Ok(program)
    }
}
