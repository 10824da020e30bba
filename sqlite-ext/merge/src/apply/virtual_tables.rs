//! Keeps virtual tables consistent with their shadow tables when changes are applied.
//!
//! An index is *raw* if a changeset's rows are written directly to its shadow tables, and *torn* if
//! one of these changes had a conflict. An external-content index stores no text, and can be
//! rebuilt from its content table.

use std::collections::BTreeSet;

use maniac_history::{Encoding, Schema, SchemaRow};
use maniac_sql::sql;
use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::{Cause, Connection, HostError};

use crate::conflict::Conflict;
use crate::error::Result;
use crate::planner::MergePlan;
use crate::virtual_tables::index_step::{Index, IndexStep};
use crate::virtual_tables::translate;
use crate::virtual_tables::translate::{ShadowChanges, Translated};

/// Returns a conflict for each virtual table whose module this connection lacks.
pub(crate) fn refused(db: &Connection, plan: &MergePlan) -> Vec<Conflict> {
    let mut refused = Vec::new();
    // The other two steps do not show that the merge needs the module: without it there is no cache
    // to discard, and there may be no conflict.
    let needed = plan.indexes.iter().filter(|index| {
        !matches!(
            index.step,
            IndexStep::Reread | IndexStep::RebuildAfterConflicts
        )
    });
    for table in needed
        .map(|index| index.table.as_str())
        .collect::<BTreeSet<_>>()
    {
        let prepared = db.prepare(&sql!("SELECT 1 FROM main.{}", quote_identifier(table)));
        if let Err(error) = prepared
            && matches!(
                Cause::of(&error),
                Some(Cause::MissingModule | Cause::MissingTokenizer)
            )
        {
            refused.push(Conflict::of_virtual_table(
                table,
                &format!("{error}; merge on a connection that has it"),
            ));
        }
    }
    refused
}

/// Reconfigures, rebuilds and reloads virtual tables, in that order, after all rows are applied.
pub(crate) fn finish(
    db: &Connection,
    schema: &str,
    indexes: &[Index],
    conflicts: &[Conflict],
) -> Result<()> {
    for step in [
        IndexStep::Configure,
        IndexStep::Rebuild,
        IndexStep::Reread,
        IndexStep::RebuildAfterConflicts,
    ] {
        for index in indexes.iter().filter(|index| index.step == step) {
            let outcome = match step {
                IndexStep::Configure => configure(db, schema, &index.table),
                IndexStep::Rebuild => rebuild(db, schema, &index.table),
                IndexStep::Reread => reread(db, schema, &index.table),
                IndexStep::RebuildAfterConflicts if !conflicts.is_empty() => {
                    rebuild(db, schema, &index.table)
                }
                // `Write` only notes that rows are written through the module, so it needs no step.
                IndexStep::Write | IndexStep::RebuildAfterConflicts => Ok(()),
            };
            outcome.map_err(|error| {
                HostError::from(error).context(format!("table {}", index.table))
            })?;
        }
    }
    Ok(())
}

/// Passes the stored settings to FTS5, which would otherwise keep using its cached ones.
fn configure(db: &Connection, schema: &str, table: &str) -> rusqlite::Result<()> {
    let schema = quote_identifier(schema);
    let name = quote_identifier(table);
    let stored = quote_identifier(&format!("{table}_config"));
    let mut settings = db.prepare(&sql!(
        "SELECT k, v FROM {schema}.{stored} WHERE k <> 'version'"
    ))?;
    let settings = settings.query_map((), |row| Ok((row.get::<_, String>(0)?, row.get(1)?)))?;
    for setting in settings.collect::<rusqlite::Result<Vec<(String, rusqlite::types::Value)>>>()? {
        let sql = sql!("INSERT INTO {schema}.{name}({name}, rank) VALUES (?1, ?2)");
        if let Err(error) = db.execute(&sql, setting) {
            // A setting that this version of FTS5 does not know stays stored for later versions.
            let is_unknown = error
                .sqlite_error()
                .is_some_and(|error| error.extended_code == rusqlite::ffi::SQLITE_ERROR);
            if !is_unknown {
                return Err(error);
            }
        }
    }
    Ok(())
}

