//! Runs a compaction: one transaction deletes some rows and inserts them again. DuckLake removes
//! the files whose rows are all deleted.
//!
//! DuckLake's own functions for compaction are never called, because they renumber rows and misdate
//! later deletions (docs/design/lakes.md#maintenance).

use maniac_base::Version;
use maniac_duckdb_host::Fault;
use maniac_model::error::{Error, Result};
use maniac_model::sql::{Joined, Name, Sql, literals, sql};

use super::compaction::{Compaction, keys_of};
use super::connection::LakeConnection;
use crate::Connection;
use crate::tiered::DataFile;

/// The commit message of every compaction has this text between its table and its version.
pub(crate) const COMPACTED: &str = " compacted at version ";
const STAGING_TABLE: &str = "temp.main._maniac_compacted";

/// A table of the lake, with what a compaction must know of it.
pub(crate) struct CompactedTable<'t> {
    /// The name in the mirror.
    pub name: &'t str,
    /// The column of which [`DataFile::keys`] are the bounds.
    pub key: Option<Sql>,
    /// The columns by which the new files are sorted. DuckLake itself applies a mapping's order.
    pub order: Vec<Sql>,
    /// The size of a new file.
    pub file_bytes: u64,
}

impl CompactedTable<'_> {
    /// Runs a compaction in its own transaction. `version` is the applied version.
    pub(crate) fn compact(
        &self,
        lake: &mut LakeConnection,
        compaction: &Compaction,
        version: Version,
    ) -> Result<()> {
        let name = lake.connection.target.table(self.name);
        let condition = self.condition(&lake.connection, compaction);
        let message = format!("{}{COMPACTED}{version}", self.name);
        lake.transaction(&message, Some(version), |connection| {
            // The commit need not look for new files of any other metadata table.
            connection.with_continuity(|continuity| continuity.files().writes_only(self.name));
            let session = &connection.session;
            // The statements may take minutes without being reported as stuck.
            let _bulk = session.activity().bulk_work();

            session.run(&sql!(
                "CREATE OR REPLACE TEMP TABLE {STAGING_TABLE} AS FROM {name} WHERE {condition}"
            ))?;
            let deleted = session.run(&sql!("DELETE FROM {name} WHERE {condition}"))?;
            let inserted = match compaction {
                Compaction::Split(_, is_first) => {
                    self.insert_where(connection, is_first)?
                        + self.insert_where(connection, &sql!("({is_first}) IS NOT TRUE"))?
                }
                _ => self.insert_staged(connection, deleted, self.parts(compaction))?,
            };
            session.run(&sql!("DROP TABLE {STAGING_TABLE}"))?;

            if deleted != inserted {
                return Err(Error::source(format!(
                    "compaction of {} was rolled back: it deleted {deleted} rows but inserted {inserted}",
                    self.name
                )));
            }
            Ok(())
        })
    }

    /// Returns the number of statements that insert the rows. With
    /// [`Fault::PartitionsIgnoreFileSize`], a large file of a partition needs several.
    fn parts(&self, compaction: &Compaction) -> u64 {
        if !Fault::PartitionsIgnoreFileSize.is_present() {
            return 1;
        }
        let Compaction::Files(files) = compaction else {
            return 1;
        };
        let partitioned = files.iter().filter(|file| !file.partition.is_empty());
        let bytes: u64 = partitioned.map(DataFile::live_bytes).sum();
        bytes.div_ceil(self.file_bytes).max(1)
    }

    /// Inserts the staging table, which should have `rows` rows, in equal parts. Returns the number
    /// of inserted rows.
    fn insert_staged(&self, connection: &Connection, rows: u64, parts: u64) -> Result<u64> {
        let session = &connection.session;
        let name = connection.target.table(self.name);
        if parts == 1 {
            return self.insert_where(connection, &Sql::new("true"));
        }

        let staged = self.with_pseudocolumns(connection, &Sql::new(STAGING_TABLE));
        let position = sql!("(rowid - (SELECT min(rowid) FROM {staged}))");
        let part_rows = rows.div_ceil(parts).max(1);
        let mut inserted = 0;
        for part in 0..parts {
            inserted += session.run(&sql!(
                "INSERT INTO {name} FROM {staged} WHERE least({position} // {part_rows}, {parts} - 1) = {part}"
            ))?;
        }
        Ok(inserted)
    }

    /// Inserts the staged rows that meet a condition, in order. Returns their number.
    fn insert_where(&self, connection: &Connection, condition: &Sql) -> Result<u64> {
        let name = connection.target.table(self.name);
        let mut statement = sql!("INSERT INTO {name} FROM {STAGING_TABLE} WHERE {condition}");
        if !self.order.is_empty() {
            statement = sql!("{statement} ORDER BY {}", self.order.iter().joined(", "));
        }
        connection.session.run(&statement)
    }

    /// Returns the predicate that selects the rows of a compaction.
    fn condition(&self, connection: &Connection, compaction: &Compaction) -> Sql {
        match (compaction, &self.key) {
            (Compaction::Keys((first, last), _), Some(key)) => {
                sql!("{key} BETWEEN {first} AND {last}")
            }
            (Compaction::Keys(..), None) => unreachable!("only a rowid key has bounds"),
            (Compaction::Files(files), key) => {
                let is_in = self.is_in(connection, files.iter().map(|file| &file.path));
                // A range of keys lets DuckLake skip other files without opening them.
                match (key, keys_of(files.iter())) {
                    (Some(key), Some((first, last))) => {
                        sql!("{key} BETWEEN {first} AND {last} AND {is_in}")
                    }
                    _ => is_in,
                }
            }
            (Compaction::Split(file, _), _) => {
                self.condition(connection, &Compaction::Files(vec![file.clone()]))
            }
            (Compaction::Around(base, deltas), _) => self.is_around(connection, base, deltas),
        }
    }

    /// Returns the predicate that selects the rows of a base file, and those of its deltas that
    /// sort within it.
    fn is_around(&self, connection: &Connection, base: &String, deltas: &[String]) -> Sql {
        let in_base = self.is_in(connection, [base].into_iter());
        if deltas.is_empty() {
            return in_base;
        }
        // Without a sort column, the base file has no range by which delta rows could be chosen.
        let Some(column) = self.order.first() else {
            return in_base;
        };
        let name = connection.target.table(self.name);
        let in_any = self.is_in(connection, deltas.iter().chain([base]));
        let min = sql!("(SELECT min({column}) FROM {name} WHERE {in_base})");
        let max = sql!("(SELECT max({column}) FROM {name} WHERE {in_base})");
        sql!("{in_any} AND ({in_base} OR {column} BETWEEN {min} AND {max})")
    }

    /// Returns the predicate that selects the rows in these files.
    fn is_in<'p>(&self, connection: &Connection, paths: impl Iterator<Item = &'p String>) -> Sql {
        // The catalog records paths in several forms, but a file's own name is unique.
        let names = paths.map(|path| path.rsplit('/').next().unwrap_or_default());
        let is_in = sql!("parse_filename(filename) IN ({})", literals(names));

        let columns = self.columns(connection);
        let shadows_filename = columns.iter().any(|name| name == "filename");
        if !shadows_filename {
            return is_in;
        }
        let table = self.with_pseudocolumns(connection, &connection.target.table(self.name));
        sql!("rowid IN (SELECT rowid FROM {table} WHERE {is_in})")
    }

    /// Renames all columns of a relation that has this table's columns. That uncovers a
    /// pseudocolumn such as `filename` or `rowid`, which a column of the same name hides.
    fn with_pseudocolumns(&self, connection: &Connection, relation: &Sql) -> Sql {
        let count = self.columns(connection).len();
        let aliases = (0..count).map(|index| sql!("c{index}")).joined(", ");
        sql!("{relation} AS renamed({aliases})")
    }

    fn columns(&self, connection: &Connection) -> Vec<Name> {
        let columns = connection.target.columns(&connection.session, self.name);
        columns
            .into_iter()
            .flatten()
            .map(|(name, _)| name)
            .collect()
    }
}
