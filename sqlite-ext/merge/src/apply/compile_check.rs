//! Checks that every object of a schema still compiles. SQLite stores views, triggers and foreign
//! keys without resolving their references, so errors otherwise appear only at the next use.
//!
//! ```text
//! view          SELECT * FROM the view
//! trigger       a statement that fires it, with the other triggers dropped
//! table         DELETE and INSERT, with foreign keys enforced
//! FTS index     SELECT its columns FROM its content table
//! everything    ALTER TABLE, which resolves every name in the schema
//! ```
//!
//! Only the ALTER TABLE is executed, and then rolled back. Each check runs twice, the second time
//! without double-quoted string literals, because the quoted name of a dropped column would
//! otherwise silently become a string.

use std::collections::BTreeMap;

use maniac_sql::{Joined, Name, Sql, sql};
use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::{Cause, Connection, error_in_object};
use rusqlite::Result;
use rusqlite::config::DbConfig;

use super::guard::Settings;
use crate::planner::{ObjectKey, SchemaObject, in_main};
use crate::virtual_tables::content::content_query;

/// The errors that SQLite reports when it compiles an object.
#[derive(Clone, Debug, Default)]
pub(crate) struct CompileError {
    pub name: Name,
    /// The error under the connection's own settings.
    pub plain: Option<String>,
    /// The error when double-quoted string literals are disabled.
    pub strict: Option<String>,
}

pub(crate) type CompileErrors = BTreeMap<ObjectKey, CompileError>;

/// Returns all objects in the connection's `main` schema that do not compile.
pub(crate) fn compile_errors(db: &Connection) -> Result<CompileErrors> {
    let mut compile_errors = CompileErrors::new();
    for strict in [false, true] {
        // DQS_DML lets a double-quoted word that names no column be a string literal.
        let quotes = if strict {
            vec![(DbConfig::SQLITE_DBCONFIG_DQS_DML, false)]
        } else {
            Vec::new()
        };
        let _settings = Settings::set(db, &quotes)?;
        for (object, error) in broken_objects(db)? {
            let compile_error = compile_errors.entry(object.key()).or_default();
            compile_error.name = object.name;
            if strict {
                compile_error.strict = Some(error);
            } else {
                compile_error.plain = Some(error);
            }
        }
    }
    Ok(compile_errors)
}

/// Runs all checks once, and returns the objects that fail, each with SQLite's error message.
fn broken_objects(db: &Connection) -> Result<Vec<(SchemaObject, String)>> {
    let mut views = Vec::new();
    let mut triggers = Vec::new();
    let mut tables = Vec::new();
    for object in objects(db)? {
        match object.kind.as_str() {
            "view" => views.push(object),
            "trigger" => triggers.push(object),
            "table" => tables.push(object),
            _ => {}
        }
    }

    let mut broken = Vec::new();
    for view in views {
        let error = compile(
            db,
            &sql!("SELECT * FROM main.{}", quote_identifier(&view.name)),
        );
        if let Some(error) = error {
            broken.push((view, error));
        }
    }
    for table in tables {
        // Only a full-text index with external content has such a query.
        let error = if let Some(query) = content_query(&table.sql) {
            compile(db, &query)
        } else if has_parents(db, &table.name) {
            let _settings = Settings::set(db, &[(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, true)])?;
            statements(db, &table.name).find_map(|statement| compile(db, &statement))
        } else {
            None
        };
        if let Some(error) = error {
            broken.push((table, error));
        }
    }
    broken.extend(broken_triggers(db, triggers)?);

    if let Some((object, error)) = alter_error(db)? {
        let is_listed = broken
            .iter()
            .any(|(other, _)| other.kind == object.kind && other.name == object.name);
        if !is_listed {
            broken.push((object, error));
        }
    }
    Ok(broken)
}

/// Returns the first object that would make any ALTER TABLE fail. This finds references that the
/// query planner discards, such as those in a condition that is always false.
fn alter_error(db: &Connection) -> Result<Option<(SchemaObject, String)>> {
    let objects = objects(db)?;
    if !is_shadowed(db)? {
        return first_alter_error(db, objects);
    }
    // ALTER TABLE would resolve a name to the TEMP table that shadows it, so check a copy instead.
    let scratch = Scratch::new(&objects)?;
    let error = first_alter_error(&scratch.0, objects)?;
    // The copy omits tables that it cannot create, so ignore the errors that this causes.
    Ok(error.filter(|(_, why)| {
        !matches!(
            Cause::of(why),
            Some(Cause::MissingTable | Cause::MissingModule)
        )
    }))
}