fn rebuild(db: &Connection, schema: &str, table: &str) -> rusqlite::Result<()> {
    let schema = quote_identifier(schema);
    let name = quote_identifier(table);
    db.execute_batch(&sql!(
        "INSERT INTO {schema}.{name}({name}) VALUES ('rebuild')"
    ))
}

/// Makes a module discard its cached index, by rolling back a savepoint with an empty write to the
/// table. If the module is not loaded, there is no cache.
fn reread(db: &Connection, schema: &str, table: &str) -> rusqlite::Result<()> {
    let sql = sql!(
        "DELETE FROM {}.{} WHERE 0",
        quote_identifier(schema),
        quote_identifier(table)
    );
    let Ok(mut empty_write) = db.prepare(&sql) else {
        return Ok(());
    };
    db.execute_batch("SAVEPOINT maniac_reread")?;
    // A table that rejects DELETE cannot be reset this way, and is skipped.
    let _ = empty_write.raw_execute();
    db.execute_batch("ROLLBACK TO maniac_reread; RELEASE maniac_reread")?;
    Ok(())
}

/// Translates a changeset for a database of this connection.
pub(crate) fn translate(db: &Connection, schema: &str, changeset: &[u8]) -> Result<Translated> {
    let rows = schema_rows(db, schema)?;
    // A schema that cannot be parsed is treated as having no virtual tables.
    let schema = Schema::from_rows(rows, Encoding::Utf8).unwrap_or_default();
    translate::translate(&schema, changeset)
}

fn schema_rows(db: &Connection, schema: &str) -> rusqlite::Result<Vec<SchemaRow>> {
    let sql = sql!(
        "SELECT rowid, type, name, tbl_name, ifnull(rootpage, 0), sql FROM {}.sqlite_master WHERE type = 'table'",
        quote_identifier(schema)
    );
    let mut rows = db.prepare(&sql)?;
    let rows = rows.query_map((), |row| {
        Ok(SchemaRow {
            rowid: row.get(0)?,
            kind: row.get(1)?,
            name: row.get::<_, String>(2)?.into(),
            table_name: row.get::<_, String>(3)?.into(),
            root: row.get(4)?,
            sql: row.get(5)?,
        })
    })?;
    rows.collect()
}

/// Virtual tables whose shadow rows are applied one by one.
pub(crate) struct RawIndexes<'c> {
    db: &'c Connection,
    schema: &'c str,
    indexes: Vec<RawIndex<'c>>,
}

struct RawIndex<'c> {
    raw: &'c ShadowChanges,
    /// True if the index covers every row of its content table, so that it can be rebuilt.
    complete: bool,
    /// False if an FTS3 or FTS4 index already failed its integrity check before the changes.
    checked: bool,
}

