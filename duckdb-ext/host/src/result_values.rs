//! Reads a result as values of SQLite's storage classes.

#![allow(unsafe_code)]

use libduckdb_sys as ffi;

use super::Session;
use super::error::internal_error;
use super::owned::DataChunk;
use super::session::bytes_of;
use maniac_model::error::{Error, Result};
use maniac_model::source::Value;
use maniac_model::sql::Sql;

/// Runs a query, and returns its values row by row.
///
/// # Errors
/// Returns DuckDB's error, `Input` if the values take more than `max_bytes` of memory, and an
/// internal error unless all of them are NULL, BIGINT, DOUBLE, VARCHAR or BLOB.
pub fn query_values(session: &Session, sql: &Sql, max_bytes: usize) -> Result<Vec<Value>> {
    let mut result = session.start(sql)?.finish(sql)?;
    let mut values = Vec::new();
    let mut bytes = 0;
    while bytes <= max_bytes {
        let start = values.len();
        // SAFETY: the result is valid, and each chunk is read before it is destroyed.
        unsafe {
            let chunk = DataChunk(ffi::duckdb_fetch_chunk(*result.raw()));
            // A null chunk marks the end of the result.
            if chunk.0.is_null() {
                return Ok(values);
            }
            read_chunk(result.raw(), chunk.0, &mut values)?;
        }
        bytes += values[start..]
            .iter()
            .map(|value| size_of::<Value>() + value.bytes())
            .sum::<usize>();
    }
    Err(Error::input(format!(
        "its result is larger than {} MiB",
        max_bytes >> 20
    )))
}

/// Appends the values of a chunk to `values`, row by row.
///
/// # Safety
/// `chunk` belongs to `result`, and both are alive.
unsafe fn read_chunk(
    result: *mut ffi::duckdb_result,
    chunk: ffi::duckdb_data_chunk,
    values: &mut Vec<Value>,
) -> Result<()> {
    // SAFETY: only the valid rows of each vector are read, as its column's type.
    unsafe {
        let rows = ffi::duckdb_data_chunk_get_size(chunk) as usize;
        let columns = ffi::duckdb_column_count(result) as usize;
        let start = values.len();
        values.resize(start + rows * columns, Value::Null);
        for column in 0..columns {
            let vector = ffi::duckdb_data_chunk_get_vector(chunk, column as u64);
            let kind = ffi::duckdb_column_type(result, column as u64);
            let data = ffi::duckdb_vector_get_data(vector);
            let mask = ffi::duckdb_vector_get_validity(vector);
            for row in 0..rows {
                // The slot already holds NULL.
                if !mask.is_null() && !ffi::duckdb_validity_row_is_valid(mask, row as u64) {
                    continue;
                }
                let bytes = || {
                    bytes_of(data.cast::<ffi::duckdb_string_t>().add(row))
                        .to_vec()
                        .into()
                };
                values[start + row * columns + column] = match kind {
                    ffi::DUCKDB_TYPE_DUCKDB_TYPE_BIGINT => {
                        Value::Integer(*data.cast::<i64>().add(row))
                    }
                    ffi::DUCKDB_TYPE_DUCKDB_TYPE_DOUBLE => {
                        Value::Real(*data.cast::<f64>().add(row))
                    }
                    ffi::DUCKDB_TYPE_DUCKDB_TYPE_VARCHAR => Value::Text(bytes()),
                    ffi::DUCKDB_TYPE_DUCKDB_TYPE_BLOB => Value::Blob(bytes()),
                    _ => {
                        // The empty text stands for the statement, which is not known here.
                        return Err(internal_error(
                            format!("column {column} has the unexpected type {kind}"),
                            "",
                        ));
                    }
                };
            }
        }
    }
    Ok(())
}
