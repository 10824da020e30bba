//! Stores view definitions in a table that is created with the mirror's first view.
//!
//! Plans are not stored, because they depend on the version of DuckDB.

use maniac_host::{Session, columns};
use maniac_model::error::Result;
use maniac_model::schema::VIEWS_TABLE;
use maniac_model::sql::{Joined, Sql, literal, sql};
use maniac_sink::{Connection, Target};

/// A row of the table of definitions.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct StoredView {
    pub name: String,
    pub sql: String,
    #[serde(rename = "kept_in")]
    pub backing_table: String,
    /// The refresh interval in seconds.
    pub refresh: Option<u64>,
    /// The reason why the view has stopped.
    pub stopped: Option<String>,
}

/// Returns true if the mirror has the table of view definitions.
pub fn has_catalog(connection: &Connection) -> bool {
    let Connection { session, target, .. } = connection;
    columns(session, &target.catalog, &target.schema, VIEWS_TABLE).is_some()
}

pub fn create(session: &Session, target: &Target) -> Result<()> {
    let table = target.table(VIEWS_TABLE);
    let columns = "place BIGINT, view_name VARCHAR, query VARCHAR, kept_in VARCHAR, refresh_s BIGINT, stopped VARCHAR";
    session.run(&sql!("CREATE TABLE IF NOT EXISTS {table} ({columns})")).map(drop)
}

/// Returns the stored views in dependency order.
pub fn read(session: &Session, target: &Target) -> Result<Vec<StoredView>> {
    if columns(session, &target.catalog, &target.schema, VIEWS_TABLE).is_none() {
        return Ok(Vec::new());
    }
    let rows = session.query(&sql!(
        "SELECT view_name, query, kept_in, refresh_s::VARCHAR, stopped FROM {} ORDER BY place",
        target.table(VIEWS_TABLE)
    ))?;
    let stored = rows.into_iter().filter_map(|row| match <[Option<String>; 5]>::try_from(row) {
        Ok([Some(name), Some(sql), Some(backing_table), refresh, stopped]) => {
            let refresh = refresh.and_then(|seconds| seconds.parse().ok());
            Some(StoredView { name, sql, backing_table, refresh, stopped })
        }
        _ => None,
    });
    Ok(stored.collect())
}

/// Replaces all stored views.
pub fn write(session: &Session, target: &Target, views: &[StoredView]) -> Result<()> {
    let table = target.table(VIEWS_TABLE);
    session.run(&sql!("DELETE FROM {table}"))?;
    let rows = views.iter().enumerate().map(|(position, view)| {
        let stopped = view.stopped.as_deref().map_or(Sql::new("NULL"), literal);
        let refresh = view.refresh.map_or(Sql::new("NULL"), |seconds| sql!("{seconds}"));
        let texts = [&view.name, &view.sql, &view.backing_table].map(|text| literal(text)).iter().joined(", ");
        sql!("({position}, {texts}, {refresh}, {stopped})")
    });
    let rows = rows.joined(", ");
    if rows.is_empty() { Ok(()) } else { session.run(&sql!("INSERT INTO {table} VALUES {rows}")).map(drop) }
}
