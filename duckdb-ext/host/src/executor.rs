//! Abstracts the queries of parsers and planners, so that tests can replay recorded results.

use maniac_model::error::Result;
use maniac_model::sql::Sql;

use crate::catalog_cache::TextRow;
use crate::session::Session;
use crate::sessions::Lease;

/// Runs read-only queries whose columns are all VARCHAR.
pub trait Executor {
    /// Returns the rows of a query.
    ///
    /// # Errors
    /// Returns DuckDB's error, or an internal error if a column has another type.
    fn query(&self, query: &Sql) -> Result<Vec<TextRow>>;

    /// Like `query`, but if possible outside the current transaction, which an I/O error aborts.
    ///
    /// # Errors
    /// Fails like [`Executor::query`].
    fn query_separately(&self, query: &Sql) -> Result<Vec<TextRow>> {
        self.query(query)
    }

    /// Returns the first value of a query, or `None` if it has no row or the value is NULL.
    ///
    /// # Errors
    /// Fails like [`Executor::query`].
    fn value(&self, query: &Sql) -> Result<Option<String>> {
        Ok(self.query(query)?.into_iter().flatten().next().flatten())
    }
}

impl Executor for Session {
    fn query(&self, query: &Sql) -> Result<Vec<TextRow>> {
        Session::query(self, query)
    }
}

impl Executor for Lease {
    fn query(&self, query: &Sql) -> Result<Vec<TextRow>> {
        Session::query(self, query)
    }

    fn query_separately(&self, query: &Sql) -> Result<Vec<TextRow>> {
        // If the pool has no free connection, the query runs on this one.
        self.another().as_ref().unwrap_or(self).query(query)
    }
}
