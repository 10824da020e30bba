//! Keeps the publisher's state in three tables beside DuckLake's own, in the lake's catalog. One
//! transaction therefore publishes all tables and pins their files. docs/format.md describes them.
//!
//! The `last_sequence` of a [file pin](maniac_sink::FilePins) is that of the last snapshot that
//! needs the file, or NULL while later ones may share it. The pin of a current manifest also stores
//! its contents.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use maniac_base::{Kind, Version};
use maniac_duckdb_host::{Row, Session};
use maniac_model::error::{Error, Result};
use maniac_model::sql::{Joined, Sql, literal, literals, sql};
use maniac_sink::FilePins;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::commit::{Commit, TableState};
use crate::lake::Lake;
use crate::manifest::Manifest;
use crate::storage::FileLocation;
use crate::table::FORMAT;

const SCHEMAS: &str = "maniac_iceberg_schemas";
const TABLES: &str = "maniac_iceberg_tables";

/// The row of a published schema, with the version and the time of its last publication.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct LastPublication {
    /// The source's version at the last publication in which no table failed.
    pub version: Option<Version>,
    /// The time of the last publication, in Unix milliseconds. It grows with each one.
    pub time_ms: i64,
}

/// The rows of one schema. The methods that write need a transaction of the caller.
pub(crate) struct CatalogRows<'r> {
    pub session: &'r Session,
    pub lake: &'r Lake,
}

/// Returns true if the catalog records the named schema as published.
pub(crate) fn is_published(session: &Session, catalog: &Sql, schema: &str) -> Result<bool> {
    let first_match = session.value(&sql!(
        "SELECT 'yes' FROM {catalog}.{SCHEMAS} JOIN {catalog}.ducklake_schema USING (schema_id) \
         WHERE end_snapshot IS NULL AND lower(schema_name) = lower({})",
        literal(schema)
    ))?;
    Ok(first_match.is_some())
}

