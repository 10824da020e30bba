//! Reads from a lake's snapshots which tables may have wrong rows.
//!
//! The lake's catalog records the author and the changed tables of each snapshot, and mirrors sign
//! theirs as [`AUTHOR`].

use std::collections::HashSet;

use maniac_duckdb_host::Session;
use maniac_model::error::Result;
use maniac_model::sql::{Name, Sql, literal, sql};
use maniac_sink::{AUTHOR, Lake, top_level_schemas};

/// The kinds of change that add or remove rows, as a regular expression.
const ROW_CHANGES: &str = "inserted_into_table|deleted_from_table|inlined_insert|inlined_delete";

/// Returns these tables of the mirror's schema:
///
/// - those that another client has created, or whose rows it has changed;
/// - the sorted ones that an earlier release has merged with DuckLake's function, after which it
///   may have deleted the wrong rows (docs/design/lakes.md#maintenance).
pub(crate) fn suspect_tables(session: &Session, lake: Lake<'_>) -> Result<HashSet<Name>> {
    let catalog = lake.metadata();
    let schemas = top_level_schemas(&catalog);
    let schema = literal(&lake.schema);
    let is_written_by_client = is_changed(ROW_CHANGES, "NOT is_own");
    let is_merged_by_mirror = is_changed("merge_adjacent", "is_own");
    let names = session.query(&sql!(
        "WITH snapshots AS MATERIALIZED (SELECT snapshot_id, changes_made, author IS NOT DISTINCT FROM '{AUTHOR}' AS is_own \
           FROM {catalog}.ducklake_snapshot_changes WHERE NOT is_own OR contains(changes_made, 'merge_adjacent')) \
         SELECT table_name FROM {catalog}.ducklake_table AS t JOIN {schemas} AS s USING (schema_id) \
         WHERE t.end_snapshot IS NULL AND lower(schema_name) = lower({schema}) \
           AND (t.begin_snapshot IN (SELECT snapshot_id FROM snapshots WHERE NOT is_own) OR {is_written_by_client} \
             OR ({is_merged_by_mirror} AND table_id IN (SELECT table_id FROM {catalog}.ducklake_sort_info)))"
    ))?;
    Ok(names
        .into_iter()
        .flatten()
        .flatten()
        .map(Name::from)
        .collect())
}

/// Returns the predicate that one of the `snapshots` that meet `condition` has changed `table_id`
/// in one of these ways.
fn is_changed(kinds: &'static str, condition: &'static str) -> Sql {
    sql!(
        "table_id::VARCHAR IN (SELECT unnest(regexp_extract_all(changes_made, '(?:{kinds}):([0-9]+)', 1)) \
         FROM snapshots WHERE {condition})"
    )
}
