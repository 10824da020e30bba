//! Reads the columns of a text row in order.

use std::str::FromStr;

use maniac_duckdb_host::{Session, TextRow};
use maniac_model::error::{Error, Result};
use maniac_model::sql::Sql;

/// The remaining columns of a row.
pub struct Row(<TextRow as IntoIterator>::IntoIter);

/// Runs a query whose columns may have any type.
pub fn query(session: &Session, query: &Sql) -> Result<Vec<Row>> {
    let rows = session.query(&maniac_model::sql::sql!(
        "SELECT COLUMNS(*)::VARCHAR FROM ({query})"
    ))?;
    Ok(rows.into_iter().map(|row| Row(row.into_iter())).collect())
}

impl Row {
    /// Returns the next column, or `None` if it is NULL.
    pub fn optional<T: FromStr>(&mut self) -> Result<Option<T>> {
        let parse = |text: String| {
            text.parse()
                .map_err(|_| Error::source(format!("unexpected value {text}")))
        };
        self.0.next().flatten().map(parse).transpose()
    }

    /// Returns the next column, which must not be NULL.
    pub fn get<T: FromStr>(&mut self) -> Result<T> {
        self.optional()?.ok_or_else(|| {
            Error::source("unexpected NULL in the lake's catalog or a Parquet footer")
        })
    }
}
