//! The views as the mirror remembers them, in a table that it has from its first view on. The text of a view's query is all
//! there is to store: its plan is made anew by the DuckDB that reads it.

use crate::error::Result;
use crate::host::{Session, columns};
use crate::schema::{VIEWS_TABLE, quote_text};
use crate::target::{Connection, Target};

/// A view's row.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct Stored {
    pub name: String,
    pub sql: String,
    /// The table that has its rows.
    pub kept_in: String,
    /// Seconds between two runs of a query that can't be followed.
    pub refresh: Option<u64>,
    /// Why it is not maintained any more.
    pub stopped: Option<String>,
}

/// Whether the mirror has had views.
pub fn exist(connection: &Connection) -> bool {
    let Connection { session, target, .. } = connection;
    columns(session, &target.catalog, &target.schema, VIEWS_TABLE).is_some()
}

pub fn create(session: &Session, target: &Target) -> Result<()> {
    let table = target.table(VIEWS_TABLE);
    let columns = "place BIGINT, view_name VARCHAR, query VARCHAR, kept_in VARCHAR, refresh_s BIGINT, stopped VARCHAR";
    session.run(&format!("CREATE TABLE IF NOT EXISTS {table} ({columns})")).map(drop)
}

/// In the order in which they were made: a view reads only earlier ones.
pub fn read(session: &Session, target: &Target) -> Result<Vec<Stored>> {
    if columns(session, &target.catalog, &target.schema, VIEWS_TABLE).is_none() {
        return Ok(Vec::new());
    }
    let rows = session.query(&format!(
        "SELECT view_name, query, kept_in, refresh_s::VARCHAR, stopped FROM {} ORDER BY place",
        target.table(VIEWS_TABLE)
    ))?;
    let stored = rows.into_iter().filter_map(|row| match <[Option<String>; 5]>::try_from(row) {
        Ok([Some(name), Some(sql), Some(kept_in), refresh, stopped]) => {
            let refresh = refresh.and_then(|seconds| seconds.parse().ok());
            Some(Stored { name, sql, kept_in, refresh, stopped })
        }
        _ => None,
    });
    Ok(stored.collect())
}

/// Replaces what is stored.
pub fn write(session: &Session, target: &Target, views: &[Stored]) -> Result<()> {
    let table = target.table(VIEWS_TABLE);
    session.run(&format!("DELETE FROM {table}"))?;
    let rows = views.iter().enumerate().map(|(place, view)| {
        let stopped = view.stopped.as_deref().map_or("NULL".to_string(), quote_text);
        let refresh = view.refresh.map_or("NULL".to_string(), |seconds| seconds.to_string());
        let texts = [&view.name, &view.sql, &view.kept_in].map(|text| quote_text(text)).join(", ");
        format!("({place}, {texts}, {refresh}, {stopped})")
    });
    let rows = rows.collect::<Vec<_>>().join(", ");
    if rows.is_empty() { Ok(()) } else { session.run(&format!("INSERT INTO {table} VALUES {rows}")).map(drop) }
}
