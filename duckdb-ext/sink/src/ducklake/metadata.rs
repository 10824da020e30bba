//! Owns all direct writes to DuckLake's metadata tables. Each method says why DuckLake's SQL cannot
//! do its work. The tables are those of the DuckLake specification. Its versions 1.0 and 1.1
//! agree on every table into which this module inserts, and on every column that it names.
//!
//! A mirror can also publish its tables as Iceberg metadata, whose files DuckLake's cleanup deletes
//! too.

use maniac_base::Kind;
use maniac_duckdb_host::{Release, Session};
use maniac_model::error::{Error, Result};
use maniac_model::sql::{Joined, Sql, literal, sql};

use super::sqlite_catalog;
use crate::CatalogLocation;

/// The author recorded in the mirror's snapshots.
pub const AUTHOR: &str = "maniac";

/// The table of the files that DuckLake's cleanup will delete.
const SCHEDULE: &str = "ducklake_files_scheduled_for_deletion";
/// Iceberg's files are scheduled under ids from here up to twice this. DuckLake's ids are smaller.
const FIRST_ICEBERG_ID: i64 = 1 << 61;
/// Added to the id under which a moved file's original is scheduled. After deleting a file,
/// DuckLake removes all scheduled deletions with that id, which could include that of the copy.
const MOVED_ID_OFFSET: i64 = 1 << 62;

/// A row of `ducklake_snapshot`.
#[derive(Clone, Copy, Default)]
pub(crate) struct Snapshot {
    pub id: i64,
    pub time_us: i64,
    pub schema_version: i64,
    pub next_catalog_id: i64,
    pub next_file_id: i64,
}

/// A version of the DuckLake specification whose tables the mirror knows.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Format {
    V1_0,
    V1_1,
}

impl Format {
    /// Reads the format of the catalog in a schema, and fails as [`Format::parse`] does.
    pub(crate) fn read(session: &Session, catalog: &Sql) -> Result<Format> {
        let version = session.value(&sql!(
            "SELECT value FROM {catalog}.ducklake_metadata WHERE key = 'version' AND scope IS NULL"
        ))?;
        Format::parse(version.as_deref())
    }

    /// Fails for a version that the mirror or the host's DuckLake cannot write. The latter happens
    /// if another client migrates the catalog while it is attached.
    pub(crate) fn parse(version: Option<&str>) -> Result<Format> {
        let message = match version {
            Some("1.0") => return Ok(Format::V1_0),
            Some("1.1") if Release::DUCKDB_2.is_reached() => return Ok(Format::V1_1),
            Some("1.1") => {
                "the lake's catalog has format 1.1, which this DuckDB cannot write: attach the \
                 mirror in DuckDB 2.0 or newer"
                    .to_owned()
            }
            _ => format!(
                "the lake's catalog has format {}, and this release of Maniac can write safely \
                 only to the formats 1.0 and 1.1: mirror into a new lake{}",
                version.unwrap_or("unknown"),
                if Release::DUCKDB_2.is_reached() {
                    ", whose ATTACH has the option DUCKLAKE_VERSION '1.1'"
                } else {
                    ""
                }
            ),
        };
        Err(Error::with_kind(Kind::NewerFormat, message))
    }

    /// Returns true if DuckDB 1.5 refuses to attach a lake of this format.
    pub(crate) fn needs_duckdb_2(self) -> bool {
        self == Format::V1_1
    }
}

/// Writes to a catalog whose format has just been checked.
pub(crate) struct MetadataWriter<'w> {
    session: &'w Session,
    catalog: Sql,
}

