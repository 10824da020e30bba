//! Creates the view that takes the name of a stopped table, and fails each query of it.

use maniac_model::error::Result;
use maniac_model::sql::{Joined, Name, Sql, ident, literal, sql};

use crate::Connection;

/// The only column of a view whose table's columns are unknown. DuckDB offers it as a candidate
/// when a query names another column.
const HINT_COLUMN: &str = "this table has stopped: see maniac_status()";

impl Connection {
    /// Creates a view with these names and types of columns, which raises `message` when it is read.
    /// It needs no extension, so it fails for every reader of a lake.
    ///
    /// # Errors
    /// Fails if the name is in use.
    pub fn create_error_view(
        &self,
        name: &str,
        columns: &[(Name, String)],
        message: &str,
    ) -> Result<()> {
        let error = sql!("error({})", literal(message));
        // A constant such as NULL would let DuckDB answer a filtered query without reading the view.
        let column = |name: &str, data_type: &str| {
            sql!(
                "CAST({error} AS {}) AS {}",
                Sql::unchecked(data_type),
                ident(name)
            )
        };
        let mut list = Vec::from_iter(columns.iter().map(|(name, kind)| column(name, kind)));
        if list.is_empty() {
            list.push(column(HINT_COLUMN, "VARCHAR"));
        }
        // The WHERE clause also fails a query that reads no column, such as `count(*)`.
        self.session.run(&sql!(
            "CREATE VIEW {} AS SELECT {} WHERE CAST({error} AS BOOLEAN)",
            self.target.table(name),
            list.iter().joined(", ")
        ))?;
        Ok(())
    }

    /// Drops such a view, unless a user has dropped it or has replaced it with a table.
    ///
    /// # Errors
    /// Fails if DuckDB rejects the statement.
    pub fn drop_error_view(&self, name: &str) -> Result<()> {
        if !self.has_table(name) {
            let view = self.target.table(name);
            self.session.run(&sql!("DROP VIEW IF EXISTS {view}"))?;
        }
        Ok(())
    }
}
