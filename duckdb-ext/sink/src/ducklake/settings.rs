//! Sets and checks the settings of DuckDB and DuckLake on which a mirror's writes depend, and the
//! format of the catalog, which DuckLake reports as the option `version`.

use std::time::Duration;

use maniac_model::error::Result;
use maniac_model::sql::{AsSql, Sql, literal, sql};

use super::file_size;
use super::metadata::Format;
use crate::Connection;
use crate::workarounds::{default_order, sqlite_scans};

/// An option of DuckLake to which a mirror gives a fixed value in its own schema.
struct Override {
    option: &'static str,
    value: &'static str,
}

const ROW_GROUP_BYTES: &str = "parquet_row_group_size_bytes";

const OVERRIDES: [Override; 3] = [
    // Readers get wrong answers from inlined rows (docs/design/lakes.md#writing).
    Override {
        option: "data_inlining_row_limit",
        value: "0",
    },
    // A deletion vector replaces the previous one without recording when each row was deleted, so
    // earlier snapshots and `table_changes` would be wrong.
    Override {
        option: "write_deletion_vectors",
        value: "false",
    },
    // DuckLake would otherwise apply a mapping's `sort_by` only in its own compactions.
    Override {
        option: "sort_on_insert",
        value: "true",
    },
];

/// Fails if a write would be unsafe, and overrides harmful options that a user has set again. Call
/// it before each transaction, because all of this can change under a running mirror. Returns the
/// catalog's format.
pub(crate) fn check(connection: &Connection) -> Result<Format> {
    let Connection {
        session, target, ..
    } = connection;
    default_order::check(session)?;
    sqlite_scans::require_single_thread(session, target)?;

    let schema = literal(&target.schema);
    // Read the catalog's format, the sizes of row groups and files, and all options of the mirror's
    // schema and tables. The third column is the table's name, or NULL for a wider scope.
    let options = session.query(&sql!(
        "SELECT option_name, value, if(scope = 'TABLE', scope_entry[length({schema}) + 2:], NULL) FROM {} \
         WHERE option_name IN ('version', '{ROW_GROUP_BYTES}') OR (option_name = '{}' AND scope = 'GLOBAL') OR if(scope = 'TABLE', \
         starts_with(lower(scope_entry), lower({schema}) || '.'), lower(scope_entry) = lower({schema}))",
        target.options(),
        file_size::OPTION
    ))?;
    let format = options
        .iter()
        .find(|row| row[0].as_deref() == Some("version"));
    let format = Format::parse(format.and_then(|row| row[1].as_deref()))?;

    for row in &options {
        let [Some(option), Some(value), table] = row.as_slice() else {
            continue;
        };
        // With this option, DuckDB writes no file while it preserves the order of insertion. The
        // mirror's statements sort explicitly where the order matters.
        if option == ROW_GROUP_BYTES {
            session.set("preserve_insertion_order", false)?;
        }
        // `OVERRIDES` lists the options that must have one value for the mirror's tables.
        let violated = OVERRIDES
            .iter()
            .find(|fixed| fixed.option == option && fixed.value != value);
        if let Some(fixed) = violated {
            tracing::warn!(
                option,
                value = fixed.value,
                "overriding an option of the lake for the mirror's tables"
            );
            fixed.apply(connection, table.as_deref())?;
        }
    }

    // The default size of files in the schema would hide one that the user has since set for the
    // whole lake, so it is removed then.
    let sizes = options
        .iter()
        .filter(|row| row[0].as_deref() == Some(file_size::OPTION) && row[2].is_none());
    if sizes.count() > 1 {
        file_size::configure(connection)?;
    }
    Ok(format)
}

/// Sets the options of the mirror's schema, which must exist. `is_tier` is true for the lake of a
/// tiered mirror, which also gets a default for the compression of its files.
pub(crate) fn configure_schema(connection: &Connection, is_tier: bool) -> Result<()> {
    for fixed in &OVERRIDES {
        // Without a table, the option applies to the whole schema.
        fixed.apply(connection, None)?;
    }
    if is_tier {
        set_default(connection, "parquet_compression", "'zstd'")?;
    }
    file_size::configure(connection)
}

impl Override {
    /// Sets the option for a table or for the schema. Both take precedence over the options of the
    /// lake and of its ATTACH.
    fn apply(&self, connection: &Connection, table: Option<&str>) -> Result<()> {
        let Override { option, value } = *self;
        let table = match table {
            Some(table) => sql!(", table_name => {}", literal(table)),
            None => Sql::default(),
        };
        connection.session.run(&sql!(
            "CALL {}('{option}', {value}, schema => {}{table})",
            connection.target.function("set_option"),
            literal(&connection.target.schema)
        ))?;
        Ok(())
    }
}

/// Returns the longest value that an option with an interval has for the lake, the mirror's schema
/// or one of its tables. The result is zero if the option is not set.
pub(crate) fn interval(connection: &Connection, option: &'static str) -> Result<Duration> {
    let seconds: Option<i64> = connection.session.parsed_value(&sql!(
        "SELECT max(epoch(TRY_CAST(value AS INTERVAL)))::BIGINT::VARCHAR FROM {} WHERE option_name = '{option}' \
         AND (scope = 'GLOBAL' OR starts_with(lower(scope_entry) || '.', lower({}) || '.'))",
        connection.target.options(),
        literal(&connection.target.schema)
    ))?;
    let Some(seconds) = seconds else {
        return Ok(Duration::ZERO);
    };
    Ok(Duration::from_secs(seconds.max(0).unsigned_abs()))
}

/// Sets an option for the mirror's schema, unless it is already set there or globally.
pub(crate) fn set_default(
    Connection {
        session, target, ..
    }: &Connection,
    option: &'static str,
    value: impl AsSql,
) -> Result<()> {
    let schema = literal(&target.schema);
    let options = target.options();
    let set = target.function("set_option");
    let current_value = session.value(&sql!(
        "SELECT value FROM {options} WHERE option_name = '{option}' AND (scope = 'GLOBAL' OR scope_entry = {schema})"
    ))?;
    if current_value.is_none() {
        session.run(&sql!("CALL {set}('{option}', {value}, schema => {schema})"))?;
    }
    Ok(())
}
