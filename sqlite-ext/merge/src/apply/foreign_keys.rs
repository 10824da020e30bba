//! Checks foreign keys after all changes are applied, because the changes come in arbitrary order.

use std::collections::BTreeMap;

use maniac_sql::{Joined, Name, sql};
use maniac_sqlite_format::{Schema, quote_identifier};
use maniac_sqlite_host::{Cause, Connection, ForeignKey, is_refusal};

use crate::conflict::{Conflict, Kind};
use crate::error::Result;

/// A row without a parent row: its table, its rowid, and the parent table.
type Violation = (String, Option<i64>, String);

/// Violations with their counts, because rows of a WITHOUT ROWID table are indistinguishable here.
#[derive(Default)]
pub(crate) struct Violations(BTreeMap<Violation, usize>);

impl Violations {
    /// Finds the violations in the `touched` tables and in the tables that refer to them.
    pub(crate) fn find(db: &Connection, schema: &str, touched: &[Name]) -> Result<Violations> {
        let is_touched = |name: &Name| touched.contains(name);
        check(db, schema, is_touched).map(Violations)
    }

    /// Returns the number of violations in all tables of the main database.
    pub(crate) fn count(db: &Connection) -> Result<usize> {
        Ok(check(db, "main", |_| true)?.values().sum())
    }

    /// Applies table renames, given as pairs of old and new name.
    pub(crate) fn renamed(self, names: &[(Name, Name)]) -> Violations {
        let name = |name: String| {
            let renamed = names.iter().find(|(old, _)| *old == name);
            renamed.map_or(name, |(_, new)| new.to_string())
        };
        let violations = self.0.into_iter();
        Violations(
            violations
                .map(|((table, rowid, parent), n)| ((name(table), rowid, name(parent)), n))
                .collect(),
        )
    }

    /// Returns the violations that are not in `earlier`, as conflicts.
    pub(crate) fn since(self, earlier: &Violations) -> Vec<Conflict> {
        // A violation is also new if it occurs more often than before.
        let is_new = |(violation, count): &(Violation, usize)| {
            earlier.0.get(violation).is_none_or(|old| old < count)
        };
        self.0
            .into_iter()
            .filter(is_new)
            .map(|(violation, _)| conflict(violation))
            .collect()
    }
}

/// Describes the keys from or to the `touched` tables whose parent columns do not exist.
pub(crate) fn invalid_keys(
    db: &Connection,
    tables: &Schema,
    touched: &[Name],
) -> Result<Vec<String>> {
    let is_touched = |name: &Name| touched.contains(name);
    let mut descriptions = Vec::new();
    for key in ForeignKey::all(db, "main")? {
        let ForeignKey {
            child,
            parent,
            columns,
            ..
        } = key;
        // `to` is `None` if the key names no parent column, and the parent has no primary key that
        // supplies one.
        let exists = |(_, to): &(_, Option<Name>)| {
            tables
                .table(&parent)
                .zip(to.as_ref())
                .is_some_and(|(table, to)| table.position(to).is_some())
        };
        if (is_touched(&child) || is_touched(&parent)) && !columns.iter().all(exists) {
            let from = Vec::from_iter(columns.iter().map(|(from, _)| &from[..])).join(", ");
            descriptions.push(format!("{child}({from}) REFERENCES {parent}"));
        }
    }
    Ok(descriptions)
}

/// Counts the violations in each table that has a key from or to a touched table.
fn check(
    db: &Connection,
    schema: &str,
    is_touched: impl Fn(&Name) -> bool,
) -> Result<BTreeMap<Violation, usize>> {
    let keys = ForeignKey::all(db, schema)?;
    let mut violations = BTreeMap::new();
    for keys in keys.chunk_by(|one, next| one.child == next.child) {
        let is_affected = keys
            .iter()
            .any(|key| is_touched(&key.child) || is_touched(&key.parent));
        if !is_affected {
            continue;
        }
        let pragma = sql!(
            "PRAGMA {}.foreign_key_check({})",
            quote_identifier(schema),
            quote_identifier(&keys[0].child)
        );
        let mut count = |violation| *violations.entry(violation).or_default() += 1;
        match db.prepare(&pragma) {
            // SQLite checks none of a table's keys if one refers to columns that are not unique,
            // so check each key with a query of our own.
            Err(error) if Cause::of(&error) == Some(Cause::ForeignKeyMismatch) => {
                for key in keys {
                    for violation in orphans(db, schema, key)? {
                        count(violation);
                    }
                }
            }
            statement => {
                for violation in statement?.query_map((), |row| row.try_into())? {
                    count(violation?);
                }
            }
        }
    }
    Ok(violations)
}

/// Checks one key with a join. Logs a warning if the parent lacks the referenced columns.
fn orphans(db: &Connection, schema: &str, key: &ForeignKey) -> rusqlite::Result<Vec<Violation>> {
    let [child, parent] = [&key.child, &key.parent]
        .map(|table| sql!("{}.{}", quote_identifier(schema), quote_identifier(table)));
    // A WITHOUT ROWID table rejects this query.
    let has_rowid = db.prepare(&sql!("SELECT _rowid_ FROM {child}")).is_ok();
    let rowid = if has_rowid {
        "CAST(c._rowid_ AS INTEGER)"
    } else {
        "NULL"
    };
    let mut refers = Vec::new();
    let mut matches = Vec::new();
    for (from, to) in &key.columns {
        let [from, to] = [from.as_str(), to.as_deref().unwrap_or_default()].map(quote_identifier);
        refers.push(sql!("c.{from} NOT NULL"));
        // As in SQLite's own check, only the parent's affinity and collation apply.
        matches.push(sql!("p.{to} = +c.{from}"));
    }
    let refers = refers.iter().joined(" AND ");
    let matches = matches.iter().joined(" AND ");
    let select = sql!("SELECT ?1, {rowid}, ?2 FROM {child} c");
    let mut query = match db.prepare(&sql!(
        "{select} LEFT JOIN {parent} p ON {matches} WHERE {refers} AND ({matches}) IS NULL"
    )) {
        // Without the parent table, every row that refers to it is an orphan.
        Err(error) if Cause::of(&error) == Some(Cause::MissingTable) => {
            db.prepare(&sql!("{select} WHERE {refers}"))?
        }
        Err(error) if is_refusal(&error) => {
            tracing::warn!(
                table = key.child.as_str(),
                parent = key.parent.as_str(),
                %error,
                "cannot check an invalid foreign key"
            );
            return Ok(Vec::new());
        }
        query => query?,
    };
    query
        .query_map([key.child.as_str(), key.parent.as_str()], |row| {
            row.try_into()
        })?
        .collect()
}

/// Describes a violation as an unresolved conflict.
pub(crate) fn conflict((table, rowid, parent): Violation) -> Conflict {
    let key = serde_json::json!({"_rowid_": rowid}).to_string();
    let current = Some(format!("refers to no row of {parent}"));
    Conflict {
        current,
        ..Conflict::new(
            Kind::ForeignKey,
            &table,
            key,
            Some(format!("the row would refer to no row of {parent}")),
        )
    }
}
