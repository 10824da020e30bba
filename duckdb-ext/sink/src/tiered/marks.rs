//! Tracks changes to a [`MergedTable`](crate::tiered::MergedTable) whose key is not its rowid.
//!
//! Such a table is tiered by time, so a key does not determine its row's tier. The hot table holds
//! all rows outside the lake's ranges, and all rows changed after the lake's version. The delta,
//! which the parameter `marks` names, holds only *marks*: changed keys, with the batch's version in
//! the `GONE` column. A mark hides the lake's row and prevents eviction of the hot row. That
//! requires plain keys.

use maniac_base::Version;

use crate::Connection;
use crate::delta::{self, GONE};
use crate::netting::{Net, NetTable};
use crate::plain_keys::changes_plain_keys;
use crate::upsert::{self, Outcome};
use maniac_model::error::Result;
use maniac_model::schema::{ColumnType, MirrorTable};
use maniac_model::sql::{Joined, Sql, ident, sql};

pub(crate) fn create(connection: &Connection, table: &MirrorTable, marks: &str) -> Result<()> {
    delta::create_with(connection, table, marks, ColumnType::BigInt)
}

/// Applies the changes of a batch that ends with version `at`.
pub(crate) fn write(
    connection: &Connection,
    hot: &MirrorTable,
    marks: &str,
    changes: &NetTable,
    at: Version,
) -> Result<Outcome> {
    // A patch (a partial row) remains only if the applier did not find its full row in the source.
    if changes.has_patches() {
        return Ok(Outcome::Diverged);
    }
    // If two source keys could be equal in the mirror's types, a mark might hide the wrong row.
    if !changes_plain_keys(hot, changes) {
        return Ok(Outcome::Clashed);
    }

    // Mark every changed key with the batch's version.
    delta::add_keys(
        connection,
        hot,
        marks,
        &changes.keys(|_| true),
        delta::KeyRow::Mark(at),
        None,
    )?;

    // The number of deleted rows is not checked, because some rows exist only in the lake. With
    // `Search::Statistics`, a few keys become an IN list, by which DuckDB can skip row groups.
    let existing_keys = changes.keys(Net::was_there);
    upsert::delete_by(connection, hot, upsert::Search::Statistics, &existing_keys)?;
    // `mapped` is a relation with the new rows of a table that has a mapping.
    match &changes.mapped {
        Some(rows) => {
            connection.session.run(&sql!(
                "INSERT INTO {} FROM {rows}",
                connection.target.table(&hot.name)
            ))?;
        }
        None => upsert::append(connection, hot, changes.rows())?,
    }
    Ok(Outcome::Applied)
}

/// Removes the marks up to `version`. Recreates the table, because DELETE would not free space.
pub(crate) fn forget_up_to(
    Connection {
        session, target, ..
    }: &Connection,
    marks: &str,
    version: Version,
) -> Result<()> {
    let marks = target.table(marks);
    session.run(&sql!(
        "CREATE OR REPLACE TABLE {marks} AS FROM {marks} WHERE {GONE} > {version}"
    ))?;
    Ok(())
}

/// Deletes the hot rows that meet a condition and have no mark.
pub(crate) fn evict(
    Connection {
        session,
        target,
        locators,
        ..
    }: &Connection,
    hot: &MirrorTable,
    marks: &str,
    old: &Sql,
) -> Result<()> {
    let same_key = hot
        .key_columns()
        .map(|column| sql!("m.{0} = t.{0}", ident(&column.name)));
    let evicted = session.run(&sql!(
        "DELETE FROM {} AS t WHERE {old} AND NOT EXISTS (FROM {} AS m WHERE {})",
        target.table(&hot.name),
        target.table(marks),
        same_key.joined(" AND ")
    ))?;
    if evicted > 0 {
        // The cached index from keys to rowids still has the evicted rows.
        locators.forget(&hot.name);
    }
    Ok(())
}
