//! Reads a schema's columns and files from the lake's catalog (DuckLake specification, "Tables").
//!
//! The publisher describes those files to Iceberg readers.

use std::collections::HashMap;

use maniac_duckdb_host::{Row, Session};
use maniac_model::error::{Error, Result};
use maniac_model::sql::{Sql, literal, sql};
use maniac_sink::top_level_schemas;

use crate::schema::{Field, Type};

/// A mirror's schema in a lake.
pub(crate) struct Lake {
    /// The database that holds the catalog's tables.
    pub catalog: Sql,
    pub schema: String,
    pub schema_id: i64,
    /// The end of the schema's UUID. It marks the files that belong to this schema's publisher.
    pub tag: String,
    /// The lake's data path: absolute, and with a final slash.
    pub data_path: String,
    /// The directory of the schema, in the same form.
    schema_path: String,
}

/// A table of the lake, at its newest snapshot.
#[derive(Default)]
pub(crate) struct LakeTable {
    pub id: i64,
    columns: Vec<LakeColumn>,
    pub files: Vec<LakeFile>,
    /// True if a file needs a name mapping or has a deletion vector. Mirrors write neither.
    pub has_foreign_files: bool,
}

struct LakeColumn {
    id: i32,
    parent: Option<i32>,
    name: String,
    data_type: String,
    default: Option<String>,
}

/// A data file and its delete file. Their paths are absolute.
pub(crate) struct LakeFile {
    pub path: String,
    pub rows: i64,
    pub bytes: i64,
    pub deletes: Option<String>,
}

/// Checks that a lake can be published, and makes the mirror's schema get Parquet files of
/// version 1. Call it outside a transaction, before tables are loaded.
///
/// # Errors
/// Returns an input error if the lake is encrypted or its catalog has a name of the user's choice.
pub fn prepare_lake(session: &Session, target: maniac_sink::Lake<'_>) -> Result<()> {
    let schema = literal(&Lake::find(session, target)?.schema);
    let options = target.options();
    let set = target.function("set_option");
    let current_version = sql!(
        "SELECT value FROM {options} WHERE option_name = 'parquet_version' AND scope_entry = {schema}"
    );
    if session.value(&current_version)?.as_deref() != Some("V1") {
        session.run(&sql!(
            "CALL {set}('parquet_version', 1, schema => {schema})"
        ))?;
    }
    Ok(())
}

impl Lake {
    /// Reads the mirror's schema from the catalog. Fails if it is missing, or the lake is
    /// encrypted.
    pub(crate) fn find(session: &Session, target: maniac_sink::Lake<'_>) -> Result<Lake> {
        let name = &target.catalog;
        let catalog = target.metadata();
        let statement = sql!(
            "SELECT schema_name, schema_id, right(schema_uuid::VARCHAR, 8) AS tag, \
               (SELECT data_path FROM ducklake_settings({})) AS data_path, path, path_is_relative::BOOLEAN AS relative, \
               EXISTS (FROM {catalog}.ducklake_metadata WHERE key = 'encrypted' AND value = 'true') AS encrypted \
             FROM {} WHERE lower(schema_name) = lower({})",
            literal(name),
            top_level_schemas(&catalog),
            literal(&target.schema)
        );
        let Some(mut row) = session.rows(&statement)?.pop() else {
            return Err(Error::not_found(format!(
                "{} does not exist",
                target.display_name()
            )));
        };

        let schema = row.get()?;
        let schema_id = row.get()?;
        let tag = row.get()?;
        let data_path = absolute(&row.get::<String>()?)?;
        let schema_path = read_path(&mut row, &data_path)?;
        let is_encrypted: bool = row.get()?;
        if is_encrypted {
            return Err(Error::input(format!(
                "{name} is encrypted, and Iceberg readers cannot decrypt its files: use a lake without ENCRYPTED"
            )));
        }
        Ok(Lake {
            catalog,
            schema,
            schema_id,
            tag,
            data_path,
            schema_path,
        })
    }

    /// Returns the schema's tables by name. Rows and deletions that are inlined are not listed.
    pub(crate) fn tables(&self, session: &Session) -> Result<HashMap<String, LakeTable>> {
        let Lake {
            catalog, schema_id, ..
        } = self;
        let live = |table: &'static str| {
            sql!("(FROM {catalog}.ducklake_{table} WHERE end_snapshot IS NULL)")
        };
        let schema_tables = sql!(
            "(FROM {} WHERE schema_id = {schema_id}) AS t",
            live("table")
        );
        let mut tables: HashMap<String, LakeTable> = HashMap::new();

        let columns = sql!(
            "SELECT table_name, table_id, column_id, parent_column, column_name, column_type, initial_default \
             FROM {schema_tables} JOIN {} USING (table_id) ORDER BY table_id, column_order",
            live("column")
        );
        for mut row in session.rows(&columns)? {
            let table = tables.entry(row.get()?).or_default();
            table.id = row.get()?;
            table.columns.push(LakeColumn {
                id: row.get()?,
                parent: row.optional()?,
                name: row.get()?,
                data_type: row.get()?,
                default: row.optional()?,
            });
        }

