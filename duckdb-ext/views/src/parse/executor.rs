//! The planner's only access to DuckDB, so that tests can replay recorded results.

use maniac_host::{Session, TextRow};
use maniac_model::error::Result;
use maniac_model::sql::Sql;

/// Runs read-only queries whose columns are all VARCHAR.
pub trait Executor {
    /// Returns the rows of a query.
    fn query(&self, query: &Sql) -> Result<Vec<TextRow>>;

    /// Returns the first value of a query, or `None` if it has no row or the value is NULL.
    fn value(&self, query: &Sql) -> Result<Option<String>> {
        Ok(self.query(query)?.into_iter().flatten().next().flatten())
    }
}

impl Executor for Session {
    fn query(&self, query: &Sql) -> Result<Vec<TextRow>> {
        Session::query(self, query)
    }
}