impl<'c> RawIndexes<'c> {
    /// Records the state of the indexes. Must be called before any change is applied.
    pub(crate) fn before(
        db: &'c Connection,
        schema: &'c str,
        translated: &'c Translated,
    ) -> RawIndexes<'c> {
        let index = |raw: &'c ShadowChanges| {
            // Only for these modules, note a failure of the check that the changes have not caused.
            let compared = matches!(raw.module.as_str(), "fts3" | "fts4");
            let complete = raw.content.is_some() && is_complete(db, schema, raw);
            RawIndex {
                raw,
                complete,
                checked: !compared || passes_integrity_check(db, schema, raw),
            }
        };
        RawIndexes {
            db,
            schema,
            indexes: translated.raw.iter().map(index).collect(),
        }
    }

    /// Removes the conflicts in shadow tables, and returns the virtual tables that they belong to.
    pub(crate) fn torn(&self, conflicts: &mut Vec<Conflict>) -> BTreeSet<&'c str> {
        let mut torn = BTreeSet::new();
        for RawIndex { raw, .. } in &self.indexes {
            let before = conflicts.len();
            conflicts.retain(|conflict| !raw.storage.iter().any(|name| *name == conflict.table));
            if conflicts.len() < before {
                torn.insert(raw.table.as_str());
            }
        }
        torn
    }

    /// Rebuilds inconsistent indexes, and returns a conflict for each that cannot be rebuilt. If
    /// the changes are rolled back anyway, only collects the conflicts.
    pub(crate) fn repair(&self, torn: &BTreeSet<&str>, rolled_back: bool) -> Result<Vec<Conflict>> {
        let mut refused = Vec::new();
        for index in &self.indexes {
            let raw = index.raw;
            // `is_renumbered` means that the index refers to rowids which the changeset does not
            // carry.
            let needs_rebuild = torn.contains(raw.table.as_str())
                || raw.is_renumbered
                || (!rolled_back
                    && index.checked
                    && !passes_integrity_check(self.db, self.schema, raw));
            if !needs_rebuild {
                continue;
            }
            // A rebuild indexes every row of the content table, so it would change an index that
            // has only some of them, or has no such table.
            if !index.complete {
                let reason = if !raw.is_renumbered {
                    "its content was changed here too, and can't be merged with that of a changeset"
                } else if raw.content.is_none() {
                    "its module relies on rowids that are not in a changeset; merge the branch instead"
                } else {
                    "it indexes some of the rows of a table whose rowids are not in a changeset"
                };
                refused.push(Conflict::of_virtual_table(&raw.table, reason));
            } else if !rolled_back {
                rebuild(self.db, self.schema, &raw.table)?;
            }
        }
        Ok(refused)
    }
}

/// Returns true unless an external-content index is known to differ from its table's set of rows.
fn is_complete(db: &Connection, schema: &str, raw: &ShadowChanges) -> bool {
    let Some((content, rowid)) = &raw.content else {
        return false;
    };
    // The shadow table `_docsize` has a row for each indexed document.
    let id = if raw.module == "fts5" { "id" } else { "docid" };
    let sizes = sql!(
        "{}.{}",
        quote_identifier(schema),
        quote_identifier(&format!("{}_docsize", raw.table))
    );
    let content = sql!("{}.{}", quote_identifier(schema), quote_identifier(content));
    let rowid = quote_identifier(rowid);
    let sql = sql!(
        "SELECT (SELECT count(*) FROM {sizes}) = (SELECT count(*) FROM {content}) AND NOT EXISTS \
         (SELECT 1 FROM {sizes} WHERE {id} NOT IN (SELECT {rowid} FROM {content}))"
    );
    // The query fails for a view without a rowid, or an index without a docsize table. No
    // difference is known then, so the index counts as complete.
    db.query_row(&sql, (), |row| row.get(0)).unwrap_or(true)
}

/// Runs the module's integrity check. Returns true if the module is not loaded.
fn passes_integrity_check(db: &Connection, schema: &str, raw: &ShadowChanges) -> bool {
    let quoted = quote_identifier(schema);
    let name = quote_identifier(&raw.table);
    if db.prepare(&sql!("SELECT 1 FROM {quoted}.{name}")).is_err() {
        return true;
    }
    match raw.module.as_str() {
        "rtree" | "rtree_i32" | "geopoly" => {
            let checked = db.query_row("SELECT rtreecheck(?1, ?2)", [schema, &raw.table], |row| {
                row.get::<_, String>(0)
            });
            checked.is_ok_and(|report| report == "ok")
        }
        _ => db
            .execute_batch(&sql!(
                "INSERT INTO {quoted}.{name}({name}) VALUES ('integrity-check')"
            ))
            .is_ok(),
    }
}
