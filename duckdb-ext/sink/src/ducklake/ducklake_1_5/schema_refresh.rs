//! Forces DuckLake to reload a lake's schema by creating a new schema version.
//!
//! DuckLake 1.5.5 caches each schema version per process, including the names of the inlined data
//! tables. A flush drops outdated inlined data tables without changing the version. Transactions
//! from before and after the flush then share one cache entry (design note 024):
//!
//! ```text
//!   an open transaction caches   data_1_5, data_1_7
//!   a flush drops                data_1_5
//!   the open one reloads         data_1_5, data_1_7   later ones: "data_1_5 does not exist"
//!   or a later one reloads       data_1_7             the open one misses rows
//! ```
//!
//! A new version separates them. We create it by a direct catalog write if possible, and otherwise
//! by setting a table's comment to its current value. This happens:
//!
//! - in a flush that will drop tables, and again after it, since the drop commits separately;
//! - after tables change, since maintenance loads exactly the versions that changed tables;
//! - when a statement finds a stale entry anyway, for example after another client's flush. The
//!   batch is then retried.

use std::collections::HashSet;

use maniac_base::Version;

use crate::SchemaPin;
use crate::ducklake::connection::LakeConnection;
use crate::ducklake::watermark;
use maniac_model::error::{DatabaseCause, Error, Result};
use maniac_model::schema::STATE_TABLE;
use maniac_model::sql::{ident, literal, literals, sql};

/// Returns true if a statement failed because a table of inlined rows or deletions is missing.
pub fn was_stale(lake: &LakeConnection, error: &Error) -> bool {
    lake.faults.drops_read_tables && is_stale(error)
}

fn is_stale(error: &Error) -> bool {
    error.database_cause() == Some(&DatabaseCause::MissingInlinedTable)
}

/// Creates a new schema version with no other change. `version` is the applied version.
pub fn refresh_schema(lake: &mut LakeConnection, version: Version) -> Result<()> {
    lake.direct.invalidate();
    if !lake.faults.drops_read_tables {
        return Ok(());
    }
    let description = format!("schema version renewed at version {version}");
    if refresh_directly(lake, &description, version) {
        return Ok(());
    }
    let mut refresh = || {
        lake.transaction(|lake| {
            lake.check_owner()?;
            touch_schema(lake)?;
            lake.set_commit_message(&description, Some(version))
        })
    };
    SchemaPin::retry(&mut refresh)?;
    if lake.applied.has_other_writers() {
        lake.direct.back_off();
    }
    lake.applied.renewed();
    Ok(())
}

/// Tries a direct catalog write, which requires that the newest snapshot is this applier's.
fn refresh_directly(lake: &mut LakeConnection, description: &str, version: Version) -> bool {
    let ((message, extra), last) = (lake.commit_labels(description, Some(version)), lake.applied.last());
    // Only the snapshot ids of batches are tracked. Others are recognized by their `extra_info`.
    let Some(base) = last.or_else(|| watermark::newest_with_extra_info(&lake.connection, &extra)) else { return false };
    let renewed = lake.transaction(|lake| lake.direct.renew(&lake.connection, base, &message, &extra));
    match renewed {
        Ok(true) if last.is_some() => lake.applied.added(base),
        Ok(_) => {}
        // Either another client committed first, or the outcome of this commit is unknown.
        Err(ref error) => {
            tracing::debug!(kind = ?error.kind(), "direct schema refresh failed; falling back to DuckLake");
            lake.applied.invalidate_snapshot();
        }
    }
    matches!(renewed, Ok(true))
}

/// Makes the current transaction increment the schema version.
pub fn touch_schema(lake: &LakeConnection) -> Result<()> {
    // The state table has no comment, so this statement changes nothing.
    let table = lake.connection.target.table(STATE_TABLE);
    lake.connection.session.run(&sql!("COMMENT ON TABLE {table} IS NULL"))?;
    Ok(())
}

/// Returns the tables with more than one inlined data table. A flush drops the outdated ones.
pub fn altered(lake: &LakeConnection) -> Result<HashSet<String>> {
    let (session, target) = (&lake.connection.session, &lake.connection.target);
    if !lake.faults.drops_read_tables {
        return Ok(HashSet::new());
    }
    let catalog = target.metadata();
    let names = session.query(&sql!(
        "SELECT t.table_name FROM {catalog}.ducklake_table AS t JOIN {catalog}.ducklake_schema AS s USING (schema_id) \
         JOIN {catalog}.ducklake_inlined_data_tables AS i USING (table_id) \
         WHERE t.end_snapshot IS NULL AND lower(s.schema_name) = lower({}) GROUP BY t.table_name HAVING count(*) > 1",
        literal(&target.schema)
    ))?;
    Ok(names.into_iter().flatten().flatten().collect())
}

/// Returns true if flushing `tables` may drop outdated inlined data tables: their own, or empty
/// ones of any table.
pub fn flush_drops(lake: &LakeConnection, tables: &[String]) -> Result<bool> {
    if !lake.faults.drops_read_tables {
        return Ok(false);
    }
    let (session, target) = (&lake.connection.session, &lake.connection.target);
    let catalog = target.metadata();
    let superseded = session.query(&sql!(
        "SELECT holder, (table_id IN (SELECT table_id FROM {catalog}.ducklake_table AS t \
         JOIN {catalog}.ducklake_schema AS s USING (schema_id) WHERE t.end_snapshot IS NULL AND t.table_name IN ({}) \
         AND lower(s.schema_name) = lower({})))::VARCHAR FROM (SELECT table_id, table_name AS holder, \
         schema_version < max(schema_version) OVER (PARTITION BY table_id) AS old \
         FROM {catalog}.ducklake_inlined_data_tables) WHERE old",
        literals(tables),
        literal(&target.schema)
    ))?;
    if superseded.iter().any(|row| row.last().is_some_and(|own| own.as_deref() == Some("true"))) {
        return Ok(true);
    }
    for data_table in superseded.iter().filter_map(|row| row.first()?.as_ref()) {
        let first = sql!("SELECT 'a row' FROM {catalog}.{} LIMIT 1", ident(data_table));
        if session.value(&first)?.is_none() {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_words_of_three_catalogs() {
        let error = |message: &str| maniac_host::database_error(message, "SELECT");
        for message in [
            "Catalog Error: Failed to read inlined data from DuckLake: Table with name ducklake_inlined_data_1_5 does not exist!",
            "ERROR:  relation \"public.ducklake_inlined_delete_3\" does not exist",
            "no such table: ducklake_inlined_data_1_5",
        ] {
            assert!(is_stale(&error(message)), "{message}");
        }
        assert!(!is_stale(&error("Catalog Error: Table with name t does not exist!")));
        assert!(!is_stale(&Error::source("ducklake_inlined_data_1_5 does not exist")));
    }
}
