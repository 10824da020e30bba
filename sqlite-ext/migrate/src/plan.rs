//! Checks that a script treats each row on its own, and finds the tables that it reads and
//! produces.
//!
//! For such a script, the result on a whole table is the union of the results on its rows. A
//! changed row can then be migrated without the others.

use std::collections::{BTreeMap, BTreeSet};

use maniac_history::Schema;
use maniac_sqlite_format::{TableKind, has_keyword, quote_identifier};
use maniac_sqlite_host::{ForeignKey, HostError, private_connection};
use rusqlite::config::DbConfig::{SQLITE_DBCONFIG_ENABLE_FKEY, SQLITE_DBCONFIG_ENABLE_TRIGGER};
use rusqlite::{Connection, OptionalExtension};

use crate::error::{MigrateError, Result};
use crate::foreign_keys::AddedKey;
use crate::layout::Layout;
use crate::script::{self, Action, Copy, NOT_DETERMINISTIC, RESOLVES_CONFLICTS, ROWID_NAMES, Statement};

/// Tables that a script inserts constants into are migrated again in each round, up to this size.
const MAX_SMALL_ROWS: u32 = 10_000;
const VOLATILE_FUNCTIONS: &[&str] =
    &["changes(", "current_", "last_insert_rowid(", "maniac_", "random", "sqlite_offset(", "total_changes("];

/// A table that the script changes, reads or creates.
pub struct PlannedTable {
    pub layout: Layout,
    /// True if all its rows are migrated in each round, because the script inserts constants.
    pub is_whole: bool,
    /// True if the script copies rows into it.
    pub is_filled: bool,
    pub new_foreign_keys: Vec<AddedKey>,
}

pub struct Plan {
    pub statements: Vec<Statement>,
    /// The tables before the script, by lower-case name.
    pub inputs: BTreeMap<String, PlannedTable>,
    /// The tables after the script, by lower-case name.
    pub outputs: BTreeMap<String, PlannedTable>,
    /// An empty database in memory with the source's schema.
    pub scratch: Connection,
}

impl Plan {
    /// Plans a script for the database that `source` has open.
    ///
    /// # Errors
    /// `Input` names the first statement that fails on empty tables, or does not work row by row.
    pub fn new(script: &str, source: &Connection, schema: &Schema) -> Result<Plan> {
        let statements = script::parse(script)?;
        let involved: BTreeSet<&String> = statements.iter().flat_map(Statement::tables).collect();
        let whole = whole_tables(&statements);
        let scratch = empty_copy(source, schema, &involved)?;
        let old_keys = ForeignKey::all(source, "main")?;
        let read = |origins: &Origins| -> Result<BTreeMap<String, PlannedTable>> {
            let (keys, mut tables) = (ForeignKey::all(&scratch, "main")?, BTreeMap::new());
            for name in &involved {
                if let Some((stored, _)) = definition(&scratch, name, "main")? {
                    let layout = Layout::read(&scratch, &stored, !origins.renumbered.contains(*name))?;
                    let (is_whole, is_filled) = (whole.contains_key(name), origins.filled.contains(*name));
                    let new_foreign_keys = AddedKey::of(&layout, &old_keys, &keys, &scratch);
                    tables.insert((*name).clone(), PlannedTable { layout, is_whole, is_filled, new_foreign_keys });
                }
            }
            Ok(tables)
        };
        let mut origins = Origins::default();
        let inputs = read(&origins)?;
        scratch.execute_batch("BEGIN")?;
        for statement in &statements {
            check_tables(statement, schema)?;
            origins.check(&scratch, statement)?;
            execute(&scratch, statement)?;
        }
        drop_temporary_tables(&scratch)?;
        let outputs = read(&origins)?;
        roll_back(&scratch)?;
        for (name, table) in inputs.iter().filter(|(_, table)| table.is_whole) {
            let sql = format!("SELECT 1 FROM {} LIMIT 1 OFFSET {MAX_SMALL_ROWS}", table.layout.quoted_name());
            if source.prepare(&sql)?.exists([])? {
                let reason =
                    format!("it inserts into a table of more than {MAX_SMALL_ROWS} rows. Run it after the cutover");
                return Err(whole[name].refuse(reason));
            }
        }
        Ok(Plan { statements, inputs, outputs, scratch })
    }
}

/// Runs a statement to its end. Its error names the statement.
pub fn execute(db: &Connection, statement: &Statement) -> Result<()> {
    let run = || db.prepare(&statement.sql)?.query_map([], |_| Ok(()))?.collect::<rusqlite::Result<()>>();
    run().map_err(|error| HostError::from(error).context(statement.describe()).into())
}

