//! Finds the tables of a lake's catalog. See docs/design/lakes.md#writing.

use maniac_duckdb_host::{Row, Session};
use maniac_model::error::{DatabaseCause, Error, Result};
use maniac_model::sql::{Sql, ident, literal, sql};

/// The database and the schema that contain a lake's catalog.
///
/// The *catalog* is a set of ordinary tables in another database, which list the lake's snapshots,
/// tables and files. A mirror reads some of them directly.
///
/// - A row of the catalog is *current* while its `end_snapshot` is NULL.
/// - A *delete file* lists the deleted rows of one data file.
/// - A table's rows are *inlined* if the catalog stores them, instead of a Parquet file.
#[derive(Clone, Debug, PartialEq)]
pub struct CatalogLocation {
    /// The name under which DuckLake has attached the database.
    pub catalog: String,
    /// The name of the schema.
    pub schema: String,
    /// True if the database is in PostgreSQL.
    pub is_postgres: bool,
    /// True if the database is a SQLite file, which stores times as text.
    pub is_sqlite: bool,
    /// True if the database is a file of DuckDB's own, or is in memory.
    pub is_duckdb: bool,
    /// True if the lake's data path is a URL.
    pub has_remote_files: bool,
}

/// The values of `METADATA_CATALOG` and `METADATA_SCHEMA` with which a lake may have been attached.
#[derive(Clone, Debug, PartialEq)]
struct LocationOptions {
    catalog: Option<String>,
    schema: Option<String>,
}

impl LocationOptions {
    /// Returns the options of the ATTACH alone, and combined with each of DuckLake's secrets.
    /// DuckDB does not report whether an ATTACH has used a secret, or which.
    fn candidates(session: &Session, lake: &str) -> Result<Vec<LocationOptions>> {
        let rows = session.query(&sql!(
            "SELECT options['metadata_catalog'], options['metadata_schema'] \
             FROM duckdb_databases() WHERE database_name = {}",
            literal(lake)
        ))?;
        let mut row = Row::from(rows.concat());
        let given = LocationOptions {
            catalog: row.optional()?,
            schema: row.optional()?,
        };

        let mut candidates = vec![given.clone()];
        let secrets = "SELECT secret_string FROM duckdb_secrets() WHERE type = 'ducklake'";
        for secret in session.query(secrets)?.into_iter().flatten().flatten() {
            let mut options = given.clone();
            if options.catalog.is_none() {
                options.catalog = secret_value(&secret, "metadata_catalog");
            }
            if options.schema.is_none() {
                options.schema = secret_value(&secret, "metadata_schema");
            }
            if !candidates.contains(&options) {
                candidates.push(options);
            }
        }
        Ok(candidates)
    }
}

/// Returns a value from the text in which DuckDB shows a secret, such as `name=a;type=ducklake`.
fn secret_value(secret: &str, key: &str) -> Option<String> {
    let mut pairs = secret.split(';').filter_map(|pair| pair.split_once('='));
    let (_, value) = pairs.find(|(name, _)| *name == key)?;
    Some(value.to_owned())
}

/// Returns the schema that DuckLake uses in a database unless the ATTACH names one.
fn default_schema(session: &Session, database: &str) -> Result<String> {
    session.run(&sql!("USE {}", ident(database)))?;
    let schema = session.value("SELECT system.main.current_schema()");
    session.run("RESET search_path")?;
    Ok(schema?.unwrap_or_default())
}

