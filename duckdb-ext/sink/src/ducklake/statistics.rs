//! Keeps the statistics in a lake's catalog true and small, so that an old lake plans its queries
//! as well and as fast as a new one (docs/design/lakes.md#statistics).
//!
//! That includes deleting the statistics of superseded files, which only earlier snapshots have.

use maniac_base::Version;
use maniac_duckdb_host::{Fault, Row, Session};
use maniac_model::error::Result;
use maniac_model::schema::STATE_TABLE;
use maniac_model::sql::{Sql, literal, sql};

use super::connection::LakeConnection;
use super::files::own_tables;
use super::metadata::MetadataWriter;
use crate::{Connection, Target};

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

/// Raises the row counts that are below the number of rows in their tables' files. DuckLake 2.0
/// subtracts the rows of each file that a commit drops, and fails fatally if the count is too low.
/// Mirrors of Maniac 0.1 have stored such counts.
///
/// The mirror's takeover follows. It adds a file, which makes DuckLake discard its cached counts.
pub(crate) fn raise_low_row_counts(session: &Session, target: &Target) -> Result<()> {
    correct_row_counts(session, target, &Sql::new("record_count < stored_rows"))?;
    Ok(())
}

/// Sets the row counts that match `is_wrong` to `stored_rows`, the number of rows in the table's
/// files, including deleted ones. Returns the number of corrected tables.
fn correct_row_counts(session: &Session, target: &Target, is_wrong: &Sql) -> Result<usize> {
    let catalog = target.metadata();
    let wrong_counts = session.query(&sql!(
        "WITH stored AS (SELECT table_id, sum(record_count) AS rows FROM {catalog}.ducklake_data_file \
           WHERE end_snapshot IS NULL GROUP BY ALL) \
         SELECT table_id::VARCHAR, stored_rows::VARCHAR FROM (SELECT *, ifnull(rows, 0) AS stored_rows \
           FROM {catalog}.ducklake_table_stats JOIN {} USING (table_id) LEFT JOIN stored USING (table_id)) \
         WHERE {is_wrong}",
        own_tables(target)
    ))?;
    let corrected = wrong_counts.len();
    for mut row in wrong_counts.into_iter().map(Row::from) {
        let table = row.get()?;
        let rows = row.get()?;
        MetadataWriter::open(session, &catalog)?.set_row_count(table, rows)?;
    }
    Ok(corrected)
}

/// Corrects the planner's row counts that are far too high. `version` is the applied version.
pub(crate) fn lower_inflated_row_counts(lake: &mut LakeConnection, version: Version) -> Result<()> {
    if !Fault::RowCountsOnlyGrow.is_present() {
        return Ok(());
    }
    let connection = &lake.connection;
    // The state table is left out: no query joins it, and the commit below would always inflate its
    // count again.
    let is_inflated = sql!(
        "record_count > stored_rows * (1 + {TOLERATED_SHARE}) + {TOLERATED_ROWS} AND table_name <> {}",
        literal(STATE_TABLE)
    );
    if correct_row_counts(&connection.session, &connection.target, &is_inflated)? == 0 {
        return Ok(());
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
