//! Finds the tables of a lake's catalog. See docs/design/lakes.md#schema-pins.

use maniac_duckdb_host::{Row, Session, quoted_catalog};
use maniac_model::error::{Error, Result};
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
    /// True if the lake's data path is a URL.
    pub has_remote_files: bool,
}

impl CatalogLocation {
    /// Asks DuckLake for the location, and verifies it. The session must have no open transaction.
    pub(crate) fn resolve(session: &Session, lake: &str) -> Result<CatalogLocation> {
        let settings = sql!("FROM ducklake_settings({})", literal(lake));
        // No function reports the location. But DuckLake expands this placeholder in a timestamp,
        // and quotes the result in its error message, so the location is parsed from that error.
        let probe = sql!(
            "FROM {}.main.t AT (TIMESTAMP => {})",
            ident(lake),
            literal("<{METADATA_CATALOG}>")
        );
        let reported_location = match session.bind(&probe) {
            // Without an error there is no text to parse, so the default location is tried below.
            Ok(()) => None,
            Err(error) => quoted_catalog(&error),
        };
        let is_named = reported_location.is_some();

        let rows = session.query(&sql!("SELECT catalog_type, data_path {settings}"))?;
        let mut row = Row::from(rows.concat());
        let catalog_type: Option<String> = row.optional()?;
        let data_path: Option<String> = row.optional()?;
        let is_postgres = catalog_type.as_deref() == Some("postgres");
        let has_remote_files =
            data_path.is_some_and(|path| path.contains("://") && !path.starts_with("file:"));

        let default_schema = if is_postgres { "public" } else { "main" };
        let (catalog, schema) = reported_location
            .unwrap_or_else(|| (format!("__ducklake_metadata_{lake}"), default_schema.into()));
        let location = CatalogLocation {
            catalog,
            schema,
            is_postgres,
            is_sqlite: false,
            has_remote_files,
        };

        // Verify the location: it must list the lake's current snapshot, or a later one.
        let snapshot = session.value(&sql!(
            "SELECT id::VARCHAR FROM {}.main.current_snapshot()",
            ident(lake)
        ))?;
        // The default location may belong to another lake, so it is accepted only if it records
        // this lake's data path.
        let verified = session.value(&sql!(
            "SELECT typeof(snapshot_time) FROM {} WHERE snapshot_id >= {} AND ({is_named} OR (SELECT data_path {settings}) IN \
             (SELECT value FROM {} WHERE key = 'data_path')) LIMIT 1",
            location.table("ducklake_snapshot"),
            Sql::unchecked(snapshot.unwrap_or_default()),
            location.table("ducklake_metadata"),
        ));
        match verified {
            // DuckLake reports the type `duckdb` for a file that DuckDB has recognized as SQLite's,
            // so SQLite is recognized by its storing times as text.
            Ok(Some(time_type)) => Ok(CatalogLocation {
                is_sqlite: time_type == "VARCHAR",
                ..location
            }),
            // A location that DuckLake has named is right, so the failure has another cause.
            Err(error) if is_named => Err(error),
            _ => Err(Error::input(format!(
                "the catalog of the lake {lake} is not in {}, and a mirror must read it: attach the lake without \
                 METADATA_CATALOG, METADATA_SCHEMA and OVERRIDE_DATA_PATH",
                location.prefix()
            ))),
        }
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