impl CatalogLocation {
    /// Finds the location from what DuckDB reports, and verifies it. The session must have no open
    /// transaction.
    pub(crate) fn resolve(session: &Session, lake: &str) -> Result<CatalogLocation> {
        let mut matches = Vec::new();
        for options in LocationOptions::candidates(session, lake)? {
            match CatalogLocation::verified(session, lake, options) {
                Ok(Some(location)) if !matches.contains(&location) => matches.push(location),
                Ok(_) => {}
                Err(error) if error.database_cause() == Some(&DatabaseCause::MissingObject) => {}
                Err(error) => return Err(error),
            }
        }
        match <[CatalogLocation; 1]>::try_from(matches) {
            Ok([location]) => Ok(location),
            Err(_) => Err(Error::input(format!(
                "a mirror must read the catalog of the lake {lake}, and cannot tell where it is: \
                 run DETACH {}, and attach it again with METADATA_CATALOG and METADATA_SCHEMA in \
                 the ATTACH itself",
                ident(lake)
            ))),
        }
    }

    /// Returns the location that `options` name, if that has the lake's catalog.
    fn verified(
        session: &Session,
        lake: &str,
        options: LocationOptions,
    ) -> Result<Option<CatalogLocation>> {
        let functions = sql!("{}.main", ident(lake));
        let rows = session.query(&sql!(
            "SELECT catalog_type, data_path FROM ducklake_settings({})",
            literal(lake)
        ))?;
        let mut row = Row::from(rows.concat());
        let catalog_type: Option<String> = row.optional()?;
        let data_path: Option<String> = row.optional()?;

        let catalog = options
            .catalog
            .unwrap_or_else(|| format!("__ducklake_metadata_{lake}"));
        let schema = match options.schema {
            Some(schema) => schema,
            None => default_schema(session, &catalog)?,
        };
        let mut location = CatalogLocation {
            catalog,
            schema,
            is_postgres: catalog_type.as_deref() == Some("postgres"),
            is_sqlite: false,
            is_duckdb: false,
            has_remote_files: data_path
                .is_some_and(|path| path.contains("://") && !path.starts_with("file:")),
        };

        // The location may belong to another lake. It must list this lake's current snapshot or a
        // later one, and record the same data path, which OVERRIDE_DATA_PATH does not change.
        let snapshot: Option<i64> = session.parsed_value(&sql!(
            "SELECT id::VARCHAR FROM {functions}.current_snapshot()"
        ))?;
        let stored_path = session.value(&sql!(
            "SELECT value FROM {functions}.options() WHERE option_name = 'data_path'"
        ))?;
        let time_type = session.value(&sql!(
            "SELECT typeof(snapshot_time) FROM {} WHERE snapshot_id >= {} \
             AND {} IN (SELECT value FROM {} WHERE key = 'data_path') LIMIT 1",
            location.table("ducklake_snapshot"),
            snapshot.unwrap_or_default(),
            literal(&stored_path.unwrap_or_default()),
            location.table("ducklake_metadata"),
        ))?;
        let Some(time_type) = time_type else {
            return Ok(None);
        };
        // DuckLake reports the type `duckdb` for a file that DuckDB has recognized as SQLite's, so
        // SQLite is recognized by its storing times as text.
        location.is_sqlite = time_type == "VARCHAR";
        location.is_duckdb = catalog_type.as_deref() == Some("duckdb") && !location.is_sqlite;
        Ok(Some(location))
    }

    /// Returns the qualified name of the schema.
    pub(crate) fn prefix(&self) -> Sql {
        sql!("{}.{}", ident(&self.catalog), ident(&self.schema))
    }

    /// Returns the qualified name of one of the catalog's tables.
    pub(crate) fn table(&self, name: &'static str) -> Sql {
        sql!("{}.{name}", self.prefix())
    }
}

/// Returns a FROM item with the rows of `ducklake_schema` that are current and not within another
/// schema. Only format 1.1 has the column `parent_schema_id`, so the union adds it to the others.
pub fn top_level_schemas(catalog: &Sql) -> Sql {
    sql!(
        "(FROM (FROM {catalog}.ducklake_schema UNION ALL BY NAME SELECT NULL AS parent_schema_id WHERE false) \
         WHERE end_snapshot IS NULL AND parent_schema_id IS NULL)"
    )
}