/// Drops the TEMP tables that a script has left, which would hide tables of the same names.
pub fn drop_temporary_tables(db: &Connection) -> rusqlite::Result<()> {
    let query = "SELECT name FROM temp.sqlite_master WHERE type = 'table' AND name != 'sqlite_sequence'";
    let names: Vec<String> = db.prepare(query)?.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()?;
    names.iter().try_for_each(|name| db.execute_batch(&format!("DROP TABLE temp.{}", quote_identifier(name))))
}

/// Undoes a script, including its settings.
pub fn roll_back(scratch: &Connection) -> rusqlite::Result<()> {
    if !scratch.is_autocommit() {
        scratch.execute_batch("ROLLBACK")?;
    }
    scratch.execute_batch("PRAGMA legacy_alter_table = OFF")
}

/// Returns the tables that exchange rows with the target of an INSERT with VALUES, with that
/// INSERT.
fn whole_tables(statements: &[Statement]) -> BTreeMap<&String, &Statement> {
    let inserts = statements.iter().filter(|statement| matches!(statement.action, Action::Insert(_)));
    let mut whole: BTreeMap<_, _> = inserts.map(|insert| (insert.tables()[0], insert)).collect();
    loop {
        let before = whole.len();
        for tables in statements.iter().map(Statement::tables) {
            if let Some(insert) = tables.iter().find_map(|table| whole.get(table).copied()) {
                whole.extend(tables.into_iter().map(|table| (table, insert)));
            }
        }
        if whole.len() == before {
            return whole;
        }
    }
}

fn empty_copy(source: &Connection, schema: &Schema, involved: &BTreeSet<&String>) -> Result<Connection> {
    let scratch = private_connection::in_memory()?;
    scratch.pragma_update(
        None,
        "encoding",
        source.pragma_query_value(None, "encoding", |row| row.get::<_, String>(0))?,
    )?;
    // This creates sqlite_sequence.
    scratch.execute_batch("CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT); DROP TABLE t")?;
    for kind in ["table", "index", "view", "trigger"] {
        for row in schema.rows.iter().filter(|row| row.kind == kind) {
            let created = row.sql.as_deref().map_or(Ok(()), |sql| scratch.execute_batch(sql));
            // Other objects may need a module or a collation of the application.
            if involved.contains(&row.table_name.to_ascii_lowercase())
                && !row.name.starts_with("sqlite_")
                && row.root != 0
            {
                created
                    .or_else(
                        |error| if definition(&scratch, &row.name, "main")?.is_some() { Ok(()) } else { Err(error) },
                    )
                    .map_err(|error| {
                        HostError::from(error).context(format!("{} cannot be migrated online", row.name))
                    })?;
            }
        }
    }
    Ok(scratch)
}

/// Returns the name and the CREATE statement of an ordinary table.
fn definition(db: &Connection, name: &str, schema: &str) -> rusqlite::Result<Option<(String, String)>> {
    let sql = format!(
        "SELECT name, sql FROM {schema}.sqlite_master WHERE type = 'table' AND rootpage AND name = ? COLLATE NOCASE"
    );
    db.query_row(&sql, [name], |row| row.try_into()).optional()
}

fn check_tables(statement: &Statement, schema: &Schema) -> Result<()> {
    let is_special = |name: &&&String| {
        name.starts_with("sqlite_") || schema.table(name).is_some_and(|table| table.kind != TableKind::Ordinary)
    };
    match statement.tables().iter().find(is_special) {
        Some(name) => {
            Err(statement.refuse(format!("{name} is a virtual or an internal table. Change it after the cutover")))
        }
        None => Ok(()),
    }
}

/// Tracks where the rows of the tables come from, statement by statement.
#[derive(Default)]
struct Origins {
    /// The tables that have received copied rows.
    filled: BTreeSet<String>,
    /// Those of them in which SQLite has chosen the hidden rowids, so that these depend on other
    /// rows.
    renumbered: BTreeSet<String>,
}

