//! Reads a table's columns from the catalog, which is much cheaper than a query.

#![allow(unsafe_code)]

use std::ffi::CString;
use std::ptr;

use libduckdb_sys as ffi;

use super::Session;
use super::owned::{Appender, Description, LogicalType, take_text};
use super::vector::column_type_of;
use maniac_model::schema::ColumnType;

/// Returns the names and types of the columns as the session's transaction sees them, or `None` if
/// the table is missing. A type is `None` if mirrors do not use it.
pub fn columns(
    session: &Session,
    catalog: &str,
    schema: &str,
    table: &str,
) -> Option<Vec<(String, Option<ColumnType>)>> {
    // A name with a NUL byte cannot be passed to the C API, so its table counts as missing.
    let catalog = CString::new(catalog).ok()?;
    let schema = CString::new(schema).ok()?;
    let table = CString::new(table).ok()?;
    let mut description = Description(ptr::null_mut());
    // The appender only supplies the column types, which the stable API's table description lacks.
    let mut appender = Appender(ptr::null_mut());
    // SAFETY: the session's connection is open, the names end with NUL, and the appender has each
    // column. The guards destroy the handles that DuckDB creates, even if a call fails.
    unsafe {
        let state = ffi::duckdb_table_description_create_ext(
            session.raw(),
            catalog.as_ptr(),
            schema.as_ptr(),
            table.as_ptr(),
            &mut description.0,
        );
        // DuckDB cannot describe a table that does not exist.
        if state != ffi::duckdb_state_DuckDBSuccess {
            return None;
        }
        let state = ffi::duckdb_appender_create_ext(
            session.raw(),
            catalog.as_ptr(),
            schema.as_ptr(),
            table.as_ptr(),
            &mut appender.0,
        );
        if state != ffi::duckdb_state_DuckDBSuccess {
            return None;
        }

        let column = |index| {
            let name = take_text(ffi::duckdb_table_description_get_column_name(
                description.0,
                index,
            ))?;
            let logical = LogicalType(ffi::duckdb_appender_column_type(appender.0, index));
            Some((name, column_type_of(logical.0)))
        };
        (0..ffi::duckdb_appender_column_count(appender.0))
            .map(column)
            .collect()
    }
}

/// Returns true if the table exists. Unlike [`columns`], this also works in a read-only database.
pub fn table_exists(session: &Session, catalog: &str, schema: &str, table: &str) -> bool {
    let [Ok(catalog), Ok(schema), Ok(table)] = [catalog, schema, table].map(CString::new) else {
        return false;
    };
    let mut description = Description(ptr::null_mut());
    // SAFETY: the session's connection is open, and the names end with NUL. The guard destroys the
    // handle that DuckDB creates, even if the call fails.
    let state = unsafe {
        ffi::duckdb_table_description_create_ext(
            session.raw(),
            catalog.as_ptr(),
            schema.as_ptr(),
            table.as_ptr(),
            &mut description.0,
        )
    };
    state == ffi::duckdb_state_DuckDBSuccess
}