        let files = sql!(
            "SELECT table_name, t.path, t.path_is_relative::BOOLEAN, f.path, f.path_is_relative::BOOLEAN, \
               f.record_count, f.file_size_bytes, f.mapping_id IS NOT NULL OR ifnull(d.format, 'parquet') <> 'parquet', \
               d.path, d.path_is_relative::BOOLEAN \
             FROM {schema_tables} JOIN {} AS f USING (table_id) LEFT JOIN {} AS d USING (data_file_id) ORDER BY data_file_id",
            live("data_file"),
            live("delete_file")
        );
        for mut row in session.rows(&files)? {
            let table = tables.entry(row.get()?).or_default();
            // A table's path may be relative to its schema's, and a file's to its table's.
            let directory = read_path(&mut row, &self.schema_path)?;
            let path = read_path(&mut row, &directory)?;
            let rows = row.get()?;
            let bytes = row.get()?;
            // A file is foreign if DuckLake reads it through a mapping of column names, or if its
            // delete file is not Parquet. Such a table is published as a copy.
            table.has_foreign_files |= row.get::<bool>()?;
            let deletes = match row.optional::<String>()? {
                Some(path) => Some(resolve(&directory, &path, row.get()?)?),
                None => None,
            };
            table.files.push(LakeFile {
                path,
                rows,
                bytes,
                deletes,
            });
        }
        Ok(tables)
    }
}

impl LakeTable {
    /// Returns the columns with their Iceberg types. Their ids are DuckLake's.
    pub(crate) fn fields(&self) -> Result<Vec<Field>> {
        // The top-level columns have no parent.
        self.children(None, None)
    }

    /// Returns the fields below `parent`. Errors name `top`, the table's column that contains them.
    fn children(&self, parent: Option<i32>, top: Option<&str>) -> Result<Vec<Field>> {
        let field = |column: &LakeColumn| {
            let top = top.unwrap_or(&column.name);
            let children = || self.children(Some(column.id), Some(top));
            let malformed =
                || Error::source(format!("column {top} is malformed in the lake's catalog"));
            let kind = match column.data_type.as_str() {
                "list" => Type::List(Box::new(children()?.pop().ok_or_else(malformed)?)),
                "map" => Type::Map(children()?.try_into().map_err(|_| malformed())?),
                "struct" => Type::Struct(children()?),
                // `holding` chooses an Iceberg type that can hold all values of DuckLake's.
                primitive => Type::holding(primitive, top)?,
            };
            Ok(Field {
                id: column.id,
                name: column.name.clone(),
                kind,
            })
        };
        self.columns
            .iter()
            .filter(|column| column.parent == parent)
            .map(field)
            .collect()
    }

    /// Returns the value that a column has in the rows that are older than it, unless that is NULL.
    pub(crate) fn default_of(&self, field: &Field) -> Option<&str> {
        self.columns
            .iter()
            .find(|column| column.id == field.id)?
            .default
            .as_deref()
    }
}

/// Reads the two columns `path` and `path_is_relative`, and returns an absolute path.
fn read_path(row: &mut Row, directory: &str) -> Result<String> {
    let path: String = row.get()?;
    let is_relative = row.get()?;
    resolve(directory, &path, is_relative)
}

fn resolve(directory: &str, path: &str, is_relative: bool) -> Result<String> {
    if is_relative {
        Ok(format!("{directory}{path}"))
    } else {
        absolute(path)
    }
}

/// Resolves a local path as DuckDB does, and removes its `..`, which Trino keeps.
fn absolute(path: &str) -> Result<String> {
    let local = match path.strip_prefix("file://").or(path.strip_prefix("file:")) {
        Some(local) => local,
        // The URL of a remote store needs no resolving.
        None if path.contains("://") => return Ok(path.to_string()),
        None => path,
    };
    let in_home = local
        .strip_prefix("~/")
        .and_then(|rest| Some(std::env::home_dir()?.join(rest)));
    let cannot_resolve = |error| Error::input(format!("cannot resolve the path {path}: {error}"));
    let mut resolved = std::path::absolute(in_home.as_deref().unwrap_or(local.as_ref()))
        .map_err(cannot_resolve)?;

    // Only the part up to the last `..` is canonicalized, so the rest need not exist.
    if let Some(parent) = resolved
        .ancestors()
        .find(|ancestor| ancestor.ends_with(".."))
    {
        resolved = parent
            .canonicalize()
            .map_err(cannot_resolve)?
            .join(resolved.strip_prefix(parent).unwrap_or(&resolved));
    }

    let resolved = resolved.to_string_lossy();
    let final_slash = if local.ends_with('/') { "/" } else { "" };
    Ok(format!("{}{final_slash}", resolved.trim_end_matches('/')))
}
