//! Stores view definitions in a table that is created with the mirror's first view.
//!
//! Plans are not stored, because they depend on the version of DuckDB.

use maniac_base::Version;
use maniac_duckdb_host::{Row, Session};
use maniac_model::error::Result;
use maniac_model::schema::VIEWS_TABLE;
use maniac_model::sql::{Joined, Name, Sql, literal, sql};
use maniac_sink::{Sink, Target, state};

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
    pub name: Name,
    pub table: Name,
    pub query: Sql,
}

const COLUMNS: &str = "place BIGINT, view_name VARCHAR, query VARCHAR, kept_in VARCHAR, refresh_s BIGINT, \
                       stopped VARCHAR, is_deferred BOOLEAN, version BIGINT, steps VARCHAR, partition_by VARCHAR";

/// Creates the table of definitions unless it exists.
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
    // The table of an earlier release lacks `partition_by`. The union adds that column as NULL.
    let rows = session.query(&sql!(
        "SELECT view_name, query, kept_in, refresh_s::VARCHAR, stopped, is_deferred::VARCHAR, version::VARCHAR, steps, \
         partition_by FROM (FROM {} UNION ALL BY NAME SELECT '' AS partition_by WHERE false) ORDER BY place",
        target.table(VIEWS_TABLE)
    ))?;
    let mut views = Vec::new();
    for row in rows {
        if let Some(view) = read_view(Row::from(row))? {
            views.push(view);
        }
    }
    Ok(views)
}

/// Parses a row of the query in [`read`]. Returns `None` if the name, the query or the backing
/// table is NULL.
fn read_view(mut row: Row) -> Result<Option<StoredView>> {
    let Some(name) = row.optional()? else {
        return Ok(None);
    };
    let Some(sql) = row.optional()? else {
        return Ok(None);
    };
    let Some(backing_table) = row.optional()? else {
        return Ok(None);
    };
    Ok(Some(StoredView {
        name,
        sql,
        backing_table,
        refresh: row.optional()?,
        stopped: row.optional()?,
        is_deferred: row.optional()?.unwrap_or(false),
        version: row.optional()?.map(Version),
        steps: list_from_json(row.optional()?),
        partition_by: list_from_json(row.optional()?),
    }))
}

/// Parses a JSON array. NULL and invalid JSON yield an empty list.
fn list_from_json<T: serde::de::DeserializeOwned>(json: Option<String>) -> Vec<T> {
    let Some(json) = json else {
        return Vec::new();
    };
    serde_json::from_str(&json).unwrap_or_default()
}

/// Prints a list as a JSON array, or returns `None` if it is empty.
fn list_to_json<T: serde::Serialize>(list: &[T]) -> Option<String> {
    if list.is_empty() {
        return None;
    }
    serde_json::to_string(list).ok()
}

/// Replaces all stored views.
pub(crate) fn write(sink: &mut Sink, views: &[StoredView]) -> Result<()> {
    let table = sink.connection().target.table(VIEWS_TABLE);
    let session = &sink.connection().session;
    let columns = sink
        .target()
        .columns(session, VIEWS_TABLE)
        .unwrap_or_default();
    if columns.iter().any(|(name, _)| name == "partition_by") {
        session.run(&sql!("DELETE FROM {table}"))?;
    } else {
        // The table is missing or comes from an earlier release, so give it the present columns.
        session.run(&sql!("CREATE OR REPLACE TABLE {table} ({COLUMNS})"))?;
    }

    let rows = views.iter().enumerate().map(|(position, view)| {
        let text = |text: Option<&str>| text.map_or(Sql::new("NULL"), literal);
        let number =
            |number: Option<u64>| number.map_or(Sql::new("NULL"), |number| sql!("{number}"));
        let steps = list_to_json(&view.steps);
        let keys = list_to_json(&view.partition_by);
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
    if !rows.is_empty() {
        session.run(&sql!("INSERT INTO {table} VALUES {rows}"))?;
    }
    Ok(())
}
