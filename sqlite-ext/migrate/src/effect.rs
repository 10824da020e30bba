//! Finds out whether a branch still has the effect of a completed migration.
//!
//! The log does not mark a reset or a revert. So each definition and row that the cutover changed
//! is compared with the head. docs/guides/migrations.md has the rules, under "Run a script again".

use std::collections::{BTreeMap, BTreeSet};

use maniac_history::schema_of;
use maniac_sql::{Joined, Name, Sql, sql};
use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_sqlite_host::{Connection, encoded, row_values, sql_value};
use maniac_store::Snapshot;
use rusqlite::{OptionalExtension, Statement, params_from_iter};

use crate::changes::{ChangeFinder, objects_of};
use crate::error::{MigrateError, Result};
use crate::layout::{HiddenRowids, Key, Layout};
use crate::scratch::{HEADER_FIELDS, header_field};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    Present,
    Undone,
    Unknown,
}

/// Positions in the list of compared databases. Each later cutover adds its before and its after.
const BEFORE: usize = 0;
const AFTER: usize = 1;
const HEAD: usize = 2;

/// The state at the head of one thing that the cutover changed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Finding {
    /// It is as the script wrote it, or as later migrations have changed it from there.
    Kept,
    /// It is still missing, as it could also be after a reset to a much older version.
    Missing,
    /// It is as it was before the cutover.
    Restored,
    /// It has another value, or one that does not show whether the cutover was undone.
    Overwritten,
}

/// Compares a cutover, which changed `tables`, with `head`. `later` has the cutovers since, newest
/// first. Each one is given as the snapshots before and after it.
pub(crate) fn effect(
    cutover: &[Snapshot; 2],
    tables: &BTreeSet<Name>,
    head: &Snapshot,
    later: &[[Snapshot; 2]],
    should_continue: &dyn Fn() -> bool,
) -> Result<Effect> {
    let snapshots = cutover.iter().chain([head]).chain(later.iter().flatten());
    let dbs = snapshots.map(to_snapshot).collect::<Result<Vec<_>, _>>()?;
    // One read transaction for each snapshot serves all later queries.
    for db in &dbs {
        db.execute_batch("BEGIN")?;
    }

    let schemas = dbs.iter().map(definitions).collect::<Result<Vec<_>>>()?;
    let mut findings = BTreeSet::new();
    for name in schemas[BEFORE].keys().chain(schemas[AFTER].keys()) {
        let versions = Vec::from_iter(schemas.iter().map(|schema| schema.get(name)));
        if let Some(finding) = classify(&versions) {
            findings.insert(finding);
        }
    }
    let changes_schema = !findings.is_empty();
    for table in tables.iter().filter(|table| !table.has_prefix("sqlite_")) {
        findings.extend(compare_rows(&dbs, table, should_continue)?);
    }

    // The application's own writes can also restore rows, and a rename also removes a table. An
    // undo is therefore certain only if the whole schema, or else all rows, are as before.
    let is_as_before = || -> Result<bool> {
        if changes_schema {
            return Ok(objects_of(&*schema_of(&cutover[BEFORE])?) == objects_of(&*schema_of(head)?));
        }
        let changes = ChangeFinder::new(cutover[BEFORE].clone())?.advance(head)?;
        Ok(changes.is_some_and(|changes| changes.is_empty()))
    };
    // The findings are distinct and sorted, so `Kept` (as the script wrote it) comes first if there
    // is one. `Restored` means as before the cutover, and `Missing` that a thing is still absent.
    Ok(match Vec::from_iter(findings).as_slice() {
        [Finding::Restored] if is_as_before()? => Effect::Undone,
        all if all.contains(&Finding::Restored) => Effect::Unknown,
        [] | [Finding::Missing] | [Finding::Kept, ..] => Effect::Present,
        _ => Effect::Unknown,
    })
}

/// Takes one thing's value in each database. Returns `None` if the cutover did not change it.
fn classify<T: PartialEq>(values: &[Option<T>]) -> Option<Finding> {
    let before = &values[BEFORE];
    let after = &values[AFTER];
    let head = &values[HEAD];
    if before == after {
        return None;
    }

    // Take back the changes of the later cutovers, newest first.
    let mut without_later = head;
    for later in values[HEAD + 1..].chunks(2) {
        if without_later != after && *without_later == later[AFTER] {
            without_later = &later[BEFORE];
        }
    }

    let is_as_after = without_later == after;
    let is_as_before = head == before;
    Some(match (is_as_after, is_as_before) {
        (true, false) if after.is_some() => Finding::Kept,
        (true, false) => Finding::Missing,
        (false, true) => Finding::Restored,
        // If a later migration has restored the old value, an undo would leave no trace in it.
        _ => Finding::Overwritten,
    })
}