impl Origins {
    fn check(&mut self, scratch: &Connection, statement: &Statement) -> Result<()> {
        let sql_of = |name: &str| -> Result<String> {
            let found = definition(scratch, name, "temp")?.or(definition(scratch, name, "main")?);
            Ok(found.ok_or_else(|| statement.refuse(format!("{name} is not a table")))?.1)
        };
        let (read, written) = match &statement.action {
            Action::Other | Action::Index(_) | Action::Define(_) => return Ok(()),
            Action::Rename { from, to } => {
                for set in [&mut self.filled, &mut self.renumbered] {
                    set.extend(set.contains(from).then(|| to.clone()));
                    set.remove(from);
                }
                return Ok(());
            }
            Action::Drop(table) => {
                self.filled.remove(table);
                self.renumbered.remove(table);
                return check_program(scratch, statement);
            }
            Action::Insert(_) => return check_program(scratch, statement),
            Action::Update(table) | Action::Delete(table) => (table, Some(table)),
            Action::Copy(copy) => (&copy.source, (!copy.creates_target).then_some(&copy.target)),
        };
        check_program(scratch, statement)?;
        let (sql, _) = (written.map(|table| sql_of(table)).transpose()?.unwrap_or_default(), sql_of(read)?);
        if has_keyword(&sql, "conflict") && (has_keyword(&sql, "ignore") || has_keyword(&sql, "replace")) {
            return Err(statement.refuse(RESOLVES_CONFLICTS));
        } else if statement.names_rowid && self.renumbered.contains(read) {
            return Err(statement.refuse("it reads rowids that an earlier statement has assigned"));
        }
        match &statement.action {
            Action::Delete(table) if self.filled.contains(table) && has_keyword(&sql, "autoincrement") => {
                Err(statement
                    .refuse("the AUTOINCREMENT counter would depend on deleted rows. Delete them before the copy"))
            }
            Action::Copy(copy) => {
                self.filled.insert(copy.target.clone());
                if copy.creates_target || !copies_ids(scratch, statement, copy)? {
                    self.renumbered.insert(copy.target.clone());
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

/// Returns true if a copy takes the target's rowids from its source. That is required for an
/// INTEGER PRIMARY KEY.
fn copies_ids(scratch: &Connection, statement: &Statement, copy: &Copy) -> Result<bool> {
    let (source, target) = (Layout::read(scratch, &copy.source, true)?, Layout::read(scratch, &copy.target, true)?);
    let names = |layout: &Layout| Vec::from_iter(layout.columns.iter().map(|column| column.name.to_ascii_lowercase()));
    let (source_names, target_names) = (names(&source), names(&target));
    let is_rowid =
        |name: &String, (layout, names): (&Layout, &[String])| match names.iter().position(|known| known == name) {
            None => ROWID_NAMES.contains(&name.as_str()),
            column => column == layout.id,
        };
    let Some(position) =
        copy.columns.as_ref().unwrap_or(&target_names).iter().position(|name| is_rowid(name, (&target, &target_names)))
    else {
        return if target.id.is_none() { Ok(false) } else { Err(refuse_ids(statement)) };
    };
    let expand = |name: &Option<String>| match name.as_deref() {
        Some("*") => source_names.iter().cloned().map(Some).collect(),
        _ => vec![name.clone()],
    };
    let is_not_null = |name: &String| {
        source.columns.iter().any(|column| column.is_not_null && column.name.eq_ignore_ascii_case(name))
    };
    match copy.selected.iter().flat_map(expand).nth(position).flatten() {
        Some(name) if is_rowid(&name, (&source, &source_names)) || is_not_null(&name) => Ok(true),
        _ => Err(refuse_ids(statement)),
    }
}

fn refuse_ids(statement: &Statement) -> MigrateError {
    statement.refuse("new ids would depend on the order of all rows. Select the old id, the rowid or a NOT NULL column for the INTEGER PRIMARY KEY")
}

/// Examines the compiled statement for what its text does not show: triggers, foreign keys,
/// defaults.
fn check_program(scratch: &Connection, statement: &Statement) -> Result<()> {
    scratch.set_db_config(SQLITE_DBCONFIG_ENABLE_TRIGGER, true)?;
    scratch.set_db_config(SQLITE_DBCONFIG_ENABLE_FKEY, statement.has_foreign_keys)?;
    let program = scratch.prepare(&format!("EXPLAIN {}", statement.sql)).and_then(|mut program| {
        let operand = |row: &rusqlite::Row<'_>| row.get::<_, String>("p4").unwrap_or_default().to_ascii_lowercase();
        program
            .query_map([], |row| Ok((row.get::<_, String>("opcode")?, operand(row))))?
            .collect::<rusqlite::Result<Vec<_>>>()
    });
    scratch.set_db_config(SQLITE_DBCONFIG_ENABLE_TRIGGER, false)?;
    scratch.set_db_config(SQLITE_DBCONFIG_ENABLE_FKEY, false)?;
    // Inserted constants are computed again at the cutover.
    let must_repeat = !matches!(statement.action, Action::Insert(_));
    for (opcode, operand) in program.map_err(|error| HostError::from(error).context(statement.describe()))? {
        let is_volatile = VOLATILE_FUNCTIONS.iter().any(|prefix| operand.starts_with(prefix));
        let reason = match opcode.as_str() {
            "FkCounter" | "FkIfZero" => {
                "foreign keys are enforced, which involves other tables. Begin the script with PRAGMA foreign_keys = OFF"
            }
            "Program" => "it fires a trigger. Drop the trigger before this statement, and create it again afterwards",
            "AggStep" | "AggFinal" | "Count" => "it computes an aggregate of several rows",
            "VOpen" | "VUpdate" => "it uses a virtual table",
            "Function" if must_repeat && is_volatile => NOT_DETERMINISTIC,
            "String8" if must_repeat && operand == "now" => NOT_DETERMINISTIC,
            _ => continue,
        };
        return Err(statement.refuse(reason));
    }
    Ok(())
}
