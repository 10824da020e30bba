//! Keeps the files that published Iceberg snapshots need from being deleted.
//!
//! DuckLake deletes a file some time after it was scheduled for deletion. To hold a pinned file,
//! its time in that schedule is set to the far future. The [`FilePins`] of all mirrors are in one
//! table in the lake's catalog, because any mirror's `clean` step deletes files of the whole lake.

use maniac_duckdb_host::{Session, columns};
use maniac_model::error::Result;
use maniac_model::sql::{Sql, sql};

use super::metadata::MetadataWriter;
use crate::Target;

/// The time of deletion of a held file.
const NEVER: &str = "TIMESTAMPTZ '9999-01-01 00:00:00+00'";

/// The pins in a lake's catalog. Methods fail if DuckDB rejects a statement.
///
/// A *file pin* is a row which says that a mirror's Iceberg metadata refers to a file, and so keeps
/// that file from being deleted. An *own* file (`is_own = 1`) is one that Maniac wrote for Iceberg,
/// and that DuckLake does not know. A pin names an own file by its path relative to the lake's data
/// path, and a file of the lake by its base name.
pub struct FilePins<'p> {
    /// The session on which statements run.
    pub session: &'p Session,
    /// The database that holds the catalog's tables.
    pub catalog: &'p Sql,
}

impl FilePins<'_> {
    /// The name of the table of pins. docs/format.md describes its columns.
    pub const TABLE: &'static str = "maniac_iceberg_files";

    /// Returns the database that holds a lake's catalog, if that has a table of pins.
    pub fn find(session: &Session, target: &Target) -> Option<Sql> {
        let location = target.location.as_ref()?;
        let has_pins = columns(
            session,
            &location.catalog,
            &location.schema,
            FilePins::TABLE,
        )
        .is_some();
        has_pins.then(|| location.prefix())
    }

    fn table(&self) -> Sql {
        sql!("{}.{}", self.catalog, FilePins::TABLE)
    }

    /// Creates the table if it does not exist.
    ///
    /// # Errors
    /// Fails if the catalog cannot be written.
    pub fn create(&self) -> Result<()> {
        let columns = "schema_id BIGINT, table_name VARCHAR, path VARCHAR, is_own BIGINT, last_sequence BIGINT, \
                       manifest VARCHAR";
        self.session.run(&sql!(
            "CREATE TABLE IF NOT EXISTS {} ({columns})",
            self.table()
        ))?;
        Ok(())
    }

    /// Returns a predicate that is true if the column `schema_id` names a dropped schema.
    pub fn is_dropped(&self) -> Sql {
        sql!(
            "schema_id NOT IN (SELECT schema_id FROM {}.ducklake_schema WHERE end_snapshot IS NULL)",
            self.catalog
        )
    }

    /// Removes the pins that match `condition`, and schedules their own files for deletion.
    ///
    /// # Errors
    /// Fails if the catalog has an unknown format, or cannot be written.
    pub fn release(&self, condition: &Sql) -> Result<()> {
        let pins = self.table();
        self.schedule_deletion(&sql!(
            "SELECT path FROM {pins} WHERE is_own = 1 AND {condition}"
        ))?;
        self.session
            .run(&sql!("DELETE FROM {pins} WHERE {condition}"))?;
        Ok(())
    }

    /// Schedules own files for deletion. `files` is a query with the column `path`.
    ///
    /// # Errors
    /// Fails if the catalog has an unknown format, or cannot be written.
    pub fn schedule_deletion(&self, files: &Sql) -> Result<()> {
        MetadataWriter::open(self.session, self.catalog)?.schedule_deletion(files)
    }

    /// Holds the scheduled files that are pinned, and restarts the grace period of held files that
    /// are no longer pinned.
    ///
    /// # Errors
    /// Fails if the catalog has an unknown format, or cannot be read or written.
    pub fn hold(&self) -> Result<()> {
        let pins = self.table();
        // No mirror is left to release the pins of a dropped schema, so they are released here.
        let orphaned_pin = self.session.value(&sql!(
            "SELECT path FROM {pins} WHERE {} LIMIT 1",
            self.is_dropped()
        ))?;
        if orphaned_pin.is_some() {
            self.release(&self.is_dropped())?;
        }

        let is_pinned = sql!(
            "(path IN (SELECT path FROM {pins} WHERE is_own = 1) \
             OR parse_filename(path) IN (SELECT path FROM {pins} WHERE is_own = 0))"
        );
        // Only the entries that are pinned but not held, or held but not pinned, need a new time.
        let is_wrong = sql!("{is_pinned} <> (schedule_start::TIMESTAMPTZ = {NEVER})");
        let time = sql!("CASE WHEN {is_pinned} THEN {NEVER} ELSE now() END");
        MetadataWriter::open(self.session, self.catalog)?.reschedule_deletions(&is_wrong, &time)
    }
}
