//! Reads the result of a query by type, so that an unexpected value is an error.

use std::any::type_name;
use std::str::FromStr;

use maniac_model::error::{Error, Result};
use maniac_model::sql::{Sql, sql};

use crate::{Session, TextRow};

/// A row of a result, whose columns are read from left to right.
pub struct Row {
    remaining: <TextRow as IntoIterator>::IntoIter,
    /// The number of columns that have been read.
    position: usize,
}

impl From<TextRow> for Row {
    fn from(columns: TextRow) -> Row {
        Row {
            remaining: columns.into_iter(),
            position: 0,
        }
    }
}

impl Row {
    /// Returns the next column, or `None` if it is NULL. A `bool` is read from a BOOLEAN.
    ///
    /// # Errors
    /// Fails if the row has no further column, or if its text is not a valid `T`. The message
    /// omits the text, which may be the user's data.
    pub fn optional<T: FromStr>(&mut self) -> Result<Option<T>> {
        self.position += 1;
        let Some(column) = self.remaining.next() else {
            return Err(self.unexpected("is missing"));
        };
        let Some(text) = column else {
            return Ok(None);
        };
        match text.parse() {
            Ok(value) => Ok(Some(value)),
            Err(_) => Err(self.unexpected(&format!("is not a valid {}", type_name::<T>()))),
        }
    }

    /// Returns the next column, which must not be NULL.
    ///
    /// # Errors
    /// Fails like [`Row::optional`], and if the column is NULL.
    pub fn get<T: FromStr>(&mut self) -> Result<T> {
        match self.optional()? {
            Some(value) => Ok(value),
            None => Err(self.unexpected("is NULL")),
        }
    }

    fn unexpected(&self, problem: &str) -> Error {
        let column = self.position;
        Error::source(format!(
            "a query of DuckDB has an unexpected result: column {column} {problem}"
        ))
    }
}

impl Session {
    /// Runs a query that can be a subquery. Its columns may have any type.
    ///
    /// # Errors
    /// Returns DuckDB's error.
    pub fn rows(&self, query: &Sql) -> Result<Vec<Row>> {
        // `query` reads only text, so every column is cast. `Row` parses the texts.
        let rows = self.query(&sql!("SELECT COLUMNS(*)::VARCHAR FROM ({query})"))?;
        Ok(rows.into_iter().map(Row::from).collect())
    }

    /// Returns the first column of a query's first row, or `None` if it is NULL or there is no row.
    ///
    /// # Errors
    /// Fails like [`Session::rows`] and [`Row::optional`].
    pub fn scalar<T: FromStr>(&self, query: &Sql) -> Result<Option<T>> {
        match self.rows(query)?.into_iter().next() {
            Some(mut row) => row.optional(),
            None => Ok(None),
        }
    }

    /// Like [`Session::scalar`], but runs the statement as it is, so its column must be a VARCHAR.
    /// Use it for a statement that cannot be a subquery, or that runs in each batch.
    ///
    /// # Errors
    /// Fails like [`Session::value`] and [`Row::optional`].
    pub fn parsed_value<T: FromStr>(&self, statement: &Sql) -> Result<Option<T>> {
        let column = self.value(statement)?;
        Row::from(vec![column]).optional()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(columns: &[Option<&str>]) -> Row {
        let texts: TextRow = columns.iter().map(|text| text.map(String::from)).collect();
        Row::from(texts)
    }

    #[test]
    fn columns_are_read_in_order_and_by_type() {
        let mut row = row(&[Some("7"), None, Some("true")]);

        assert_eq!(row.get::<u64>().unwrap(), 7);
        assert_eq!(row.optional::<u64>().unwrap(), None);
        assert!(row.get::<bool>().unwrap());
    }

    #[test]
    fn an_unexpected_column_is_an_error_that_names_it() {
        let mut row = row(&[Some("-1"), None]);

        for expected in [
            "column 1 is not a valid u64",
            "column 2 is NULL",
            "column 3 is missing",
        ] {
            let message = row.get::<u64>().unwrap_err().to_string();
            assert!(message.contains(expected), "{message}");
        }
    }
}
