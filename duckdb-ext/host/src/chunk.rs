//! Bulk inserts through DuckDB's appender, from data chunks that are filled in place.

#![allow(unsafe_code)]

use std::ffi::CString;
use std::ptr;

use libduckdb_sys as ffi;

use super::Session;
use super::error::database_error;
use super::owned::{Appender, DataChunk};
use super::session::reason;
use super::vector::{ColumnVector, Storage, storage_of};
use maniac_model::error::{Error, Result};
use maniac_model::schema::Cell;

/// Appends rows to one table. Only `finish` guarantees that all rows have been inserted.
pub struct TableWriter {
    appender: Appender,
    chunk: DataChunk,
    storages: Vec<Storage>,
    vectors: Vec<ColumnVector>,
    /// The number of rows in the chunk.
    filled: usize,
    capacity: usize,
    /// Stands for the statement in error messages.
    name: String,
}

impl TableWriter {
    /// Opens the table for appending. No other thread may use the session while the writer lives.
    ///
    /// # Errors
    /// Fails if the table is missing or has an unsupported column type.
    pub fn open(
        session: &Session,
        catalog: &str,
        schema: &str,
        table: &str,
    ) -> Result<TableWriter> {
        let name = format!("append to {catalog}.{schema}.{table}");
        let fail = |message: &str| database_error(message, &name);
        let c_string = |text: &str| CString::new(text).map_err(|_| fail("a name holds a NUL byte"));
        let c_catalog = c_string(catalog)?;
        let c_schema = c_string(schema)?;
        let c_table = c_string(table)?;
        let mut writer = TableWriter {
            appender: Appender(ptr::null_mut()),
            chunk: DataChunk(ptr::null_mut()),
            storages: Vec::new(),
            vectors: Vec::new(),
            filled: 0,
            capacity: 0,
            name: name.clone(),
        };
        // SAFETY: the session's connection is open and the names end with NUL. `writer` owns the
        // appender and the chunk, and its drop destroys them on every path. Logical types are
        // destroyed once the chunk has copied them.
        unsafe {
            let state = ffi::duckdb_appender_create_ext(
                session.raw(),
                c_catalog.as_ptr(),
                c_schema.as_ptr(),
                c_table.as_ptr(),
                &mut writer.appender.0,
            );
            if state != ffi::duckdb_state_DuckDBSuccess {
                return Err(writer.error());
            }

            let columns = ffi::duckdb_appender_column_count(writer.appender.0);
            let mut types: Vec<_> = (0..columns)
                .map(|column| ffi::duckdb_appender_column_type(writer.appender.0, column))
                .collect();
            // This is `None` if any column has a type that `ColumnVector` cannot write.
            let storages: Option<Vec<Storage>> =
                types.iter().map(|logical| storage_of(*logical)).collect();
            writer.chunk.0 = ffi::duckdb_create_data_chunk(types.as_mut_ptr(), columns);
            for logical in &mut types {
                ffi::duckdb_destroy_logical_type(logical);
            }
            writer.storages = storages
                .ok_or_else(|| fail("the table has a column of a type that a mirror never has"))?;
            writer.capacity = ffi::duckdb_vector_size() as usize;
            writer.refresh_vectors();
        }
        Ok(writer)
    }

    /// Adds a row with one cell per column.
    ///
    /// # Errors
    /// Fails if the cells do not match the columns, or DuckDB rejects a full chunk.
    pub fn push<'a>(&mut self, cells: impl IntoIterator<Item = Cell<'a>>) -> Result<()> {
        let mut column = 0;
        for cell in cells {
            let Some(vector) = self.vectors.get_mut(column) else {
                return Err(self.arity_error(column + 1));
            };
            // SAFETY: `filled` is below the chunk's capacity, and the chunk is alive.
            if !unsafe { vector.write(self.filled, &cell) } {
                let message = format!(
                    "column {column} stores {:?}, and was given {cell:?}",
                    vector.storage()
                );
                return Err(database_error(&message, &self.name));
            }
            column += 1;
        }
        if column != self.storages.len() {
            return Err(self.arity_error(column));
        }
        self.filled += 1;
        if self.filled == self.capacity {
            self.append()
        } else {
            Ok(())
        }
    }

    /// Flushes all rows into the session's transaction.
    ///
    /// # Errors
    /// Fails if DuckDB rejects them, for example for a duplicate key.
    pub fn finish(mut self) -> Result<()> {
        if self.filled > 0 {
            self.append()?;
        }
        // SAFETY: the appender is open; closing flushes it, and drop destroys it.
        match unsafe { ffi::duckdb_appender_close(self.appender.0) } {
            ffi::duckdb_state_DuckDBSuccess => Ok(()),
            _ => Err(self.error()),
        }
    }

    /// Passes the rows of the chunk to the appender, and empties the chunk.
    fn append(&mut self) -> Result<()> {
        // The position is reset even if the append fails.
        let filled = std::mem::take(&mut self.filled);
        // SAFETY: chunk and appender are alive and of the same column types; resetting allows the
        // next rows, for which the vectors are looked up again because a reset may move their
        // buffers.
        unsafe {
            ffi::duckdb_data_chunk_set_size(self.chunk.0, filled as u64);
            if ffi::duckdb_append_data_chunk(self.appender.0, self.chunk.0)
                != ffi::duckdb_state_DuckDBSuccess
            {
                return Err(self.error());
            }
            ffi::duckdb_data_chunk_reset(self.chunk.0);
            self.refresh_vectors();
        }
        Ok(())
    }

    /// Looks up the buffers of the chunk's vectors.
    ///
    /// # Safety
    /// The chunk is alive.
    unsafe fn refresh_vectors(&mut self) {
        // SAFETY: guaranteed by the caller; the chunk has one vector per storage.
        unsafe {
            let chunk = self.chunk.0;
            let column = |(i, storage): (usize, &Storage)| {
                ColumnVector::new(ffi::duckdb_data_chunk_get_vector(chunk, i as u64), *storage)
            };
            self.vectors = self.storages.iter().enumerate().map(column).collect();
        }
    }

    /// Returns the error for a row with `given` cells, which is not the number of columns.
    fn arity_error(&self, given: usize) -> Error {
        let message = format!(
            "the table has {} columns, and a row of {given} was given",
            self.storages.len()
        );
        database_error(&message, &self.name)
    }

    /// Returns the appender's last error.
    fn error(&self) -> Error {
        // SAFETY: a failed appender still returns its error message, which is copied at once.
        let message = unsafe {
            let text = if self.appender.0.is_null() {
                ptr::null()
            } else {
                ffi::duckdb_appender_error(self.appender.0)
            };
            reason(text)
        };
        database_error(&message, &self.name)
    }
}