/// Returns the objects, columns and header fields of a database, by kind and name.
fn definitions(db: &Connection) -> Result<BTreeMap<String, String>> {
    let mut select = db.prepare(
        "WITH o AS (SELECT * FROM sqlite_master WHERE name NOT GLOB 'sqlite_*') \
         SELECT type || quote(name), sql FROM o UNION ALL \
         SELECT quote(o.name) || '.' || c.name, c.type \
         FROM o, pragma_table_xinfo(CASE WHEN o.type = 'table' AND o.rootpage THEN o.name ELSE '' END) c",
    )?;
    let mut definitions: BTreeMap<String, String> = select
        .query_map([], |row| row.try_into())?
        .collect::<Result<_, _>>()?;
    for field in HEADER_FIELDS {
        definitions.insert(field.to_owned(), header_field(db, field)?.to_string());
    }
    Ok(definitions)
}

/// Compares the changed values in the columns that a table has before and after the cutover.
fn compare_rows(
    dbs: &[Connection],
    table: &str,
    should_continue: &dyn Fn() -> bool,
) -> Result<BTreeSet<Finding>> {
    // With `false`, hidden rowids are not among the compared values.
    let layouts = dbs
        .iter()
        .map(|db| Layout::read(db, table, HiddenRowids::Arbitrary))
        .collect::<Result<Vec<_>>>()?;
    let mut columns = layouts[BEFORE].values();
    let mut findings = BTreeSet::new();
    columns.retain(|column| layouts[AFTER].values().contains(column));
    if columns.is_empty() {
        return Ok(findings);
    }

    // VACUUM and rebuilds keep declared keys, but not hidden rowids, so prefer the declared key.
    let is_declared = !layouts[BEFORE].declared_key().is_empty();
    let key_of = |layout: &Layout| {
        if is_declared {
            layout.declared_key()
        } else {
            layout.key()
        }
    };
    let table = quote_identifier(table);
    let key_len = key_of(&layouts[BEFORE]).len();

    // Prepare a lookup by key in each database, unless its table has another kind of key.
    let mut lookups = Vec::new();
    for (db, layout) in dbs.iter().zip(&layouts) {
        let key = key_of(layout);
        if key.len() != key_len {
            lookups.push(None);
            continue;
        }
        let existing = layout.values();
        // A constant stands in for a column that this database lacks.
        let values = Vec::from_iter(columns.iter().map(|name| {
            if existing.contains(name) {
                name.clone()
            } else {
                Sql::new("'(dropped)'")
            }
        }));
        let sql = sql!(
            "SELECT {} FROM {table} WHERE {} IS ?",
            values.iter().joined(", "),
            key.iter().joined(" IS ? AND ")
        );
        lookups.push(Some(db.prepare(&sql)?));
    }

    // Compare each row that exists before or after the cutover.
    for side in [BEFORE, AFTER]
        .into_iter()
        .filter(|side| key_of(&layouts[*side]).len() == key_len)
    {
        let mut select = dbs[side].prepare(&sql!(
            "SELECT {} FROM {table}",
            key_of(&layouts[side]).iter().joined(", ")
        ))?;
        for key in select.query_map([], |row| Ok(row_values(row)))? {
            if !should_continue() {
                return Err(MigrateError::Interrupted);
            }
            findings.extend(compare_row(&mut lookups, &key?, side)?);
        }
    }
    Ok(findings)
}

/// Compares the row with a key from `side`. A row that both sides have counts for the first one.
fn compare_row(
    lookups: &mut [Option<Statement<'_>>],
    key: &Key,
    side: usize,
) -> Result<Option<Finding>> {
    // The result is `None` if the database lacks the row, or has no lookup for it.
    let read = |lookup: &mut Option<Statement<'_>>| {
        let Some(lookup) = lookup else {
            return Ok(None);
        };
        let values = |row: &rusqlite::Row<'_>| {
            Ok(Vec::from_iter(
                row_values(row).iter().map(|value| encoded([value])),
            ))
        };
        lookup
            .query_row(params_from_iter(key.iter().map(sql_value)), values)
            .optional()
    };
    let before = read(&mut lookups[BEFORE])?;
    if (side == AFTER && before.is_some()) || before == read(&mut lookups[AFTER])? {
        return Ok(None);
    }

    let mut rows = lookups
        .iter_mut()
        .map(read)
        .collect::<Result<Vec<_>, _>>()?;
    // Blank the values that the cutover did not change, so that later writes to them don't count.
    if let Some((before, after)) = before.zip(rows[AFTER].clone()) {
        for unchanged in (0..before.len()).filter(|n| before[*n] == after[*n]) {
            for row in rows.iter_mut().flatten() {
                row[unchanged].clear();
            }
        }
    }
    Ok(classify(&rows))
}
