//! Reads from a lake's snapshots which tables its other clients have written.
//!
//! A lake is a DuckLake. Its catalog records the author and the changed tables of each snapshot,
//! and mirrors sign theirs as `AUTHOR`.

use std::collections::HashSet;

use maniac_model::error::Result;
use maniac_model::sql::{literal, sql};
use maniac_sink::{AUTHOR, Connection};

/// Returns the tables of the mirror's schema that a snapshot of another author has created, or
/// whose rows it has changed. A reloaded table has a new id, so it is not returned again.
pub(crate) fn by_clients(
    Connection {
        session, target, ..
    }: &Connection,
) -> Result<HashSet<String>> {
    let catalog = target.metadata();
    let schema = literal(&target.schema);
    let names = session.query(&sql!(
        "WITH others AS MATERIALIZED (SELECT snapshot_id, changes_made FROM {catalog}.ducklake_snapshot_changes \
           WHERE author IS DISTINCT FROM '{AUTHOR}') \
         SELECT table_name FROM {catalog}.ducklake_table AS t JOIN {catalog}.ducklake_schema AS s USING (schema_id) \
         WHERE t.end_snapshot IS NULL AND s.end_snapshot IS NULL AND lower(schema_name) = lower({schema}) \
           AND (t.begin_snapshot IN (SELECT snapshot_id FROM others) \
             OR table_id::VARCHAR IN (SELECT unnest(regexp_extract_all(changes_made, \
               '(?:inserted_into_table|deleted_from_table|inlined_insert|inlined_delete):([0-9]+)', 1)) FROM others))"
    ))?;
    Ok(names.into_iter().flatten().flatten().collect())
}