/// Returns true if a TEMP table or view has the name of an object in `main`.
fn is_shadowed(db: &Connection) -> Result<bool> {
    let sql = "SELECT count(*) FROM temp.sqlite_master WHERE type IN ('table', 'view') \
               AND lower(name) IN (SELECT lower(name) FROM main.sqlite_master)";
    db.query_row(sql, (), |row| row.get::<_, u32>(0))
        .map(|count| count > 0)
}

/// Renames a throwaway table, which makes SQLite resolve the names in all objects. Returns the
/// object that the error blames, or `None` if the rename succeeds.
fn first_alter_error(
    db: &Connection,
    objects: Vec<SchemaObject>,
) -> Result<Option<(SchemaObject, String)>> {
    // The legacy behaviour of ALTER TABLE would skip that resolution.
    let _settings = Settings::set(db, &[(DbConfig::SQLITE_DBCONFIG_LEGACY_ALTER_TABLE, false)])?;
    db.execute_batch("SAVEPOINT maniac_check; CREATE TABLE main.maniac_check_table(x)")?;
    let error = db
        .execute_batch("ALTER TABLE main.maniac_check_table RENAME TO maniac_checked_table")
        .err();
    db.execute_batch("ROLLBACK TO maniac_check; RELEASE maniac_check")?;
    let Some(message) = error.map(|error| error.to_string()) else {
        return Ok(None);
    };
    // Errors in TEMP objects match none of `objects`. They do not affect other connections, so
    // they are not reported.
    let blamed = |object: SchemaObject| {
        error_in_object(&message, &object.kind, &object.name).map(|why| (object, why.to_owned()))
    };
    Ok(objects.into_iter().find_map(blamed))
}

fn objects(db: &Connection) -> Result<Vec<SchemaObject>> {
    let sql = "SELECT type, name, tbl_name, sql FROM main.sqlite_master WHERE sql IS NOT NULL ORDER BY rowid";
    let mut statement = db.prepare(sql)?;
    let object = |row: &rusqlite::Row<'_>| {
        Ok(SchemaObject {
            kind: row.get(0)?,
            name: row.get::<_, String>(1)?.into(),
            table: row.get::<_, String>(2)?.into(),
            sql: row.get(3)?,
        })
    };
    statement.query_map((), object)?.collect()
}

/// Compiles a statement, and returns SQLite's error message if that fails.
fn compile(db: &Connection, statement: &Sql) -> Option<String> {
    db.prepare(statement).err().map(|error| error.to_string())
}

/// Returns true if the table has a foreign key.
fn has_parents(db: &Connection, table: &str) -> bool {
    let count = "SELECT count(*) FROM main.pragma_foreign_key_list(?1, 'main')";
    db.query_row(count, [table], |row| row.get::<_, u32>(0))
        .is_ok_and(|count| count > 0)
}

/// Returns an INSERT, a DELETE and an UPDATE, which together fire all triggers of a table or view.
fn statements(db: &Connection, table: &str) -> impl Iterator<Item = Sql> {
    let columns = || {
        let mut statement =
            db.prepare("SELECT name FROM main.pragma_table_xinfo(?1, 'main') WHERE hidden = 0")?;
        let names = statement.query_map([table], |row| row.get::<_, String>(0))?;
        names.collect::<Result<Vec<String>>>()
    };
    // The columns of a broken view cannot be listed. The UPDATE is then left out.
    let columns = columns().unwrap_or_default();
    let sets: Vec<Sql> = columns
        .iter()
        .map(|column| sql!("{0} = {0}", quote_identifier(column)))
        .collect();
    let table = quote_identifier(table);
    let mut statements = vec![
        sql!("INSERT INTO main.{table} DEFAULT VALUES"),
        sql!("DELETE FROM main.{table}"),
    ];
    if !sets.is_empty() {
        statements.push(sql!("UPDATE main.{table} SET {}", sets.iter().joined(", ")));
    }
    statements.into_iter()
}

