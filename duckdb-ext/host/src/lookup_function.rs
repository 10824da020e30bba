//! Scalar functions that map a name and a version, time or tag to an integer.

#![allow(unsafe_code)]

use std::sync::Arc;

use libduckdb_sys as ffi;

use super::Session;
use super::caller::Context;
use super::owned::LogicalType;
use super::scalar_function::{Arguments, Scalar, create, write_number};
use super::scalar_time_zone::{save_time_zone, saved_time_zone};
use super::session::bytes_of;
use super::table_function::{Kind, Registered, c_string, check_registered, logical_type};
use maniac_model::error::{Error, Result};
use maniac_model::schema::time::timestamp_text;

/// The declaration of a function of a name and a point in time.
pub struct LookupFunction<C: 'static> {
    /// The SQL name.
    pub name: &'static str,
    /// The summary that `maniac_functions` shows.
    pub description: &'static str,
    /// The names of the two arguments.
    pub parameters: [&'static str; 2],
    /// Computes the result.
    pub find: fn(&Arc<C>, &Lookup<'_>) -> Result<i64>,
}

/// The arguments of one row.
pub struct Lookup<'a> {
    /// The name of the mirror.
    pub mirror: &'a str,
    /// The point in time as text. A `TIMESTAMPTZ` is in UTC, and ends with `Z`.
    pub point: &'a str,
    /// The time zone of the calling connection, if DuckDB reports one.
    pub time_zone: Option<&'a str>,
}

/// The accepted types of the point in time, the function's second argument.
const POINT_TYPES: [ffi::duckdb_type; 4] = [
    ffi::DUCKDB_TYPE_DUCKDB_TYPE_BIGINT,
    ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIMESTAMP,
    ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIMESTAMP_TZ,
    ffi::DUCKDB_TYPE_DUCKDB_TYPE_VARCHAR,
];

/// Registers the function.
///
/// # Errors
/// Fails if DuckDB rejects it.
pub fn register_lookup<C: Context>(
    session: &Session,
    function: &'static LookupFunction<C>,
    context: &Arc<C>,
) -> Result<()> {
    // SAFETY: the session's connection is open; DuckDB copies names and types.
    unsafe {
        let name = c_string(function.name);
        let mut set = ffi::duckdb_create_scalar_function_set(name.as_ptr());
        // Register one overload for each type of the second argument.
        for point in POINT_TYPES {
            let parameters = [
                logical_type(Kind::Text),
                LogicalType(ffi::duckdb_create_logical_type(point)),
            ];
            let body = Registered {
                function,
                context: context.clone(),
            };
            let scalar = create(
                function.name,
                &parameters,
                logical_type(Kind::Integer),
                body,
            );
            // The result depends on more than the arguments, so DuckDB must not fold it to a
            // constant.
            ffi::duckdb_scalar_function_set_volatile(scalar.0);
            save_time_zone(&scalar);
            ffi::duckdb_add_scalar_function_to_set(set, scalar.0);
        }
        let state = ffi::duckdb_register_scalar_function_set(session.raw(), set);
        ffi::duckdb_destroy_scalar_function_set(&mut set);
        check_registered(state, function.name)
    }
}

impl<C: Context> Scalar for Registered<LookupFunction<C>, C> {
    unsafe fn compute(&self, arguments: &Arguments, output: ffi::duckdb_vector) -> Result<()> {
        // SAFETY: the arguments are a VARCHAR and one of `POINT_TYPES`, and NULLs are not read.
        // `register_lookup` has called `save_time_zone`.
        unsafe {
            let point_type = LogicalType(ffi::duckdb_vector_get_column_type(arguments.vector(1)));
            let kind = ffi::duckdb_get_type_id(point_type.0);
            let time_zone = saved_time_zone(arguments.info);
            let find = |row: usize| {
                let text =
                    |index| String::from_utf8_lossy(bytes_of(arguments.strings(index).add(row)));
                // Both kinds of timestamp are stored as microseconds since 1970.
                let time = || {
                    timestamp_text(arguments.integers(1)[row])
                        .ok_or_else(|| Error::input("the time is out of range"))
                };
                let point = match kind {
                    ffi::DUCKDB_TYPE_DUCKDB_TYPE_VARCHAR => text(1).into_owned(),
                    ffi::DUCKDB_TYPE_DUCKDB_TYPE_BIGINT => arguments.integers(1)[row].to_string(),
                    ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIMESTAMP_TZ => time()? + "Z",
                    _ => time()?,
                };
                let lookup = Lookup {
                    mirror: &text(0),
                    point: &point,
                    time_zone: time_zone.as_deref(),
                };
                (self.function.find)(&self.context, &lookup)
            };
            for row in 0..arguments.rows {
                // A NULL in either argument gives a NULL result.
                let result = if arguments.is_valid(0, row) && arguments.is_valid(1, row) {
                    Some(find(row)?)
                } else {
                    None
                };
                write_number(output, row, result);
            }
        }
        Ok(())
    }
}