impl<'w> MetadataWriter<'w> {
    /// Checks the format. `catalog` is the qualified name of the schema that has the tables.
    pub(crate) fn open(session: &'w Session, catalog: &Sql) -> Result<MetadataWriter<'w>> {
        Format::read(session, catalog)?;
        Ok(MetadataWriter {
            session,
            catalog: catalog.clone(),
        })
    }

    /// Deletes the table-wide column statistics of tables. DuckLake creates them only at a table's
    /// first insert, and prunes files by their own statistics.
    ///
    /// DuckLake 1.5.5 applies these bounds to all snapshots, but narrows them in a rewrite (its
    /// issue 1377), and after a file without bounds. Queries then miss rows or return wrong values.
    pub(crate) fn delete_column_stats(&self, tables: &[i64]) -> Result<()> {
        let catalog = &self.catalog;
        let tables = tables.iter().joined(", ");
        self.run(&sql!(
            "DELETE FROM {catalog}.ducklake_table_column_stats WHERE table_id IN ({tables})"
        ))
    }

    /// Deletes the column statistics of the data files whose ids the query `files` returns. A
    /// query then reads those files instead of skipping them.
    ///
    /// DuckLake reads the statistics of all of a table's files, also of superseded ones, for each
    /// query with a filter. It deletes them only when the last snapshot with the file expires.
    pub(crate) fn delete_file_stats(&self, files: &Sql) -> Result<()> {
        let stats = sql!(
            "{}.ducklake_file_column_stats WHERE data_file_id IN ({files})",
            self.catalog
        );
        // A catalog in SQLite would take its write lock even for a deletion of no rows, so look for
        // rows first.
        if self.session.count(&stats)? == 0 {
            return Ok(());
        }
        self.run(&sql!("DELETE FROM {stats}"))
    }

    /// Sets the number of rows that the planner assumes for a table.
    ///
    /// DuckLake has no statement that counts them again.
    pub(crate) fn set_row_count(&self, table: i64, rows: i64) -> Result<()> {
        self.run(&sql!(
            "UPDATE {}.ducklake_table_stats SET record_count = {rows} WHERE table_id = {table}",
            self.catalog
        ))
    }

    /// Gives `ducklake_delete_file` in SQLite a row with a negative rowid, unless it has one. The
    /// row belongs to no table and never ends, so no query or maintenance of DuckLake selects it.
    ///
    /// DuckDB's scanner reads a table with such a row whole, instead of by a stale range of rowids.
    pub(crate) fn add_row_for_whole_scans(&self, location: &CatalogLocation) -> Result<()> {
        const FIND: &str = "SELECT rowid FROM ducklake_delete_file WHERE rowid = -1";
        // DuckDB passes on only statements that return rows.
        const INSERT: &str = "INSERT OR IGNORE INTO ducklake_delete_file(rowid, delete_file_id, \
            table_id, begin_snapshot, data_file_id, path, path_is_relative, format, delete_count, \
            file_size_bytes, footer_size) VALUES (-1, -1, -1, 0, -1, '', 1, 'parquet', 0, 0, 0) \
            RETURNING rowid";
        // The insert would take the catalog's write lock even if it adds nothing, so look first.
        if sqlite_catalog::ask(self.session, &location.catalog, FIND)?.is_empty() {
            sqlite_catalog::ask(self.session, &location.catalog, INSERT)?;
        }
        Ok(())
    }

    /// Removes an option of the schema whose id the query `schema` returns.
    ///
    /// DuckLake can set an option, but has no statement that unsets one.
    pub(crate) fn unset_option(&self, option: &'static str, schema: &Sql) -> Result<()> {
        self.run(&sql!(
            "DELETE FROM {}.ducklake_metadata WHERE key = '{option}' AND scope = 'schema' AND scope_id = {schema}",
            self.catalog
        ))
    }

    /// Moves tables to the schema whose id the query `schema` returns.
    ///
    /// DuckLake 1.5.5 can commit a new table into another schema (its issue 1248,
    /// docs/design/lakes.md#schema-pins), and has no statement that moves a table.
    pub(crate) fn move_tables(&self, tables: &[i64], schema: &Sql) -> Result<()> {
        let catalog = &self.catalog;
        let tables = tables.iter().joined(", ");
        self.run(&sql!(
            "UPDATE {catalog}.ducklake_table SET schema_id = {schema} WHERE end_snapshot IS NULL AND table_id IN ({tables})"
        ))
    }

    /// Gives a data file the path of its `copy`, if it still has `stored_path`, and schedules the
    /// `original` for deletion. Call it in a transaction.
    ///
    /// DuckLake cannot move a file. Adding the copy as a new file would lose its deletions and row
    /// ids, and earlier snapshots would still need the original.
    pub(crate) fn move_file(
        &self,
        id: i64,
        stored_path: &str,
        original: &Sql,
        copy: &Sql,
    ) -> Result<()> {
        let catalog = &self.catalog;
        let updated = self.session.run(&sql!(
            "UPDATE {catalog}.ducklake_data_file SET path = {copy}, path_is_relative = false \
             WHERE data_file_id = {id} AND path = {}",
            literal(stored_path)
        ))?;
        // The file no longer has the expected path, so its original must not be scheduled.
        if updated == 0 {
            return Ok(());
        }
        // The values are the id, the path, whether that is relative, and the start of the grace
        // period.
        self.run(&sql!(
            "INSERT INTO {catalog}.{SCHEDULE} VALUES ({}, {original}, false, now())",
            id + MOVED_ID_OFFSET
        ))
    }

    /// Removes missing data files from the newest snapshot. The caller must replace their table.
    ///
    /// DuckLake cannot read the rest of a table, or delete from it, while one file is missing.
    pub(crate) fn abandon_files(&self, files: &[i64]) -> Result<()> {
        let catalog = &self.catalog;
        let files = files.iter().joined(", ");
        let newest = sql!("(SELECT max(snapshot_id) FROM {catalog}.ducklake_snapshot)");
        self.run(&sql!(
            "UPDATE {catalog}.ducklake_data_file SET end_snapshot = {newest} WHERE data_file_id IN ({files})"
        ))
    }

    /// Schedules Iceberg's files for deletion. `files` is a query with the column `path`.
    ///
    /// DuckLake's cleanup is the only way to delete a file through DuckDB.
    pub(crate) fn schedule_deletion(&self, files: &Sql) -> Result<()> {
        // The id is random, within the range that is set aside for Iceberg's files.
        let id = sql!("{FIRST_ICEBERG_ID} + (hash(uuid()) % {FIRST_ICEBERG_ID})::BIGINT");
        self.run(&sql!(
            "INSERT INTO {}.{SCHEDULE} SELECT {id}, path, true, now() FROM ({files})",
            self.catalog
        ))
    }

    /// Sets the time of the scheduled deletions that match `condition`.
    ///
    /// DuckLake's cleanup cannot be asked to spare a file that an Iceberg snapshot needs.
    pub(crate) fn reschedule_deletions(&self, condition: &Sql, time: &Sql) -> Result<()> {
        // A catalog in SQLite would take its write lock even for an update of no rows, so look for
        // a row first.
        let first_match = self.session.value(&sql!(
            "SELECT path FROM {}.{SCHEDULE} WHERE {condition} LIMIT 1",
            self.catalog
        ))?;
        if first_match.is_none() {
            return Ok(());
        }
        self.run(&sql!(
            "UPDATE {}.{SCHEDULE} SET schedule_start = {time} WHERE {condition}",
            self.catalog
        ))
    }

    /// Rewrites the times of scheduled deletions in a SQLite catalog as ISO 8601 in UTC.
    ///
    /// DuckLake 1.5.5 compares them with that form as text, and would delete the files of running
    /// queries (findings/ducklake-sqlite-cleanup-ignores-time.sh).
    pub(crate) fn normalize_deletion_times(&self) -> Result<()> {
        // DuckLake writes local times with a space, whereas ISO 8601 has a `T` after the date.
        let is_local = Sql::new("schedule_start NOT LIKE '%T%'");
        let time = "strftime(make_timestamp(epoch_us(schedule_start::TIMESTAMPTZ)), '%Y-%m-%dT%H:%M:%S.%f+00')";
        self.reschedule_deletions(&is_local, &Sql::new(time))
    }

    /// Adds a snapshot that changes nothing. Call it in a transaction.
    ///
    /// After a failover the mirror must take one particular id, and skip the ids that processes
    /// have cached (docs/design/lakes.md#catalog-failures). DuckLake chooses all ids itself, and
    /// makes no snapshot for a transaction without changes.
    pub(crate) fn add_snapshot(
        &self,
        snapshot: Snapshot,
        message: &str,
        extra_info: &str,
    ) -> Result<()> {
        let Snapshot {
            id,
            schema_version,
            next_catalog_id,
            next_file_id,
            time_us,
        } = snapshot;
        let catalog = &self.catalog;
        self.run(&sql!(
            "INSERT INTO {catalog}.ducklake_snapshot \
             VALUES ({id}, make_timestamptz({time_us}), {schema_version}, {next_catalog_id}, {next_file_id})"
        ))?;
        // DuckLake needs a list of changes, so claim to have altered table 0, which never exists.
        self.run(&sql!(
            "INSERT INTO {catalog}.ducklake_snapshot_changes \
             VALUES ({id}, 'altered_table:0', '{AUTHOR}', {}, {})",
            literal(message),
            literal(extra_info)
        ))
    }

    fn run(&self, statement: &Sql) -> Result<()> {
        self.session.run(statement)?;
        Ok(())
    }
}