impl CatalogRows<'_> {
    fn pins(&self) -> FilePins<'_> {
        FilePins {
            session: self.session,
            catalog: &self.lake.catalog,
        }
    }

    fn run(&self, statement: Sql) -> Result<u64> {
        self.session.run(&statement)
    }

    /// CatalogRows the schema as published, and forgets the schemas that were dropped.
    pub(crate) fn create(&self) -> Result<()> {
        let Lake {
            catalog, schema_id, ..
        } = self.lake;
        self.pins().create()?;
        let schema_columns = "schema_id BIGINT, format BIGINT, version BIGINT, published_ms BIGINT";
        let table_columns = "schema_id BIGINT, table_name VARCHAR, history VARCHAR";
        for (table, columns) in [(SCHEMAS, schema_columns), (TABLES, table_columns)] {
            self.run(sql!(
                "CREATE TABLE IF NOT EXISTS {catalog}.{table} ({columns})"
            ))?;
            self.run(sql!(
                "DELETE FROM {catalog}.{table} WHERE {}",
                self.pins().is_dropped()
            ))?;
        }
        // Nothing has been published yet, so there is no version, and the time is 0.
        self.run(sql!(
            "INSERT INTO {catalog}.{SCHEMAS} VALUES ({schema_id}, {FORMAT}, NULL, 0)"
        ))?;
        Ok(())
    }

    /// Ends the publishing of the schema, and releases its files.
    pub(crate) fn remove(&self) -> Result<()> {
        let Lake {
            catalog, schema_id, ..
        } = self.lake;
        for table in [SCHEMAS, TABLES] {
            self.run(sql!(
                "DELETE FROM {catalog}.{table} WHERE schema_id = {schema_id}"
            ))?;
        }
        self.pins().release(&sql!("schema_id = {schema_id}"))
    }

    fn select(
        &self,
        columns: &'static str,
        table: &'static str,
        condition: &'static str,
    ) -> Result<Vec<Row>> {
        let Lake {
            catalog, schema_id, ..
        } = self.lake;
        self.session.rows(&sql!(
            "SELECT {columns} FROM {catalog}.{table} WHERE schema_id = {schema_id}{condition}"
        ))
    }

    /// Reads the schema's row.
    pub(crate) fn last_publication(&self) -> Result<LastPublication> {
        let schema = &self.lake.schema;
        let mut rows = self.select("format, version, published_ms", SCHEMAS, "")?;
        let Some(mut row) = rows.pop() else {
            return Err(Error::not_found(format!(
                "{schema} is no longer published: attach it again with iceberg := true"
            )));
        };
        let format: i64 = row.get()?;
        if format > FORMAT {
            return Err(Error::with_kind(
                Kind::NewerFormat,
                format!("a newer version of Maniac has published {schema}"),
            ));
        }
        Ok(LastPublication {
            version: row.optional()?.map(Version),
            time_ms: row.get()?,
        })
    }

    /// Reads the schema's row, and the history and the current manifests of each table.
    pub(crate) fn read(&self) -> Result<(LastPublication, BTreeMap<String, TableState>)> {
        let last_publication = self.last_publication()?;
        let mut tables: BTreeMap<String, TableState> = BTreeMap::new();
        for mut row in self.select("table_name, history", TABLES, "")? {
            let name = row.get()?;
            tables.entry(name).or_default().history = parse(&row.get::<String>()?)?;
        }
        let manifests = self.select(
            "table_name, manifest",
            FilePins::TABLE,
            " AND manifest IS NOT NULL",
        )?;
        for mut row in manifests {
            let table = tables.entry(row.get()?).or_default();
            let manifest = parse(&row.get::<String>()?)?;
            table.manifests.push(Arc::new(manifest));
        }
        Ok((last_publication, tables))
    }

    /// Replaces the schema's row. Fails if another process has published since `before` was read.
    pub(crate) fn advance(&self, before: LastPublication, after: LastPublication) -> Result<()> {
        let Lake {
            catalog,
            schema_id,
            schema,
            ..
        } = self.lake;
        let updated = self.run(sql!(
            "UPDATE {catalog}.{SCHEMAS} SET format = {FORMAT}, version = {}, published_ms = {} \
             WHERE schema_id = {schema_id} AND published_ms = {}",
            after
                .version
                .map_or(Sql::new("NULL"), |version| sql!("{version}")),
            after.time_ms,
            before.time_ms
        ))?;
        if updated != 1 {
            return Err(Error::with_kind(
                Kind::Stale,
                format!("another process has published {schema} meanwhile"),
            ));
        }
        Ok(())
    }

    /// Stores a table's new state, pins its new files, and releases those of expired snapshots.
    /// `hint` is the table's version hint.
    pub(crate) fn write(
        &self,
        name: &str,
        hint: &FileLocation,
        before: &TableState,
        commit: &Commit,
    ) -> Result<()> {
        let Lake {
            catalog, schema_id, ..
        } = self.lake;
        let after = &commit.state;
        let name = literal(name);
        let pins = sql!("{catalog}.{}", FilePins::TABLE);
        let of_table = sql!("schema_id = {schema_id} AND table_name = {name}");
        let old = current_files(before, hint);
        let new = current_files(after, hint);

        // A file that is no longer current stays pinned until the last snapshot with it expires.
        let retired: Vec<&str> = old
            .keys()
            .filter(|pin| !new.contains_key(pin))
            .map(|(path, _)| *path)
            .collect();
        if !retired.is_empty() {
            self.run(sql!(
                "UPDATE {pins} SET last_sequence = {}, manifest = NULL \
                 WHERE {of_table} AND last_sequence IS NULL AND path IN ({})",
                before.history.last_sequence,
                literals(retired)
            ))?;
        }

        // Pin the new files. Those that only the newest snapshot needs expire with it.
        let row = |(path, is_own): (&str, bool), last_sequence: Sql, manifest: Sql| {
            sql!(
                "({schema_id}, {name}, {}, {}, {last_sequence}, {manifest})",
                literal(path),
                i32::from(is_own)
            )
        };
        let mut rows = Vec::new();
        for (pin, manifest) in &new {
            if old.contains_key(pin) {
                continue;
            }
            let manifest = match manifest {
                Some(manifest) => document(manifest)?,
                None => Sql::new("NULL"),
            };
            rows.push(row(*pin, Sql::new("NULL"), manifest));
        }
        for file in &commit.snapshot_files {
            let last_sequence = sql!("{}", after.history.last_sequence);
            rows.push(row(file.file_pin(), last_sequence, Sql::new("NULL")));
        }
        if !rows.is_empty() {
            self.run(sql!(
                "INSERT INTO {pins} VALUES {}",
                rows.iter().joined(", ")
            ))?;
        }

        // Snapshots have expired, so release the files that only they needed.
        if after.history.oldest_sequence() != before.history.oldest_sequence() {
            self.pins().release(&sql!(
                "{of_table} AND last_sequence < {}",
                after.history.oldest_sequence()
            ))?;
        }

        self.run(sql!("DELETE FROM {catalog}.{TABLES} WHERE {of_table}"))?;
        // A dropped table needs no row once all of its snapshots have expired.
        if !after.history.snapshots.is_empty() {
            self.run(sql!(
                "INSERT INTO {catalog}.{TABLES} VALUES ({schema_id}, {name}, {})",
                document(&after.history)?
            ))?;
        }
        Ok(())
    }

    /// Schedules those of the own files for deletion that are neither pinned nor scheduled.
    pub(crate) fn discard(&self, mut files: Vec<String>) -> Result<()> {
        if files.is_empty() {
            return Ok(());
        }
        let Lake {
            catalog, schema_id, ..
        } = self.lake;
        let tracked = self.session.query(&sql!(
            "SELECT path FROM {catalog}.{} WHERE schema_id = {schema_id} \
             UNION ALL SELECT path FROM {catalog}.ducklake_files_scheduled_for_deletion",
            FilePins::TABLE
        ))?;
        let tracked: HashSet<String> = tracked.into_iter().flatten().flatten().collect();
        files.retain(|file| !tracked.contains(file));
        self.pins().schedule_deletion(&sql!(
            "SELECT unnest([{}]::VARCHAR[]) AS path",
            literals(files)
        ))
    }
}

/// Returns the pins of the files that the current snapshot may share with later ones. Each is a
/// path and whether the file is an own one. The value is set for a manifest.
fn current_files<'s>(
    state: &'s TableState,
    hint: &'s FileLocation,
) -> HashMap<(&'s str, bool), Option<&'s Manifest>> {
    let mut files = HashMap::new();
    for manifest in &state.manifests {
        files.insert(manifest.file.file_pin(), Some(&**manifest));
    }
    for entry in state.entries() {
        files.insert(entry.file.file_pin(), None);
    }
    if state.history.table.is_some() {
        files.insert(hint.file_pin(), None);
    }
    files
}

fn document(value: &impl Serialize) -> Result<Sql> {
    let json = serde_json::to_string(value).map_err(Error::source)?;
    Ok(literal(&json))
}

fn parse<T: DeserializeOwned>(text: &str) -> Result<T> {
    serde_json::from_str(text).map_err(|error| {
        let advice = "attach the mirror once with iceberg := false, and then with iceberg := true";
        Error::with_kind(
            Kind::Corrupt,
            format!("the lake's catalog has an invalid record ({error}): {advice}"),
        )
    })
}