/// Returns the first error in compiling the statements that fire a table's triggers.
fn trigger_error(db: &Connection, table: &str) -> Option<String> {
    let fails = |statement: Sql| compile(db, &statement);
    // A view rejects every operation for which it has no trigger. That is not a trigger's fault,
    // so skip that error.
    statements(db, table)
        .filter_map(fails)
        .find(|error| Cause::of(error) != Some(Cause::ReadOnlyView))
}

fn broken_triggers(
    db: &Connection,
    triggers: Vec<SchemaObject>,
) -> Result<Vec<(SchemaObject, String)>> {
    let _settings = Settings::set(db, &[(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, true)])?;
    let mut tables: Vec<&str> = triggers
        .iter()
        .map(|trigger| trigger.table.as_str())
        .collect();
    tables.sort_unstable();
    tables.dedup();
    if !tables
        .iter()
        .any(|table| trigger_error(db, table).is_some())
    {
        return Ok(Vec::new());
    }
    // The error does not name the trigger, so test the triggers one at a time.
    db.execute_batch("SAVEPOINT maniac_check")?;
    let broken = one_by_one(db, triggers);
    db.execute_batch("ROLLBACK TO maniac_check; RELEASE maniac_check")?;
    broken
}

/// Drops all triggers, and then creates and tests each alone. The caller must roll this back.
fn one_by_one(db: &Connection, triggers: Vec<SchemaObject>) -> Result<Vec<(SchemaObject, String)>> {
    let drop_trigger = |trigger: &SchemaObject| {
        db.execute_batch(&sql!(
            "DROP TRIGGER main.{}",
            quote_identifier(&trigger.name)
        ))
    };
    for trigger in &triggers {
        drop_trigger(trigger)?;
    }
    let mut broken = Vec::new();
    for trigger in triggers {
        // `in_main` qualifies the name, so that a TEMP table cannot receive the trigger.
        let error = match db.execute_batch(&in_main(&trigger.sql)) {
            Err(error) => Some(error.to_string()),
            Ok(()) => {
                let error = trigger_error(db, &trigger.table);
                drop_trigger(&trigger)?;
                error
            }
        };
        if let Some(error) = error {
            broken.push((trigger, error));
        }
    }
    Ok(broken)
}

/// An empty in-memory copy of a schema, for trial compilation. Objects that cannot be created are
/// omitted.
pub(crate) struct Scratch(Connection);

impl Scratch {
    /// Creates the copy from objects in the order of `sqlite_schema`.
    pub(crate) fn new(objects: &[SchemaObject]) -> Result<Scratch> {
        let db = Connection::from(rusqlite::Connection::open_in_memory()?);
        for kind in ["table", "view", "trigger"] {
            for object in objects.iter().filter(|object| object.kind == kind) {
                // An application's own functions and modules may be missing here, so ignore errors.
                let _ = db.execute_batch(&Sql::unchecked(&object.sql));
            }
        }
        Ok(Scratch(db))
    }

    pub(crate) fn compile_errors(&self) -> Result<CompileErrors> {
        compile_errors(&self.0)
    }

    /// Returns true if the index can be created with double-quoted string literals disabled.
    pub(crate) fn accepts_index(&self, sql: &str) -> Result<bool> {
        let _settings = Settings::set(&self.0, &[(DbConfig::SQLITE_DBCONFIG_DQS_DDL, false)])?;
        Ok(self.0.execute_batch(&Sql::unchecked(sql)).is_ok())
    }
}

/// Creates an index. Fails if a double-quoted name in it is not a column, unless it was already a
/// string literal in the schema `origin`.
/// The inner result is that of the CREATE INDEX statement.
pub(crate) fn create_index(db: &Connection, sql: &str, origin: &Scratch) -> Result<Result<()>> {
    let create = || db.execute_batch(&in_main(sql));
    let strict = {
        let _settings = Settings::set(db, &[(DbConfig::SQLITE_DBCONFIG_DQS_DDL, false)])?;
        create()
    };
    match strict {
        // The index needed a string literal on its own branch too, so allow such literals.
        Err(_) if !origin.accepts_index(sql)? => Ok(create()),
        created => Ok(created),
    }
}
