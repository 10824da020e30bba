//! Scalar functions that map a name and a version, time or tag to an integer.

#![allow(unsafe_code)]

use std::sync::Arc;

use libduckdb_sys as ffi;

use super::Session;
use super::caller::Context;
use super::exit::watch;
use super::session::text_of;
use super::table_function::{Registered, c_string, contain, destroy};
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
    /// Computes the result. The point in time is passed as text.
    pub find: fn(&Arc<C>, &str, &str) -> Result<i64>,
}

/// The accepted types of the point in time, the function's second argument.
const MOMENTS: [ffi::duckdb_type; 4] = [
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
    // SAFETY: the session's connection is open; DuckDB copies names and types. It owns the extra
    // info from `set_extra_info` on, and frees it with the given destructor. The callback casts the
    // extra info to the type that is stored here.
    let state = unsafe {
        let name = c_string(function.name);
        let mut set = ffi::duckdb_create_scalar_function_set(name.as_ptr());
        for moment in MOMENTS {
            let mut scalar = ffi::duckdb_create_scalar_function();
            ffi::duckdb_scalar_function_set_name(scalar, name.as_ptr());
            for id in [ffi::DUCKDB_TYPE_DUCKDB_TYPE_VARCHAR, moment] {
                let mut logical = ffi::duckdb_create_logical_type(id);
                ffi::duckdb_scalar_function_add_parameter(scalar, logical);
                ffi::duckdb_destroy_logical_type(&mut logical);
            }
            let mut logical = ffi::duckdb_create_logical_type(ffi::DUCKDB_TYPE_DUCKDB_TYPE_BIGINT);
            ffi::duckdb_scalar_function_set_return_type(scalar, logical);
            ffi::duckdb_destroy_logical_type(&mut logical);
            let extra = Box::into_raw(Box::new(Registered { function, context: context.clone() })).cast();
            let free = destroy::<Registered<LookupFunction<C>, C>>;
            ffi::duckdb_scalar_function_set_extra_info(scalar, extra, Some(free));
            ffi::duckdb_scalar_function_set_volatile(scalar);
            ffi::duckdb_scalar_function_set_function(scalar, Some(find::<C>));
            ffi::duckdb_add_scalar_function_to_set(set, scalar);
            ffi::duckdb_destroy_scalar_function(&mut scalar);
        }
        let state = ffi::duckdb_register_scalar_function_set(session.raw(), set);
        ffi::duckdb_destroy_scalar_function_set(&mut set);
        state
    };
    match state {
        ffi::duckdb_state_DuckDBSuccess => Ok(()),
        _ => Err(Error::input(format!("DuckDB refused the function {}", function.name))),
    }
}

unsafe extern "C" fn find<C: Context>(
    info: ffi::duckdb_function_info,
    input: ffi::duckdb_data_chunk,
    output: ffi::duckdb_vector,
) {
    watch();
    contain(
        // SAFETY: the extra info was set at registration; DuckDB passes a chunk of two flat vectors
        // of the registered types, and a BIGINT vector with capacity for as many rows. All are
        // alive during the call. NULL slots are not read.
        || unsafe {
            let registered =
                &*ffi::duckdb_scalar_function_get_extra_info(info).cast::<Registered<LookupFunction<C>, C>>();
            let column = |index| {
                let vector = ffi::duckdb_data_chunk_get_vector(input, index);
                (ffi::duckdb_vector_get_data(vector), ffi::duckdb_vector_get_validity(vector))
            };
            let ((names, named), (moments, given)) = (column(0), column(1));
            let mut logical = ffi::duckdb_vector_get_column_type(ffi::duckdb_data_chunk_get_vector(input, 1));
            let kind = ffi::duckdb_get_type_id(logical);
            ffi::duckdb_destroy_logical_type(&mut logical);
            let found = ffi::duckdb_vector_get_data(output).cast::<i64>();
            for row in 0..ffi::duckdb_data_chunk_get_size(input) as usize {
                let is_valid = |mask: *mut u64| mask.is_null() || ffi::duckdb_validity_row_is_valid(mask, row as u64);
                if !is_valid(named) || !is_valid(given) {
                    ffi::duckdb_vector_ensure_validity_writable(output);
                    ffi::duckdb_validity_set_row_invalid(ffi::duckdb_vector_get_validity(output), row as u64);
                    continue;
                }
                let number = || *moments.cast::<i64>().add(row);
                let moment = match kind {
                    ffi::DUCKDB_TYPE_DUCKDB_TYPE_VARCHAR => text_of(moments.cast::<ffi::duckdb_string_t>().add(row)),
                    ffi::DUCKDB_TYPE_DUCKDB_TYPE_BIGINT => number().to_string(),
                    _ => timestamp_text(number()).ok_or_else(|| Error::input("the time is out of range"))?,
                };
                let name = text_of(names.cast::<ffi::duckdb_string_t>().add(row));
                found.add(row).write((registered.function.find)(&registered.context, &name, &moment)?);
            }
            Ok(())
        },
        // SAFETY: as above; DuckDB copies the message.
        |message| unsafe { ffi::duckdb_scalar_function_set_error(info, message) },
    );
}
