//! Stores view definitions in a table that is created with the mirror's first view.
//!
//! Plans are not stored, because they depend on the version of DuckDB.

use maniac_base::Version;
use maniac_duckdb_host::Session;
use maniac_model::error::Result;
use maniac_model::schema::VIEWS_TABLE;
use maniac_model::sql::{Joined, Sql, literal, sql};
use maniac_sink::{RowWriter, Target, state};

/// A row of the table of definitions.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub(crate) struct StoredView {
    pub name: String,
    pub sql: String,
    #[serde(rename = "kept_in")]
    pub backing_table: String,
    /// The refresh interval in seconds.
    pub refresh: Option<u64>,
    /// The reason why the view has stopped.
    pub stopped: Option<String>,
    pub is_deferred: bool,
    #[serde(default)]
    pub partition_by: Vec<String>,
    /// The version at which a refreshed view was computed.
    #[serde(skip)]
    pub version: Option<Version>,
    /// The hidden steps that exist.
    #[serde(skip)]
    pub steps: Vec<StoredStep>,
}

/// A hidden step. If a view is planned with other steps than the stored ones, it is rebuilt.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub(crate) struct StoredStep {
    pub name: String,
    pub table: String,
    pub query: Sql,
}

const COLUMNS: &str = "place BIGINT, view_name VARCHAR, query VARCHAR, kept_in VARCHAR, refresh_s BIGINT, \
                       stopped VARCHAR, is_deferred BOOLEAN, version BIGINT, steps VARCHAR, partition_by VARCHAR";

pub(crate) fn create(session: &Session, target: &Target) -> Result<()> {
    session.run(&sql!(
        "CREATE TABLE IF NOT EXISTS {} ({COLUMNS})",
        target.table(VIEWS_TABLE)
    ))?;
    Ok(())
}

/// Returns the stored views in dependency order.
pub(crate) fn read(session: &Session, target: &Target) -> Result<Vec<StoredView>> {
    if !state::has_table(session, target, VIEWS_TABLE)? {
        return Ok(Vec::new());
    }
    // The table of an earlier release lacks `partition_by`.
    let rows = session.query(&sql!(
        "SELECT view_name, query, kept_in, refresh_s::VARCHAR, stopped, is_deferred::VARCHAR, version::VARCHAR, steps, \
         partition_by FROM (FROM {} UNION ALL BY NAME SELECT '' AS partition_by WHERE false) ORDER BY place",
        target.table(VIEWS_TABLE)
    ))?;
    let number = |text: Option<String>| text.and_then(|text| text.parse().ok());
    let stored = rows
        .into_iter()
        .filter_map(|row| match <[Option<String>; 9]>::try_from(row) {
            Ok(
                [
                    Some(name),
                    Some(sql),
                    Some(backing_table),
                    refresh,
                    stopped,
                    is_deferred,
                    version,
                    steps,
                    keys,
                ],
            ) => Some(StoredView {
                name,
                sql,
                backing_table,
                refresh: number(refresh),
                stopped,
                is_deferred: is_deferred.as_deref() == Some("true"),
                partition_by: keys
                    .and_then(|keys| serde_json::from_str(&keys).ok())
                    .unwrap_or_default(),
                version: number(version).map(Version),
                steps: steps
                    .and_then(|steps| serde_json::from_str(&steps).ok())
                    .unwrap_or_default(),
            }),
            _ => None,
        });
    Ok(stored.collect())
}

/// Replaces all stored views.
pub(crate) fn write(writer: &mut dyn RowWriter, views: &[StoredView]) -> Result<()> {
    let table = writer.connection().target.table(VIEWS_TABLE);
    let session = &writer.connection().session;
    let columns = writer
        .target()
        .columns(session, VIEWS_TABLE)
        .unwrap_or_default();
    if columns.iter().any(|(name, _)| name == "partition_by") {
        session.run(&sql!("DELETE FROM {table}"))?
    } else {
        session.run(&sql!("CREATE OR REPLACE TABLE {table} ({COLUMNS})"))?
    };
    let rows = views.iter().enumerate().map(|(position, view)| {
        let text = |text: Option<&str>| text.map_or(Sql::new("NULL"), literal);
        let number =
            |number: Option<u64>| number.map_or(Sql::new("NULL"), |number| sql!("{number}"));
        let steps = serde_json::to_string(&view.steps)
            .ok()
            .filter(|_| !view.steps.is_empty());
        let keys = serde_json::to_string(&view.partition_by)
            .ok()
            .filter(|_| !view.partition_by.is_empty());
        let texts = [&view.name, &view.sql, &view.backing_table]
            .map(|text| literal(text))
            .iter()
            .joined(", ");
        sql!(
            "({position}, {texts}, {}, {}, {}, {}, {}, {})",
            number(view.refresh),
            text(view.stopped.as_deref()),
            view.is_deferred,
            number(view.version.map(|version| version.0)),
            text(steps.as_deref()),
            text(keys.as_deref())
        )
    });
    let rows = rows.joined(", ");
    if rows.is_empty() {
        Ok(())
    } else {
        session
            .run(&sql!("INSERT INTO {table} VALUES {rows}"))
            .map(drop)
    }
}
