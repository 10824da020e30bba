//! Decides the size of a mirror's new files (docs/design/lakes.md#the-size-of-files).
//!
//! DuckLake takes the first size that is set: DuckDB's setting `ducklake_target_file_size`, and
//! then the option `target_file_size` of the table, of its schema, and of the lake. The mirror
//! stores its default as the option of its schema.

use std::collections::HashMap;

use maniac_duckdb_host::Row;
use maniac_model::error::Result;
use maniac_model::sql::{Name, literal, sql};

use super::metadata::MetadataWriter;
use crate::Connection;

pub(super) const OPTION: &str = "target_file_size";
const DEFAULT_BYTES: u64 = 48_000_000;
/// Earlier releases stored this default for a tiered mirror.
const FORMER_DEFAULT_BYTES: u64 = 256_000_000;

/// The sizes that are set for a mirror's files, in bytes.
#[derive(Default)]
pub(crate) struct FileSizes {
    setting: Option<u64>,
    tables: HashMap<Name, u64>,
    schema: Option<u64>,
    lake: Option<u64>,
}

impl FileSizes {
    pub(crate) fn read(connection: &Connection) -> Result<FileSizes> {
        let target = &connection.target;
        let schema = literal(&target.schema);
        let rows = connection.session.query(&sql!(
            "SELECT scope, value, scope_entry[length({schema}) + 2:] FROM {} WHERE option_name = '{OPTION}' \
               AND (scope = 'GLOBAL' OR starts_with(lower(scope_entry) || '.', lower({schema}) || '.')) \
             UNION ALL SELECT 'SETTING', parse_formatted_bytes(nullif(value, ''))::VARCHAR, NULL \
               FROM duckdb_settings() WHERE name = 'ducklake_{OPTION}'",
            target.options()
        ))?;

        let mut sizes = FileSizes::default();
        for mut row in rows.into_iter().map(Row::from) {
            let scope: String = row.get()?;
            let Some(bytes) = row.optional()? else {
                continue;
            };
            match scope.as_str() {
                "SETTING" => sizes.setting = Some(bytes),
                "GLOBAL" => sizes.lake = Some(bytes),
                "SCHEMA" => sizes.schema = Some(bytes),
                _ => drop(sizes.tables.insert(row.get()?, bytes)),
            }
        }
        Ok(sizes)
    }

    /// Returns the size at which DuckLake ends a new file of a table.
    pub(crate) fn of(&self, table: &Name) -> u64 {
        let of_table = self.tables.get(table).copied();
        let first_set = self.setting.or(of_table).or(self.schema).or(self.lake);
        first_set.unwrap_or(DEFAULT_BYTES).max(1)
    }
}

/// Stores the default for the mirror's schema, which must exist, unless the user has set a size for
/// the schema or for the lake.
pub(crate) fn configure(connection: &Connection) -> Result<()> {
    let sizes = FileSizes::read(connection)?;
    match (sizes.schema, sizes.lake) {
        (None | Some(FORMER_DEFAULT_BYTES), None) => set_for_schema(connection, DEFAULT_BYTES),
        // The user has set the lake's size after the default was stored, which would hide it.
        (Some(DEFAULT_BYTES | FORMER_DEFAULT_BYTES), Some(lake_bytes)) => {
            // DuckLake keeps the options in memory, where only another value can replace one.
            set_for_schema(connection, lake_bytes)?;
            let target = &connection.target;
            let writer = MetadataWriter::open(&connection.session, &target.metadata())?;
            writer.unset_option(OPTION, &target.schema_id())
        }
        _ => Ok(()),
    }
}

fn set_for_schema(connection: &Connection, bytes: u64) -> Result<()> {
    connection.session.run(&sql!(
        "CALL {}('{OPTION}', '{bytes}B', schema => {})",
        connection.target.function("set_option"),
        literal(&connection.target.schema)
    ))?;
    Ok(())
}
