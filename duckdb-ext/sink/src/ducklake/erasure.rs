//! Removes the deleted rows and dropped columns of a mirror from its lake's files.
//!
//! ```text
//!   check      no other client's snapshot keeps the old files
//!   rewrite    each file that has such values
//!   expire     the snapshots before that, and let maintenance delete their files
//!   verify     the catalog lists none of them any more
//!   vacuum     the catalog, which had their statistics
//! ```

use std::collections::{BTreeSet, HashSet};

use maniac_base::{Kind, Version};
use maniac_duckdb_host::Row;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{Pairs, Tables};
use maniac_model::sql::{Joined, Sql, literal, sql};

use super::compaction::dirty_files;
use super::connection::LakeConnection;
use super::file_size::FileSizes;
use super::files::{current_files, own_tables};
use super::maintenance::{EXPIRED_TOGETHER, describe_table};
use super::metadata::MetadataWriter;
pub use super::vacuum::{can_vacuum, vacuum_catalog};
use crate::lake_snapshots::{current_snapshot, history, own_snapshot_filter};
use crate::{Connection, Target, state};

/// Returns a relation of all data files that the tables of the mirror's schema have ever had.
fn all_files(target: &Target) -> Sql {
    let catalog = target.metadata();
    sql!(
        "(FROM {catalog}.ducklake_data_file WHERE table_id IN \
         (SELECT table_id FROM {catalog}.ducklake_table WHERE schema_id = {}))",
        target.schema_id()
    )
}

/// Returns the ids of the snapshots before `before` that have a file of the mirror, and satisfy
/// `condition`. A snapshot is one of the whole lake, whichever client has committed it.
fn snapshots(connection: &Connection, before: i64, condition: &Sql) -> Result<Vec<i64>> {
    let target = &connection.target;
    let rows = connection.session.query(&sql!(
        "SELECT snapshot_id::VARCHAR FROM {} WHERE snapshot_id < {before} AND {condition} \
         AND snapshot_id >= (SELECT min(begin_snapshot) FROM {})",
        history(target),
        all_files(target)
    ))?;
    rows.into_iter().map(|row| Row::from(row).get()).collect()
}

/// Fails if the erasure would have to expire snapshots of other clients or mirrors.
///
/// # Errors
/// Returns an input error that names the way out, or the error of a query.
pub fn check_foreign_snapshots(connection: &Connection) -> Result<()> {
    let Connection { target, branch, .. } = connection;
    let is_own = own_snapshot_filter(target, branch, "TRY_CAST(commit_extra_info AS JSON)");
    let foreign = snapshots(connection, i64::MAX, &sql!("({is_own}) IS NOT TRUE"))?;
    if foreign.is_empty() {
        return Ok(());
    }
    Err(Error::input(format!(
        "other clients or mirrors have made {} of the snapshots of {}, which have this mirror's old files too: add \
         all_snapshots := true, which ends the time travel of the whole lake",
        foreign.len(),
        target.catalog
    )))
}

/// Rewrites the files that have deleted rows or dropped columns, in all tables of the schema.
/// Returns their number, and the first snapshot without them. `version` is the applied version.
pub(super) fn rewrite(
    lake: &mut LakeConnection,
    tables: &Tables,
    version: Version,
) -> Result<(u64, i64)> {
    state::check_owner(&lake.connection)?;
    let Connection {
        session, target, ..
    } = &lake.connection;
    let with_dropped_columns = files_with_dropped_columns(&lake.connection)?;
    let described = Vec::from_iter(tables.iter().map(|table| &**table));
    let files = current_files(session, target, &described, &Pairs::default())?;
    let sizes = FileSizes::read(&lake.connection)?;

    let mut count = 0;
    for (name, mut files) in files {
        for file in &mut files {
            if with_dropped_columns.contains(&file.id) {
                // The plan below takes each file that has a deleted row.
                file.deleted = file.deleted.max(1);
            }
        }
        let table = tables.iter().find(|table| table.name == name);
        let compacted = describe_table(&name, table.map(|table| &**table), None, sizes.of(&name));
        for compaction in dirty_files(&files, 0.0, compacted.file_bytes) {
            compacted.compact(lake, &compaction, version)?;
            count += compaction.files();
        }
    }

    // The bounds of a whole table may be deleted values, which no rewrite narrows.
    let Connection {
        session, target, ..
    } = &lake.connection;
    let ids = session.query(&sql!(
        "SELECT table_id::VARCHAR FROM {}",
        own_tables(target)
    ))?;
    let ids: Result<Vec<i64>> = ids.into_iter().map(|row| Row::from(row).get()).collect();
    MetadataWriter::open(session, &target.metadata())?.delete_column_stats(&ids?)?;
    Ok((count, current_snapshot(session, target)?))
}

/// Returns the ids of the current files that were written before a column of their table was
/// dropped. A renamed column keeps its id.
///
/// Expiry may remove the catalog's row of a dropped column, but a file's statistics still name it.
fn files_with_dropped_columns(connection: &Connection) -> Result<HashSet<i64>> {
    let catalog = connection.target.metadata();
    let rows = connection.session.query(&sql!(
        "SELECT DISTINCT data_file_id::VARCHAR FROM {catalog}.ducklake_file_column_stats \
         SEMI JOIN {} USING (table_id) \
         ANTI JOIN (FROM {catalog}.ducklake_column WHERE end_snapshot IS NULL) USING (table_id, column_id)",
        own_tables(&connection.target)
    ))?;
    rows.into_iter().map(|row| Row::from(row).get()).collect()
}

/// Expires the snapshots before `before` that have files of the mirror, except those `in_use`.
/// Returns their number.
pub(super) fn expire(connection: &Connection, before: i64, in_use: &BTreeSet<i64>) -> Result<u64> {
    let Connection {
        session,
        target,
        locators,
        ..
    } = connection;
    let mut expired = snapshots(connection, before, &Sql::new("true"))?;
    expired.retain(|id| !in_use.contains(id));
    // The snapshots prove that no other client has touched an indexed table, so they are examined
    // before they expire.
    locators.lake.validate(session, target)?;
    for part in expired.chunks(EXPIRED_TOGETHER) {
        state::check_owner(connection)?;
        let _bulk = session.activity().bulk_work();
        session.query(&sql!(
            "SELECT snapshot_id::VARCHAR FROM ducklake_expire_snapshots({}, versions => [{}])",
            literal(&target.catalog),
            part.iter().joined(", ")
        ))?;
    }
    Ok(expired.len() as u64)
}

/// Fails if the lake still has a file of the mirror that the snapshot `first_clean` lacks.
///
/// # Errors
/// Returns `Busy` in that case, or the error of the query.
pub fn verify(connection: &Connection, first_clean: i64) -> Result<()> {
    let target = &connection.target;
    let old_files = sql!("{} WHERE end_snapshot <= {first_clean}", all_files(target));
    match connection.session.count(&old_files)? {
        0 => Ok(()),
        count => Err(Error::with_kind(
            Kind::Busy,
            format!(
                "{} is not erased yet, because a query or another client still uses a snapshot with {count} of its \
                 old files: call maniac_erase again",
                target.display_name()
            ),
        )),
    }
}
