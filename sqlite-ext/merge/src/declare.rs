//! Implements `maniac_merge_rule`, which checks a rule and writes it to `maniac_merge_rules`.

use maniac_sql::Name;
use maniac_sqlite_format::{Encoding, Table};
use maniac_sqlite_host::{Atomic, Connection, Vfs};
use rusqlite::OptionalExtension;

use crate::error::{MergeError, Result};
use crate::rules::{RULES_TABLE, Rule, referenced_id, splits};

const CREATE: &str = "CREATE TABLE IF NOT EXISTS main.maniac_merge_rules(table_name TEXT COLLATE NOCASE, \
     column_name TEXT COLLATE NOCASE, kind TEXT, rule TEXT NOT NULL, PRIMARY KEY (table_name, column_name, kind)) \
     WITHOUT ROWID";
const INSERT: &str = "INSERT INTO main.maniac_merge_rules VALUES (?1, ?2, ?3, ?4) \
     ON CONFLICT (table_name, column_name, kind) DO UPDATE SET rule = ?4 WHERE rule <> ?4";
const DELETE: &str = "DELETE FROM main.maniac_merge_rules \
     WHERE table_name || CASE column_name WHEN '' THEN '' ELSE '.' END || column_name = ? COLLATE NOCASE";
const DEFINITION: &str = "SELECT name, sql FROM main.sqlite_master WHERE type = 'table' AND rootpage AND name = ? COLLATE NOCASE";

/// Declares a rule for `target`, which is `table` or `table.column`. `None` removes the target's
/// rules. Returns the number of changed rules. The change is part of any open transaction.
///
/// # Errors
/// `BadArgument` if the rule is unknown or does not fit the target, or `Host`.
pub fn declare_rule(
    db: &Connection,
    vfs: &dyn Vfs,
    target: &str,
    rule: Option<&str>,
) -> Result<usize> {
    let Some(rule) = rule else {
        // No rule has ever been declared, so there is none to remove.
        if definition(db, RULES_TABLE)?.is_none() {
            return Ok(0);
        }
        return Ok(db.execute(DELETE, [target])?);
    };

    let refuse = |reason: String| {
        MergeError::BadArgument(format!(
            "cannot declare a merge rule for {target}: {reason}"
        ))
    };
    let rule = Rule::parse(rule).map_err(refuse)?;
    // With `true`, the write lock is taken at once, so the table cannot change after its check.
    let atomic = Atomic::begin_immediate(db, vfs)?;
    let (table, column) =
        resolve(db, target)?.ok_or_else(|| refuse("there is no such ordinary table".into()))?;
    rule.check(&table, column).map_err(refuse)?;
    // The rule's parent table must exist, and have an INTEGER PRIMARY KEY.
    if let Rule::References(parent) = &rule {
        referenced_id(parent, definition(db, parent)?.as_ref()).map_err(refuse)?;
    }

    db.execute_batch(CREATE)?;
    let changed = db.execute(
        INSERT,
        (
            table.name.as_str(),
            Name::from(column).folded(),
            rule.kind(),
            rule.to_string(),
        ),
    )?;
    atomic.commit()?;
    Ok(changed)
}

/// Splits a target into its table and its column.
/// The column is empty for a whole table. Returns `None` if there is no such table.
fn resolve<'t>(db: &Connection, target: &'t str) -> Result<Option<(Table, &'t str)>> {
    // Both names may contain dots, so try each way to split the target.
    for (table, column) in splits(target) {
        if let Some(table) = definition(db, table)? {
            return Ok(Some((table, column)));
        }
    }
    Ok(None)
}

/// Reads a table through the connection, because its transaction may have created the table.
/// Returns `None` if the table is missing or virtual.
fn definition(db: &Connection, name: &str) -> Result<Option<Table>> {
    let row: Option<(String, String)> = db
        .query_row(DEFINITION, [name], |row| row.try_into())
        .optional()?;
    let Some((name, sql)) = row else {
        return Ok(None);
    };
    let table =
        Table::from_sql(&name, &sql, Encoding::default()).map_err(MergeError::BadArgument)?;
    Ok(Some(table))
}
