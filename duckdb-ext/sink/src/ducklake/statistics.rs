//! Keeps the statistics in a lake's catalog true and small, so that an old lake plans its queries
//! as well and as fast as a new one (docs/design/lakes.md#statistics).
//!
//! That includes deleting the statistics of superseded files, which only earlier snapshots have.

use maniac_base::Version;
use maniac_duckdb_host::Row;
use maniac_model::error::Result;
use maniac_model::schema::STATE_TABLE;
use maniac_model::sql::{literal, sql};

use super::connection::LakeConnection;
use super::files::own_tables;
use super::metadata::MetadataWriter;
use crate::Connection;

/// Reading a file of up to this size costs little more than finding out that it can be skipped.
const SMALL_FILE_BYTES: u64 = 1 << 20;
/// The planner's row count may exceed the true one by this share, and by this many rows.
const TOLERATED_SHARE: f64 = 0.5;
const TOLERATED_ROWS: u64 = 100;

/// Deletes the column statistics of the small files that only earlier snapshots have.
pub(crate) fn delete_those_of_superseded_files(connection: &Connection) -> Result<()> {
    let catalog = connection.target.metadata();
    let files = sql!(
        "SELECT data_file_id FROM {catalog}.ducklake_data_file SEMI JOIN {} USING (table_id) \
         WHERE end_snapshot IS NOT NULL AND file_size_bytes <= {SMALL_FILE_BYTES}",
        own_tables(&connection.target)
    );
    MetadataWriter::open(&connection.session, &catalog)?.delete_file_stats(&files)
}

/// Corrects the planner's row counts that are far too high. `version` is the applied version.
pub(crate) fn correct_row_counts(lake: &mut LakeConnection, version: Version) -> Result<()> {
    let connection = &lake.connection;
    let catalog = connection.target.metadata();
    // The state table is left out: no query joins it, and the commit below would always inflate its
    // count again.
    let inflated = connection.session.query(&sql!(
        "WITH live AS (SELECT data.table_id, sum(record_count - ifnull(delete_count, 0)) AS rows \
           FROM {catalog}.ducklake_data_file AS data \
           LEFT JOIN (FROM {catalog}.ducklake_delete_file WHERE end_snapshot IS NULL) USING (data_file_id) \
           WHERE data.end_snapshot IS NULL GROUP BY ALL) \
         SELECT table_id::VARCHAR, ifnull(rows, 0)::VARCHAR \
         FROM {catalog}.ducklake_table_stats JOIN {} USING (table_id) LEFT JOIN live USING (table_id) \
         WHERE record_count > ifnull(rows, 0) * (1 + {TOLERATED_SHARE}) + {TOLERATED_ROWS} AND table_name <> {}",
        own_tables(&connection.target),
        literal(STATE_TABLE)
    ))?;
    if inflated.is_empty() {
        return Ok(());
    }
    let writer = MetadataWriter::open(&connection.session, &catalog)?;
    for mut row in inflated.into_iter().map(Row::from) {
        let table = row.get()?;
        let rows = row.get()?;
        writer.set_row_count(table, rows)?;
    }

    // Every process caches the counts until a commit adds a file, and our next batch would write
    // the cached ones back. Rewriting the state row adds a file.
    let state = connection.target.table(STATE_TABLE);
    lake.transaction("row counts corrected", Some(version), |connection| {
        // The commit need not look for new files of any other metadata table.
        connection.with_continuity(|continuity| continuity.files().writes_only(STATE_TABLE));
        connection
            .session
            .run(&sql!("UPDATE {state} SET owner = owner"))?;
        Ok(())
    })
}
