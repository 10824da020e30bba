//! Checks foreign keys after all changes are applied, because the changes come in arbitrary order.

use std::collections::{BTreeMap, HashSet};

use maniac_sqlite_format::quote_identifier;
use rusqlite::Connection;

use crate::conflict_report::{Conflict, Kind, Resolution};
use crate::errors::{VfsError, VfsResult};

/// A row without a parent row: its table, its rowid, and the parent table.
type Violation = (String, Option<i64>, String);

/// Violations with their counts, because rows of a WITHOUT ROWID table are indistinguishable here.
#[derive(Default)]
pub struct Violations(BTreeMap<Violation, usize>);

impl Violations {
    /// Finds the violations in the `touched` tables and in the tables that refer to them.
    pub fn find(db: &Connection, schema: &str, touched: &[String]) -> VfsResult<Violations> {
        let is_touched = |name: &str| touched.iter().any(|table| table.eq_ignore_ascii_case(name));
        check(db, schema, is_touched).map(Violations).map_err(VfsError::sql)
    }

    /// Returns the number of violations in all tables of the main database.
    pub fn count(db: &Connection) -> VfsResult<usize> {
        Ok(check(db, "main", |_| true).map_err(VfsError::sql)?.values().sum())
    }

    /// Applies table renames, given as pairs of old and new name.
    pub fn renamed(self, names: &[(String, String)]) -> Violations {
        let name = |name: String| {
            let renamed = names.iter().find(|(old, _)| old.eq_ignore_ascii_case(&name));
            renamed.map_or(name, |(_, new)| new.clone())
        };
        let violations = self.0.into_iter();
        Violations(violations.map(|((table, rowid, parent), n)| ((name(table), rowid, name(parent)), n)).collect())
    }

    /// Returns the violations that are not in `earlier`, as conflicts.
    pub fn since(self, earlier: &Violations) -> Vec<Conflict> {
        let is_new = |(violation, count): &(Violation, usize)| earlier.0.get(violation).is_none_or(|old| old < count);
        self.0.into_iter().filter(is_new).map(|(violation, _)| conflict(violation)).collect()
    }
}

fn check(
    db: &Connection,
    schema: &str,
    is_touched: impl Fn(&str) -> bool,
) -> rusqlite::Result<BTreeMap<Violation, usize>> {
    let mut found = BTreeMap::new();
    let sql = format!(
        "SELECT DISTINCT s.name, f.\"table\" FROM {}.sqlite_schema s, main.pragma_foreign_key_list(s.name, ?1) f \
         WHERE s.type = 'table'",
        quote_identifier(schema)
    );
    let mut referring = db.prepare(&sql)?;
    let pairs = referring.query_map([schema], |row| Ok((row.get::<_, String>(0)?, row.get::<_, String>(1)?)))?;
    let mut children = HashSet::new();
    for pair in pairs {
        let (child, parent) = pair?;
        if (is_touched(&child) || is_touched(&parent)) && children.insert(child.clone()) {
            let mut check = match db.prepare(&format!(
                "PRAGMA {}.foreign_key_check({})",
                quote_identifier(schema),
                quote_identifier(&child)
            )) {
                // The foreign key refers to columns that are not a key, so its rows cannot be
                // checked.
                Err(error) if error.to_string().contains("foreign key mismatch") => continue,
                check => check?,
            };
            let rows = check.query_map((), |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?)))?;
            for row in rows {
                *found.entry(row?).or_default() += 1;
            }
        }
    }
    Ok(found)
}

fn conflict((table, rowid, parent): Violation) -> Conflict {
    Conflict {
        table,
        op: None,
        kind: Kind::ForeignKey,
        key: serde_json::json!({"_rowid_": rowid}).to_string(),
        old: None,
        new: None,
        current: Some(format!("refers to no row of {parent}")),
        resolution: Resolution::Aborted,
        reason: None,
    }
}
