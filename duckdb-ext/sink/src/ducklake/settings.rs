//! Sets and checks the settings of DuckDB and DuckLake on which a mirror's writes depend.

use maniac_base::Kind;
use maniac_duckdb_host::{Session, TextRow};
use maniac_model::error::{Error, Result};
use maniac_model::sql::{AsSql, Sql, literal, sql};

use super::metadata::check_format;
use crate::Connection;

/// The target size of a base file.
pub const FILE_BYTES: u64 = 256_000_000;

const INLINING: &str = "data_inlining_row_limit";

/// Fails if a write would be unsafe, and turns inlining off where a user has turned it on again.
/// Call it before each transaction, because all of this can change under a running mirror.
pub fn check(
    connection @ Connection {
        session, target, ..
    }: &Connection,
) -> Result<()> {
    check_default_order(session)?;
    let schema = literal(&target.schema);
    let rows = session.query(&sql!(
        "SELECT scope, if(scope = 'TABLE', scope_entry[length({schema}) + 2:], value) FROM {}() \
         WHERE option_name = 'version' OR option_name = '{INLINING}' AND value <> '0' AND if(scope = 'TABLE', \
         starts_with(lower(scope_entry), lower({schema}) || '.'), lower(scope_entry) = lower({schema}))",
        target.function("options")
    ))?;
    let (format, limits): (Vec<TextRow>, _) = rows
        .into_iter()
        .partition(|row| row[0].as_deref() == Some("GLOBAL"));
    check_format(format.first().and_then(|row| row[1].as_deref()))?;
    for row in limits {
        tracing::warn!("setting data_inlining_row_limit to 0, because a mirror writes only files");
        disable_inlining(
            connection,
            row[1]
                .as_deref()
                .filter(|_| row[0].as_deref() == Some("TABLE")),
        )?;
    }
    Ok(())
}

/// Fails if the global `default_order` is descending. DuckLake then reverses the columns of its
/// tables, whatever the session's setting is (findings/ducklake-default-order.sh).
fn check_default_order(session: &Session) -> Result<()> {
    if let Err(error) = session.run("RESET SESSION default_order") {
        // This error says how to exempt the setting from `lock_configuration`.
        return session.set("default_order", "'ASC'").and(Err(error));
    }
    let global = session.value("SELECT upper(current_setting('default_order'))");
    session.set("default_order", "'ASC'")?;
    if global?.is_some_and(|order| order.starts_with("DESC")) {
        let message = "DuckLake reads wrong rows while default_order is DESC: run RESET GLOBAL default_order, and \
                       use SET SESSION for your own queries";
        return Err(Error::with_kind(Kind::Unavailable, message));
    }
    Ok(())
}

/// Sets the options of the mirror's schema, which must exist.
pub fn configure_schema(connection: &Connection, is_tier: bool) -> Result<()> {
    disable_inlining(connection, None)?;
    if !is_tier {
        return Ok(());
    }
    set_default(connection, "parquet_compression", "'zstd'")?;
    set_default(connection, "target_file_size", &sql!("'{FILE_BYTES}B'"))
}

/// Sets the limit of a table or of the schema. Both override those of the lake and of its ATTACH.
fn disable_inlining(
    Connection {
        session, target, ..
    }: &Connection,
    table: Option<&str>,
) -> Result<()> {
    let table = table.map_or(Sql::default(), |table| {
        sql!(", table_name => {}", literal(table))
    });
    let (set, schema) = (target.function("set_option"), literal(&target.schema));
    session
        .run(&sql!(
            "CALL {set}('{INLINING}', 0, schema => {schema}{table})"
        ))
        .map(drop)
}

/// Sets an option for the mirror's schema, unless it is already set there or globally.
pub fn set_default(
    Connection {
        session, target, ..
    }: &Connection,
    option: &'static str,
    value: impl AsSql,
) -> Result<()> {
    let (schema, options, set) = (
        literal(&target.schema),
        target.function("options"),
        target.function("set_option"),
    );
    let chosen = session.value(&sql!(
        "SELECT value FROM {options}() WHERE option_name = '{option}' AND (scope = 'GLOBAL' OR scope_entry = {schema})"
    ))?;
    if chosen.is_none() {
        session.run(&sql!("CALL {set}('{option}', {value}, schema => {schema})"))?;
    }
    Ok(())
}
